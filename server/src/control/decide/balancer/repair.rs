//! Decides the moves that empty decommissioned or lost nodes and replace lost or missing voters.

use std::cell::OnceCell;
use std::collections::BTreeSet;

use coracle_proto::v1;
use tokio::time::Instant;
use v1::{NodeState, OperationKind, OperationState};

use super::start::{begin, last_ended, may_begin};
use crate::control::decide::operations::{self, OperationSpec};
use crate::control::decide::planning::{moves_of, planned, settings};
use crate::control::observed::{ObservedState, has_majority};
use crate::control::operations_record::{has_ended, is_active};
use crate::control::records::{RecordSet, is_voter};
use crate::placement::model::{Goal, PlacementPlan};

/// Inputs of repair decisions. Starting an operation does not change them, so they are computed
/// once for all nodes.
pub(super) struct RepairContext<'a> {
    pub(super) known: &'a ObservedState,
    pub(super) now: Instant,
    /// Shards that can change membership and have no running move.
    pub(super) free: BTreeSet<u64>,
    /// Shards with a pending or running repair move. Decommissioning waits for these.
    repaired: BTreeSet<u64>,
    plan: OnceCell<PlacementPlan>,
}

impl<'a> RepairContext<'a> {
    pub(super) fn new(snapshot: &RecordSet, known: &'a ObservedState, now: Instant) -> Self {
        let silent: BTreeSet<u64> = known.silent.keys().copied().collect();
        let moving: BTreeSet<u64> =
            snapshot.operations.running().map(|running| running.shard).collect();
        let is_free = |shard: &&v1::Shard| {
            has_majority(shard, &silent)
                && !moving.contains(&shard.id)
                && !snapshot.operations.is_reshaped(shard.id)
        };
        let free = snapshot.map.shards.iter().filter(is_free).map(|shard| shard.id).collect();
        let repairs = snapshot.operations.active().filter(|it| it.kind() == OperationKind::Repair);
        let steps = repairs.flat_map(|repair| &repair.moves);
        let open = steps.filter(|step| !has_ended(step.state()));
        let repaired = open.map(|step| step.shard).collect();
        RepairContext { known, now, free, repaired, plan: OnceCell::new() }
    }

    /// Returns the repair plan, computed on first use.
    fn plan(&self, snapshot: &RecordSet) -> &PlacementPlan {
        self.plan.get_or_init(|| planned(snapshot, self.known, Goal::Repair, self.now))
    }
}

/// Cancels repair moves off a node that was lost or full, as far as it is back and has space for
/// them.
pub(super) fn cancel_needless(snapshot: &mut RecordSet, known: &ObservedState) -> bool {
    let is_gone = |node: u64| {
        let node = snapshot.map.nodes.iter().find(|known| known.id == node);
        node.is_none_or(|node| node.state() == NodeState::Gone)
    };
    let mut changed = false;
    for operation in &mut snapshot.operations.list {
        let (kind, node) = (operation.kind(), operation.node);
        let empties = kind == OperationKind::Repair && node != 0 && is_active(operation);
        if !empties || operation.cancelling || !known.is_available(node) || is_gone(node) {
            continue;
        }
        let why = format!("n{node} is available again: it keeps the replicas that fit");
        let lacking = known.disks.get(&node).map_or(0, |disk| disk.shortfall());
        if lacking == 0 {
            (operation.cancelling, operation.message) = (true, why);
            changed = true;
            continue;
        }
        // Let running moves finish. Otherwise the next few bytes written would restart them,
        // endlessly.
        let running = operation.moves.iter().filter(|it| it.state() == OperationState::Running);
        let goes = running.fold(0_u64, |sum, step| sum.saturating_add(step.bytes));
        let mut lacking = if known.full.contains(&node) { lacking.saturating_sub(goes) } else { 0 };
        let steps = operation.moves.iter_mut();
        for step in steps.filter(|step| step.state() == OperationState::Pending) {
            if lacking > 0 {
                lacking = lacking.saturating_sub(step.bytes);
                continue;
            }
            (step.state, step.message) = (OperationState::Cancelled.into(), why.clone());
            changed = true;
        }
    }
    changed
}

