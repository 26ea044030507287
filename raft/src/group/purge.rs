//! Purges a replica's log after flushes and merges.
//!
//! A purge never passes the durable state. The host decides how many entries to retain.
//!
//! **Absorbed data is not in the log.** A replica that applies the absorb entry copies the keys
//! from the neighbour on its own node. A later member has no such neighbour and must never receive
//! that entry. Any replica may become leader, so each purges its log through the entry before
//! reporting the merge as absorbed, and membership stays fixed until all have. A purge lost in a
//! crash is repeated before the vote embargo ends. A split child starts with a log purged in the
//! same way.

use std::time::Duration;

use futures_util::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;

use super::Group;
use crate::command::Command;
use crate::error::GroupError;
use crate::job::blocking;
use crate::types::TypeConfig;

/// Wait for a flush before moving on to the next replica. The flush continues.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which a flush is requested again until it completes.
const FLUSH_RETRY: Duration = Duration::from_secs(1);
/// Stagger between the flushes of a group's replicas after a merge; longer than most flushes take.
const FLUSH_STAGGER: Duration = Duration::from_millis(100);
/// Interval at which a purge is requested again until it completes.
const PURGE_RETRY: Duration = Duration::from_secs(1);

/// The flushed entries that a purge retains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keep {
    /// This many entries, for briefly disconnected followers, plus all after a snapshot in flight,
    /// whose receiver would otherwise need another one.
    Last(u64),
    /// Those after this index, plus all that a follower is receiving or needs after a snapshot.
    After(u64),
    /// Nothing.
    Nothing,
}

/// Options for purging a replica's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Purge {
    pub(crate) keep: Keep,
    /// Whether to flush first. Without disk space for that, only entries flushed earlier are
    /// purged.
    pub(crate) flushes: bool,
    /// The followers that may hold back the purge.
    pub(crate) waits_for: WaitsFor,
}

/// The followers that a leader's purge waits for.
///
/// openraft never purges entries that it is sending, and it is always sending to a reachable but
/// permanently slow follower.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitsFor {
    /// All reachable followers.
    All,
    /// Followers that are catching up. Others that are far behind get a snapshot, and a snapshot
    /// that is far from its end gets another pass.
    CatchingUp,
    /// None. Every follower that is far behind gets a snapshot.
    NoFollower,
}

