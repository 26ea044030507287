//! Runs a handler for each task of a queue, extends its lease meanwhile, and settles the task.
//!
//! The workers of Python and Node.js consist of the same steps: [`Queue::take_for_worker`],
//! [`Task::hold`] and [`Task::answer`].

use std::fmt::Display;
use std::future::pending;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, Shared, TryFutureExt, join};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::Queue;
use super::take::pause_after;
use super::task::{Task, TaskId};
use crate::driver::{Patience, TIMEOUT_MAX};
use crate::error::Error;

/// Extensions within the length of a lease, so that one may fail.
const EXTENSIONS_PER_LEASE: u32 = 3;

/// Pause after a call has failed in an outage, unless a node asks for more.
const OUTAGE_PAUSE: Duration = Duration::from_secs(1);

/// Time for which a worker asks for the result of a take: as long as a shard keeps one.
const TAKE_PATIENCE: Duration = Duration::from_secs(600);

type Handler = Arc<dyn Fn(TakenTask) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Builder of a worker, from [`Queue::worker`].
#[must_use = "a worker does nothing until it is run"]
pub struct Worker {
    queue: Queue,
    concurrency: usize,
    time_limit: Duration,
    drains: bool,
    stop: Shared<BoxFuture<'static, ()>>,
}

/// A task as the handler of a [`Worker`] gets it.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct TakenTask {
    /// The id that the push returned.
    pub id: TaskId,
    /// The body.
    pub body: Bytes,
    /// The number of this attempt, from 1.
    pub attempt: u32,
    release: ReleaseDelay,
}

/// The delay with which a handler has released its task. Comparisons ignore it.
#[derive(Clone, Debug, Default)]
struct ReleaseDelay(Arc<OnceLock<Duration>>);

/// Why a worker has ended a handler.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Interruption {
    /// Another take has moved the task, or it was purged. It needs no answer.
    LeaseLost,
    /// The handler has passed this time limit. The attempt must fail.
    TimeLimit(Duration),
}

/// How a worker ends an attempt.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Answer {
    /// See [`Task::done`].
    Done,
    /// See [`Task::fail_with`].
    Fail(String, Option<Duration>),
    /// See [`Task::release`].
    Release(Duration),
}

impl TakenTask {
    /// Has the worker hand the task back when the handler ends, whatever that returns. The task is
    /// then due after `delay`, and this attempt does not count.
    pub fn release(&self, delay: Duration) {
        self.release.0.get_or_init(|| delay);
    }
}

impl PartialEq for ReleaseDelay {
    fn eq(&self, _: &ReleaseDelay) -> bool {
        true
    }
}

impl Eq for ReleaseDelay {}

impl Display for Interruption {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Interruption::LeaseLost => write!(out, "a task's lease was lost, so it may run twice"),
            Interruption::TimeLimit(limit) => {
                write!(out, "the handler has exceeded its time limit of {limit:?}")
            }
        }
    }
}

impl Queue {
    /// Returns a worker with this handle's visibility timeout and retries.
    pub fn worker(&self) -> Worker {
        let (queue, stop) = (self.clone(), pending().boxed().shared());
        Worker { queue, concurrency: 1, time_limit: Duration::MAX, drains: false, stop }
    }

