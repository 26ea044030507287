//! Advances operations: recorded work on replicas that survives a change of controller.
//!
//! Pure functions of the records decide when moves start, finish or fail, and when an operation
//! ends. Operations are written in one batch with the map, so the next controller sees all
//! progress. The balancer plans the moves; replica reconciliation changes the groups.
//!
//! A move *starts* by recording a joining replica and the voter that it replaces. It is *done* when
//! the map, which follows the group, has the new voter and not the old one. If the replica is
//! abandoned before it votes, the move is retried a few times.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::limits::REPLICAS_MAX;
use coracle_proto::{layout, peer, rings, v1};
use v1::{NodeState, OperationKind, OperationState};

use crate::observed::has_majority;
use crate::obstacle::{self, Obstacle};
use crate::operations_record::{Operations, has_ended, is_active};
use crate::placement::model::Disk;
use crate::record_set::{RecordSet, is_voter};

mod migration;
mod room;
mod start;
mod waiting;

pub(crate) use waiting::is_wait;

/// Maximum active operations in a ring; more get `CONFLICT`. Cluster-wide plans run alone there, and
/// other operations are few.
const ACTIVE_MAX: usize = 4;
/// Additional slots for repairs and decommissions, one per lost or departing node.
const REPAIRS_MAX: usize = 16;
/// Maximum moves, and transfers, per operation, since all operations share one value. The next plan
/// picks up the rest.
pub(crate) const MOVES_MAX: usize = 2_048;
/// Attempts before a move fails.
const ATTEMPTS_MAX: u32 = 3;
/// Concurrent moves to one node. Each sends it a snapshot.
const MOVES_PER_NODE: usize = 2;
/// Maximum replicas of a shard at rest. A move needs one more, and a map with more than
/// [`REPLICAS_MAX`] is rejected entirely.
pub const REPLICAS_AT_REST_MAX: usize = REPLICAS_MAX - 1;
/// Message of work that a repair preempted.
const PREEMPTED: &str = "preempted by a repair of its shard";

/// Observed node state that decides whether a move can proceed.
#[derive(Debug, Clone, Default)]
pub struct Reachability {
    /// Unreachable nodes.
    pub unreachable: BTreeSet<u64>,
    /// Nodes to which no move may start, with the reason.
    pub ineligible: BTreeMap<u64, &'static str>,
    /// Permanently lost nodes.
    pub lost: BTreeSet<u64>,
    /// Shards whose leader only other nodes reach. It keeps leading, but gets no membership
    /// commands.
    pub cut_off: BTreeSet<u64>,
    /// Decommissioning nodes whose checkpoints a running base may still need.
    pub uploading: BTreeSet<u64>,
    /// Replicas that are reported as damaged, absent or stopped.
    pub damaged: BTreeSet<u64>,
    /// Disk usage of each node.
    pub disks: BTreeMap<u64, Disk>,
    /// Bytes that a copy of each shard takes.
    pub bytes: BTreeMap<u64, u64>,
}

impl Reachability {
    /// Returns whether a running move's nodes let it finish. A blocked move uses no resources and
    /// does not count against concurrency limits.
    fn can_proceed(&self, map: &v1::ShardMap, step: &v1::OperationMove) -> bool {
        let shard = map.shards.iter().find(|shard| shard.id == step.shard);
        !self.unreachable.contains(&step.to_node)
            && !self.cut_off.contains(&step.shard)
            && shard.is_some_and(|shard| has_majority(shard, &self.unreachable))
    }

    /// Returns whether a majority works after a move that only removes a voter.
    fn can_spare(&self, shard: &v1::Shard, step: &v1::OperationMove) -> bool {
        let rest = shard.replicas.iter().filter(|it| is_voter(it) && it.id != step.from_replica);
        let is_out = |it: &&v1::Replica| {
            self.unreachable.contains(&it.node) || self.damaged.contains(&it.id)
        };
        let out = rest.clone().filter(is_out).count();
        step.to_node != 0 || out == 0 || 2 * out < rest.count()
    }

    /// Returns whether a node became unreachable only recently. No move to it starts, or it would
    /// get all their snapshots at once on its return.
    fn is_briefly_down(&self, node: u64) -> bool {
        self.unreachable.contains(&node)
            && !self.ineligible.contains_key(&node)
            && !self.lost.contains(&node)
    }
}

