//! Accepts, serves and gracefully closes client connections, and enforces their count and age
//! limits. On a node with credentials, each connection's task begins with its TLS handshake.
//!
//! The routes change as the node starts, waits for a cluster and becomes a member. Connections
//! survive these changes.

mod http2;
mod limiter;
mod frames;
mod stream_limit;
mod connection;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::body::Body;
use axum::http::Request;
use axum::response::Response;
pub(crate) use connection::GOAWAY_WAIT;
use connection::{CallCounter, Connection};
use coracle_proto::cluster::ANY_ROLE;
use coracle_proto::reason::Fault;
use coracle_server_base::net::strangers::{Stranger, Strangers};
use coracle_server_base::net::{Listener, Stream};
use coracle_server_request::admission::Admission;
use coracle_server_request::call::context::{Priority, RequestContext};
use coracle_server_security::tls::{Channel, Tls};
use coracle_storage_env::exec::Exec;
use futures_util::stream::{self, StreamExt};
use http_body_util::BodyExt;
use limiter::ConnectionSlot;
pub(crate) use limiter::{ConnectionLimiter, spare_fds};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use stream_limit::{NodeAdmission, StreamLimit, Streams};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::codegen::Service;

use super::arrivals::Arrivals;
use super::handler::{Handler, Serving};

/// Backoff after an accept error, such as running out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Divisor for the share of all connections that unauthenticated connections may take.
const STRANGERS_DIVISOR: usize = 4;
/// Wait for an evicted connection to release its slot. After it, the new connection is closed.
const EVICTION_WAIT: Duration = Duration::from_millis(100);
/// Maximum age of an encrypted connection, so that clients present renewed certificates.
const ENCRYPTED_AGE_MAX: Duration = Duration::from_secs(30 * 60);
/// Maximum age if the client's certificate is not valid: only a new handshake can change that.
const REFUSED_AGE_MAX: Duration = Duration::from_secs(60);

/// Path suffixes of the calls that last as long as their connection.
const LONG_LIVED: [&str; 3] = ["/Pipeline", "/WatchMap", "/Watch"];

/// What all connections follow: the current routes, and the node's window.
#[derive(Clone)]
struct SharedRoutes {
    current: Arc<ArcSwap<Handler>>,
    admission: NodeAdmission,
}

/// The listener's limits and shutdown signal.
pub(crate) struct Settings {
    pub(crate) limiter: ConnectionLimiter,
    /// `limits.connection_age`.
    pub(crate) age: Option<Duration>,
    /// Seed for the per-connection jitter of ages.
    pub(crate) seed: u64,
    /// `None` on a node without credentials.
    pub(crate) tls: Option<Arc<Tls>>,
    /// Cancelled to close the listener and drain the connections.
    pub(crate) closing: CancellationToken,
    /// Whether the node's cluster is retired.
    pub(crate) retired: watch::Receiver<bool>,
}

/// Handle to the client listener.
pub(crate) struct ClientListener {
    routes: SharedRoutes,
    limiter: ConnectionLimiter,
}

impl ClientListener {
    /// Returns the handle, initially serving `routes`, and the accept task.
    pub(crate) fn new(
        listener: Box<dyn Listener>,
        settings: Settings,
        exec: Arc<dyn Exec>,
        routes: Handler,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let current = Arc::new(ArcSwap::from_pointee(routes));
        let shared = SharedRoutes { current, admission: NodeAdmission::default() };
        let handle = Self { routes: shared.clone(), limiter: settings.limiter.clone() };
        (handle, accept(listener, settings, exec, shared))
    }

    /// Replaces the routes, also on existing connections. Calls in flight finish on the old ones.
    pub(crate) fn set_routes(&self, routes: Handler) {
        self.routes.current.store(Arc::new(routes));
    }

    /// Makes all connections keep to the window of `admission`. Later calls have no effect.
    pub(crate) fn follow_window(&self, admission: &Arc<Admission>) {
        self.routes.admission.get_or_init(|| admission.clone());
    }

    /// Whether no client is connected.
    pub(crate) fn is_empty(&self) -> bool {
        self.limiter.is_empty()
    }
}

async fn accept(
    mut listener: Box<dyn Listener>,
    settings: Settings,
    exec: Arc<dyn Exec>,
    routes: SharedRoutes,
) {
    let Settings { mut limiter, age, seed, tls, closing, retired } = settings;
    let mut random = StdRng::seed_from_u64(seed);
    let requires_tls = tls.as_ref().is_some_and(|tls| tls.is_required());
    let strangers = requires_tls.then(|| Strangers::new(limiter.capacity() / STRANGERS_DIVISOR));
    loop {
        let Some(accepted) = closing.run_until_cancelled(listener.accept()).await else {
            // Returning drops and closes the listener.
            return;
        };
        match accepted {
            Ok((stream, address)) => {
                if let Some(strangers) = &strangers {
                    make_room(strangers, &mut limiter).await;
                }
                // Over the limit, close the connection so that the client tries another node
                // immediately.
                let Some(slot) = limiter.try_acquire() else { continue };
                let stranger = strangers.as_ref().map(Strangers::add);
                // Jitter keeps clients that connected together from reconnecting together.
                let jitter = random.random_range(0.9..1.1);
                let (closing, retired) = (closing.clone(), retired.clone());
                let admitted = Admitted { address, slot, stranger, age, jitter, closing, retired };
                let connection = open_and_serve(stream, tls.clone(), admitted, routes.clone());
                exec.spawn("client connection", Box::pin(connection));
            }
            Err(error) => {
                limiter.warn(&format!("accept failed: {error}"));
                closing.run_until_cancelled(tokio::time::sleep(ACCEPT_BACKOFF)).await;
            }
        }
    }
}

