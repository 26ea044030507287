//! Generates the demo load: runs writers that record every write in the `ledger`, checks reads,
//! collects statistics, and verifies all keys at the end.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use coracle_cli_base::failure::{Exit, Failure};
use coracle_client::{Client, Error, Keyspace, Outcome};
use hdrhistogram::Histogram;
use rand::RngExt;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::ledger::{KeyId, Ledger, Verdict};
use super::patience::PATIENCE;

/// Keys per writer. Few enough that they are overwritten often.
const KEYS_PER_WRITER: usize = 16;

/// On average, one in this many operations is a checked read.
const READ_ONE_IN: u32 = 4;

/// Backoff after a failure, so that an unhealthy cluster does not flood the statistics with errors.
const BACKOFF: Duration = Duration::from_millis(50);

/// Writers of the hot key, and their pause: up to 800 writes a second, over ten times a shard's
/// part of the default load.
const HOT_WRITERS: usize = 16;
const HOT_PAUSE: Duration = Duration::from_millis(20);

/// Keys per request during verification.
const VERIFY_CHUNK: usize = 256;

/// Time for which the verification repeats one request.
const VERIFY_TIMEOUT: Duration = PATIENCE;

/// Upper bound of the latency histogram in microseconds. Exceeds every timeout.
const LATENCY_MAX_US: u64 = 120_000_000;

/// A running load. Dropping it aborts the writers.
pub struct Load {
    ledger: Arc<Ledger>,
    stats: Arc<Mutex<LoadStats>>,
    stop: watch::Sender<bool>,
    writers: JoinSet<()>,
}

/// Load statistics of one time window.
#[derive(Clone)]
pub struct LoadStats {
    /// Start of the window.
    pub since: Instant,
    /// Operations that succeeded.
    pub ok: u64,
    /// Operations that failed.
    pub failed: u64,
    /// Reads that found an acknowledged write missing.
    pub lost: u64,
    /// Latencies of all operations, in microseconds.
    latencies: Histogram<u64>,
    /// The most recent error.
    pub last_failure: Option<String>,
}

impl LoadStats {
    fn new() -> LoadStats {
        let latencies = Histogram::new_with_max(LATENCY_MAX_US, 3);
        LoadStats {
            since: Instant::now(),
            ok: 0,
            failed: 0,
            lost: 0,
            latencies: latencies.expect("the histogram bounds are valid constants"),
            last_failure: None,
        }
    }

    /// Returns the latency at the given quantile.
    pub fn quantile(&self, quantile: f64) -> Duration {
        Duration::from_micros(self.latencies.value_at_quantile(quantile))
    }

    /// Returns operations per second.
    pub fn rate(&self) -> f64 {
        (self.ok + self.failed) as f64 / self.since.elapsed().as_secs_f64().max(0.001)
    }

    /// Returns the success rate in percent, or 100 if there were no operations.
    pub fn success_percent(&self) -> f64 {
        let all = self.ok + self.failed;
        if all == 0 { 100.0 } else { self.ok as f64 * 100.0 / all as f64 }
    }
}

impl Load {
    /// Starts one writer per keyspace handle. `rate` is the total number of operations per second;
    /// 0 means unlimited.
    pub fn start(writers: Vec<Keyspace>, ledger: Arc<Ledger>, rate: u32) -> Load {
        let (stop, stopped) = watch::channel(false);
        let stats = Arc::new(Mutex::new(LoadStats::new()));
        let mut tasks = JoinSet::new();
        let interval =
            (rate > 0).then(|| Duration::from_secs_f64(writers.len() as f64 / f64::from(rate)));
        for keyspace in writers {
            let writer = Writer {
                keyspace,
                ledger: ledger.clone(),
                stats: stats.clone(),
                keys: (0..KEYS_PER_WRITER).map(|_| ledger.new_key()).collect(),
            };
            tasks.spawn(writer.run(interval, stopped.clone()));
        }
        Load { ledger, stats, stop, writers: tasks }
    }

