//! Prunes departed nodes from the shard map, oldest first, so that new nodes always fit.
//!
//! Every node then disconnects from them. Their ids are never reused.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_proto::limits::NODES_MAX;
use coracle_proto::v1;
use tokio::time::Instant;
use v1::NodeState;

use crate::control::decide::operations::holds;
use crate::control::observed::ObservedState;
use crate::control::records::RecordSet;

/// Removed nodes that the map keeps for operators to see. Far below the map's limit, because every
/// node and client holds the map.
const REMOVED_MAX: usize = 50;
/// Unreachable nodes that the map keeps indefinitely. A pruned node cannot rejoin, and half a
/// cluster may be without power for a day.
const UNREACHABLE_MAX: usize = NODES_MAX / 2;
/// Minimum time without contact before a node is pruned.
const PRUNE_AFTER: Duration = Duration::from_secs(60);

/// Prunes the oldest departed nodes. Returns whether there were too many.
pub(super) fn prune(snapshot: &mut RecordSet, known: &ObservedState, now: Instant) -> bool {
    let is_idle = |node: &&v1::Node| {
        let silent = known.silent.get(&node.id);
        silent.is_some_and(|since| now.duration_since(*since) >= PRUNE_AFTER)
            && !holds(&snapshot.map, node.id)
    };
    let (past, others): (Vec<&v1::Node>, Vec<&v1::Node>) = snapshot
        .map
        .nodes
        .iter()
        .partition(|node| matches!(node.state(), NodeState::Gone | NodeState::Decommissioned));
    let away =
        others.into_iter().filter(|node| known.is_node_lost(node, &snapshot.operations, now));
    let past = oldest(past.into_iter().filter(is_idle), REMOVED_MAX);
    let gone = &past | &oldest(away.filter(is_idle), UNREACHABLE_MAX);
    snapshot.map.nodes.retain(|node| !gone.contains(&node.id));
    !gone.is_empty()
}

/// Returns all but the newest `stay` nodes.
fn oldest<'a>(nodes: impl Iterator<Item = &'a v1::Node>, stay: usize) -> BTreeSet<u64> {
    let nodes: BTreeSet<u64> = nodes.map(|node| node.id).collect();
    let surplus = nodes.len().saturating_sub(stay);
    nodes.into_iter().take(surplus).collect()
}
