//! Explains when unreachable nodes will be replaced and how to speed that up. Also reports nodes
//! that run again after being marked as gone.

use std::time::Duration;

use coracle_proto::v1::NodeState;

use super::snapshot::Snapshot;
use super::text::span;
use super::view::View;

/// Returns one message per member that is down. A node is replaced after `down_after` without
/// contact. Call only if every shard has a quorum, because replacement requires one.
pub fn replacement_notices(snapshot: &Snapshot, down_after: Duration) -> Vec<String> {
    let view = View::new(snapshot);
    let down_after_ms = u64::try_from(down_after.as_millis()).unwrap_or(u64::MAX);
    // A node holds at most one replica per shard.
    let hosts = view.members_in(NodeState::Active).filter(|node| view.status(*node).is_some());
    let is_replaceable = hosts.count() >= view.voters_max.max(view.voters_configured());
    let notice = |id: u64| {
        let downtime_ms = view.contact(id).heard_ms;
        let condition = downtime_ms.map_or_else(
            || "is unreachable".to_owned(),
            |downtime_ms| format!("has been unreachable for {}", span(downtime_ms)),
        );
        let outlook = match down_after_ms.saturating_sub(downtime_ms.unwrap_or(0)) {
            _ if view.shards_on(id).is_empty() => {
                format!("it holds no replicas. To remove it: coracle node gone n{id}")
            }
            _ if !is_replaceable => "no other node can take its replicas. Restart it, or start \
                                     another node with --join"
                .to_owned(),
            0 => "its replicas are being replaced: coracle operation ls".to_owned(),
            remaining_ms => format!(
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
