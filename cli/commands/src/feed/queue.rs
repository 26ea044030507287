//! Implements `coracle queue`.

use coracle_client::queue::{DeadTask, QueueInfo, TaskId};
use serde::Serialize;

use super::failures;
use crate::admin::client;
use crate::args::{Encoding, Global, Queue};
use crate::encoding::{self, Text};
use crate::failure::{Exit, Failure};
use crate::output::{Column, Output, count, count_of, timestamp};

/// Dead tasks that `retry --all` reads at a time: at most 16 MiB of bodies.
const RETRY_BATCH: u64 = 256;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DeadView {
    id: String,
    attempts: u32,
    created_ms: u64,
    body: Text,
    #[serde(skip)]
    encoded_body: String,
}

#[derive(Serialize)]
struct RetryView<'a> {
    queue: &'a str,
    retried: u64,
}

const COLUMNS: &[Column<QueueInfo>] = &[
    Column::text("NAME", |queue| queue.name.clone()),
    Column::number("DUE", |queue| count(queue.due)),
    Column::number("LATER", |queue| count(queue.later)),
    Column::number("DEAD", |queue| count(queue.dead)),
];

const DEAD_COLUMNS: &[Column<DeadView>] = &[
    Column::text("ID", |task| task.id.clone()),
    Column::text("CREATED", |task| timestamp(task.created_ms)),
    Column::number("ATTEMPTS", |task| task.attempts.to_string()),
    Column::text("BODY", |task| task.encoded_body.clone()),
];

/// Runs a `queue` subcommand.
pub(super) async fn run(command: Queue, global: &Global, output: &Output) -> Result<(), Failure> {
    let (_, client) = client(global).await?;
    match command {
        Queue::Create { name } => {
            let (queue, what) = (client.queue(name.as_str()), format!("create queue {name:?}"));
            queue.create().await.map_err(|error| failures::change(what, &error))?;
            let created = info(&queue, &name).await?;
            output.item("Queue", &created, || format!("queue {name} is ready"))
        }
        Queue::Ls => {
            let listed = failures::list("queues", client.queues().await)?;
            output.list("QueueList", COLUMNS, &listed)
        }
        Queue::Dead { name, limit, encoding } => {
            let tasks = dead(&client.queue(name.as_str()), &name, usize::from(limit)).await?;
            let encoding = encoding.unwrap_or(Encoding::Escape);
            let views: Vec<DeadView> = tasks.iter().map(|it| DeadView::of(it, encoding)).collect();
            output.list("DeadTaskList", DEAD_COLUMNS, &views)
        }
        Queue::Retry { name, ids, all } => {
            let queue = client.queue(name.as_str());
            let (retried, unknown) = match all {
                true => (retry_all(&queue, &name).await?, Vec::new()),
                false => retry(&queue, &ids).await?,
            };
            let view = RetryView { queue: &name, retried };
            output
                .item("QueueRetry", &view, || format!("{} retried", count_of(retried, "task")))?;
            if unknown.is_empty() {
                return Ok(());
            }
            let what = format!("no dead task {} in queue {name}", unknown.join(", "));
            Err(Failure::new(Exit::NotFound, what).next(format!("coracle queue dead {name}")))
        }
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

/// Retries as many tasks as are dead now, so that tasks that die again cannot keep it running.
async fn retry_all(queue: &coracle_client::Queue, name: &str) -> Result<u64, Failure> {
    let (mut left, mut retried) = (info(queue, name).await?.dead, 0);
    while left > 0 {
        let batch = left.min(RETRY_BATCH);
        let tasks = dead(queue, name, batch as usize).await?;
        let ids: Vec<TaskId> = tasks.iter().map(|task| task.id).collect();
        retried += retry(queue, &ids).await?.0;
        left -= batch;
    }
    Ok(retried)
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

impl DeadView {
    fn of(task: &DeadTask, encoding: Encoding) -> DeadView {
        let encoded = encoding::encode(encoding, &task.body);
        DeadView {
            id: task.id.to_string(),
            attempts: task.attempts,
            created_ms: task.created_ms,
            body: Text::of(&task.body),
            encoded_body: String::from_utf8_lossy(&encoded).into_owned(),
        }
    }
}
