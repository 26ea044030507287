//! Applies the start, steps and end of splits and merges to the records, each in one write with the
//! map.
//!
//! Every change has a [`Precondition`], which fails if another controller was faster.

use coracle_proto::{peer, rings, v1};
use v1::{MergeStep, OperationKind, OperationState, SplitStep};

use super::merge_step::{are_colocated, are_neighbours, is_committed};
use super::reshape::{
    ATTEMPTS_MAX, PREPARE_MAX_MS, Precondition, ReshapeChange, attempt_id, find, has_open_moves,
    is_changing, is_inside, must_pace,
};
use super::{operations, shard_count};
use crate::operations_record::has_ended;
use crate::record_set::{RecordSet, is_voter};

/// Maximum active splits and merges in a ring. Each probes all its replicas several times a second.
const RESHAPES_MAX: usize = 16;

/// Applies a change. Returns false if another controller made it obsolete.
pub fn apply_change(
    records: &mut RecordSet,
    id: u64,
    (expected, change): (Precondition, &ReshapeChange),
    now_ms: u64,
) -> bool {
    // If several operations were ready at once, only one starts.
    let waits = |op: &v1::ClusterOperation| must_pace(records, op, now_ms);
    let begins = matches!(change, ReshapeChange::PlanSplit { .. } | ReshapeChange::Freeze { .. });
    if begins && records.operations.find(id).is_some_and(waits) {
        return false;
    }
    let mut list = std::mem::take(&mut records.operations.list);
    let operation = list
        .iter_mut()
        .find(|op| op.id == id && !has_ended(op.state()) && Precondition::of(op) == expected);
    let applied = operation.is_some_and(|operation| apply_one(records, operation, change, now_ms));
    records.operations.list = list;
    applied
}

fn apply_one(
    records: &mut RecordSet,
    operation: &mut v1::ClusterOperation,
    change: &ReshapeChange,
    now_ms: u64,
) -> bool {
    match change {
        ReshapeChange::End { state, message } => {
            finish(operation, *state, message.clone(), now_ms);
            return true;
        }
        ReshapeChange::GiveUp { why } => {
            if operation.cancelling || is_committed(operation) {
                return false;
            }
            (operation.cancelling, operation.message) = (true, why.clone());
            return true;
        }
        // An operator may have cancelled since the decision.
        ReshapeChange::Absorb { .. } if operation.cancelling => return false,
        _ => {}
    }
    match (&operation.split, &operation.merge) {
        (Some(_), _) => apply_split(records, operation, change, now_ms),
        (None, Some(_)) => apply_merge(records, operation, change, now_ms),
        (None, None) => false,
    }
}

fn finish(
    operation: &mut v1::ClusterOperation,
    state: OperationState,
    message: String,
    now_ms: u64,
) {
    operation.state = state.into();
    operation.ended_ms = now_ms;
    operation.message = message;
}

/// Handles a failed attempt: the operation retries, fails, or ends as cancelled if that was
/// requested.
fn retry_or_end(operation: &mut v1::ClusterOperation, attempts: u32, why: String, now_ms: u64) {
    if operation.cancelling {
        finish(operation, OperationState::Cancelled, operation.message.clone(), now_ms);
    } else if attempts >= ATTEMPTS_MAX {
        finish(operation, OperationState::Failed, why, now_ms);
    } else {
        operation.message = why;
    }
}

