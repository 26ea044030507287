//! Moves just enough replicas off nodes whose free disk space is below the reserve.
//!
//! Such a node also gets no new replicas and no leaderships. Writes continue without it.

use std::collections::BTreeSet;

use coracle_proto::v1;
use v1::{NodeState, OperationKind};

use super::repair::RepairContext;
use super::start::{begin, check_backoff};
use crate::decide::operations::OperationSpec;
use crate::decide::planning::{moves_of, settings, view};
use crate::observed::ObservedState;
use crate::obstacle::Obstacle;
use crate::placement;
use crate::placement::model::{Disk, Goal, NodeRole};
use crate::record_set::RecordSet;

/// Wait before moving more off a node, so that it can delete the moved replicas and report the
/// freed space.
const COOLDOWN_MS: u64 = 10_000;

/// Starts moves from full nodes to nodes with space. Returns whether anything changed.
pub(super) fn relieve(records: &mut RecordSet, context: &RepairContext<'_>, now_ms: u64) -> bool {
    let observed = context.observed;
    let (kind, mut due) = (OperationKind::Repair, Vec::new());
    for node in
        observed.full.iter().copied().filter(|node| is_due(records, observed, *node, now_ms))
    {
        let failures = check_backoff(&records.operations, kind, node, now_ms);
        due.extend(failures.map(|failures| (node, failures)));
    }
    if due.is_empty() {
        return false;
    }
    let nodes: Vec<u64> = due.iter().map(|(node, _)| *node).collect();
    let (mut movable, mut changed) = (moves_from(records, context, &nodes), false);
    for (node, failures) in due {
        let Some(disk) = observed.disks.get(&node) else { continue };
        let node_moves = movable.iter().copied().filter(|step| step.from_node == node);
        let moves = select_moves(*disk, node_moves.collect());
        // One move per shard at a time: the next node sheds other shards.
        movable.retain(|step| moves.iter().all(|taken| taken.shard != step.shard));
        changed |= begin(
            records,
            OperationSpec { kind, node, moves, failures, ..OperationSpec::default() },
            now_ms,
        );
    }
    changed
}

/// Returns whether a full node is due for another round of moves.
fn is_due(records: &RecordSet, observed: &ObservedState, node: u64, now_ms: u64) -> bool {
    let is_repair =
        |op: &&v1::ClusterOperation| op.kind() == OperationKind::Repair && op.node == node;
    let last = records.operations.list.iter().rev().find(is_repair);
    let is_early = last.is_some_and(|last| now_ms < last.ended_ms.saturating_add(COOLDOWN_MS));
    let is_active = records.operations.active().any(|it| is_repair(&it));
    // Removed replicas take space until their files are deleted. Those of an absorbed shard stay
    // until the absorbing replica has flushed, which may need the space that these moves free.
    let is_removing =
        records.leaving.iter().any(|leaving| leaving.node == node && leaving.taken_by == 0);
    let mut nodes = records.map.nodes.iter();
    let serves = nodes.any(|it| it.id == node && it.state() == NodeState::Active);
    serves && !is_early && !is_active && !is_removing && !observed.unreachable.contains_key(&node)
}

/// Returns all moves that could free space on these nodes, from a single plan for each ring.
fn moves_from(
    records: &RecordSet,
    context: &RepairContext<'_>,
    nodes: &[u64],
) -> Vec<v1::PlannedMove> {
    let rings: BTreeSet<u64> = nodes.iter().flat_map(|node| records.rings_on(*node)).collect();
    let mut movable = Vec::new();
    for ring in rings {
        let mut view = view(records, ring, context.observed, context.now, false);
        let full_nodes = view.nodes.iter_mut().filter(|view| nodes.contains(&view.id.0));
        full_nodes.for_each(|view| view.role = NodeRole::Departing);
        let plan = placement::plan(&view, &settings(records, ring, context.observed, Goal::Repair));
        movable.extend(moves_of(&plan));
    }
    movable.retain(|step| step.to_node != 0 && context.movable.contains(&step.shard));
    movable
}

/// Selects just enough moves to free the required space, since they fill other disks.
fn select_moves(disk: Disk, mut movable: Vec<v1::PlannedMove>) -> Vec<v1::PlannedMove> {
    movable.sort_by_key(|step| (step.bytes, step.shard));
    let mut shortfall = disk.shortfall();
    let mut moves = Vec::new();
    while shortfall > 0 && !movable.is_empty() {
        // The smallest sufficient move, or else the largest.
        let index = movable.partition_point(|step| step.bytes < shortfall);
        let step = movable.remove(index.min(movable.len() - 1));
        shortfall = shortfall.saturating_sub(step.bytes);
        moves.push(step);
    }
    moves
}

/// Explains to operators why full nodes are skipped. A decommissioned or gone node may still run and
/// report its disk, but would get no replicas anyway.
pub(super) fn reasons(records: &RecordSet, ring: u64, observed: &ObservedState) -> Vec<Obstacle> {
    let nodes = records.nodes_of(ring).filter(|node| {
        observed.full.contains(&node.id)
            && !matches!(node.state(), NodeState::Decommissioned | NodeState::Gone)
    });
    nodes.map(|node| Obstacle::new(v1::StallCause::DiskSpace, describe(node.id))).collect()
}

fn describe(node: u64) -> String {
    format!(
        "the disk of n{node} is under its reserve: it takes no replicas, and moves some to \
         nodes with free space"
    )
}
