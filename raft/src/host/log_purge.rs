//! Keeps the shared log within its budget and the available disk space.
//!
//! Decides when to flush each replica and how much of its log to retain. `log_budget` classifies
//! the log's size.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_storage::ReplicaId;
use coracle_storage_env::Space;
use tokio::time::Instant;

use super::log_budget::LogPressure;
use super::{Host, PURGE_INTERVAL, ReplicaCondition};
use crate::group::{Group, Keep, Purge, WaitsFor};
use crate::job::blocking;

/// Space that must stay free after a flush that releases log segments: the stores' own margin. With
/// a larger one, a nearly full node could not free its log.
const FLUSH_MARGIN: u64 = 4 << 20;
/// Minimum interval between flushes of one replica to free log space.
const FLUSH_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// Maximum interval between flushes of a replica with unflushed state. Bounds replay after a crash
/// and lets compaction reclaim old versions soon.
const FLUSH_INTERVAL: Duration = Duration::from_secs(300);
/// Groups per additional flush each second, so that any number of groups is covered in about a
/// minute.
const GROUPS_PER_FLUSH: usize = 64;
/// A disk has ample space if at least one part in this many is free.
const AMPLE_SPACE_DIVISOR: u64 = 4;
/// Free space that a store needs to open, or in addition to the data that it flushes.
const STORE_HEADROOM: u64 = 16 << 20;

/// Per replica: the time of its last flush, its oldest segment then, and whether it was allowed to
/// retain entries.
type LastFlushes = BTreeMap<ReplicaId, (Instant, u64, bool)>;

impl Host {
    /// Keeps the shared log within budget by flushing and purging the replica with the oldest
    /// entries. Also flushes every replica periodically, so that compaction sees current GC
    /// thresholds. Skips replicas that wait for another group, and flushes few per second to spread
    /// the I/O.
    pub(super) async fn run_log_purge(self: Arc<Self>) {
        let mut flushed = LastFlushes::new();
        loop {
            tokio::select! {
                () = self.context.stop.cancelled() => return,
                () = tokio::time::sleep(PURGE_INTERVAL) => {}
            }
            let mut space = self.space().await;
            let groups = self.groups();
            for group in &groups {
                group.expire_idle_transfer();
                group.decay_load();
            }
            self.free_dead_entries();
            let retained = self.log_budget.retained_entries(groups.len());
            for _ in 0..flushes_per_round(groups.len()) {
                if !self.purge_oldest(&groups, retained, space, &mut flushed).await {
                    break;
                }
                space = self.space().await;
            }
            self.flush_due(&groups, retained, space, &mut flushed).await;
            let running: BTreeSet<ReplicaId> = groups.iter().map(|group| group.replica()).collect();
            // Keep recent entries of stopped replicas to rate-limit the error about them.
            flushed.retain(|replica, (at, ..)| {
                running.contains(replica) || at.elapsed() <= FLUSH_INTERVAL
            });
        }
    }

    /// Flushes and purges the replica that pins the oldest segment, if the log is over budget.
    /// Returns false if no replica can free anything now.
    async fn purge_oldest(
        &self,
        groups: &[Arc<Group>],
        retained: u64,
        space: Option<Space>,
        flushed: &mut LastFlushes,
    ) -> bool {
        let ample_space =
            space.is_some_and(|it| it.free_bytes >= it.total_bytes / AMPLE_SPACE_DIVISOR);
        let pressure = || self.log_budget.pressure(&self.context.log.stats(), ample_space);
        let is_far_over = pressure() >= LogPressure::FarOver;
        self.context.snapshot_slots.unthrottled.store(is_far_over, Ordering::Relaxed);
        if !is_far_over {
            groups.iter().for_each(|group| group.reset_stragglers());
        }
        // One replica per call: the next call sees how much its purge freed.
        for pin in self.context.log.pins_by_age() {
            let pressure = pressure();
            if pressure == LogPressure::Within {
                break;
            }
            let oldest = pin.replica;
            let recent = flushed.get(&oldest).filter(|(at, _, retained)| {
                at.elapsed() < FLUSH_INTERVAL_MIN
                    && !(*retained && pressure == LogPressure::Critical)
            });
            match recent {
                // Its last purge freed nothing, so try the next replica.
                Some((_, segment, _)) if *segment == pin.oldest_segment => continue,
                Some(_) => break,
                None => {}
            }
            let Some(group) = groups.iter().find(|group| group.replica() == oldest) else {
                if self.is_stopped(oldest) {
                    tracing::error!(replica = oldest.0, "a stopped replica prevents log cleaning");
                    flushed.insert(oldest, (Instant::now(), pin.oldest_segment, false));
                }
                continue;
            };
            if group.is_busy() {
                continue;
            }
            let keep = match pressure {
                LogPressure::Within | LogPressure::Over => Keep::Last(retained),
                // A snapshot in flight pins the log, so purging other groups further would free
                // nothing.
                LogPressure::FarOver
                    if groups.iter().any(|group| group.snapshot_index(true).is_some()) =>
                {
                    Keep::Last(retained)
                }
                LogPressure::FarOver => Keep::Last(0),
                LogPressure::Critical => Keep::Nothing,
            };
            let retains = keep != Keep::Nothing;
            flushed.insert(oldest, (Instant::now(), pin.oldest_segment, retains));
            let waits_for = match pressure {
                LogPressure::Within | LogPressure::Over => WaitsFor::All,
                LogPressure::FarOver => WaitsFor::CatchingUp,
                LogPressure::Critical => WaitsFor::NoFollower,
            };
            // A flush that runs out of space would stop the node.
            let needed = group.unflushed_bytes() + FLUSH_MARGIN;
            let flushes = space.is_some_and(|space| space.free_bytes >= needed);
            purge_log(group, Purge { keep, flushes, waits_for }).await;
            return true;
        }
        false
    }

