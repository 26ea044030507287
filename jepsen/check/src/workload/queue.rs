//! Runs the queue workload: clients push tasks and take them. They finish most, fail, extend or
//! abandon some, sleep through the lease of others, and fail a few until they are dead.
//!
//! Each client also runs a worker on a second queue, whose tasks have one attempt.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use coracle_client::queue::Retries;
use coracle_client::scan::Scan;
use coracle_client::{Client, Error, Queue, Task};
use coracle_proto::queue::new_record;
use coracle_proto::queue_keys::QueueKey;
use coracle_proto::v1::TaskRecord;
use futures_util::TryStreamExt;
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{Actor, Workload, number_in, outcome_of, until_stopped};
use crate::checker::Violation;
use crate::checker::queues::{self, ATTEMPTS_MAX, EXTENSION, LEASE, QueueOp, SLACK, TASKS_MAX};
use crate::history::calls::{Call, CallEnd, Calls};
use crate::ring;

/// One in this many of a client's tasks fails every attempt.
const FAILING_ONE_IN: u64 = 12;
/// Wait after a failure: short, so that tasks die within a run.
const BACKOFF: Duration = Duration::from_millis(20);
/// Delay of a push that has one.
const DELAY: Duration = Duration::from_secs(1);
/// Longest wait of a take: far below the time from which a take is doubtful.
const WAIT_MS_MAX: u64 = 300;
/// Lease of the final read's takes: so long that it gets each task once.
const FINAL_LEASE: Duration = Duration::from_secs(600);
/// Time for which the final read goes on asking in vain while a task is due.
const FINAL_PATIENCE: Duration = Duration::from_secs(5);
/// The queue whose tasks have one attempt.
const ONCE: &str = "queue-once";
/// Time between a client's pushes to it.
const ONCE_PAUSE: Duration = Duration::from_millis(100);
/// Time after the stop from which its worker may have given up a take: below any call's timeout.
const STOP_TIME: Duration = Duration::from_millis(500);

/// The queue workload.
pub struct Queues;

/// A client that records its calls.
struct Worker {
    number: u32,
    client: Client,
    queue: Queue,
    calls: Calls<QueueOp>,
}

impl Workload for Queues {
    type Op = QueueOp;
    const NAME: &'static str = "queue";
    const CLIENTS: u32 = 3;
    const PAUSE: Duration = Duration::from_millis(60);

    async fn set_up(client: Client) -> Result<(), Error> {
        ring::queue(&client, ONCE).create().await?;
        ring::queue(&client, Self::NAME).create().await
    }

    async fn work(actor: Actor, calls: Calls<QueueOp>) {
        let (client, stop) = (actor.client.clone(), actor.stop.clone());
        let once = Box::pin(work_once(actor.number, client, stop, calls.clone()));
        tokio::join!(biased; work_by_calls(actor, calls), once);
    }

    async fn read_final(client: Client, calls: Calls<QueueOp>) -> Result<(), String> {
        let worker = Worker::new(0, &client, FINAL_LEASE, calls.clone());
        let overlooked = worker.take_all_due().await.map_err(|error| error.to_string())?;
        let began = calls.now_us();
        for (key, record) in stored_tasks(&client, Self::NAME).await? {
            let is_dead = key.starts_with(format!("{}/dead/", Self::NAME).as_bytes());
            let (task, attempts) = (number_in(&record.body), record.attempts);
            calls.push(0, began, CallEnd::Ok, QueueOp::Left { task, attempts, is_dead });
        }
        for task in overlooked {
            calls.push(0, began, CallEnd::Ok, QueueOp::Overlooked { task });
        }
        let taken = stored_tasks(&client, ONCE).await?.into_iter().filter(|it| it.1.attempts > 0);
        for (_, record) in taken {
            calls.push(0, began, CallEnd::Ok, QueueOp::Spent { task: number_in(&record.body) });
        }
        calls.push(0, began, CallEnd::Ok, QueueOp::Final);
        Ok(())
    }

    fn check(calls: &[Call<QueueOp>]) -> Vec<Violation> {
        queues::check(calls)
    }
}

