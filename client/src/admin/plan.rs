//! Defines rebalance plans as plain values that can be saved to a file.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::v1;

use super::{Admin, Effect};
use crate::error::Error;
use crate::pipeline::Pipeline;
use crate::topology::{NodeId, ShardId};

/// Proposed replica moves and leadership transfers. If the shard map changes, applying the plan
/// fails with [`ErrorKind::Conflict`](crate::ErrorKind::Conflict).
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "camelCase"))]
pub struct Plan {
    /// The cluster that the plan is for.
    pub cluster_id: String,
    /// The shard map epoch that the plan is for.
    pub epoch: u64,
    /// Replica moves in execution order.
    pub moves: Vec<PlannedMove>,
    /// Leadership transfers that follow the moves.
    pub transfers: Vec<PlannedTransfer>,
    /// Totals per node before and after the plan.
    pub nodes: Vec<PlannedNode>,
    /// Lower bound on the moves needed to reach the same goal.
    pub moves_min: u32,
    /// Estimated bytes to copy.
    pub bytes: u64,
    /// Estimated duration at the configured rate.
    #[cfg_attr(feature = "serde", serde(rename = "estimateMs", with = "crate::json::millis"))]
    pub estimate: Duration,
    /// Problems that the plan cannot fix, with their causes.
    pub stalled: Vec<String>,
}

/// One replica move of a plan.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct PlannedMove {
    /// The shard.
    pub shard: ShardId,
    /// Source node; `None` if the move adds a missing voter.
    #[cfg_attr(feature = "serde", serde(rename = "fromNode"))]
    pub from: Option<NodeId>,
    /// Target node; `None` if the move removes a surplus voter.
    #[cfg_attr(feature = "serde", serde(rename = "toNode"))]
    pub to: Option<NodeId>,
    /// Estimated bytes to copy.
    pub bytes: u64,
}

/// One leadership transfer of a plan.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct PlannedTransfer {
    /// The shard.
    pub shard: ShardId,
    /// The current leader, if there is one.
    #[cfg_attr(feature = "serde", serde(rename = "fromNode"))]
    pub from: Option<NodeId>,
    /// The new leader; `None` lets the current leader choose.
    #[cfg_attr(feature = "serde", serde(rename = "toNode"))]
    pub to: Option<NodeId>,
}

/// One node's totals before and after a plan.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "camelCase"))]
pub struct PlannedNode {
    /// The node.
    pub node: NodeId,
    /// Voters before the plan.
    pub replicas_before: u32,
    /// Voters after the plan.
    pub replicas_after: u32,
    /// Leaders before the plan.
    pub leaders_before: u32,
    /// Leaders after the plan.
    pub leaders_after: u32,
    /// Bytes of the node's voters before the plan.
    pub bytes_before: u64,
    /// Bytes of the node's voters after the plan.
    pub bytes_after: u64,
    /// Keys read and written per second on the shards that the node leads.
    #[cfg_attr(feature = "serde", serde(default))]
    pub load_before: u64,
    /// The same load after the plan.
    #[cfg_attr(feature = "serde", serde(default))]
    pub load_after: u64,
}

/// Options for planning.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct PlanOptions {
    /// Maximum number of moves; `None` for no limit.
    pub moves_max: Option<u32>,
    /// Override of [`Balancing::threshold`](super::Balancing::threshold).
    pub threshold: Option<u32>,
    /// Node weights to assume, in thousandths of the default.
    pub weights: Vec<(NodeId, u32)>,
}

impl Admin {
    /// Computes a rebalance plan without changing anything.
    pub async fn plan_rebalance(&self, options: &PlanOptions) -> Result<Plan, Error> {
        let weight =
            |(node, weight): &(NodeId, u32)| v1::NodeWeight { node: node.0, weight: *weight };
        let request = v1::PlanRebalanceRequest {
            moves_max: options.moves_max.unwrap_or(0),
            threshold: options.threshold,
            weights: options.weights.iter().map(weight).collect(),
            decommission: 0,
        };
        self.request_plan(request).await
    }

    /// Fails as [`Admin::decommission`] would, without changing anything. The in-memory cluster
    /// checks nothing.
    pub async fn check_decommission(&self, node: NodeId) -> Result<(), Error> {
        let request = v1::PlanRebalanceRequest { decommission: node.0, ..Default::default() };
        self.request_plan(request).await.map(drop)
    }

