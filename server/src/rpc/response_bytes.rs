//! Hands responses to their connections piece by piece, and counts what is not yet sent.
//!
//! What HTTP/2 has taken stays in memory until the client reads or disconnects, and an error would
//! only queue behind it. So a connection gets small pieces, and the rest waits in the `backlog`,
//! which can drop it. The reader then finds an error after the pieces that it already has.
//!
//! Each piece costs a copy and a write to the socket. So pipelines hand over whole chunks, as long as
//! the backlog is nearly empty.

mod backlog;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::HeaderMap;
use backlog::{Backlog, Charge, PIECE_BYTES, Taken, Ticket};
use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason};
use coracle_server_request::admission::Admission;
use coracle_storage_env::Exec;
use futures_util::{FutureExt, TryFutureExt};
use http_body::Frame;
use parking_lot::Mutex;

use super::handler::Handler;
use super::stream_messages::{trailers, with_messages};

/// Divisor for the backlog's share of the byte budget. Requests keep the rest, whatever readers do.
const SHARE_DIVISOR: u64 = 2;
/// How long the reader of a watch may take nothing while the backlog is full. Other watches wait
/// for it, and it resumes without loss.
const WATCH_PATIENCE: Duration = Duration::from_secs(1);
/// The same for other calls. Longer, so that stalled watches go first.
const CALL_PATIENCE: Duration = Duration::from_secs(5);
/// Pieces of a stream that count as its fixed cost, like its other buffers. Flow control leaves
/// this many in the connection, and nothing could free them.
const UNCOUNTED_PIECES: usize = 2;

/// Wraps `handler` so that responses count against the byte budget, `budget_bytes`, until they are
/// sent, and so that readers who stop cannot use it up. Spawns a task that ends at shutdown.
pub fn counted(
    handler: Handler,
    admission: &Arc<Admission>,
    budget_bytes: u64,
    exec: &dyn Exec,
) -> Handler {
    let backlog = Backlog::new(admission.clone(), budget_bytes / SHARE_DIVISOR);
    exec.spawn("response backlog", Box::pin(backlog.clone().run()));
    Handler::new(move |request| {
        let (backlog, call) = (backlog.clone(), Call::of(request.uri().path()));
        let wrap = move |body| in_pieces(body, call, backlog);
        handler.serve(request).map_ok(|response| with_messages(response).map(wrap)).boxed()
    })
}

/// The kind of call that a response answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Call {
    /// A watch. No admission precedes its responses, so it waits for room in the backlog.
    Watch,
    /// Any other read of keys.
    Read,
    /// A pipeline, whose operations may have changed something.
    Pipeline,
    /// Any other call that may have changed something.
    Other,
}

impl Call {
    fn of(path: &str) -> Call {
        match path.strip_prefix("/coracle.v1.") {
            Some("FeedService/Watch") => Call::Watch,
            Some("KvService/Scan" | "KvService/Get" | "KvService/BatchGet") => Call::Read,
            Some("KvService/Pipeline") => Call::Pipeline,
            _ => Call::Other,
        }
    }

    fn patience(self) -> Duration {
        if self == Call::Watch { WATCH_PATIENCE } else { CALL_PATIENCE }
    }

    /// Returns the trailers that follow a dropped response.
    fn dropped(self) -> HeaderMap {
        let (reason, remedy) = match self {
            Call::Watch => (Reason::Overloaded, "resume the watch from its last resolved version"),
            Call::Read => (Reason::Overloaded, "ask again, or resume a scan with its last token"),
            Call::Pipeline | Call::Other => {
                (Reason::OutcomeUnknown, "retry with the same request ids")
            }
        };
        let message = format!("the node dropped a response that was not read in time: {remedy}");
        trailers(&Fault::new(reason, message).to_status())
    }
}

fn in_pieces(body: Body, call: Call, backlog: Arc<Backlog>) -> Body {
    // Its status is in the headers, which must end the stream.
    if body.is_end_stream() {
        return body;
    }
    Body::new(Outflow { backlog, call, state: State::Building(body), handed: Arc::default() })
}

/// A response on its way to the connection.
struct Outflow {
    backlog: Arc<Backlog>,
    call: Call,
    state: State,
    handed: Arc<Handed>,
}

enum State {
    /// The service builds the next chunk.
    Building(Body),
    Parked(Ticket),
    Ended,
}

impl HttpBody for Outflow {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<NextFrame> {
        self.get_mut().poll_piece(context)
    }
}

/// A piece, or the trailers; `None` after the last.
type NextFrame = Option<Result<Frame<Bytes>, axum::Error>>;

impl Outflow {
    fn poll_piece(&mut self, context: &mut Context<'_>) -> Poll<NextFrame> {
        let piece = |data| Poll::Ready(Some(Ok(Frame::data(data))));
        loop {
            let body = match &mut self.state {
                State::Building(body) => body,
                State::Parked(ticket) => {
                    match ticket.take() {
                        Taken::Piece(data) => return piece(self.hand(data)),
                        Taken::Body(body) => self.state = State::Building(body),
                        Taken::Dropped => return self.end(Some(self.call.dropped())),
                    }
                    continue;
                }
                State::Ended => return Poll::Ready(None),
            };
            if self.call == Call::Watch {
                ready!(self.backlog.poll_room(context));
            }
            let Some(frame) = ready!(Pin::new(&mut *body).poll_frame(context)).transpose()? else {
                return self.end(None);
            };
            match frame.into_data() {
                // A watch is parked even so, which ends it if its reader has stopped.
                Ok(data) if data.len() <= PIECE_BYTES && self.call != Call::Watch => {
                    return piece(self.hand(data));
                }
                Ok(data) if self.call == Call::Pipeline && self.backlog.can_spare(data.len()) => {
                    let _charge = self.backlog.charge(data.len());
                    return piece(Bytes::from_owner(WholeChunk { data, _charge }));
                }
                Ok(data) => {
                    let (body, patience) = (std::mem::take(body), self.call.patience());
                    self.state = State::Parked(self.backlog.park(data, body, patience));
                }
                Err(frame) => return self.end(frame.into_trailers().ok()),
            }
        }
    }

    fn hand(&self, data: Bytes) -> Bytes {
        if Arc::strong_count(&self.handed) > UNCOUNTED_PIECES {
            let charge = self.backlog.charge(data.len());
            self.handed.lock().push(charge);
        }
        Bytes::from_owner(Piece { data, handed: self.handed.clone() })
    }

    fn end(&mut self, trailers: Option<HeaderMap>) -> Poll<NextFrame> {
        self.state = State::Ended;
        Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))))
    }
}

/// The charges for a stream's pieces in the connection, beyond [`UNCOUNTED_PIECES`]. Each piece holds
/// a reference, so those count the pieces.
type Handed = Mutex<Vec<Charge>>;

/// A piece of a response. The connection drops it after writing it.
struct Piece {
    data: Bytes,
    handed: Arc<Handed>,
}

impl Drop for Piece {
    /// Frees a charge whichever piece leaves, so that the last ones of a stalled stream have none.
    fn drop(&mut self) {
        let charge = self.handed.lock().pop();
        drop(charge);
    }
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// A chunk that counts until the connection has written it. Nothing else can free it.
struct WholeChunk {
    data: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for WholeChunk {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

#[cfg(test)]
mod tests;
