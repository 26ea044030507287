//! Schedules the removal of out-of-range keys after splits.
//!
//! These keys are never read, but they use disk space and inflate the shard's size.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_storage::ReplicaId;
use tokio::time::Instant;

use super::Host;
use crate::group::Group;

/// Interval between checks for a replica that needs cleanup.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);
/// Quiet period before cleanup. Splits come in series and block their shard, so they get the disk
/// first.
const QUIET_PERIOD: Duration = Duration::from_secs(5);
/// Retry delay after a failed cleanup.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// Assumed minimum compaction rate. Used to stagger a group's replicas so that they do not all
/// compact at once.
const COMPACT_BYTES_PER_SEC: u64 = 32 << 20;
/// Maximum extra space for a stepwise compaction: one step, plus files of the previous step that
/// readers still hold.
const COMPACT_SPACE_MAX: u64 = 1 << 30;
/// Disk space left free for the log, which keeps growing.
const LOG_HEADROOM: u64 = 256 << 20;

impl Host {
    /// Cleans one replica at a time, unless another compaction is running or disk space is short. A
    /// replica that lacks entity rules waits for the next split or merge to supply them. Failures
    /// are retried later.
    pub(super) async fn run_cleanup(self: Arc<Self>) {
        let mut tried: BTreeSet<CleanupKey> = BTreeSet::new();
        let mut failed: BTreeMap<ReplicaId, Instant> = BTreeMap::new();
        let mut since: BTreeMap<CleanupKey, Instant> = BTreeMap::new();
        loop {
            tokio::select! {
                () = self.context.stop.cancelled() => return,
                () = self.next_round(CLEANUP_INTERVAL) => {}
            }
            let groups = self.groups();
            let key = |group: &Group| {
                let epoch = group.descriptor().map_or(0, |descriptor| descriptor.epoch);
                (group.replica(), group.store_id(), epoch, group.merge_status().merging)
            };
            tried.retain(|(replica, ..)| groups.iter().any(|group| group.replica() == *replica));
            failed.retain(|_, at| at.elapsed() < RETRY_DELAY);
            let pending: BTreeSet<CleanupKey> = groups
                .iter()
                .filter(|group| group.needs_cleanup())
                .map(|group| key(group))
                .collect();
            since.retain(|key, _| pending.contains(key));
            for key in &pending {
                since.entry(*key).or_insert_with(Instant::now);
            }
            // Merges wait for cleanup, so their replicas go first.
            let merging = |group: &&Arc<Group>| group.merge_status().merging.is_some();
            let is_due = |group: &&Arc<Group>| {
                let waited = since.get(&key(group)).map(Instant::elapsed);
                waited
                    .is_some_and(|waited| merging(group) || waited >= QUIET_PERIOD + stagger(group))
                    && !tried.contains(&key(group))
                    && !failed.contains_key(&group.replica())
                    && self.has_space_to_compact(group.state_bytes())
            };
            let first = groups.iter().filter(is_due).find(merging);
            let pending = first.or_else(|| groups.iter().find(is_due)).cloned();
            let Some(group) = pending else { continue };
            let Ok(_guard) = self.compaction_lock.clone().try_lock_owned() else { continue };
            let cleanup_key = key(&group);
            match group.drop_out_of_range().await {
                Ok(all) => {
                    if !all {
                        tried.insert(cleanup_key);
                    }
                    tracing::info!(shard = %group.shard(), all, "dropped out-of-range keys")
                }
                Err(error) => {
                    failed.insert(group.replica(), Instant::now());
                    tracing::warn!(shard = %group.shard(), %error, "failed to drop out-of-range keys");
                }
            }
        }
    }

    /// Returns whether the disk has space for a compaction's output plus [`LOG_HEADROOM`].
    fn has_space_to_compact(&self, bytes: u64) -> bool {
        let space = self.context.engines.fs().space(&self.shards_dir);
        space.is_ok_and(|space| space.free_bytes >= bytes.min(COMPACT_SPACE_MAX) + LOG_HEADROOM)
    }
}

/// Returns the delay that lets the group's lower-numbered replicas go first.
fn stagger(group: &Group) -> Duration {
    let rank = group.status().members.range(..group.replica().0).count() as u32;
    CLEANUP_INTERVAL.max(Duration::from_secs(group.state_bytes() / COMPACT_BYTES_PER_SEC)) * rank
}

/// A replica, its store, its epoch and its merge.
type CleanupKey = (ReplicaId, usize, u64, Option<u64>);
