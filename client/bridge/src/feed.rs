//! Keeps watches, members, queue workers, deliveries, tasks and waits for an index between calls.
//!
//! A task owns each, and serves the requests for its number until that is given up. Streams are
//! read only on request, so a slow consumer holds one batch and the Rust client's own buffers.

use std::time::Duration;

use coracle_client::index::{CreateIndex, FillStream};
use coracle_client::queue::{Answer, Interruption, Retries};
use coracle_client::subscription::{Delivery, Member, Message, Subscription};
use coracle_client::watch::Watch;
use coracle_client::{Error, ErrorKind, Event, Keyspace, Outcome, Queue, Task, WatchStream};
use futures_util::{FutureExt, StreamExt};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::failure::Failure;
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

/// Longest wait of `left`. A member that takes longer goes on leaving in the background.
const LEAVE_WAIT_MAX: Duration = Duration::from_secs(5);

/// The reason of a task that the program has seen and given up.
const DROPPED: &str = "its worker has dropped it without an answer";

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
            let members = calls.members.clone();
            members.send_if_modified(|members| members.insert(id));
            keep(calls, id, |requests| async move {
                own_member(member, requests).await;
                members.send_if_modified(|members| members.remove(&id));
            })
        }
        _ => {
            let worker = QueueWorker::new(keyspace, named)?;
            keep(calls, id, |requests| own_queue(worker, requests))
        }
    }
}

/// Runs `createIndex`. Answers the number of a stream, whose first `next` declares the index.
pub(crate) fn open_fill(
    caller: Caller<'_>,
    keyspace: &Keyspace,
    named: &Named,
    timeout: Option<Duration>,
) -> Result<Value, Failure> {
    let create = keyspace.create_index(named.text("name"), named.texts("fields"));
    let pattern = Some(named.text("match")).filter(|pattern| !pattern.is_empty());
    let create = set(set(create, pattern, CreateIndex::matching), timeout, CreateIndex::timeout);
    keep(caller.calls, caller.id, |requests| own_fill(create.stream(), requests))
}

/// Runs `left`, which waits until a member that was given up has stored its acknowledgements.
pub(crate) async fn await_leave(caller: Caller<'_>, named: &Named) -> Value {
    let number = named.count("number").unwrap_or_default();
    let mut members = caller.calls.members.subscribe();
    let left = members.wait_for(|members| !members.contains(&number));
    Value::Flag(timeout(LEAVE_WAIT_MAX, left).await.is_ok())
}

/// Runs `next` for a stream, `done` or `fail` for a delivery or task, `extend` for a delivery, or
/// `release`, `held` or `lost` for a task. All but `next` answer false if that has ended.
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

/// Answers the state of an index after each poll, until it is filled.
async fn own_fill(mut reports: FillStream, mut requests: Requests) {
    while let Some(mut request) = requests.recv().await {
        let Some(Some(report)) = wanted(&mut request, &mut requests, reports.next()).await else {
            return;
        };
        drop(request.reply.send(report.map(Value::index).map_err(Failure::from)));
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
    /// stream, but it first awaits a take in flight.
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
        let stop = wanted(request, requests, std::future::pending::<()>()).map(drop);
        let taken = self.queue.take_for_worker(|| 1, self.drains, stop).await.transpose()?;
        Some(taken.map(|mut tasks| tasks.pop()))
    }
}

/// Holds a task until it is answered. If it is given up, it fails, or is handed back unless the
/// program has accepted it.
async fn own_task(
    mut task: Task,
    lease: Duration,
    limit: Option<Duration>,
    mut requests: Requests,
) {
    let (mut is_accepted, mut watchers) = (false, Vec::new());
    let answering = async {
        loop {
            let request = requests.recv().await?;
            match request.named.call.as_str() {
                "accept" => is_accepted = true,
                "held" => drop(request.reply.send(Ok(Value::Flag(true)))),
                "lost" => watchers.push(request.reply),
                _ => return Some(request),
            }
        }
    };
    let (answer, reply) = match task.hold(lease, limit.unwrap_or(Duration::MAX), answering).await {
        Ok(Some(Request { named, reply, .. })) => {
            let delay = named.duration("delay");
            let answer = match named.call.as_str() {
                "done" => Answer::Done,
                "release" => Answer::Release(delay.unwrap_or_default()),
                _ => Answer::Fail(named.text("reason").to_owned(), delay),
            };
            (answer, Some(reply))
        }
        Err(Interruption::LeaseLost) => return report_loss(watchers, requests).await,
        _ if !is_accepted => (Answer::Release(Duration::ZERO), None),
        Ok(None) => (Answer::Fail(DROPPED.to_owned(), None), None),
        Err(overdue) => (Answer::Fail(overdue.to_string(), None), None),
    };
    drop(watchers);
    let answered = task.answer(lease, answer).await;
    if let Some(reply) = reply {
        drop(reply.send(answered.map(Value::Flag).map_err(Failure::from)));
    }
}

/// Answers `lost` with true and all else with false, until the task is given up.
async fn report_loss(
    watchers: Vec<oneshot::Sender<Result<Value, Failure>>>,
    mut requests: Requests,
) {
    for watcher in watchers {
        drop(watcher.send(Ok(Value::Flag(true))));
    }
    while let Some(Request { named, reply, .. }) = requests.recv().await {
        drop(reply.send(Ok(Value::Flag(named.call == "lost"))));
    }
}

fn ended() -> Failure {
    let message = "this stream has ended, or belongs to the parent process: open a new one";
    Failure::new(ErrorKind::Closed, Outcome::NotApplied, message)
}