/// Pushes, takes and settles the tasks of the first queue.
async fn work_by_calls(mut actor: Actor, calls: Calls<QueueOp>) {
    let (worker, mut sequence) = (Worker::new(actor.number, &actor.client, LEASE, calls), 0);
    let mut overslept: VecDeque<(Instant, Task)> = VecDeque::new();
    while actor.proceed().await {
        if let Some((_, mut task)) = overslept.pop_front_if(|(end, _)| *end < Instant::now()) {
            if actor.rng.one_in(3) {
                worker.extend(&mut task).await;
            }
            worker.end(task, actor.rng.one_in(2)).await;
        }
        if actor.rng.one_in(3) {
            sequence += 1;
            let task = actor.unique(sequence);
            // The history has the outcome.
            let _ = match actor.rng.below(8) {
                0 => worker.push(task, None).await,
                kind => worker.push(task, Some(DELAY * u32::from(kind <= 2))).await,
            };
            continue;
        }
        let wait = Duration::from_millis(actor.rng.below(2) * actor.rng.below(WAIT_MS_MAX));
        // The tasks of a failed take come due again.
        let tasks = worker.take(wait).await.unwrap_or_default();
        for mut task in tasks {
            let fails = (number_in(task.body()) >> 8).is_multiple_of(FAILING_ONE_IN);
            let kind = actor.rng.below(10);
            // The checker compares a lease that runs out with the next one.
            if !fails && (kind <= 1 || task.attempt() > 1) {
                worker.read_lease(&task).await;
            }
            if actor.rng.one_in(4) {
                worker.extend(&mut task).await;
            }
            match kind {
                _ if fails => worker.end(task, false).await,
                0 => drop(task),
                1 => overslept.push_back((Instant::now() + LEASE, task)),
                kind => worker.end(task, kind != 2).await,
            }
        }
    }
}

/// Pushes tasks with one attempt, and runs a worker for them. Its leases outlast the run, so it must
/// learn the result of each take, however long the shard has no majority.
async fn work_once(
    number: u32,
    client: Client,
    stop: watch::Receiver<bool>,
    calls: Calls<QueueOp>,
) {
    let queue = ring::queue(&client, ONCE).visibility_timeout(FINAL_LEASE);
    let queue = queue.retries(Retries { attempts: 1, ..Retries::default() });
    let pushing = async {
        for sequence in 1..u64::MAX {
            // Only a task that is stored matters.
            let _ = queue.push((sequence << 8 | u64::from(number)).to_string()).await;
            sleep(ONCE_PAUSE).await;
        }
    };
    let history = calls.clone();
    let worker = queue.worker().stop_on(until_stopped(stop.clone(), std::future::pending()));
    let working = worker.run(move |task| {
        let op = QueueOp::Handle { task: number_in(&task.body) };
        history.push(number, history.now_us(), CallEnd::Ok, op);
        std::future::ready(Ok::<(), String>(()))
    });
    let overdue = async {
        until_stopped(stop, pushing).await;
        sleep(STOP_TIME).await;
    };
    tokio::select! {
        biased;
        Ok(()) = working => {}
        () = overdue => calls.push(number, calls.now_us(), CallEnd::Ok, QueueOp::Abandon),
    }
}

