//! Implements the pipeline stream: runs a bounded number of operations concurrently through
//! the [`Door`], each with its own timeout, and responds in completion order.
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
//! A message enters in [`runs`]. Responses that are ready together are sent in one message.
//!
//! Each message carries the node's window. A caller that has promised to keep to it also gets empty
//! messages while its requests are still arriving.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use coracle_proto::limits::{
    DEADLINE_MAX, PIPELINE_FRAME_BYTES, PIPELINE_IN_FLIGHT_MAX, PIPELINE_PROGRESS_INTERVAL,
};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use coracle_server_base::metrics::Stage;
use coracle_server_request::admission::{Admission, Reservation, Share};
use coracle_server_request::call::context::{Priority, RequestContext};
use coracle_server_request::call::response::to_pipeline;
use coracle_server_request::call::{Call, CallResult};
use coracle_server_request::entry::{Door, runs};
use coracle_server_security::access::{Caller, Rights};
use coracle_storage_env::Exec;
use futures_util::FutureExt;
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Status;

use super::arrivals::Arrivals;
use super::kv_metrics::KvMetrics;
use super::stream_messages::Arrival;

/// How long responses may stay unread; all their deadlines have passed by then. The stream then
/// fails and releases its resources.
const UNREAD_TIMEOUT: Duration = DEADLINE_MAX;

/// How long a closing pipeline waits for an idle moment, so that a sequential caller loses no
/// request. Requests sent after the close are never read, and the client resends them elsewhere.
const IDLE_WAIT_MAX: Duration = Duration::from_millis(200);
/// Interval for polling for that moment.
const IDLE_POLL: Duration = Duration::from_millis(1);

/// What a pipeline's operations use.
pub(super) struct Pipeline {
    pub(super) caller: Caller,
    pub(super) door: Door,
    pub(super) metrics: Arc<KvMetrics>,
    pub(super) share: Arc<Share>,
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
    let admission = pipeline.door.router().admission().clone();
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
    let stages = pipeline.door.router().metrics().stages();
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
                Arrival::Requests(batch) => queue_message(pipeline, batch),
                Arrival::Refused(requests, fault) => vec![Job { requests, queued: Err(fault) }],
            };
            stream::iter(jobs.into_iter().map(move |job| (job, arrived)))
        })
        .then(move |(job, arrived)| {
            let slots = slots.clone().acquire_many_owned(job.requests.len() as u32);
            async move { (job, arrived, slots.await.expect("it is never closed")) }
        })
        .map(|(job, arrived, slots)| {
            stages.observe(Stage::Admission, arrived.elapsed());
            let priority = match (pipeline.share.has_filled_window(), pipeline.keeps_window) {
                (false, _) => Priority::High,
                // A client learns the window only from a response.
                (true, true) => Priority::Normal,
                (true, false) => Priority::Low,
            };
            // Counted before the next message is admitted.
            let running = pipeline.share.begin(job.requests.len());
            let ctx = RequestContext { priority, ..ctx };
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

/// A run that waits for room in its pipeline.
struct Job {
    requests: Vec<v1::PipelineRequest>,
    /// Its bytes and its caller's rights, or the error for all its requests.
    queued: Result<(Reservation, Arc<Rights>), Fault>,
}

/// Divides a message into runs, and queues them as far as the byte budget allows.
fn queue_message(pipeline: &Pipeline, batch: v1::PipelineRequests) -> Vec<Job> {
    // The stream outlasts changes of the policy, and perhaps its credential.
    let (router, rights) = (pipeline.door.router(), pipeline.caller.rights());
    let queue = |mut requests: Vec<v1::PipelineRequest>| {
        let bytes = requests.iter().map(|it| (it.encoded_len() + size_of_val(it)) as u64).sum();
        let mut reserved = router.admission().force_reserve(0);
        let queued = rights.clone().and_then(|it| reserved.resize(bytes).map(|()| (reserved, it)));
        if let Err(fault) = &queued {
            let now = Instant::now();
            // Uncounted keys and values must not wait.
            for operation in requests.iter_mut().filter_map(|request| request.operation.take()) {
                pipeline.metrics.start_timer(&operation, now).end_at(now, Some(fault));
            }
        }
        Job { requests, queued }
    };
    runs::of(router.map().current().as_deref(), batch.requests).into_iter().map(queue).collect()
}

/// Serves one run, and publishes each response as soon as it is ready.
async fn run_job(
    pipeline: &Pipeline,
    Job { requests, queued }: Job,
    mut slots: OwnedSemaphorePermit,
    ctx: RequestContext,
    queue: &Mutex<ResponseQueue>,
) {
    // The door counts the bytes from here on. A caller that reads no responses can keep a run queued
    // until after a revocation.
    let (caller, began) = (&pipeline.caller, Instant::now());
    let rights =
        queued.and_then(|(_, it)| if caller.is_current(&it) { Ok(it) } else { caller.rights() });
    let (mut open, mut run) =
        (Vec::with_capacity(requests.len()), Vec::with_capacity(requests.len()));
    let mut refused = Vec::new();
    for (index, request) in requests.into_iter().enumerate() {
        let timer = request.operation.as_ref().map(|it| pipeline.metrics.start_timer(it, began));
        open.push((request.id, timer));
        let ctx = ctx.pipelined(began, request.timeout_ms);
        match rights.as_ref().map_err(Fault::clone).and_then(|_| Call::unpack(index, request, ctx))
        {
            Ok(call) => run.push(call),
            Err(fault) => refused.push((index, Err(fault))),
        }
    }
    let mut respond = |results: Vec<CallResult>, reserved: Reservation| {
        // The responses leave in order, so the last one holds the slots and bytes of all.
        let (now, last) = (Instant::now(), results.len() - 1);
        let mut held = slots.split(results.len()).zip(Some(reserved));
        queue.lock().push(results.into_iter().enumerate().map(|(at, (index, result))| {
            let (id, timer) = &mut open[index];
            timer.take().into_iter().for_each(|timer| timer.end_at(now, result.as_ref().err()));
            let (_slot, _reservation) = held.take_if(|_| at == last).unzip();
            ReadyResponse { response: to_pipeline(*id, result), _slot, _reservation }
        }));
    };
    if !refused.is_empty() {
        respond(refused, pipeline.door.router().admission().force_reserve(0));
    }
    if let Ok(rights) = rights {
        pipeline.door.serve_run(&rights, run, &mut respond).await;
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
