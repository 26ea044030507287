//! Keeps watches, members, queue workers, deliveries and tasks between calls.
//!
//! A task owns each, and serves the requests for its number until that is given up. Streams are
//! read only on request, so a slow consumer holds one batch and the Rust client's own buffers.

use std::pin::pin;
use std::time::Duration;

use coracle_client::queue::Retries;
use coracle_client::subscription::{Delivery, Member, Message, Subscription};
use coracle_client::watch::Watch;
use coracle_client::{Error, ErrorKind, Event, Keyspace, Outcome, Queue, Task, WatchStream};
use coracle_proto::queue::WAIT_MAX;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

use crate::failure::Failure;
use crate::locks::{RETRY_PAUSE, is_passing};
use crate::named::{Named, Value};
use crate::pending::{Caller, Holding, PendingCalls, Request};
use crate::settings::set;

/// Events at which a watch's batch ends, so that converting it stalls no event loop.
const BATCH_EVENTS_MAX: usize = 1_024;

/// Bytes of keys and values at which it ends likewise.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// Default time for which a task outlasts a dead worker.
const LEASE_DEFAULT: Duration = Duration::from_secs(30);

/// Shortest lease. Each third of a lease costs a write.
const LEASE_MIN: Duration = Duration::from_secs(1);

/// Growth of a worker's pause with each take that finds nothing, although a task seemed due.
const MISS_PAUSE: Duration = Duration::from_millis(10);

type Requests = mpsc::UnboundedReceiver<Request>;

/// The settings of one loop over a queue.
struct QueueWorker {
    queue: Queue,
    lease: Duration,
    /// Time after a take at which its attempt fails.
    time_limit: Option<Duration>,
    /// Whether the loop ends once no task is due.
    drains: bool,
}

/// Runs `watch`, `subscribe` or `consume`. Answers the stream's number.
pub(crate) fn open(
    caller: Caller<'_>,
    keyspace: &Keyspace,
    named: &Named,
) -> Result<Value, Failure> {
    let Caller { calls, id, .. } = caller;
    match named.call.as_str() {
        "watch" => {
            let range = named.range();
            let mut watch = keyspace.watch(&range).prefix(range.prefix);
            watch = set(watch, named.version("after"), Watch::after);
            watch = if named.flag("with_snapshot") { watch.with_snapshot() } else { watch };
            watch = if named.flag("with_before") { watch.with_before() } else { watch };
            watch = if named.flag("keys_only") { watch.keys_only() } else { watch };
            keep(calls, id, |requests| own_watch(watch.stream(), requests))
        }
        "subscribe" => {
            let member = subscription(caller, keyspace, named).stream();
            keep(calls, id, |requests| own_member(member, requests))
        }
        _ => {
            let worker = QueueWorker::new(keyspace, named)?;
            keep(calls, id, |requests| own_queue(worker, requests))
        }
    }
}

/// Runs `next` for a stream, or `done`, `fail` or `extend` for a delivery or task. The last three
/// answer false if that has ended.
pub(crate) async fn ask(caller: Caller<'_>, named: Named) -> Result<Value, Failure> {
    let (number, is_next) = (named.count("number").unwrap_or_default(), named.call == "next");
    let (reply, replied) = oneshot::channel();
    caller.calls.pass(number, Request { named, calls: caller.calls.clone(), id: caller.id, reply });
    replied.await.unwrap_or_else(|_| if is_next { Err(ended()) } else { Ok(Value::Flag(false)) })
}

/// Returns the subscription that a call names. It may be of any keyspace if the call names none.
pub(crate) fn subscription(caller: Caller<'_>, keyspace: &Keyspace, named: &Named) -> Subscription {
    let subscription = keyspace.subscribe(named.text("name"));
    if caller.names_keyspace { subscription } else { subscription.of_any_keyspace() }
}

pub(crate) fn retries(named: &Named) -> Retries {
    let default = Retries::default();
    let attempts = named.count("attempts").map(|it| u32::try_from(it).unwrap_or(Retries::FOREVER));
    Retries {
        attempts: attempts.unwrap_or(default.attempts),
        backoff_min: named.duration("backoff_min").unwrap_or(default.backoff_min),
        backoff_max: named.duration("backoff_max").unwrap_or(default.backoff_max),
    }
}

