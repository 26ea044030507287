//! Converts operations and jobs to their JSON form and their table.

use std::time::Duration;

use coracle_client::admin::{
    ClusterOperation, Job, OperationMove, PlannedTransfer, ShardMerge, ShardSplit,
};
use serde::Serialize;

use crate::job::{self, JobDetails};
use crate::output::{Column, bytes, duration};
use crate::progress::estimate;

/// JSON form of an operation.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct OperationView {
    /// Unique among operations and jobs.
    pub id: u64,
    /// One of rebalance, move, decommission, repair, balance, undo, split, merge; or for a job,
    /// backup, restore, restore_in_place.
    kind: String,
    /// One of pending, running, paused, done, cancelled, failed.
    state: String,
    cancelling: bool,
    moves_done: usize,
    moves_all: usize,
    /// Covers only the moves that the record still lists.
    bytes_done: u64,
    bytes_all: u64,
    began_ms: u64,
    /// `None` until it has ended.
    pub ended_ms: Option<u64>,
    /// Remaining time, extrapolated from progress so far. `None` if there is no basis for an
    /// estimate.
    estimate_ms: Option<u64>,
    node: Option<u64>,
    message: String,
    undoes: Option<u64>,
    /// Set for a split.
    split: Option<ShardSplit>,
    /// Set for a merge.
    merge: Option<ShardMerge>,
    /// Set for a job.
    #[serde(skip_serializing_if = "Option::is_none")]
    job: Option<JobDetails>,
    moves: Vec<OperationMove>,
    transfers: Vec<PlannedTransfer>,
}

/// Columns of the operations table.
pub const COLUMNS: &[Column<OperationView>] = &[
    Column::number("ID", |operation| operation.id.to_string()),
    Column::text("KIND", |operation| match (operation.node, &operation.split, &operation.merge) {
        (Some(node), _, _) => format!("{} n{node}", operation.kind),
        (_, Some(split), _) => format!("{} {}", operation.kind, split.shard),
        (_, _, Some(merge)) => format!("{} {} {}", operation.kind, merge.left, merge.right),
        _ => operation.kind.clone(),
    }),
    Column::text("STATE", |operation| match operation.cancelling {
        true if operation.ended_ms.is_none() => "cancelling".to_owned(),
        _ => operation.state.clone(),
    }),
    Column::number("MOVES", |operation| match operation.job {
        Some(_) => "-".to_owned(),
        None => format!("{}/{}", operation.moves_done, operation.moves_all),
    }),
    Column::number("DATA", |operation| match operation.bytes_all {
        0 => "-".to_owned(),
        all => bytes(all),
    }),
    Column::number("TOOK", |operation| {
        let ended = operation.ended_ms.map(|ended| ended.saturating_sub(operation.began_ms));
        ended.map_or_else(|| "-".to_owned(), |ms| duration(Duration::from_millis(ms)))
    }),
    Column::number("LEFT", |operation| {
        let remaining = operation.estimate_ms.map(|ms| duration(Duration::from_millis(ms)));
        remaining.map_or_else(|| "-".to_owned(), |remaining| format!("about {remaining}"))
    }),
    Column::text("MESSAGE", |operation| match &operation.job {
        Some(job) => job.summary.clone(),
        None => operation.message.clone(),
    }),
];

/// Converts an operation to its JSON form.
pub fn view(operation: &ClusterOperation, now_ms: u64) -> OperationView {
    let (bytes_done, bytes_all) = operation.bytes();
    OperationView {
        id: operation.id.0,
        kind: operation.kind.to_string(),
        state: operation.state.to_string(),
        cancelling: operation.cancelling,
        moves_done: operation.moves_done,
        moves_all: operation.moves_all,
        bytes_done,
        bytes_all,
        began_ms: operation.began_ms,
        ended_ms: operation.ended_ms,
        estimate_ms: estimate(operation, now_ms).map(|remaining| remaining.as_millis() as u64),
        node: operation.node.map(|node| node.0),
        message: operation.message.clone(),
        undoes: operation.undoes.map(|id| id.0),
        split: operation.split.clone(),
        merge: operation.merge.clone(),
        job: None,
        moves: operation.moves.clone(),
        transfers: operation.transfers.clone(),
    }
}

/// Converts a job to the JSON form of an operation.
pub fn job_view(job: &Job, now_ms: u64) -> OperationView {
    OperationView {
        id: job.id.0,
        kind: job.kind.to_string(),
        state: job.state.to_string(),
        bytes_done: job.bytes_done,
        bytes_all: job.bytes_all,
        began_ms: job.began_ms,
        ended_ms: job.ended_ms,
        estimate_ms: job::estimate(job, now_ms).map(|remaining| remaining.as_millis() as u64),
        message: job.message.clone(),
        job: Some(JobDetails::of(job)),
        ..OperationView::default()
    }
}
