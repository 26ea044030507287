//! Decides the moves that empty decommissioned or lost nodes and replace lost or missing voters.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::{layout, rings, v1};
use coracle_storage_env::Mutant;
use tokio::time::Instant;
use v1::{NodeState, OperationKind, OperationState};

use super::in_place;
use super::start::{begin, check_backoff, last_ended};
use crate::decide::operations::{self, OperationSpec};
use crate::decide::planning::{make_plan, moves_of, settings, stalls_of};
use crate::observed::{ObservedState, has_majority};
use crate::obstacle::{self, Obstacle};
use crate::operations_record::{has_ended, is_active};
use crate::placement::model::{Goal, PlacementPlan};
use crate::record_set::{RecordSet, is_voter};

/// Inputs of repair decisions. Starting an operation does not change them, so they are computed
/// once for all nodes.
pub(super) struct RepairContext<'a> {
    pub(super) observed: &'a ObservedState,
    pub(super) now: Instant,
    /// Shards that can change membership and have no running move.
    pub(super) movable: BTreeSet<u64>,
    /// Shards with a pending or running repair move. Decommissioning waits for these.
    under_repair: BTreeSet<u64>,
    /// The repair plan of each ring.
    plans: BTreeMap<u64, OnceCell<PlacementPlan>>,
}

impl<'a> RepairContext<'a> {
    pub(super) fn new(records: &RecordSet, observed: &'a ObservedState, now: Instant) -> Self {
        let unreachable: BTreeSet<u64> = observed.unreachable.keys().copied().collect();
        let moving: BTreeSet<u64> =
            records.operations.running_moves().map(|running| running.shard).collect();
        let is_movable = |shard: &&v1::Shard| {
            has_majority(shard, &unreachable)
                && !moving.contains(&shard.id)
                && !records.operations.is_reshape_locked(shard.id)
        };
        let movable = records.map.shards.iter().filter(is_movable).map(|shard| shard.id).collect();
        let repairs = records.operations.active().filter(|it| it.kind() == OperationKind::Repair);
        let steps = repairs.flat_map(|repair| &repair.moves);
        let open = steps.filter(|step| !has_ended(step.state()));
        let under_repair = open.map(|step| step.shard).collect();
        let plans = rings::ids(&records.map).map(|ring| (ring, OnceCell::new())).collect();
        RepairContext { observed, now, movable, under_repair, plans }
    }

    /// Returns a ring's repair plan, computed on first use.
    fn plan(&self, records: &RecordSet, ring: u64) -> &PlacementPlan {
        self.plans[&ring]
            .get_or_init(|| make_plan(records, ring, self.observed, Goal::Repair, self.now))
    }
}

/// Cancels repair moves off a node that was lost or full, as far as it is back and has space for
/// them.
pub(super) fn cancel_needless(records: &mut RecordSet, observed: &ObservedState) -> bool {
    let is_gone = |node: u64| {
        let node = records.map.nodes.iter().find(|it| it.id == node);
        node.is_none_or(|node| node.state() == NodeState::Gone)
    };
    let mut changed = false;
    for operation in &mut records.operations.list {
        let (kind, node) = (operation.kind(), operation.node);
        let evacuates = kind == OperationKind::Repair && node != 0 && is_active(operation);
        if !evacuates || operation.cancelling || !observed.is_available(node) || is_gone(node) {
            continue;
        }
        let why = format!("n{node} is available again: it keeps the replicas that fit");
        let shortfall = observed.disks.get(&node).map_or(0, |disk| disk.shortfall());
        if shortfall == 0 {
            (operation.cancelling, operation.message) = (true, why);
            changed = true;
            continue;
        }
        // Let running moves finish. Otherwise the next few bytes written would restart them,
        // endlessly.
        let running = operation.moves.iter().filter(|it| it.state() == OperationState::Running);
        let moving_bytes = running.fold(0_u64, |sum, step| sum.saturating_add(step.bytes));
        let mut shortfall =
            if observed.full.contains(&node) { shortfall.saturating_sub(moving_bytes) } else { 0 };
        let steps = operation.moves.iter_mut();
        for step in steps.filter(|step| step.state() == OperationState::Pending) {
            if shortfall > 0 {
                shortfall = shortfall.saturating_sub(step.bytes);
                continue;
            }
            (step.state, step.message) = (OperationState::Cancelled.into(), why.clone());
            changed = true;
        }
    }
    changed
}

