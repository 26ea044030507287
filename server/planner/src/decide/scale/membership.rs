//! Decides which nodes count for a size.
//!
//! A size belongs to the machines of one autoscaler, which asks any of them for it. Their region
//! only names the size, and a rollout changes that name node by node. So a node counts for the size
//! that has recorded its slot, whatever it names later, and a new name alone brings a node in only
//! where the size lacks one.
//!
//! Nodes without a recorded slot may still run on those machines. Until they count, or evidently
//! belong to others, the wanted number does not fall, and is published only if it includes them.

use std::collections::BTreeSet;

use coracle_proto::layout;
use coracle_proto::peer::{NodeSlot, ScaleRecord};
use coracle_proto::v1::{self, NodeState};

use super::Inputs;
use crate::observed::ObservedState;
use crate::record_set::RecordSet;

/// Refuses a new node whose machine an autoscaler may remove at any time.
pub fn check_join(records: &RecordSet, region: &str, slot: Option<u32>) -> Result<(), String> {
    let (map, Some(slot)) = (&records.map, slot) else { return Ok(()) };
    // The first node of a region may run on any autoscaler's machines, under their new name.
    let is_first = !map.nodes.iter().any(|node| node.region == region && !is_removed(node));
    for scale in &records.operations.scales {
        let size = scale.target.min(scale.wanted);
        if slot >= size && regions(map, scale).contains(region) {
            return Err(format!(
                "slot {slot} is not needed while the cluster wants {size} nodes: see coracle scale"
            ));
        }
        if slot >= size && is_first && !is_named(records, region) {
            return Err(format!(
                "slot {slot} waits until its region has a node: start one in a slot below {size}"
            ));
        }
    }
    Ok(())
}

/// Records the slot of a node that has just joined, if its region stands for exactly one size.
pub fn note_join(records: &mut RecordSet, node: u64, slot: Option<u32>) {
    let (map, region) = (&records.map, layout::region_of(&records.map, node));
    let scales = records.operations.scales.iter_mut();
    let mut named = scales.filter(|scale| regions(map, scale).contains(region));
    if let (Some(scale), None, Some(slot)) = (named.next(), named.next(), slot) {
        scale.slots.insert(0, NodeSlot { node, slot, retired: false });
    }
}

/// Returns the nodes that hold replicas, or may get some.
pub(super) fn live_nodes<'a>(records: &'a RecordSet, inputs: Inputs<'_>) -> Vec<&'a v1::Node> {
    let replicas = records.map.shards.iter().flat_map(|shard| &shard.replicas);
    let hosts: BTreeSet<u64> = replicas.map(|replica| replica.node).collect();
    let has_left = |node: &v1::Node| match node.state() {
        NodeState::Decommissioned => true,
        // It may still owe a backup upload.
        NodeState::Decommissioning => false,
        _ => inputs.observed.is_node_lost(node, &records.operations, inputs.now),
    };
    records.map.nodes.iter().filter(|node| !has_left(node) || hosts.contains(&node.id)).collect()
}

/// Returns whether a node is gone or decommissioned.
pub(super) fn is_removed(node: &v1::Node) -> bool {
    matches!(node.state(), NodeState::Gone | NodeState::Decommissioned)
}

/// Returns a node's slot, if the node counts for this size.
pub(super) fn slot_of(scale: &ScaleRecord, node: u64) -> Option<u32> {
    scale.slots.iter().find(|it| it.node == node).map(|it| it.slot)
}

/// Returns the size of the records for which a node counts.
pub(super) fn size_of(records: &RecordSet, node: u64) -> Option<&ScaleRecord> {
    records.operations.scales.iter().find(|scale| slot_of(scale, node).is_some())
}

/// Returns the regions that stand for a size: its name, and those of its nodes.
pub(super) fn regions<'a>(map: &'a v1::ShardMap, scale: &'a ScaleRecord) -> BTreeSet<&'a str> {
    let own = map.nodes.iter().filter(|it| !is_removed(it) && slot_of(scale, it.id).is_some());
    own.map(|node| node.region.as_str()).chain([scale.region.as_str()]).collect()
}