/// Starts or extends the operation that empties a node. Returns whether anything changed.
pub(super) fn empty_node(
    snapshot: &mut RecordSet,
    context: &RepairContext<'_>,
    (node, kind): (u64, OperationKind),
    now_ms: u64,
) -> bool {
    let its = |operation: &&v1::ClusterOperation| {
        operation.node == node && operation.kind() == kind && !operation.cancelling
    };
    let active = snapshot.operations.active().find(its);
    let is_in_progress = |step: &v1::OperationMove| {
        let shard = snapshot.map.shards.iter().find(|shard| shard.id == step.shard);
        !has_ended(step.state()) && shard.is_some_and(|shard| context.known.has_majority(shard))
    };
    let is_busy = active.is_some_and(|known| known.moves.iter().any(is_in_progress));
    // Initially blocked shards are added as soon as possible. Failed ones wait for all other moves.
    let named = |operation: &v1::ClusterOperation| -> BTreeSet<u64> {
        let named = operation.moves.iter();
        let named = named.filter(|step| !has_ended(step.state())).map(|step| step.shard);
        named.chain(failed_in(operation)).collect()
    };
    let named = active.filter(|_| is_busy).map(named).unwrap_or_default();
    let on_node = |shard: &v1::Shard| {
        let mut voters = shard.replicas.iter().filter(|replica| is_voter(replica));
        voters.any(|voter| voter.node == node)
    };
    let is_open = |shard: u64| {
        context.free.contains(&shard)
            && !context.repaired.contains(&shard)
            && !named.contains(&shard)
    };
    let waits = |shard: &v1::Shard| on_node(shard) && is_open(shard.id);
    let is_due = snapshot.map.shards.iter().any(waits);
    // A decommission gets its operation even if nothing can move yet.
    if !is_due && (is_busy || kind == OperationKind::Repair) {
        return false;
    }
    let active = active.map(|operation| operation.id);
    let Some(failures) = may_begin(&snapshot.operations, kind, node, now_ms) else {
        return false;
    };
    let plan = context.plan(snapshot);
    let its = moves_of(plan).into_iter();
    let its: Vec<_> = its.filter(|step| step.from_node == node && is_open(step.shard)).collect();
    let Some(id) = active else {
        let work = OperationSpec { kind, node, moves: its, failures, ..OperationSpec::default() };
        return match kind {
            // Runs until the node is empty, waiting while nothing can move.
            OperationKind::Decommission => operations::begin(snapshot, work, now_ms).is_ok(),
            _ => begin(snapshot, work, now_ms),
        };
    };
    let is_extended = operations::extend(snapshot, id, &its);
    if is_extended || is_busy {
        return is_extended;
    }
    let stalled: Vec<String> = plan.stalls.iter().map(ToString::to_string).collect();
    let message = stalled.join("; ");
    let mut list = snapshot.operations.list.iter_mut();
    let operation = list.find(|known| known.id == id && known.message != message);
    operation.map(|operation| operation.message = message).is_some()
}

