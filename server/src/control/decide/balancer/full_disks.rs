//! Moves just enough replicas off nodes whose free disk space is below the reserve.
//!
//! Such a node also gets no new replicas and no leaderships. Writes continue without it.

use coracle_proto::v1;
use v1::{NodeState, OperationKind};

use super::repair::RepairContext;
use super::start::{begin, may_begin};
use crate::control::decide::operations::OperationSpec;
use crate::control::decide::planning::{moves_of, settings, view};
use crate::control::observed::ObservedState;
use crate::control::records::RecordSet;
use crate::placement;
use crate::placement::model::{Disk, Goal, NodeRole};

/// Wait before moving more off a node, so that it can delete the moved replicas and report the
/// freed space.
const COOLDOWN_MS: u64 = 10_000;

/// Starts moves from full nodes to nodes with space. Returns whether anything changed.
pub(super) fn relieve(snapshot: &mut RecordSet, context: &RepairContext<'_>, now_ms: u64) -> bool {
    let known = context.known;
    let (kind, mut due) = (OperationKind::Repair, Vec::new());
    for node in known.full.iter().copied().filter(|node| is_due(snapshot, known, *node, now_ms)) {
        let failures = may_begin(&snapshot.operations, kind, node, now_ms);
        due.extend(failures.map(|failures| (node, failures)));
    }
    if due.is_empty() {
        return false;
    }
    let nodes: Vec<u64> = due.iter().map(|(node, _)| *node).collect();
    let (mut movable, mut changed) = (moves_from(snapshot, context, &nodes), false);
    for (node, failures) in due {
        let Some(disk) = known.disks.get(&node) else { continue };
        let its = movable.iter().copied().filter(|step| step.from_node == node);
        let moves = enough(*disk, its.collect());
        // One move per shard at a time: the next node sheds other shards.
        movable.retain(|step| moves.iter().all(|taken| taken.shard != step.shard));
        changed |= begin(
            snapshot,
            OperationSpec { kind, node, moves, failures, ..OperationSpec::default() },
            now_ms,
        );
    }
    changed
}

/// Returns whether a full node is due for another round of moves.
fn is_due(snapshot: &RecordSet, known: &ObservedState, node: u64, now_ms: u64) -> bool {
    let its =
        |known: &&v1::ClusterOperation| known.kind() == OperationKind::Repair && known.node == node;
    let last = snapshot.operations.list.iter().rev().find(its);
    let is_early = last.is_some_and(|last| now_ms < last.ended_ms.saturating_add(COOLDOWN_MS));
    let is_active = snapshot.operations.active().any(|known| its(&known));
    // Removed replicas take space until their files are deleted.
    let is_removing = snapshot.leaving.iter().any(|leaving| leaving.node == node);
    let mut nodes = snapshot.map.nodes.iter();
    let serves = nodes.any(|known| known.id == node && known.state() == NodeState::Active);
    serves && !is_early && !is_active && !is_removing && !known.silent.contains_key(&node)
}

/// Returns all moves that could free space on these nodes, from a single plan.
fn moves_from(
    snapshot: &RecordSet,
    context: &RepairContext<'_>,
    nodes: &[u64],
) -> Vec<v1::PlannedMove> {
    let mut view = view(snapshot, context.known, context.now, false);
    let leave = view.nodes.iter_mut().filter(|view| nodes.contains(&view.id.0));
    leave.for_each(|view| view.role = NodeRole::Leaves);
    let plan = placement::plan(&view, &settings(snapshot, context.known, Goal::Repair));
    let mut movable = moves_of(&plan);
    movable.retain(|step| step.to_node != 0 && context.free.contains(&step.shard));
    movable
}

/// Selects just enough moves to free the required space, since they fill other disks.
fn enough(disk: Disk, mut movable: Vec<v1::PlannedMove>) -> Vec<v1::PlannedMove> {
    movable.sort_by_key(|step| (step.bytes, step.shard));
    let mut lacking = disk.shortfall();
    let mut moves = Vec::new();
    while lacking > 0 && !movable.is_empty() {
        // The smallest sufficient move, or else the largest.
        let enough = movable.partition_point(|step| step.bytes < lacking);
        let step = movable.remove(enough.min(movable.len() - 1));
        lacking = lacking.saturating_sub(step.bytes);
        moves.push(step);
    }
    moves
}

/// Explains to operators why a full node is skipped.
pub(super) fn describe(node: u64) -> String {
    format!(
        "the disk of n{node} is under its reserve: it takes no replicas, and moves some to \
         nodes with free space"
    )
}
