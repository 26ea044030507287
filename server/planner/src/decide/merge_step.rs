//! Decides each step of a merge, and when the right shard's replicas can be destroyed.
//!
//! All functions are pure.
//!
//! [`MERGE_BYTES_MAX`] limits the right shard's size, because both shards are unavailable while it
//! is copied.

use std::collections::BTreeSet;

use coracle_proto::limits::MERGE_BYTES_MAX;
use coracle_proto::{peer, v1};
use peer::ReshapeStep;
use v1::{MergeStep, OperationState};

use super::reshape::{
    ATTEMPTS_MAX, Action, BACKOFF_MS, FREEZE_MAX_MS, FREEZE_ROUND_TRIPS, GATHER_MAX_MS, LAG_MAX,
    PACING_MESSAGE, ReshapeChange, ReshapeFacts, attempt_id, cancelled, command, failed, find,
    has_open_moves, is_changing, is_paused, must_pace, wait,
};
use crate::record_set::{RecordSet, is_voter};

/// Failpoints between recording a freeze and the decision, plus a margin. Their pauses extend the
/// freeze deadline.
const FREEZE_FAILPOINTS: u64 = 6;

/// Decides the next action.
pub fn next(
    records: &RecordSet,
    operation: &v1::ClusterOperation,
    merge: &v1::ShardMerge,
    facts: &ReshapeFacts,
) -> Action {
    let (left, right) = (find(records, merge.left), find(records, merge.right));
    match (merge.step(), left, right) {
        (MergeStep::Absorb, Some(left), Some(_)) => absorb(operation, merge, left, facts),
        (MergeStep::Flush, Some(left), _) => flush(operation, left, facts),
        (MergeStep::End, Some(left), _) => end(operation, merge, left, facts),
        (MergeStep::Cancel, Some(_), Some(_)) => roll_back(operation, merge, facts),
        (MergeStep::Freeze, Some(left), Some(right)) => {
            freeze(operation, merge, (left, right), facts)
        }
        (MergeStep::Prepare, Some(left), Some(right)) => {
            prepare(records, operation, merge, (left, right), facts)
        }
        (_, Some(left), Some(right)) => gather(records, operation, merge, (left, right), facts),
        _ => failed("one of the two shards no longer exists"),
    }
}

/// Returns whether both are data shards of one ring, and `right` starts where `left` ends.
pub(crate) fn are_neighbours(left: &v1::Shard, right: &v1::Shard) -> bool {
    let is_pair = left.id != 0 && right.id != 0 && left.id != right.id && left.ring == right.ring;
    is_pair && left.end != 0 && left.end == right.start
}

/// Returns the nodes of either shard that are in `among`.
fn nodes_in<'a>(
    (left, right): (&'a v1::Shard, &'a v1::Shard),
    among: &'a BTreeSet<u64>,
) -> impl Iterator<Item = u64> + 'a {
    let replicas = left.replicas.iter().chain(&right.replicas);
    replicas.map(|replica| replica.node).filter(|node| among.contains(node))
}

/// Describes a lost replica of either shard. It cannot be repaired during the merge.
fn lost_replica((left, right): (&v1::Shard, &v1::Shard), facts: &ReshapeFacts) -> Option<String> {
    let mut replicas =
        [left, right].into_iter().flat_map(|it| it.replicas.iter().map(|replica| (it.id, replica)));
    let (shard, lost) = replicas.find(|(_, replica)| facts.is_replica_lost(replica))?;
    Some(format!("n{} has lost its replica of s{shard}", lost.node))
}

/// Describes a node that may lack space for the right shard. After the commit, both shards are
/// unavailable until a majority has absorbed it.
fn without_space(pair: (&v1::Shard, &v1::Shard), facts: &ReshapeFacts) -> Option<String> {
    let node = nodes_in(pair, &facts.full).next()?;
    Some(format!(
        "the disk of n{node} is under its reserve: a merge copies one of the shards there"
    ))
}

