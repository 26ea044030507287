//! Implements the pipeline stream: runs a bounded number of operations concurrently through
//! [`coracle_server_request::route`], each with its own timeout, and responds in completion order.
//!
//! Operations run even if the caller reads no responses; otherwise an unpolled request would hold
//! its permit forever. Three limits bound what a caller can hold. Reading stops at
//! [`PIPELINE_IN_FLIGHT_MAX`] running or unread operations. Unread responses count against the
//! node's byte budget. A caller that reads nothing for `UNREAD_TIMEOUT` loses its stream, even
//! after its last request.
//!
//! The queue holds one message of at most [`PIPELINE_IN_FLIGHT_MAX`] operations, which count
//! against the byte budget from arrival. Operations over budget are rejected and dropped
//! immediately.
//!
//! Gets in one message for the same local shard run as one batch, and so do puts. Responses that
//! are ready together are sent in one message.
//!
//! Each message carries the node's window. A caller that has promised to keep to it also gets empty
//! messages while its requests are still arriving. Of other callers, the node refuses the excess.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use coracle_proto::limits::{
    DEADLINE_MAX, PIPELINE_FRAME_BYTES, PIPELINE_IN_FLIGHT_MAX, PIPELINE_PROGRESS_INTERVAL,
};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::ShardId;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_server_base::metrics::Stage;
use coracle_server_request::admission::{Admission, Permit, Reservation, Share};
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::call::response::{payload_bytes, to_pipeline, value_bytes};
use coracle_server_request::get::run::GetBatch;
use coracle_server_request::route::Router;
use coracle_server_request::write::run::{PutBatch, PutResult, group_puts};
use coracle_server_security::access::{Caller, Rights};
use coracle_storage_env::Exec;
use futures_util::FutureExt;
use futures_util::stream::{self, BoxStream, FuturesUnordered, Stream, StreamExt};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Status;

use super::arrivals::Arrivals;
use super::kv_metrics::{KvMetrics, RequestTimer};
use super::stream_messages::Arrival;

/// How long responses may stay unread; all their deadlines have passed by then. The stream then
/// fails and releases its resources.
const UNREAD_TIMEOUT: Duration = DEADLINE_MAX;

/// Timeout of a get batch, after which each get is served individually. A batch takes longer only
/// if the shard or one of the gets has a problem.
const BATCH_TIMEOUT_MS: u64 = 500;

/// How long a closing pipeline waits for an idle moment, so that a sequential caller loses no
/// request. Requests sent after the close are never read, and the client resends them elsewhere.
const IDLE_WAIT_MAX: Duration = Duration::from_millis(200);
/// Interval for polling for that moment.
const IDLE_POLL: Duration = Duration::from_millis(1);

/// How long the refusals of excess operations wait for a response with which to share a write to
/// the socket. That write is most of their cost.
const REFUSAL_WAIT_MAX: Duration = Duration::from_millis(200);

/// What a pipeline's operations use.
pub(super) struct Pipeline {
    pub(super) caller: Caller,
    pub(super) router: Arc<Router>,
    pub(super) metrics: Arc<KvMetrics>,
    pub(super) share: Share,
    /// Whether the caller has sent the header `coracle-window`.
    pub(super) keeps_window: bool,
    pub(super) arrivals: Arrivals,
}

/// Returns the response stream for `requests`. It ends once all accepted operations are answered
/// and the input has ended or failed, or `closing` is cancelled.
pub(super) fn open(
    pipeline: Pipeline,
    exec: &dyn Exec,
    requests: impl Stream<Item = Result<Arrival, Fault>> + Send + 'static,
    ctx: RequestContext,
    closing: CancellationToken,
) -> BoxStream<'static, Result<v1::PipelineResponses, Status>> {
    let (unread, stop) = (Arc::new(Mutex::new(ResponseQueue::default())), CancellationToken::new());
    let (queue, stopped) = (unread.clone(), stop.clone());
    let admission = pipeline.router.admission().clone();
    let drive = async move {
        stopped.run_until_cancelled(drive(pipeline, requests, (ctx, closing), queue)).await;
    };
    exec.spawn("pipeline", Box::pin(drive));
    ResponseStream { unread, admission, _stop: stop.drop_guard() }.boxed()
}