fn apply_split(
    records: &mut RecordSet,
    operation: &mut v1::ClusterOperation,
    change: &ReshapeChange,
    now_ms: u64,
) -> bool {
    let Some(split) = &mut operation.split else { return false };
    let Some(index) = records.map.shards.iter().position(|shard| shard.id == split.shard) else {
        return false;
    };
    let shard = &records.map.shards[index];
    match (change, split.step()) {
        (
            ReshapeChange::PlanSplit { left_behind: stranded },
            SplitStep::Plan | SplitStep::Unspecified,
        ) => {
            if is_changing(records, shard, stranded) || !is_inside(shard, split.at) {
                return false;
            }
            (split.epoch, split.child) = (shard.epoch, records.ids.next_shard);
            split.replicas.clear();
            for parent in &shard.replicas {
                split.replicas.push(v1::Replica {
                    id: records.ids.next_replica,
                    node: parent.node,
                    role: parent.role,
                    replaces: parent.id,
                    ..Default::default()
                });
                records.ids.next_replica += 1;
            }
            records.ids.next_shard += 1;
            split.set_step(SplitStep::Split);
            operation.message.clear();
        }
        (ReshapeChange::Split { epoch, child_epoch, leader }, SplitStep::Split) => {
            let child = v1::Shard {
                id: split.child,
                ring: shard.ring,
                start: split.at,
                end: shard.end,
                epoch: *child_epoch,
                replicas: split.replicas.clone(),
                // A hint with term 0, so any real observation overrides it.
                leader_node: leader.unwrap_or(0),
                ..Default::default()
            };
            split.set_step(SplitStep::Done);
            if !split.automatic {
                shard_count::note_split(records, child.ring);
            }
            let shards = &mut records.map.shards;
            (shards[index].end, shards[index].epoch) = (split.at, *epoch);
            shards.insert(index + 1, child);
            shards[index + 1].replicas.iter_mut().for_each(|replica| replica.replaces = 0);
            finish(operation, OperationState::Done, String::new(), now_ms);
        }
        (ReshapeChange::SplitAgain { epoch }, SplitStep::Split) => {
            if operation.cancelling {
                // This operation raised the epoch. In the other case membership changed, and the
                // map must learn that first.
                let shard = &mut records.map.shards[index];
                shard.epoch = shard.epoch.max(*epoch);
            }
            split.set_step(SplitStep::Plan);
            split.attempts += 1;
            let attempts = split.attempts;
            retry_or_end(
                operation,
                attempts,
                "the shard's members have changed".to_owned(),
                now_ms,
            );
        }
        _ => return false,
    }
    true
}

fn apply_merge(
    records: &mut RecordSet,
    operation: &mut v1::ClusterOperation,
    change: &ReshapeChange,
    now_ms: u64,
) -> bool {
    let merge_id = attempt_id(operation);
    let Some(merge) = &mut operation.merge else { return false };
    let index_of =
        |records: &RecordSet, id: u64| records.map.shards.iter().position(|shard| shard.id == id);
    let (left, right) = (index_of(records, merge.left), index_of(records, merge.right));
    let Some(left) = left else { return false };
    match (change, merge.step(), right) {
        (ReshapeChange::Gather { moves, withdraw }, MergeStep::Gather, Some(_)) => {
            return apply_gather(records, operation, moves, withdraw);
        }
        (ReshapeChange::Prepare, MergeStep::Gather, Some(right)) => {
            let shards = &records.map.shards;
            // A read replica may have left since the decision.
            if !are_colocated(&shards[left], &shards[right]) {
                return false;
            }
            (merge.left_epoch, merge.right_epoch) = (shards[left].epoch, shards[right].epoch);
            merge.set_step(MergeStep::Prepare);
            // The deadline is recorded so that a new controller enforces it too, as in the next
            // step.
            merge.freeze_until_ms = now_ms + PREPARE_MAX_MS;
            operation.message.clear();
        }
        (ReshapeChange::Freeze { for_ms }, MergeStep::Prepare, Some(_)) => {
            (merge.freeze_until_ms, operation.message) = (now_ms + for_ms, String::new());
            merge.set_step(MergeStep::Freeze);
        }
        (ReshapeChange::Absorb { frozen_at, epoch }, MergeStep::Freeze, Some(right)) => {
            let absorbed = v1::Shard { epoch: *epoch, ..records.map.shards[right].clone() };
            (merge.frozen_at, merge.taken) = (*frozen_at, Some(absorbed));
            merge.set_step(MergeStep::Absorb);
        }
        (ReshapeChange::Taken { epoch }, MergeStep::Absorb, Some(right)) => {
            let end = records.map.shards[right].end;
            let shards = &mut records.map.shards;
            (shards[left].end, shards[left].epoch) = (end, *epoch);
            shards.remove(right);
            merge.left_epoch = *epoch;
            merge.set_step(MergeStep::Flush);
        }
        (ReshapeChange::Flushed, MergeStep::Flush, _) => {
            mark_absorbed_leaving(records, merge, merge_id);
            merge.set_step(MergeStep::End);
        }
        (ReshapeChange::Ended { epoch }, MergeStep::End, _) => {
            records.map.shards[left].epoch = *epoch;
            merge.set_step(MergeStep::Done);
            if !merge.automatic {
                shard_count::note_merge(records, records.map.shards[left].ring);
            }
            finish(operation, OperationState::Done, String::new(), now_ms);
        }
        (ReshapeChange::Cancel { why }, MergeStep::Prepare | MergeStep::Freeze, Some(_)) => {
            merge.set_step(MergeStep::Cancel);
            operation.message = why.clone();
        }
        (
            ReshapeChange::Back { left: left_epoch, right: right_epoch },
            MergeStep::Cancel,
            Some(right),
        ) => {
            let shards = &mut records.map.shards;
            shards[left].epoch = shards[left].epoch.max(*left_epoch);
            shards[right].epoch = shards[right].epoch.max(*right_epoch);
            merge.set_step(MergeStep::Gather);
            merge.freeze_until_ms = now_ms;
            merge.attempts += 1;
            let (attempts, why) = (merge.attempts, operation.message.clone());
            retry_or_end(operation, attempts, why, now_ms);
        }
        _ => return false,
    }
    true
}