fn gather(
    records: &RecordSet,
    operation: &v1::ClusterOperation,
    merge: &v1::ShardMerge,
    (left, right): (&v1::Shard, &v1::Shard),
    facts: &ReshapeFacts,
) -> Action {
    let pair = (left, right);
    if has_open_moves(operation) {
        return wait("moving replicas to the same nodes");
    }
    if operation.cancelling {
        return cancelled();
    }
    if !are_neighbours(left, right) {
        return failed("the shards are no longer adjacent");
    }
    if let Some(why) = too_large(right, facts) {
        return failed(why);
    }
    let mut steps = operation.moves.iter();
    if let Some(step) = steps.find(|step| step.state() == OperationState::Failed) {
        return failed(step.message.clone());
    }
    if let Some(node) = nodes_in(pair, &facts.lost).next() {
        return failed(format!("n{node} is lost: its replicas must be replaced first"));
    }
    if let Some(why) = lost_replica(pair, facts) {
        return failed(format!("{why}: it must be replaced first"));
    }
    if let Some(why) = without_space(pair, facts) {
        return failed(why);
    }
    if let Some(node) = nodes_in(pair, &facts.unreachable).next() {
        return wait(format!("n{node} does not answer"));
    }
    if is_paused(operation) {
        return wait("paused");
    }
    if either_is_changing(records, pair, facts) {
        let since = operation.began_ms.max(merge.freeze_until_ms);
        return match facts.now_ms >= since.saturating_add(GATHER_MAX_MS) {
            true => failed("the shards' replicas kept changing for an hour"),
            false => wait("waiting for the shards' replica moves to finish"),
        };
    }
    let (moves, withdraw) = (colocation_moves(left, right), unpaired_learners(left, right));
    if !moves.is_empty() || !withdraw.is_empty() {
        return Action::Record(ReshapeChange::Gather { moves, withdraw });
    }
    let pause = match merge.attempts {
        0 => 0,
        attempts => BACKOFF_MS << attempts.min(ATTEMPTS_MAX),
    };
    match facts.now_ms >= merge.freeze_until_ms.saturating_add(pause) {
        true => Action::Record(ReshapeChange::Prepare),
        false => Action::Wait(operation.message.clone()),
    }
}

fn either_is_changing(
    records: &RecordSet,
    (left, right): (&v1::Shard, &v1::Shard),
    facts: &ReshapeFacts,
) -> bool {
    [left, right].into_iter().any(|shard| is_changing(records, shard, &facts.stranded))
}

/// Returns the (from, to) nodes that colocate the right shard's voters with the left's; 0 means
/// none.
pub fn colocation_moves(left: &v1::Shard, right: &v1::Shard) -> Vec<(u64, u64)> {
    let voter_nodes = |shard: &v1::Shard| -> BTreeSet<u64> {
        shard.replicas.iter().filter(|replica| is_voter(replica)).map(|r| r.node).collect()
    };
    let (left, right) = (voter_nodes(left), voter_nodes(right));
    let mut from = right.difference(&left).copied();
    let mut to = left.difference(&right).copied();
    let mut moves = Vec::new();
    loop {
        match (from.next(), to.next()) {
            (None, None) => return moves,
            (from, to) => moves.push((from.unwrap_or(0), to.unwrap_or(0))),
        }
    }
}

/// Returns (shard, replica, node) of read replicas on nodes without the other shard. They are
/// re-added after the merge.
fn unpaired_learners(left: &v1::Shard, right: &v1::Shard) -> Vec<(u64, u64, u64)> {
    let unmatched = |shard: &v1::Shard, other: &v1::Shard| -> Vec<(u64, u64, u64)> {
        let unmatched = shard.replicas.iter().filter(|replica| {
            !is_voter(replica) && other.replicas.iter().all(|o| o.node != replica.node)
        });
        unmatched.map(|replica| (shard.id, replica.id, replica.node)).collect()
    };
    [unmatched(left, right), unmatched(right, left)].concat()
}

/// Returns whether both shards have their voters, and their read replicas, on the same nodes.
pub(crate) fn are_colocated(left: &v1::Shard, right: &v1::Shard) -> bool {
    colocation_moves(left, right).is_empty() && unpaired_learners(left, right).is_empty()
}

