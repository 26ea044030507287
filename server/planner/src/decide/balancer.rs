//! Starts automatic operations: empties decommissioned or lost nodes, replaces missing voters and,
//! if enabled, rebalances replicas. It also brings shards into their layout.
//!
//! `planning` supplies the moves; `operations` advances them.

mod start;
mod in_place;
mod repair;
mod full_disks;
mod prune_nodes;

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_proto::{causes, layout, rings, v1};
use tokio::time::Instant;
use v1::{NodeState, OperationKind, OperationState, StallCause};

use super::auto_split;
use super::operations::OperationSpec;
use super::planning::{about_ring, make_plan, moves_of, settings, transfers_of, view};
use super::voters::surplus_moves;
use crate::observed::{ObservedState, REGION_ROUND_TRIP_MAX};
use crate::obstacle::Obstacle;
use crate::operations_record::{Operations, is_active};
use crate::placement::model::Goal;
use crate::record_set::RecordSet;
use repair::{RepairContext, cancel_needless, evacuate_node, replace_voters};
use start::{begin, check_balance_backoff};

/// Minimum interval between leader-only rebalances: reported load covers the last 30 s.
const LEADER_INTERVAL: Duration = Duration::from_secs(30);

/// Records automatic operations for departing nodes, missing voters and balance. Returns whether
/// anything changed.
pub fn schedule(
    records: &mut RecordSet,
    observed: &ObservedState,
    now: Instant,
    now_ms: u64,
) -> bool {
    let mut changed = cancel_needless(records, observed);
    let nodes = records.map.nodes.iter();
    let leaving: Vec<(u64, OperationKind)> = nodes
        .filter_map(|node| Some((node.id, evacuation(node, &records.operations, observed, now)?)))
        .collect();
    let context = RepairContext::new(records, observed, now);
    for departure in leaving {
        changed |= evacuate_node(records, &context, departure, now_ms);
    }
    changed |= replace_voters(records, &context, now_ms);
    changed |= full_disks::relieve(records, &context, now_ms);
    changed |= prune_nodes::mark_replaced_gone(records, observed, now);
    changed |= prune_nodes::prune(records, observed, now);
    for ring in Vec::from_iter(rings::ids(&records.map)) {
        changed |=
            records.active_in(ring).is_empty() && improve(records, ring, observed, now, now_ms);
    }
    changed
}

/// Starts the most urgent of the operations that wait for a ring to have no other.
fn improve(
    records: &mut RecordSet,
    ring: u64,
    observed: &ObservedState,
    now: Instant,
    now_ms: u64,
) -> bool {
    if follow_layout(records, ring, observed, now, now_ms)
        || shed_voters(records, observed, now, now_ms)
    {
        return true;
    }
    // A plan's transfers must not bring leaders into a region that has only just returned.
    let is_steady = layout::of(&records.map, ring).is_empty()
        || records
            .nodes_of(ring)
            .all(|it| observed.unreachable.contains_key(&it.id) || observed.is_steady(it.id, now));
    is_steady
        && !records.operations.balancing_off
        && observed.may_balance(records, ring, now)
        && balance(records, ring, observed, now, now_ms)
}

/// Starts the moves that a new layout needs. They wait for no unreachable node, because the layout
/// may be the answer to a lost region.
fn follow_layout(
    records: &mut RecordSet,
    ring: u64,
    observed: &ObservedState,
    now: Instant,
    now_ms: u64,
) -> bool {
    let (map, kind) = (&records.map, OperationKind::Balance);
    let is_due = |shard: &&v1::Shard| {
        !layout::is_met(map, shard)
            && observed.has_majority(shard)
            && observed.bytes.contains_key(&shard.id)
    };
    let due: BTreeSet<u64> = records.groups_of(ring).filter(is_due).map(|shard| shard.id).collect();
    let failures = check_balance_backoff(&records.operations, ring, now_ms);
    let Some(failures) = failures.filter(|_| !due.is_empty()) else { return false };
    let mut moves = moves_of(&make_plan(records, ring, observed, Goal::Repair, now));
    moves.retain(|step| due.contains(&step.shard));
    begin(
        records,
        OperationSpec { kind, ring, moves, failures, ..OperationSpec::default() },
        now_ms,
    )
}

