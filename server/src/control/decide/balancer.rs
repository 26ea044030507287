//! Starts automatic operations: empties decommissioned or lost nodes, replaces missing voters and,
//! if enabled, rebalances replicas.
//!
//! Builds the planner's view from the records and the observed state. `placement` chooses the
//! moves; `operations` executes them.

mod prune_nodes;
mod full_disks;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_proto::shard_map::{Epoch, NodeId, ReplicaId, ShardId};
use coracle_proto::v1;
use tokio::time::Instant;
use v1::{NodeState, OperationKind, OperationState};

use super::operations::{self, OperationSpec};
use crate::control::observed::{ObservedState, has_majority};
use crate::control::operations_record::{has_ended, is_active};
use crate::control::records::{Operations, RecordSet};
use crate::placement;
use crate::placement::model::{
    ClusterView, Goal, NodeRole, NodeView, PlacementPlan, PlanSettings, ShardView, Stall, Voter,
    WEIGHT_ONE,
};

/// Initial backoff after a failed operation; doubles with each failure.
const BACKOFF_MIN: Duration = Duration::from_secs(5);
/// Maximum backoff after a failed operation.
const BACKOFF_MAX: Duration = Duration::from_secs(600);
/// Minimum interval between leader-only rebalances: reported load covers the last 30 s.
const LEADER_INTERVAL: Duration = Duration::from_secs(30);
/// Free space that suffices on a disk of any size, subject to [`FREE_SHARDS`].
const FREE_ENOUGH: u64 = 8 << 30;
/// Minimum of that free space, in multiples of the largest shard: one for a full compaction, one
/// for an incoming snapshot.
const FREE_SHARDS: u64 = 2;

/// Builds the planner's view, without lost voters. If `promote`, caught-up read replicas may be
/// promoted, so they do not block a voter from their node.
pub(in crate::control) fn view(
    snapshot: &RecordSet,
    known: &ObservedState,
    now: Instant,
    promote: bool,
) -> ClusterView {
    let nodes = snapshot.map.nodes.iter().map(|node| NodeView {
        id: NodeId(node.id),
        zone: node.zone.clone(),
        weight: weight(node.weight),
        role: known.role(node, &snapshot.operations, now),
        disk: known.disks.get(&node.id).copied(),
    });
    let shards = snapshot.map.shards.iter().filter(|shard| !shard.forming).map(|shard| {
        let (voters, others): (Vec<&v1::Replica>, Vec<&v1::Replica>) =
            shard.replicas.iter().partition(|replica| is_voter(replica));
        let seat =
            |voter: &v1::Replica| Voter { replica: ReplicaId(voter.id), node: NodeId(voter.node) };
        let stays = |voter: &&v1::Replica| !voter.goes && !known.is_lost(voter.id, now);
        let blocks = |replica: &&v1::Replica| !promote || replica.joining;
        ShardView {
            id: ShardId(shard.id),
            voters: voters.into_iter().filter(stays).map(seat).collect(),
            learners: {
                let avoided = known.avoided_places.iter().filter(|(id, _)| *id == shard.id);
                let avoided = avoided.map(|(_, node)| *node);
                let others = others.into_iter().filter(blocks).map(|replica| replica.node);
                others.chain(avoided).map(NodeId).collect()
            },
            leader: known.leaders.get(&shard.id).copied().map(NodeId),
            bytes: known.bytes.get(&shard.id).copied().unwrap_or(0),
            load: known.load(shard.id),
        }
    });
    let (nodes, shards) = (nodes.collect(), shards.collect());
    ClusterView { epoch: Epoch(snapshot.map.epoch), nodes, shards }
}

/// Converts a recorded weight, where 0 means the default.
pub(in crate::control) fn weight(recorded: u32) -> u16 {
    match recorded {
        0 => WEIGHT_ONE,
        weight => u16::try_from(weight).unwrap_or(u16::MAX),
    }
}

fn is_voter(replica: &v1::Replica) -> bool {
    replica.role() == v1::ReplicaRole::Voter
}

pub(in crate::control) fn settings(
    snapshot: &RecordSet,
    known: &ObservedState,
    goal: Goal,
) -> PlanSettings {
    let largest = known.bytes.values().copied().max().unwrap_or(0);
    PlanSettings {
        replicas: match snapshot.map.replicas {
            0 => PlanSettings::default().replicas,
            count => (count as usize).min(operations::REPLICAS_AT_REST_MAX),
        },
        goal,
        fill_max: snapshot.operations.disk_fill_max(),
        free_enough: FREE_ENOUGH.max(largest.saturating_mul(FREE_SHARDS)),
        moves_at_a_time: snapshot.operations.moves_at_a_time() as usize,
        ..PlanSettings::default()
    }
}

