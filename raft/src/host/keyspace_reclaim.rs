//! Frees the space of a keyspace's old values on request, as soon as they have left the history.
//!
//! The periodic scans of `garbage` are too slow for a keyspace that waits to get below its quota:
//! they skip ranges with little garbage, and an idle group's clock advances only every ten minutes.
//! The same holds for a range whose dead keys slow down every scan, and for a shard whose copy does
//! not fit on a follower's disk.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::index::hidden_keyspace;
use coracle_proto::shard_map::META_SHARD;
use coracle_storage::ReplicaId;
use coracle_storage::state::{Kind, SweepMode, key};
use tokio::time::Instant;

use super::Host;
use super::forgetting::{STEP_PAUSE, merges};
use crate::clock::HybridTime;
use crate::error::GroupError;
use crate::group::Group;

/// Lag of a group's clock above which its leader advances it, so that values leave the history.
const CLOCK_LAG_MAX: Duration = Duration::from_secs(1);
/// Divisor of a keyspace's bytes from which expired and replaced values justify reading them all.
const DEAD_DIVISOR: u64 = 100;
/// Interval between checks for ranges that scans have reported.
const DEAD_POLL: Duration = Duration::from_secs(1);
/// Pause after the sweeps of such ranges, in multiples of the time that they took. In a large store
/// even a short range takes seconds, and readers must not keep the node compacting.
const DEAD_PAUSE_FACTOR: u32 = 9;
/// Bounds of that pause. Even the shortest sweep flushes and may cost a log entry, and a very long
/// one has mostly waited for other work, such as the cleanup after a split.
const DEAD_PAUSE_MIN: Duration = Duration::from_secs(4);
const DEAD_PAUSE_MAX: Duration = Duration::from_secs(600);
/// Interval between checks for refused snapshots.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Pause after the first sweep for a refused snapshot. It doubles while the refusals go on.
const SHRINK_PAUSE_MIN: Duration = Duration::from_secs(15);
/// Lower bound of that pause, in multiples of the time that the sweep took.
const SHRINK_PAUSE_FACTOR: u32 = 4;

impl Host {
    /// Asks for the keyspace's old values to be compacted in all local replicas, and returns at
    /// once. Call it on every node about once a minute for as long as the space is needed: only
    /// values that have left the history are reclaimed, and only leaders advance it.
    ///
    /// The first calls after a store opens read the whole keyspace twice, because earlier deletes
    /// are unknown. Later ones only sample it, unless keys were deleted or the sample finds enough.
    pub fn reclaim_keyspace(self: &Arc<Self>, keyspace: u32) {
        let was_idle = {
            let mut queued = self.keyspaces_to_reclaim.lock();
            let was_idle = queued.is_none();
            queued.get_or_insert_default().insert(keyspace);
            was_idle
        };
        if was_idle {
            self.spawn_until_stopped("reclaim keyspaces", self.clone().reclaim_queued());
        }
    }

    async fn reclaim_queued(self: Arc<Self>) {
        loop {
            let keyspaces = {
                let mut queued = self.keyspaces_to_reclaim.lock();
                queued.take_if(|keyspaces| keyspaces.is_empty());
                let Some(keyspaces) = queued.as_mut() else { return };
                std::mem::take(keyspaces)
            };
            let started = Instant::now();
            for keyspace in keyspaces {
                self.reclaim_old_values(keyspace).await;
            }
            // Continuous deletes get the disk for at most half of the time.
            tokio::time::sleep(started.elapsed()).await;
        }
    }

    async fn reclaim_old_values(&self, keyspace: u32) {
        let mut groups = self.groups();
        groups.retain(|group| group.shard() != META_SHARD && !merges(group));
        self.advance_clocks(&groups, CLOCK_LAG_MAX).await;
        for group in groups {
            if let Err(error) = self.sweep_old_values(&group, keyspace).await {
                tracing::info!(shard = %group.shard(), keyspace, %error, "reclaim postponed");
                // This fails only if the store is closed, and then nothing is tracked.
                for id in [keyspace, hidden_keyspace(keyspace)] {
                    let _ = group.with_state(move |state| state.untrack_deletes(id)).await;
                }
            }
        }
    }

