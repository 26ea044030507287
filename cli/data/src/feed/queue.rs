//! Implements `coracle queue`.

use std::time::Duration;

use coracle_cli_base::args::{Encoding, ListTasks, Queue};
use coracle_cli_base::encoding::{self, Text};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{Column, Output, count, count_of, timestamp};
use coracle_cli_base::prompt;
use coracle_client::queue::{DeadTask, QueueInfo, TaskId, WaitingTask};
use serde::Serialize;

use super::failures;
use super::scope::Scope;
use crate::data::read_value;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct TaskView {
    id: String,
    attempts: u32,
    created_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    due_ms: Option<u64>,
    #[serde(skip_serializing_if = "String::is_empty")]
    reason: String,
    body: Text,
    #[serde(skip)]
    encoded_body: String,
}

#[derive(Serialize)]
struct RetryView<'a> {
    queue: &'a str,
    retried: u64,
}

#[derive(Serialize)]
struct PushView<'a> {
    queue: &'a str,
    id: String,
}

#[derive(Serialize)]
struct DeletionView<'a> {
    queue: &'a str,
    deleted: u64,
}

#[derive(Serialize)]
struct RemovalView<'a> {
    name: &'a str,
    removed: bool,
}

const COLUMNS: &[Column<QueueInfo>] = &[
    Column::text("NAME", |queue| queue.name.clone()),
    Column::number("DUE", |queue| count(queue.due)),
    Column::number("LATER", |queue| count(queue.later)),
    Column::number("DEAD", |queue| count(queue.dead)),
];

const WAITING_COLUMNS: &[Column<TaskView>] = &[
    Column::text("ID", |task| task.id.clone()),
    Column::text("DUE", |task| task.due_ms.map(timestamp).unwrap_or_default()),
    Column::number("ATTEMPTS", |task| task.attempts.to_string()),
    Column::text("BODY", |task| task.encoded_body.clone()),
];

const DEAD_COLUMNS: &[Column<TaskView>] = &[
    Column::text("ID", |task| task.id.clone()),
    Column::text("CREATED", |task| timestamp(task.created_ms)),
    Column::number("ATTEMPTS", |task| task.attempts.to_string()),
    Column::text("BODY", |task| task.encoded_body.clone()),
    Column::text("REASON", |task| cell(None, task.reason.as_bytes())),
];

/// Runs a `queue` subcommand.
pub(super) async fn run(command: Queue, scope: &Scope, output: &Output) -> Result<(), Failure> {
    let handle = scope.handle();
    match command {
        Queue::Create { name } => {
            let (queue, what) = (scope.new_queue(&name), format!("create queue {name:?}"));
            queue.create().await.map_err(|error| failures::change(what, &error))?;
            let created = info(&queue, &name).await?;
            output.item("Queue", &created, || format!("queue {name} is ready"))
        }
        Queue::Ls => {
            let listed = failures::list("queues", handle.queues().await)?;
            scope.note_ring("queues", output);
            output.list("QueueList", COLUMNS, &listed)
        }
        Queue::Push { name, body, is_literal, value_file, delay, encoding } => {
            let body = match read_value(body.as_deref(), is_literal, value_file.as_deref())? {
                Some(body) => body,
                None => {
                    encoding::decode(encoding.unwrap_or(Encoding::Utf8), &body.unwrap_or_default())
                        .map_err(|error| Failure::usage(format!("BODY: {error}")))?
                        .into()
                }
            };
            let queue = handle.queue(name.as_str());
            let id = queue.push_after(body, delay.unwrap_or(Duration::ZERO)).await;
            let id = id.map_err(|error| failures::change(format!("push to {name:?}"), &error))?;
            let view = PushView { queue: &name, id: id.to_string() };
            output.item("QueuePush", &view, || id.to_string())
        }
        Queue::Peek(ListTasks { name, limit, encoding }) => {
            let tasks = handle.queue(name.as_str()).peek(usize::from(limit)).await;
            let what = format!("list the tasks of {name:?}");
            let tasks = tasks.map_err(|error| failures::call(what, &error))?;
            let views: Vec<TaskView> =
                tasks.iter().map(|task| TaskView::of_waiting(task, encoding)).collect();
            output.list("TaskList", WAITING_COLUMNS, &views)
        }
        Queue::Dead(ListTasks { name, limit, encoding }) => {
            point_to_letters(scope, &name, "dead", output);
            let tasks = dead(&handle.queue(name.as_str()), &name, usize::from(limit)).await?;
            let views: Vec<TaskView> =
                tasks.iter().map(|task| TaskView::of_dead(task, encoding)).collect();
            output.list("DeadTaskList", DEAD_COLUMNS, &views)
        }
        Queue::Retry { name, ids, all } => {
            point_to_letters(scope, &name, "redeliver", output);
            let queue = handle.queue(name.as_str());
            let (retried, unknown) = match all {
                true => (retry_all(&queue, &name).await?, Vec::new()),
                false => retry(&queue, &ids).await?,
            };
            let view = RetryView { queue: &name, retried };
            output
                .item("QueueRetry", &view, || format!("{} retried", count_of(retried, "task")))?;
            check_known(scope, &name, &unknown)
        }
        Queue::Discard { name, ids, all: false, .. } => discard(scope, &name, &ids, output).await,
        Queue::Discard { name, yes, .. } => purge(scope, &name, true, yes, output).await,
        Queue::Purge { name, yes } => purge(scope, &name, false, yes, output).await,
        Queue::Rm { name, yes } => remove(scope, &name, yes, output).await,
    }
}