/// Returns the nodes that count for no size, but may run in a slot of this one.
pub(super) fn doubtful<'a>(
    records: &'a RecordSet,
    scale: &ScaleRecord,
    inputs: Inputs<'_>,
) -> Vec<&'a v1::Node> {
    let (own, uncounted) = (regions(&records.map, scale), uncounted(records, scale, inputs));
    // One autoscaler runs a slot only once, and gives every node one.
    let is_elsewhere = |node: &&&v1::Node| {
        has_no_slot(inputs.observed, node.id) || shares_slot(scale, inputs.observed, node.id)
    };
    let elsewhere: BTreeSet<&str> =
        uncounted.iter().filter(is_elsewhere).map(|node| node.region.as_str()).collect();
    // Under a layout, a region that is down is another one too, also after it has been replaced.
    let shares = records.map.rings.iter().flat_map(|ring| &ring.regions);
    let is_placed = |region: &str| shares.clone().any(|it| it.region == region);
    let is_lost = |node| inputs.observed.is_node_lost(node, &records.operations, inputs.now);
    let is_other = |node: &'a v1::Node| {
        let is_apart = is_placed(&scale.region) && (is_placed(&node.region) || is_lost(node));
        elsewhere.contains(node.region.as_str()) || (is_apart && !is_named(records, &node.region))
    };
    uncounted
        .iter()
        .copied()
        .filter(|it| own.contains(it.region.as_str()) || !is_other(it))
        .collect()
}

/// Returns whether all nodes that name one of a size's regions may count for it from now on. They
/// may not if they could be part of other machines, whose autoscaler would then obey this size.
pub(super) fn may_adopt(records: &RecordSet, scale: &ScaleRecord, inputs: Inputs<'_>) -> bool {
    let own = regions(&records.map, scale);
    uncounted(records, scale, inputs).iter().all(|node| match own.contains(node.region.as_str()) {
        true => !shares_slot(scale, inputs.observed, node.id),
        false => has_no_slot(inputs.observed, node.id) || is_named(records, &node.region),
    })
}

/// Returns the slots that should have a node in service, and in which a size has no node at all.
pub(super) fn vacant(
    records: &RecordSet,
    scale: &ScaleRecord,
    inputs: Inputs<'_>,
) -> BTreeSet<u32> {
    let live = live_nodes(records, inputs);
    let is_there = |it: &&NodeSlot| {
        inputs.observed.is_available(it.node) || live.iter().any(|node| node.id == it.node)
    };
    let taken: BTreeSet<u32> = scale.slots.iter().filter(is_there).map(|it| it.slot).collect();
    (0..scale.target.min(scale.wanted)).filter(|slot| !taken.contains(slot)).collect()
}

/// Names each size after the region that all its nodes name, unless two would then share a name.
pub(super) fn rename(records: &mut RecordSet, inputs: Inputs<'_>) {
    let live = live_nodes(records, inputs);
    let name = |scale: &ScaleRecord| {
        let own = live.iter().filter(|node| slot_of(scale, node.id).is_some());
        let regions: BTreeSet<&String> = own.map(|node| &node.region).collect();
        regions.first().copied().filter(|_| regions.len() == 1).unwrap_or(&scale.region).clone()
    };
    let names: Vec<String> = records.operations.scales.iter().map(name).collect();
    if names.iter().collect::<BTreeSet<_>>().len() == names.len() {
        for (scale, name) in records.operations.scales.iter_mut().zip(names) {
            scale.region = name;
        }
    }
}

/// Returns the live nodes that count neither for `scale` nor for a size of the records.
fn uncounted<'a>(
    records: &'a RecordSet,
    scale: &ScaleRecord,
    inputs: Inputs<'_>,
) -> Vec<&'a v1::Node> {
    let mut nodes = live_nodes(records, inputs);
    nodes.retain(|node| slot_of(scale, node.id).is_none() && size_of(records, node.id).is_none());
    nodes
}

/// Returns whether a region stands for a size of the records.
fn is_named(records: &RecordSet, region: &str) -> bool {
    records.operations.scales.iter().any(|scale| regions(&records.map, scale).contains(region))
}

/// Returns whether a node runs without the setting `node.slot`.
fn has_no_slot(observed: &ObservedState, node: u64) -> bool {
    observed.is_available(node) && !observed.scale.slots.contains_key(&node)
}

/// Returns whether a node runs in a slot in which a node of this size runs too.
fn shares_slot(scale: &ScaleRecord, observed: &ObservedState, node: u64) -> bool {
    let slot = observed.scale.slots.get(&node).filter(|_| observed.is_available(node));
    scale.slots.iter().any(|it| Some(&it.slot) == slot && observed.is_available(it.node))
}
