//! Multiplexes all operations for a node over one bidirectional stream. For an operation without a
//! response, it reports only whether it was sent; `driver` decides about retries.
//!
//! When the connection can take more data, all queued operations go out as one batch. Responses
//! arrive in any order and are matched by id. If the stream breaks, all operations in flight fail
//! immediately, and the next operation opens a new stream. So does the next operation after a
//! silence, because a proxy keeps the connection alive while the node behind one stream hangs.
//!
//! A pipeline keeps the credentials that it was created with. After a renewal the pool creates
//! another, and the old one ends with the last call that uses it.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use coracle_proto::features;
use coracle_proto::limits::{PIPELINE_FRAME_BYTES, PIPELINE_IN_FLIGHT_MAX, PIPELINE_WINDOW_HEADER};
use coracle_proto::reason::{Outcome, Reason};
use coracle_proto::trace_context::TraceContext;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response;
use coracle_proto::v1::{GetResponse, PipelineRequest, PipelineRequests, PipelineResponse};
use futures_util::stream::{self, Stream, StreamExt};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

use crate::adaptive_limit::Access;
use crate::connection::{Connection, fault_of};
use crate::node_health::Event;
use crate::node_limiter::{NodeLimiter, Slot, SlotOutcome};
use crate::stats::Counters;

mod by_id;
mod pool;

use by_id::ById;
pub(crate) use pool::Pool;

/// Times that a late operation looks at its stream within the limit of its attempt.
pub(crate) const CHECKS_PER_LIMIT: u32 = 4;

/// Silent streams that stay open: one for each first attempt that fits into the longest.
const SILENT_STREAMS_MAX: usize = 8;

/// Behaviour of a call when a node's pipeline is full.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum WhenFull {
    /// Waits for a free slot, within the call's timeouts.
    #[default]
    Wait,
    /// Fails at once with [`ErrorKind::Overloaded`](crate::ErrorKind::Overloaded).
    Refuse,
}

/// Completion of an operation.
#[derive(Debug)]
pub(crate) enum Completion {
    /// The node responded, possibly with an error.
    Answer(pipeline_response::Result),
    /// The stream broke. The operation may have been applied only if it was sent.
    Broken { was_sent: bool, why: Arc<Status> },
}

/// The client's background tasks and their cancellation token.
#[derive(Clone)]
pub(crate) struct Tasks {
    pub(crate) tracker: TaskTracker,
    pub(crate) stop: CancellationToken,
}

/// The pipeline to one node. Dropping it ends its streams.
pub(crate) struct Pipeline {
    inner: Arc<PipelineInner>,
    tracker: TaskTracker,
    stop: DropGuard,
}

struct PipelineInner {
    connection: Connection,
    /// Shared with the pipelines that this one replaced.
    limiter: Arc<NodeLimiter>,
    counters: Arc<Counters>,
    streams: Mutex<Streams>,
}

#[derive(Default)]
struct Streams {
    /// The stream for new operations.
    current: Option<Arc<OpenStream>>,
    /// The last streams that fell silent, newest first. They stay open, because a late response on
    /// one shows that the node is merely slow.
    silent: VecDeque<Arc<OpenStream>>,
    /// Time of the last response whose caller had given up.
    late_response_at: Option<Instant>,
}

/// One stream, which the pipeline and its operations keep open.
struct OpenStream {
    state: Arc<Mutex<StreamState>>,
    _stop: DropGuard,
}

/// Invariants:
/// - an operation stays in `waiting` until it is answered, the stream breaks or the caller gives
///   up; it is also in `queued` until it is sent;
/// - both are empty once the stream is closed.
#[derive(Default)]
struct StreamState {
    /// The id of the newest operation.
    last_id: u64,
    /// The highest id that the node has answered.
    answered_id: u64,
    /// Time since which the node owes a message and has sent none.
    owed_since: Option<Instant>,
    is_closed: bool,
    /// The node rejected the whole stream, so its operations count as unsent.
    is_rejected: bool,
    queued: ById<Queued>,
    /// Each sender takes the completion and its time.
    waiting: ById<oneshot::Sender<(Completion, Instant)>>,
    /// Waker of the stream's requests, set when they find `queued` empty.
    waker: Option<Waker>,
}