/// Starts an owner under a call's number, and returns that. If the call has ended, the owner finds
/// itself given up. A closing client waits briefly for it.
fn keep<F: Future<Output = ()> + Send + 'static>(
    calls: &PendingCalls,
    id: u64,
    owner: impl FnOnce(Requests) -> F,
) -> Result<Value, Failure> {
    let (sender, requests) = mpsc::unbounded_channel();
    let (owner, keeper) = (owner(requests), calls.keepers.subscribe());
    tokio::spawn(async move {
        owner.await;
        drop(keeper);
    });
    calls.hold(id, Holding::Feed(sender)).map(|()| Value::Count(id))
}

/// Waits for a stream's next item. Returns `None`, which ends the stream, if the request is
/// cancelled or the stream given up. So no consumer goes on after an item that it never got.
async fn wanted<T>(
    request: &mut Request,
    requests: &mut Requests,
    next: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        biased;
        () = request.reply.closed() => None,
        _ = requests.recv() => None,
        item = next => Some(item),
    }
}

/// Answers lists of changes and resolved versions.
async fn own_watch(mut events: WatchStream, mut requests: Requests) {
    while let Some(mut request) = requests.recv().await {
        let mut next = wanted(&mut request, &mut requests, events.next()).await.flatten();
        if next.is_none() {
            return;
        }
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(Ok(event)) = next.take_if(|next| next.is_ok()) {
            batch.push(match event {
                Event::Resolved(version) => Value::Version(version),
                Event::Change(change) => {
                    let entries = change.entry.iter().chain(&change.before);
                    bytes += change.key.len() + entries.map(|it| it.value.len()).sum::<usize>();
                    Value::change(change)
                }
            });
            if batch.len() < BATCH_EVENTS_MAX && bytes < BATCH_BYTES_MAX {
                next = events.next().now_or_never().flatten();
            }
        }
        drop(request.reply.send(Ok(Value::List(batch))));
        if let Some(Err(error)) = next {
            if let Some(request) = requests.recv().await {
                drop(request.reply.send(Err(error.into())));
            }
            return;
        }
    }
}

/// Answers deliveries and gaps, and leaves at the end.
async fn own_member(mut member: Member, mut requests: Requests) {
    while let Some(mut request) = requests.recv().await {
        // The packages ask again only after the handler of a gap has returned.
        let next = async {
            member.acknowledge_gap();
            member.next().await
        };
        let Some(Some(next)) = wanted(&mut request, &mut requests, next).await else {
            break;
        };
        let answer = match next {
            Err(error) => Err(Failure::from(error)),
            Ok(Message::Gap { partition, after, oldest }) => Ok(Value::Record(vec![
                ("partition", Value::Count(partition.into())),
                ("after", Value::Version(after)),
                ("oldest", Value::Version(oldest)),
            ])),
            Ok(Message::Change(delivery)) => {
                let fields = vec![
                    ("number", Value::Count(request.id)),
                    ("change", Value::change(delivery.change().clone())),
                    ("attempt", Value::Count(delivery.attempt().into())),
                    ("isDeadLetter", Value::Flag(delivery.is_dead_letter())),
                ];
                keep(&request.calls, request.id, |requests| own_delivery(delivery, requests))
                    .map(|_| Value::Record(fields))
            }
        };
        drop(request.reply.send(answer));
    }
    drop(requests);
    if let Err(error) = member.leave().await {
        tracing::debug!(%error, "a member has not left, and is left to expire");
    }
}

/// A delivery that is given up fails.
async fn own_delivery(delivery: Delivery, mut requests: Requests) {
    while let Some(Request { named, reply, .. }) = requests.recv().await {
        if named.call == "extend" {
            let is_held = delivery.extend(named.duration("lease").unwrap_or_default());
            drop(reply.send(Ok(Value::Flag(is_held))));
            continue;
        }
        match named.call == "done" {
            true => delivery.ack(),
            false => delivery.fail(),
        }
        drop(reply.send(Ok(Value::Flag(true))));
        return;
    }
}

/// Answers tasks, or nothing once the queue is drained. It takes none ahead, which other workers
/// could have had.
async fn own_queue(worker: QueueWorker, mut requests: Requests) {
    let QueueWorker { lease, time_limit, .. } = worker;
    let limit_ms = time_limit.map(|it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX));
    while let Some(mut request) = requests.recv().await {
        let Some(taken) = worker.take(&mut request, &mut requests).await else { return };
        let answer = taken.map_err(Failure::from).and_then(|task| {
            let Some(task) = task else { return Ok(Value::Null) };
            let fields = vec![
                ("number", Value::Count(request.id)),
                ("id", Value::Text(task.id().to_string())),
                ("body", Value::Bytes(task.body().clone())),
                ("attempt", Value::Count(task.attempt().into())),
                ("timeLimitMs", limit_ms.map_or(Value::Null, Value::Count)),
            ];
            let owner = |requests| own_task(task, lease, time_limit, requests);
            keep(&request.calls, request.id, owner).map(|_| Value::Record(fields))
        });
        drop(request.reply.send(answer));
    }
}

