//! Measures availability by continuously writing and reading keys on every shard. The longest gap
//! between responses is the shard's downtime. A read older than an acknowledged write counts as a
//! lost write.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_client::{Client, Keyspace, ShardId};
use coracle_jepsen_check::ledger::{Change, Ledger, Stop, Writers, last_ack, reads, times};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::testbed::load::keys_of_shards;

/// Keyspace of the probes.
pub(super) const NAME: &str = "probes";
/// Probe keys per shard.
const PER_SHARD: usize = 1;
/// Pause between requests. With the normal latency, it sets the resolution of a gap.
const PAUSE: Duration = Duration::from_millis(15);
/// Maximum age of the last response for a key to count as available.
const RECENT: Duration = Duration::from_millis(300);
/// Age from which requests are forgotten. It exceeds the timeout of a probe, which is judged by the
/// last write before its start.
const KEPT: Duration = Duration::from_secs(60);

/// What the probes have recorded.
#[derive(Default)]
struct Recorded {
    reads: Ledger,
    writes: Ledger,
    /// Lost writes with their time of detection.
    lost: Mutex<Vec<(Instant, String)>>,
}

/// Longest gaps between responses.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Gaps {
    pub(super) reads: Duration,
    pub(super) writes: Duration,
}

/// The running probes.
pub(super) struct Probes {
    recorded: Arc<Recorded>,
    tasks: Writers,
}

impl Probes {
    /// Starts probing every current shard.
    pub(super) async fn start(client: &Client) -> Result<Probes, String> {
        let keyspace = client.keyspace(NAME);
        let (recorded, mut tasks) = (Arc::new(Recorded::default()), Writers::default());
        for key in keys_of_shards(client, &keyspace, PER_SHARD).await?.into_values().flatten() {
            for (ledger, is_write) in [(&recorded.writes, true), (&recorded.reads, false)] {
                // The key counts as unavailable until its first response.
                ledger.record().insert(key.clone(), Vec::new());
                let (keyspace, key) = (keyspace.clone(), key.clone());
                tasks.spawn(|stop| probe(keyspace, key, is_write, recorded.clone(), stop));
            }
        }
        Ok(Probes { recorded, tasks })
    }

    /// Returns the shards being probed. Splits and merges change this set and can leave shards out.
    pub(super) fn shards(&self) -> BTreeSet<ShardId> {
        let record = self.recorded.writes.record();
        record.values().map(|writes| ShardId(last_ack(writes).shard)).collect()
    }

    /// Returns whether all keys are currently readable and writable. Ignores requests sent before
    /// `since`, which prove nothing about later events.
    pub(super) fn available(&self, since: Instant) -> (bool, bool) {
        let recently = Instant::now() - RECENT;
        let is_available =
            |ledger: &Ledger| times::check_progress(&ledger.record(), since, recently).is_ok();
        (is_available(&self.recorded.reads), is_available(&self.recorded.writes))
    }

    /// Returns the longest gaps of any key and discards old samples.
    pub(super) fn gaps(&self, from: Instant, to: Instant) -> Gaps {
        let longest = |ledger: &Ledger| {
            let gap = ledger.record().values().map(|it| times::longest_gap(it, from, to)).max();
            if let Some(old) = to.checked_sub(KEPT) {
                ledger.forget_before(old);
            }
            gap.unwrap_or_default()
        };
        Gaps { reads: longest(&self.recorded.reads), writes: longest(&self.recorded.writes) }
    }

    /// Returns the lost writes detected since `since`.
    pub(super) fn lost(&self, since: Instant) -> Vec<String> {
        let lost = self.recorded.lost.lock();
        lost.iter().filter(|(at, _)| *at >= since).map(|(_, what)| what.clone()).collect()
    }

    /// Stops the probes.
    pub(super) async fn stop(self) {
        self.tasks.stop().await;
    }
}

/// Writes or reads one key. Neither may find a version below that of an earlier write.
async fn probe(
    keyspace: Keyspace,
    key: String,
    is_write: bool,
    recorded: Arc<Recorded>,
    stop: Stop,
) {
    while !stop.is_set() {
        let began = Instant::now();
        let result = if is_write {
            let put = recorded.writes.write(&keyspace, &key, Change::put("probe"), None);
            put.await.map(|written| written.version.0)
        } else {
            recorded.reads.read(&keyspace, &key, None).await
        };
        // A failure shows up as a gap.
        if let Ok(version) = result {
            let stale = recorded.writes.of(&key, |it| reads::stale(&key, it, began, version));
            recorded.lost.lock().extend(stale.map(|what| (Instant::now(), what)));
        }
        tokio::time::sleep(PAUSE).await;
    }
}