/// A request that has not been sent yet.
struct Queued {
    queued_at: Instant,
    request: PipelineRequest,
}

impl Pipeline {
    fn new(
        connection: Connection,
        limiter: Arc<NodeLimiter>,
        tasks: &Tasks,
        counters: Arc<Counters>,
    ) -> Pipeline {
        let (tracker, stop) = (tasks.tracker.clone(), tasks.stop.child_token());
        let streams = Mutex::default();
        let inner = Arc::new(PipelineInner { connection, limiter, counters, streams });
        let (probed, stopped) = (inner.clone(), stop.clone());
        tracker.spawn(async move {
            let has_waiting = |it: &Arc<OpenStream>| !it.state.lock().waiting.is_empty();
            let is_waiting = || {
                let streams = probed.streams.lock();
                streams.current.iter().chain(&streams.silent).any(has_waiting)
            };
            stopped.run_until_cancelled(probed.connection.keep_probing(is_waiting)).await;
        });
        Pipeline { inner, tracker, stop: stop.drop_guard() }
    }

    pub(crate) fn connection(&self) -> &Connection {
        &self.inner.connection
    }

    /// Returns the node's concurrency limiter.
    pub(crate) fn limiter(&self) -> &NodeLimiter {
        &self.inner.limiter
    }

    /// Returns whether a response has come too late for its caller since `since`.
    pub(crate) fn was_late_since(&self, since: Instant) -> bool {
        self.inner.streams.lock().late_response_at.is_some_and(|at| at >= since)
    }

    /// Queues an operation, for which the node has `timeout` from `now`.
    pub(crate) fn submit(
        self: Arc<Self>,
        mut slot: Slot,
        operation: Operation,
        (now, timeout): (Instant, Duration),
        trace: Option<TraceContext>,
    ) -> InFlight {
        let (sender, answer) = oneshot::channel();
        if matches!(
            operation,
            Operation::Put(_)
                | Operation::Delete(_)
                | Operation::Write(_)
                | Operation::Commit(_)
                | Operation::DeleteRange(_)
                | Operation::Queue(_)
        ) {
            slot.access = Access::Write;
        }
        // The stream cannot close meanwhile: closing takes this lock too.
        let mut streams = self.inner.streams.lock();
        let stream = streams.current.get_or_insert_with(|| self.open_stream()).clone();
        let mut state = stream.state.lock();
        state.last_id += 1;
        let id = state.last_id;
        // Rounded up: 0 would mean the server's maximum.
        let timeout_ms = timeout.as_millis() as u64 + 1;
        let request = PipelineRequest {
            id,
            timeout_ms,
            needs: needs_of(&operation),
            keyspace_id: 0,
            trace_context: trace.map(TraceContext::encode).unwrap_or_default(),
            operation: Some(operation),
        };
        state.queued.push(id, Queued { queued_at: slot.queued_at, request });
        state.waiting.push(id, sender);
        state.owed_since.get_or_insert(now);
        let waker = state.waker.take();
        drop((state, streams));
        if let Some(waker) = waker {
            waker.wake();
        }
        InFlight {
            pipeline: self,
            stream,
            id,
            answer,
            kept: None,
            sent_at: now,
            outcome: Some(SlotOutcome::NoResponse),
            completed_at: None,
            slot,
        }
    }

    fn open_stream(&self) -> Arc<OpenStream> {
        let (state, stop) = (Arc::<Mutex<StreamState>>::default(), self.stop.token().child_token());
        self.tracker.spawn(run(self.inner.clone(), state.clone(), stop.clone()));
        Arc::new(OpenStream { state, _stop: stop.drop_guard() })
    }
}

/// Returns the features without which a node would ignore a part of the operation.
fn needs_of(operation: &Operation) -> u64 {
    match operation {
        Operation::Put(put) => features::of_put(put),
        Operation::Write(write) => {
            write.operations.iter().fold(0, |needs, part| needs | features::of_operation(part))
        }
        Operation::Commit(commit) => features::of_commit(&commit.items),
        Operation::Scan(scan) if scan.index.is_some() => features::INDEX_QUERY,
        _ => 0,
    }
}