    /// Returns the statistics since the previous call.
    pub fn take_stats(&self) -> LoadStats {
        let mut stats = self.stats.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut stats, LoadStats::new())
    }

    /// Returns the load's ledger.
    pub fn ledger(&self) -> &Arc<Ledger> {
        &self.ledger
    }

    /// Stops the writers after their in-flight operations finish.
    pub async fn finish(mut self) {
        // Sending fails only if all writers have already exited.
        let _ = self.stop.send(true);
        while self.writers.join_next().await.is_some() {}
    }
}

/// Starts writers that all put the key `hot`, until the result is dropped.
pub(super) fn heat_key(keyspace: &Keyspace, ledger: &Arc<Ledger>) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    for _ in 0..HOT_WRITERS {
        let (keyspace, ledger) = (keyspace.clone(), ledger.clone());
        tasks.spawn(async move {
            loop {
                let key = bytes::Bytes::from_static(b"hot");
                if let Ok(written) = keyspace.put(key.clone(), key).await {
                    ledger.add_load(written.served.shard, written.served.node);
                }
                tokio::time::sleep(HOT_PAUSE).await;
            }
        });
    }
    tasks
}

/// A writer with exclusive keys and one operation in flight at a time.
struct Writer {
    keyspace: Keyspace,
    ledger: Arc<Ledger>,
    stats: Arc<Mutex<LoadStats>>,
    keys: Vec<KeyId>,
}

impl Writer {
    async fn run(mut self, interval: Option<Duration>, mut stopped: watch::Receiver<bool>) {
        let mut ticks = interval.map(|interval| {
            // Stagger the writers so that the load does not arrive in bursts.
            let first = interval.mul_f64(rand::rng().random_range(0.0..1.0));
            let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + first, interval);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            ticks
        });
        let mut succeeded = true;
        loop {
            if let Some(ticks) = &mut ticks {
                tokio::select! {
                    _ = ticks.tick() => {}
                    _ = stopped.changed() => return,
                }
            }
            if *stopped.borrow() {
                return;
            }
            let (index, read) = {
                let mut rng = rand::rng();
                (rng.random_range(0..self.keys.len()), rng.random_ratio(1, READ_ONE_IN))
            };
            // After a failure any key will do, or one lost shard would hold up all writers.
            let index = if succeeded { self.next_unread(index) } else { index };
            succeeded = match read {
                true => self.read(self.keys[index]).await,
                false => self.write(index).await,
            };
            if !succeeded {
                tokio::time::sleep(BACKOFF).await;
            }
        }
    }

    /// Returns the first key from `index` on that is still to be read back, or else `index`. Chance
    /// alone would take several times as long to reach the last one.
    fn next_unread(&self, index: usize) -> usize {
        let mut order = (index..self.keys.len()).chain(0..index);
        order.find(|at| self.ledger.is_unread(self.keys[*at])).unwrap_or(index)
    }

    async fn write(&mut self, index: usize) -> bool {
        if self.ledger.is_unread(self.keys[index]) && !self.read(self.keys[index]).await {
            return false;
        }
        let attempt = self.ledger.begin(self.keys[index]);
        let started = Instant::now();
        let written = self.keyspace.put(attempt.key.clone(), attempt.value.clone()).await;
        match &written {
            Ok(written) => {
                let served = written.served;
                self.ledger.acknowledged(&attempt, served.shard, served.node, Instant::now());
            }
            Err(error) if error.outcome() == Outcome::NotApplied => self.ledger.refused(&attempt),
            Err(_) => {
                self.ledger.unknown(&attempt);
                self.keys[index] = self.ledger.new_key();
            }
        }
        self.observe(started, written.as_ref().err(), false)
    }

    /// Reads and checks a key. It has no other writer, so it must hold the last acknowledged write.
    async fn read(&self, id: KeyId) -> bool {
        let started = Instant::now();
        let was_unread = self.ledger.is_unread(id);
        let found = self.keyspace.get(self.ledger.key(id)).await;
        let lost = found.as_ref().is_ok_and(|entry| {
            let value = entry.as_ref().map(|entry| &entry.value[..]);
            self.ledger.record_read(id, value, was_unread) == Verdict::Lost
        });
        self.observe(started, found.as_ref().err(), lost)
    }

    fn observe(&self, started: Instant, error: Option<&Error>, lost: bool) -> bool {
        let mut stats = self.stats.lock().unwrap_or_else(PoisonError::into_inner);
        stats.latencies.saturating_record(started.elapsed().as_micros() as u64);
        stats.lost += u64::from(lost);
        match error {
            None => stats.ok += 1,
            Some(error) => {
                stats.failed += 1;
                stats.last_failure = Some(error.to_string());
            }
        }
        error.is_none()
    }
}