/// Plans from the records and the observed state.
pub(in crate::control) fn planned(
    snapshot: &RecordSet,
    known: &ObservedState,
    goal: Goal,
    now: Instant,
) -> PlacementPlan {
    let settings = settings(snapshot, known, goal);
    let made = plan_within(&view(snapshot, known, now, false), &settings, threshold(snapshot));
    let is_short = |plan: &PlacementPlan| {
        let short =
            |stall: &Stall| matches!(stall, Stall::TooFewNodes { .. } | Stall::NotEmptied { .. });
        plan.stalls.iter().filter(|stall| short(stall)).count()
    };
    // Promote read replicas only if no other node can take a voter.
    if goal == Goal::Balance || is_short(&made) == 0 {
        return made;
    }
    let promote = placement::plan(&view(snapshot, known, now, true), &settings);
    match is_short(&promote) < is_short(&made) || promote.copies() > made.copies() {
        true => promote,
        false => made,
    }
}

fn threshold(snapshot: &RecordSet) -> u64 {
    u64::from(snapshot.operations.threshold)
}

/// Reports the balancing moves that full disks prevent.
fn disk_stall(view: &ClusterView, settings: &PlanSettings, made: &PlacementPlan) -> Option<Stall> {
    let largest = view.shards.iter().map(|shard| shard.bytes).max().unwrap_or(0);
    let is_tight = |node: &&NodeView| {
        let disk = node.disk.filter(|_| node.role == NodeRole::Serves);
        disk.is_some_and(|disk| disk.used.saturating_add(largest) > settings.limit(disk))
    };
    let tight: Vec<&NodeView> = view.nodes.iter().filter(is_tight).collect();
    let is_reported = made.stalls.iter().any(|stall| matches!(stall, Stall::DisksFull { .. }));
    if settings.goal == Goal::Repair || tight.is_empty() || is_reported {
        return None;
    }
    let mut unlimited = view.clone();
    unlimited.nodes.iter_mut().for_each(|node| node.disk = None);
    let wanted = placement::plan(&unlimited, settings).copies();
    let full = |node: &NodeView| {
        let disk = node.disk?;
        let part = u128::from(disk.used) * 1_000 / u128::from(disk.capacity.max(1));
        Some((node.id, u64::try_from(part).unwrap_or(u64::MAX)))
    };
    (wanted > made.copies()).then(|| Stall::DisksFull {
        shards: wanted - made.copies(),
        fill_max: settings.fill_max,
        nodes: tight.into_iter().filter_map(full).collect(),
    })
}

/// Plans, but only repairs if the imbalance is within `threshold` thousandths of a node's share.
pub(in crate::control) fn plan_within(
    view: &ClusterView,
    settings: &PlanSettings,
    threshold: u64,
) -> PlacementPlan {
    let mut made = placement::plan(view, settings);
    made.stalls.extend(disk_stall(view, settings, &made));
    let most = made.before.replicas.max(made.before.bytes);
    if settings.goal == Goal::Repair || threshold == 0 || most > 1_000 + threshold {
        return made;
    }
    placement::plan(view, &PlanSettings { goal: Goal::Repair, ..settings.clone() })
}

pub(in crate::control) fn moves_of(plan: &PlacementPlan) -> Vec<v1::PlannedMove> {
    let moves = plan.moves().map(|change| v1::PlannedMove {
        shard: change.shard.0,
        from_node: change.from.map_or(0, |seat| seat.node.0),
        to_node: change.to.map_or(0, |node| node.0),
        bytes: change.bytes,
    });
    moves.collect()
}

pub(in crate::control) fn transfers_of(plan: &PlacementPlan) -> Vec<v1::PlannedTransfer> {
    let transfers = plan.transfers().map(|transfer| v1::PlannedTransfer {
        shard: transfer.shard.0,
        from_node: transfer.from.0,
        to_node: transfer.to.0,
    });
    transfers.collect()
}

