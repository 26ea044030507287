//! Reclaims expired, deleted and overwritten data in the background.
//!
//! Schedules garbage scans and advances the clocks of idle groups. The store finds and compacts the
//! garbage.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_storage::ReplicaId;
use tokio::time::Instant;

use super::Host;
use crate::group::Group;

/// Interval between checks for a replica that is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between garbage scans of a replica.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// Store bytes per additional second between scans. A scan reads 1% of the store and competes for
/// the disk.
const SCAN_BYTES_PER_SEC: u64 = 64 << 20;
/// Interval at which an idle group's clock is advanced. Each advance costs every replica an entry
/// and a flush.
const IDLE_CLOCK_INTERVAL: Duration = Duration::from_secs(600);
/// Timeout of that advance, which delays the node's other groups.
const IDLE_CLOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// Bytes that a failed compaction must free to count as progress. Its flush alone frees a few.
const FREED_BYTES_MIN: u64 = 1 << 20;

/// The outcome of a garbage collection. That of several is the greatest.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Collected {
    /// It had nothing to compact, or another compaction was running.
    Nothing,
    /// Its compactions failed and freed nothing.
    InVain,
    /// It has compacted a range or freed space.
    Garbage,
}

/// A replica's scan schedule.
struct ScanState {
    last_scan: Instant,
    /// The time of the group's last observed activity, and its applied index then.
    last_active: Instant,
    applied: u64,
}

impl Host {
    /// Collects garbage one replica at a time, yielding to manual compactions between ranges.
    pub(super) async fn run_gc(self: Arc<Self>) {
        let mut scanned: BTreeMap<ReplicaId, ScanState> = BTreeMap::new();
        loop {
            tokio::select! {
                () = self.context.stop.cancelled() => return,
                () = self.next_round(POLL_INTERVAL) => {}
            }
            let (groups, now) = (self.groups(), Instant::now());
            scanned.retain(|replica, _| groups.iter().any(|group| group.replica() == *replica));
            for group in &groups {
                let applied = group.brief_status().applied.map_or(0, |applied| applied.index);
                let first = ScanState { last_scan: now, last_active: now, applied };
                let scanned = scanned.entry(group.replica()).or_insert(first);
                if scanned.applied != applied {
                    (scanned.applied, scanned.last_active) = (applied, now);
                } else if scanned.last_active.elapsed() >= IDLE_CLOCK_INTERVAL && group.leads() {
                    scanned.last_active = now;
                    // This would block without a quorum. It is retried while the group stays idle.
                    let within = self.timing().stretch(IDLE_CLOCK_TIMEOUT, 2);
                    let _ = tokio::time::timeout(within, group.advance_clock()).await;
                }
            }
            let is_due = |group: &&Arc<Group>| {
                let pause = Duration::from_secs(group.state().store_bytes() / SCAN_BYTES_PER_SEC);
                let merge = group.merge_status();
                scanned[&group.replica()].last_scan.elapsed() >= SCAN_INTERVAL + pause
                    && merge.merging.is_none()
                    && merge.frozen.is_none()
                    // The checkpoint would keep the old files, and a next pass would reuse none.
                    && !group.sends_snapshot()
            };
            // Pick the replica that has waited longest.
            let due = groups
                .iter()
                .filter(is_due)
                .min_by_key(|group| scanned[&group.replica()].last_scan);
            let Some(group) = due else { continue };
            self.collect_garbage(group, || group.sends_snapshot()).await;
            if let Some(scanned) = scanned.get_mut(&group.replica()) {
                scanned.last_scan = Instant::now();
            }
        }
    }

    /// Compacts the ranges of a replica that are worth it, until it `must_stop`. A range that fails
    /// does not hold up the others, which may free the space that it needs.
    pub(super) async fn collect_garbage(
        &self,
        group: &Group,
        must_stop: impl Fn() -> bool,
    ) -> Collected {
        let ranges = match group.garbage_ranges().await {
            Ok(ranges) => ranges,
            Err(error) => {
                tracing::debug!(shard = %group.shard(), %error, "garbage scan failed");
                return Collected::Nothing;
            }
        };
        let (before, mut collected) = (group.state().store_bytes(), Collected::Nothing);
        for range in ranges {
            if must_stop() {
                break;
            }
            let Ok(_guard) = self.compaction_lock.clone().try_lock_owned() else { break };
            collected = collected.max(match group.compact_range(range, self.room()).await {
                Ok(()) => Collected::Garbage,
                Err(error) => {
                    // The disk may be full or the replica stopping. The next scan finds the rest.
                    tracing::info!(shard = %group.shard(), %error, "garbage collection postponed");
                    let has_freed = group.state().store_bytes() + FREED_BYTES_MIN <= before;
                    if has_freed { Collected::Garbage } else { Collected::InVain }
                }
            });
        }
        if collected == Collected::Garbage {
            let after = group.state().store_bytes();
            tracing::info!(shard = %group.shard(), before, after, "garbage collected");
        }
        collected
    }
}
