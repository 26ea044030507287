//! Keeps a watch open and returns its responses. When the stream breaks or stops advancing, it
//! opens another on any node, after the last response that it returned.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::feed::{self, RESOLVED_INTERVAL};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::KeyspaceId;
use coracle_proto::v1;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::WatchStream;
use tonic::{Status, Streaming};

use super::resume_point::ResumePoint;
use crate::any_node::AnyNode;
use crate::attempts::{AttemptError, Effect};
use crate::cluster_header::Era;
use crate::connection::{WatchSlot, fault_of};
use crate::driver::{TIMEOUT_MAX, closed_error};
use crate::error::{Error, ErrorKind};
use crate::idleness::Busy;
use crate::map_watcher::MapWatcher;
use crate::pipeline::Pipeline;
use crate::request::CallContext;
use crate::retry::Failure;

/// Wait without any progress after which a watch moves to another node. Its own node may be cut off
/// from the others, and then keeps repeating one resolved version.
const STALL_MAX: Duration = RESOLVED_INTERVAL.saturating_mul(3);

/// Longest pause between two rounds of attempts in an outage, unless a node asks for more.
const OUTAGE_PAUSE: Duration = Duration::from_secs(1);

/// What an open watch does when no node accepts it again within the timeout.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum OnOutage {
    Fail,
    Wait,
}

/// The responses of a watch, across any number of streams. After a new stream has opened, changes
/// above the last resolved version may come again.
pub(crate) struct RawWatch {
    /// Keeps the client alive; `None` in a task of the client itself.
    context: Option<CallContext>,
    /// Owns the read in progress, so that [`RawWatch::next`] can be cancelled. The mutex is never
    /// locked: it only makes the type `Sync`.
    responses: Mutex<BoxStream<'static, Result<v1::WatchResponse, Error>>>,
    /// The highest check number.
    check: watch::Sender<u64>,
    /// The error that ended the watch.
    error: Option<Error>,
}

impl RawWatch {
    /// Creates a watch that opens at the first [`RawWatch::next`].
    pub(crate) fn new(
        context: CallContext,
        request: v1::WatchRequest,
        on_outage: OnOutage,
    ) -> RawWatch {
        let detached = RawWatch::detached(&context, request, on_outage);
        RawWatch { context: Some(context), ..detached }
    }

    /// Creates a watch that ends when the client's last handle is dropped.
    pub(crate) fn detached(
        context: &CallContext,
        mut request: v1::WatchRequest,
        on_outage: OnOutage,
    ) -> RawWatch {
        if request.keyspace.is_empty() {
            request.keyspace = context.keyspace.as_ref().to_owned();
        }
        let error = feed::check_watch(&request).err();
        let error = error.map(|fault| Error::from_fault(fault, 0, false));
        let (check, checks) = watch::channel(request.check);
        let state = WatchState::new(context, request, checks, on_outage);
        let responses =
            stream::unfold(state, |mut state| async move { Some((state.next().await, state)) });
        let responses = responses.take_until(context.driver.stop_token().cancelled_owned());
        RawWatch { context: None, responses: Mutex::new(responses.boxed()), check, error }
    }

    /// Returns the next response. An error is final, and every later call returns it too.
    /// Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<v1::WatchResponse, Error> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        let next = self.responses.get_mut().next().await.unwrap_or_else(|| Err(closed_error()));
        let response = next.inspect_err(|error| self.error = Some(error.clone()))?;
        // The caller has now read these keys, so its cached reads must not be older.
        if let Some(context) = &self.context
            && let Some(cache) = &context.driver.cache
        {
            cache.observe_changes(&context.keyspace, &response.changes);
        }
        Ok(response)
    }

    /// Asks for a response whose `checked` is at least `number`. Numbers must rise. A new stream
    /// repeats the highest one.
    pub(crate) fn check(&mut self, number: u64) {
        self.check.send_replace(number);
    }
}

