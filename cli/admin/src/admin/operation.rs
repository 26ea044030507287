//! Implements `coracle operation`, and formats operations for all commands.

use std::cmp::Reverse;
use std::time::Duration;

use coracle_cli_base::args::{Format, Global, Operation, OperationArg};
use coracle_cli_base::context::client;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::job;
use coracle_cli_base::operation_view::{COLUMNS, OperationView, job_view, view};
use coracle_cli_base::output::{Output, duration, plural};
use coracle_cli_base::wait::{self, WaitMessages, WaitState};
use coracle_cli_base::world::now_ms;
use coracle_client::Client;
use coracle_client::admin::{ClusterOperation, Control, Job, OperationId, OperationKind};

/// Runs an `operation` subcommand.
pub async fn run(command: Operation, global: &Global, output: &Output) -> Result<(), Failure> {
    let (_, client) = client(global).await?;
    match command {
        Operation::Ls { .. } => {
            let (operations, jobs) = list(&client).await?;
            let now = now_ms();
            let mut views: Vec<_> = operations.iter().map(|it| view(it, now)).collect();
            views.extend(jobs.iter().map(|it| job_view(it, now)));
            views.sort_by_key(|view| (view.ended_ms.is_some(), Reverse(view.id)));
            output.list("OperationList", COLUMNS, &views)
        }
        Operation::Watch(selector) => watch(&client, selector, global, output).await,
        Operation::Cancel(selector) => cancel(&client, selector, output).await,
    }
}

async fn list(client: &Client) -> Result<(Vec<ClusterOperation>, Vec<Job>), Failure> {
    let list = client.admin().operations_and_jobs().await;
    let (list, jobs) = list.map_err(|error| Failure::call("list the operations", &error))?;
    Ok((list.operations, jobs))
}

/// Cancels an operation or a job. Without an id, it selects a job only if nothing else runs.
async fn cancel(client: &Client, selector: OperationArg, output: &Output) -> Result<(), Failure> {
    let (operations, jobs) = list(client).await?;
    let id = match selector.operation {
        None if jobs.iter().any(|job| !job.has_ended()) => Some(sole_id(&operations, &jobs)?),
        id => id,
    };
    let Some(id) = id.filter(|id| jobs.iter().any(|job| job.id == *id)) else {
        return control(client, selector, Control::Cancel, output).await;
    };
    let cancelled = client.admin().cancel_job(id).await;
    let cancelled =
        cancelled.map_err(|error| Failure::change(format!("cancel operation {id}"), &error))?;
    let cancelled = wait::found(id, Ok(cancelled))?;
    output.item("Operation", &job_view(&cancelled, now_ms()), || job::ended_text(&cancelled))
}

/// Notice printed after an undo or a cancelled balance operation. Both turn automatic balancing
/// off.
pub const AUTOMATIC_OFF: &str = "automatic balancing is now off, so that it does not repeat the moves. To enable it: \
     coracle rebalance set --automatic on";

/// Pauses, resumes or cancels an operation and prints the result.
pub async fn control(
    client: &Client,
    selector: OperationArg,
    control: Control,
    output: &Output,
) -> Result<(), Failure> {
    let operation = send_control(client, selector, control).await?;
    if control == Control::Cancel && operation.kind == OperationKind::Balance {
        output.note(AUTOMATIC_OFF);
    }
    output.item("Operation", &view(&operation, now_ms()), || {
        let id = operation.id;
        match control {
            Control::Pause => format!(
                "operation {id} is paused: moves in progress will finish. Next: coracle \
                 rebalance resume {id}"
            ),
            Control::Resume => {
                format!("operation {id} resumed. Next: coracle operation watch {id}")
            }
            Control::Cancel if operation.has_ended() => format!("operation {id} is cancelled"),
            Control::Cancel => format!(
                "operation {id} is being cancelled: unfinished moves are rolled back. Next: \
                 coracle operation watch {id}"
            ),
            Control::Undo => started_text(&operation),
        }
    })
}

