//! Keeps the slot of each node, and takes nodes out of service or back by their slots.

use std::collections::BTreeSet;

use coracle_proto::peer::{NodeSlot, ScaleRecord};
use coracle_proto::v1::{NodeState, OperationKind, OperationState};

use super::Inputs;
use crate::observed::ObservedState;
use crate::operations_record::is_active;
use crate::record_set::RecordSet;

/// An autoscaler ignores changes up to the number of nodes divided by this.
pub(super) const TOLERANCE_DIVISOR: u32 = 10;

/// A node that holds replicas, or may get some.
pub(super) struct Member {
    pub(super) id: u64,
    pub(super) slot: Option<u32>,
    pub(super) zone: String,
    pub(super) is_up: bool,
    is_lost: bool,
    in_service: bool,
}

impl Member {
    /// Returns whether the node is outside a cluster of this size.
    pub(super) fn is_beyond(&self, size: u32) -> bool {
        self.slot.is_some_and(|slot| slot >= size)
    }
}

/// The members in one region.
pub(super) struct Members(pub(super) Vec<Member>);

impl Members {
    pub(super) fn of(records: &RecordSet, scale: &ScaleRecord, inputs: Inputs<'_>) -> Members {
        let replicas = records.map.shards.iter().flat_map(|shard| &shard.replicas);
        let hosts: BTreeSet<u64> = replicas.map(|replica| replica.node).collect();
        let nodes = records.map.nodes.iter().filter(|node| node.region == scale.region);
        let members = nodes.filter_map(|node| {
            let is_lost = inputs.observed.is_node_lost(node, &records.operations, inputs.now);
            let has_left = match node.state() {
                NodeState::Decommissioned => true,
                // It may still owe a backup upload.
                NodeState::Decommissioning => false,
                _ => is_lost,
            };
            (!has_left || hosts.contains(&node.id)).then(|| Member {
                id: node.id,
                slot: scale.slots.iter().find(|it| it.node == node.id).map(|it| it.slot),
                zone: node.zone.clone(),
                is_up: inputs.observed.is_available(node.id),
                is_lost,
                in_service: matches!(node.state(), NodeState::Active | NodeState::Draining),
            })
        });
        Members(members.collect())
    }

    /// Returns the smallest size that includes every member.
    pub(super) fn end(&self) -> u32 {
        self.0.iter().filter_map(|it| it.slot).max().map_or(0, |slot| slot.saturating_add(1))
    }

    /// Returns the slots below `size` that have a reachable node in service.
    pub(super) fn serving(&self, size: u32) -> BTreeSet<u32> {
        let serving = self.0.iter().filter(|it| it.is_up && it.in_service);
        serving.filter_map(|it| it.slot).filter(|slot| *slot < size).collect()
    }

    /// Returns the nodes of one step: a multiple of the zones that an autoscaler does not ignore.
    pub(super) fn step(&self, size: u32) -> u32 {
        let zones: BTreeSet<&str> = self.0.iter().map(|it| it.zone.as_str()).collect();
        (size / TOLERANCE_DIVISOR + 1).next_multiple_of(zones.len().max(1) as u32)
    }

    pub(super) fn has_lost_below(&self, size: u32) -> bool {
        self.0.iter().any(|it| it.is_lost && !it.is_beyond(size))
    }

    /// Returns whether an operator has put a leaving node back into service.
    pub(super) fn is_recalled(&self, scale: &ScaleRecord) -> bool {
        let was_retired = |id: u64| scale.slots.iter().any(|it| it.node == id && it.retired);
        self.0.iter().any(|it| it.in_service && it.is_beyond(scale.target) && was_retired(it.id))
    }

    /// Checks that every member has a slot, and that no two running ones share it.
    pub(super) fn check_slots(&self) -> Result<(), String> {
        let mut taken = BTreeSet::new();
        for Member { id, slot, is_up, .. } in &self.0 {
            match slot {
                None => return Err(format!("n{id} has reported no slot: run it with node.slot")),
                Some(slot) if *is_up && !taken.insert(*slot) => {
                    return Err(format!("n{id} shares slot {slot}: give it another node.slot"));
                }
                Some(_) => {}
            }
        }
        Ok(())
    }
}

/// Records the slots that the region's nodes have reported. A node that has left keeps its slot
/// until a newer one takes it.
pub(super) fn record(records: &RecordSet, scale: &mut ScaleRecord, observed: &ObservedState) {
    let (mut slots, mut taken) = (Vec::new(), BTreeSet::new());
    for node in records.map.nodes.iter().rev().filter(|node| node.region == scale.region) {
        let known = scale.slots.iter().find(|it| it.node == node.id);
        let reported = observed.scale.slots.get(&node.id).copied();
        let Some(slot) = reported.or(known.map(|it| it.slot)) else { continue };
        let is_replaced = !taken.insert(slot) && node.state() == NodeState::Decommissioned;
        if !is_replaced {
            let retired = known.is_some_and(|it| it.retired);
            slots.push(NodeSlot { node: node.id, slot, retired });
        }
    }
    scale.slots = slots;
}

/// Decommissions the nodes beyond the size, and puts those within it back into service.
pub(super) fn retire_and_recall(
    records: &mut RecordSet,
    scale: &mut ScaleRecord,
    observed: &ObservedState,
) {
    let size = scale.target.min(scale.wanted);
    for entry in &mut scale.slots {
        let node = records.map.nodes.iter_mut().find(|node| node.id == entry.node);
        let Some(node) = node else { continue };
        let state = node.state();
        let is_leaving = matches!(state, NodeState::Decommissioning | NodeState::Decommissioned);
        let is_absent = state == NodeState::Decommissioned && !observed.is_available(node.id);
        if state == NodeState::Gone {
            entry.retired = false;
        } else if entry.slot >= size {
            entry.retired = true;
            if !is_leaving {
                node.state = NodeState::Decommissioning.into();
            }
        } else if entry.retired && !is_absent {
            entry.retired = false;
            if is_leaving {
                node.state = NodeState::Active.into();
            }
            for it in records.operations.list.iter_mut().filter(|it| is_active(it)) {
                if (it.kind(), it.node) == (OperationKind::Decommission, entry.node) {
                    (it.state, it.cancelling) = (OperationState::Running.into(), true);
                }
            }
        }
    }
}