    /// Returns whether a replica without a group stays so. Others are opening or being destroyed.
    fn is_stopped(&self, replica: ReplicaId) -> bool {
        self.condition(replica) == ReplicaCondition::Damaged
            || self.awaiting_space.lock().contains(&replica)
    }

    /// Flushes replicas whose periodic flush is due.
    async fn flush_due(
        &self,
        groups: &[Arc<Group>],
        retained: u64,
        space: Option<Space>,
        flushed: &mut LastFlushes,
    ) {
        let may_flush = |group: &&Arc<Group>| {
            let bytes = group.unflushed_bytes();
            bytes > 0 && !group.is_busy() && has_space(space, bytes)
        };
        let replicas = groups.iter().filter(may_flush).map(|group| group.replica());
        for replica in due(replicas, flushed, Instant::now(), flushes_per_round(groups.len())) {
            let group = groups.iter().find(|group| group.replica() == replica);
            let group = group.expect("the replica is in the list");
            flushed.insert(replica, (Instant::now(), 0, true));
            let (keep, waits_for) = (Keep::Last(retained), WaitsFor::All);
            purge_log(group, Purge { keep, flushes: true, waits_for }).await;
        }
    }

    /// Returns whether the disk has space for `bytes` plus a store's overhead.
    pub(super) async fn has_space(&self, bytes: u64) -> bool {
        has_space(self.space().await, bytes)
    }

    /// Reads the free space off the async threads, because a hung file system never answers.
    async fn space(&self) -> Option<Space> {
        let (fs, dir) = (self.context.engines.fs(), self.shards_dir.clone());
        blocking(&*self.context.exec, move || fs.space(&dir).ok()).await.ok()?
    }
}

fn has_space(space: Option<Space>, bytes: u64) -> bool {
    let needed = bytes.saturating_add(STORE_HEADROOM);
    space.is_some_and(|space| space.free_bytes >= needed)
}

/// Returns the number of replicas that may be flushed per round.
fn flushes_per_round(groups: usize) -> usize {
    1 + groups / GROUPS_PER_FLUSH
}

/// Returns up to `limit` replicas that are due for a flush, longest-waiting first so that busy ones
/// cannot starve the rest.
fn due(
    replicas: impl Iterator<Item = ReplicaId>,
    flushed: &LastFlushes,
    now: Instant,
    limit: usize,
) -> Vec<ReplicaId> {
    let last = |replica: ReplicaId| flushed.get(&replica).map(|(at, ..)| *at);
    let is_due = |at: Instant| now.duration_since(at) > FLUSH_INTERVAL;
    let mut due: Vec<ReplicaId> =
        replicas.filter(|replica| last(*replica).is_none_or(is_due)).collect();
    due.sort_by_key(|replica| last(*replica));
    due.truncate(limit);
    due
}

async fn purge_log(group: &Group, purge: Purge) {
    tracing::debug!(shard = %group.shard(), ?purge, "purging the log");
    if let Err(error) = group.purge_log(purge).await {
        tracing::warn!(shard = %group.shard(), %error, "failed to purge the log");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_of_many_busy_replicas_is_flushed_in_time() {
        const REPLICAS: u64 = 4_096;
        let (start, mut flushed) = (Instant::now(), LastFlushes::new());
        for second in 1..=700 {
            let now = start + PURGE_INTERVAL * second;
            let replicas = (0..REPLICAS).map(ReplicaId);
            for replica in due(replicas, &flushed, now, flushes_per_round(REPLICAS as usize)) {
                flushed.insert(replica, (now, 0, true));
            }
        }
        let end = start + PURGE_INTERVAL * 700;
        assert_eq!(flushed.len() as u64, REPLICAS);
        let longest = flushed.values().map(|(at, ..)| end - *at).max().expect("some");
        assert!(longest <= FLUSH_INTERVAL + PURGE_INTERVAL, "{longest:?}");
    }

    #[test]
    fn no_replica_starves_when_flushes_fall_behind() {
        let (start, mut flushed) = (Instant::now(), LastFlushes::new());
        for second in 1..=2_000 {
            let now = start + PURGE_INTERVAL * second;
            for replica in due((0..1_000).map(ReplicaId), &flushed, now, 1) {
                flushed.insert(replica, (now, 0, true));
            }
        }
        assert_eq!(flushed.len(), 1_000);
    }
}
