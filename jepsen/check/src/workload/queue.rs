//! Runs the queue workload: clients push tasks and take them. They finish most, retry or abandon
//! some, sleep through the lease of others, and fail a few until they are dead.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use coracle_client::scan::Scan;
use coracle_client::{Client, Error, Queue, Task};
use coracle_proto::feed_keys::QUEUES;
use coracle_proto::v1::TaskRecord;
use futures_util::TryStreamExt;
use prost::Message;
use tokio::time::Instant;

use super::{Actor, Workload, number_in, outcome_of};
use crate::checker::Violation;
use crate::checker::queues::{self, QueueOp};
use crate::history::calls::{Call, CallEnd, Calls};

/// The visibility timeout; short, so that leases end within a run.
const LEASE: Duration = Duration::from_secs(1);
/// One in this many of a client's tasks fails every attempt.
const FAILING_ONE_IN: u64 = 12;

/// The queue workload.
pub struct Queues;

impl Workload for Queues {
    type Op = QueueOp;
    const NAME: &'static str = "queue";
    const CLIENTS: u32 = 3;
    const PAUSE: Duration = Duration::from_millis(60);

    async fn set_up(client: Client) -> Result<(), Error> {
        client.queue(Self::NAME).create().await
    }

    async fn work(mut actor: Actor, calls: Calls<QueueOp>) {
        let queue = actor.client.queue(Self::NAME).visibility_timeout(LEASE);
        let (number, mut sequence) = (actor.number, 0);
        let mut overslept: VecDeque<(Instant, Task)> = VecDeque::new();
        while actor.proceed().await {
            if overslept.front().is_some_and(|(taken, _)| taken.elapsed() > 2 * LEASE)
                && let Some((_, task)) = overslept.pop_front()
            {
                end(task, &calls, number, actor.rng.one_in(2)).await;
            }
            if actor.rng.one_in(3) {
                sequence += 1;
                let (began, task) = (calls.now_us(), actor.unique(sequence));
                let pushed = match actor.rng.one_in(4) {
                    true => queue.push_after(task.to_string(), LEASE).await,
                    false => queue.push(task.to_string()).await,
                };
                let end = pushed.map_or_else(|error| outcome_of(&error), |_| CallEnd::Ok);
                calls.push(number, began, end, QueueOp::Push { task });
                continue;
            }
            // The tasks of a failed take come due again.
            let tasks = take(&queue, &calls, number).await.unwrap_or_default();
            for task in tasks {
                let fails = (number_in(task.body()) >> 8).is_multiple_of(FAILING_ONE_IN);
                match actor.rng.below(10) {
                    _ if fails => end(task, &calls, number, false).await,
                    0 => drop(task),
                    1 => overslept.push_back((Instant::now(), task)),
                    kind => end(task, &calls, number, kind != 2).await,
                }
            }
        }
    }

    async fn read_final(client: Client, calls: Calls<QueueOp>) -> Result<(), String> {
        let began = calls.now_us();
        for (key, record) in stored_tasks(&client, Self::NAME).await? {
            let is_dead = key.starts_with(format!("{}/dead/", Self::NAME).as_bytes());
            let (task, attempts) = (number_in(&record.body), record.attempts);
            calls.push(0, began, CallEnd::Ok, QueueOp::Left { task, attempts, is_dead });
        }
        calls.push(0, began, CallEnd::Ok, QueueOp::Final);
        Ok(())
    }

    fn check(calls: &[Call<QueueOp>]) -> Vec<Violation> {
        queues::check(calls)
    }
}

/// Reads a queue's waiting and dead tasks at one version, by the documented key layout.
pub(super) async fn stored_tasks(
    client: &Client,
    queue: &str,
) -> Result<Vec<(Bytes, TaskRecord)>, String> {
    tasks_in(client.keyspace(QUEUES).scan(..), queue).await
}

/// Reads them likewise with a scan of the keyspace of queues.
pub(super) async fn tasks_in(scan: Scan, queue: &str) -> Result<Vec<(Bytes, TaskRecord)>, String> {
    let prefixes = [format!("{queue}/due/"), format!("{queue}/dead/")];
    let mut scanned = scan.prefix(format!("{queue}/")).stream();
    let mut tasks = Vec::new();
    while let Some(entry) = scanned.try_next().await.map_err(|error| error.to_string())? {
        if prefixes.iter().any(|prefix| entry.key.starts_with(prefix.as_bytes())) {
            let record = TaskRecord::decode(entry.value);
            let record = record.map_err(|error| format!("task {:?}: {error}", entry.key))?;
            tasks.push((entry.key, record));
        }
    }
    Ok(tasks)
}

async fn take(queue: &Queue, calls: &Calls<QueueOp>, client: u32) -> Result<Vec<Task>, Error> {
    let began = calls.now_us();
    let tasks = queue.try_take(2).await?;
    for task in &tasks {
        let op = QueueOp::Take { task: number_in(task.body()), attempt: task.attempt() };
        calls.push(client, began, CallEnd::Ok, op);
    }
    Ok(tasks)
}

async fn end(task: Task, calls: &Calls<QueueOp>, client: u32, is_done: bool) {
    let op = QueueOp::End { task: number_in(task.body()), attempt: task.attempt(), is_done };
    let began = calls.now_us();
    let held = match is_done {
        true => task.done().await,
        false => task.retry_after(Duration::from_millis(20)).await,
    };
    let end = match held {
        Ok(true) => CallEnd::Ok,
        Ok(false) => CallEnd::Fail,
        Err(error) => outcome_of(&error),
    };
    calls.push(client, began, end, op);
}
