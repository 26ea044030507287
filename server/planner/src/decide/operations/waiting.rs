//! Writes into an operation's message what it waits for. Splits and merges do so in their steps.

use coracle_proto::v1;
use v1::{OperationKind, OperationState};

use super::room::{Fit, Room};
use super::{Reachability, hosts_replicas};
use crate::observed::has_majority;
use crate::operations_record::has_ended;
use crate::record_set::RecordSet;

/// Start of the message of a wait that ends by itself, or whose cause `coracle doctor` reports
/// anyway. The diagnosis matches it, to tell such a wait from a stall.
const WAITING_FOR: &str = "waiting for ";
/// Start of the message of a move that waits until an operator acts, which is a stall.
const NO_ROOM: &str = "no disk space for ";

/// Returns whether an operation's message tells of a wait that is no stall.
pub(crate) fn is_wait(operation: &v1::ClusterOperation) -> bool {
    !reshapes(operation) && operation.message.starts_with(WAITING_FOR)
}

/// Says what each operation waits for, unless its message has a stall or the cause of its end.
pub(super) fn explain(records: &mut RecordSet, reach: &Reachability) {
    for at in 0..records.operations.list.len() {
        let operation = &records.operations.list[at];
        let is_open = operation.message.is_empty() || operation.message.starts_with(NO_ROOM);
        if is_wait(operation) || (is_open && !reshapes(operation)) {
            records.operations.list[at].message =
                message(records, operation, reach).unwrap_or_default();
        }
    }
}

fn reshapes(operation: &v1::ClusterOperation) -> bool {
    operation.split.is_some() || operation.merge.is_some()
}

/// Returns the message of an operation that makes no progress.
fn message(
    records: &RecordSet,
    operation: &v1::ClusterOperation,
    reach: &Reachability,
) -> Option<String> {
    let open = || operation.moves.iter().filter(|step| !has_ended(step.state()));
    let running = || open().filter(|step| step.state() == OperationState::Running);
    let proceeds = running().any(|step| reach.can_proceed(&records.map, step));
    if proceeds || operation.state() != OperationState::Running {
        return None;
    }
    match running().chain(open()).next() {
        Some(step) => message_of_move(records, operation.kind(), step, reach),
        None if operation.kind() == OperationKind::Decommission => {
            let awaited = awaited_by_decommission(records, operation.node, reach);
            Some(format!("{WAITING_FOR}{awaited}"))
        }
        // Its transfers are under way.
        None => None,
    }
}

fn message_of_move(
    records: &RecordSet,
    kind: OperationKind,
    step: &v1::OperationMove,
    reach: &Reachability,
) -> Option<String> {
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
            Fit::No => return Some(format!("{NO_ROOM}s{id} above the reserve of n{to_node}")),
        }
    };
    Some(format!("{WAITING_FOR}{awaited}"))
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
