//! Prunes departed nodes from the shard map, oldest first, so that new nodes always fit.
//!
//! Every node then disconnects from them. Their ids are never reused.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_proto::limits::NODES_MAX;
use coracle_proto::shard_map::NodeId;
use coracle_proto::{peer, v1};
use tokio::time::Instant;
use v1::NodeState;

use crate::control::controller::Controller;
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

impl Controller {
    /// Disconnects the nodes that were pruned from the map.
    pub(in crate::control) fn forget_pruned(&self) {
        let Some(map) = self.map.current() else { return };
        let nodes: BTreeSet<u64> = map.nodes().map(|node| node.id.0).collect();
        let own = self.commands.own().node;
        for node in pruned_nodes(&nodes, &self.commands.known()).into_iter().filter(|it| *it != own)
        {
            tracing::info!(node, "forgetting a node that was removed from the cluster");
            self.commands.forget(NodeId(node));
        }
    }
}

/// Returns the known nodes that were pruned. Ids increase, so a missing id below the map's highest
/// cannot be a new node.
fn pruned_nodes(map: &BTreeSet<u64>, known: &[peer::KnownNode]) -> Vec<u64> {
    let last = map.last().copied().unwrap_or(0);
    let known = known.iter().map(|known| known.node);
    known.filter(|node| *node != 0 && *node < last && !map.contains(node)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pruned_nodes_are_found_among_known_nodes() {
        let known = [1, 2, 9, 0, 4].map(|node| peer::KnownNode { node, ..Default::default() });
        // n4 was pruned, n9 has just joined, and this node has never contacted most others.
        let map = BTreeSet::from([1, 2, 3, 5, 6, 7, 8]);
        assert_eq!(pruned_nodes(&map, &known), [4]);
    }
}