/// Converts a plan for the API.
pub(in crate::control) fn to_proto(
    snapshot: &RecordSet,
    view: &ClusterView,
    plan: &PlacementPlan,
) -> v1::RebalancePlan {
    let mut nodes: BTreeMap<u64, v1::PlannedNode> = BTreeMap::new();
    for node in &view.nodes {
        nodes.insert(node.id.0, v1::PlannedNode { node: node.id.0, ..Default::default() });
    }
    for shard in &view.shards {
        for voter in &shard.voters {
            let node = nodes.entry(voter.node.0).or_default();
            node.replicas_before += 1;
            node.bytes_before += shard.bytes;
        }
        if let Some(leader) = shard.leader {
            let node = nodes.entry(leader.0).or_default();
            node.leaders_before += 1;
            node.load_before += shard.load;
        }
        let Some(placed) = plan.wanted.get(&shard.id) else { continue };
        for voter in &placed.voters {
            let node = nodes.entry(voter.0).or_default();
            node.replicas_after += 1;
            node.bytes_after += shard.bytes;
        }
        if let Some(leader) = placed.leader {
            let node = nodes.entry(leader.0).or_default();
            node.leaders_after += 1;
            node.load_after += shard.load;
        }
    }
    v1::RebalancePlan {
        cluster_id: snapshot.map.cluster_id.clone(),
        epoch: snapshot.map.epoch,
        bytes: plan.bytes,
        moves: moves_of(plan),
        transfers: transfers_of(plan),
        nodes: nodes.into_values().collect(),
        moves_min: plan.lower_bound as u32,
        estimate_ms: u64::try_from(plan.estimate.as_millis()).unwrap_or(u64::MAX),
        stalled: plan.stalls.iter().map(ToString::to_string).collect(),
    }
}

/// Records automatic operations for departing nodes, missing voters and balance. Returns whether
/// anything changed.
pub(in crate::control) fn schedule(
    snapshot: &mut RecordSet,
    known: &ObservedState,
    now: Instant,
    now_ms: u64,
) -> bool {
    let mut changed = cancel_needless(snapshot, known);
    let leaving: Vec<(u64, OperationKind)> = snapshot
        .map
        .nodes
        .iter()
        .filter_map(|node| match node.state() {
            NodeState::Decommissioning => Some((node.id, OperationKind::Decommission)),
            _ if known.is_node_lost(node, &snapshot.operations, now) => {
                Some((node.id, OperationKind::Repair))
            }
            _ => None,
        })
        .collect();
    let context = RepairContext::new(snapshot, known, now);
    for of_node in leaving {
        changed |= empty_node(snapshot, &context, of_node, now_ms);
    }
    changed |= replace_voters(snapshot, &context, now_ms);
    changed |= full_disks::relieve(snapshot, &context, now_ms);
    changed |= prune_nodes::prune(snapshot, known, now);
    let is_idle = snapshot.operations.active().next().is_none();
    if is_idle && !snapshot.operations.manual && known.is_stable(snapshot, now) {
        changed |= balance(snapshot, known, now, now_ms);
    }
    changed
}

/// Inputs of repair decisions. Starting an operation does not change them, so they are computed
/// once for all nodes.
struct RepairContext<'a> {
    known: &'a ObservedState,
    now: Instant,
    /// Shards that can change membership and have no running move.
    free: BTreeSet<u64>,
    /// Shards with a pending or running repair move. Decommissioning waits for these.
    repaired: BTreeSet<u64>,
    plan: OnceCell<PlacementPlan>,
}

