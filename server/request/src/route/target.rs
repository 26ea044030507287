//! Chooses the node that serves a request. A pure function of the shard map, the local replica's
//! status and earlier attempts.

use coracle_proto::shard_map::{NodeId, Shard, ShardId, ShardMap};
use coracle_raft::raft_status::{GroupStatus, RaftRole};

use crate::call::error::LeaderHint;

/// Destination of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteTarget {
    /// The local replica.
    Local,
    /// Another node.
    Node(NodeId),
    /// No leader is known.
    Unknown,
}

/// Routing information from a request's earlier attempts.
#[derive(Default)]
pub(crate) struct AttemptHistory {
    /// Leader hint from the last attempt.
    pub(crate) leader_hint: Option<NodeId>,
    /// Node that did not respond to the last attempt, could not serve it, or knew no leader.
    pub(crate) avoid: Option<NodeId>,
    /// Highest term of any leader hint.
    pub(crate) term: u64,
    /// Whether the local replica failed to serve a follower read.
    pub(crate) local_failed: bool,
    /// Forwarded attempts that a live node could not finish in their time.
    pub(crate) late_forwards: u32,
}

/// Chooses the target for a shard. Prefers the local replica's knowledge, and uses the map's hint
/// if it has a higher term or there is no local replica. As a last resort picks a voter, which can
/// redirect to the leader. `attempt` counts the earlier attempts.
pub(crate) fn choose_target(
    shard: &Shard,
    local_node: NodeId,
    local: Option<&GroupStatus>,
    history: &AttemptHistory,
    attempt: u32,
) -> RouteTarget {
    let local = local.filter(|status| status.state != RaftRole::Stopped);
    if local.is_some_and(|status| leads(status) && status.term >= history.term) {
        return RouteTarget::Local;
    }
    if let Some(leader) = history.leader_hint {
        return RouteTarget::Node(leader);
    }
    let usable = |node: &NodeId| *node != local_node && Some(*node) != history.avoid;
    let hint = shard.leader.map(|node| LeaderHint { node, term: shard.leader_term });
    let hinted = match local {
        // The hint is outdated: an election is in progress, or this replica knows its winner.
        Some(status) if status.term > shard.leader_term => leader_in(status),
        Some(status) => hint.or(leader_in(status)),
        None => hint,
    };
    if let Some(leader) = hinted.filter(|leader| usable(&leader.node)) {
        return RouteTarget::Node(leader.node);
    }
    if local.is_some() && history.avoid.is_none() {
        return RouteTarget::Unknown;
    }
    let others: Vec<NodeId> = shard.voters().map(|replica| replica.node).filter(usable).collect();
    match others.len() {
        // Only the unresponsive node remains; perhaps only its response was lost.
        0 => history
            .avoid
            .filter(|node| shard.replica_on(*node).is_some())
            .map_or(RouteTarget::Unknown, RouteTarget::Node),
        len => RouteTarget::Node(others[attempt as usize % len]),
    }
}

/// Returns whether the local replica should serve a read that any replica may. `would_block` means that
/// it has not reached its leader since the restart and would block the read.
pub(crate) fn reads_locally(
    local: Option<&GroupStatus>,
    history: &AttemptHistory,
    would_block: bool,
) -> bool {
    let is_running = local.is_some_and(|status| status.state != RaftRole::Stopped);
    is_running && !history.local_failed && !would_block
}

/// Whether a replica leads.
pub(crate) fn leads(status: &GroupStatus) -> bool {
    status.state == RaftRole::Leader
}

/// Returns the leader and its term from a single status reading.
pub(crate) fn leader_in(status: &GroupStatus) -> Option<LeaderHint> {
    status.leader.map(|node| LeaderHint { node, term: status.term })
}

/// Returns a shard's leader according to the map.
pub(crate) fn hinted_leader(map: &ShardMap, shard: ShardId) -> Option<LeaderHint> {
    let shard = map.shard(shard)?;
    Some(LeaderHint { node: shard.leader?, term: shard.leader_term })
}

