//! Ends the leadership of a replica whose heartbeats reach its followers, but which cannot commit
//! in time. The heartbeats alone would prevent an election for as long as that lasts.
//!
//! Entries use their own connection, which a node may be unable to open, or which may lose all
//! large packets. A saturated link delays everything by just less than a lease.
//!
//! A leader whose link is not slow stays while a voter catches up, however long that takes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_storage::ReplicaId;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::Host;
use crate::group::{CommitProgress, Group};

/// Interval between checks of the leaders.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Leases without a commit after which a leader resigns: by default 5 s, the timeout of an append.
const RESIGN_LEASES: u32 = 10;
/// Consecutive checks that must find a leader's link slow. Fewer could be a burst.
const SLOW_CHECKS: u32 = 3;
/// Time for which the node then declines transfers. The controller would otherwise return the
/// leadership immediately.
const DECLINE_PERIOD: Duration = Duration::from_secs(60);

/// What the latest checks saw of a leader.
#[derive(Default, Clone, Copy)]
struct Seen {
    /// Its progress towards the pending entries, and when that was first seen.
    waiting: Option<(CommitProgress, Instant)>,
    /// Consecutive checks that found its link slow.
    slow_checks: u32,
}

impl Seen {
    async fn next(self, group: &Group) -> Seen {
        let slow_checks = if group.leads_over_slow_link() { self.slow_checks + 1 } else { 0 };
        let waiting = match (group.commit_progress(), self.waiting) {
            (None, _) => None,
            (Some(_), _) if group.awaits_snapshot().await => None,
            (Some(progress), Some((earlier, since))) if earlier == progress => {
                Some((progress, since))
            }
            (Some(progress), _) => Some((progress, Instant::now())),
        };
        Seen { waiting, slow_checks }
    }

    /// Returns why the leader must resign, if it must.
    async fn reason_to_resign(self, group: &Group, wait_max: Duration) -> Option<&'static str> {
        if self.waiting.is_some_and(|(_, since)| since.elapsed() >= wait_max) {
            return Some("no entry reaches a quorum");
        }
        // Slow disks of the followers would delay any other leader as well.
        let is_slow = self.slow_checks >= SLOW_CHECKS && !group.reaches_quorum_quickly().await;
        is_slow.then_some("a round trip to a quorum nearly takes a lease")
    }
}

impl Host {
    /// Returns whether a leader on this node has recently resigned, because it could not replicate.
    pub fn has_resigned(&self) -> bool {
        self.context.has_resigned()
    }

    /// Makes leaders resign that commit nothing, or only over a slow link.
    pub(super) async fn watch_commits(self: Arc<Self>) {
        let mut leaders: BTreeMap<ReplicaId, Seen> = BTreeMap::new();
        let wait_max = self.context.timing.lease() * RESIGN_LEASES;
        loop {
            tokio::select! {
                () = self.context.stop.cancelled() => return,
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
            let (mut before, mut resigning) = (std::mem::take(&mut leaders), Vec::new());
            for group in self.groups().into_iter().filter(|group| group.leads()) {
                let seen = before.remove(&group.replica()).unwrap_or_default().next(&group).await;
                leaders.insert(group.replica(), seen);
                resigning.push(self.resign_if_due(group, seen, wait_max));
            }
            join_all(resigning).await;
        }
    }

    async fn resign_if_due(&self, group: Arc<Group>, seen: Seen, wait_max: Duration) {
        let Some(reason) = seen.reason_to_resign(&group, wait_max).await else { return };
        if group.resign().await {
            tracing::warn!(shard = %group.shard(), "{reason}: resigning");
            *self.context.declines_until.lock() = Some(Instant::now() + DECLINE_PERIOD);
        }
    }
}
