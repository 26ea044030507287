//! Explains when unreachable nodes will be replaced and how to speed that up. Also reports nodes
//! that run again after being marked as gone.

use coracle_proto::v1::{self, NodeState, OperationState};

use super::snapshot::Snapshot;
use super::text::span;
use super::view::View;

/// Returns one message per member that is down, from the controller's plan and operations. Call
/// only if every shard has a quorum, because replacement requires one.
pub fn replacement_notices(snapshot: &Snapshot) -> Vec<String> {
    let view = View::new(snapshot);
    let Some(balancing) = &snapshot.balancing else { return Vec::new() };
    let is_moving = |node: u64| {
        let running = snapshot.operations.iter().filter(|it| it.state() == OperationState::Running);
        running.flat_map(|operation| &operation.moves).any(|step| {
            step.from_node == node
                && matches!(step.state(), OperationState::Pending | OperationState::Running)
        })
    };
    let notice = |id: u64| {
        let downtime_ms = view.contact(id).heard_ms;
        let condition = downtime_ms.map_or_else(
            || "is unreachable".to_owned(),
            |downtime_ms| format!("has been unreachable for {}", span(downtime_ms)),
        );
        let remaining_ms = balancing.down_after_ms.saturating_sub(downtime_ms.unwrap_or(0));
        let outlook = match snapshot.repairs.iter().find(|repair| repair.node == id) {
            _ if view.shards_on(id).is_empty() => {
                format!("it holds no replicas. To remove it: coracle node gone n{id}")
            }
            Some(v1::NodeRepair { stuck_voters: stuck @ 1.., obstacle, .. }) => {
                format!("restart it: no other node can take {stuck} of its replicas. {obstacle}")
            }
            _ if is_moving(id) => {
                "its replicas are being replaced: coracle operation ls".to_owned()
            }
            // The controller has not missed the node yet, or is of release 0.3 or earlier.
            None => "restart it".to_owned(),
            Some(_) if remaining_ms == 0 => {
                "its replicas are due to be replaced: see coracle rebalance status".to_owned()
            }
            Some(_) => format!(
                "its replicas will be replaced in {}. To replace them now: coracle node gone n{id}",
                span(remaining_ms)
            ),
        };
        format!("n{id} {condition}; {outlook}")
    };
    // The controller does not replace a node that its peers can reach.
    view.members.keys().copied().filter(|node| view.is_down(*node)).map(notice).collect()
}

/// Returns one message per node that was marked as gone but is running again.
pub fn running_gone_nodes(snapshot: &Snapshot) -> Vec<String> {
    let view = View::new(snapshot);
    let nodes = snapshot.map.iter().flat_map(|map| &map.nodes);
    let gone = nodes.filter(|node| node.state() == NodeState::Gone).map(|node| node.id);
    let notice = |id: u64| {
        // Stopping it earlier could cost shards their quorum.
        let first_step = match view.shards.values().any(|shard| shard.voters.contains(&id)) {
            true => {
                "It votes until its replicas are replaced: if there are too few nodes, start \
                 another with --join. Then stop it"
            }
            false => "Stop it",
        };
        format!(
            "n{id} was marked as gone but is running: it cannot rejoin. {first_step}, and start \
             it with an empty data directory"
        )
    };
    gone.filter(|id| view.status(*id).is_some()).map(notice).collect()
}