fn prepare(
    records: &RecordSet,
    operation: &v1::ClusterOperation,
    merge: &v1::ShardMerge,
    (left, right): (&v1::Shard, &v1::Shard),
    facts: &ReshapeFacts,
) -> Action {
    let pair = (left, right);
    let cancel = |why: String| Action::Record(ReshapeChange::Cancel { why });
    if operation.cancelling {
        return cancel(operation.message.clone());
    }
    if let Some(node) = nodes_in(pair, &facts.unreachable).chain(nodes_in(pair, &facts.lost)).next()
    {
        return cancel(format!("n{node} does not answer"));
    }
    if let Some(why) = lost_replica(pair, facts).or_else(|| without_space(pair, facts)) {
        return cancel(why);
    }
    if facts.now_ms >= merge.freeze_until_ms {
        return cancel(format!("shards not ready within ten minutes: {}", operation.message));
    }
    for (shard, epoch, absorbs) in
        [(left, merge.left_epoch, true), (right, merge.right_epoch, false)]
    {
        let Some(group) = facts.shard(shard.id) else {
            return wait(format!("s{} does not answer", shard.id));
        };
        if group.epoch > epoch {
            return cancel(format!("the members of s{} have changed", shard.id));
        }
        if group.merging != attempt_id(operation) {
            let other = if absorbs { merge.right } else { merge.left };
            let command = command(operation, shard.id, ReshapeStep::Prepare, epoch);
            // The group checks these against its membership while the merge can still be cancelled.
            let to_pair =
                |replica: &v1::Replica| peer::ReplicaPair { replica: replica.id, other: 0 };
            let replicas = shard.replicas.iter().map(to_pair).collect();
            return Action::Send(Box::new(peer::Reshape { other, absorbs, replicas, ..command }));
        }
    }
    for shard in [left, right] {
        if let Some(why) = why_not_ready(shard, facts) {
            return wait(why);
        }
    }
    if let Some(why) = too_large(right, facts) {
        return cancel(why);
    }
    match () {
        () if is_paused(operation) => wait("paused"),
        () if must_pace(records, operation, facts.now_ms) => wait(PACING_MESSAGE),
        () => Action::Record(ReshapeChange::Freeze {
            for_ms: FREEZE_MAX_MS
                + FREEZE_ROUND_TRIPS * facts.round_trip_ms
                + FREEZE_FAILPOINTS * facts.failpoint_ms,
        }),
    }
}

/// Returns why a shard cannot freeze or absorb yet. A replica's report on out-of-range keys counts
/// only at the current epoch; an older one may predate a split.
fn why_not_ready(shard: &v1::Shard, facts: &ReshapeFacts) -> Option<String> {
    let group = facts.shard(shard.id)?;
    let caught_up = |it: &v1::GroupStatus| {
        it.epoch == group.epoch && it.applied_index + LAG_MAX >= group.applied_index
    };
    let all = |check: &dyn Fn(&v1::GroupStatus) -> bool| {
        shard.replicas.iter().all(|replica| facts.status(replica).is_some_and(check))
    };
    if !all(&caught_up) {
        return Some(format!("replicas of s{} are behind", shard.id));
    }
    let clean = |it: &v1::GroupStatus| it.foreign_free > 0;
    let why = || format!("s{} drops out-of-range keys left by earlier splits", shard.id);
    (!all(&clean)).then(why)
}

/// Returns why a shard is too large to absorb, once its leader reports a size without out-of-range
/// keys.
fn too_large(right: &v1::Shard, facts: &ReshapeFacts) -> Option<String> {
    let leader = facts.leader_status(right.id).filter(|leader| leader.foreign_free > 0)?;
    check_size(right.id, leader.state_bytes).err()
}

/// Checks that a shard is small enough to absorb. The error is for the requester.
pub fn check_size(right: u64, bytes: u64) -> Result<(), String> {
    if bytes <= MERGE_BYTES_MAX {
        return Ok(());
    }
    Err(format!(
        "s{right} holds {} MiB, but a merge absorbs at most {} MiB, because both shards are \
         unavailable meanwhile. Split it, and merge its parts one after the other",
        bytes >> 20,
        MERGE_BYTES_MAX >> 20
    ))
}

