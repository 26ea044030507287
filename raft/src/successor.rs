//! Chooses leadership transfer targets and the order of campaigns.
//!
//! All functions are pure and depend only on a group's status.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_storage::ReplicaId;

use crate::raft_status::GroupStatus;
use crate::types::{NodeId, Role};

/// How much each node is preferred as a leader; 0 is the most. Empty if all are equal.
pub(crate) type LeaderRanks = BTreeMap<NodeId, usize>;

/// Returns whether another voter could take over leadership, now or later.
pub(crate) fn has_other_voter(
    status: &GroupStatus,
    self_id: ReplicaId,
    to: Option<NodeId>,
) -> bool {
    let is_target = |node| to.is_none_or(|to| node == to);
    status.members.iter().any(|(id, member)| {
        *id != self_id.0 && member.role == Role::Voter && is_target(member.node)
    })
}

/// Returns the eligible transfer targets on `to`, or on any node, most recent contact first. Each
/// has the leader's whole log, so it can take over immediately, and has responded within `silence_max`: a
/// transfer to a dead voter leaves the group leaderless until an election timeout.
pub(crate) fn transfer_targets(
    status: &GroupStatus,
    self_id: ReplicaId,
    to: Option<NodeId>,
    silence_max: Duration,
) -> Vec<(u64, NodeId)> {
    let Some(last) = status.last_index else { return Vec::new() };
    let eligible = status.members.iter().filter(|(id, member)| {
        **id != self_id.0
            && member.role == Role::Voter
            && to.is_none_or(|node| member.node == node)
            && member.matched.is_some_and(|matched| matched.index >= last)
            && member.last_contact.is_some_and(|elapsed| elapsed <= silence_max)
    });
    let mut eligible: Vec<_> = eligible.collect();
    eligible.sort_by_key(|(_, member)| member.last_contact);
    eligible.into_iter().map(|(id, member)| (*id, member.node)).collect()
}

/// Returns whether no other voter has responded within `silence_max`. The leader can then neither
/// transfer nor commit.
pub(crate) fn is_isolated(status: &GroupStatus, self_id: ReplicaId, silence_max: Duration) -> bool {
    !status.members.iter().any(|(id, member)| {
        *id != self_id.0
            && member.role == Role::Voter
            && member.last_contact.is_some_and(|elapsed| elapsed <= silence_max)
    })
}

/// Returns a voter's rank among the successors of a lost leader; `None` for other replicas.
pub(crate) fn campaign_rank(
    status: &GroupStatus,
    self_id: ReplicaId,
    preferred: &LeaderRanks,
) -> Option<u32> {
    let voters = status.members.iter().filter(|(_, member)| member.role == Role::Voter);
    let followers = voters.filter(|(id, _)| Some(**id) != status.leader_replica);
    let mut order: Vec<(u64, NodeId)> = followers.map(|(id, member)| (*id, member.node)).collect();
    // Rotate by term, so that one node does not inherit every group of a lost node.
    let turns = status.term.checked_rem(order.len() as u64)?;
    order.rotate_right(turns as usize);
    order.sort_by_key(|(_, node)| leader_rank(preferred, *node));
    order.iter().position(|(id, _)| *id == self_id.0).map(|rank| rank as u32)
}