/// Parameters of a new operation.
#[derive(Debug, Clone, Default)]
pub struct OperationSpec {
    /// Purpose of the operation.
    pub kind: OperationKind,
    /// The decommissioned or lost node; 0 for none.
    pub node: u64,
    /// The operation that this one reverses; 0 for none.
    pub undoes: u64,
    /// The ring of an automatic balancing.
    pub ring: u64,
    /// Consecutive earlier failures of the same work.
    pub failures: u32,
    /// The moves, in start order.
    pub moves: Vec<v1::PlannedMove>,
    /// Leadership transfers that follow the moves.
    pub transfers: Vec<v1::PlannedTransfer>,
}

/// Returns whether this kind follows a cluster-wide plan. Two such plans would undo each other.
fn is_cluster_wide(kind: OperationKind) -> bool {
    matches!(kind, OperationKind::Rebalance | OperationKind::Balance | OperationKind::Undo)
}

/// Returns the priority, lowest first: repairs, decommissions, then optimizations.
fn priority(kind: OperationKind) -> u8 {
    match kind {
        OperationKind::Repair => 0,
        OperationKind::Decommission => 1,
        _ => 2,
    }
}

/// Returns whether this kind is a repair or a decommission.
fn is_urgent(kind: OperationKind) -> bool {
    priority(kind) < 2
}

/// Returns the active operations in the rings of a new one, without splits and merges.
fn rivals<'a>(records: &'a RecordSet, spec: &OperationSpec) -> Vec<&'a v1::ClusterOperation> {
    let moved = spec.moves.iter().map(|step| step.shard);
    let shards: BTreeSet<u64> = moved.chain(spec.transfers.iter().map(|step| step.shard)).collect();
    let affected = records.map.shards.iter().filter(|shard| shards.contains(&shard.id));
    let mut own = records.rings_on(spec.node);
    own.extend(affected.map(|shard| shard.ring));
    let inside = own.iter().flat_map(|ring| records.active_in(*ring));
    let ids: BTreeSet<u64> = inside.map(|other| other.id).collect();
    let others = records.operations.active().filter(|it| it.split.is_none() && it.merge.is_none());
    others.filter(|other| own.is_empty() || ids.contains(&other.id)).collect()
}

/// Checks the move of a voter between nodes, where 0 is none, by [`layout::check_move`]. With several
/// rings, not even a region that its ring has dropped may get a new voter.
pub fn check_move(map: &v1::ShardMap, shard: u64, from: u64, to: u64) -> Result<(), String> {
    if to != 0 && rings::has_several(map) {
        let (ring, region) = (rings::of_shard(map, shard), layout::region_of(map, to));
        if layout::of(map, ring).iter().all(|it| it.region != region) {
            return Err(format!(
                "n{to} is in region {region:?}, outside ring {} of s{shard}: see coracle ring ls",
                rings::name(map, ring)
            ));
        }
    }
    layout::check_move(map, shard, from, to)
}

/// Checks the limit on active operations. Decommissions never use up the slots of repairs.
pub(crate) fn check_capacity(records: &RecordSet, spec: &OperationSpec) -> Result<(), String> {
    let kind = spec.kind;
    let limit = ACTIVE_MAX + usize::from(is_urgent(kind)) * REPAIRS_MAX;
    let counts =
        |other: &&v1::ClusterOperation| kind != OperationKind::Repair || other.kind() == kind;
    match rivals(records, spec).into_iter().filter(counts).count() < limit {
        true => Ok(()),
        false => Err(format!("{limit} operations are already in progress")),
    }
}

/// Records a new operation; the error is for the requester. Repairs and decommissions preempt
/// pending moves and skip shards with running ones. Other kinds are refused if their shards are
/// busy.
pub fn begin(records: &mut RecordSet, spec: OperationSpec, now_ms: u64) -> Result<u64, String> {
    let active = rivals(records, &spec);
    let other =
        active.iter().find(|other| is_cluster_wide(spec.kind) || is_cluster_wide(other.kind()));
    let is_urgent = is_urgent(spec.kind);
    if let Some(other) = other.filter(|_| !is_urgent) {
        return Err(format!("operation {} is in progress: wait for it, or cancel it", other.id));
    }
    check_capacity(records, &spec)?;
    if is_urgent {
        preempt(&mut records.operations, spec.kind, &spec.moves);
    }
    let operations = &records.operations;
    let mut moves = Vec::new();
    for planned in &spec.moves {
        if is_urgent && operations.blocks_repair(planned.shard) {
            continue;
        }
        if !is_urgent && operations.is_busy(planned.shard) {
            return Err(format!("another operation is already moving s{}", planned.shard));
        }
        moves.push(to_recorded(&records.map, planned)?);
        if moves.len() == MOVES_MAX {
            break;
        }
    }
    if spec.kind == OperationKind::Repair && moves.is_empty() {
        // An empty repair would end and restart endlessly, publishing a new map each time.
        return Err("none of its replicas can be moved yet".to_owned());
    }
    let id = operations.last_id + 1;
    let operations = &mut records.operations;
    operations.last_id = id;
    operations.list.push(v1::ClusterOperation {
        id,
        kind: spec.kind.into(),
        state: OperationState::Running.into(),
        moves_all: moves.len() as u32,
        moves,
        transfers: spec.transfers.into_iter().take(MOVES_MAX).collect(),
        began_ms: now_ms,
        node: spec.node,
        undoes: spec.undoes,
        ring: spec.ring,
        failures: spec.failures,
        ..Default::default()
    });
    Ok(id)
}

