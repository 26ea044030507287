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
const TIDY_INTERVAL: Duration = Duration::from_secs(1);
/// Quiet period before cleanup. Splits come in series and block their shard, so they get the disk
/// first.
const QUIET: Duration = Duration::from_secs(5);
/// Retry delay after a failed cleanup.
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// Assumed minimum compaction rate. Used to stagger a group's replicas so that they do not all
/// compact at once.
const REWRITTEN_A_SECOND: u64 = 32 << 20;
/// Maximum extra space for a stepwise compaction: one step, plus files of the previous step that
/// readers still hold.
const REWRITTEN_AT_ONCE: u64 = 1 << 30;
/// Disk space left free for the log, which keeps growing.
const ROOM_LEFT: u64 = 256 << 20;

impl Host {
    /// Cleans one replica at a time, unless another compaction is running or disk space is short. A
    /// replica that lacks entity rules waits for the next split or merge to supply them. Failures
    /// are retried later.
    pub(super) async fn tidy(self: Arc<Self>) {
        let mut tried: BTreeSet<Tried> = BTreeSet::new();
        let mut failed: BTreeMap<ReplicaId, Instant> = BTreeMap::new();
        let mut since: BTreeMap<Tried, Instant> = BTreeMap::new();
        loop {
            tokio::select! {
                () = self.environment.stop.cancelled() => return,
                () = tokio::time::sleep(TIDY_INTERVAL) => {}
            }
            let groups = self.groups();
            let name = |group: &Group| {
                let epoch = group.descriptor().map_or(0, |descriptor| descriptor.epoch);
                (group.replica(), group.store_name(), epoch, group.merge_status().merging)
            };
            tried.retain(|(replica, ..)| groups.iter().any(|group| group.replica() == *replica));
            failed.retain(|_, at| at.elapsed() < RETRY_PAUSE);
            let untidy: BTreeSet<Tried> =
                groups.iter().filter(|group| group.is_untidy()).map(|group| name(group)).collect();
            since.retain(|name, _| untidy.contains(name));
            for name in &untidy {
                since.entry(*name).or_insert_with(Instant::now);
            }
            // Merges wait for cleanup, so their replicas go first.
            let merging = |group: &&Arc<Group>| group.merge_status().merging.is_some();
            let is_due = |group: &&Arc<Group>| {
                let waited = since.get(&name(group)).map(Instant::elapsed);
                waited.is_some_and(|waited| merging(group) || waited >= QUIET + turn(group))
                    && !tried.contains(&name(group))
                    && !failed.contains_key(&group.replica())
                    && self.has_room_for(group.state_bytes())
            };
            let first = groups.iter().filter(is_due).find(merging);
            let untidy = first.or_else(|| groups.iter().find(is_due)).cloned();
            let Some(group) = untidy else { continue };
            let Ok(_turn) = self.reclaiming.clone().try_lock_owned() else { continue };
            let named = name(&group);
            match group.drop_foreign().await {
                Ok(all) => {
                    if !all {
                        tried.insert(named);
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

    /// Returns whether the disk has space for a compaction's output plus [`ROOM_LEFT`].
    fn has_room_for(&self, bytes: u64) -> bool {
        let space = self.environment.engines.fs().space(&self.shards);
        space.is_ok_and(|space| space.free_bytes >= bytes.min(REWRITTEN_AT_ONCE) + ROOM_LEFT)
    }
}

/// Returns the delay that lets the group's lower-numbered replicas go first.
fn turn(group: &Group) -> Duration {
    let before = group.status().members.range(..group.replica().0).count() as u32;
    TIDY_INTERVAL.max(Duration::from_secs(group.state_bytes() / REWRITTEN_A_SECOND)) * before
}

/// A replica, its store, its epoch and its merge.
type Tried = (ReplicaId, usize, u64, Option<u64>);