/// Returns the map's leader or the one that the local replica knows, whichever has the higher term.
pub(crate) fn latest_leader(
    map: Option<&ShardMap>,
    shard: ShardId,
    local: Option<LeaderHint>,
) -> Option<LeaderHint> {
    let hinted = map.and_then(|map| hinted_leader(map, shard));
    hinted.into_iter().chain(local).max_by_key(|leader| leader.term)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use coracle_proto::v1;

    use super::*;

    const OWN: NodeId = NodeId(1);

    fn shard(leader: u64, term: u64) -> Shard {
        let replicas = [1, 2, 3]
            .map(|node| v1::Replica { id: node, node, role: 1, ..Default::default() })
            .to_vec();
        let shard = v1::Shard { id: 4, epoch: 1, replicas, ..Default::default() };
        Shard::from_proto(&v1::Shard { leader_node: leader, leader_term: term, ..shard }).unwrap()
    }

    fn replica(state: RaftRole, term: u64, leader: Option<u64>) -> GroupStatus {
        GroupStatus {
            state,
            term,
            leader_replica: leader,
            leader: leader.map(NodeId),
            last_index: None,
            committed: None,
            applied: None,
            purged: None,
            members: BTreeMap::new(),
            joint: false,
            failed: None,
        }
    }

    fn target_of(
        shard: &Shard,
        local: Option<GroupStatus>,
        history: &AttemptHistory,
    ) -> RouteTarget {
        choose_target(shard, OWN, local.as_ref(), history, 0)
    }

    #[test]
    fn local_status_wins_unless_the_hint_has_a_higher_term() {
        let history = AttemptHistory::default();
        let leads = replica(RaftRole::Leader, 5, Some(1));
        assert_eq!(target_of(&shard(2, 4), Some(leads), &history), RouteTarget::Local);
        let follower = replica(RaftRole::Follower, 5, Some(3));
        assert_eq!(
            target_of(&shard(2, 4), Some(follower.clone()), &history),
            RouteTarget::Node(NodeId(3))
        );
        assert_eq!(target_of(&shard(2, 6), Some(follower), &history), RouteTarget::Node(NodeId(2)));
        let candidate = replica(RaftRole::Candidate, 5, None);
        assert_eq!(target_of(&shard(2, 4), Some(candidate), &history), RouteTarget::Unknown);
    }

    #[test]
    fn falls_back_to_the_hint_and_then_to_any_voter() {
        let history = AttemptHistory::default();
        assert_eq!(target_of(&shard(3, 4), None, &history), RouteTarget::Node(NodeId(3)));
        assert_eq!(target_of(&shard(0, 0), None, &history), RouteTarget::Node(NodeId(2)));
        assert_eq!(
            choose_target(&shard(0, 0), OWN, None, &history, 1),
            RouteTarget::Node(NodeId(3))
        );
        let stopped = replica(RaftRole::Stopped, 9, None);
        assert_eq!(target_of(&shard(3, 4), Some(stopped), &history), RouteTarget::Node(NodeId(3)));
    }

    #[test]
    fn a_replica_reads_here_unless_it_is_behind_or_has_just_started() {
        let (fresh, history) = (replica(RaftRole::Follower, 5, Some(3)), AttemptHistory::default());
        assert!(reads_locally(Some(&fresh), &history, false));
        assert!(!reads_locally(Some(&fresh), &history, true), "goes directly to the leader");
        assert_eq!(
            target_of(&shard(3, 5), Some(fresh.clone()), &history),
            RouteTarget::Node(NodeId(3))
        );
        assert!(!reads_locally(
            Some(&fresh),
            &AttemptHistory { local_failed: true, ..AttemptHistory::default() },
            false
        ));
        assert!(!reads_locally(Some(&replica(RaftRole::Stopped, 5, None)), &history, false));
        assert!(!reads_locally(None, &history, false));
    }

    #[test]
    fn named_leader_is_followed_and_a_silent_one_avoided() {
        let hinted =
            AttemptHistory { leader_hint: Some(NodeId(3)), term: 7, ..AttemptHistory::default() };
        assert_eq!(target_of(&shard(2, 4), None, &hinted), RouteTarget::Node(NodeId(3)));
        let deposed = replica(RaftRole::Leader, 5, Some(1));
        assert_eq!(target_of(&shard(1, 5), Some(deposed), &hinted), RouteTarget::Node(NodeId(3)));
        let unreachable = AttemptHistory { avoid: Some(NodeId(2)), ..AttemptHistory::default() };
        assert_eq!(target_of(&shard(2, 4), None, &unreachable), RouteTarget::Node(NodeId(3)));
        let follower = replica(RaftRole::Follower, 4, Some(2));
        assert_eq!(
            target_of(&shard(2, 4), Some(follower), &unreachable),
            RouteTarget::Node(NodeId(3))
        );
        let mut alone = shard(2, 4);
        alone.replicas.retain(|replica| replica.node == NodeId(2));
        assert_eq!(target_of(&alone, None, &unreachable), RouteTarget::Node(NodeId(2)));
    }
}