/// Starts or extends the operation that empties a node. Returns whether anything changed.
pub(super) fn evacuate_node(
    records: &mut RecordSet,
    context: &RepairContext<'_>,
    (node, kind): (u64, OperationKind),
    now_ms: u64,
) -> bool {
    let for_node = |operation: &&v1::ClusterOperation| {
        operation.node == node && operation.kind() == kind && !operation.cancelling
    };
    let active = records.operations.active().find(for_node);
    let is_in_progress = |step: &v1::OperationMove| {
        let shard = records.map.shards.iter().find(|shard| shard.id == step.shard);
        !has_ended(step.state()) && shard.is_some_and(|shard| context.observed.has_majority(shard))
    };
    let is_busy = active.is_some_and(|op| op.moves.iter().any(is_in_progress));
    // Initially blocked shards are added as soon as possible. Failed ones wait for all other moves.
    let covered = |operation: &v1::ClusterOperation| -> BTreeSet<u64> {
        let covered = operation.moves.iter();
        let covered = covered.filter(|step| !has_ended(step.state())).map(|step| step.shard);
        covered.chain(failed_in(operation)).collect()
    };
    let covered = active.filter(|_| is_busy).map(covered).unwrap_or_default();
    let on_node = |shard: &v1::Shard| {
        let mut voters = shard.replicas.iter().filter(|replica| is_voter(replica));
        voters.any(|voter| voter.node == node)
    };
    let is_open = |shard: u64| {
        context.movable.contains(&shard)
            && !context.under_repair.contains(&shard)
            && !covered.contains(&shard)
    };
    let needs_move = |shard: &v1::Shard| on_node(shard) && is_open(shard.id);
    let is_due = records.map.shards.iter().any(needs_move);
    // A decommission gets its operation even if nothing can move yet.
    if !is_due && (is_busy || kind == OperationKind::Repair) {
        return false;
    }
    let active = active.map(|operation| operation.id);
    let Some(failures) = check_backoff(&records.operations, kind, node, now_ms) else {
        return false;
    };
    let plans: Vec<_> =
        records.rings_on(node).into_iter().map(|it| (it, context.plan(records, it))).collect();
    let for_node = plans.iter().flat_map(|(_, plan)| moves_of(plan));
    let for_node: Vec<_> =
        for_node.filter(|step| step.from_node == node && is_open(step.shard)).collect();
    let Some(id) = active else {
        let spec =
            OperationSpec { kind, node, moves: for_node, failures, ..OperationSpec::default() };
        return match kind {
            // Runs until the node is empty, waiting while nothing can move.
            OperationKind::Decommission => operations::begin(records, spec, now_ms).is_ok(),
            _ => begin(records, spec, now_ms),
        };
    };
    let is_extended = operations::extend(records, id, &for_node);
    if is_extended || is_busy {
        return is_extended;
    }
    let stalled = plans.iter().flat_map(|(ring, plan)| stalls_of(&records.map, *ring, plan));
    let message = Vec::from_iter(stalled).join("; ");
    let mut list = records.operations.list.iter_mut();
    let keeps = |op: &v1::ClusterOperation| {
        op.message == message || (message.is_empty() && operations::is_wait(op))
    };
    let Some(operation) = list.find(|op| op.id == id && !keeps(op)) else { return false };
    // Even a lack of disk space counts as `Other`, or the waits of its moves would replace it.
    obstacle::record(operation, (!message.is_empty()).then(|| Obstacle::other(message)));
    true
}

/// Returns the plan's additions to shards that may move.
fn additions_of(plan: &PlacementPlan, context: &RepairContext<'_>) -> Vec<v1::PlannedMove> {
    let mut additions = moves_of(plan);
    additions.retain(|it| it.from_node == 0 && context.movable.contains(&it.shard));
    additions
}

