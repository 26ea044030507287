//! Writes into an operation's message what it waits for. Splits and merges do so in their steps.

use coracle_proto::{causes, v1};
use v1::{OperationKind, OperationState, StallCause};

use super::room::{Fit, Room};
use super::{Reachability, hosts_replicas, migration};
use crate::observed::has_majority;
use crate::obstacle::{self, Obstacle};
use crate::operations_record::has_ended;
use crate::record_set::RecordSet;

/// Returns whether an operation's message tells of a wait that is no stall.
pub(crate) fn is_wait(operation: &v1::ClusterOperation) -> bool {
    causes::of_operation(operation) == Some(StallCause::Wait)
}

/// Says what each operation waits for, unless its message has a stall of the plan or the cause of
/// its end.
pub(super) fn explain(records: &mut RecordSet, reach: &Reachability) {
    for at in 0..records.operations.list.len() {
        if reshapes(&records.operations.list[at]) {
            continue;
        }
        migration::clear_wait_without_cause(&mut records.operations.list[at]);
        let operation = &records.operations.list[at];
        if causes::of_operation(operation) != Some(StallCause::Other) {
            let found = obstacle_of(records, operation, reach);
            obstacle::record(&mut records.operations.list[at], found);
        }
    }
}

/// Describes a wait.
fn wait(awaited: &str) -> Obstacle {
    Obstacle::new(StallCause::Wait, format!("waiting for {awaited}"))
}

fn reshapes(operation: &v1::ClusterOperation) -> bool {
    operation.split.is_some() || operation.merge.is_some()
}

/// Returns what keeps an operation from making progress.
fn obstacle_of(
    records: &RecordSet,
    operation: &v1::ClusterOperation,
    reach: &Reachability,
) -> Option<Obstacle> {
    let open = || operation.moves.iter().filter(|step| !has_ended(step.state()));
    let running = || open().filter(|step| step.state() == OperationState::Running);
    let proceeds = running().any(|step| reach.can_proceed(&records.map, step));
    if proceeds || operation.state() != OperationState::Running {
        return None;
    }
    match running().chain(open()).next() {
        Some(step) => obstacle_of_move(records, operation.kind(), step, reach),
        None if operation.kind() == OperationKind::Decommission => {
            Some(wait(&awaited_by_decommission(records, operation.node, reach)))
        }
        // Its transfers are under way.
        None => None,
    }
}

fn obstacle_of_move(
    records: &RecordSet,
    kind: OperationKind,
    step: &v1::OperationMove,
    reach: &Reachability,
) -> Option<Obstacle> {
    let v1::OperationMove { shard: id, to_node, .. } = *step;
    let shard = records.map.shards.iter().find(|shard| shard.id == id)?;
    let awaited = if reach.unreachable.contains(&to_node) {
        format!("n{to_node}, which does not answer")
    } else if !has_majority(shard, &reach.unreachable) {
        format!("a majority of the voters of s{id} to answer")
    } else if reach.cut_off.contains(&id) {
        format!("a link from the controller to the leader of s{id}")
    } else if records.operations.is_reshape_locked(id) {
        format!("the split or merge of s{id}")
    } else if !reach.can_spare(shard, step) {
        format!("the voters of s{id} that stay to work again")
    } else if records.leaving.iter().any(|it| (it.shard, it.node) == (id, to_node)) {
        format!("n{to_node} to delete its former replica of s{id}")
    } else {
        match Room::new(records, reach).fit(kind, shard, step) {
            Fit::Now => "other moves to end".to_owned(),
            Fit::Later => format!("disk space on n{to_node}, which its other moves may leave"),
            Fit::No => {
                let text = format!("no disk space for s{id} above the reserve of n{to_node}");
                return Some(Obstacle::new(StallCause::DiskSpace, text));
            }
        }
    };
    Some(wait(&awaited))
}

fn awaited_by_decommission(records: &RecordSet, node: u64, reach: &Reachability) -> String {
    if hosts_replicas(&records.map, node) {
        format!("the remaining replicas of n{node}, whose shards are busy or lack a majority")
    } else if reach.unreachable.contains(&node) {
        format!(
            "n{node}, which does not answer, to delete its files or to count as lost. If it will \
             never return: coracle node gone n{node}"
        )
    } else if reach.uploading.contains(&node) {
        format!("n{node} to upload its part of a backup")
    } else {
        format!("n{node} to delete its files")
    }
}