/// Sends the control request and returns the resulting operation.
pub async fn send_control(
    client: &Client,
    selector: OperationArg,
    control: Control,
) -> Result<ClusterOperation, Failure> {
    let verb = match control {
        Control::Pause => "pause",
        Control::Resume => "resume",
        Control::Cancel => "cancel",
        Control::Undo => "undo",
    };
    let what = match selector.operation {
        Some(id) => format!("{verb} operation {id}"),
        None => format!("{verb} an operation"),
    };
    let result = client.admin().control(selector.operation, control).await;
    result.map_err(|error| start_failure(what, &error))
}

async fn watch(
    client: &Client,
    selector: OperationArg,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let (operations, jobs) = match selector.operation {
        // Like the wait itself, this outlasts an election.
        Some(id) => {
            let poll = async || list(client).await.map(WaitState::Done);
            wait::until(&WaitMessages::of_operation(id), global, output, poll).await?
        }
        None => list(client).await?,
    };
    let id = selector.operation.map_or_else(|| sole_id(&operations, &jobs), Ok)?;
    let is_streamed = output.format() == Format::Jsonl;
    let stream = |view: OperationView| match is_streamed {
        true => output.json_line(&view).and_then(|()| output.flush()),
        false => Ok(()),
    };
    let (view, text) = if jobs.iter().any(|job| job.id == id) {
        let on_change = |job: &Job| stream(job_view(job, now_ms()));
        let ended = job::wait(client, id, global, output, on_change).await?;
        (job_view(&ended, now_ms()), job::ended_text(&ended))
    } else {
        let on_change = |operation: &ClusterOperation| stream(view(operation, now_ms()));
        let ended = wait::operation(client, id, global, output, on_change).await?;
        (view(&ended, now_ms()), finished_text(&ended))
    };
    if is_streamed { Ok(()) } else { output.item("Operation", &view, || text) }
}

/// Returns the id of the only operation or job in progress.
fn sole_id(operations: &[ClusterOperation], jobs: &[Job]) -> Result<OperationId, Failure> {
    let operations = operations.iter().filter(|it| !it.has_ended()).map(|it| it.id);
    let mut active = operations.chain(jobs.iter().filter(|it| !it.has_ended()).map(|it| it.id));
    match (active.next(), active.next()) {
        (Some(one), None) => Ok(one),
        (None, _) => {
            Err(Failure::failed("no operation is in progress").next("coracle operation ls"))
        }
        _ => Err(Failure::usage("more than one operation is in progress")
            .next("specify an id from coracle operation ls")),
    }
}

/// Builds the error for an operation that failed to start.
pub fn start_failure(what: String, error: &coracle_client::Error) -> Failure {
    let failure = Failure::change(what, error);
    match (failure.exit, &failure.next) {
        (Exit::Unknown, _) => failure.next("coracle operation ls shows whether it started"),
        (Exit::Precondition, None) => {
            failure.next("coracle operation ls, coracle rebalance status")
        }
        _ => failure,
    }
}

/// Formats the message for a started operation, including the next step.
pub fn started_text(operation: &ClusterOperation) -> String {
    let id = operation.id;
    let moves = match (&operation.split, &operation.merge) {
        (Some(split), _) => format!("splitting shard {}", split.shard),
        (_, Some(merge)) => format!("merging shards {} and {}", merge.left, merge.right),
        _ if operation.moves_all == 0 && !operation.transfers.is_empty() => {
            format!("transferring {}", plural(operation.transfers.len(), "leader", "leaders"))
        }
        _ => plural(operation.moves_all, "move", "moves"),
    };
    format!("operation {id} started: {moves}. Next: coracle operation watch {id}")
}

/// Formats the message for a finished operation.
pub fn finished_text(operation: &ClusterOperation) -> String {
    let elapsed = operation.ended_ms.map(|ended| ended.saturating_sub(operation.began_ms));
    let elapsed = elapsed
        .map_or_else(String::new, |ms| format!(" in {}", duration(Duration::from_millis(ms))));
    let what = match (&operation.split, &operation.merge) {
        (Some(split), _) => match split.child {
            Some(child) => {
                format!(
                    "shard {} split, new shard {child} starts at {:016x}",
                    split.shard, split.at
                )
            }
            None => format!("shard {} is unchanged", split.shard),
        },
        (_, Some(merge)) => format!("shards {} and {}", merge.left, merge.right),
        _ => plural(operation.moves_done, "move", "moves"),
    };
    format!("operation {} is {}: {what}{elapsed}", operation.id, operation.state)
}