/// Returns the additions in the rings of the `lost` voters, if none may return to its own node.
fn additions_elsewhere(
    records: &RecordSet,
    context: &RepairContext<'_>,
    lost: &[v1::PlannedMove],
    rings: &BTreeSet<u64>,
) -> Vec<v1::PlannedMove> {
    if lost.is_empty() {
        return Vec::new();
    }
    let mut observed = context.observed.clone();
    observed.avoided_targets.extend(lost.iter().map(|it| (it.shard, it.from_node)));
    let plans =
        rings.iter().map(|it| make_plan(records, *it, &observed, Goal::Repair, context.now));
    plans.flat_map(|plan| additions_of(&plan, context)).collect()
}

/// Replaces lost voters and adds missing ones, under fresh ids.
pub(super) fn replace_voters(
    records: &mut RecordSet,
    context: &RepairContext<'_>,
    now_ms: u64,
) -> bool {
    let (observed, now) = (context.observed, context.now);
    let lost = lost_voters(records, observed, now);
    let of_ring = |ring: u64| (ring, settings(records, ring, observed, Goal::Repair).voters());
    let wanted: BTreeMap<u64, usize> = rings::ids(&records.map).map(of_ring).collect();
    let voters = |shard: &v1::Shard| {
        let stays = |voter: &&v1::Replica| {
            is_voter(voter) && !voter.goes && !observed.is_replica_lost(voter.id, now)
        };
        shard.replicas.iter().filter(stays).count()
    };
    let is_short = |shard: &v1::Shard| {
        context.movable.contains(&shard.id) && voters(shard) < wanted[&shard.ring]
    };
    let short: Vec<&v1::Shard> =
        records.map.shards.iter().filter(|it| !it.forming && is_short(it)).collect();
    if lost.is_empty() && short.is_empty() {
        return false;
    }
    let kind = OperationKind::Repair;
    let is_voter_repair =
        |op: &&v1::ClusterOperation| (op.kind(), op.node) == (kind, 0) && !op.cancelling;
    let active = records.operations.active().find(is_voter_repair);
    let failures = check_backoff(&records.operations, kind, 0, now_ms);
    let last = last_ended(&records.operations, kind, 0).filter(|_| failures.is_none());
    // Shards with a failed move back off without delaying the others.
    let progressing = active.filter(|active| !is_stuck(records, observed, active));
    let backed_off: BTreeSet<u64> =
        progressing.into_iter().chain(last).flat_map(failed_in).collect();
    if active.is_none() && failures.is_none() && backed_off.is_empty() {
        return false;
    }
    let active = active.map(|operation| operation.id);
    let mut moves = voter_moves(records, context, lost, &short);
    moves.retain(|step| !backed_off.contains(&step.shard));
    if let Some(active) = active {
        return operations::extend(records, active, &moves);
    }
    let failures = failures.unwrap_or(0);
    begin(records, OperationSpec { kind, moves, failures, ..OperationSpec::default() }, now_ms)
}

/// Returns the moves that replace the `lost` voters and add those that the `short` shards lack. An
/// earlier addition is resumed if the plan has none for its shard.
fn voter_moves(
    records: &RecordSet,
    context: &RepairContext<'_>,
    lost: Vec<v1::PlannedMove>,
    short: &[&v1::Shard],
) -> Vec<v1::PlannedMove> {
    let (observed, now) = (context.observed, context.now);
    let lost_of = |shard: u64| {
        let shard = records.map.shards.iter().find(|it| it.id == shard);
        let voters = shard.into_iter().flat_map(|shard| &shard.replicas);
        voters.filter(|voter| is_voter(voter) && observed.is_replica_lost(voter.id, now))
    };
    let mut due: BTreeSet<u64> =
        lost.iter().map(|it| rings::of_shard(&records.map, it.shard)).collect();
    let elsewhere = additions_elsewhere(records, context, &lost, &due);
    due.extend(short.iter().map(|shard| shard.ring));
    let additions = due.iter().flat_map(|ring| additions_of(context.plan(records, *ring), context));
    let additions: Vec<v1::PlannedMove> = additions.collect();
    let mut resumed = in_place::resume(records, observed, short.iter().copied());
    resumed.retain(|step| {
        additions.iter().all(|it| it.shard != step.shard)
            && lost_of(step.shard).next().is_none()
            && layout::check_move(&records.map, step.shard, 0, step.to_node).is_ok()
    });
    let mut moves = resumed;
    for removal in lost {
        let (shard, from) = (removal.shard, removal.from_node);
        let keeps_layout = |to| layout::check_move(&records.map, shard, from, to).is_ok();
        // A node that has refused a snapshot knows better than the plan what a new one needs.
        let has_refused = lost_of(shard).any(|it| it.node == from && observed.is_stuck(it.id));
        // Other lost voters still occupy their nodes: replace one at a time.
        let fits = |addition: &&v1::PlannedMove| {
            let to = addition.to_node;
            addition.shard == shard
                && lost_of(shard).all(|lost| lost.node != to || (to == from && !has_refused))
                && (keeps_layout(to) || Mutant::RepairsAbroad.enabled())
        };
        let addition = elsewhere.iter().chain(&additions).find(fits).copied().or_else(|| {
            in_place::rebuild(records, observed, &removal, &moves).filter(|_| keeps_layout(from))
        });
        match addition {
            // On another node the replacement is added first. On the same node the lost voter must
            // be removed first.
            Some(addition) if addition.to_node != from => {
                moves.push(v1::PlannedMove { from_node: from, ..addition });
            }
            // Keep a replica that still runs until a replacement can be placed.
            None if has_refused
                || lost_of(shard).any(|lost| observed.damaged_voting.contains(&lost.id)) => {}
            _ if has_two_voters(&records.map, shard) => {}
            addition => moves.extend([Some(removal), addition].into_iter().flatten()),
        }
    }
    moves.extend(additions.into_iter().filter(|addition| lost_of(addition.shard).next().is_none()));
    moves
}

