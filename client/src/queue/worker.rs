//! Runs a handler for each task of a queue, extends its lease meanwhile, and settles the task.

use std::fmt::Display;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, TryFutureExt, join};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::Queue;
use super::take::pause_after;
use super::task::{Task, TaskId};
use crate::driver::TIMEOUT_MAX;
use crate::error::{Error, ErrorKind};

/// Extensions within the length of a lease, so that one may fail.
const EXTENSIONS_PER_LEASE: u32 = 3;

/// Pause after a call has failed in an outage, unless a node asks for more.
const OUTAGE_PAUSE: Duration = Duration::from_secs(1);

type Handler = Arc<dyn Fn(TakenTask) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Builder of a worker, from [`Queue::worker`].
#[must_use = "a worker does nothing until it is run"]
pub struct Worker {
    queue: Queue,
    concurrency: usize,
    time_limit: Duration,
    drains: bool,
    stop: BoxFuture<'static, ()>,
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
}

impl Queue {
    /// Returns a worker with this handle's visibility timeout and retries.
    pub fn worker(&self) -> Worker {
        let (queue, stop) = (self.clone(), pending().boxed());
        Worker { queue, concurrency: 1, time_limit: Duration::MAX, drains: false, stop }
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
        self.stop = signal.map(drop).boxed();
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
    /// `Ok` finishes the task. An error or a panic fails only this attempt, and is logged.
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

    fn run_boxed(mut self, handler: Handler) -> BoxFuture<'static, Result<(), Error>> {
        Box::pin(async move {
            if self.concurrency == 0 || self.time_limit.is_zero() {
                return Err(Error::invalid("concurrency and time_limit must be above zero"));
            }
            if self.drains {
                self.queue.check_exists().await?;
            }
            let mut running = JoinSet::new();
            let result = loop {
                let error = match self.take_tasks(&handler, &mut running).await {
                    Err(error) if !self.drains && !is_final(&error) => error,
                    result => break result,
                };
                tracing::warn!(queue = &*self.queue.name, %error, "cannot take tasks");
                let pause = OUTAGE_PAUSE.max(error.retry_after().unwrap_or_default());
                if timeout(pause, &mut self.stop).await.is_ok() {
                    break Ok(());
                }
            };
            while running.join_next().await.is_some() {}
            result
        })
    }

    /// Starts handlers until the worker stops, has drained the queue, or a call fails.
    async fn take_tasks(
        &mut self,
        handler: &Handler,
        running: &mut JoinSet<()>,
    ) -> Result<(), Error> {
        let Worker { ref queue, concurrency, time_limit, drains, ref mut stop } = *self;
        let mut misses = 0_u32;
        loop {
            let is_ready = async {
                while running.len() >= concurrency {
                    running.join_next().await;
                }
                let should_take = queue.should_take(misses, Instant::now() + TIMEOUT_MAX);
                match (drains, misses) {
                    (false, _) => should_take.await,
                    (true, 0) => Ok(true),
                    (true, _) => tokio::select! {
                        biased;
                        _ = running.join_next() => Ok(true),
                        result = should_take => result,
                    },
                }
            };
            tokio::select! {
                biased;
                () = &mut *stop => return Ok(()),
                is_ready = is_ready => is_ready?,
            };
            while running.try_join_next().is_some() {}
            // A stop must not drop this call: its tasks would lose an attempt.
            let tasks = queue.try_take(concurrency - running.len()).await?;
            misses = if tasks.is_empty() { misses.saturating_add(1) } else { 0 };
            if drains && tasks.is_empty() && running.is_empty() {
                // A take that only moves tasks to the dead ones may leave others behind.
                if !queue.wait(Duration::ZERO).await? {
                    return Ok(());
                }
                sleep(pause_after(misses)).await;
            }
            for task in tasks {
                running.spawn(work(task, handler.clone(), queue.visibility_timeout, time_limit));
            }
        }
    }
}

/// Runs the handler for one task, and settles the task.
async fn work(mut task: Task, handler: Handler, lease: Duration, time_limit: Duration) {
    let taken = TakenTask { id: task.id, body: task.body.clone(), attempt: task.attempt };
    let (name, ended) = (task.tasks.queue.clone(), CancellationToken::new());
    let (queue, id, attempt) = (&*name, task.id, task.attempt);
    let handling = async {
        let _ends = ended.drop_guard_ref();
        let handling = AbortOnDropHandle::new(tokio::spawn(async move { handler(taken).await }));
        match timeout(time_limit, handling).await {
            Ok(ended) => ended.unwrap_or_else(|panic| Err(panic.to_string())),
            Err(_) => Err(format!("the handler has exceeded its time limit of {time_limit:?}")),
        }
    };
    // An extension in flight is never dropped: on an older server, that would lose the lease.
    let extending = async {
        // Counted from the start of a call, since one that fails takes seconds.
        let next = || sleep(lease / EXTENSIONS_PER_LEASE);
        let mut pause = next();
        while ended.run_until_cancelled(pause).await.is_some() {
            pause = next();
            match task.extend(lease).await {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => tracing::warn!(queue, %id, %error, "cannot extend a task's lease"),
            }
        }
    };
    let settled = match join(handling, extending).await.0 {
        Ok(()) => task.done().await,
        Err(error) => {
            tracing::warn!(queue, %id, attempt, error, "a task has failed");
            task.fail().await
        }
    };
    match settled {
        Ok(true) => {}
        Ok(false) => tracing::warn!(queue, %id, "a task's lease was lost, so it may run twice"),
        Err(error) => {
            tracing::warn!(queue, %id, %error, "cannot settle a task, so it may come again")
        }
    }
}

/// Returns whether an error lasts until the program, its credentials or its grants change.
fn is_final(error: &Error) -> bool {
    use ErrorKind::{Closed, InvalidArgument, NotAllowed, NotFound, Unauthenticated, Unsupported};
    matches!(
        error.kind(),
        Closed | InvalidArgument | NotAllowed | NotFound | Unauthenticated | Unsupported
    )
}