    /// Deletes are known exactly. Values that have expired or were replaced leave no such trace.
    async fn sweep_old_values(&self, group: &Group, keyspace: u32) -> Result<(), GroupError> {
        let has_entries = group.with_state(move |state| state.has_entries(keyspace)).await?;
        let mut with_entries = vec![keyspace];
        with_entries.extend(has_entries.then_some(hidden_keyspace(keyspace)));
        for id in with_entries.clone() {
            group.with_state(move |state| state.track_deletes(id)).await?;
            if let Some(range) = group.with_state(move |state| state.take_due_deletes(id)).await? {
                self.sweep_range(group, range).await?;
            }
        }
        let old = group.old_versions(keyspace, (0, group.threshold(keyspace))).await;
        if old.values.iter().map(|(_, bytes)| bytes).sum::<u64>()
            > old.keyspace_bytes / DEAD_DIVISOR
        {
            for id in with_entries {
                self.sweep_range(group, key::data_range(id, b"", None)).await?;
            }
        }
        Ok(())
    }

    /// Sweeps the ranges of [`Group::report_dead_keys`]. Never returns.
    pub(super) async fn sweep_dead_ranges(self: Arc<Self>) {
        loop {
            self.next_round(DEAD_POLL).await;
            let (mut groups, now) = (self.groups(), HybridTime::at_ms(self.context.clock.now_ms()));
            groups.retain(|group| group.has_dead_ranges(now.0) && !merges(group));
            if groups.is_empty() {
                continue;
            }
            self.advance_clocks(&groups, CLOCK_LAG_MAX).await;
            let started = Instant::now();
            for group in groups {
                for range in group.take_due_dead_ranges() {
                    // The next scan reports the range again.
                    if let Err(error) = self.sweep_range(&group, range).await {
                        tracing::info!(shard = %group.shard(), %error, "sweep postponed");
                    }
                }
            }
            let pause = started.elapsed() * DEAD_PAUSE_FACTOR;
            tokio::time::sleep(pause.clamp(DEAD_PAUSE_MIN, DEAD_PAUSE_MAX)).await;
        }
    }

    /// Sweeps the stores whose snapshots a receiver has no room for, because a snapshot includes
    /// the old values. Later sweeps find those that were still in the history. Never returns.
    pub(super) async fn shrink_refused_copies(self: Arc<Self>) {
        // The end of each replica's last sweep, and the pause after it.
        let mut swept: BTreeMap<ReplicaId, (Instant, Duration)> = BTreeMap::new();
        loop {
            self.next_round(CHECK_INTERVAL).await;
            let mut groups = self.groups();
            groups.retain(|group| group.take_snapshot_refusal() && !merges(group));
            swept.retain(|replica, (at, pause)| {
                at.elapsed() < *pause || groups.iter().any(|group| group.replica() == *replica)
            });
            for group in groups {
                let last = swept.get(&group.replica()).copied();
                if last.is_some_and(|(at, pause)| at.elapsed() < pause) {
                    continue;
                }
                let (started, before) = (Instant::now(), group.state().store_bytes());
                self.advance_clocks(std::slice::from_ref(&group), CLOCK_LAG_MAX).await;
                let all = Kind::Data.range().start..Kind::Change.range().end;
                let result = self.sweep_range(&group, all).await;
                let (shard, after) = (group.shard(), group.state().store_bytes());
                let error = result.err().map(tracing::field::display);
                tracing::info!(%shard, before, after, error, "swept a shard whose copy did not fit");
                let pause = last.map_or(SHRINK_PAUSE_MIN, |(_, pause)| pause * 2);
                let pause = pause.max(started.elapsed() * SHRINK_PAUSE_FACTOR);
                swept.insert(group.replica(), (Instant::now(), pause));
            }
        }
    }

    async fn sweep_range(
        &self,
        group: &Group,
        mut range: Range<Vec<u8>>,
    ) -> Result<(), GroupError> {
        loop {
            let (guard, rest) = (self.compaction_lock.lock().await, range.clone());
            let room = self.room();
            let next = group.with_state(move |state| {
                state.check_room(&room)?;
                state.sweep_part(rest, SweepMode::Visible)
            });
            let Some(next) = next.await? else { return Ok(()) };
            range.start = next;
            drop(guard);
            tokio::time::sleep(STEP_PAUSE).await;
        }
    }
}