/// Cancels pending lower-priority moves of these shards, and merges that are still colocating
/// replicas. A pending split waits on its own. Returns whether anything changed.
pub(crate) fn preempt(
    operations: &mut Operations,
    kind: OperationKind,
    moves: &[v1::PlannedMove],
) -> bool {
    let is_claimed = |shard: u64| moves.iter().any(|planned| planned.shard == shard);
    let mut changed = false;
    for operation in &mut operations.list {
        if !is_active(operation) || priority(operation.kind()) <= priority(kind) {
            continue;
        }
        let gathers = operation.merge.as_ref().is_some_and(|merge| {
            merge.step() <= v1::MergeStep::Gather
                && (is_claimed(merge.left) || is_claimed(merge.right))
        });
        if gathers && !operation.cancelling {
            operation.cancelling = true;
            operation.message = PREEMPTED.to_owned();
            changed = true;
        }
        for step in &mut operation.moves {
            if is_claimed(step.shard) && step.state() == OperationState::Pending {
                step.state = OperationState::Cancelled.into();
                step.message = PREEMPTED.to_owned();
                changed = true;
            }
        }
    }
    changed
}

/// Adds moves to a running repair or decommission. Returns whether anything changed.
pub(crate) fn extend(records: &mut RecordSet, id: u64, moves: &[v1::PlannedMove]) -> bool {
    let kind = records.operations.find(id).map(v1::ClusterOperation::kind).unwrap_or_default();
    let preempted = preempt(&mut records.operations, kind, moves);
    let open = |operation: &v1::ClusterOperation| {
        operation.moves.iter().filter(|step| !has_ended(step.state())).count()
    };
    let open = records.operations.find(id).map_or(0, open);
    let new: Vec<v1::OperationMove> = moves
        .iter()
        .filter(|planned| !records.operations.blocks_repair(planned.shard))
        .filter_map(|planned| to_recorded(&records.map, planned).ok())
        .take(MOVES_MAX.saturating_sub(open))
        .collect();
    let operation = records.operations.list.iter_mut().find(|operation| operation.id == id);
    let Some(operation) = operation.filter(|_| !new.is_empty()) else {
        return preempted;
    };
    // Finished moves are only counted, to bound the record. Failed ones are kept for the final
    // message.
    operation.moves.retain(|step| match step.state() {
        OperationState::Failed => open > 0 && new.iter().all(|retry| retry.shard != step.shard),
        state => !has_ended(state),
    });
    operation.moves_all = operation.moves_done + (operation.moves.len() + new.len()) as u32;
    operation.moves.extend(new);
    obstacle::record(operation, None);
    true
}

/// Converts a planned move to its recorded form, resolving the source replica.
pub(crate) fn to_recorded(
    map: &v1::ShardMap,
    planned: &v1::PlannedMove,
) -> Result<v1::OperationMove, String> {
    let shard = map.shards.iter().find(|shard| shard.id == planned.shard);
    let shard = shard.ok_or_else(|| format!("there is no shard s{}", planned.shard))?;
    let from = match planned.from_node {
        0 => 0,
        node => {
            let voter = shard
                .replicas
                .iter()
                .find(|replica| replica.node == node && replica.role() == v1::ReplicaRole::Voter);
            let voter = voter.ok_or_else(|| format!("no voter of s{} is on n{node}", shard.id))?;
            voter.id
        }
    };
    if planned.from_node == 0 && planned.to_node == 0 {
        return Err(format!("a move of s{} has neither source nor target", shard.id));
    }
    Ok(v1::OperationMove {
        shard: shard.id,
        from_replica: from,
        from_node: planned.from_node,
        to_node: planned.to_node,
        bytes: planned.bytes,
        state: OperationState::Pending.into(),
        ..Default::default()
    })
}