/// An operation in flight. Dropping it abandons the operation; a late response is ignored.
pub(crate) struct InFlight {
    pipeline: Arc<Pipeline>,
    stream: Arc<OpenStream>,
    id: u64,
    answer: oneshot::Receiver<(Completion, Instant)>,
    /// A completion that [`InFlight::got`] has left for [`InFlight::answer`].
    kept: Option<Box<Completion>>,
    sent_at: Instant,
    /// `None` if the response says nothing about the node's load.
    outcome: Option<SlotOutcome>,
    /// Set once the operation has completed, so that the stream has forgotten it.
    completed_at: Option<Instant>,
    slot: Slot,
}

impl InFlight {
    pub(crate) fn pipeline(&self) -> &Arc<Pipeline> {
        &self.pipeline
    }

    /// Waits for a get to complete, and returns its response with the time of arrival. Leaves a
    /// failure for [`InFlight::answer`].
    pub(crate) async fn got(&mut self) -> Option<(GetResponse, Instant)> {
        match self.answer().await {
            Completion::Answer(pipeline_response::Result::Get(response)) => {
                Some(response).zip(self.completed_at)
            }
            failure => {
                self.kept = Some(Box::new(failure));
                None
            }
        }
    }

    /// Waits for the operation to complete.
    pub(crate) async fn answer(&mut self) -> Completion {
        if let Some(kept) = self.kept.take() {
            return *kept;
        }
        let (completion, at) = (&mut self.answer).await.unwrap_or_else(|_| {
            // The sender was dropped without a reply, so assume the operation was sent.
            let why = Arc::new(Status::cancelled("the pipeline was dropped"));
            (Completion::Broken { was_sent: true, why }, Instant::now())
        });
        self.completed_at = Some(at);
        self.outcome = match &completion {
            Completion::Answer(pipeline_response::Result::Error(error)) => {
                match Reason::parse(&error.reason) {
                    // These refusals come late on purpose, and say nothing about the node's load.
                    Some(Reason::RateLimited | Reason::KeyLocked) => None,
                    Some(Reason::Overloaded) => Some(SlotOutcome::Overloaded),
                    _ => Some(SlotOutcome::Refused),
                }
            }
            Completion::Answer(_) => Some(SlotOutcome::Served),
            Completion::Broken { .. } => Some(SlotOutcome::NoResponse),
        };
        completion
    }

    /// Completes when no response will come to the operation, for which the node has `limit` from
    /// its arrival. On a narrow link, both may take any time. So this needs one of two proofs:
    ///
    /// - The stream has been silent for `limit`.
    /// - The response was skipped. The node has answered a later operation, so this one had arrived;
    ///   `limit` has passed since; and it has answered an operation that was sent even after that.
    pub(crate) fn lost(&self, limit: Duration) -> impl Future<Output = ()> + use<> {
        let (pipeline, state) = (self.pipeline.clone(), self.stream.state.clone());
        let (mut moved_at, mut passed_id) = (self.sent_at, self.id);
        async move {
            let (mut arrived_by, mut is_due) = (None, false);
            loop {
                let now = Instant::now();
                {
                    let state = state.lock();
                    let seen_at = state.owed_since.max(pipeline.connection().progress_at());
                    moved_at = seen_at.map_or(moved_at, |at| at.max(moved_at));
                    let is_passed = state.answered_id > passed_id;
                    if now >= moved_at + limit || (is_due && is_passed) {
                        return;
                    }
                    if !is_due && is_passed && now >= *arrived_by.get_or_insert(now) + limit {
                        (is_due, passed_id) = (true, state.last_id);
                    }
                }
                sleep_until((moved_at + limit).min(now + limit / CHECKS_PER_LIMIT)).await;
            }
        }
    }

    /// Makes later operations use a new stream if this one has been silent for `span`. Returns
    /// the time since it last moved.
    pub(crate) fn leave_if_silent(&self, span: Duration) -> Duration {
        let inner = &self.pipeline.inner;
        let owed_since = self.stream.state.lock().owed_since;
        let moved_at = owed_since.max(inner.connection.progress_at());
        let still = moved_at.map_or(Duration::ZERO, |since| since.elapsed());
        let mut streams = inner.streams.lock();
        if let Some(left) =
            streams.current.take_if(|it| still >= span && Arc::ptr_eq(it, &self.stream))
        {
            streams.silent.push_front(left);
            streams.silent.truncate(SILENT_STREAMS_MAX);
        }
        still
    }

