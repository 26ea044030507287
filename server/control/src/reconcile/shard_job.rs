//! Defines the input and the result of one shard's reconciliation turn.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::shard_map::NodeId;
use coracle_proto::{peer, v1};
use coracle_server_planner::decide::replica_records::ReplicaChange;
use coracle_server_planner::decide::replica_step::{
    MemberState, NodeLiveness, Recorded, ReplicaFacts, ReplicaStep, next,
};

/// Input of one shard's reconciliation turn.
pub(super) struct ShardJob {
    pub(super) shard: v1::Shard,
    pub(super) leaving: Vec<peer::LeavingReplica>,
    /// Presumed leader. `None` without a reachable quorum, since a leader could confirm nothing.
    pub(super) leader: Option<NodeId>,
    pub(super) created: BTreeSet<u64>,
    pub(super) liveness: BTreeMap<u64, NodeLiveness>,
    pub(super) unreachable: BTreeSet<u64>,
    /// Replicas that have been joining for too long.
    pub(super) stuck: BTreeSet<u64>,
}

/// Result of one shard's turn.
#[derive(Default)]
pub(super) struct ShardOutcome {
    pub(super) shard: u64,
    pub(super) created: Vec<u64>,
    /// Replicas that their nodes refused to create.
    pub(super) refused: Vec<u64>,
    /// Each replica's progress, as its leader sees it.
    pub(super) matched: Vec<v1::MemberStatus>,
    /// Nodes on which a replica was abandoned, and whether it was lost rather than stuck.
    pub(super) abandoned: Vec<(u64, bool)>,
    pub(super) leader: Option<NodeId>,
    /// Leaving replicas that are no longer members.
    pub(super) removed: Vec<u64>,
    pub(super) changes: Vec<ReplicaChange>,
    /// The epoch, if the group has just the voters in the map and no other members.
    pub(super) agreed: Option<u64>,
}

impl ShardJob {
    pub(super) fn next_step(
        &self,
        replica: u64,
        node: u64,
        recorded: Recorded,
        member: MemberState,
        lost: bool,
    ) -> ReplicaStep {
        let liveness = self.liveness.get(&node).copied().unwrap_or(NodeLiveness::Gone);
        let (created, stuck) = (self.created.contains(&replica), self.stuck.contains(&replica));
        let becomes_voter = self.becomes_voter(replica);
        next(ReplicaFacts { recorded, member, liveness, created, lost, stuck, becomes_voter })
    }

    /// Returns the voter that a replica replaces, or 0.
    pub(super) fn replaced_voter(&self, replica: u64) -> u64 {
        let replica = self.shard.replicas.iter().find(|it| it.id == replica);
        replica.map_or(0, |replica| replica.replaces)
    }

    pub(super) fn becomes_voter(&self, replica: u64) -> bool {
        self.shard.replicas.iter().any(|it| it.id == replica && it.becomes_voter)
    }

    pub(super) fn is_stray(&self, replica: u64) -> bool {
        !self.shard.replicas.iter().any(|it| it.id == replica)
    }
}