/// Returns a node's entry in `preferred`. One that is newer than the list comes last.
pub(crate) fn leader_rank(preferred: &LeaderRanks, node: NodeId) -> usize {
    preferred.get(&node).copied().unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_status::{Member, RaftRole};
    use crate::types::Position;

    fn status(matched: [Option<u64>; 3]) -> GroupStatus {
        let member = |n: usize| Member {
            node: NodeId(n as u64 + 1),
            role: Role::Voter,
            matched: matched[n].map(|index| Position { term: 1, index }),
            last_contact: Some(Duration::from_millis(10 * (3 - n as u64))),
        };
        GroupStatus {
            state: RaftRole::Leader,
            term: 1,
            leader_replica: Some(10),
            leader: Some(NodeId(1)),
            last_index: Some(7),
            committed: None,
            applied: None,
            purged: None,
            members: BTreeMap::from([(10, member(0)), (11, member(1)), (12, member(2))]),
            joint: false,
            failed: None,
        }
    }

    fn transfer_target(
        status: &GroupStatus,
        self_id: ReplicaId,
        to: Option<NodeId>,
        silence_max: Duration,
    ) -> Option<u64> {
        transfer_targets(status, self_id, to, silence_max).first().map(|(id, _)| *id)
    }

    #[test]
    fn only_a_voter_with_the_whole_log_takes_over() {
        let self_id = ReplicaId(10);
        let silence_max = Duration::from_millis(300);
        let lagging = status([Some(7), Some(6), Some(7)]);
        assert_eq!(transfer_target(&lagging, self_id, None, silence_max), Some(12));
        assert_eq!(transfer_target(&lagging, self_id, Some(NodeId(2)), silence_max), None);
        assert_eq!(transfer_target(&lagging, self_id, Some(NodeId(3)), silence_max), Some(12));
        let mut silent = status([Some(7), Some(7), Some(7)]);
        assert_eq!(
            transfer_targets(&silent, self_id, None, silence_max),
            [(12, NodeId(3)), (11, NodeId(2))],
            "most recent contact first"
        );
        assert!(!is_isolated(&silent, self_id, silence_max));
        silent.members.get_mut(&12).expect("a member").last_contact = Some(Duration::from_secs(2));
        assert_eq!(
            transfer_target(&silent, self_id, None, silence_max),
            Some(11),
            "12 may be dead"
        );
        assert!(!is_isolated(&silent, self_id, silence_max), "11 is reachable");
        silent.members.get_mut(&11).expect("a member").last_contact = None;
        assert_eq!(transfer_target(&silent, self_id, None, silence_max), None);
        assert!(is_isolated(&silent, self_id, silence_max));
    }

    #[test]
    fn learner_is_never_a_successor() {
        let (self_id, silence_max) = (ReplicaId(10), Duration::from_millis(300));
        let mut status = status([Some(7), None, Some(7)]);
        let learner = status.members.get_mut(&12).expect("a member");
        learner.role = Role::Learner;
        assert_eq!(
            transfer_target(&status, self_id, None, silence_max),
            None,
            "caught up, but not a voter"
        );
        assert!(!has_other_voter(&status, self_id, Some(NodeId(3))));
        assert!(has_other_voter(&status, self_id, Some(NodeId(2))));
        assert_eq!(campaign_rank(&status, ReplicaId(12), &LeaderRanks::new()), None);
        assert_eq!(campaign_rank(&status, ReplicaId(11), &LeaderRanks::new()), Some(0));
        status.members.get_mut(&11).expect("a member").last_contact = None;
        assert!(is_isolated(&status, self_id, silence_max), "learners do not count");
    }

    #[test]
    fn followers_campaign_in_an_order_that_turns_with_the_term() {
        let mut status = status([None, None, None]);
        let ranks = |status: &GroupStatus| {
            [11, 12].map(|id| {
                campaign_rank(status, ReplicaId(id), &LeaderRanks::new()).expect("a voter")
            })
        };
        let first = ranks(&status);
        assert_eq!(
            {
                let mut sorted = first;
                sorted.sort_unstable();
                sorted
            },
            [0, 1]
        );
        status.term = 2;
        assert_ne!(ranks(&status), first);
        assert_eq!(
            campaign_rank(&status, ReplicaId(10), &LeaderRanks::new()),
            None,
            "the lost leader has no rank"
        );
    }

    #[test]
    fn a_follower_in_a_preferred_region_campaigns_first_in_every_term() {
        let preferred = LeaderRanks::from([(NodeId(2), 1), (NodeId(3), 0)]);
        for term in 1..=2 {
            let status = GroupStatus { term, ..status([None, None, None]) };
            let ranks = [11, 12].map(|id| campaign_rank(&status, ReplicaId(id), &preferred));
            assert_eq!(ranks, [Some(1), Some(0)]);
        }
    }
}