/// Records the replicas of the absorbed shard as leaving.
fn mark_absorbed_leaving(records: &mut RecordSet, merge: &v1::ShardMerge, merge_id: u64) {
    let absorbed = merge.taken.clone().unwrap_or_default();
    records.leaving.extend(absorbed.replicas.iter().map(|replica| peer::LeavingReplica {
        shard: absorbed.id,
        replica: replica.id,
        node: replica.node,
        taken_by: merge.left,
        merge: merge_id,
    }));
}

/// Exchanges the targets of moves, so that voters stay in their regions where they can.
fn paired_by_region(map: &v1::ShardMap, moves: &[(u64, u64)]) -> Vec<(u64, u64)> {
    let region = |node: u64| coracle_proto::layout::region_of(map, node);
    let mut moves = moves.to_vec();
    for at in 0..moves.len() {
        let (from, to) = moves[at];
        let is_near = |other: &usize| region(moves[*other].1) == region(from);
        let near = (at..moves.len()).find(is_near);
        if let Some(other) = near.filter(|_| !region(from).is_empty()) {
            moves[at].1 = std::mem::replace(&mut moves[other].1, to);
        }
    }
    moves
}

fn apply_gather(
    records: &mut RecordSet,
    operation: &mut v1::ClusterOperation,
    moves: &[(u64, u64)],
    withdraw: &[(u64, u64, u64)],
) -> bool {
    if has_open_moves(operation) {
        return false;
    }
    let right = operation.merge.as_ref().map_or(0, |merge| merge.right);
    let mut changed = false;
    for (from_node, to_node) in paired_by_region(&records.map, moves) {
        let planned = v1::PlannedMove { shard: right, from_node, to_node, bytes: 0 };
        let Ok(step) = operations::to_recorded(&records.map, &planned) else { continue };
        operation.moves.push(step);
        operation.moves_all += 1;
        changed = true;
    }
    for (shard, replica, node) in withdraw.iter().copied() {
        let found = records.map.shards.iter_mut().find(|found| found.id == shard);
        let Some(found) = found else { continue };
        let before = found.replicas.len();
        found.replicas.retain(|found| found.id != replica || is_voter(found));
        if found.replicas.len() < before {
            let withdrawn = peer::LeavingReplica { shard, replica, node, ..Default::default() };
            records.leaving.push(withdrawn);
            changed = true;
        }
    }
    changed
}

/// Parameters of a new split.
#[derive(Debug, Clone, Copy, Default)]
pub struct SplitSpec {
    /// The shard to split.
    pub shard: u64,
    /// The split position, where the child's arc starts.
    pub at: u64,
    /// The criterion that chose the position.
    pub by: v1::SplitBy,
    /// Whether the controller started the split on its own.
    pub automatic: bool,
    /// The operation that this one reverses; 0 for none.
    pub undoes: u64,
}

/// Records a new split.
pub fn begin_split(records: &mut RecordSet, spec: SplitSpec, now_ms: u64) -> Result<u64, String> {
    check_can_reshape(records, &[spec.shard])?;
    let shard = find(records, spec.shard);
    let shard = shard.ok_or_else(|| format!("there is no shard s{}", spec.shard))?;
    if !is_inside(shard, spec.at) {
        return Err(format!("{:016x} is not inside the arc of s{}", spec.at, spec.shard));
    }
    // Count active splits too: once a group has split, the map must accept the child.
    let pending = records.operations.active_splits().count();
    if records.map.shards.len() + pending > coracle_proto::limits::SHARDS_MAX {
        let limit = coracle_proto::limits::SHARDS_MAX;
        return Err(format!("a cluster has at most {limit} shards"));
    }
    let split = v1::ShardSplit {
        shard: spec.shard,
        at: spec.at,
        step: SplitStep::Plan.into(),
        by: spec.by.into(),
        automatic: spec.automatic,
        ..Default::default()
    };
    Ok(begin(records, OperationKind::Split, now_ms, |operation| {
        (operation.split, operation.undoes) = (Some(split), spec.undoes);
    }))
}

