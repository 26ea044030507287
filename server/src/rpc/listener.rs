//! Accepts, serves and gracefully closes client connections, and enforces their count and age
//! limits.
//!
//! The routes change as the node starts, waits for a cluster and becomes a member. Connections
//! survive these changes.

mod limiter;
mod ping_delay;
mod connection;

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::body::Body;
use axum::http::Request;
use axum::response::Response;
use coracle_proto::limits::PIPELINE_IN_FLIGHT_MAX;
use coracle_storage::exec::Exec;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use http_body_util::BodyExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio_util::sync::CancellationToken;
use tonic::codegen::Service;
use tonic::service::Routes;
use tonic::transport::Server;

use crate::net::{Listener, Stream};
pub(crate) use connection::GOAWAY_WAIT;
use connection::{CallCounter, Connection};
use limiter::ConnectionSlot;
pub(crate) use limiter::{ConnectionLimiter, spare_fds};

/// Backoff after an accept error, such as running out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// Idle time after which a connection is pinged.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// Wait for the ping response before the connection is closed.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum HTTP/2 frame size for requests. Above the default, because each frame of a pipelined
/// batch costs both sides a system call.
const FRAME_BYTES_MAX: u32 = 64 << 10;
/// Flow-control window of a stream. A pipeline is not read while its caller consumes no responses.
const STREAM_WINDOW: u32 = 1 << 20;
/// Flow-control window of a connection. It takes eight stalled streams to block the others, until
/// the node aborts them.
const CONNECTION_WINDOW: u32 = 8 * STREAM_WINDOW;

/// Path suffixes of the calls that last as long as their connection.
const LONG_LIVED: [&str; 3] = ["/Pipeline", "/WatchMap", "/Watch"];

/// The current routes.
type SharedRoutes = Arc<ArcSwap<axum::Router>>;

/// The listener's limits and shutdown signal.
pub(crate) struct Settings {
    pub(crate) limiter: ConnectionLimiter,
    /// `limits.connection_age`, and the seed for its per-connection jitter.
    pub(crate) age: Option<(Duration, u64)>,
    /// Cancelled to close the listener and drain the connections.
    pub(crate) closing: CancellationToken,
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
        routes: Routes,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let shared = Arc::new(ArcSwap::from_pointee(routes.prepare().into_axum_router()));
        let handle = Self { routes: shared.clone(), limiter: settings.limiter.clone() };
        (handle, accept(listener, settings, exec, shared))
    }

    /// Replaces the routes, also on existing connections. Calls in flight finish on the old ones.
    pub(crate) fn set_routes(&self, routes: Routes) {
        self.routes.store(Arc::new(routes.prepare().into_axum_router()));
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
    let Settings { mut limiter, age, closing } = settings;
    let mut ages = age.map(|(age, seed)| (age, StdRng::seed_from_u64(seed)));
    loop {
        let Some(accepted) = closing.run_until_cancelled(listener.accept()).await else {
            // Returning drops and closes the listener.
            return;
        };
        match accepted {
            Ok((stream, _)) => {
                // Over the limit, close the connection so that the client tries another node
                // immediately.
                let Some(slot) = limiter.try_acquire() else { continue };
                // Jitter keeps clients that connected together from reconnecting together.
                let age =
                    ages.as_mut().map(|(age, random)| age.mul_f64(random.random_range(0.9..1.1)));
                let connection = serve(stream, slot, routes.clone(), age, closing.clone());
                exec.spawn("client connection", Box::pin(connection));
            }
            Err(error) => {
                limiter.warn(&format!("accept failed: {error}"));
                closing.run_until_cancelled(tokio::time::sleep(ACCEPT_BACKOFF)).await;
            }
        }
    }
}

/// Serves one connection until the client closes it, or until its calls finish after GOAWAY.
///
/// Each connection has its own tonic server, because tonic sends GOAWAY only on server shutdown or
/// at one age shared by all connections. With both an age and a grace period, it closes without
/// GOAWAY.
async fn serve(
    stream: Box<dyn Stream>,
    slot: ConnectionSlot,
    routes: SharedRoutes,
    age: Option<Duration>,
    closing: CancellationToken,
) {
    let (connection, closer) = Connection::new(stream, slot);
    let dispatcher = Dispatcher { routes, calls: closer.calls.clone() };
    let shutdown = closer.wait(age, closing);
    let incoming = stream::iter([Ok::<_, io::Error>(connection)]).chain(stream::pending());
    let result = Server::builder()
        .max_concurrent_streams(PIPELINE_IN_FLIGHT_MAX as u32)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .http2_max_header_list_size(16 << 10)
        .max_frame_size(FRAME_BYTES_MAX)
        .add_routes(Routes::from(axum::Router::new().fallback_service(dispatcher)))
        .serve_with_incoming_shutdown(incoming, shutdown)
        .await;
    if let Err(error) = result {
        tracing::error!(%error, "client connection failed");
    }
}

/// Service that dispatches each request to the routes current at its arrival.
#[derive(Clone)]
struct Dispatcher {
    routes: SharedRoutes,
    calls: CallCounter,
}

impl Service<Request<Body>> for Dispatcher {
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let is_long_lived = LONG_LIVED.iter().any(|call| request.uri().path().ends_with(call));
        let guard = (!is_long_lived).then(|| self.calls.begin());
        let serving = axum::Router::clone(&self.routes.load()).call(request);
        Box::pin(async move {
            // The call is in flight until its whole response is handed to the connection.
            let keep_guard = move |frame| {
                let _until_dropped = &guard;
                frame
            };
            serving.await.map(|response| response.map(|body| Body::new(body.map_frame(keep_guard))))
        })
    }
}

#[cfg(test)]
mod tests;