impl Group {
    /// Purges log entries that the durable state covers.
    pub(crate) fn purge_log(&self, purge: Purge) -> BoxFuture<'_, Result<(), GroupError>> {
        Box::pin(self.purge_log_unboxed(purge))
    }

    async fn purge_log_unboxed(&self, purge: Purge) -> Result<(), GroupError> {
        let abandoned = self.select_stragglers(purge.waits_for);
        let snapshot = || self.snapshot_index(purge.waits_for != WaitsFor::All);
        let before = [snapshot(), self.min_active_match(&abandoned)];
        // A pass may come to need its log during the flush, and may even be installed.
        let needed = || before.into_iter().chain([snapshot()]).flatten().min().unwrap_or(u64::MAX);
        let upto = |durable: u64| match purge.keep {
            Keep::Last(entries) => durable.saturating_sub(entries).min(needed()),
            Keep::After(index) => durable.min(index).min(needed()),
            Keep::Nothing => durable,
        };
        let upto = if purge.flushes {
            self.flush_and_purge(upto).await?
        } else {
            let flushed = self.raft.metrics().borrow_watched().snapshot;
            self.purge(upto(flushed.map_or(0, |id| id.index()))).await?
        };
        for replica in abandoned {
            self.snapshots.abandon(replica, upto);
        }
        Ok(())
    }

    /// Returns the members that will get a snapshot instead of the log.
    fn select_stragglers(&self, waits_for: WaitsFor) -> Vec<u64> {
        if waits_for == WaitsFor::All {
            return Vec::new();
        }
        let (mut lags, urgent) = (self.lags(), waits_for == WaitsFor::NoFollower);
        // Lag peaks right after a large snapshot. Sending another before the replica has had time
        // to catch up would not help.
        lags.retain(|replica, _| urgent || !self.snapshots.is_recipient(*replica));
        self.stragglers.lock().select(Instant::now(), &lags, urgent)
    }

    /// Returns the lowest matched index of the followers that are receiving entries. A purge beyond
    /// it would wait for them, and force a snapshot as soon as a connection broke. Leader only.
    fn min_active_match(&self, abandoned: &[u64]) -> Option<u64> {
        let purged = self.raft_status.applied_and_purged().1;
        self.growth.lock().min_active_match(Instant::now(), purged, abandoned)
    }

    /// Resets straggler tracking once the node's log is short enough.
    pub(crate) fn reset_stragglers(&self) {
        self.stragglers.lock().clear();
    }

    /// Returns the index after which snapshot receivers need the log. Fewer insist on that if
    /// the log `is_far_over` its budget.
    pub(crate) fn snapshot_index(&self, is_far_over: bool) -> Option<u64> {
        self.snapshots.retained(self.raft_status.applied_and_purged().1, is_far_over)
    }

    /// Returns whether a snapshot is on its way to a replica that has lately taken some of it.
    pub fn sends_snapshot(&self) -> bool {
        self.snapshots.is_sending()
    }

    /// Flushes the state and purges up to the index that `upto` chooses, at most the durable index.
    /// Returns that index.
    async fn flush_and_purge(
        &self,
        upto: impl FnOnce(u64) -> u64 + Send,
    ) -> Result<u64, GroupError> {
        let Some(applied) = self.status().applied else {
            return Ok(0);
        };
        let stopped = |_| GroupError::Stopped;
        let mut progress = self.raft.metrics();
        let reached = |metrics: &openraft::RaftMetrics<TypeConfig>| {
            metrics.snapshot.is_some_and(|id| id.index() >= applied.index)
                || metrics.running_state.is_err()
        };
        let until = Instant::now() + FLUSH_TIMEOUT;
        loop {
            let built = async {
                // Repeated because openraft ignores the trigger while it builds an earlier
                // snapshot.
                self.raft.trigger().snapshot().await.map_err(stopped)?;
                while !reached(&progress.borrow_watched()) {
                    progress.changed().await.map_err(|_| GroupError::Stopped)?;
                }
                Ok(())
            };
            match tokio::time::timeout(FLUSH_RETRY, built).await {
                Ok(built) => break built?,
                Err(_) if self.state.disk_full() => {
                    return Err(GroupError::Storage(
                        "not enough disk space for a flush".to_owned(),
                    ));
                }
                Err(_) if Instant::now() < until => {}
                Err(_) => {
                    let why = format!("flush did not complete within {FLUSH_TIMEOUT:?}");
                    return Err(GroupError::Storage(why));
                }
            }
        }
        // Never purge beyond the durable index: recovery replays from there.
        let state = self.state.clone();
        let durable = blocking(&*self.context.exec, move || state.durable_index()).await;
        let durable = durable.map_err(|_| GroupError::Stopped)?.unwrap_or(0);
        let durable = applied.index.min(durable);
        self.purge(upto(durable).min(durable)).await
    }

    /// Purges the log up to `upto`, at most to the flushed index. Returns `upto`.
    async fn purge(&self, upto: u64) -> Result<u64, GroupError> {
        if upto > 0 {
            self.snapshots.note_purge(upto);
            self.raft.trigger().purge_log(upto).await.map_err(|_| GroupError::Stopped)?;
        }
        Ok(upto)
    }

    /// Returns whether the log has entries that a purge could remove without another flush.
    pub(crate) fn has_flushed_entries(&self) -> bool {
        let flushed = self.raft.metrics().borrow_watched().snapshot;
        flushed.is_some_and(|id| id.index() > self.raft_status.applied_and_purged().1)
    }

    /// Returns whether a flush by [`Group::purge_log`] would wait for another group on the node.
    pub(crate) fn is_busy(&self) -> bool {
        self.state.is_busy()
    }

    /// Returns whether the log still has the entry at which the group inherited another group's
    /// data.
    pub(super) fn log_has_absorb_entry(&self) -> bool {
        self.raft_status.applied_and_purged().1 < self.state.inherited_at()
    }

    /// Purges the log through each entry at which the group inherits another group's data.
    pub(super) async fn purge_after_merges(&self) {
        let mut raft_status = self.raft_status.clone();
        loop {
            let index = self.state.inherited_at();
            let (applied, purged) = raft_status.applied_and_purged();
            if purged >= index {
                self.state.wait_inherited_after(index).await;
                continue;
            }
            // Wait until openraft reports the entry as applied; until then the state machine is
            // busy with it.
            if applied < index {
                if !raft_status.changed().await {
                    return;
                }
                continue;
            }
            if self.state.merge_status().absorbed.is_some_and(|absorbed| !absorbed.flushed) {
                // Stagger the replicas so that the others' disks stay free.
                let rank = self.status().members.range(..self.replica().0).count() as u32;
                tokio::time::sleep(FLUSH_STAGGER * rank).await;
            }
            match self.flush_and_purge(|_| index).await {
                Ok(_) => {}
                // Every further call would fail immediately, and the loop would spin.
                Err(GroupError::Stopped) => return,
                Err(error) => {
                    tracing::warn!(shard = %self.shard, %error, "failed to purge the log after a merge");
                }
            }
            let mut watch = self.raft_status.clone();
            let done =
                async { while watch.applied_and_purged().1 < index && watch.changed().await {} };
            if tokio::time::timeout(PURGE_RETRY, done).await.is_err() && self.leads() {
                // openraft defers purging entries that it may still send, and rechecks only on
                // follower progress. An idle group has none.
                let _ = self.proposer.propose(Command::RaiseCeiling).await;
            }
            if raft_status.status().failed.is_some() {
                return;
            }
        }
    }
}