impl QueueWorker {
    fn new(keyspace: &Keyspace, named: &Named) -> Result<QueueWorker, Failure> {
        let lease = named.duration("lease").unwrap_or(LEASE_DEFAULT);
        if lease < LEASE_MIN {
            let message = format!("the lease is {lease:?}, must be at least {LEASE_MIN:?}");
            return Err(Failure::invalid(message));
        }
        let time_limit = named.duration("time_limit");
        if time_limit == Some(Duration::ZERO) {
            return Err(Failure::invalid("time_limit is zero: omit it for no limit"));
        }
        let queue = keyspace.queue(named.text("name"));
        let queue = queue.visibility_timeout(lease).retries(retries(named));
        Ok(QueueWorker { queue, lease, time_limit, drains: named.flag("drain") })
    }

    /// Takes a task, or none if the queue is drained. Like [`wanted`], it returns `None` to end the
    /// stream, but only between takes: the task of a dropped take would sit out its lease.
    async fn take(
        &self,
        request: &mut Request,
        requests: &mut Requests,
    ) -> Option<Result<Option<Task>, Error>> {
        if self.drains
            && let Err(error) = wanted(request, requests, self.queue.check_exists()).await?
        {
            return Some(Err(error));
        }
        let mut pause = Duration::ZERO;
        loop {
            wanted(request, requests, std::future::ready(())).await?;
            match self.queue.try_take(1).await.map(|mut tasks| tasks.pop()) {
                Ok(None) => {}
                Err(error) if self.outlasts(&error) => pause = RETRY_PAUSE,
                result => return Some(result),
            }
            match wanted(request, requests, self.wait(pause)).await? {
                Ok(true) => pause = RETRY_PAUSE.min(pause + MISS_PAUSE),
                result => return Some(result.map(|_| None)),
            }
        }
    }

    /// Pauses, and waits until a task is probably due. A worker that drains only looks.
    async fn wait(&self, pause: Duration) -> Result<bool, Error> {
        sleep(pause).await;
        loop {
            match self.queue.wait(if self.drains { Duration::ZERO } else { WAIT_MAX }).await {
                Ok(false) if !self.drains => {}
                Err(error) if self.outlasts(&error) => sleep(RETRY_PAUSE).await,
                result => return result,
            }
        }
    }

    /// Returns whether the worker waits out this error. One that drains must end, or the runs of a
    /// cron job would pile up during an outage.
    fn outlasts(&self, error: &Error) -> bool {
        !self.drains && is_passing(error)
    }
}

/// Extends the lease until the task is answered. It fails if it is given up, or at the time limit.
async fn own_task(
    mut task: Task,
    lease: Duration,
    limit: Option<Duration>,
    mut requests: Requests,
) {
    let mut overdue = pin!(sleep(limit.unwrap_or(Duration::MAX)));
    let mut extension = pin!(sleep(lease / 3));
    let request = loop {
        tokio::select! {
            biased;
            request = requests.recv() => break request,
            () = &mut overdue, if limit.is_some() => {
                tracing::warn!(task = %task.id(), "a handler has passed its time limit, and fails");
                break None;
            }
            // After an error the lease may still hold. The next round tells.
            () = &mut extension => {
                extension.set(sleep(lease / 3));
                if matches!(task.extend(lease).await, Ok(false)) {
                    return;
                }
            }
        }
    };
    let Some(Request { named, reply, .. }) = request else {
        if let Err(error) = task.fail().await {
            tracing::debug!(%error, "a task was not handed back, and waits for its lease to end");
        }
        return;
    };
    let result = match named.duration("delay") {
        _ if named.call == "done" => task.done().await,
        Some(delay) => task.retry_after(delay).await,
        None => task.fail().await,
    };
    drop(reply.send(result.map(Value::Flag).map_err(Failure::from)));
}

fn ended() -> Failure {
    let message = "this stream has ended, or belongs to the parent process: open a new one";
    Failure::new(ErrorKind::Closed, Outcome::NotApplied, message)
}