    /// Abandons the operation. Returns whether it was sent; if not, it never will be.
    pub(crate) fn withdraw(self) -> bool {
        let mut state = self.stream.state.lock();
        state.waiting.remove(self.id);
        state.queued.remove(self.id).is_none()
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if let Some(outcome) = self.outcome {
            let ended_at = self.completed_at.unwrap_or_else(Instant::now);
            self.pipeline.limiter().record(&self.slot, self.sent_at, ended_at, outcome);
        }
        if self.completed_at.is_some() {
            return;
        }
        let mut state = self.stream.state.lock();
        state.waiting.remove(self.id);
        state.queued.remove(self.id);
    }
}

/// Runs one stream to its end.
async fn run(inner: Arc<PipelineInner>, state: Arc<Mutex<StreamState>>, stop: CancellationToken) {
    let ended = tokio::select! {
        biased;
        () = stop.cancelled() => Err(Status::cancelled("the client was closed")),
        ended = run_stream(&inner, &state) => {
            tracing::debug!(node = inner.connection.address(), ?ended, "pipeline ended");
            ended
        }
    };
    inner.close_stream(&state, ended);
}

/// Sends requests and delivers responses. Returns `Ok` if the node closes the stream gracefully.
async fn run_stream(
    inner: &Arc<PipelineInner>,
    state: &Arc<Mutex<StreamState>>,
) -> Result<(), Status> {
    let mut request =
        Request::new(batched(Outgoing { inner: inner.clone(), state: state.clone() }));
    request.metadata_mut().insert(PIPELINE_WINDOW_HEADER, MetadataValue::from_static("1"));
    let mut responses = match inner.connection.kv().pipeline(request).await {
        Ok(response) => response.into_inner(),
        Err(status) => {
            let fault = fault_of(&status, inner.connection.address());
            state.lock().is_rejected = fault.outcome == Outcome::NotApplied;
            return Err(status);
        }
    };
    while let Some(batch) = responses.message().await? {
        inner.connection.report(Event::Answered);
        inner.limiter.follow_window(batch.window);
        inner.deliver(state, batch.responses);
    }
    Ok(())
}

impl PipelineInner {
    /// Completes the operations that one message answers.
    fn deliver(&self, state: &Mutex<StreamState>, responses: Vec<PipelineResponse>) {
        let (now, mut answered_id) = (Instant::now(), 0);
        for response in responses {
            answered_id = answered_id.max(response.id);
            let waiting = state.lock().waiting.remove(response.id);
            match (waiting, response.result) {
                // The caller may have timed out.
                (Some(waiting), Some(result)) => {
                    drop(waiting.send((Completion::Answer(result), now)))
                }
                // Dropping the sender reports the operation as sent, with an unknown outcome.
                (Some(waiting), None) => drop(waiting),
                (None, _) => {
                    self.streams.lock().late_response_at = Some(now);
                    tracing::trace!(id = response.id, "ignoring a late response");
                }
            }
        }
        let mut state = state.lock();
        state.answered_id = state.answered_id.max(answered_id);
        state.owed_since = (!state.waiting.is_empty()).then_some(now);
    }

    /// Fails all operations in flight on a stream.
    fn close_stream(&self, state: &Arc<Mutex<StreamState>>, result: Result<(), Status>) {
        let StreamState { mut waiting, queued, is_rejected, waker, .. } = {
            let mut streams = self.streams.lock();
            streams.current.take_if(|it| Arc::ptr_eq(&it.state, state));
            let closed = StreamState { is_closed: true, ..StreamState::default() };
            std::mem::replace(&mut *state.lock(), closed)
        };
        // After a graceful close, the next connection shows whether the node still serves.
        if let Err(status) = &result {
            self.connection.report_end(status, !waiting.is_empty());
        }
        let why =
            result.err().unwrap_or_else(|| Status::unavailable("the node ended the pipeline"));
        let (why, now) = (Arc::new(why), Instant::now());
        while let Some((id, sender)) = waiting.pop_first() {
            let was_sent = !is_rejected && !queued.contains(id);
            drop(sender.send((Completion::Broken { was_sent, why: why.clone() }, now)));
        }
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// The requests of one stream.
struct Outgoing {
    inner: Arc<PipelineInner>,
    state: Arc<Mutex<StreamState>>,
}

/// Yields once before each batch, so that callers woken by the same response can join it.
fn batched(outgoing: Outgoing) -> impl Stream<Item = PipelineRequests> + Send + 'static {
    stream::unfold(outgoing, |mut outgoing| async move {
        outgoing.wait_for_requests().await;
        tokio::task::yield_now().await;
        Some((outgoing.next().await?, outgoing))
    })
}

impl Outgoing {
    /// Waits until something is queued, or the stream is over.
    async fn wait_for_requests(&self) {
        let poll_queue = |context: &mut Context<'_>| {
            let mut state = self.state.lock();
            if state.is_closed || !state.queued.is_empty() {
                return Poll::Ready(());
            }
            state.waker = Some(context.waker().clone());
            Poll::Pending
        };
        poll_fn(poll_queue).await;
    }
}

