//! Schedules the removal of out-of-range keys after splits. `state_machine::cleanup` removes them.
//!
//! These keys are never read, but they use disk space once the halves no longer share their files.
//! Until they are gone, the size of each arc is measured by sampling.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use coracle_storage::ReplicaId;
use tokio::time::Instant;

use super::Host;
use crate::group::Group;
use crate::job::{background, blocking};
use crate::space_wait::Work;
use crate::state_machine::{Compacted, clean_family};

/// Interval between checks for a replica that needs cleanup.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);
/// Quiet period before cleanup. Splits come in series and block their shard, so they get the disk
/// first.
const QUIET_PERIOD: Duration = Duration::from_secs(5);
/// Retry delay after a failed cleanup.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// Retry delay of a cleanup that waits for disk space.
const SPACE_POLL: Duration = Duration::from_secs(2);
/// Assumed minimum compaction rate. Used to stagger a group's replicas so that they do not all
/// compact at once.
const COMPACT_BYTES_PER_SEC: u64 = 32 << 20;
/// Longest delay between two replicas of a group. Meanwhile, the halves' own compactions copy the
/// files that they share.
const STAGGER_MAX: Duration = Duration::from_secs(30);

/// Interval at which the size of an arc is measured until its cleanup, to follow its writes.
const MEASURE_INTERVAL: Duration = Duration::from_secs(30);
/// Store size below which no decision depends on the size of the arc, so that it is not measured.
const MEASURED_BYTES_MIN: u64 = 1 << 20;

/// A replica, its store, its epoch and its merge.
type CleanupKey = (ReplicaId, usize, u64, Option<u64>);

fn key(group: &Group) -> CleanupKey {
    let epoch = group.descriptor().map_or(0, |descriptor| descriptor.epoch);
    (group.replica(), group.store_id(), epoch, group.merge_status().merging)
}

/// The state of a replica that needs cleanup.
struct Pending {
    since: Instant,
    /// The earliest time of the next attempt, if one has failed.
    retry_at: Option<Instant>,
    waits_for_space: bool,
}

impl Host {
    /// Cleans one family of replicas at a time, unless another compaction is running.
    pub(super) async fn run_cleanup(self: Arc<Self>) {
        let mut pending: BTreeMap<CleanupKey, Pending> = BTreeMap::new();
        loop {
            tokio::select! {
                () = self.context.stop.cancelled() => return,
                () = self.next_round(CLEANUP_INTERVAL) => {}
            }
            let groups = self.groups().into_iter().filter(|group| group.needs_cleanup());
            let mut groups: Vec<_> = groups.map(|group| (key(&group), group)).collect();
            let keys: BTreeSet<CleanupKey> = groups.iter().map(|(key, _)| *key).collect();
            pending.retain(|key, _| keys.contains(key));
            let now = Instant::now();
            groups.retain(|(key, _)| {
                let new = Pending { since: now, retry_at: None, waits_for_space: false };
                let pending = pending.entry(*key).or_insert(new);
                pending.waits_for_space || pending.retry_at <= Some(now)
            });
            // Merges wait for cleanup, so their replicas go first. Those that have failed go last.
            groups.sort_by_key(|(key @ (.., merge), _)| (merge.is_none(), pending[key].retry_at));
            let is_due = |(key @ (.., merge), group): &(CleanupKey, Arc<Group>)| {
                let Pending { since, retry_at, .. } = pending[key];
                retry_at <= Some(now)
                    && (merge.is_some() || now >= since + QUIET_PERIOD + stagger(group))
            };
            let Some(first) = groups.iter().position(is_due) else { continue };
            let Ok(_guard) = self.compaction_lock.clone().try_lock_owned() else { continue };
            groups.swap(0, first);
            let states: Vec<_> = groups.iter().map(|(_, group)| group.state().clone()).collect();
            let room = self.room();
            let cleaned = background(&*self.context.exec, move || clean_family(&states, &room));
            for (at, compacted) in cleaned.await.unwrap_or_default() {
                let (key, group) = &groups[at];
                let pending = pending.get_mut(key).expect("each candidate is pending");
                pending.record(group, self.mark_clean(group, compacted).await);
            }
        }
    }

    /// Measures the arcs of the replicas that have out-of-range keys. Never returns.
    pub(super) async fn measure_arcs(self: Arc<Self>) {
        let mut measured: BTreeMap<CleanupKey, Instant> = BTreeMap::new();
        loop {
            self.next_round(CLEANUP_INTERVAL).await;
            measured.retain(|_, at| at.elapsed() < MEASURE_INTERVAL);
            for group in self.groups() {
                if group.needs_cleanup()
                    && group.state().store_bytes() >= MEASURED_BYTES_MIN
                    && let Entry::Vacant(entry) = measured.entry(key(&group))
                {
                    entry.insert(Instant::now());
                    // After a failure the earlier estimate stays.
                    let _ = group.with_state(|state| state.measure_arc()).await;
                }
            }
        }
    }

    async fn mark_clean(
        &self,
        group: &Group,
        compacted: io::Result<Compacted>,
    ) -> io::Result<bool> {
        let (state, compacted) = (group.state().clone(), compacted?);
        // It locks the state, which a thread of low priority would hold for too long.
        let marked = blocking(&*self.context.exec, move || state.mark_clean(&compacted));
        marked.await.map_err(io::Error::other)?
    }
}

impl Pending {
    /// Logs the outcome of an attempt, and schedules the next.
    fn record(&mut self, group: &Group, outcome: io::Result<bool>) {
        let shard = group.shard();
        self.waits_for_space = false;
        match outcome {
            Ok(all) => tracing::info!(%shard, all, "dropped out-of-range keys"),
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                (self.retry_at, self.waits_for_space) = (Some(Instant::now() + SPACE_POLL), true);
                group.space().note(Work::Cleanup, error);
            }
            // The replica has another key now, under which it starts again.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => {
                self.retry_at = Some(Instant::now() + RETRY_DELAY);
                tracing::warn!(%shard, %error, "failed to drop out-of-range keys");
            }
        }
    }
}

/// Returns the delay that lets the group's lower-numbered replicas go first.
fn stagger(group: &Group) -> Duration {
    let rank = group.status().members.range(..group.replica().0).count() as u32;
    let takes = Duration::from_secs(group.state().store_bytes() / COMPACT_BYTES_PER_SEC);
    takes.clamp(CLEANUP_INTERVAL, STAGGER_MAX) * rank
}