    /// Waits for tasks, also through outages, and takes up to `max()`. Returns `None` once `stop`
    /// completes, unless a take is in flight: that gets the time of one more call. A worker that
    /// `drains` does not wait. It gets an outage's error, or an empty list if no task is due.
    #[doc(hidden)]
    pub async fn take_for_worker(
        &self,
        mut max: impl FnMut() -> usize,
        drains: bool,
        stop: impl Future<Output = ()>,
    ) -> Result<Option<Vec<Task>>, Error> {
        let driver = &self.owner.context.driver;
        let patience = if drains { self.visibility_timeout } else { TAKE_PATIENCE };
        let (mut stop, mut misses, mut pause) = (pin!(stop), 0_u32, Duration::ZERO);
        loop {
            let is_due = async {
                if !pause.is_zero() {
                    sleep(pause).await;
                }
                match (drains, misses) {
                    (false, _) => self.should_take(misses, Instant::now() + TIMEOUT_MAX).await,
                    (true, 0) => Ok(true),
                    // A take that only moves tasks to the dead ones may leave others behind.
                    (true, _) => self.wait(Duration::ZERO).await,
                }
            };
            let is_due = tokio::select! {
                biased;
                () = &mut stop => return Ok(None),
                is_due = is_due => is_due,
            };
            let taken = match is_due {
                Ok(false) if drains => return Ok(Some(Vec::new())),
                Ok(_) => {
                    let (queue, max, patience) =
                        (self.clone(), max(), Patience::WhileUnknown(patience));
                    let mut taking =
                        async move { queue.take_patiently(max, patience).await }.boxed();
                    tokio::select! {
                        biased;
                        taken = &mut taking => taken,
                        () = &mut stop => {
                            let Ok(taken) = timeout(driver.operation_timeout(), &mut taking).await
                            else {
                                driver.spawn(release_all(taking));
                                return Ok(None);
                            };
                            return Ok(taken.ok().filter(|tasks| !tasks.is_empty()));
                        }
                    }
                }
                Err(error) => Err(error),
            };
            misses = misses.saturating_add(1);
            pause = match taken {
                Ok(tasks) if !tasks.is_empty() => return Ok(Some(tasks)),
                Ok(_) if drains => pause_after(misses),
                Ok(_) => Duration::ZERO,
                Err(error) if drains || error.is_final() => return Err(error),
                Err(error) => {
                    tracing::warn!(queue = &*self.name, %error, "cannot take tasks");
                    misses = 0;
                    OUTAGE_PAUSE.max(error.retry_after().unwrap_or_default())
                }
            };
        }
    }
}

impl Worker {
    /// Sets how many handlers run at once. Default 1.
    pub fn concurrency(mut self, handlers: usize) -> Worker {
        self.concurrency = handlers;
        self
    }

    /// Limits the time of a handler. It is then cancelled at its next `await`, and its attempt
    /// fails. By default, a handler that hangs keeps its task.
    pub fn time_limit(mut self, limit: Duration) -> Worker {
        self.time_limit = limit;
        self
    }

    /// Stops the worker when `signal` completes: it takes no further task, and lets the running
    /// handlers end.
    pub fn stop_on(mut self, signal: impl Future + Send + 'static) -> Worker {
        self.stop = signal.map(drop).boxed().shared();
        self
    }

    /// Ends the worker when no task is due and none of its handlers runs. Tasks that are delayed,
    /// as after a failure, stay in the queue. An outage then ends it too, with the error, and so
    /// does a queue that [does not exist](Queue::check_exists).
    pub fn drain(mut self) -> Worker {
        self.drains = true;
        self
    }

    /// Runs `handler` for each task, on a tokio task of its own, and extends the lease meanwhile.
    /// `Ok` finishes the task. An error or a panic fails only this attempt, is logged, and is the
    /// reason of a dead task. If the lease is lost, the handler is cancelled at its next `await`.
    ///
    /// The worker outlasts outages. An error that lasts, such as a missing grant or a closed
    /// client, stops it, and is returned once the handlers have ended. Dropping the future cancels
    /// the handlers, and costs their tasks an attempt.
    pub fn run<F, E>(
        self,
        handler: impl Fn(TakenTask) -> F + Send + Sync + 'static,
    ) -> BoxFuture<'static, Result<(), Error>>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display,
    {
        // The alternate form shows an error's causes.
        let handler = move |task| handler(task).map_err(|error| format!("{error:#}")).boxed();
        self.run_boxed(Arc::new(handler))
    }

    fn run_boxed(self, handler: Handler) -> BoxFuture<'static, Result<(), Error>> {
        Box::pin(async move {
            if self.concurrency == 0 || self.time_limit.is_zero() {
                return Err(Error::invalid("concurrency and time_limit must be above zero"));
            }
            if self.drains {
                self.queue.check_exists().await?;
            }
            let mut running = JoinSet::new();
            let result = self.take_tasks(&handler, &mut running).await;
            while running.join_next().await.is_some() {}
            result
        })
    }

    /// Starts handlers until the worker stops, has drained the queue, or gets an error.
    async fn take_tasks(&self, handler: &Handler, running: &mut JoinSet<()>) -> Result<(), Error> {
        let Worker { ref queue, concurrency, time_limit, drains, ref stop } = *self;
        loop {
            while running.len() >= concurrency {
                running.join_next().await;
            }
            let free = || {
                while running.try_join_next().is_some() {}
                concurrency - running.len()
            };
            let Some(tasks) = queue.take_for_worker(free, drains, stop.clone()).await? else {
                return Ok(());
            };
            if tasks.is_empty() && running.is_empty() {
                return Ok(());
            } else if tasks.is_empty() {
                tokio::select! {
                    biased;
                    () = stop.clone() => return Ok(()),
                    _ = running.join_next() => {}
                    is_due = queue.should_take(2, Instant::now() + TIMEOUT_MAX) => { is_due?; }
                }
            }
            for task in tasks {
                running.spawn(work(task, handler.clone(), queue.visibility_timeout, time_limit));
            }
        }
    }
}