/// Starts the removal of the voters that an operator no longer wants. Under a layout, and so with
/// several rings, [`follow_layout`] does that.
fn shed_voters(
    records: &mut RecordSet,
    observed: &ObservedState,
    now: Instant,
    now_ms: u64,
) -> bool {
    let kind = OperationKind::Balance;
    let Some(failures) = check_balance_backoff(&records.operations, rings::DEFAULT, now_ms) else {
        return false;
    };
    let moves = surplus_moves(records, observed, now);
    begin(records, OperationSpec { kind, moves, failures, ..OperationSpec::default() }, now_ms)
}

/// Returns the kind of operation that must empty a node, if any. A running decommission replaces
/// the voters of a lost node as a repair would, but a paused one does not.
fn evacuation(
    node: &v1::Node,
    operations: &Operations,
    observed: &ObservedState,
    now: Instant,
) -> Option<OperationKind> {
    let is_lost = observed.is_node_lost(node, operations, now);
    let is_paused = |operation: &v1::ClusterOperation| {
        (operation.kind(), operation.node, operation.state())
            == (OperationKind::Decommission, node.id, OperationState::Paused)
    };
    let needs_repair = is_lost && operations.active().any(is_paused);
    match node.state() {
        NodeState::Decommissioning if !needs_repair => Some(OperationKind::Decommission),
        _ => is_lost.then_some(OperationKind::Repair),
    }
}

/// Starts an automatic rebalance. Leader-only rebalances need load and are rate-limited.
fn balance(
    records: &mut RecordSet,
    ring: u64,
    observed: &ObservedState,
    now: Instant,
    now_ms: u64,
) -> bool {
    let kind = OperationKind::Balance;
    let Some(failures) = check_balance_backoff(&records.operations, ring, now_ms) else {
        return false;
    };
    // A split for load gains nothing until the halves have different leaders. A transfer copies no
    // bytes, so it need not wait for their cleanup, which may take many minutes.
    let splits_for_load = |it: &v1::ClusterOperation| {
        it.split.as_ref().is_some_and(|split| {
            split.by() == v1::SplitBy::Load && rings::of_shard(&records.map, split.shard) == ring
        })
    };
    let is_delayed = auto_split::balance_delay(records, ring, observed, now).is_some();
    if is_delayed && !records.operations.list.iter().any(splits_for_load) {
        return false;
    }
    let plan = make_plan(records, ring, observed, Goal::Balance, now);
    let (mut moves, mut transfers) = (moves_of(&plan), transfers_of(&plan));
    if is_delayed && !moves.is_empty() {
        return false;
    }
    // The shard of a stuck replica is left to the repairs, and so is the space on its node.
    for shard in &records.map.shards {
        for stuck in shard.replicas.iter().filter(|replica| observed.is_stuck(replica.id)) {
            moves.retain(|step| step.shard != shard.id && step.to_node != stuck.node);
            transfers.retain(|step| step.shard != shard.id && step.to_node != stuck.node);
        }
    }
    if moves.is_empty() {
        // Counts alone move no leader, or they would undo the transfers for load.
        let cluster = view(records, ring, observed, now, false);
        let has_load = !settings(records, ring, observed, Goal::Balance).counts_leaders(&cluster);
        let is_same = |it: &v1::ClusterOperation| it.kind() == kind && it.ring == ring;
        let last = records.operations.list.iter().rev().find(|it| is_same(it));
        let interval_ms = u64::try_from(LEADER_INTERVAL.as_millis()).unwrap_or(u64::MAX);
        let is_early = last.is_some_and(|last| now_ms < last.ended_ms.saturating_add(interval_ms));
        let mut since = records.operations.list.iter().rev().take_while(|it| !is_same(it));
        let has_split = since.any(splits_for_load);
        if transfers.is_empty() || !has_load || (is_early && !has_split) {
            return false;
        }
        // Earlier leader-only rebalances have nothing to undo and would crowd the history.
        records.operations.list.retain(|op| !is_same(op) || op.moves_all > 0 || is_active(op));
    }
    begin(
        records,
        OperationSpec { kind, ring, moves, transfers, failures, ..OperationSpec::default() },
        now_ms,
    )
}