/// Replaces lost voters and adds missing ones, under fresh ids.
pub(super) fn replace_voters(
    snapshot: &mut RecordSet,
    context: &RepairContext<'_>,
    now_ms: u64,
) -> bool {
    let (known, now) = (context.known, context.now);
    let lost = lost_voters(snapshot, known, now);
    let wanted = settings(snapshot, known, Goal::Repair).voters();
    let voters = |shard: &v1::Shard| {
        let stays =
            |voter: &&v1::Replica| is_voter(voter) && !voter.goes && !known.is_lost(voter.id, now);
        shard.replicas.iter().filter(stays).count()
    };
    let lacks = |shard: &v1::Shard| context.free.contains(&shard.id) && voters(shard) < wanted;
    if lost.is_empty() && !snapshot.map.shards.iter().any(|it| !it.forming && lacks(it)) {
        return false;
    }
    let kind = OperationKind::Repair;
    let fills = |known: &&v1::ClusterOperation| {
        (known.kind(), known.node) == (kind, 0) && !known.cancelling
    };
    let active = snapshot.operations.active().find(fills);
    let failures = may_begin(&snapshot.operations, kind, 0, now_ms);
    let last = last_ended(&snapshot.operations, kind, 0).filter(|_| failures.is_none());
    // Shards with a failed move back off without delaying the others.
    let ends = active.filter(|active| !is_stuck(snapshot, known, active));
    let backed_off: BTreeSet<u64> = ends.into_iter().chain(last).flat_map(failed_in).collect();
    if active.is_none() && failures.is_none() && backed_off.is_empty() {
        return false;
    }
    let active = active.map(|operation| operation.id);
    let lost_of = |shard: u64| {
        let shard = snapshot.map.shards.iter().find(|known| known.id == shard);
        let voters = shard.into_iter().flat_map(|shard| &shard.replicas);
        voters.filter(|voter| is_voter(voter) && known.is_lost(voter.id, now))
    };
    let fills = |plan: &PlacementPlan| {
        let mut fills = moves_of(plan);
        fills.retain(|fill| fill.from_node == 0 && context.free.contains(&fill.shard));
        fills
    };
    let elsewhere = match lost.is_empty() {
        true => Vec::new(),
        false => {
            let mut known = known.clone();
            known.avoided_places.extend(lost.iter().map(|goes| (goes.shard, goes.from_node)));
            fills(&planned(snapshot, &known, Goal::Repair, now))
        }
    };
    let (fills, mut moves) = (fills(context.plan(snapshot)), Vec::new());
    for goes in lost {
        // Other lost voters still occupy their nodes: replace one at a time.
        let fits = |fill: &&v1::PlannedMove| {
            let mut others = lost_of(goes.shard).filter(|other| other.node != goes.from_node);
            fill.shard == goes.shard && others.all(|other| other.node != fill.to_node)
        };
        match elsewhere.iter().chain(&fills).find(fits).copied() {
            // On another node the replacement is added first. On the same node the lost voter must
            // be removed first.
            Some(fill) if fill.to_node != goes.from_node => {
                moves.push(v1::PlannedMove { from_node: goes.from_node, ..fill });
            }
            // Keep a damaged replica that still votes until a replacement can be placed.
            None if lost_of(goes.shard).any(|lost| known.damaged_voting.contains(&lost.id)) => {}
            fill => moves.extend([Some(goes), fill].into_iter().flatten()),
        }
    }
    moves.extend(fills.into_iter().filter(|fill| lost_of(fill.shard).next().is_none()));
    moves.retain(|step| !backed_off.contains(&step.shard));
    if let Some(active) = active {
        return operations::extend(snapshot, active, &moves);
    }
    let failures = failures.unwrap_or(0);
    begin(snapshot, OperationSpec { kind, moves, failures, ..OperationSpec::default() }, now_ms)
}

/// Returns removals of lost voters on live nodes whose groups have a quorum without them.
fn lost_voters(snapshot: &RecordSet, known: &ObservedState, now: Instant) -> Vec<v1::PlannedMove> {
    if known.damaged.is_empty() {
        return Vec::new();
    }
    let one = |shard: &v1::Shard| {
        let voters: Vec<&v1::Replica> =
            shard.replicas.iter().filter(|replica| is_voter(replica)).collect();
        let votes = |voter: &v1::Replica| {
            let is_out =
                known.damaged.contains_key(&voter.id) && !known.damaged_voting.contains(&voter.id);
            !is_out && !known.silent.contains_key(&voter.node)
        };
        // The other voters must be a majority both before and after the removal.
        let can_go = |lost: &v1::Replica| {
            let others = voters.iter().filter(|voter| voter.id != lost.id && votes(voter));
            2 * others.count() > voters.len()
        };
        let lost = voters.iter().find(|voter| known.is_lost(voter.id, now) && can_go(voter))?;
        let is_free = !shard.forming
            && !snapshot.operations.is_moving(shard.id)
            && voters.iter().all(|voter| !voter.goes);
        is_free.then_some(v1::PlannedMove {
            shard: shard.id,
            from_node: lost.node,
            to_node: 0,
            bytes: 0,
        })
    };
    snapshot.map.shards.iter().filter_map(one).collect()
}

/// Returns the shards with a failed move in an operation.
fn failed_in(operation: &v1::ClusterOperation) -> BTreeSet<u64> {
    let failed = operation.moves.iter().filter(|step| step.state() == OperationState::Failed);
    failed.map(|step| step.shard).collect()
}

/// Returns whether all remaining moves wait for a quorum, which may never return.
fn is_stuck(snapshot: &RecordSet, known: &ObservedState, operation: &v1::ClusterOperation) -> bool {
    let shard = |id: u64| snapshot.map.shards.iter().find(|shard| shard.id == id);
    let mut open = operation.moves.iter().filter(|step| !has_ended(step.state())).peekable();
    open.peek().is_some()
        && open.all(|step| shard(step.shard).is_some_and(|shard| !known.has_majority(shard)))
}
