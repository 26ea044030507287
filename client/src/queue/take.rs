//! Takes due tasks, and waits for them.
//!
//! A take is a write even if it finds nothing, and a wait is a read. So a worker waits first,
//! unless its client's last take from that queue has shown a backlog.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::queue::{TAKE_TASKS_MAX, WAIT_MAX};
use coracle_proto::v1;
use coracle_proto::v1::queue_request::Kind;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::Queue;
use super::store::millis;
use super::task::{Lease, Task, Tasks};
use crate::driver::{Patience, TIMEOUT_MAX};
use crate::error::Error;

/// Shortest and longest time between two looks for a task. They pace waits that end at once without
/// a task.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Age of a taken task from which others probably wait behind it.
const BACKLOG_AGE_MS: u64 = 100;
/// Queues of which a client remembers a backlog. It forgets them all at the next.
const BACKLOGS_MAX: usize = 1_024;

/// The queues whose last take has shown a backlog, each with the keyspace of its handle. The client
/// keeps them, because a caller may make a new handle for each take.
#[derive(Default)]
pub(crate) struct Backlogs(Mutex<BTreeSet<[Arc<str>; 2]>>);

impl Backlogs {
    fn set(&self, queue: [Arc<str>; 2], has_backlog: bool) {
        let mut queues = self.0.lock();
        if !has_backlog {
            queues.remove(&queue);
        } else if queues.insert(queue) && queues.len() > BACKLOGS_MAX {
            queues.clear();
        }
    }
}

impl Queue {
    /// Waits for a due task and takes it. A call that fails or is dropped may have taken one, which
    /// then loses an attempt and comes again after the visibility timeout. To stop without that
    /// risk, use a [`Worker`](super::Worker), or drop only [`Queue::wait`].
    pub async fn take(&self) -> Result<Task, Error> {
        loop {
            if let Some(task) = self.take_within(1, Duration::MAX).await?.pop() {
                return Ok(task);
            }
        }
    }

    /// Like [`Queue::try_take`], but waits up to `wait` for the first task.
    pub async fn take_within(&self, max: usize, wait: Duration) -> Result<Vec<Task>, Error> {
        if max == 0 || wait.is_zero() {
            return self.try_take(max).await;
        }
        let (until, mut misses) = (Instant::now() + wait.min(TIMEOUT_MAX), 0);
        while self.should_take(misses, until).await? {
            let taken = self.try_take(max).await?;
            if !taken.is_empty() || Instant::now() >= until {
                return Ok(taken);
            }
            misses = misses.saturating_add(1);
        }
        Ok(Vec::new())
    }

    /// Takes up to `max` of the oldest due tasks, without waiting for any. It takes at most 256,
    /// and may end with the task at which their bodies reach 1 MiB.
    pub async fn try_take(&self, max: usize) -> Result<Vec<Task>, Error> {
        self.take_patiently(max, Patience::None).await
    }

    pub(super) async fn take_patiently(
        &self,
        max: usize,
        patience: Patience,
    ) -> Result<Vec<Task>, Error> {
        let max = max.min(TAKE_TASKS_MAX);
        let request = self.take_request(max)?;
        if max == 0 {
            return Ok(Vec::new());
        }
        let tasks = &self.tasks().await?;
        let taken = take_from_leader(tasks, request, patience).await;
        let has_more = taken.as_ref().is_ok_and(|(got, is_behind)| *is_behind && got.len() == max);
        tasks.driver.backlogs.set(self.full_name(), has_more);
        Ok(taken.map_err(self.explain())?.0)
    }

    /// Waits up to `timeout` until a task is due, and takes nothing. Returns true if one probably
    /// is. A task ends the wait of only one worker, so call [`Queue::try_take`] next. Cancel-safe.
    ///
    /// In an outage, the call goes on for the client's operation timeout after its wait, which is
    /// at most 20 s at a time. It then fails.
    pub async fn wait(&self, timeout: Duration) -> Result<bool, Error> {
        let tasks = &self.tasks().await?;
        let (until, mut pause) = (Instant::now() + timeout.min(TIMEOUT_MAX), PAUSE_MIN);
        loop {
            let began = Instant::now();
            let wait_ms = millis(until.saturating_duration_since(began).min(WAIT_MAX));
            let (queue, keyspace) = (tasks.queue.to_string(), tasks.wire_keyspace());
            let wait = v1::WaitRequest { queue, wait_ms, take_id: None, keyspace };
            let is_due = tasks.call(Kind::Wait(wait)).await.map_err(self.explain())?.applied;
            if is_due || Instant::now() >= until {
                return Ok(is_due);
            }
            let jittered = pause.mul_f64(0.5 + tasks.driver.watcher.random() / 2.0);
            sleep_until(until.min(began + jittered)).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Waits until a take is likely to get a task, after `misses` takes that got none. Returns
    /// false at `until`. Cancel-safe.
    pub(super) async fn should_take(&self, misses: u32, until: Instant) -> Result<bool, Error> {
        self.take_request(1)?;
        if misses == 0 && self.owner.context.driver.backlogs.0.lock().contains(&self.full_name()) {
            return Ok(true);
        }
        if misses > 1 {
            sleep_until(until.min(Instant::now() + pause_after(misses))).await;
        }
        self.wait(until.saturating_duration_since(Instant::now())).await
    }

    fn full_name(&self) -> [Arc<str>; 2] {
        [self.owner.context.keyspace.clone(), self.name.clone()]
    }

    /// Checks the handle's settings, and returns them as a take of `max` tasks.
    pub(super) fn take_request(&self, max: usize) -> Result<v1::TakeRequest, Error> {
        self.check_name()?;
        self.retries.check()?;
        if self.visibility_timeout.is_zero() {
            return Err(Error::invalid("visibility_timeout is zero: allow time for the work"));
        }
        Ok(v1::TakeRequest {
            queue: self.name.to_string(),
            tasks_max: max as u32,
            lease_ms: millis(self.visibility_timeout),
            attempts_max: self.retries.attempts,
            backoff_min_ms: millis(self.retries.backoff_min),
            backoff_max_ms: millis(self.retries.backoff_max),
            ..Default::default()
        })
    }
}

/// Also returns whether the last task has waited for its worker.
async fn take_from_leader(
    queue: &Tasks,
    request: v1::TakeRequest,
    patience: Patience,
) -> Result<(Vec<Task>, bool), Error> {
    let request = v1::TakeRequest { keyspace: queue.wire_keyspace(), ..request };
    let v1::QueueResponse { tasks, served, .. } =
        queue.driver.call_queue(queue.keyspace.name(), Kind::Take(request), patience).await?;
    let age_ms = |task: &v1::TakenTask| {
        served.map_or(0, |served| served.server_time_ms.saturating_sub(task.created_ms))
    };
    let is_behind = tasks.last().is_some_and(|task| age_ms(task) >= BACKLOG_AGE_MS);
    let task = |v1::TakenTask { id, body, attempt, receipt, .. }| {
        let id = id.parse().map_err(|_| Error::wrong_response(true))?;
        Ok(Task { tasks: queue.clone(), id, body, attempt, lease: Lease::Receipt(receipt) })
    };
    Ok((tasks.into_iter().map(task).collect::<Result<_, Error>>()?, is_behind))
}

/// Returns the pause after this many takes in a row have found nothing, though a task seemed due:
/// others keep getting the tasks, or one cannot be taken now.
pub(super) fn pause_after(misses: u32) -> Duration {
    PAUSE_MIN.saturating_mul(misses.saturating_sub(1)).min(PAUSE_MAX)
}