fn freeze(
    operation: &v1::ClusterOperation,
    merge: &v1::ShardMerge,
    (left, right): (&v1::Shard, &v1::Shard),
    facts: &ReshapeFacts,
) -> Action {
    let frozen = |replica: &v1::Replica| {
        facts.status(replica).filter(|status| status.frozen_for == attempt_id(operation))
    };
    let all: Vec<Option<&v1::GroupStatus>> = right.replicas.iter().map(frozen).collect();
    if operation.cancelling || facts.now_ms >= merge.freeze_until_ms {
        let why = match operation.cancelling {
            true => operation.message.clone(),
            false => format!("s{} was not frozen everywhere within half a second", right.id),
        };
        return Action::Record(ReshapeChange::Cancel { why });
    }
    let is_past =
        |shard: &v1::Shard, epoch| facts.shard(shard.id).is_some_and(|it| it.epoch > epoch);
    // A freeze keeps the epoch, so a higher epoch means that this attempt was ended.
    if is_past(left, merge.left_epoch) || is_past(right, merge.right_epoch) {
        return Action::Record(ReshapeChange::Cancel {
            why: "ended by another controller".to_owned(),
        });
    }
    if let Some(first) = all.iter().flatten().next() {
        return match all.iter().all(Option::is_some) {
            true => {
                let (frozen_at, epoch) = (first.frozen_at, first.epoch);
                Action::Record(ReshapeChange::Absorb { frozen_at, epoch })
            }
            false => Action::Poll,
        };
    }
    let command = command(operation, right.id, ReshapeStep::Freeze, merge.right_epoch);
    Action::Send(Box::new(command))
}

fn absorb(
    operation: &v1::ClusterOperation,
    merge: &v1::ShardMerge,
    left: &v1::Shard,
    facts: &ReshapeFacts,
) -> Action {
    let Some(absorbed) = &merge.taken else { return wait("the right shard is not recorded") };
    let Some(group) = facts.shard(left.id) else {
        return wait(format!("s{} does not answer", left.id));
    };
    if group.absorbed == attempt_id(operation)
        || (group.epoch > merge.left_epoch && group.end == absorbed.end)
    {
        return Action::Record(ReshapeChange::Taken { epoch: group.epoch });
    }
    if let Some((from, to)) = needed_transfer(attempt_id(operation), (left, absorbed), facts) {
        return Action::Transfer { shard: left.id, from, to };
    }
    let pair = |replica: &v1::Replica| {
        let other = absorbed.replicas.iter().find(|other| other.node == replica.node)?;
        Some(peer::ReplicaPair { replica: replica.id, other: other.id })
    };
    let command = peer::Reshape {
        other: absorbed.id,
        replicas: left.replicas.iter().filter_map(pair).collect(),
        descriptor: prost::Message::encode_to_vec(absorbed).into(),
        frozen_at: merge.frozen_at,
        ..command(operation, left.id, ReshapeStep::Absorb, merge.left_epoch)
    };
    Action::Send(Box::new(command))
}

/// Returns a leadership transfer if the left leader's local replica of the right shard is not
/// frozen or is unusable. The merge is committed, so another voter must absorb it.
fn needed_transfer(
    merge: u64,
    (left, absorbed): (&v1::Shard, &v1::Shard),
    facts: &ReshapeFacts,
) -> Option<(u64, u64)> {
    let from = facts.leader(left.id)?;
    let frozen = |node: u64| {
        let right = absorbed.replicas.iter().find(|replica| replica.node == node);
        right.and_then(|right| facts.status(right)).map(|right| right.frozen_for == merge)
    };
    if frozen(from) != Some(false) && facts.refused_by != Some(from) {
        return None;
    }
    let is_running = |voter: &&v1::Replica| {
        !facts.unreachable.contains(&voter.node)
            && facts.status(voter).is_some()
            && !facts.is_replica_lost(voter)
    };
    let voters = left.replicas.iter().filter(|replica| is_voter(replica)).filter(is_running);
    let mut others = voters.map(|voter| voter.node).filter(|node| *node != from);
    others.find(|node| frozen(*node) == Some(true)).map(|to| (from, to))
}