/// Serves operations until the input ends or the caller stops reading.
async fn drive(
    pipeline: Pipeline,
    requests: impl Stream<Item = Result<Arrival, Fault>> + Send + 'static,
    (ctx, closing): (RequestContext, CancellationToken),
    queue: Arc<Mutex<ResponseQueue>>,
) {
    let slots = Arc::new(Semaphore::new(PIPELINE_IN_FLIGHT_MAX));
    let all_slots = slots.clone();
    let ended = async move {
        closing.cancelled().await;
        wait_until_idle(&all_slots).await;
    };
    let (closing, error_queue) = (EndGuard(queue.clone()), queue.clone());
    let stages = pipeline.router.metrics().stages();
    let pipeline = &pipeline;
    let serve = requests
        .take_until(ended)
        // Stop reading after an error, but finish the operations already received.
        .scan((), move |(), arrival| {
            let checked = arrival.and_then(check_message);
            std::future::ready(checked.map_err(|it| error_queue.lock().input_error = Some(it)).ok())
        })
        .flat_map(move |arrival| {
            let arrived = Instant::now();
            let jobs = match arrival {
                Arrival::Requests(batch) => admit_message(pipeline, batch),
                Arrival::Refused(refusals) => vec![Job::Excess(refusals)],
            };
            stream::iter(jobs.into_iter().map(move |job| (job, arrived)))
        })
        .then(move |(job, arrived)| {
            let slots = slots.clone().acquire_many_owned(job.operations());
            async move { (job, arrived, slots.await.expect("it is never closed")) }
        })
        .map(|(job, arrived, slots)| {
            stages.observe(Stage::Admission, arrived.elapsed());
            // Counted before the next message is admitted.
            let is_refused = matches!(job, Job::Excess(_));
            let running = (!is_refused).then(|| pipeline.share.begin(job.operations() as usize));
            // Boxed, because the combinators move each future three times.
            Box::pin(run_job(pipeline, job, slots, ctx, &queue)).map(move |()| drop(running))
        })
        .buffer_unordered(PIPELINE_IN_FLIGHT_MAX)
        .for_each(std::future::ready);
    let served = async {
        serve.await;
        // Signal the end, but keep the timeout running for unread responses.
        queue.lock().end();
        wait_until_read(&queue).await;
    };
    tokio::select! {
        biased;
        () = served => {}
        () = report_progress(&pipeline.arrivals, &queue), if pipeline.keeps_window => {}
        () = reader_stalled(&queue) => {
            let message = format!("the pipeline's responses were not read for {UNREAD_TIMEOUT:?}");
            queue.lock().abort(Fault::new(Reason::OutcomeUnknown, message));
        }
    }
    drop(closing);
}

/// Sends an empty message after each interval in which requests arrived and no response left. Never
/// returns.
async fn report_progress(arrivals: &Arrivals, queue: &Mutex<ResponseQueue>) {
    loop {
        arrivals.next().await;
        let taken = queue.lock().taken;
        tokio::time::sleep(PIPELINE_PROGRESS_INTERVAL).await;
        let mut queue = queue.lock();
        if queue.taken == taken {
            queue.owes_report = true;
            queue.wake();
        }
    }
}

/// Waits up to [`IDLE_WAIT_MAX`] until all slots are free, that is, every response has been read.
async fn wait_until_idle(slots: &Semaphore) {
    let until = Instant::now() + IDLE_WAIT_MAX;
    while slots.available_permits() < PIPELINE_IN_FLIGHT_MAX && Instant::now() < until {
        tokio::time::sleep(IDLE_POLL).await;
    }
}

/// Checks the number of operations in a message. Exceeding the limit fails the stream.
fn check_message(arrival: Arrival) -> Result<Arrival, Fault> {
    let Arrival::Requests(batch) = &arrival else { return Ok(arrival) };
    let count = batch.requests.len();
    if count > PIPELINE_IN_FLIGHT_MAX {
        let message =
            format!("{count} operations in one message, the limit is {PIPELINE_IN_FLIGHT_MAX}");
        return Err(Fault::invalid("requests", message));
    }
    Ok(arrival)
}