impl<'a> RepairContext<'a> {
    fn new(snapshot: &RecordSet, known: &'a ObservedState, now: Instant) -> Self {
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
fn cancel_needless(snapshot: &mut RecordSet, known: &ObservedState) -> bool {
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

/// Replaces lost voters and adds missing ones, under fresh ids.
fn replace_voters(snapshot: &mut RecordSet, context: &RepairContext<'_>, now_ms: u64) -> bool {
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
        let has_room = |fill: &&v1::PlannedMove| {
            let mut others = lost_of(goes.shard).filter(|other| other.node != goes.from_node);
            fill.shard == goes.shard && others.all(|other| other.node != fill.to_node)
        };
        match elsewhere.iter().chain(&fills).find(has_room).copied() {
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

/// Starts an automatic rebalance. Leader-only rebalances need load and are rate-limited.
fn balance(snapshot: &mut RecordSet, known: &ObservedState, now: Instant, now_ms: u64) -> bool {
    let kind = OperationKind::Balance;
    let Some(failures) = may_begin(&snapshot.operations, kind, 0, now_ms) else {
        return false;
    };
    let plan = planned(snapshot, known, Goal::Balance, now);
    let (moves, transfers) = (moves_of(&plan), transfers_of(&plan));
    if moves.is_empty() {
        let load: u64 = snapshot.map.shards.iter().map(|shard| known.load(shard.id)).sum();
        let is_busy = load > settings(snapshot, known, Goal::Balance).load_gap;
        let last = snapshot.operations.list.iter().rev().find(|known| known.kind() == kind);
        let every = u64::try_from(LEADER_INTERVAL.as_millis()).unwrap_or(u64::MAX);
        let is_early = last.is_some_and(|last| now_ms < last.ended_ms.saturating_add(every));
        if transfers.is_empty() || !is_busy || is_early {
            return false;
        }
        // Earlier leader-only rebalances have nothing to undo and would crowd the history.
        snapshot
            .operations
            .list
            .retain(|known| known.kind() != kind || known.moves_all > 0 || is_active(known));
    }
    begin(
        snapshot,
        OperationSpec { kind, moves, transfers, failures, ..OperationSpec::default() },
        now_ms,
    )
}

/// Returns the last finished operation of this kind and node.
fn last_ended(
    operations: &Operations,
    kind: OperationKind,
    node: u64,
) -> Option<&v1::ClusterOperation> {
    let same = |known: &&v1::ClusterOperation| {
        known.kind() == kind && known.node == node && !is_active(known)
    };
    operations.list.iter().rev().find(same)
}

/// Returns the number of consecutive failures, or `None` during the backoff.
fn may_begin(operations: &Operations, kind: OperationKind, node: u64, now_ms: u64) -> Option<u32> {
    let last = last_ended(operations, kind, node);
    let Some(failed) = last.filter(|last| last.state() == OperationState::Failed) else {
        return Some(0);
    };
    let wait = BACKOFF_MIN.saturating_mul(1 << failed.failures.min(16)).min(BACKOFF_MAX);
    let wait = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
    (now_ms >= failed.ended_ms.saturating_add(wait)).then(|| failed.failures.saturating_add(1))
}

/// Starts an operation. A retry replaces its failed predecessor in the history.
fn begin(snapshot: &mut RecordSet, work: OperationSpec, now_ms: u64) -> bool {
    let (kind, node, failures) = (work.kind, work.node, work.failures);
    if work.moves.is_empty() && work.transfers.is_empty() {
        return false;
    }
    let is_repair = kind == OperationKind::Repair;
    // Record the preemption even if the repair cannot start until the preempted operations end.
    let preempted = is_repair
        && operations::check_capacity(&snapshot.operations, kind).is_ok()
        && operations::preempt(&mut snapshot.operations, kind, &work.moves);
    match operations::begin(snapshot, work, now_ms) {
        Ok(id) => {
            let is_older = |known: &v1::ClusterOperation| {
                known.id != id
                    && (known.kind(), known.node) == (kind, node)
                    && known.state() == OperationState::Failed
            };
            snapshot.operations.list.retain(|known| failures == 0 || !is_older(known));
            true
        }
        Err(why) => {
            tracing::debug!(?kind, node, why, "automatic operation not started");
            preempted
        }
    }
}

/// Starts or extends the operation that empties a node. Returns whether anything changed.
fn empty_node(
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

/// Returns the balancer's status for the API.
pub(in crate::control) fn balancing(
    snapshot: &RecordSet,
    known: &ObservedState,
    now: Instant,
) -> v1::Balancing {
    let operations = &snapshot.operations;
    let mut reasons = Vec::new();
    let active: Vec<_> = operations.active().collect();
    let state = if !active.is_empty() {
        let messages = active.iter().map(|operation| &operation.message);
        reasons.extend(messages.filter(|message| !message.is_empty()).cloned());
        let paused = active.iter().any(|known| known.state() == OperationState::Paused);
        if paused {
            reasons.push("an operation is paused".to_owned());
        }
        let moving = active.iter().flat_map(|operation| &operation.moves);
        let moving = moving.into_iter().any(|step| step.state() == OperationState::Running);
        match moving || reasons.is_empty() {
            true => v1::BalancerState::InProgress,
            false => v1::BalancerState::Stalled,
        }
    } else if operations.manual {
        v1::BalancerState::Off
    } else if !known.is_stable(snapshot, now) {
        reasons.extend(
            known.missing_nodes(snapshot, now).map(|node| format!("n{node} is unreachable")),
        );
        let lost = known.damaged.len();
        if lost > 0 {
            reasons.push(format!("{lost} replicas are damaged: they are replaced first"));
        }
        v1::BalancerState::Starting
    } else {
        let plan = planned(snapshot, known, Goal::Balance, now);
        reasons.extend(known.full.iter().map(|node| full_disks::describe(*node)));
        reasons.extend(known.unsplit.values().cloned());
        reasons.extend(plan.stalls.iter().map(ToString::to_string));
        match reasons.is_empty() {
            true => v1::BalancerState::Ready,
            false => v1::BalancerState::Stalled,
        }
    };
    v1::Balancing {
        state: state.into(),
        reasons,
        automatic: !operations.manual,
        moves_at_a_time: operations.moves_at_a_time(),
        down_after_ms: operations.down_after_ms(),
        disk_fill_max: operations.disk_fill_max(),
        threshold: operations.threshold,
        split_bytes: operations.split_bytes(),
        split_load: operations.split_load(),
        split_pause_ms: operations.split_pause_ms(),
    }
}

#[cfg(test)]
mod tests;
