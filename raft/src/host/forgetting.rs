//! Schedules the work that removes deleted, overwritten and expired values from a node's files
//! within a deadline, `forget_after`. The crate's README states the guarantee and its limits.
//!
//! Three tasks check for work at every *tick*, a twentieth of the deadline:
//!
//! | task | interval | a value is gone after at most |
//! |---|---|---|
//! | advance the clocks of idle groups, so that versions leave the history | a tick | |
//! | sweep each store | a third of the deadline | one interval, 3 ticks, and the time to sweep |
//! | remove old log entries (`old_entries`) | an eighth | two intervals and 5 ticks |
//!
//! Each takes about half of the deadline. The other half is for slow sweeps, retries and restarts.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::Host;
use crate::clock::HybridTime;
use crate::error::GroupError;
use crate::group::Group;
use crate::state_machine::{AppliedState, SweepSchedule};

/// Ticks, sweeps of each store, and rounds of `old_entries` per deadline.
const TICKS: u32 = 20;
const SWEEPS: u32 = 3;
const LOG_ROUNDS: u32 = 8;
/// Limits of a tick. A round of `old_entries` takes little more than two ticks, so with the upper
/// limit a node that restarts every few hours still completes one.
const TICK_MIN: Duration = Duration::from_millis(20);
const TICK_MAX: Duration = Duration::from_secs(3_600);
/// Timeout for advancing a group's clock, which would block without a quorum.
const ADVANCE_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between the steps of a sweep. Other compactions try for the lock once a second.
pub(super) const STEP_PAUSE: Duration = Duration::from_millis(1_500);

impl Host {
    /// Starts to remove each value from the node's files within `forget_after` of its leaving the
    /// history. `record` is a small file for the log's progress. Call it once, after
    /// [`Host::open_all`]. Nothing happens for a twentieth of `forget_after`, or an hour if that is
    /// shorter.
    pub fn start_forgetting(self: &Arc<Self>, forget_after: Duration, record: PathBuf) {
        let tick = (forget_after / TICKS).clamp(TICK_MIN, TICK_MAX);
        self.spawn_until_stopped("idle clocks", self.clone().keep_clocks_current(tick));
        self.spawn_until_stopped("sweep", self.clone().sweep_stores(forget_after / SWEEPS, tick));
        let old_entries = self.clone().remove_old_entries(forget_after / LOG_ROUNDS, tick, record);
        self.spawn_until_stopped("old entries", old_entries);
    }

    /// Spawns a task that is dropped when the host stops.
    pub(super) fn spawn_until_stopped(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let stop = self.context.stop.clone();
        let task = async move {
            stop.run_until_cancelled(task).await;
        };
        self.context.exec.spawn(name, Box::pin(task));
    }

    async fn keep_clocks_current(self: Arc<Self>, tick: Duration) {
        loop {
            tokio::time::sleep(tick).await;
            self.advance_clocks(&self.groups(), tick / 2).await;
        }
    }

    /// Advances the clocks of the groups that this node leads, if they lag by more than `lag_max`.
    pub(super) async fn advance_clocks(&self, groups: &[Arc<Group>], lag_max: Duration) {
        let now_ms = self.context.clock.now_ms();
        let mut advances = Vec::new();
        for group in groups {
            let lag = Duration::from_millis(now_ms.saturating_sub(HybridTime(group.clock()).ms()));
            if lag > lag_max && group.leads() && !group.leads_without_quorum() && !merges(group) {
                let within = self.timing().stretch(ADVANCE_TIMEOUT, 2);
                advances.push(tokio::time::timeout(within, group.advance_clock()));
            }
        }
        // After a failure the clock still lags at the next call.
        join_all(advances).await;
    }

    /// Sweeps the stores that are due, one at a time.
    async fn sweep_stores(self: Arc<Self>, period: Duration, tick: Duration) {
        loop {
            tokio::time::sleep(tick).await;
            for group in self.groups() {
                if let Err(error) = self.sweep_if_due(&group, period).await {
                    tracing::warn!(
                        shard = %group.shard(), %error, retry_in = ?tick,
                        "a sweep failed: deleted values may stay in the store"
                    );
                }
            }
        }
    }

    async fn sweep_if_due(&self, group: &Group, period: Duration) -> Result<(), GroupError> {
        let schedule = SweepSchedule::new(group.replica(), period);
        let is_destroyed =
            self.group(group.shard()).is_none_or(|current| current.replica() != group.replica());
        if is_destroyed || !group.with_state(move |state| state.is_sweep_due(schedule)).await? {
            return Ok(());
        }
        loop {
            let guard = self.compaction_lock.lock().await;
            let step = move |state: &AppliedState| state.sweep_step(schedule);
            if merges(group) || !group.with_state(step).await? {
                return Ok(());
            }
            drop(guard);
            tokio::time::sleep(STEP_PAUSE).await;
        }
    }
}

/// Returns whether a group is in a merge, which pauses its compactions or freezes its clock.
pub(super) fn merges(group: &Group) -> bool {
    let merge = group.merge_status();
    merge.merging.is_some() || merge.frozen.is_some()
}