/// The state of a watch between its responses. It does not keep the client alive.
struct WatchState {
    watcher: Arc<MapWatcher>,
    /// The watched keys.
    range: v1::ScanRequest,
    /// Timeout of each opening, retries included.
    timeout: Duration,
    /// Backoffs since a stream last worked.
    backoffs: u32,
    point: ResumePoint,
    checks: watch::Receiver<u64>,
    stream: Option<OpenStream>,
    /// Era of the first stream, and so of all versions; `None` before it.
    era: Option<Era>,
    /// The keyspace's id when the client first knew it during this watch.
    keyspace_id: Option<KeyspaceId>,
    has_reopened: bool,
    on_outage: OnOutage,
    /// Time spent waiting on this stream since it last showed progress.
    stalled: Duration,
    /// A watch makes no calls, but needs a current map whenever its stream breaks.
    _busy: Busy,
}

/// A stream that a node has accepted. Dropping it ends both directions.
struct OpenStream {
    pipeline: Arc<Pipeline>,
    responses: Streaming<v1::WatchResponse>,
    _slot: WatchSlot,
    _ends_requests: oneshot::Sender<()>,
}

impl WatchState {
    fn new(
        context: &CallContext,
        request: v1::WatchRequest,
        checks: watch::Receiver<u64>,
        on_outage: OnOutage,
    ) -> WatchState {
        let v1::WatchRequest { keyspace, start, end, prefix, .. } = request.clone();
        let range = v1::ScanRequest { keyspace, start, end, prefix, ..Default::default() };
        let driver = &context.driver;
        WatchState {
            watcher: driver.watcher.clone(),
            range,
            timeout: context.timeout.unwrap_or(driver.operation_timeout()).min(TIMEOUT_MAX),
            backoffs: 0,
            point: ResumePoint::new(request),
            checks,
            stream: None,
            era: None,
            keyspace_id: None,
            has_reopened: false,
            on_outage,
            stalled: Duration::ZERO,
            _busy: driver.watcher.idleness.keep_busy(),
        }
    }

    async fn next(&mut self) -> Result<v1::WatchResponse, Error> {
        loop {
            let error = match self.try_next().await {
                Err(error) if self.waits_out(&error) => error,
                result => return result,
            };
            tracing::warn!(keyspace = self.range.keyspace, %error, "cannot resume a watch, retrying");
            let pause = OUTAGE_PAUSE.mul_f64(0.5 + self.watcher.random() / 2.0);
            sleep(pause.max(error.retry_after().unwrap_or_default())).await;
        }
    }

    /// Returns whether the watch has been open, and goes on after this error.
    fn waits_out(&self, error: &Error) -> bool {
        use ErrorKind::{Overloaded, RateLimited, TimedOut, Unavailable};
        self.on_outage == OnOutage::Wait
            && self.has_reopened
            && matches!(error.kind(), Unavailable | Overloaded | TimedOut | RateLimited)
    }

    async fn try_next(&mut self) -> Result<v1::WatchResponse, Error> {
        loop {
            let response = match self.read().await {
                Ok(response) => response,
                // Boxed, because idle watches are many and this future is large.
                Err(ended) => Box::pin(self.open(ended)).await?,
            };
            self.check_origin().map_err(|fault| Error::from_fault(fault, 1, false))?;
            // A retired primary knows nothing of its successor's changes.
            let current = self.watcher.pool.dialer().cluster_header().era();
            if self.stream.take_if(|it| it.pipeline.connection().era() != current).is_some() {
                self.has_reopened = true;
                continue;
            }
            if self.point.advance(&response) {
                self.stalled = Duration::ZERO;
            }
            return Ok(response);
        }
    }

