//! Provides the admin calls for node states, operations and balancer settings. The controller runs
//! operations in the background; these calls start, control and inspect them.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::v1;

use super::plan::{self, Plan, PlannedTransfer};
use super::reshape_progress::{ShardMerge, ShardSplit};
use super::{Admin, Effect};
use crate::error::Error;
use crate::pipeline::Pipeline;
use crate::topology::{Node, NodeId, NodeState, ReplicaId, ShardId};

/// Id of an operation. Never reused.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct OperationId(pub u64);

impl fmt::Display for OperationId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, out)
    }
}

/// Purpose of an operation.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum OperationKind {
    /// Unspecified, or added by a newer version.
    #[default]
    Unknown,
    /// A plan that an operator applied.
    Rebalance,
    /// A single replica move that an operator requested.
    Move,
    /// Removal of all replicas from a node.
    Decommission,
    /// Replacement of missing replicas and of those on a lost node.
    Repair,
    /// A plan that the balancer started automatically.
    Balance,
    /// Reversal of another operation.
    Undo,
    /// A split of one shard into two.
    Split,
    /// A merge of two adjacent shards.
    Merge,
}

/// Progress of an operation or of one of its moves.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum OperationState {
    /// Unspecified, or added by a newer version.
    #[default]
    Unknown,
    /// Not started yet.
    Pending,
    /// In progress.
    Running,
    /// Running moves finish; no new ones start.
    Paused,
    /// Completed.
    Done,
    /// Cancelled: finished moves remain, unfinished ones were rolled back.
    Cancelled,
    /// Cannot be completed.
    Failed,
}

/// Recorded work on replicas that the controller runs in the background.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ClusterOperation {
    /// The id. Never reused.
    pub id: OperationId,
    /// Purpose of the operation.
    pub kind: OperationKind,
    /// Current state.
    pub state: OperationState,
    /// Whether a cancellation is still rolling back unfinished moves.
    pub cancelling: bool,
    /// The moves in start order. Dropped for old operations.
    pub moves: Vec<OperationMove>,
    /// Leadership transfers that follow the moves.
    pub transfers: Vec<PlannedTransfer>,
    /// Number of completed moves.
    pub moves_done: usize,
    /// Total number of moves.
    pub moves_all: usize,
    /// Start time in milliseconds, by the wall clock of the recording node.
    pub began_ms: u64,
    /// End time in milliseconds; `None` until the operation ends.
    pub ended_ms: Option<u64>,
    /// The decommissioned or lost node.
    pub node: Option<NodeId>,
    /// Reason why the operation is blocked, or how it ended.
    pub message: String,
    /// The operation that this one reverses.
    pub undoes: Option<OperationId>,
    /// Details of a split.
    pub split: Option<ShardSplit>,
    /// Details of a merge.
    pub merge: Option<ShardMerge>,
}

/// One move of an operation.
#[derive(Clone, Debug, Eq, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "camelCase"))]
pub struct OperationMove {
    /// The shard.
    pub shard: ShardId,
    /// Node of the voter to remove.
    #[cfg_attr(feature = "serde", serde(rename = "fromNode"))]
    pub from: Option<NodeId>,
    /// The replica to remove.
    pub from_replica: Option<ReplicaId>,
    /// Node of the new voter.
    #[cfg_attr(feature = "serde", serde(rename = "toNode"))]
    pub to: Option<NodeId>,
    /// The new replica; `None` until it has an id.
    pub to_replica: Option<ReplicaId>,
    /// Estimated bytes to copy.
    pub bytes: u64,
    /// Current state.
    #[cfg_attr(feature = "serde", serde(serialize_with = "crate::json::text"))]
    pub state: OperationState,
    /// Reason why the move is blocked or failed.
    pub message: String,
    /// Number of times the move was started.
    pub attempts: u32,
}

/// An action on an operation.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Control {
    /// Starts no further moves.
    Pause,
    /// Continues a paused operation.
    Resume,
    /// Ends the operation and rolls back unfinished moves.
    Cancel,
    /// Starts a new operation that reverses this one.
    Undo,
}

