//! Receives the browser's requests: checks each, serves files, passes calls on, and adds the
//! headers that confine the page.

use std::net::{SocketAddr, SocketAddrV4};
use std::sync::Arc;

use axum::Router;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode};
use axum::response::Response;
use serde_json::json;
use tokio::sync::{mpsc, oneshot};

use crate::assets;
use crate::guard::{Guard, has_one_user, is_local};
use crate::reply::Reply;

/// Calls that wait for the API's thread. Further requests wait for room.
const CALLS_MAX: usize = 64;

/// The headers of every response. The one Trusted Types policy is that of the page's templates.
const HEADERS: [(&str, &str); 6] = [
    ("cache-control", "no-store"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'; trusted-types lit-html",
    ),
];

/// An admitted request below `/api/`.
pub(crate) struct Call {
    pub(crate) method: Method,
    /// The rest of the path.
    pub(crate) route: String,
    pub(crate) query: String,
}

/// A call, and where its response goes.
pub(crate) type Waiting = (Call, oneshot::Sender<Response>);

#[derive(Clone)]
struct Gate {
    guard: Arc<Guard>,
    /// Where the console listens.
    address: SocketAddrV4,
    calls: mpsc::Sender<Waiting>,
}

/// Returns the handler of all requests, and the calls that it admits.
pub(crate) fn router(
    guard: Arc<Guard>,
    address: SocketAddrV4,
) -> (Router, mpsc::Receiver<Waiting>) {
    let (calls, admitted) = mpsc::channel(CALLS_MAX);
    (Router::new().fallback(handle).with_state(Gate { guard, address, calls }), admitted)
}

async fn handle(
    State(gate): State<Gate>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    request: Request,
) -> Response {
    // No route reads a body.
    let (request, _) = request.into_parts();
    let mut response = answer(gate, peer, request).await.unwrap_or_else(Reply::into_response);
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

async fn answer(gate: Gate, peer: SocketAddr, request: Parts) -> Result<Response, Reply> {
    let Parts { method, uri, headers, .. } = request;
    if !is_local(&headers) {
        let what = "the console answers only its own page at 127.0.0.1 or localhost";
        return Err(Reply::refusal(StatusCode::MISDIRECTED_REQUEST, what));
    }
    let Some(route) = uri.path().strip_prefix("/api/") else {
        let file = assets::get(uri.path()).await;
        return file.ok_or_else(|| Reply::refusal(StatusCode::NOT_FOUND, "there is no such file"));
    };
    if route == "launch"
        && method == Method::POST
        && is_own_user(gate.address, peer).await
        && gate.guard.redeem(&headers)
    {
        let secret = json!({"secret": gate.guard.secret()});
        return Ok(Reply::document("Launch", &secret).into_response());
    }
    if !gate.guard.admits(&headers) {
        let what = "this link is not valid: open the one that the console printed when it started";
        return Err(Reply::refusal(StatusCode::UNAUTHORIZED, what));
    }
    let query = uri.query().unwrap_or_default().to_owned();
    let (done, response) = oneshot::channel();
    // If this fails, it drops `done`.
    let _ = gate.calls.send((Call { method, route: route.to_owned(), query }, done)).await;
    let ended = |_| Reply::refusal(StatusCode::SERVICE_UNAVAILABLE, "the console has ended");
    response.await.map_err(ended)
}

/// Returns whether the console's own user has connected. Where the kernel does not tell, only the
/// printed link works.
async fn is_own_user(address: SocketAddrV4, peer: SocketAddr) -> bool {
    let SocketAddr::V4(peer) = peer else { return false };
    let sockets = tokio::fs::read_to_string("/proc/net/tcp").await.unwrap_or_default();
    has_one_user(&sockets, [address, peer])
}