/// Evicts the oldest unauthenticated connection if a new one would exceed a limit.
async fn make_room(strangers: &Strangers, limiter: &mut ConnectionLimiter) {
    if (strangers.is_full() || limiter.is_full()) && strangers.evict_oldest() {
        limiter.warn("limits.connections: closing the oldest unauthenticated connections");
        // On timeout the limiter refuses the new connection.
        let _ = tokio::time::timeout(EVICTION_WAIT, limiter.wait_for_slot()).await;
    }
}

/// The slot and limits of an accepted connection.
struct Admitted {
    /// The client's `host:port`.
    address: String,
    slot: ConnectionSlot,
    /// Its place among the unauthenticated connections, if those are limited.
    stranger: Option<Stranger>,
    /// `limits.connection_age`.
    age: Option<Duration>,
    /// Factor for its maximum age.
    jitter: f64,
    closing: CancellationToken,
    retired: watch::Receiver<bool>,
}

/// Returns the age at which a connection gets GOAWAY, before jitter.
fn age_max(configured: Option<Duration>, channel: &Channel) -> Option<Duration> {
    let built_in = match channel.certificate() {
        Some(Err(_)) => Some(REFUSED_AGE_MAX),
        _ => channel.is_encrypted().then_some(ENCRYPTED_AGE_MAX),
    };
    configured.into_iter().chain(built_in).min()
}

/// Performs the TLS handshake if there is one, and serves the connection.
async fn open_and_serve(
    stream: Box<dyn Stream>,
    tls: Option<Arc<Tls>>,
    mut admitted: Admitted,
    routes: SharedRoutes,
) {
    let Some(tls) = tls else { return serve(stream, Channel::plain(), admitted, routes).await };
    let evicted = async {
        match &mut admitted.stranger {
            Some(stranger) => stranger.await,
            None => std::future::pending().await,
        }
    };
    let opened = tokio::select! {
        biased;
        opened = tls.accept_client(stream) => opened,
        () = admitted.closing.cancelled() => return,
        () = evicted => return,
    };
    match opened {
        Ok((stream, channel)) => serve(stream, channel, admitted, routes).await,
        // Port scans and TCP probes end here too.
        Err(error) => tracing::debug!(%error, "a client's handshake failed"),
    }
}

/// Serves one connection until the client closes it, or until its calls finish after GOAWAY.
///
/// Each connection has its own tonic server, because tonic sends GOAWAY only on server shutdown or
/// at one age shared by all connections. With both an age and a grace period, it closes without
/// GOAWAY.
async fn serve(
    stream: Box<dyn Stream>,
    channel: Channel,
    admitted: Admitted,
    routes: SharedRoutes,
) {
    let Admitted { address, slot, stranger, age, jitter, closing, retired } = admitted;
    channel.set_source(&address);
    let stranger = stranger.map(|stranger| (stranger, channel.clone()));
    let (stream, arrivals) = (http2::in_turns(stream), Arrivals::default());
    let streams = Streams::new(routes.admission.clone());
    let limit = StreamLimit::new(streams.clone());
    let (connection, closer) = Connection::new(arrivals.watch(stream), limit, slot, stranger);
    let age = age_max(age, &channel).map(|age| age.mul_f64(jitter));
    let (calls, needs_primary) = (closer.calls.clone(), closer.needs_primary.clone());
    let dispatcher =
        Dispatcher { routes: routes.current, streams, calls, needs_primary, channel, arrivals };
    let shutdown = closer.wait(age, closing, retired);
    let incoming = stream::iter([Ok::<_, io::Error>(connection)]).chain(stream::pending());
    let result = http2::server().serve_with_incoming_shutdown(dispatcher, incoming, shutdown).await;
    if let Err(error) = result {
        tracing::error!(%error, "client connection failed");
    }
}

/// Service that dispatches each request to the routes current at its arrival.
#[derive(Clone)]
struct Dispatcher {
    routes: Arc<ArcSwap<Handler>>,
    streams: Arc<Streams>,
    calls: CallCounter,
    needs_primary: Arc<AtomicBool>,
    channel: Channel,
    arrivals: Arrivals,
}

impl Service<Request<tonic::body::Body>> for Dispatcher {
    type Response = Response;
    type Error = !;
    type Future = Serving;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<tonic::body::Body>) -> Self::Future {
        request.extensions_mut().insert(self.channel.clone());
        if !request.headers().contains_key(ANY_ROLE) {
            self.needs_primary.store(true, Ordering::Relaxed);
        }
        if request.uri().path().ends_with("/Pipeline") {
            request.extensions_mut().insert(self.arrivals.clone());
        }
        let is_long_lived = LONG_LIVED.iter().any(|call| request.uri().path().ends_with(call));
        let (stream, load) = self.streams.open(request.uri().path());
        let guard = (stream, (!is_long_lived).then(|| self.calls.begin()));
        let (running, priority) = load.unzip();
        if priority == Some(Priority::Low) {
            request.extensions_mut().insert(Priority::Low);
        }
        let serving = self.routes.load().serve(request);
        Box::pin(async move {
            // The call is in flight until its whole response is handed to the connection.
            let keep_guard = move |frame| {
                let _until_dropped = &guard;
                frame
            };
            let response = serving.await;
            drop(running);
            response.map(|response| response.map(|body| Body::new(body.map_frame(keep_guard))))
        })
    }
}

/// Builds the context of a plain call, with its rank on its connection.
pub(super) fn context_of<T>(request: &tonic::Request<T>) -> Result<RequestContext, Fault> {
    let priority = request.extensions().get().copied().unwrap_or(Priority::Normal);
    Ok(RequestContext { priority, ..RequestContext::from_metadata(request.metadata())? })
}

#[cfg(test)]
mod tests;