/// State of the balancer.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum Balancer {
    /// Unspecified, or added by a newer version.
    #[default]
    Unknown,
    /// Turned off.
    Off,
    /// Idle: nothing needs to move.
    Ready,
    /// Waiting for the cluster to settle.
    Starting,
    /// Moving replicas.
    InProgress,
    /// Work is needed but blocked.
    Stalled,
}

/// Settings and state of the balancer.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Balancing {
    /// Current state.
    pub state: Balancer,
    /// Reasons why the balancer is stalled.
    pub reasons: Vec<String>,
    /// Whether the balancer moves replicas automatically. Replicas of lost nodes are always
    /// replaced.
    pub automatic: bool,
    /// Maximum concurrent moves in the cluster.
    pub moves_at_a_time: u32,
    /// How long a node may be unreachable before its replicas are replaced.
    pub down_after: Duration,
    /// Maximum disk usage that moves may cause, in thousandths of the disk.
    pub disk_fill_max: u32,
    /// Tolerated excess over a node's share, in thousandths of that share. Within it, nothing moves
    /// for balance.
    pub threshold: u32,
    /// Size at which a shard is split, if balancing is automatic.
    pub split_bytes: u64,
    /// Sustained keys read and written per second at which a shard is split, if it is also far
    /// busier than the others.
    pub split_load: u64,
    /// Pause between two splits or merges on a node, since each briefly slows requests.
    pub split_pause: Duration,
}

/// A change of the balancer's settings. Fields that are `None` keep their value.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct BalancingChange {
    /// See [`Balancing::automatic`].
    pub automatic: Option<bool>,
    /// See [`Balancing::moves_at_a_time`].
    pub moves_at_a_time: Option<u32>,
    /// See [`Balancing::down_after`].
    pub down_after: Option<Duration>,
    /// See [`Balancing::disk_fill_max`].
    pub disk_fill_max: Option<u32>,
    /// See [`Balancing::threshold`].
    pub threshold: Option<u32>,
    /// See [`Balancing::split_bytes`].
    pub split_bytes: Option<u64>,
    /// See [`Balancing::split_load`].
    pub split_load: Option<u64>,
    /// See [`Balancing::split_pause`]; at most 10 s.
    pub split_pause: Option<Duration>,
}

/// The cluster's operations and its balancer.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Operations {
    /// Running and recently ended operations, newest first.
    pub operations: Vec<ClusterOperation>,
    /// Settings and state of the balancer.
    pub balancing: Balancing,
}

impl Admin {
    /// Starts executing a plan. Returns once the operation is recorded; it runs in the background.
    pub async fn start_rebalance(&self, plan: &Plan) -> Result<ClusterOperation, Error> {
        let response = self.call_any(Effect::Change, |node: Arc<Pipeline>| {
            let request = v1::StartRebalanceRequest { plan: Some(plan.to_wire()) };
            async move { node.connection().admin().start_rebalance(request).await }
        });
        Ok(ClusterOperation::from_wire(response.await?.operation.unwrap_or_default()))
    }

    /// Starts moving one voter of a shard to another node.
    pub async fn move_replica(
        &self,
        shard: ShardId,
        from: NodeId,
        to: NodeId,
    ) -> Result<ClusterOperation, Error> {
        let request = v1::MoveReplicaRequest { shard: shard.0, from_node: from.0, to_node: to.0 };
        let response = self.call_any(Effect::Change, |node: Arc<Pipeline>| async move {
            node.connection().admin().move_replica(request).await
        });
        Ok(ClusterOperation::from_wire(response.await?.operation.unwrap_or_default()))
    }

    /// Lists running and recently ended operations, and the balancer's state.
    pub async fn operations(&self) -> Result<Operations, Error> {
        Ok(Operations::from_wire(self.list_operations(0).await?))
    }