/// Updates operations from the map and starts moves as limits and reachability allow. Returns
/// whether anything changed.
pub fn advance(records: &mut RecordSet, reach: &Reachability, now_ms: u64) -> bool {
    // Fast path: this runs several times a second.
    if records.operations.active().next().is_none() {
        return false;
    }
    let before = (records.operations.clone(), records.ids);
    let mut list = std::mem::take(&mut records.operations.list);
    let mut map_changed = false;
    for operation in list.iter_mut().filter(|operation| is_active(operation)) {
        map_changed |= update_moves(records, operation);
    }
    records.operations.list = list;
    start::start_moves(records, reach);
    let mut list = std::mem::take(&mut records.operations.list);
    for operation in list.iter_mut().filter(|operation| is_active(operation)) {
        end_if_done(records, operation, reach, now_ms);
    }
    records.operations.list = list;
    waiting::explain(records, reach);
    records.operations.prune_history();
    map_changed || before != (records.operations.clone(), records.ids)
}

/// Updates an operation's moves from the map. Returns whether the map changed.
fn update_moves(records: &mut RecordSet, operation: &mut v1::ClusterOperation) -> bool {
    let (cancelling, mut map_changed) = (operation.cancelling, false);
    for step in &mut operation.moves {
        match step.state() {
            OperationState::Pending if cancelling => {
                step.state = OperationState::Cancelled.into();
            }
            OperationState::Running => {
                if cancelling {
                    map_changed |= roll_back(records, step);
                }
                map_changed |= update_move(records, step, cancelling);
            }
            _ => continue,
        }
        if step.state() == OperationState::Done {
            operation.moves_done += 1;
        }
    }
    map_changed
}

/// Rolls a move back: the joining replica leaves and the source stays. If the group has promoted
/// the new replica meanwhile, the map learns that later and keeps it. Returns whether anything
/// changed.
fn roll_back(records: &mut RecordSet, step: &v1::OperationMove) -> bool {
    let RecordSet { map, leaving, .. } = records;
    let Some(shard) = map.shards.iter_mut().find(|shard| shard.id == step.shard) else {
        return false;
    };
    let incoming = |replica: &v1::Replica| replica.id == step.to_replica && replica.joining;
    let withdrawn = shard.replicas.iter().filter(|replica| incoming(replica)).map(|replica| {
        let (shard, replica, node) = (step.shard, replica.id, replica.node);
        peer::LeavingReplica { shard, replica, node, ..Default::default() }
    });
    let before = leaving.len();
    leaving.extend(withdrawn);
    shard.replicas.retain(|replica| !incoming(replica));
    let outgoing = shard.replicas.iter_mut().find(|replica| replica.id == step.from_replica);
    let restored = outgoing.filter(|replica| replica.goes).map(|replica| replica.goes = false);
    leaving.len() > before || restored.is_some()
}

/// Updates one running move. Returns whether the map changed.
fn update_move(records: &mut RecordSet, step: &mut v1::OperationMove, cancelling: bool) -> bool {
    let shard = records.map.shards.iter().find(|shard| shard.id == step.shard);
    let find = |id: u64| shard.and_then(|shard| shard.replicas.iter().find(|r| r.id == id));
    let incoming = find(step.to_replica).filter(|_| step.to_node != 0);
    let outgoing = find(step.from_replica).filter(|_| step.from_replica != 0);
    let is_promoted = step.to_node == 0
        || incoming
            .is_some_and(|incoming| incoming.role() == v1::ReplicaRole::Voter && !incoming.joining);
    let lost = step.to_node != 0 && incoming.is_none();
    let (state, message) = match (is_promoted, outgoing) {
        (true, None) => (OperationState::Done, String::new()),
        _ if cancelling && (lost || step.to_node == 0) => {
            (OperationState::Cancelled, String::new())
        }
        // A sole voter can be removed only after its replacement votes.
        (true, Some(outgoing)) if !outgoing.goes && step.to_node != 0 => {
            let outgoing = outgoing.id;
            let shards = records.map.shards.iter_mut().filter(|shard| shard.id == step.shard);
            let mut replicas = shards.flat_map(|shard| &mut shard.replicas);
            replicas.find(|r| r.id == outgoing).into_iter().for_each(|replica| replica.goes = true);
            return true;
        }
        _ if lost && step.attempts >= ATTEMPTS_MAX => {
            let why =
                format!("n{} did not accept the replica in {ATTEMPTS_MAX} attempts", step.to_node);
            (OperationState::Failed, why)
        }
        _ if lost => {
            step.to_replica = 0;
            let why = format!("n{} did not accept the replica: retrying", step.to_node);
            (OperationState::Pending, why)
        }
        (false, None) if step.from_replica != 0 => {
            roll_back(records, step);
            let why = format!("the voter on n{} was removed outside this move", step.from_node);
            (OperationState::Failed, why)
        }
        _ => return false,
    };
    step.state = state.into();
    step.message = message;
    false
}