async fn discard(
    scope: &Scope,
    name: &str,
    ids: &[TaskId],
    output: &Output,
) -> Result<(), Failure> {
    let (queue, mut unknown) = (scope.handle().queue(name), Vec::new());
    for id in ids {
        let was_dead = queue.discard_dead(*id).await;
        if !was_dead.map_err(|error| failures::change(format!("delete task {id}"), &error))? {
            unknown.push(id.to_string());
        }
    }
    print_deleted(name, (ids.len() - unknown.len()) as u64, output)?;
    check_known(scope, name, &unknown)
}

/// Deletes either the dead tasks or all others.
async fn purge(
    scope: &Scope,
    name: &str,
    is_for_dead: bool,
    yes: bool,
    output: &Output,
) -> Result<(), Failure> {
    let which = if is_for_dead { "dead" } else { "due, delayed and taken" };
    let what = format!("delete the {which} tasks of queue {name:?}");
    confirm(name, &format!("this will {what}"), yes, output).await?;
    let queue = scope.handle().queue(name);
    let deleted = if is_for_dead { queue.purge_dead().await } else { queue.purge().await };
    print_deleted(name, deleted.map_err(|error| failures::change(what, &error))?, output)
}

async fn remove(scope: &Scope, name: &str, yes: bool, output: &Output) -> Result<(), Failure> {
    confirm(name, &format!("removing queue {name:?} deletes all its tasks"), yes, output).await?;
    let removed = scope.handle().queue(name).remove().await;
    let removed =
        removed.map_err(|error| failures::change(format!("remove queue {name:?}"), &error))?;
    output.item("QueueRemoval", &RemovalView { name, removed }, || match removed {
        true => format!("queue {name} removed"),
        false => format!("no queue {name}: nothing to remove"),
    })
}

async fn confirm(name: &str, what: &str, yes: bool, output: &Output) -> Result<(), Failure> {
    if yes {
        return Ok(());
    }
    let mismatch = "nothing was deleted: that is not the queue's name";
    prompt::confirm_name(name, what, "pass --yes", mismatch, output).await
}

fn print_deleted(queue: &str, deleted: u64, output: &Output) -> Result<(), Failure> {
    let text = || format!("{} deleted", count_of(deleted, "task"));
    output.item("TaskDeletion", &DeletionView { queue, deleted }, text)
}

/// Fails if some of the named tasks were not dead.
fn check_known(scope: &Scope, name: &str, unknown: &[String]) -> Result<(), Failure> {
    if unknown.is_empty() {
        return Ok(());
    }
    let what = format!("no dead task {} in queue {name}", unknown.join(", "));
    Err(Failure::new(Exit::NotFound, what)
        .next(format!("coracle queue dead {name}{}", scope.flag())))
}

/// Names the command for a subscription's dead letters, which are due tasks of their queue.
fn point_to_letters(scope: &Scope, queue: &str, command: &str, output: &Output) {
    if let Some(subscription) = queue.strip_suffix("-failed") {
        output.note(&format!(
            "for the dead letters of a subscription, run coracle subscription {command} \
             {subscription}{}",
            scope.flag()
        ));
    }
}

/// Retries tasks. Returns how many were dead, and the ids of the others.
async fn retry(
    queue: &coracle_client::Queue,
    ids: &[TaskId],
) -> Result<(u64, Vec<String>), Failure> {
    let (mut retried, mut unknown) = (0, Vec::new());
    for id in ids {
        let was_dead = queue.retry_dead(*id).await;
        match was_dead.map_err(|error| failures::change(format!("retry task {id}"), &error))? {
            true => retried += 1,
            false => unknown.push(id.to_string()),
        }
    }
    Ok((retried, unknown))
}

async fn retry_all(queue: &coracle_client::Queue, name: &str) -> Result<u64, Failure> {
    let retried = queue.retry_all_dead().await;
    retried.map_err(|error| failures::change(format!("retry the dead tasks of {name:?}"), &error))
}

async fn info(queue: &coracle_client::Queue, name: &str) -> Result<QueueInfo, Failure> {
    queue.info().await.map_err(|error| failures::call(format!("read queue {name:?}"), &error))
}

async fn dead(
    queue: &coracle_client::Queue,
    name: &str,
    limit: usize,
) -> Result<Vec<DeadTask>, Failure> {
    let tasks = queue.dead(limit).await;
    tasks.map_err(|error| failures::call(format!("list the dead tasks of {name:?}"), &error))
}

impl TaskView {
    fn of_dead(task: &DeadTask, encoding: Option<Encoding>) -> TaskView {
        TaskView {
            id: task.id.to_string(),
            attempts: task.attempts,
            created_ms: task.created_ms,
            due_ms: None,
            reason: task.reason.clone(),
            body: Text::of(&task.body),
            encoded_body: cell(encoding, &task.body),
        }
    }

    fn of_waiting(task: &WaitingTask, encoding: Option<Encoding>) -> TaskView {
        TaskView {
            id: task.id.to_string(),
            attempts: task.attempts,
            created_ms: task.created_ms,
            due_ms: Some(task.due_ms),
            reason: String::new(),
            body: Text::of(&task.body),
            encoded_body: cell(encoding, &task.body),
        }
    }
}

/// Formats bytes for a table; escaped by default.
pub(super) fn cell(encoding: Option<Encoding>, bytes: &[u8]) -> String {
    let encoded = encoding::encode(encoding.unwrap_or(Encoding::Escape), bytes);
    String::from_utf8_lossy(&encoded).into_owned()
}
