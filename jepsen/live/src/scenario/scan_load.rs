//! Generates the keys of the scan test, overwrites, inserts and deletes them at a fixed rate, and
//! records the writes in a ledger.

use std::sync::Arc;
use std::time::Duration;

use coracle_client::{Client, Keyspace};
use coracle_jepsen_check::checker::scans::key;
use coracle_jepsen_check::ledger::{Change, Ledger, Request, Stop, Writers, acks, is_settled};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::MissedTickBehavior;

/// Concurrent writes during the preload.
const FILLERS: u64 = 256;
/// Number of writers during a scan; they share the rate.
const WRITERS: u64 = 16;
/// Write timeout; longer than any failover.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Value size.
const VALUE_BYTES: usize = 100;

/// The keys of the test, with the record of their writes. Clones share it.
#[derive(Clone)]
pub(super) struct Load {
    pub(super) ledger: Arc<Ledger>,
    keyspace: Keyspace,
    /// Number of preloaded keys. They have the even numbers below twice this; inserts fill the
    /// gaps.
    keys: u64,
}

/// Returns a value unique to this write.
fn value(key: u64, seq: u64) -> String {
    format!("{key}-{seq}-").repeat(VALUE_BYTES)[..VALUE_BYTES].to_owned()
}

/// Returns whether a key exists after its last acknowledged write.
fn exists(writes: &[Request]) -> bool {
    acks(writes).next_back().is_some_and(|(last, _)| last.effect.value().is_some())
}

impl Load {
    /// Writes `keys` keys once.
    pub(super) async fn fill(client: &Client, keys: u64) -> Result<Load, String> {
        let load = Load { ledger: Arc::default(), keyspace: client.keyspace("default"), keys };
        let mut fillers = Writers::default();
        for filler in 0..FILLERS {
            let load = load.clone();
            fillers.spawn(|_| async move {
                for at in (filler..keys).step_by(FILLERS as usize) {
                    load.send(2 * at, Change::put(value(2 * at, 0))).await;
                }
            });
        }
        fillers.stop().await;
        match load.ledger.failed().first() {
            None => Ok(load),
            Some(why) => Err(format!("preload failed: {why}")),
        }
    }

    /// Counts the keys that exist.
    pub(super) fn present(&self) -> usize {
        self.ledger.record().values().filter(|writes| exists(writes)).count()
    }

    /// Starts writers at a total rate of `per_second`, each of which counts its writes. `round`
    /// keeps their values unique.
    pub(super) fn start(&self, per_second: u32, round: u64) -> Writers<u64> {
        let every = Duration::from_secs(1) * WRITERS as u32 / per_second.max(1);
        let mut writers = Writers::default();
        for writer in 0..WRITERS {
            writers.spawn(|stop| self.clone().write(stop, every, (round, writer)));
        }
        writers
    }

    /// Runs one writer on its own keys, so that each key's writes are sequential. Half of the
    /// writes overwrite, a quarter insert a new or deleted key, and a quarter delete.
    async fn write(self, stop: Stop, every: Duration, (round, writer): (u64, u64)) -> u64 {
        let mut random = StdRng::seed_from_u64(round << 16 | writer);
        let mut ticks = tokio::time::interval(every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut sent = 0;
        while !stop.is_set() {
            ticks.tick().await;
            let number = random.random_range(0..2 * self.keys) / WRITERS * WRITERS + writer;
            let (open, there) = self.ledger.of(&key(number), |it| (is_settled(it), exists(it)));
            if !open {
                continue;
            }
            sent += 1;
            let change = match there && random.random_range(0..3) == 0 {
                true => Change::Delete,
                false => Change::put(value(number, round << 32 | sent)),
            };
            self.send(number, change).await;
        }
        sent
    }

    async fn send(&self, number: u64, change: Change) {
        // The ledger has the result.
        let _ = self.ledger.write(&self.keyspace, &key(number), change, Some(WRITE_TIMEOUT)).await;
    }
}

#[cfg(test)]
mod tests {
    use coracle_jepsen_check::ledger::fingerprint;

    use super::*;

    #[test]
    fn values_differ_by_key_and_turn() {
        let of = |key, seq| fingerprint(value(key, seq).as_bytes());
        assert_eq!(value(1, 2).len(), VALUE_BYTES);
        assert!(of(1, 2) != of(1, 3) && of(1, 2) != of(2, 2) && of(1, 2) == of(1, 2));
    }
}