    /// Returns one operation, or `None` if the id is unknown or no longer retained.
    pub async fn operation(&self, id: OperationId) -> Result<Option<ClusterOperation>, Error> {
        let list = Operations::from_wire(self.list_operations(id.0).await?);
        Ok(list.operations.into_iter().find(|operation| operation.id == id))
    }

    pub(super) async fn list_operations(
        &self,
        id: u64,
    ) -> Result<v1::ListOperationsResponse, Error> {
        let request = v1::ListOperationsRequest { id };
        let list = self.call_any(Effect::Read, |node: Arc<Pipeline>| async move {
            node.connection().admin().list_operations(request).await
        });
        list.await
    }

    /// Pauses, resumes, cancels or undoes an operation. `None` selects the only operation to which
    /// the action applies. Returns the updated operation, or the new one for [`Control::Undo`].
    pub async fn control(
        &self,
        id: Option<OperationId>,
        control: Control,
    ) -> Result<ClusterOperation, Error> {
        let control = match control {
            Control::Pause => v1::OperationControl::Pause,
            Control::Resume => v1::OperationControl::Resume,
            Control::Cancel => v1::OperationControl::Cancel,
            Control::Undo => v1::OperationControl::Undo,
        };
        let response = self.control_operation(id.map_or(0, |id| id.0), control).await?;
        // A job appears as an operation of unknown kind.
        let of_job = |job: v1::Job| v1::ClusterOperation {
            id: job.id,
            state: job.state,
            began_ms: job.began_ms,
            ended_ms: job.ended_ms,
            message: job.message,
            ..v1::ClusterOperation::default()
        };
        let operation = response.operation.or(response.job.map(of_job));
        Ok(ClusterOperation::from_wire(operation.unwrap_or_default()))
    }

    pub(super) async fn control_operation(
        &self,
        id: u64,
        control: v1::OperationControl,
    ) -> Result<v1::ControlOperationResponse, Error> {
        let request = v1::ControlOperationRequest { id, control: control.into() };
        let response = self.call_any(Effect::Change, |node: Arc<Pipeline>| async move {
            node.connection().admin().control_operation(request).await
        });
        response.await
    }

    /// Changes the balancer's settings and returns the result.
    pub async fn set_balancing(&self, change: BalancingChange) -> Result<Balancing, Error> {
        let ms = |span: Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        let request = v1::SetBalancingRequest {
            automatic: change.automatic,
            moves_at_a_time: change.moves_at_a_time,
            down_after_ms: change.down_after.map(ms),
            disk_fill_max: change.disk_fill_max,
            threshold: change.threshold,
            split_bytes: change.split_bytes,
            split_load: change.split_load,
            split_pause_ms: change.split_pause.map(ms),
        };
        let response = self.call_any(Effect::Change, |node: Arc<Pipeline>| async move {
            node.connection().admin().set_balancing(request).await
        });
        Ok(Balancing::from_wire(response.await?.balancing.unwrap_or_default()))
    }

    /// Sets a node's state to active, draining, decommissioning or gone. Returns the updated node
    /// and, if replicas must move, the operation that moves them.
    pub async fn set_node_state(
        &self,
        node: NodeId,
        state: NodeState,
    ) -> Result<(Node, Option<ClusterOperation>), Error> {
        let request = v1::SetNodeStateRequest { node: node.0, state: state.to_wire().into() };
        let call = |node: Arc<Pipeline>| async move {
            node.connection().admin().set_node_state(request).await
        };
        // The call is idempotent, but only the first response names the operation, which the caller
        // may want to wait for.
        let v1::SetNodeStateResponse { node, operation } = match state {
            NodeState::Decommissioning => self.call_any(Effect::Change, call).await?,
            _ => self.call_any(Effect::IdempotentChange, call).await?,
        };
        let operation = operation.map(ClusterOperation::from_wire);
        Ok((Node::from_wire(node.unwrap_or_default()), operation))
    }

