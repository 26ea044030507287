//! Ends the leadership of a replica whose heartbeats reach its followers, but which cannot commit
//! in time. The heartbeats alone would prevent an election for as long as that lasts.
//!
//! Entries use their own connection, which a node may be unable to open, or which may lose all
//! large packets. A saturated link delays everything by just less than a lease. A slow link makes
//! entries wait, while heartbeats pass them.
//!
//! A leader on a slow link stays if the link between its followers is no better: an election would
//! only discard what it has sent. Any other leader stays while a voter catches up, however long
//! that takes. Under a layout, links to other regions do not count as slow, because the next leader
//! in this region would use them too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_storage::ReplicaId;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use super::Host;
use crate::group::{CommitProgress, Group};
use crate::network::transport::{LinkTest, SlowLink};
use crate::successor::{LeaderRanks, leader_rank};
use crate::types::{NodeId, Role};

/// Interval between checks of the leaders.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Leases without a commit after which a leader resigns: by default 5 s, the timeout of an append.
const RESIGN_LEASES: u32 = 10;
/// Consecutive checks that must find a leader's round trips long. Fewer could be a burst.
const DELAYED_CHECKS: u32 = 3;
/// Consecutive tests that the followers' link must pass. Starved nodes pass one by chance.
const DELAY_TESTS: u32 = 3;
/// Time for which a quorum must be behind slow links. The transport has already ruled out a burst.
const CONGESTED_FOR: Duration = Duration::from_secs(2);
/// Factor by which that time grows while this node's timers are late. An overloaded node sends
/// late too, until its clients keep to their windows. Resigning would only overload the next one.
const OVERLOAD_PATIENCE: u32 = 10;
/// Time in which the followers' link must carry what this node sends in [`TEST_SECONDS`].
const TEST_TIME: Duration = Duration::from_millis(500);
const TEST_SECONDS: u64 = 2;
/// Minimum bytes of that test. Other traffic may leave the entries little of a link, and the
/// followers' equally slow one would then seem better.
const TEST_BYTES_MIN: u32 = 256 << 10;
/// Pause after a failed test, which has taken bandwidth from a slow link.
const TEST_PAUSE: Duration = Duration::from_secs(5);
/// Time for which a node that has resigned declines transfers. The controller would otherwise
/// return the leadership immediately.
const DECLINE_PERIOD: Duration = Duration::from_secs(60);

/// What the latest checks saw of a leader.
#[derive(Default, Clone, Copy)]
struct Seen {
    /// Its progress towards the pending entries, and for how long that has not changed. The time
    /// is counted in checks, so that a pause of this node does not count.
    waiting: Option<(CommitProgress, Duration)>,
    /// Consecutive checks that found its round trips long.
    delayed_checks: u32,
    /// The part of [`CONGESTED_FOR`] in which checks found no quorum without a slow link.
    congested: Duration,
}

impl Seen {
    /// `near` are those of `links` that stay within this node's region. `is_late` says whether
    /// this node's timers are late.
    async fn next(
        self,
        group: &Group,
        links: &[SlowLink],
        near: &[SlowLink],
        is_late: bool,
    ) -> Seen {
        let delayed_checks = if group.leads_over_slow_link() { self.delayed_checks + 1 } else { 0 };
        let (voters, slow) = (followers(group).len() + 1, slow_followers(group, links).len());
        let is_congested = 2 * slow_followers(group, near).len() >= voters;
        let counted = if is_late { CHECK_INTERVAL / OVERLOAD_PATIENCE } else { CHECK_INTERVAL };
        let congested = if is_congested { self.congested + counted } else { Duration::ZERO };
        // Its question may wait behind another shard's entry.
        let awaits_snapshot = timeout(CHECK_INTERVAL, group.awaits_snapshot());
        let waiting = match (group.commit_progress(), self.waiting) {
            (None, _) => None,
            // A slow link moves bytes, so the entries will arrive.
            (Some(_), _) if slow > 0 => None,
            (Some(_), _) if awaits_snapshot.await == Ok(true) => None,
            (Some(progress), Some((earlier, waited))) if earlier == progress => {
                Some((progress, waited + CHECK_INTERVAL))
            }
            (Some(progress), _) => Some((progress, Duration::ZERO)),
        };
        Seen { waiting, delayed_checks, congested }
    }

    fn is_congested(self) -> bool {
        self.congested >= CONGESTED_FOR
    }
}

/// The tests of whether the followers' links are faster than this node's.
#[derive(Default)]
struct Comparisons {
    /// Failed tests, which select the next pair of followers: one of them may be slow too.
    failures: usize,
    paused_until: Option<Instant>,
}

impl Host {
    /// Returns whether a leader on this node has recently resigned, because it could not replicate.
    pub fn has_resigned(&self) -> bool {
        self.context.has_resigned()
    }