/// Unit of scheduling: one operation, or a batch of gets or puts.
enum Job {
    One(QueuedRequest),
    /// A batch of gets with its reservation, and the rights that authorized them.
    Gets(GetBatch, Vec<v1::PipelineRequest>, Reservation, Arc<Rights>),
    /// Likewise, the puts of one shard.
    Puts(ShardId, Vec<v1::PipelineRequest>, Reservation, Arc<Rights>),
    /// The refusals of operations beyond the window or without room; at least one.
    Excess(Vec<v1::PipelineResponse>),
}

impl Job {
    fn operations(&self) -> u32 {
        match self {
            Job::One(_) => 1,
            Job::Gets(_, requests, ..) | Job::Puts(_, requests, ..) => requests.len() as u32,
            Job::Excess(refusals) => refusals.len() as u32,
        }
    }
}

/// A queued operation with its reservation, or the error that rejected it.
struct QueuedRequest {
    id: u64,
    operation: Result<(v1::PipelineRequest, Reservation, Arc<Rights>), Fault>,
}

/// Admits the operations of a message as far as the window and the byte budget allow.
fn admit_message(pipeline: &Pipeline, mut batch: v1::PipelineRequests) -> Vec<Job> {
    // The stream outlasts changes of the policy, and perhaps its credential.
    let rights = match pipeline.caller.rights() {
        Ok(rights) => rights,
        Err(fault) => {
            let refuse = |request| Job::One(reject(pipeline, request, fault.clone()));
            return batch.requests.iter().map(refuse).collect();
        }
    };
    let mut jobs = Vec::from_iter(refuse_excess(pipeline, &mut batch.requests));
    let single = |request| Job::One(enqueue(pipeline, &rights, request));
    let batches = pipeline.router.batch_gets(&batch.requests, &rights);
    let puts = group_puts(pipeline.router.map().current().as_deref(), &batch.requests);
    let mut requests: Vec<_> = batch.requests.into_iter().map(Some).collect();
    // Over budget, the operations stay in `requests`: some of them may fit individually.
    let mut take = |indexes: &[usize]| {
        let bytes = indexes.iter().filter_map(|index| requests[*index].as_ref()).map(queued_bytes);
        let mut reserved = pipeline.router.admission().force_reserve(0);
        reserved.resize(bytes.sum()).ok()?;
        let mut batched = Vec::with_capacity(indexes.len());
        batched.extend(indexes.iter().filter_map(|index| requests[*index].take()));
        Some((batched, reserved))
    };
    for gets in batches {
        if let Some((batched, reserved)) = take(&gets.indexes) {
            jobs.push(Job::Gets(gets, batched, reserved, rights.clone()));
        }
    }
    for (shard, indexes) in puts {
        if let Some((batched, reserved)) = take(&indexes) {
            jobs.push(Job::Puts(shard, batched, reserved, rights.clone()));
        }
    }
    jobs.extend(requests.into_iter().flatten().map(single));
    jobs
}

/// Removes the requests beyond the window of a caller that ignores it, and refuses them.
fn refuse_excess(pipeline: &Pipeline, requests: &mut Vec<v1::PipelineRequest>) -> Option<Job> {
    if pipeline.keeps_window {
        return None;
    }
    let (room, fault) = pipeline.share.room().filter(|(room, _)| *room < requests.len())?;
    let refuse = |request: v1::PipelineRequest| {
        // Only the metrics need its result.
        drop(reject(pipeline, &request, fault.clone()));
        to_pipeline(request.id, Err(fault.clone()))
    };
    Some(Job::Excess(requests.drain(room..).map(refuse).collect()))
}

fn enqueue(
    pipeline: &Pipeline,
    rights: &Arc<Rights>,
    request: v1::PipelineRequest,
) -> QueuedRequest {
    let mut reserved = pipeline.router.admission().force_reserve(0);
    match reserved.resize(queued_bytes(&request)) {
        Ok(()) => {
            QueuedRequest { id: request.id, operation: Ok((request, reserved, rights.clone())) }
        }
        Err(fault) => reject(pipeline, &request, fault),
    }
}