/// Result of the final verification.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Verified {
    /// Keys that were read.
    pub keys: u64,
    /// Total acknowledged writes to those keys.
    pub acknowledged: u64,
    /// Keys that lost an acknowledged write.
    pub lost: Vec<String>,
    /// Unknown writes that turned out to have been applied.
    pub unknown_applied: u64,
    /// Total writes with an unknown outcome.
    pub unknown: u64,
}

/// Checks every key in the ledger with a linearizable read. All writers must have stopped.
pub async fn verify(client: &Client, keyspace: &str, ledger: &Ledger) -> Result<Verified, Failure> {
    let keyspace = client.keyspace(keyspace);
    let mut verified = Verified::default();
    for chunk in ledger.all().chunks(VERIFY_CHUNK) {
        let keys: Vec<_> = chunk.iter().map(|(id, _)| ledger.key(*id)).collect();
        let deadline = Instant::now() + VERIFY_TIMEOUT;
        let found = loop {
            match keyspace.multi_get(keys.clone()).await {
                Ok(found) => break found,
                Err(error) if error.is_retryable() && Instant::now() < deadline => {
                    tokio::time::sleep(BACKOFF).await;
                }
                Err(error) => {
                    let failure = Failure::call("read the acknowledged writes back", &error);
                    return Err(Failure { exit: Exit::Unhealthy, ..failure });
                }
            }
        };
        for ((id, expected), entry) in chunk.iter().zip(found) {
            verified.keys += 1;
            verified.acknowledged += expected.acknowledgements;
            verified.unknown += u64::from(expected.unknown.is_some());
            match ledger.check_read(*id, entry.as_ref().map(|entry| &entry.value[..])) {
                Verdict::Kept => {}
                Verdict::UnknownApplied => verified.unknown_applied += 1,
                Verdict::Lost => verified.lost.push(describe_loss(ledger, *id, entry.as_ref())),
            }
        }
    }
    Ok(verified)
}

fn describe_loss(ledger: &Ledger, id: KeyId, entry: Option<&coracle_client::Entry>) -> String {
    let key = String::from_utf8_lossy(&ledger.key(id)).into_owned();
    let expected = ledger.expected(id);
    let found = match entry {
        None => "is absent".to_owned(),
        Some(entry) => {
            let text = String::from_utf8_lossy(&entry.value).trim_end_matches('.').to_owned();
            format!("is {text:?} at version {}", entry.version)
        }
    };
    format!("{key}: write {} was acknowledged, but the key {found}", expected.acknowledged)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stats_report_success_rate_and_quantiles() {
        let mut stats = LoadStats::new();
        assert_eq!(stats.success_percent(), 100.0);
        stats.ok = 3;
        stats.failed = 1;
        for us in [1_000, 2_000, 3_000, 100_000] {
            stats.latencies.record(us).unwrap();
        }
        assert_eq!(stats.success_percent(), 75.0);
        assert_eq!(stats.quantile(0.5).as_millis(), 2);
        assert!(stats.quantile(0.99) >= Duration::from_millis(99));
    }
}