/// Returns the balancer's status for the API.
pub fn balancer_status(
    records: &RecordSet,
    observed: &ObservedState,
    now: Instant,
) -> v1::Balancing {
    let operations = &records.operations;
    let mut reasons = Vec::new();

    let active: Vec<_> = operations.active().collect();
    let state = if !active.is_empty() {
        for operation in &active {
            let cause = causes::of_operation(operation);
            reasons.extend(cause.map(|cause| Obstacle::new(cause, &operation.message)));
        }
        let paused = active.iter().any(|it| it.state() == OperationState::Paused);
        if paused {
            reasons.push(Obstacle::other("an operation is paused"));
        }
        let moving = active.iter().flat_map(|operation| &operation.moves);
        let moving = moving.into_iter().any(|step| step.state() == OperationState::Running);
        match moving || reasons.iter().all(|it| it.cause == StallCause::Wait) {
            true => v1::BalancerState::InProgress,
            false => v1::BalancerState::Stalled,
        }
    } else if operations.balancing_off {
        v1::BalancerState::Off
    } else {
        let mut states = Vec::new();
        for ring in rings::ids(&records.map) {
            let (state, own) = idle_status(records, ring, observed, now);
            let named =
                |it: Obstacle| Obstacle::new(it.cause, about_ring(&records.map, ring, &it.text));
            states.push(state);
            reasons.extend(own.into_iter().map(named));
        }
        let worst = [v1::BalancerState::Stalled, v1::BalancerState::Starting];
        worst.into_iter().find(|it| states.contains(it)).unwrap_or(v1::BalancerState::Ready)
    };
    v1::Balancing {
        state: state.into(),
        causes: reasons.iter().map(|it| it.cause.into()).collect(),
        reasons: reasons.into_iter().map(|it| it.text).collect(),
        automatic: !operations.balancing_off,
        moves_at_a_time: crate::size::moves_at_a_time(records),
        down_after_ms: operations.down_after_ms(),
        disk_fill_max: operations.disk_fill_max(),
        threshold: operations.threshold,
        split_bytes: crate::size::split_bytes(records, rings::DEFAULT, observed),
        split_load: operations.split_load(),
        split_pause_ms: operations.split_pause_ms(),
    }
}

/// Returns the state of a ring's automatic balancing while no operation is active, and its reasons.
fn idle_status(
    records: &RecordSet,
    ring: u64,
    observed: &ObservedState,
    now: Instant,
) -> (v1::BalancerState, Vec<Obstacle>) {
    let wait = |text: String| Obstacle::new(StallCause::Wait, text);
    let (mut reasons, damaged) = (Vec::new(), observed.damaged_in(records, ring).len());
    if !observed.may_balance(records, ring, now) {
        let missing = observed.missing_nodes(records, ring, now);
        reasons.extend(missing.map(|node| wait(format!("n{node} is unreachable"))));
        if damaged > 0 {
            let fault = "are damaged or lack the disk space to catch up";
            reasons.push(wait(format!("{damaged} replicas {fault}: they are replaced first")));
        }
        return (v1::BalancerState::Starting, reasons);
    }
    if let Some(why) = auto_split::balance_delay(records, ring, observed, now) {
        return (v1::BalancerState::Starting, vec![wait(why.to_owned())]);
    }
    if damaged > 0 {
        let text = format!("{damaged} replicas lack the disk space to catch up");
        reasons.push(Obstacle::new(StallCause::DiskSpace, text));
    }
    reasons.extend(full_disks::reasons(records, ring, observed));
    let mislabelled = observed.mislabelled(&records.map);
    for node in records.nodes_of(ring).filter(|node| mislabelled.contains(&node.id)) {
        reasons.push(Obstacle::other(format!(
            "n{} takes no replicas, because it is more than {} ms from most nodes of region {}: \
             check its --region",
            node.id,
            REGION_ROUND_TRIP_MAX.as_millis(),
            node.region
        )));
    }
    let is_own = |shard: u64| rings::of_shard(&records.map, shard) == ring;
    let refusals = observed.split_refusals.iter().filter(|(shard, _)| is_own(**shard));
    reasons.extend(refusals.map(|(_, why)| why.clone()));
    reasons.extend(auto_split::waiting_reason(records, ring, observed));
    let plan = make_plan(records, ring, observed, Goal::Balance, now);
    reasons.extend(plan.stalls.iter().map(Obstacle::from));
    let state =
        if reasons.is_empty() { v1::BalancerState::Ready } else { v1::BalancerState::Stalled };
    (state, reasons)
}

#[cfg(test)]
mod tests;