fn reject(pipeline: &Pipeline, request: &v1::PipelineRequest, fault: Fault) -> QueuedRequest {
    let operation = match &request.operation {
        Some(operation) => pipeline.metrics.start_timer(operation).end(Err(fault)),
        None => Err(fault),
    };
    QueuedRequest { id: request.id, operation }
}

/// Returns the memory that a queued operation uses.
fn queued_bytes(request: &v1::PipelineRequest) -> u64 {
    request.encoded_len() as u64 + size_of::<v1::PipelineRequest>() as u64
}

/// Serves one unit, and publishes each response as soon as it is ready.
async fn run_job(
    pipeline: &Pipeline,
    job: Job,
    mut slots: OwnedSemaphorePermit,
    ctx: RequestContext,
    queue: &Mutex<ResponseQueue>,
) {
    let (gets, requests, reservation, rights) = match job {
        Job::One(queued) => {
            let ready = serve_queued(pipeline, queued, slots, ctx).await;
            return queue.lock().push([ready]);
        }
        Job::Puts(shard, requests, reservation, rights) => {
            // The request permits account for the bytes from here on.
            drop(reservation);
            return run_puts(pipeline, &rights, shard, requests, slots, ctx, queue).await;
        }
        Job::Excess(refusals) => return send_refusals(refusals, slots, queue).await,
        Job::Gets(gets, requests, reservation, rights) => (gets, requests, reservation, rights),
    };
    let began = Instant::now();
    // The request permit accounts for the bytes from here on.
    drop(reservation);
    let bytes = requests.iter().map(|request| request.encoded_len() as u64).sum();
    let is_charged = pipeline.caller.is_current(&rights) && gets.charge(&rights, bytes);
    let ctx = RequestContext { is_charged, ..ctx };
    let batch = match is_charged {
        true => serve_get_batch(pipeline, &rights, &gets, &requests, bytes, ctx).await,
        false => None,
    };
    let Some((responses, reserved)) = batch else {
        let mut slot = || slots.split(1).expect("one slot per operation");
        let spent_ms = began.elapsed().as_millis() as u64;
        let singles = requests.into_iter().map(|request| {
            let timeout_ms = timeout_ms(&request).saturating_sub(spent_ms).max(1);
            let request = v1::PipelineRequest { timeout_ms, ..request };
            serve_queued(pipeline, enqueue(pipeline, &rights, request), slot(), ctx)
        });
        let mut singles: FuturesUnordered<_> = singles.collect();
        while let Some(ready) = singles.next().await {
            queue.lock().push([ready]);
        }
        return;
    };
    pipeline.router.trace_gets(&gets, &requests, began);
    // The responses leave in order, so the last one holds the slots and bytes of all.
    let (last, mut held) = (requests.len() - 1, Some((slots, reserved)));
    let ready = requests.iter().zip(responses).enumerate().map(|(at, (request, response))| {
        let (_slot, _reservation) = held.take_if(|_| at == last).unzip();
        let response = to_pipeline(request.id, Ok(Answer::Get(response)));
        ReadyResponse { response, _slot, _reservation }
    });
    queue.lock().push(ready);
}

/// Queues refusals, which leave with the next response or after [`REFUSAL_WAIT_MAX`].
async fn send_refusals(
    refusals: Vec<v1::PipelineResponse>,
    mut slots: OwnedSemaphorePermit,
    queue: &Mutex<ResponseQueue>,
) {
    let ready = |response| ReadyResponse { response, _slot: slots.split(1), _reservation: None };
    queue.lock().ready.extend(refusals.into_iter().map(ready));
    tokio::time::sleep(REFUSAL_WAIT_MAX).await;
    queue.lock().wake();
}

/// The id, timer and slot of a put in a batch.
type PutTag = (u64, RequestTimer, OwnedSemaphorePermit);