    /// Adds a running node that has no cluster, given its peer address, and returns its record.
    /// Succeeds if the node is already a member. A node started with the cluster's seeds joins
    /// without this call.
    pub async fn add_node(&self, peer_address: &str) -> Result<Node, Error> {
        // The serving node waits for the new one, so the attempt timeout would retry too early.
        let added = self.call_any(Effect::Change, |node: Arc<Pipeline>| async move {
            let request = v1::AddNodeRequest { peer_address: peer_address.to_owned() };
            node.connection().admin().add_node(request).await
        });
        Ok(Node::from_wire(added.await?.node.unwrap_or_default()))
    }

    /// Sets a node's share of replicas in thousandths of the default, at most 65,535. Returns the
    /// updated node.
    pub async fn set_node_weight(&self, node: NodeId, weight: u32) -> Result<Node, Error> {
        let weight = Some(v1::NodeWeight { node: node.0, weight });
        let response = self.call_any(Effect::IdempotentChange, |node: Arc<Pipeline>| async move {
            node.connection().admin().set_node_weight(v1::SetNodeWeightRequest { weight }).await
        });
        Ok(Node::from_wire(response.await?.node.unwrap_or_default()))
    }

    /// Moves all leaderships off a node and keeps new ones away.
    pub async fn drain(&self, node: NodeId) -> Result<Node, Error> {
        self.set_node_state(node, NodeState::Draining).await.map(|(node, _)| node)
    }

    /// Reverts [`Admin::drain`] or [`Admin::decommission`], so that the node serves again.
    pub async fn undrain(&self, node: NodeId) -> Result<Node, Error> {
        self.set_node_state(node, NodeState::Active).await.map(|(node, _)| node)
    }

    /// Moves all replicas off a node. The node is safe to stop once its state is
    /// [`NodeState::Decommissioned`].
    pub async fn decommission(
        &self,
        node: NodeId,
    ) -> Result<(Node, Option<ClusterOperation>), Error> {
        self.set_node_state(node, NodeState::Decommissioning).await
    }

    /// Declares a down node permanently lost and replaces its replicas now. Data that only this
    /// node held is lost, and the node can never rejoin.
    pub async fn mark_gone(&self, node: NodeId) -> Result<(Node, Option<ClusterOperation>), Error> {
        self.set_node_state(node, NodeState::Gone).await
    }
}

impl Operations {
    pub(super) fn from_wire(list: v1::ListOperationsResponse) -> Operations {
        Operations {
            operations: list.operations.into_iter().map(ClusterOperation::from_wire).collect(),
            balancing: Balancing::from_wire(list.balancing.unwrap_or_default()),
        }
    }
}

impl ClusterOperation {
    /// Returns whether the operation is done, cancelled or failed.
    pub fn has_ended(&self) -> bool {
        use OperationState::{Cancelled, Done, Failed};
        matches!(self.state, Done | Cancelled | Failed)
    }

    /// Returns the bytes of the completed moves and of all moves that are still retained.
    pub fn bytes(&self) -> (u64, u64) {
        let done = self.moves.iter().filter(|item| item.state == OperationState::Done);
        let sum = |bytes: u64, item: &OperationMove| bytes.saturating_add(item.bytes);
        (done.fold(0, sum), self.moves.iter().fold(0, sum))
    }