impl Task {
    /// Extends the lease until `handling` ends. Drops it at the time limit, or if the lease is lost.
    #[doc(hidden)]
    pub async fn hold<T>(
        &mut self,
        lease: Duration,
        time_limit: Duration,
        handling: impl Future<Output = T>,
    ) -> Result<T, Interruption> {
        let (name, id, ended) = (self.tasks.queue.clone(), self.id, CancellationToken::new());
        let handling = async {
            let _ends = ended.drop_guard_ref();
            match ended.run_until_cancelled(timeout(time_limit, handling)).await {
                Some(handled) => handled.map_err(|_| Interruption::TimeLimit(time_limit)),
                None => Err(Interruption::LeaseLost),
            }
        };
        let extending = async {
            // Counted from the start of a call, since one that fails takes seconds.
            let next = || sleep(lease / EXTENSIONS_PER_LEASE);
            let mut pause = next();
            while ended.run_until_cancelled(pause).await.is_some() {
                pause = next();
                match self.extend(lease).await {
                    Ok(true) => {}
                    Ok(false) => return ended.cancel(),
                    Err(error) => {
                        tracing::warn!(queue = &*name, %id, %error, "cannot extend a task's lease")
                    }
                }
            }
        };
        let handled = join(handling, extending).await.0;
        if let Err(interruption) = &handled {
            tracing::warn!(queue = &*name, %id, "{interruption}");
        }
        handled
    }

    /// Ends the attempt, and keeps trying for a lease in an outage. Warns unless it returns true.
    #[doc(hidden)]
    pub async fn answer(mut self, lease: Duration, answer: Answer) -> Result<bool, Error> {
        let (name, id) = (self.tasks.queue.clone(), self.id);
        self.tasks.patience = Patience::Always(lease);
        let answered = match answer {
            Answer::Done => self.done().await,
            Answer::Fail(reason, delay) => self.fail_with(&reason, delay).await,
            Answer::Release(delay) => self.release(delay).await,
        };
        let queue = &*name;
        match &answered {
            Ok(true) => {}
            Ok(false) => tracing::warn!(queue, %id, "{}", Interruption::LeaseLost),
            Err(error) => {
                tracing::warn!(queue, %id, %error, "cannot settle a task, so it may come again")
            }
        }
        answered
    }
}

/// Runs the handler for one task, and settles the task.
async fn work(mut task: Task, handler: Handler, lease: Duration, time_limit: Duration) {
    let (id, attempt, release) = (task.id, task.attempt, ReleaseDelay::default());
    let taken = TakenTask { id, body: task.body.clone(), attempt, release: release.clone() };
    let handling = AbortOnDropHandle::new(tokio::spawn(async move { handler(taken).await }));
    let handled = match task.hold(lease, time_limit, handling).await {
        Ok(ended) => ended.unwrap_or_else(|panic| Err(panic.to_string())),
        Err(Interruption::LeaseLost) => return,
        Err(overdue) => Err(overdue.to_string()),
    };
    let answer = match (release.0.get(), handled) {
        (Some(delay), _) => Answer::Release(*delay),
        (None, Ok(())) => Answer::Done,
        (None, Err(error)) => {
            tracing::warn!(queue = &*task.tasks.queue, %id, attempt, error, "a task has failed");
            Answer::Fail(error, None)
        }
    };
    // It has warned of a failure.
    drop(task.answer(lease, answer).await);
}

/// Hands back the tasks of a take whose worker has stopped.
async fn release_all(taking: BoxFuture<'static, Result<Vec<Task>, Error>>) {
    for task in taking.await.unwrap_or_default() {
        drop(task.answer(TAKE_PATIENCE, Answer::Release(Duration::ZERO)).await);
    }
}