/// Serves the puts of one shard as a batch, and concurrently those that the batch does not accept.
async fn run_puts(
    pipeline: &Pipeline,
    rights: &Arc<Rights>,
    shard: ShardId,
    requests: Vec<v1::PipelineRequest>,
    mut slots: OwnedSemaphorePermit,
    ctx: RequestContext,
    queue: &Mutex<ResponseQueue>,
) {
    let mut batch = match pipeline.caller.is_current(rights) {
        true => PutBatch::<PutTag>::begin(&pipeline.router, rights, shard, &requests, ctx),
        false => None,
    };
    let mut slot = || slots.split(1).expect("one slot per operation");
    let mut singles = Vec::new();
    for mut request in requests {
        let id = request.id;
        let added = batch.as_mut().map(|batch| {
            batch.add(&mut request, |put| (id, pipeline.metrics.start_timer(put), slot()))
        });
        let queued = match added {
            Some(Ok(true)) => continue,
            Some(Ok(false)) | None => enqueue(pipeline, rights, request),
            Some(Err(fault)) => reject(pipeline, &request, fault),
        };
        singles.push(serve_queued(pipeline, queued, slot(), ctx));
    }
    let together = async move {
        let Some(batch) = batch else { return };
        batch.serve(|results| queue.lock().push(results.into_iter().map(put_response))).await;
    };
    let individually = async move {
        if singles.is_empty() {
            return;
        }
        let mut singles: FuturesUnordered<_> = singles.into_iter().collect();
        while let Some(ready) = singles.next().await {
            queue.lock().push([ready]);
        }
    };
    futures_util::future::join(together, individually).await;
}

fn put_response(((id, timer, slot), result): (PutTag, PutResult)) -> ReadyResponse {
    let mut reserved = None;
    let response = timer.end(result).map(|(response, permit)| {
        reserved = Some(permit.end(payload_bytes(&response)));
        response
    });
    ReadyResponse { response: to_pipeline(id, response), _slot: Some(slot), _reservation: reserved }
}

/// Returns an operation's timeout; 0 in the request selects the maximum.
fn timeout_ms(request: &v1::PipelineRequest) -> u64 {
    let max = DEADLINE_MAX.as_millis() as u64;
    if request.timeout_ms == 0 { max } else { request.timeout_ms.min(max) }
}

/// Serves a batch of gets and returns the responses with their reservation, or `None` if they must
/// be served individually.
async fn serve_get_batch(
    pipeline: &Pipeline,
    rights: &Rights,
    gets: &GetBatch,
    requests: &[v1::PipelineRequest],
    bytes: u64,
    ctx: RequestContext,
) -> Option<(Vec<v1::GetResponse>, Reservation)> {
    // One slow get must not use up the others' timeouts.
    let shortest_ms = requests.iter().map(timeout_ms).min().unwrap_or(0);
    let longest = pipeline.router.timing().stretch(Duration::from_millis(BATCH_TIMEOUT_MS), 2);
    let ctx = ctx.pipelined((shortest_ms / 2).clamp(1, longest.as_millis() as u64));
    // A slow batch is logged once, with the first trace id.
    let traced = requests.iter().find(|request| !request.trace_context.is_empty());
    let ctx = traced.map_or(ctx, |request| ctx.with_trace(&request.trace_context));
    let timer = pipeline.metrics.start_batch_timer(requests.len());
    let served = pipeline.router.serve_get_batch(rights, gets, bytes, &ctx);
    let Some((responses, permit)) = served.await else {
        timer.discard();
        return None;
    };
    // Record the success; the returned value is not needed.
    let _ = timer.end(Ok(()));
    let response_bytes: usize = responses.iter().map(|it| value_bytes(&it.entry)).sum();
    Some((responses, permit.end(response_bytes as u64)))
}

async fn serve_queued(
    pipeline: &Pipeline,
    queued: QueuedRequest,
    slot: OwnedSemaphorePermit,
    ctx: RequestContext,
) -> ReadyResponse {
    let mut reserved = None;
    let response = match queued.operation {
        Ok((request, reservation, rights)) => {
            let served = serve_one(pipeline, rights, request, reservation, ctx).await;
            served.map(|(response, permit)| {
                reserved = Some(permit.end(payload_bytes(&response)));
                response
            })
        }
        Err(fault) => Err(fault),
    };
    ReadyResponse {
        response: to_pipeline(queued.id, response),
        _slot: Some(slot),
        _reservation: reserved,
    }
}