/// Reads a queue's waiting and dead tasks at one version, by the documented key layout.
pub(super) async fn stored_tasks(
    client: &Client,
    queue: &str,
) -> Result<Vec<(Bytes, TaskRecord)>, String> {
    tasks_in(ring::queues(client).scan(..), queue).await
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

impl Worker {
    fn new(number: u32, client: &Client, lease: Duration, calls: Calls<QueueOp>) -> Worker {
        let retries =
            Retries { attempts: ATTEMPTS_MAX, backoff_min: BACKOFF, backoff_max: BACKOFF };
        let queue = ring::queue(client, Queues::NAME).visibility_timeout(lease).retries(retries);
        Worker { number, client: client.clone(), queue, calls }
    }

    /// Pushes a task. Without a `delay` it has long been due, like one from a late commit or a
    /// restore, so it lies before all that the leader has handed out.
    async fn push(&self, task: u64, delay: Option<Duration>) -> Result<(), Error> {
        let (began, body) = (self.calls.now_us(), Bytes::from(task.to_string()));
        let pushed = match delay {
            Some(delay) => self.queue.push_after(body, delay).await.map(drop),
            None => {
                let key = QueueKey::Due(1, task.into()).encode(Queues::NAME);
                ring::queues(&self.client).put(key, new_record(body, 1)).await.map(drop)
            }
        };
        let end = pushed.as_ref().map_or_else(outcome_of, |()| CallEnd::Ok);
        self.calls.push(self.number, began, end, QueueOp::Push { task });
        pushed
    }

    async fn take(&self, wait: Duration) -> Result<Vec<Task>, Error> {
        let (calls, began) = (&self.calls, self.calls.now_us());
        let taken = self.queue.take_within(TASKS_MAX, wait).await;
        let is_slow = calls.now_us() - began >= (LEASE - SLACK).as_micros() as u64;
        match taken.as_ref().map_or_else(outcome_of, |_| CallEnd::Ok) {
            CallEnd::Unknown => calls.push(self.number, began, CallEnd::Unknown, QueueOp::Doubt),
            // Even a call that fails may have begun with a take that seemed empty.
            _ if is_slow => calls.push(self.number, began, CallEnd::Ok, QueueOp::Doubt),
            _ => {}
        }
        for task in taken.iter().flatten() {
            let op = QueueOp::Take { task: number_in(task.body()), attempt: task.attempt() };
            calls.push(self.number, began, CallEnd::Ok, op);
        }
        taken
    }

    /// Records the stored end of a task's lease, if it can be read.
    async fn read_lease(&self, task: &Task) {
        let (began, attempt) = (self.calls.now_us(), task.attempt());
        let waiting = self.queue.peek(usize::MAX).await.unwrap_or_default();
        if let Some(it) = waiting.iter().find(|it| (it.id, it.attempts) == (task.id(), attempt)) {
            let op = QueueOp::Lease { task: number_in(task.body()), attempt, end_ms: it.due_ms };
            self.calls.push(self.number, began, CallEnd::Ok, op);
        }
    }

    async fn extend(&self, task: &mut Task) {
        let op = QueueOp::Extend { task: number_in(task.body()), attempt: task.attempt() };
        self.settle(op, task.extend(EXTENSION)).await;
        self.read_lease(task).await;
    }

    async fn end(&self, task: Task, is_done: bool) {
        let op = QueueOp::End { task: number_in(task.body()), attempt: task.attempt(), is_done };
        match is_done {
            true => self.settle(op, task.done()).await,
            false if task.attempt() % 2 == 1 => self.settle(op, task.fail()).await,
            false => self.settle(op, task.retry_after(BACKOFF)).await,
        }
    }

    async fn settle(&self, op: QueueOp, call: impl Future<Output = Result<bool, Error>>) {
        let began = self.calls.now_us();
        let end = match call.await {
            Ok(true) => CallEnd::Ok,
            Ok(false) => CallEnd::Fail,
            Err(error) => outcome_of(&error),
        };
        self.calls.push(self.number, began, end, op);
    }

    /// Takes tasks until none is due, and keeps them. Returns those that stay due.
    async fn take_all_due(&self) -> Result<Vec<u64>, Error> {
        while !self.take(Duration::ZERO).await?.is_empty() {}
        // Any new leader has searched the whole queue by now, so only this can fall behind it.
        self.push(self.calls.now_us() << 8, None).await?;
        let now_ms = self.client.checked_server_time_ms(FINAL_PATIENCE).await?;
        let due_ms = now_ms - SLACK.as_millis() as u64;
        let deadline = Instant::now() + FINAL_PATIENCE;
        loop {
            while !self.take(Duration::from_millis(WAIT_MS_MAX)).await?.is_empty() {}
            let mut waiting = self.queue.peek(usize::MAX).await?;
            waiting.retain(|task| task.due_ms <= due_ms);
            if waiting.is_empty() || Instant::now() >= deadline {
                return Ok(waiting.iter().map(|task| number_in(&task.body)).collect());
            }
        }
    }
}
