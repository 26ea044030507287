//! Defines the plan checker's inputs, per-shard state and errors.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::shard_map::{NodeId, ShardId};

use crate::placement::model::{
    ClusterView, Goal, NodeRole, NodeView, PlacementPlan, PlanSettings, ShardView, Voter,
};

/// A defect in a plan.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The plan is for another shard map.
    #[error("the plan is for another epoch")]
    Epoch,
    /// A step cannot be executed at its position.
    #[error("step {at} (shard {shard}): {why}")]
    Step {
        /// Step index, from 0.
        at: usize,
        /// Its shard.
        shard: ShardId,
        /// The obstacle.
        why: &'static str,
    },
    /// A shard's final placement is invalid.
    #[error("shard {shard}: {why}")]
    Shard {
        /// The shard.
        shard: ShardId,
        /// The violation.
        why: &'static str,
    },
    /// A summary figure of the plan is wrong.
    #[error("the plan's {what} is wrong")]
    Summary {
        /// Name of the figure.
        what: &'static str,
    },
    /// A better placement exists, or an equal one with fewer moves.
    #[error("{what} could be better")]
    NotOptimal {
        /// Replicas or leaders.
        what: &'static str,
    },
    /// A stall is missing or spurious.
    #[error("wrongly reported stalls: {what}")]
    Stalls {
        /// Kind of stall.
        what: &'static str,
    },
}

/// State of a shard while the plan executes.
#[derive(Clone)]
pub(super) struct ShardState<'a> {
    pub(super) shard: &'a ShardView,
    pub(super) voters: BTreeMap<NodeId, Option<Voter>>,
    pub(super) leader: Option<NodeId>,
}

/// A plan under verification, with its inputs.
pub(super) struct PlanChecker<'a> {
    pub(super) view: &'a ClusterView,
    pub(super) settings: &'a PlanSettings,
    pub(super) plan: &'a PlacementPlan,
    pub(super) nodes: BTreeMap<NodeId, &'a NodeView>,
}

impl PlanChecker<'_> {
    pub(super) fn goal(&self) -> Goal {
        self.settings.goal
    }

    pub(super) fn role(&self, node: NodeId) -> NodeRole {
        self.nodes.get(&node).map_or(NodeRole::Lost, |node| node.role)
    }

    /// Returns the shard's leader if it is a reachable voter.
    pub(super) fn leader(&self, shard: &ShardView) -> Option<NodeId> {
        let leader = shard.leader?;
        let votes = shard.voters.iter().any(|voter| voter.node == leader);
        let is_reachable = matches!(
            self.role(leader),
            NodeRole::Serving | NodeRole::Cordoned | NodeRole::Departing
        );
        (votes && is_reachable).then_some(leader)
    }

    pub(super) fn quorum_lost(&self, shard: &ShardView) -> bool {
        let alive =
            shard.voters.iter().filter(|voter| self.role(voter.node) != NodeRole::Lost).count();
        !shard.voters.is_empty() && alive < shard.voters.len() / 2 + 1
    }

    /// Returns the nodes eligible for a shard's unpinned replicas.
    pub(super) fn eligible(&self, shard: &ShardView) -> BTreeSet<NodeId> {
        let has_voter = |node: NodeId| shard.voters.iter().any(|voter| voter.node == node);
        let nodes = self.nodes.values().filter(|node| node.role == NodeRole::Serving);
        let free = nodes.filter(|node| !shard.learners.contains(&node.id) || has_voter(node.id));
        free.map(|node| node.id).collect()
    }
}