async fn serve_one(
    pipeline: &Pipeline,
    rights: Arc<Rights>,
    request: v1::PipelineRequest,
    reservation: Reservation,
    ctx: RequestContext,
) -> Result<(Answer, Permit), Fault> {
    let size = request.encoded_len() as u64;
    let ctx = ctx.pipelined(request.timeout_ms).with_features(request.needs);
    let ctx = ctx.with_trace(&request.trace_context);
    let operation = request.operation;
    let timer = operation.as_ref().map(|operation| pipeline.metrics.start_timer(operation));
    // The request permit accounts for the bytes from here on.
    drop(reservation);
    // A caller that reads no responses can keep an operation queued until after a revocation.
    let caller = &pipeline.caller;
    let rights = if caller.is_current(&rights) { Ok(rights) } else { caller.rights() };
    let served = match rights {
        Ok(rights) => pipeline.router.serve_client(&rights, size, operation, &ctx).await,
        Err(fault) => Err(fault),
    };
    match timer {
        Some(timer) => timer.end(served),
        None => served,
    }
}

/// A response that the caller has not read yet.
struct ReadyResponse {
    response: v1::PipelineResponse,
    /// `None` if a later response holds it.
    _slot: Option<OwnedSemaphorePermit>,
    _reservation: Option<Reservation>,
}

/// Queue of a pipeline's unread responses.
///
/// Invariant: `ready` has at most [`PIPELINE_IN_FLIGHT_MAX`] responses; each takes up a slot.
#[derive(Default)]
struct ResponseQueue {
    ready: VecDeque<ReadyResponse>,
    /// Number of responses read so far.
    taken: u64,
    /// Whether the next message is due even without a response.
    owes_report: bool,
    /// Whether the last response has been queued.
    ended: bool,
    /// Error that aborts the stream and discards unread responses.
    abort_error: Option<Fault>,
    /// Error for an invalid message, sent after the pending responses.
    input_error: Option<Fault>,
    /// Notified when the queue becomes empty.
    emptied: Arc<Notify>,
    /// Waker of the response stream, set when it finds the queue empty.
    waker: Option<Waker>,
}

impl ResponseQueue {
    fn push(&mut self, ready: impl IntoIterator<Item = ReadyResponse>) {
        self.ready.extend(ready);
        self.wake();
    }

    /// Dequeues responses until they reach [`PIPELINE_FRAME_BYTES`]; the last may exceed it.
    fn take(&mut self) -> Vec<v1::PipelineResponse> {
        let (mut responses, mut bytes) = (Vec::with_capacity(self.ready.len()), 0);
        while bytes < PIPELINE_FRAME_BYTES {
            let Some(ReadyResponse { response, .. }) = self.ready.pop_front() else { break };
            bytes += response.encoded_len();
            responses.push(response);
        }
        self.taken += responses.len() as u64;
        if self.ready.is_empty() {
            self.emptied.notify_one();
        }
        responses
    }

    fn end(&mut self) {
        self.ended = true;
        self.wake();
    }

