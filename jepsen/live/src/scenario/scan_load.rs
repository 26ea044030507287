//! Generates the keys of the scan test, overwrites, inserts and deletes them at a fixed rate, and
//! records the writes in a ledger.

use std::sync::Arc;
use std::time::Duration;

use coracle_client::{Client, Outcome};
use coracle_jepsen_check::checker::scans::{Effect, Ledger};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};

/// Concurrent writes during the preload.
const FILLERS: u64 = 256;
/// Number of writers during a scan; they share the rate.
const WRITERS: u64 = 16;
/// Write timeout; longer than any failover.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Value size.
const VALUE_BYTES: usize = 100;

/// Returns the 16-byte key for `number`. Keys sort in numeric order.
pub(super) fn key(number: u64) -> String {
    format!("k{number:015}")
}

/// Parses the number of a key.
pub(super) fn number(key: &[u8]) -> Option<u64> {
    let digits = std::str::from_utf8(key).ok()?.strip_prefix('k').filter(|it| it.len() == 15)?;
    digits.bytes().all(|byte| byte.is_ascii_digit()).then(|| digits.parse().ok())?
}

/// Hashes a value for the ledger (FNV-1a). Accidental collisions are negligible.
pub(super) fn fingerprint(value: &[u8]) -> u64 {
    let fold = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    value.iter().fold(0xcbf2_9ce4_8422_2325, fold)
}

/// Returns a value unique to this write.
fn value(key: u64, seq: u64) -> String {
    format!("{key}-{seq}-").repeat(VALUE_BYTES)[..VALUE_BYTES].to_owned()
}

/// Record of all writes and their acknowledgement times.
pub(super) struct WriteLog {
    began: Instant,
    /// Number of preloaded keys. They have the even numbers below twice this; inserts fill the
    /// gaps.
    keys: u64,
    ledger: Mutex<Ledger>,
    failed: Mutex<Vec<String>>,
}

impl WriteLog {
    /// Creates an empty record for `keys` preloaded keys.
    pub(super) fn new(keys: u64) -> Arc<WriteLog> {
        let (ledger, failed) = (Mutex::default(), Mutex::default());
        Arc::new(WriteLog { began: Instant::now(), keys, ledger, failed })
    }

    /// Returns the current time on the ledger's clock.
    pub(super) fn now_us(&self) -> u64 {
        self.began.elapsed().as_micros() as u64
    }

    /// Locks the ledger, which blocks the writers.
    pub(super) fn ledger(&self) -> parking_lot::MutexGuard<'_, Ledger> {
        self.ledger.lock()
    }

    /// Returns the errors of failed writes.
    pub(super) fn failed(&self) -> Vec<String> {
        self.failed.lock().clone()
    }

    /// Writes every key once.
    pub(super) async fn fill(self: &Arc<Self>, client: &Client) -> Result<(), String> {
        let mut fillers = JoinSet::new();
        for filler in 0..FILLERS {
            let (log, client) = (self.clone(), client.clone());
            fillers.spawn(async move {
                for at in (filler..log.keys).step_by(FILLERS as usize) {
                    log.write(&client, 2 * at, Some(value(2 * at, 0))).await;
                }
            });
        }
        while let Some(filled) = fillers.join_next().await {
            filled.map_err(|error| error.to_string())?;
        }
        match self.failed().first() {
            None => Ok(()),
            Some(why) => Err(format!("preload failed: {why}")),
        }
    }

    async fn write(&self, client: &Client, number: u64, what: Option<String>) {
        let left: Effect = what.as_ref().map(|value| fingerprint(value.as_bytes()));
        let written = match what {
            Some(value) => client.put(key(number), value).timeout(WRITE_TIMEOUT).await,
            None => client.delete(key(number)).timeout(WRITE_TIMEOUT).await,
        };
        let mut ledger = self.ledger.lock();
        match written {
            Ok(written) => ledger.acknowledge(number, written.version.0, left, self.now_us()),
            Err(error) => {
                if error.outcome() != Outcome::NotApplied {
                    ledger.record_unknown(number, left);
                }
                self.failed.lock().push(format!("key {number}: {error}"));
            }
        }
    }
}

/// The running writers.
pub(super) struct Writers {
    stop: watch::Sender<bool>,
    tasks: JoinSet<u64>,
    began: Instant,
}

impl Writers {
    /// Starts the writers at a total rate of `per_second`. `round` keeps their values unique.
    pub(super) fn start(
        log: &Arc<WriteLog>,
        client: &Client,
        per_second: u32,
        round: u64,
    ) -> Writers {
        let (stop, stopped) = watch::channel(false);
        let mut tasks = JoinSet::new();
        for writer in 0..WRITERS {
            let (log, client, stopped) = (log.clone(), client.clone(), stopped.clone());
            let every = Duration::from_secs(1) * WRITERS as u32 / per_second.max(1);
            tasks.spawn(write(log, client, stopped, every, (round, writer)));
        }
        Writers { stop, tasks, began: Instant::now() }
    }

    /// Stops the writers and waits for writes in flight. Returns the number of writes sent and
    /// their rate.
    pub(super) async fn stop(mut self) -> (u64, f64) {
        self.stop.send_replace(true);
        let mut sent = 0;
        while let Some(ended) = self.tasks.join_next().await {
            sent += ended.unwrap_or(0);
        }
        (sent, sent as f64 / self.began.elapsed().as_secs_f64())
    }
}

/// Runs one writer on its own keys, so that each key's writes are sequential. Half of the writes
/// overwrite, a quarter insert a new or deleted key, and a quarter delete.
async fn write(
    log: Arc<WriteLog>,
    client: Client,
    stopped: watch::Receiver<bool>,
    every: Duration,
    (round, writer): (u64, u64),
) -> u64 {
    let mut random = StdRng::seed_from_u64(round << 16 | writer);
    let mut ticks = tokio::time::interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut sent = 0;
    while !*stopped.borrow() {
        ticks.tick().await;
        let number = random.random_range(0..2 * log.keys) / WRITERS * WRITERS + writer;
        let (open, there) = {
            let ledger = log.ledger.lock();
            (ledger.is_writable(number), ledger.exists(number))
        };
        if !open {
            continue;
        }
        sent += 1;
        let deletes = there && random.random_range(0..3) == 0;
        let what = (!deletes).then(|| value(number, round << 32 | sent));
        log.write(&client, number, what).await;
    }
    sent
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_sixteen_bytes_and_sort_numerically() {
        assert_eq!((key(7).len(), number(key(7).as_bytes())), (16, Some(7)));
        assert!(key(999) < key(1_000));
        for foreign in ["k7", "x000000000000007", "k00000000000000x", ""] {
            assert_eq!(number(foreign.as_bytes()), None, "{foreign}");
        }
    }

    #[test]
    fn values_differ_by_key_and_turn() {
        let of = |key, seq| fingerprint(value(key, seq).as_bytes());
        assert_eq!(value(1, 2).len(), VALUE_BYTES);
        assert!(of(1, 2) != of(1, 3) && of(1, 2) != of(2, 2) && of(1, 2) == of(1, 2));
    }
}