    /// Makes leaders resign that commit nothing, or only over a slow link.
    pub(super) async fn watch_commits(self: Arc<Self>) {
        let mut leaders: BTreeMap<ReplicaId, Seen> = BTreeMap::new();
        let mut comparisons = Comparisons::default();
        loop {
            tokio::select! {
                () = self.context.stop.cancelled() => return,
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
            let links = self.context.transport.slow_links();
            let is_late = self.context.delay.lock().has_late_timers();
            let mut before = std::mem::take(&mut leaders);
            let (mut checked, mut pairs) = (Vec::new(), Vec::new());
            for group in self.groups().into_iter().filter(|group| group.leads()) {
                let seen = before.remove(&group.replica()).unwrap_or_default();
                let own = group.status().members.get(&group.replica().0).map(|it| it.node);
                let near = within_region(&links, own, &self.context.leader_ranks.lock());
                let seen = seen.next(&group, &links, &near, is_late).await;
                leaders.insert(group.replica(), seen);
                if seen.is_congested() {
                    pairs.extend(slow_followers(&group, &near).first_chunk::<2>().copied());
                }
                checked.push((group, seen));
            }
            let is_slowest = self.are_others_faster(&pairs, &links, &mut comparisons).await;
            let resign = |(group, seen)| self.resign_if_due(group, seen, is_slowest);
            join_all(checked.into_iter().map(resign)).await;
        }
    }

    /// Returns whether the link within one of the `pairs` is much faster than all `links` together.
    async fn are_others_faster(
        &self,
        pairs: &[[NodeId; 2]],
        links: &[SlowLink],
        comparisons: &mut Comparisons,
    ) -> bool {
        if pairs.is_empty() || comparisons.paused_until.is_some_and(|at| Instant::now() < at) {
            return false;
        }
        let bytes = links.iter().map(|link| link.bytes_per_second).sum::<u64>() * TEST_SECONDS;
        // A node that sends more is busy rather than slow.
        let Ok(bytes @ ..=LinkTest::BYTES_MAX) = u32::try_from(bytes) else { return false };
        let [from, to] = pairs[comparisons.failures % pairs.len()];
        let within = self.timing().stretch(TEST_TIME, 1);
        let test = LinkTest { from, to, bytes: bytes.max(TEST_BYTES_MIN), within };
        let is_faster = self.context.transport.test_link(test).await == Some(true);
        if !is_faster {
            comparisons.failures += 1;
            comparisons.paused_until = Some(Instant::now() + TEST_PAUSE);
        }
        is_faster
    }

    async fn resign_if_due(&self, group: Arc<Group>, seen: Seen, is_slowest: bool) {
        let wait_max = self.context.timing.lease() * RESIGN_LEASES;
        let reason = if seen.waiting.is_some_and(|(_, waited)| waited >= wait_max) {
            "no entry reaches a quorum"
        } else if seen.is_congested() && is_slowest {
            "entries wait for this node's link, and the followers have a faster one"
        } else if seen.delayed_checks >= DELAYED_CHECKS && self.is_own_delay(&group).await {
            "a round trip to a quorum nearly takes a lease"
        } else {
            return;
        };
        if group.resign().await {
            tracing::warn!(shard = %group.shard(), "{reason}: resigning");
            *self.context.declines_until.lock() = Some(Instant::now() + DECLINE_PERIOD);
        }
    }

    /// Returns whether another leader may have shorter round trips. Slow disks of the followers, or
    /// a delay between them, would delay it as well.
    async fn is_own_delay(&self, group: &Group) -> bool {
        if group.reaches_quorum_quickly().await {
            return false;
        }
        let Some([from, to]) = followers(group).first_chunk::<2>().copied() else { return true };
        let test = LinkTest { from, to, bytes: 0, within: self.context.timing.heartbeat };
        for _ in 0..DELAY_TESTS {
            // A missing result suggests a slow link, unless this node is starved too.
            let result = self.context.transport.test_link(test).await;
            if !result.unwrap_or_else(|| !self.context.delay.lock().has_late_timers()) {
                return false;
            }
        }
        true
    }
}

/// Returns the links to nodes of the same rank as `own`: all of them without a layout.
fn within_region(links: &[SlowLink], own: Option<NodeId>, ranks: &LeaderRanks) -> Vec<SlowLink> {
    let is_near = |node| own.is_none_or(|own| leader_rank(ranks, own) == leader_rank(ranks, node));
    links.iter().filter(|link| is_near(link.node)).copied().collect()
}

/// Returns the nodes of a leader's other voters.
fn followers(group: &Group) -> Vec<NodeId> {
    let others = group.status().members.into_iter().filter(|(id, _)| *id != group.replica().0);
    others.filter(|(_, it)| it.role == Role::Voter).map(|(_, it)| it.node).collect()
}

/// Returns those of them that are behind one of `links`.
fn slow_followers(group: &Group, links: &[SlowLink]) -> Vec<NodeId> {
    let mut nodes = followers(group);
    nodes.retain(|node| links.iter().any(|link| link.node == *node));
    nodes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_link_to_another_region_is_no_reason_to_resign() {
        let links = [2, 3, 4].map(|node| SlowLink { node: NodeId(node), bytes_per_second: 1 });
        let near = |ranks: LeaderRanks| -> Vec<u64> {
            within_region(&links, Some(NodeId(1)), &ranks).iter().map(|it| it.node.0).collect()
        };
        assert_eq!(near(LeaderRanks::new()), [2, 3, 4]);
        assert_eq!(near([1, 2, 3, 4].map(NodeId).into_iter().zip([0, 0, 1, 1]).collect()), [2]);
    }
}
