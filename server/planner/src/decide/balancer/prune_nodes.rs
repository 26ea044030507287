//! Marks replaced nodes as gone, and prunes departed nodes from the shard map, oldest first, so
//! that new nodes always fit.
//!
//! Every node disconnects from pruned nodes. Their ids are never reused.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_proto::limits::NODES_MAX;
use coracle_proto::v1;
use tokio::time::Instant;
use v1::NodeState;

use crate::decide::operations::hosts_replicas;
use crate::observed::ObservedState;
use crate::record_set::RecordSet;

/// Removed nodes that the map keeps for operators to see. Far below the map's limit, because every
/// node and client holds the map.
const RE_MAX: usize = 50;
/// Unreachable nodes that the map keeps indefinitely. A pruned node cannot rejoin, and half a
/// cluster may be without power for a day.
const UNREACHABLE_MAX: usize = NODES_MAX / 2;
/// Minimum time without contact before a node is pruned.
const PRUNE_AFTER: Duration = Duration::from_secs(60);

/// Marks the lost nodes as gone that have no replicas, and a successor at their address. Returns
/// whether there were any. That is final, but such a node has nothing that the cluster needs.
pub(super) fn mark_replaced_gone(
    records: &mut RecordSet,
    observed: &ObservedState,
    now: Instant,
) -> bool {
    let map = &records.map;
    let is_due = |old: &&v1::Node| {
        matches!(old.state(), NodeState::Active | NodeState::Draining)
            && observed.is_node_lost(old, &records.operations, now)
            && map.nodes.iter().any(|new| observed.succeeds(new, old))
            && !hosts_replicas(map, old.id)
    };
    let due: BTreeSet<u64> = map.nodes.iter().filter(is_due).map(|node| node.id).collect();
    for node in records.map.nodes.iter_mut().filter(|node| due.contains(&node.id)) {
        node.state = NodeState::Gone.into();
    }
    !due.is_empty()
}

/// Prunes the oldest departed nodes. Returns whether there were too many.
pub(super) fn prune(records: &mut RecordSet, observed: &ObservedState, now: Instant) -> bool {
    // A node that left to shrink the cluster returns on its kept volume.
    let slots = records.operations.scales.iter().flat_map(|scale| &scale.slots);
    let retired: BTreeSet<u64> = slots.filter(|it| it.retired).map(|it| it.node).collect();
    let is_prunable = |node: &&v1::Node| {
        let unreachable = observed.unreachable.get(&node.id);
        unreachable.is_some_and(|since| now.duration_since(*since) >= PRUNE_AFTER)
            && !hosts_replicas(&records.map, node.id)
            && !retired.contains(&node.id)
    };
    let (removed, others): (Vec<&v1::Node>, Vec<&v1::Node>) = records
        .map
        .nodes
        .iter()
        .partition(|node| matches!(node.state(), NodeState::Gone | NodeState::Decommissioned));
    let lost =
        others.into_iter().filter(|node| observed.is_node_lost(node, &records.operations, now));
    let removed = oldest(removed.into_iter().filter(is_prunable), RE_MAX);
    let pruned = &removed | &oldest(lost.filter(is_prunable), UNREACHABLE_MAX);
    records.map.nodes.retain(|node| !pruned.contains(&node.id));
    !pruned.is_empty()
}

/// Returns all but the newest `keep` nodes.
fn oldest<'a>(nodes: impl Iterator<Item = &'a v1::Node>, keep: usize) -> BTreeSet<u64> {
    let nodes: BTreeSet<u64> = nodes.map(|node| node.id).collect();
    let surplus = nodes.len().saturating_sub(keep);
    nodes.into_iter().take(surplus).collect()
}