/// Records a new merge.
pub fn begin_merge(
    records: &mut RecordSet,
    (left, right): (u64, u64),
    undoes: u64,
    now_ms: u64,
) -> Result<u64, String> {
    check_can_reshape(records, &[left, right])?;
    let boundary = check_merge(records, (left, right))?;
    let step = MergeStep::Gather.into();
    let merge = v1::ShardMerge { left, right, step, boundary, ..Default::default() };
    Ok(begin(records, OperationKind::Merge, now_ms, |operation| {
        (operation.merge, operation.undoes) = (Some(merge), undoes);
    }))
}

/// Records whether a merge was started automatically.
pub fn set_automatic(records: &mut RecordSet, id: u64, automatic: bool) -> u64 {
    let started = records.operations.list.iter_mut().find(|op| op.id == id);
    if let Some(merge) = started.and_then(|started| started.merge.as_mut()) {
        merge.automatic = automatic;
    }
    id
}

/// Returns the boundary between two adjacent shards. The error is for the requester.
pub fn check_merge(records: &RecordSet, (left, right): (u64, u64)) -> Result<u64, String> {
    let shard = |id: u64| find(records, id).ok_or_else(|| format!("there is no shard s{id}"));
    let (left, right) = (shard(left)?, shard(right)?);
    let name = |shard: &v1::Shard| rings::name(&records.map, shard.ring);
    match are_neighbours(left, right) {
        true => Ok(right.start),
        false if left.ring != right.ring => Err(format!(
            "s{} is in ring {}, and s{} in ring {}: only shards of one ring merge",
            left.id,
            name(left),
            right.id,
            name(right)
        )),
        false => Err(format!(
            "s{} does not begin where s{} ends: only a shard and its right neighbour merge",
            right.id, left.id
        )),
    }
}

/// Refuses the meta group, a busy shard, and more than `RESHAPES_MAX` splits and merges at once.
pub fn check_can_reshape(records: &RecordSet, shards: &[u64]) -> Result<(), String> {
    for shard in shards {
        if *shard == 0 {
            return Err("the meta group has no arc".to_owned());
        }
        if records.operations.is_busy(*shard) {
            return Err(format!("another operation is in progress on s{shard}"));
        }
    }
    let reshapes = |op: &&v1::ClusterOperation| op.split.is_some() || op.merge.is_some();
    let ring = rings::of_shard(&records.map, shards.first().copied().unwrap_or(0));
    match records.active_in(ring).into_iter().filter(reshapes).count() < RESHAPES_MAX {
        true => Ok(()),
        false => Err(format!("{RESHAPES_MAX} splits and merges are already in progress")),
    }
}

fn begin(
    records: &mut RecordSet,
    kind: OperationKind,
    now_ms: u64,
    init: impl FnOnce(&mut v1::ClusterOperation),
) -> u64 {
    let id = records.operations.last_id + 1;
    let (kind, state) = (kind.into(), OperationState::Running.into());
    let mut operation =
        v1::ClusterOperation { id, kind, state, began_ms: now_ms, ..Default::default() };
    init(&mut operation);
    records.operations.last_id = id;
    records.operations.list.push(operation);
    id
}

/// Starts the merge that undoes a split, or the split that undoes a merge.
pub fn begin_undo(
    records: &mut RecordSet,
    done: &v1::ClusterOperation,
    now_ms: u64,
) -> Result<u64, String> {
    if done.state() != OperationState::Done {
        return Err(format!("operation {} changed nothing", done.id));
    }
    if let Some(split) = &done.split {
        let pair = (split.shard, split.child);
        let started = begin_merge(records, pair, done.id, now_ms)?;
        return Ok(set_automatic(records, started, split.automatic));
    }
    let merge = done.merge.as_ref().ok_or("it was neither a split nor a merge")?;
    let spec = SplitSpec {
        shard: merge.left,
        at: merge.boundary,
        automatic: merge.automatic,
        undoes: done.id,
        ..SplitSpec::default()
    };
    begin_split(records, spec, now_ms)
}
