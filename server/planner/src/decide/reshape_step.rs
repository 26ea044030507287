//! Decides the next action of a split or merge, and the replicas to probe first.
//!
//! The steps of a split are here; those of a merge are in [`merge_step`].

use coracle_proto::{peer, v1};
use peer::ReshapeStep;
use v1::{MergeStep, SplitStep};

use super::merge_step;
use super::reshape::{
    Action, PACING_MESSAGE, ReshapeChange, ReshapeFacts, cancelled, command, failed, find,
    has_open_moves, is_changing, is_inside, is_paused, must_pace, wait,
};
use crate::record_set::RecordSet;

/// Returns the replicas to probe before the next decision.
pub fn to_probe(records: &RecordSet, operation: &v1::ClusterOperation) -> Vec<(u64, v1::Replica)> {
    let replicas_of = |id: u64| {
        let shard = find(records, id);
        shard.into_iter().flat_map(move |shard| shard.replicas.iter().map(move |r| (id, *r)))
    };
    if let Some(split) = &operation.split {
        let children = split.replicas.iter().map(|replica| (split.child, *replica));
        return match split.step() {
            SplitStep::Split => replicas_of(split.shard).chain(children).collect(),
            _ => Vec::new(),
        };
    }
    let Some(merge) = &operation.merge else { return Vec::new() };
    match merge.step() {
        MergeStep::Gather if has_open_moves(operation) => Vec::new(),
        MergeStep::Flush | MergeStep::End => replicas_of(merge.left).collect(),
        _ => replicas_of(merge.left).chain(replicas_of(merge.right)).collect(),
    }
}

/// Decides the next action.
pub fn next(records: &RecordSet, operation: &v1::ClusterOperation, facts: &ReshapeFacts) -> Action {
    match (&operation.split, &operation.merge) {
        (Some(split), _) => split_next(records, operation, split, facts),
        (None, Some(merge)) => merge_step::next(records, operation, merge, facts),
        (None, None) => failed("neither a split nor a merge"),
    }
}

fn split_next(
    records: &RecordSet,
    operation: &v1::ClusterOperation,
    split: &v1::ShardSplit,
    facts: &ReshapeFacts,
) -> Action {
    let Some(shard) = find(records, split.shard) else {
        return failed(format!("there is no shard s{} any more", split.shard));
    };
    if split.step() != SplitStep::Split {
        return match () {
            () if operation.cancelling => cancelled(),
            () if is_paused(operation) => wait("paused"),
            () if !is_inside(shard, split.at) => failed("the split point is no longer in the arc"),
            // Repairs go first, even pending ones.
            () if is_changing(records, shard, &facts.stranded)
                || records.operations.has_open_move(shard.id) =>
            {
                wait("waiting for the shard's replica moves to finish")
            }
            () if must_pace(records, operation, facts.now_ms) => wait(PACING_MESSAGE),
            () => {
                let stranded = facts.stranded.clone();
                Action::Record(ReshapeChange::PlanSplit { left_behind: stranded })
            }
        };
    }
    let Some(group) = facts.shard(split.shard) else {
        return wait(format!("s{} does not answer", split.shard));
    };
    if group.epoch > split.epoch && group.end == split.at {
        // Any replica of the child knows its initial epoch.
        return match facts.shard(split.child) {
            Some(child) => Action::Record(ReshapeChange::Split {
                epoch: group.epoch,
                child_epoch: child.epoch,
                leader: facts.leader(split.shard),
            }),
            None => Action::Poll,
        };
    }
    if group.epoch > split.epoch {
        return Action::Record(ReshapeChange::SplitAgain { epoch: group.epoch });
    }
    let command = match operation.cancelling {
        // Raises the epoch, which fences earlier commands.
        true => command(operation, split.shard, ReshapeStep::Thaw, split.epoch),
        false => {
            let pair = |child: &v1::Replica| peer::ReplicaPair {
                replica: child.replaces,
                other: child.id,
            };
            peer::Reshape {
                at: split.at,
                other: split.child,
                replicas: split.replicas.iter().map(pair).collect(),
                ..command(operation, split.shard, ReshapeStep::Split, split.epoch)
            }
        }
    };
    Action::Send(Box::new(command))
}
