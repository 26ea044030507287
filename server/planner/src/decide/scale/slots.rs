//! Keeps the slot of each node, and takes nodes out of service or back by their slots.

use std::collections::BTreeSet;

use coracle_proto::peer::{NodeSlot, ScaleRecord};
use coracle_proto::rings;
use coracle_proto::v1::{self, NodeState, OperationKind, OperationState};

use super::{Inputs, membership};
use crate::decide::operations::hosts_replicas;
use crate::observed::ObservedState;
use crate::operations_record::is_active;
use crate::record_set::RecordSet;

/// An autoscaler ignores changes up to the number of nodes divided by this.
pub(super) const TOLERANCE_DIVISOR: u32 = 10;
/// The advice that makes the nodes count by their present regions.
const RESET: &str = "run coracle scale off and set the size again";

/// A node that counts for a size, and holds replicas or may get some.
pub(super) struct Member {
    pub(super) id: u64,
    pub(super) slot: u32,
    pub(super) zone: String,
    pub(super) is_up: bool,
    is_lost: bool,
    in_service: bool,
}

impl Member {
    /// Returns whether the node is outside a cluster of this size.
    pub(super) fn is_beyond(&self, size: u32) -> bool {
        self.slot >= size
    }
}

/// The members of one size.
pub(super) struct Members {
    pub(super) all: Vec<Member>,
    /// The nodes that may be further ones: the smallest size that includes each, and the reason.
    doubts: Vec<(u32, String)>,
}

impl Members {
    pub(super) fn of(records: &RecordSet, scale: &ScaleRecord, inputs: Inputs<'_>) -> Members {
        let observed = inputs.observed;
        let member = |node: &v1::Node| {
            Some(Member {
                id: node.id,
                slot: membership::slot_of(scale, node.id)?,
                zone: node.zone.clone(),
                is_up: observed.is_available(node.id),
                is_lost: observed.is_node_lost(node, &records.operations, inputs.now),
                in_service: matches!(node.state(), NodeState::Active | NodeState::Draining),
            })
        };
        let doubt = |&v1::Node { id, .. }: &v1::Node| match observed.scale.slots.get(&id) {
            // No autoscaler runs it.
            None if observed.is_available(id) => {
                (0, format!("n{id} has reported no slot: run it with node.slot"))
            }
            None => (u32::MAX, format!("n{id} has reported no slot yet: see coracle node ls")),
            Some(slot) => (
                slot.saturating_add(1),
                format!(
                    "n{id} in slot {slot} may or may not belong to this size: give each \
                     autoscaler's nodes one region of their own, and if this remains, {RESET}"
                ),
            ),
        };
        let all = membership::live_nodes(records, inputs).into_iter().filter_map(member).collect();
        let doubts = membership::doubtful(records, scale, inputs).into_iter().map(doubt).collect();
        Members { all, doubts }
    }

    /// Returns the rings that use any member, or the only ring. The size waits for no other.
    pub(super) fn rings(&self, records: &RecordSet) -> Vec<u64> {
        let is_member = |node: &v1::Node| self.all.iter().any(|it| it.id == node.id);
        let is_own = |ring: &u64| {
            !rings::has_several(&records.map) || records.nodes_of(*ring).any(is_member)
        };
        rings::ids(&records.map).filter(is_own).collect()
    }

    /// Returns the smallest size that includes every member.
    pub(super) fn end(&self) -> u32 {
        self.all.iter().map(|it| it.slot.saturating_add(1)).max().unwrap_or(0)
    }

    /// Returns the slots below `size` that have a reachable node in service.
    pub(super) fn serving(&self, size: u32) -> BTreeSet<u32> {
        let serving = self.all.iter().filter(|it| it.is_up && it.in_service);
        serving.map(|it| it.slot).filter(|slot| *slot < size).collect()
    }