    /// Returns the open stream's next response. Fails if a new stream is needed, with the address and
    /// the error of the one that has ended.
    async fn read(&mut self) -> Result<v1::WatchResponse, Option<(String, Fault)>> {
        let Some(stream) = &mut self.stream else { return Err(None) };
        let (address, started) = (stream.pipeline.connection().address(), Instant::now());
        let patience = STALL_MAX.saturating_sub(self.stalled);
        let fault = match timeout(patience, stream.responses.message()).await {
            Ok(Ok(Some(response))) => {
                self.stalled += started.elapsed();
                // Not at a stream's first response: a node may accept watches and then fail them.
                self.backoffs = 0;
                return Ok(response);
            }
            Ok(Ok(None)) => Fault::new(Reason::Unreachable, format!("{address} ended the watch")),
            Ok(Err(status)) => fault_of(&status, address),
            Err(_) => {
                Fault::new(Reason::Unreachable, format!("the watch on {address} has stalled"))
            }
        };
        let address = address.to_owned();
        (self.stream, self.has_reopened) = (None, true);
        Err(Some((address, fault)))
    }

    /// Opens a stream in place of one that has `ended`, and returns its first response.
    async fn open(&mut self, ended: Option<(String, Fault)>) -> Result<v1::WatchResponse, Error> {
        let mut nodes = AnyNode::new(&self.watcher, &self.range, Effect::Read, self.timeout);
        nodes.attempts.backoffs = self.backoffs;
        if let Some((address, fault)) = ended {
            let mut failed = AttemptError::from(fault);
            // Only a new stream shows whether the node refuses the current credentials.
            if failed.failure == Failure::Unauthenticated {
                failed.failure = Failure::Unavailable;
            }
            nodes.attempts.count = 1;
            nodes.back_off(&address, failed).await?;
        }
        let (request, checks) = (self.point.request(), &self.checks);
        let send = |pipeline| open_stream(pipeline, request.clone(), checks.clone());
        let opened = nodes.run("watch", send).await;
        self.backoffs = nodes.attempts.backoffs;
        let (stream, first) = opened?;
        self.era.get_or_insert(stream.pipeline.connection().era());
        (self.stream, self.stalled) = (Some(stream), Duration::ZERO);
        Ok(first)
    }

    /// Fails if the keyspace was replaced, or the cluster other than by a switchover. A request
    /// names neither, and the changes of the new one do not continue those of the old.
    fn check_origin(&mut self) -> Result<(), Fault> {
        let watcher = &self.watcher;
        let current = watcher.pool.dialer().cluster_header().era();
        if !self.era.is_some_and(|era| era.shares_history(current)) {
            let message = "a cluster that may lack writes has replaced the one where this watch \
                           began: start again from a snapshot";
            return Err(Fault::new(Reason::VersionGone, message));
        }
        // A node ends its own stream when the keyspace is deleted.
        if self.keyspace_id.is_some() && !self.has_reopened {
            return Ok(());
        }
        let Ok(route) = watcher.routes.table().route(&self.range.keyspace, &[]) else {
            return Ok(());
        };
        let Some((keyspace, _)) = route.map.requested_keyspace(&self.range.keyspace) else {
            return Ok(());
        };
        if *self.keyspace_id.get_or_insert(keyspace.id) != keyspace.id {
            let message = format!(
                "keyspace {:?} was deleted and created again: start again from a snapshot",
                self.range.keyspace
            );
            return Err(Fault::new(Reason::UnknownKeyspace, message));
        }
        Ok(())
    }
}

async fn open_stream(
    pipeline: Arc<Pipeline>,
    mut request: v1::WatchRequest,
    mut checks: watch::Receiver<u64>,
) -> Result<(OpenStream, v1::WatchResponse), Status> {
    request.check = *checks.borrow_and_update();
    let (ends_requests, ended) = oneshot::channel::<()>();
    let later = WatchStream::from_changes(checks);
    let later = later.map(|check| v1::WatchRequest { check, ..Default::default() });
    let requests = stream::iter([request]).chain(later).take_until(ended);
    let slot = pipeline.connection().watch_slot();
    let mut responses = slot.feed().watch(requests).await?.into_inner();
    let Some(first) = responses.message().await? else {
        return Err(Fault::new(Reason::Unreachable, "the node ended the watch").to_status());
    };
    Ok((OpenStream { pipeline, responses, _slot: slot, _ends_requests: ends_requests }, first))
}