    fn abort(&mut self, fault: Fault) {
        self.ready.clear();
        self.abort_error = Some(fault);
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// Waits until the caller has read all responses.
async fn wait_until_read(queue: &Mutex<ResponseQueue>) {
    let emptied = queue.lock().emptied.clone();
    while !queue.lock().ready.is_empty() {
        emptied.notified().await;
    }
}

/// Returns once responses have been pending for [`UNREAD_TIMEOUT`] without any being read.
async fn reader_stalled(queue: &Mutex<ResponseQueue>) {
    let progress = || {
        let queue = queue.lock();
        (queue.taken, queue.ready.is_empty())
    };
    let mut before = progress();
    loop {
        tokio::time::sleep(UNREAD_TIMEOUT).await;
        let now = progress();
        if now.0 == before.0 && !before.1 {
            return;
        }
        before = now;
    }
}

/// Guard that ends the response stream however the task exits.
struct EndGuard(Arc<Mutex<ResponseQueue>>);

impl Drop for EndGuard {
    fn drop(&mut self) {
        self.0.lock().end();
    }
}

/// The response stream. Dropping it cancels the pipeline's task.
struct ResponseStream {
    unread: Arc<Mutex<ResponseQueue>>,
    admission: Arc<Admission>,
    _stop: DropGuard,
}

impl Stream for ResponseStream {
    type Item = Result<v1::PipelineResponses, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut unread = self.unread.lock();
        if let Some(fault) = unread.abort_error.take() {
            return Poll::Ready(Some(Err(fault.to_status())));
        }
        let responses = unread.take();
        if std::mem::take(&mut unread.owes_report) || !responses.is_empty() {
            let window = self.admission.window().unwrap_or(0) as u32;
            return Poll::Ready(Some(Ok(v1::PipelineResponses { responses, window })));
        }
        if unread.ended {
            let input_error = unread.input_error.take();
            return Poll::Ready(input_error.map(|fault| Err(fault.to_status())));
        }
        unread.waker = Some(context.waker().clone());
        Poll::Pending
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    fn reader(unread: &Arc<Mutex<ResponseQueue>>, stop: &CancellationToken) -> ResponseStream {
        let admission = Admission::new(1, 1, CancellationToken::new());
        ResponseStream { unread: unread.clone(), admission, _stop: stop.clone().drop_guard() }
    }

    #[tokio::test(start_paused = true)]
    async fn progress_is_reported_only_while_a_large_message_arrives() {
        let (unread, arrivals) = (Arc::default(), Arrivals::default());
        let mut caller = reader(&unread, &CancellationToken::new());
        let (mut client, node) = duplex(4_096);
        let mut node = arrivals.watch(Box::new(node));
        // Two seconds of packets, and two of pings.
        let link = async {
            for bytes in [1_400; 20].into_iter().chain([17; 20]) {
                tokio::time::sleep(Duration::from_millis(100)).await;
                client.write_all(&vec![0; bytes]).await.expect("open");
                node.read_exact(&mut vec![0; bytes]).await.expect("open");
            }
        };
        let (began, mut reports_ms) = (Instant::now(), Vec::new());
        let read = async {
            while let Some(Ok(message)) = caller.next().await {
                assert!(message.responses.is_empty());
                reports_ms.push(began.elapsed().as_millis());
            }
        };
        tokio::select! {
            biased;
            () = report_progress(&arrivals, &unread) => {}
            () = read => {}
            () = link => {}
        }
        assert_eq!(reports_ms, [350, 650, 950, 1_250, 1_550, 1_850, 2_150]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stalled_reader_is_aborted() {
        let slots = Arc::new(Semaphore::new(PIPELINE_IN_FLIGHT_MAX));
        let ready = || {
            let slot = slots.clone().try_acquire_owned().expect("room");
            ReadyResponse {
                response: v1::PipelineResponse::default(),
                _slot: Some(slot),
                _reservation: None,
            }
        };
        let unread = Arc::new(Mutex::new(ResponseQueue::default()));
        let stop = CancellationToken::new();
        let mut caller = reader(&unread, &stop);
        let mut stalled = std::pin::pin!(reader_stalled(&unread));
        for _ in 0..5 {
            unread.lock().push([ready()]);
            unread.lock().push([ready()]);
            tokio::time::advance(UNREAD_TIMEOUT).await;
            assert!((&mut stalled).now_or_never().is_none(), "the caller is reading");
            let taken = caller.next().await.expect("not the end").expect("answers");
            assert_eq!(taken.responses.len(), 2, "ready responses share a message");
        }
        unread.lock().push([ready()]);
        let gave_up = tokio::time::timeout(3 * UNREAD_TIMEOUT, &mut stalled).await;
        gave_up.expect("the caller stopped reading");
        unread.lock().abort(Fault::new(Reason::OutcomeUnknown, "not read"));
        assert_eq!(slots.available_permits(), PIPELINE_IN_FLIGHT_MAX, "all slots are released");
        assert!(caller.next().await.is_some_and(|response| response.is_err()));
        drop(EndGuard(unread.clone()));
        assert!(caller.next().await.is_none());
        drop(caller);
        assert!(stop.is_cancelled(), "dropping the stream ends the task");
    }
}