    /// Returns the nodes of one step: a multiple of the zones that an autoscaler does not ignore.
    pub(super) fn step(&self, size: u32) -> u32 {
        let zones: BTreeSet<&str> = self.all.iter().map(|it| it.zone.as_str()).collect();
        (size / TOLERANCE_DIVISOR + 1).next_multiple_of(zones.len().max(1) as u32)
    }

    pub(super) fn has_lost_below(&self, size: u32) -> bool {
        self.all.iter().any(|it| it.is_lost && !it.is_beyond(size))
    }

    /// Returns whether an operator has put a leaving node back into service.
    pub(super) fn is_recalled(&self, scale: &ScaleRecord) -> bool {
        let was_retired = |id: u64| scale.slots.iter().any(|it| it.node == id && it.retired);
        self.all.iter().any(|it| it.in_service && it.is_beyond(scale.target) && was_retired(it.id))
    }

    /// Checks that all members are known, and that no two running ones share a slot.
    pub(super) fn check_slots(&self) -> Result<(), String> {
        let mut taken = BTreeSet::new();
        if let Some(it) = self.all.iter().find(|it| it.is_up && !taken.insert(it.slot)) {
            return Err(format!(
                "n{} shares slot {}: give it another node.slot, or another region and {RESET}",
                it.id, it.slot
            ));
        }
        self.doubts.first().map_or(Ok(()), |(_, why)| Err(why.clone()))
    }

    /// Checks that `size` includes every node that may be a further member.
    pub(super) fn check_doubts(&self, size: u32) -> Result<(), String> {
        self.doubts.iter().find(|(end, _)| *end > size).map_or(Ok(()), |(_, why)| Err(why.clone()))
    }
}

/// Returns the slots that a node has filled since they were last wanted, even if it is lost by now.
pub(super) fn filled(scale: &ScaleRecord) -> BTreeSet<u32> {
    scale.slots.iter().filter(|it| !it.retired).map(|it| it.slot).collect()
}

/// Records the slots that a size's nodes have reported. A node that has left keeps its slot until a
/// newer one takes it. A new size begins with all nodes that name its region.
pub(super) fn record(records: &RecordSet, scale: &mut ScaleRecord, inputs: Inputs<'_>) {
    let is_new = scale.wanted == 0;
    let adopts_all = is_new || membership::may_adopt(records, scale, inputs);
    let regions = membership::regions(&records.map, scale);
    let vacant = membership::vacant(records, scale, inputs);
    let (mut slots, mut taken) = (Vec::new(), BTreeSet::new());
    for node in records.map.nodes.iter().rev() {
        let known = scale.slots.iter().find(|it| it.node == node.id);
        let reported = inputs.observed.scale.slots.get(&node.id).copied();
        let Some(slot) = reported.or(known.map(|it| it.slot)) else { continue };
        let is_adopted = (adopts_all || vacant.contains(&slot))
            && (is_new || !is_gone_and_empty(&records.map, node.id))
            && regions.contains(node.region.as_str())
            && membership::size_of(records, node.id).is_none();
        if known.is_none() && !is_adopted {
            continue;
        }
        let is_replaced = !taken.insert(slot) && node.state() == NodeState::Decommissioned;
        if !is_replaced {
            let retired = known.is_some_and(|it| it.retired);
            slots.push(NodeSlot { node: node.id, slot, retired });
        }
    }
    scale.slots = slots;
}

fn is_gone_and_empty(map: &v1::ShardMap, id: u64) -> bool {
    map.nodes.iter().any(|it| it.id == id && it.state() == NodeState::Gone)
        && !hosts_replicas(map, id)
}

/// Decommissions the nodes beyond the size, and puts those within it back into service.
pub(super) fn retire_and_recall(
    records: &mut RecordSet,
    scale: &mut ScaleRecord,
    observed: &ObservedState,
) {
    let size = scale.target.min(scale.wanted);
    // Such a node must not stand for the one that fills its slot after growth.
    let is_unwanted = |it: &NodeSlot| it.retired || it.slot >= size;
    scale.slots.retain(|it| !(is_unwanted(it) && is_gone_and_empty(&records.map, it.node)));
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
