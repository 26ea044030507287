//! Sets the limits of HTTP/2 on a client connection.
//!
//! tonic has no setters for the limits below. Their defaults suit a node:
//!
//! - A stream buffers up to 400 KiB of responses, which `response_bytes` counts.
//! - Each of the two tables of header fields has 4 KiB, which hold the usual fields.
//! - The last 2,048 streams that the node has reset are remembered for 5 s. A late frame of a
//!   forgotten one only causes another reset.
//! - Unread small DATA frames may cost half of [`CONNECTION_WINDOW`]: 16 frames on every stream.
//! - One empty DATA frame may follow each other frame, as some proxies send them.

use std::time::Duration;

use coracle_proto::limits::{PIPELINE_IN_FLIGHT_MAX, TOKEN_BYTES_MAX};
use coracle_server_base::net::Stream;
use futures_util::FutureExt;
use tokio::task::coop::consume_budget;
use tokio_util::io::InspectReader;
use tonic::transport::Server;

/// Open calls of a connection, as many as a pipeline has operations. Further ones wait in the
/// client. A saturated node lowers it (see `stream_limit`).
pub(super) const STREAMS_MAX: usize = PIPELINE_IN_FLIGHT_MAX;
/// Calls that their client has cancelled before the node has begun them, as happens when timeouts
/// pass during a stall. Beyond, h2 closes the connection. But the node begins all calls after each
/// turn of reading (see [`in_turns`]), and a turn's 128 KiB hold fewer calls than this limit.
const CANCELLED_STREAMS_MAX: usize = 8 * STREAMS_MAX;
/// Streams that the node resets for an error: no limit. h2 counts them over a connection's life,
/// and includes the late frames of refused uploads, so any limit would close healthy connections.
const ERROR_RESETS_MAX: Option<usize> = None;
/// Size of a call's headers: the largest token, and 2 KiB for the others. Beyond: HTTP status 431.
const HEADERS_BYTES_MAX: u32 = TOKEN_BYTES_MAX as u32 + (2 << 10);
/// Maximum frame size for requests. Above the default, because each frame of a pipelined batch
/// costs both sides a system call. A connection keeps a buffer for its largest frame.
const FRAME_BYTES_MAX: u32 = 64 << 10;
/// Flow-control window of a stream. A pipeline is not read while its caller consumes no responses.
/// Windows do not adapt to the link, because they would then grow to 16 MiB.
pub(super) const STREAM_WINDOW: u32 = 1 << 20;
/// Flow-control window of a connection. It takes eight stalled streams to block the others, until
/// the node aborts them.
const CONNECTION_WINDOW: u32 = 8 * STREAM_WINDOW;
/// Idle time after which a connection is pinged.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// Wait for the ping response before the connection is closed.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes of a read that cost one of the 128 operations after which tokio makes a task yield. A turn
/// of reading thus ends after 128 KiB.
const BYTES_PER_OPERATION: usize = 1 << 10;

/// Returns a server with these limits.
pub(super) fn server() -> Server {
    Server::builder()
        .max_concurrent_streams(STREAMS_MAX as u32)
        .http2_max_pending_accept_reset_streams(Some(CANCELLED_STREAMS_MAX))
        .http2_max_local_error_reset_streams(ERROR_RESETS_MAX)
        .http2_max_header_list_size(HEADERS_BYTES_MAX)
        .max_frame_size(FRAME_BYTES_MAX)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .http2_adaptive_window(Some(false))
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
}

/// Returns `stream`, whose task now yields after a turn of reading. Otherwise h2 would read all
/// that a stall has left in the socket before any call begins, and any number may be cancelled.
pub(super) fn in_turns(stream: Box<dyn Stream>) -> Box<dyn Stream> {
    Box::new(InspectReader::new(stream, |bytes: &[u8]| {
        for _ in 0..bytes.len() / BYTES_PER_OPERATION {
            // Without operations left, the socket's next read yields.
            if consume_budget().now_or_never().is_none() {
                break;
            }
        }
    }))
}