/// Ends an operation that has no work left.
fn end_if_done(
    records: &mut RecordSet,
    operation: &mut v1::ClusterOperation,
    reach: &Reachability,
    now_ms: u64,
) {
    // Splits and merges end through their own steps.
    let reshapes = operation.split.is_some() || operation.merge.is_some();
    if reshapes || operation.moves.iter().any(|step| !has_ended(step.state())) {
        return;
    }
    let failed = operation.moves.iter().filter(|step| step.state() == OperationState::Failed);
    let failed: Vec<&str> = failed.map(|step| step.message.as_str()).collect();
    let state = if operation.cancelling {
        OperationState::Cancelled
    } else if operation.kind() == OperationKind::Decommission {
        // Do not wait for a lost node to delete its files: it was just switched off early.
        let is_emptied = match reach.lost.contains(&operation.node) {
            true => !hosts_replicas(&records.map, operation.node),
            false => {
                is_empty(records, operation.node) && !reach.uploading.contains(&operation.node)
            }
        };
        if !is_emptied {
            return;
        }
        let node = records.map.nodes.iter_mut().find(|node| node.id == operation.node);
        if let Some(node) = node.filter(|node| node.state() == NodeState::Decommissioning) {
            node.state = NodeState::Decommissioned.into();
        }
        OperationState::Done
    } else if !failed.is_empty() {
        let text = format!("{} moves failed: {}", failed.len(), failed[0]);
        obstacle::record(operation, Some(Obstacle::other(text)));
        OperationState::Failed
    } else if !operation.transfers.is_empty() {
        return;
    } else {
        OperationState::Done
    };
    operation.transfers.clear();
    operation.state = state.into();
    operation.ended_ms = now_ms;
}

/// Returns whether the map has a replica on a node.
pub(crate) fn hosts_replicas(map: &v1::ShardMap, node: u64) -> bool {
    let mut replicas = map.shards.iter().flat_map(|shard| &shard.replicas);
    replicas.any(|replica| replica.node == node)
}

/// Returns whether a node has no replicas, not even leaving ones.
fn is_empty(records: &RecordSet, node: u64) -> bool {
    !hosts_replicas(&records.map, node)
        && records.leaving.iter().all(|leaving| leaving.node != node)
}

/// Returns the transfers of operations whose moves have all ended.
pub fn due_transfers(records: &RecordSet) -> Vec<v1::PlannedTransfer> {
    let operations = records.operations.active().filter(|operation| {
        operation.state() == OperationState::Running
            && operation.moves.iter().all(|step| has_ended(step.state()))
    });
    operations.flat_map(|operation| operation.transfers.iter().copied()).collect()
}

/// Removes completed or abandoned transfers. Returns whether any operation had them.
pub fn forget_transfers(records: &mut RecordSet, finished: &[v1::PlannedTransfer]) -> bool {
    let before = records.operations.clone();
    for operation in &mut records.operations.list {
        operation.transfers.retain(|transfer| !finished.contains(transfer));
    }
    before != records.operations
}

/// Returns the moves that undo an operation, in reverse order.
pub fn reversed(operation: &v1::ClusterOperation) -> OperationSpec {
    let done = operation.moves.iter().filter(|step| step.state() == OperationState::Done);
    let moves = done.rev().map(|step| v1::PlannedMove {
        shard: step.shard,
        from_node: step.to_node,
        to_node: step.from_node,
        bytes: step.bytes,
    });
    OperationSpec {
        kind: OperationKind::Undo,
        undoes: operation.id,
        moves: moves.collect(),
        ..OperationSpec::default()
    }
}

#[cfg(test)]
mod tests;