impl Stream for Outgoing {
    type Item = PipelineRequests;

    fn poll_next(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<PipelineRequests>> {
        let mut state = self.state.lock();
        if state.is_closed {
            return Poll::Ready(None);
        }
        let count = state.queued.len().min(PIPELINE_IN_FLIGHT_MAX);
        let (mut requests, mut bytes) = (Vec::with_capacity(count), 0);
        let (now, mut queue_time) = (Instant::now(), Duration::ZERO);
        while bytes < PIPELINE_FRAME_BYTES && requests.len() < PIPELINE_IN_FLIGHT_MAX {
            let Some((_, Queued { queued_at, request })) = state.queued.pop_first() else { break };
            queue_time += now - queued_at;
            bytes += request.encoded_len();
            requests.push(request);
        }
        if requests.is_empty() {
            state.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        drop(state);
        self.inner.connection.record_request();
        self.inner.counters.add_queue_time(queue_time);
        Poll::Ready(Some(PipelineRequests { requests }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::Dialer;
    use crate::net::RealNet;
    use crate::topology::ShardId;
    use coracle_proto::reason::Fault;
    use coracle_proto::v1::PutRequest;

    fn pipeline(slots: usize) -> Arc<Pipeline> {
        let dialer = Dialer::new(Arc::new(RealNet), "test", Duration::from_millis(250), None, 0);
        let tasks = Tasks { tracker: TaskTracker::new(), stop: CancellationToken::new() };
        let connection = dialer.dial("localhost:1").expect("an address");
        let limiter = Arc::new(NodeLimiter::new(slots));
        let pipeline = Arc::new(Pipeline::new(connection, limiter, &tasks, Arc::default()));
        // A stream that the test itself polls.
        let stream = OpenStream { state: Arc::default(), _stop: tasks.stop.drop_guard() };
        pipeline.inner.streams.lock().current = Some(Arc::new(stream));
        pipeline
    }

    fn requests_of(pipeline: &Pipeline) -> Outgoing {
        let state = pipeline.inner.streams.lock().current.as_ref().expect("open").state.clone();
        Outgoing { inner: pipeline.inner.clone(), state }
    }

    fn counts(outgoing: &Outgoing) -> (usize, usize) {
        let state = outgoing.state.lock();
        (state.queued.len(), state.waiting.len())
    }

    async fn submit(pipeline: &Arc<Pipeline>) -> InFlight {
        let slot = pipeline.limiter().try_acquire(None).expect("room");
        pipeline.clone().submit(slot, Operation::Get(Default::default()), one_second(), None)
    }

    fn one_second() -> (Instant, Duration) {
        (Instant::now(), Duration::from_secs(1))
    }

    async fn next_ids(outgoing: &mut Outgoing) -> Vec<u64> {
        let batch = outgoing.next().await.expect("the stream is open");
        batch.requests.iter().map(|request| request.id).collect()
    }

    #[tokio::test]
    async fn queued_operations_are_batched_up_to_the_size_limit() {
        let pipeline = pipeline(3);
        let mut outgoing = requests_of(&pipeline);
        let put = |bytes: usize| {
            let value = vec![0; bytes].into();
            Operation::Put(PutRequest { value, ..Default::default() })
        };
        let mut in_flight = Vec::new();
        for bytes in [1, PIPELINE_FRAME_BYTES, 1] {
            let slot = pipeline.limiter().try_acquire(None).expect("room");
            in_flight.push(pipeline.clone().submit(slot, put(bytes), one_second(), None));
        }
        assert_eq!(next_ids(&mut outgoing).await, [in_flight[0].id, in_flight[1].id]);
        assert_eq!(next_ids(&mut outgoing).await, [in_flight[2].id]);
    }

    #[tokio::test]
    async fn broken_stream_reports_which_operations_were_sent() {
        let pipeline = pipeline(2);
        let mut first = submit(&pipeline).await;
        let mut outgoing = requests_of(&pipeline);
        assert_eq!(next_ids(&mut outgoing).await, [first.id]);
        let mut second = submit(&pipeline).await;
        pipeline.inner.close_stream(&outgoing.state, Err(Status::unavailable("cut")));
        assert!(matches!(first.answer().await, Completion::Broken { was_sent: true, .. }));
        assert!(matches!(second.answer().await, Completion::Broken { was_sent: false, .. }));
        assert!(outgoing.next().await.is_none(), "the broken stream has ended");
        assert_eq!(counts(&outgoing), (0, 0));
        assert!(!pipeline.connection().is_usable());
    }

    #[tokio::test]
    async fn graceful_close_keeps_the_node_usable() {
        let pipeline = pipeline(1);
        let mut unread = submit(&pipeline).await;
        let mut outgoing = requests_of(&pipeline);
        assert_eq!(next_ids(&mut outgoing).await, [unread.id]);
        pipeline.inner.close_stream(&outgoing.state, Ok(()));
        assert!(matches!(unread.answer().await, Completion::Broken { was_sent: true, .. }));
        assert!(pipeline.connection().is_usable());
    }

    #[tokio::test]
    async fn refusal_in_midstream_keeps_the_node_usable_and_the_outcome_open() {
        let pipeline = pipeline(1);
        let mut sent = submit(&pipeline).await;
        let mut outgoing = requests_of(&pipeline);
        assert_eq!(next_ids(&mut outgoing).await, [sent.id]);
        let refusal = Fault::new(Reason::Unauthenticated, "the token has expired");
        pipeline.inner.close_stream(&outgoing.state, Err(refusal.to_status()));
        assert!(matches!(sent.answer().await, Completion::Broken { was_sent: true, .. }));
        assert!(pipeline.connection().is_usable());
    }

    #[tokio::test(start_paused = true)]
    async fn late_rate_limit_is_no_evidence_of_overload() {
        for (reason, is_evidence) in [(Reason::RateLimited, false), (Reason::Overloaded, true)] {
            let (pipeline, shard) = (pipeline(1), ShardId(1));
            let slot = pipeline.limiter().try_acquire(Some(shard)).expect("room");
            let get = Operation::Get(Default::default());
            let mut sent = pipeline.clone().submit(slot, get, one_second(), None);
            tokio::time::advance(Duration::from_millis(500)).await;
            let error = pipeline_response::Result::Error(Fault::new(reason, "").to_pipeline());
            let response = PipelineResponse { id: sent.id, result: Some(error) };
            pipeline.inner.deliver(&sent.stream.state, vec![response]);
            assert!(matches!(sent.answer().await, Completion::Answer(_)));
            drop(sent);
            assert_eq!(pipeline.limiter().is_unresponsive(shard), is_evidence, "{reason}");
        }
    }

    #[tokio::test]
    async fn withdrawn_operation_is_never_sent() {
        let pipeline = pipeline(2);
        let first = submit(&pipeline).await;
        let second = submit(&pipeline).await;
        assert!(!first.withdraw());
        let mut outgoing = requests_of(&pipeline);
        assert_eq!(next_ids(&mut outgoing).await, [second.id]);
        assert!(second.withdraw());
        assert_eq!(counts(&outgoing), (0, 0), "abandoned calls leave no state");
    }

    #[tokio::test]
    async fn slots_are_bounded_and_released() {
        let pipeline = pipeline(2);
        let first = submit(&pipeline).await;
        let _second = submit(&pipeline).await;
        assert!(pipeline.limiter().try_acquire(None).is_none());
        drop(first);
        assert!(pipeline.limiter().try_acquire(None).is_some());
    }
}