/// Returns whether a shard has two voters. It must not lose one before the replacement votes.
fn has_two_voters(map: &v1::ShardMap, shard: u64) -> bool {
    let replicas = map.shards.iter().filter(|it| it.id == shard).flat_map(|it| &it.replicas);
    replicas.filter(|replica| is_voter(replica)).count() == 2
}

/// Returns removals of lost voters on live nodes whose groups have a quorum without them, or have
/// two voters that both still vote.
fn lost_voters(
    records: &RecordSet,
    observed: &ObservedState,
    now: Instant,
) -> Vec<v1::PlannedMove> {
    if observed.damaged.is_empty() {
        return Vec::new();
    }
    let removal_for = |shard: &v1::Shard| {
        let voters: Vec<&v1::Replica> =
            shard.replicas.iter().filter(|replica| is_voter(replica)).collect();
        let votes = |voter: &v1::Replica| {
            let is_out = observed.damaged.contains_key(&voter.id)
                && !observed.damaged_voting.contains(&voter.id);
            !is_out && !observed.unreachable.contains_key(&voter.node)
        };
        // The other voters must be a majority both before and after the removal. One of two never
        // is, so a pair can only swap a voter.
        let is_removable = |lost: &v1::Replica| {
            let others = voters.iter().filter(|voter| voter.id != lost.id && votes(voter));
            let is_pair = voters.len() == 2 && voters.iter().all(|voter| votes(voter));
            2 * others.count() > voters.len() || is_pair
        };
        let lost = voters
            .iter()
            .find(|voter| observed.is_replica_lost(voter.id, now) && is_removable(voter))?;
        let is_movable = !shard.forming
            && !records.operations.is_moving(shard.id)
            && voters.iter().all(|voter| !voter.goes);
        is_movable.then_some(v1::PlannedMove {
            shard: shard.id,
            from_node: lost.node,
            to_node: 0,
            bytes: 0,
        })
    };
    records.map.shards.iter().filter_map(removal_for).collect()
}

/// Returns the shards with a failed move in an operation.
fn failed_in(operation: &v1::ClusterOperation) -> BTreeSet<u64> {
    let failed = operation.moves.iter().filter(|step| step.state() == OperationState::Failed);
    failed.map(|step| step.shard).collect()
}

/// Returns whether all remaining moves wait for a quorum, which may never return.
fn is_stuck(
    records: &RecordSet,
    observed: &ObservedState,
    operation: &v1::ClusterOperation,
) -> bool {
    let shard = |id: u64| records.map.shards.iter().find(|shard| shard.id == id);
    let mut open = operation.moves.iter().filter(|step| !has_ended(step.state())).peekable();
    open.peek().is_some()
        && open.all(|step| shard(step.shard).is_some_and(|shard| !observed.has_majority(shard)))
}
