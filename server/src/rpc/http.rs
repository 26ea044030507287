//! Serves `/metrics`, `/livez`, `/readyz` and `/scale` over HTTP, from the results of a [`Probe`].
//!
//! `/livez` fails if a restart would help. It covers the node's own threads and disk; quorum loss
//! must not restart nodes. `/readyz` reports whether to send requests to this node.
//! `/readyz?strict` also waits until the node has caught up, however long that takes, so that a
//! rolling restart may stop the next node. `/readyz?primary` also fails on a standby and on a
//! retired cluster, for a load balancer in front of both. `/scale` tells an autoscaler how many
//! nodes to run. `/scale?default=N` also answers while no size is set.

use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{RawQuery, State};
use axum::http::header::{AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use coracle_server_base::metrics::without_names;
use coracle_server_base::net::strangers::Strangers;
use coracle_server_base::net::{Listener, Stream};
use coracle_server_security::tls::{Channel, Tls};
use coracle_storage_env::Exec;
use futures_util::future::BoxFuture;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

/// Maximum HTTP connections; a further one evicts the oldest. Far above what scrapers and
/// probes need, yet low enough to expose a connection leak before it costs memory.
const CONNECTIONS_MAX: usize = 256;

/// Timeout for request headers, also on a reused connection: longer than usual scrape intervals.
const HEADERS_WAIT_MAX: Duration = Duration::from_secs(90);

/// Buffer of a connection, which must hold a request's headers: the largest token, and a browser's
/// cookies. hyper's default is 408 KiB. Beyond: status 431.
const BUFFER_BYTES_MAX: usize = 64 << 10;

/// Maximum connection age, so that a client that never reads cannot hold a slot forever.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(600);

/// Time allowed for a response in flight when its connection must close.
const GRACE: Duration = Duration::from_secs(1);

/// Backoff after an accept error, such as running out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Source of health and metrics. Called on the async threads for every request, so it must not
/// block.
pub trait Probe: Send + Sync + 'static {
    /// Checks liveness. The error describes the failure.
    fn live(&self) -> Result<(), String>;

    /// Runs the readiness checks. The node is ready if all pass.
    fn ready(&self) -> Vec<Check>;

    /// Runs the further check of `/readyz?strict`.
    fn strict(&self) -> Check;

    /// Runs the further check of `/readyz?primary`.
    fn primary(&self) -> Check;

    /// Asks the controller for the wanted and the target number of nodes. Unless `default_nodes` is
    /// 0, it answers with at least that number while no size is set.
    fn scale(&self, default_nodes: u32) -> BoxFuture<'_, Result<(u32, u32), String>>;

    /// Renders all metrics in the OpenMetrics text format.
    fn metrics(&self) -> String;

    /// Returns whether a scraper with this `authorization` header may see the names of queues and
    /// subscriptions.
    fn shows_names(&self, channel: Channel, header: Option<&[u8]>) -> bool;
}

/// Result of one readiness check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    /// Short name, such as `joined` or `disk`.
    pub name: &'static str,
    /// Whether the check passed.
    pub ok: bool,
    /// Human-readable detail.
    pub detail: String,
}

/// Serves until `stop`, then ends within a second. Connections are tasks of `exec`. With `tls`, it
/// serves both HTTPS and plain HTTP.
pub async fn serve(
    mut listener: Box<dyn Listener>,
    probe: Arc<dyn Probe>,
    tls: Option<Arc<Tls>>,
    exec: Arc<dyn Exec>,
    stop: CancellationToken,
) {
    let router = router(probe);
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    // One slot is for the connection that causes an eviction.
    let open = Strangers::new(CONNECTIONS_MAX - 1);
    loop {
        let accepted = stop.run_until_cancelled(async {
            let slot = slots.clone().acquire_owned().await.expect("the semaphore is never closed");
            (slot, listener.accept().await)
        });
        let Some((slot, accepted)) = accepted.await else {
            break;
        };
        match accepted {
            Ok((stream, _)) => {
                let connection = connection(stream, tls.clone(), router.clone(), stop.clone());
                let evicted = open.add_evicting();
                exec.spawn(
                    "http connection",
                    Box::pin(async move {
                        tokio::select! { biased; () = connection => {}, () = evicted => {} }
                        drop(slot);
                    }),
                );
            }
            Err(error) => {
                tracing::warn!(%error, "the http listener could not accept a connection");
                stop.run_until_cancelled(tokio::time::sleep(ACCEPT_BACKOFF)).await;
            }
        }
    }
    // Close the listener first, so that no connection arrives while the last responses are sent.
    drop(listener);
    let all = slots.acquire_many(CONNECTIONS_MAX as u32);
    // Connections close themselves within the same time; `exec` cleans up any that remain.
    let _ = tokio::time::timeout(GRACE, all).await;
}