    pub(super) fn from_wire(operation: v1::ClusterOperation) -> ClusterOperation {
        ClusterOperation {
            kind: match operation.kind() {
                v1::OperationKind::Unspecified => OperationKind::Unknown,
                v1::OperationKind::Rebalance => OperationKind::Rebalance,
                v1::OperationKind::Move => OperationKind::Move,
                v1::OperationKind::Decommission => OperationKind::Decommission,
                v1::OperationKind::Repair => OperationKind::Repair,
                v1::OperationKind::Balance => OperationKind::Balance,
                v1::OperationKind::Undo => OperationKind::Undo,
                v1::OperationKind::Split => OperationKind::Split,
                v1::OperationKind::Merge => OperationKind::Merge,
            },
            state: OperationState::from_wire(operation.state()),
            id: OperationId(operation.id),
            cancelling: operation.cancelling,
            moves_done: operation.moves_done as usize,
            moves_all: operation.moves_all as usize,
            moves: operation.moves.into_iter().map(OperationMove::from_wire).collect(),
            transfers: operation.transfers.iter().map(PlannedTransfer::from_wire).collect(),
            began_ms: operation.began_ms,
            ended_ms: (operation.ended_ms != 0).then_some(operation.ended_ms),
            node: plan::node_from_wire(operation.node),
            message: operation.message,
            undoes: (operation.undoes != 0).then_some(OperationId(operation.undoes)),
            split: operation.split.map(ShardSplit::from_wire),
            merge: operation.merge.as_ref().map(ShardMerge::from_wire),
        }
    }
}

impl OperationState {
    pub(super) fn from_wire(state: v1::OperationState) -> OperationState {
        match state {
            v1::OperationState::Unspecified => OperationState::Unknown,
            v1::OperationState::Pending => OperationState::Pending,
            v1::OperationState::Running => OperationState::Running,
            v1::OperationState::Paused => OperationState::Paused,
            v1::OperationState::Done => OperationState::Done,
            v1::OperationState::Cancelled => OperationState::Cancelled,
            v1::OperationState::Failed => OperationState::Failed,
        }
    }
}

impl OperationMove {
    fn from_wire(item: v1::OperationMove) -> OperationMove {
        let replica = |id: u64| (id != 0).then_some(ReplicaId(id));
        OperationMove {
            state: OperationState::from_wire(item.state()),
            shard: ShardId(item.shard),
            from: plan::node_from_wire(item.from_node),
            from_replica: replica(item.from_replica),
            to: plan::node_from_wire(item.to_node),
            to_replica: replica(item.to_replica),
            bytes: item.bytes,
            message: item.message,
            attempts: item.attempts,
        }
    }
}

impl Balancing {
    fn from_wire(balancing: v1::Balancing) -> Balancing {
        Balancing {
            state: match balancing.state() {
                v1::BalancerState::Unspecified => Balancer::Unknown,
                v1::BalancerState::Off => Balancer::Off,
                v1::BalancerState::Ready => Balancer::Ready,
                v1::BalancerState::Starting => Balancer::Starting,
                v1::BalancerState::InProgress => Balancer::InProgress,
                v1::BalancerState::Stalled => Balancer::Stalled,
            },
            reasons: balancing.reasons,
            automatic: balancing.automatic,
            moves_at_a_time: balancing.moves_at_a_time,
            down_after: Duration::from_millis(balancing.down_after_ms),
            disk_fill_max: balancing.disk_fill_max,
            threshold: balancing.threshold,
            split_bytes: balancing.split_bytes,
            split_load: balancing.split_load,
            split_pause: Duration::from_millis(balancing.split_pause_ms),
        }
    }
}

impl fmt::Display for OperationKind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            OperationKind::Unknown => "unknown",
            OperationKind::Rebalance => "rebalance",
            OperationKind::Move => "move",
            OperationKind::Decommission => "decommission",
            OperationKind::Repair => "repair",
            OperationKind::Balance => "balance",
            OperationKind::Undo => "undo",
            OperationKind::Split => "split",
            OperationKind::Merge => "merge",
        })
    }
}

impl fmt::Display for OperationState {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            OperationState::Unknown => "unknown",
            OperationState::Pending => "pending",
            OperationState::Running => "running",
            OperationState::Paused => "paused",
            OperationState::Done => "done",
            OperationState::Cancelled => "cancelled",
            OperationState::Failed => "failed",
        })
    }
}

impl fmt::Display for Balancer {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            Balancer::Unknown => "unknown",
            Balancer::Off => "off",
            Balancer::Ready => "ready",
            Balancer::Starting => "starting",
            Balancer::InProgress => "in_progress",
            Balancer::Stalled => "stalled",
        })
    }
}