    async fn request_plan(&self, request: v1::PlanRebalanceRequest) -> Result<Plan, Error> {
        // The controller polls all nodes first and waits for unresponsive ones.
        let node_timeout = self.timeout() / 2;
        let response = self.call_any_within(
            self.timeout(),
            node_timeout,
            Effect::Read,
            |node: Arc<Pipeline>| {
                let request = request.clone();
                async move { node.connection().admin().plan_rebalance(request).await }
            },
        );
        Ok(Plan::from_wire(response.await?.plan.unwrap_or_default()))
    }
}

impl Plan {
    /// Returns whether the plan has no moves and no transfers.
    pub fn is_empty(&self) -> bool {
        self.moves.is_empty() && self.transfers.is_empty()
    }

    fn from_wire(plan: v1::RebalancePlan) -> Plan {
        Plan {
            cluster_id: plan.cluster_id,
            epoch: plan.epoch,
            moves: plan.moves.iter().map(PlannedMove::from_wire).collect(),
            transfers: plan.transfers.iter().map(PlannedTransfer::from_wire).collect(),
            nodes: plan.nodes.iter().map(PlannedNode::from_wire).collect(),
            moves_min: plan.moves_min,
            bytes: plan.bytes,
            estimate: Duration::from_millis(plan.estimate_ms),
            stalled: plan.stalled,
        }
    }

    pub(super) fn to_wire(&self) -> v1::RebalancePlan {
        v1::RebalancePlan {
            cluster_id: self.cluster_id.clone(),
            epoch: self.epoch,
            moves: self.moves.iter().copied().map(PlannedMove::to_wire).collect(),
            transfers: self.transfers.iter().copied().map(PlannedTransfer::to_wire).collect(),
            nodes: self.nodes.iter().copied().map(PlannedNode::to_wire).collect(),
            moves_min: self.moves_min,
            bytes: self.bytes,
            estimate_ms: u64::try_from(self.estimate.as_millis()).unwrap_or(u64::MAX),
            stalled: self.stalled.clone(),
        }
    }
}

impl PlannedMove {
    pub(super) fn from_wire(planned: &v1::PlannedMove) -> PlannedMove {
        PlannedMove {
            shard: ShardId(planned.shard),
            from: node_from_wire(planned.from_node),
            to: node_from_wire(planned.to_node),
            bytes: planned.bytes,
        }
    }

    fn to_wire(self) -> v1::PlannedMove {
        v1::PlannedMove {
            shard: self.shard.0,
            from_node: node_to_wire(self.from),
            to_node: node_to_wire(self.to),
            bytes: self.bytes,
        }
    }
}

impl PlannedTransfer {
    pub(super) fn from_wire(planned: &v1::PlannedTransfer) -> PlannedTransfer {
        PlannedTransfer {
            shard: ShardId(planned.shard),
            from: node_from_wire(planned.from_node),
            to: node_from_wire(planned.to_node),
        }
    }

    fn to_wire(self) -> v1::PlannedTransfer {
        v1::PlannedTransfer {
            shard: self.shard.0,
            from_node: node_to_wire(self.from),
            to_node: node_to_wire(self.to),
        }
    }
}

impl PlannedNode {
    fn from_wire(planned: &v1::PlannedNode) -> PlannedNode {
        PlannedNode {
            node: NodeId(planned.node),
            replicas_before: planned.replicas_before,
            replicas_after: planned.replicas_after,
            leaders_before: planned.leaders_before,
            leaders_after: planned.leaders_after,
            bytes_before: planned.bytes_before,
            bytes_after: planned.bytes_after,
            load_before: planned.load_before,
            load_after: planned.load_after,
        }
    }

    fn to_wire(self) -> v1::PlannedNode {
        v1::PlannedNode {
            node: self.node.0,
            replicas_before: self.replicas_before,
            replicas_after: self.replicas_after,
            leaders_before: self.leaders_before,
            leaders_after: self.leaders_after,
            bytes_before: self.bytes_before,
            bytes_after: self.bytes_after,
            load_before: self.load_before,
            load_after: self.load_after,
        }
    }
}

/// Decodes a node id from the wire, where 0 means none.
pub(super) fn node_from_wire(id: u64) -> Option<NodeId> {
    (id != 0).then_some(NodeId(id))
}

fn node_to_wire(node: Option<NodeId>) -> u64 {
    node.map_or(0, |node| node.0)
}