async fn connection(
    mut stream: Box<dyn Stream>,
    tls: Option<Arc<Tls>>,
    router: Router,
    stop: CancellationToken,
) {
    let mut channel = Channel::plain();
    if let Some(tls) = tls {
        let opening = tokio::time::timeout(HEADERS_WAIT_MAX, tls.accept_http(stream));
        let Some(Ok(Ok(opened))) = stop.run_until_cancelled(opening).await else { return };
        (stream, channel) = opened;
    }
    let mut builder = auto::Builder::new(TokioExecutor::new()).http1_only();
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADERS_WAIT_MAX);
    builder.http1().max_buf_size(BUFFER_BYTES_MAX);
    let service = TowerToHyperService::new(router.layer(Extension(channel)));
    let serving = builder.serve_connection(TokioIo::new(stream), service);
    let mut serving = std::pin::pin!(serving);
    let end = stop.run_until_cancelled(tokio::time::sleep(CONNECTION_AGE_MAX));
    tokio::select! {
        // Errors mean that the client disconnected or does not speak HTTP.
        _ = serving.as_mut() => return,
        _ = end => {}
    }
    serving.as_mut().graceful_shutdown();
    let _ = tokio::time::timeout(GRACE, serving).await;
}

/// The probes answer `OPTIONS` too, which HAProxy's checks send by default.
fn router(probe: Arc<dyn Probe>) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .route("/livez", get(livez).options(livez))
        .route("/readyz", get(readyz).options(readyz))
        .route("/scale", get(scale))
        .fallback(|| async {
            plain(
                StatusCode::NOT_FOUND,
                "available paths: /metrics, /scale, /livez and /readyz?verbose\n".to_owned(),
            )
        })
        .with_state(probe)
}

async fn metrics(
    State(probe): State<Arc<dyn Probe>>,
    Extension(channel): Extension<Channel>,
    headers: HeaderMap,
) -> Response {
    let mut page = probe.metrics();
    if !probe.shows_names(channel, headers.get(AUTHORIZATION).map(HeaderValue::as_bytes)) {
        page = without_names(&page);
    }
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    ([(CONTENT_TYPE, kind), (CACHE_CONTROL, "no-store")], page).into_response()
}

async fn scale(State(probe): State<Arc<dyn Probe>>, RawQuery(query): RawQuery) -> Response {
    let query = query.unwrap_or_default();
    let default = query.split('&').find_map(|pair| pair.strip_prefix("default="));
    let Ok(default_nodes) = default.map_or(Ok(0), str::parse) else {
        let why = "default is a number of nodes, as in /scale?default=3\n";
        return plain(StatusCode::BAD_REQUEST, why.to_owned());
    };
    match probe.scale(default_nodes).await {
        Ok((wanted, target)) => {
            let headers = [(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-store")];
            (headers, format!("{{\"wanted\":{wanted},\"target\":{target}}}\n")).into_response()
        }
        Err(why) => plain(StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
    }
}

async fn livez(State(probe): State<Arc<dyn Probe>>) -> Response {
    match probe.live() {
        Ok(()) => plain(StatusCode::OK, "live\n".to_owned()),
        Err(why) => plain(StatusCode::SERVICE_UNAVAILABLE, format!("not live: {why}\n")),
    }
}

async fn readyz(State(probe): State<Arc<dyn Probe>>, RawQuery(query): RawQuery) -> Response {
    let query = query.unwrap_or_default();
    let has = |name: &str| query.split('&').any(|pair| pair.split('=').next() == Some(name));
    let verbose = has("verbose");
    let mut checks = probe.ready();
    if has("strict") {
        checks.push(probe.strict());
    }
    if has("primary") {
        checks.push(probe.primary());
    }
    let ready = checks.iter().all(|check| check.ok);
    plain(
        if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE },
        render_checks(&checks, ready, verbose),
    )
}

/// Lists the failed checks (all checks if `verbose`), followed by the overall result.
fn render_checks(checks: &[Check], ready: bool, verbose: bool) -> String {
    let mut out = String::new();
    for check in checks.iter().filter(|check| verbose || !check.ok) {
        let sign = if check.ok { '+' } else { '-' };
        let _ = writeln!(out, "[{sign}] {}: {}", check.name, check.detail);
    }
    out.push_str(if ready { "ready\n" } else { "not ready\n" });
    out
}

fn plain(status: StatusCode, body: String) -> Response {
    let headers = [(CONTENT_TYPE, "text/plain; charset=utf-8"), (CACHE_CONTROL, "no-store")];
    (status, headers, body).into_response()
}