fn flush(operation: &v1::ClusterOperation, left: &v1::Shard, facts: &ReshapeFacts) -> Action {
    let merge = attempt_id(operation);
    let durable = |replica: &v1::Replica| {
        facts.status(replica).is_some_and(|it| it.absorbed == merge && it.absorbed_durable)
    };
    let voters: Vec<&v1::Replica> = left.replicas.iter().filter(|it| is_voter(it)).collect();
    let flushed = voters.iter().filter(|voter| durable(voter)).count();
    // Lost or damaged replicas are rebuilt from the others, so only those need the data.
    let can_skip = |replica: &v1::Replica| {
        // A replica on a full disk may never flush, and cannot be moved away until the merge ends.
        let is_out = facts.lost.contains(&replica.node) || facts.full.contains(&replica.node);
        2 * flushed > voters.len() && (is_out || facts.is_replica_lost(replica))
    };
    match left.replicas.iter().find(|replica| !durable(replica) && !can_skip(replica)) {
        Some(replica) => wait(format!("merged data is not yet durable on n{}", replica.node)),
        None => Action::Record(ReshapeChange::Flushed),
    }
}

/// Returns the absorbing shard's replica on the same node, which may still need a leaving replica's
/// files.
pub fn needed_by<'a>(
    records: &'a RecordSet,
    leaving: &peer::LeavingReplica,
) -> Option<&'a v1::Replica> {
    let shard = find(records, leaving.taken_by).filter(|_| leaving.taken_by != 0)?;
    shard.replicas.iter().find(|replica| replica.node == leaving.node)
}

/// Returns whether the absorbing replica has flushed this merge or a later one, and so no longer
/// needs the files.
pub fn has_absorbed(leaving: &peer::LeavingReplica, status: &v1::GroupStatus) -> bool {
    status.absorbed >= leaving.merge && status.absorbed_durable
}

/// Returns whether a merge is committed and can only roll forward.
pub fn is_committed(operation: &v1::ClusterOperation) -> bool {
    use MergeStep::{Absorb, Done, End, Flush};
    let merge = operation.merge.as_ref();
    merge.is_some_and(|merge| matches!(merge.step(), Absorb | Flush | End | Done))
}

fn end(
    operation: &v1::ClusterOperation,
    merge: &v1::ShardMerge,
    left: &v1::Shard,
    facts: &ReshapeFacts,
) -> Action {
    match facts.shard(left.id) {
        None => wait(format!("s{} does not answer", left.id)),
        Some(group) if group.epoch > merge.left_epoch && group.merging != attempt_id(operation) => {
            Action::Record(ReshapeChange::Ended { epoch: group.epoch })
        }
        Some(_) => {
            Action::Send(Box::new(command(operation, left.id, ReshapeStep::End, merge.left_epoch)))
        }
    }
}

/// Rolls an attempt back. Both epochs rise, which fences its commands.
fn roll_back(
    operation: &v1::ClusterOperation,
    merge: &v1::ShardMerge,
    facts: &ReshapeFacts,
) -> Action {
    let mut epochs = Vec::new();
    for (shard, epoch, step) in [
        (merge.right, merge.right_epoch, ReshapeStep::Thaw),
        (merge.left, merge.left_epoch, ReshapeStep::End),
    ] {
        let Some(group) = facts.shard(shard) else {
            return wait(format!("s{shard} does not answer"));
        };
        let is_free = ![group.merging, group.frozen_for].contains(&attempt_id(operation));
        if group.epoch <= epoch || !is_free {
            return Action::Send(Box::new(command(operation, shard, step, group.epoch.max(epoch))));
        }
        epochs.push(group.epoch);
    }
    Action::Record(ReshapeChange::Back { right: epochs[0], left: epochs[1] })
}
