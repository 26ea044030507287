//! Closes a connection that stays silent while a call waits on it.
//!
//! HTTP/2 pings have one interval for the life of a connection, and hyper cannot tell a call from
//! the streams that even an idle client keeps open. So those pings are rare, and a channel probes
//! its node only while it expects a response.
//!
//! It also tells when the socket last brought part of a large response, which gRPC shows only once
//! that is whole.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use coracle_proto::limits::{PIPELINE_IN_FLIGHT_MAX, PIPELINE_PROGRESS_BYTES};
use futures_util::future::BoxFuture;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::transport::Channel;

use crate::net::Stream;

/// Silence before a ping or probe while a call, scan or watch waits. With the timeout, it bounds
/// how long they hang on a node that vanished without closing the connection.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(1);

/// How long a ping or probe may stay unanswered. Any response or message postpones the next one, so
/// only a node that is silent for 2 s loses the connection. Its shards have new leaders by then.
pub(crate) const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// Silence before a ping while nothing waits. A ping costs node and client 50 µs together.
pub(crate) const IDLE_PING_INTERVAL: Duration = Duration::from_secs(10);

/// The methods whose streams stay open while nothing waits.
const STANDING_STREAMS: [&str; 2] = ["/Pipeline", "/WatchMap"];

/// The methods whose callers wait for as long as large responses arrive.
const BULK_STREAMS: [&str; 2] = ["/Pipeline", "/Scan"];

/// Calls up to which a node has a stream left for a probe. Beyond them only the pings remain.
const PROBED_CALLS_MAX: usize = PIPELINE_IN_FLIGHT_MAX - 24;

/// What one channel expects from its node, and what it has received.
#[derive(Default)]
pub(crate) struct Liveness {
    /// The channel's newest socket.
    socket: Mutex<Weak<Mutex<SocketState>>>,
    /// Each call in flight holds one reference, except on the [`STANDING_STREAMS`].
    calls: Arc<()>,
    requested: Notify,
    /// Time of the last large read on any of the channel's sockets. `None` if the bytes have turned
    /// out to be for none of the [`BULK_STREAMS`].
    progress_at: Arc<Mutex<Option<Instant>>>,
}

/// A channel that reports its calls to a [`Liveness`].
#[derive(Clone)]
pub(crate) struct TrackedChannel {
    pub(crate) channel: Channel,
    pub(crate) liveness: Arc<Liveness>,
}

/// A socket that reports its reads to a [`Liveness`], which can close it.
struct TrackedSocket {
    stream: Box<dyn Stream>,
    state: Arc<Mutex<SocketState>>,
    progress_at: Arc<Mutex<Option<Instant>>>,
}

struct SocketState {
    /// Time of the last read, or else of the connect.
    read_at: Instant,
    /// Nothing has arrived since the last request, whose caller may have given up.
    is_unanswered: bool,
    is_closed: bool,
    /// Waker of the task that drives the connection.
    waker: Waker,
}

impl Liveness {
    /// Leaves the socket to the pings, because the channel dials another. Calls may still drain on
    /// it after a GOAWAY, but no probe reaches it.
    pub(crate) fn untrack(&self) {
        *self.socket.lock() = Weak::new();
    }

    /// Makes `stream` the channel's socket.
    pub(crate) fn track(&self, stream: Box<dyn Stream>) -> Box<dyn Stream> {
        let (read_at, waker) = (Instant::now(), Waker::noop().clone());
        let state = SocketState { read_at, is_unanswered: true, is_closed: false, waker };
        let state = Arc::new(Mutex::new(state));
        *self.socket.lock() = Arc::downgrade(&state);
        self.requested.notify_one();
        Box::new(TrackedSocket { stream, state, progress_at: self.progress_at.clone() })
    }

    /// Returns when part of a large response last arrived.
    pub(crate) fn progress_at(&self) -> Option<Instant> {
        *self.progress_at.lock()
    }

    /// Records that a request is about to be sent.
    pub(crate) fn record_request(&self) {
        self.with_socket(|socket| socket.is_unanswered = true);
        self.requested.notify_one();
    }

    /// Closes each socket that owes a response and stays silent even after `probe`. `is_waiting`
    /// tells whether a call waits on a standing stream. Never returns.
    pub(crate) async fn close_when_silent(
        &self,
        is_waiting: impl Fn() -> bool,
        probe: impl Fn() -> BoxFuture<'static, Result<(), Status>>,
    ) {
        loop {
            self.requested.notified().await;
            let mut since = Instant::now();
            loop {
                sleep_until(since + PING_INTERVAL).await;
                let socket = self.with_socket(|socket| (socket.read_at, socket.is_unanswered));
                let Some((read_at, is_unanswered)) = socket else { break };
                if !is_unanswered && Arc::strong_count(&self.calls) == 1 && !is_waiting() {
                    break;
                }
                if read_at > since {
                    since = read_at;
                    continue;
                }
                let has_stream = || Arc::strong_count(&self.calls) <= PROBED_CALLS_MAX;
                if has_stream() && timeout(PING_TIMEOUT, probe()).await.is_err() && has_stream() {
                    self.with_socket(|socket| socket.close_unless_read_after(read_at));
                }
                since = Instant::now();
            }
        }
    }

    /// Returns `None` while the channel is not connected.
    fn with_socket<T>(&self, access: impl FnOnce(&mut SocketState) -> T) -> Option<T> {
        let socket = self.socket.lock().upgrade()?;
        let mut state = socket.lock();
        (!state.is_closed).then(|| access(&mut state))
    }
}

impl SocketState {
    fn close_unless_read_after(&mut self, time: Instant) {
        if self.read_at <= time {
            self.is_closed = true;
            self.waker.wake_by_ref();
        }
    }
}

impl Service<Request<Body>> for TrackedChannel {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let is_among =
            |methods: [&str; 2]| methods.iter().any(|it| request.uri().path().ends_with(it));
        let call = (!is_among(STANDING_STREAMS)).then(|| self.liveness.calls.clone());
        let progress_at = (!is_among(BULK_STREAMS)).then(|| self.liveness.progress_at.clone());
        self.liveness.record_request();
        // A call lasts as long as the body of its response, which owns this closure.
        let observe = move |frame| {
            let _call = &call;
            // Behind a proxy, another stream's bytes say nothing about the node of a pipeline.
            if let Some(progress_at) = &progress_at {
                *progress_at.lock() = None;
            }
            frame
        };
        let responding = self.channel.call(request);
        Box::pin(async move {
            responding.await.map(|response| response.map(|body| Body::new(body.map_frame(observe))))
        })
    }
}

impl TrackedSocket {
    /// Returns the stream unless it is closed. A later close wakes the task.
    fn open(&mut self, context: &Context<'_>) -> io::Result<Pin<&mut Box<dyn Stream>>> {
        let mut state = self.state.lock();
        if state.is_closed {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the connection is silent"));
        }
        state.waker.clone_from(context.waker());
        Ok(Pin::new(&mut self.stream))
    }
}

impl AsyncRead for TrackedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled = buffer.filled().len();
        let read = self.open(context)?.poll_read(context, buffer);
        if read.is_ready() {
            let mut state = self.state.lock();
            (state.read_at, state.is_unanswered) = (Instant::now(), false);
            if buffer.filled().len() - filled >= PIPELINE_PROGRESS_BYTES {
                *self.progress_at.lock() = Some(state.read_at);
            }
        }
        read
    }
}

impl AsyncWrite for TrackedSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.open(context)?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.open(context)?.poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.open(context)?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.open(context)?.poll_shutdown(context)
    }
}
