//! Reserves the stated length of a request's message in the byte budget before it is read, and
//! refuses a message that is too large or finds no room.
//!
//! Nothing waits for room, because the unread bytes would fill HTTP/2's windows instead. A
//! reservation ends when the service gets the message, whose permit then counts the same bytes. An
//! upload that has stalled keeps its reservation only until another finds no room.

use std::sync::Arc;
use std::time::Duration;

use axum::http::Request;
use bytes::Bytes;
use coracle_proto::limits::{LimitError, MESSAGE_BYTES_MAX};
use coracle_proto::reason::{Fault, Reason};
use coracle_server_base::metrics::{Consistency, Method, Metrics};
use coracle_server_request::admission::{Admission, Reservation};
use coracle_server_security::access::Caller;
use futures_util::stream::{self, TryStreamExt};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};
use tonic::body::Body;
use tonic::{Code, Status};

use super::handler::Handler;

/// Bytes before each gRPC message: a flag for compression, and the length.
pub(super) const PREFIX_BYTES: usize = 5;
/// Longest message that needs no reservation, so that uploads keep out no probe and no command.
/// Like its headers, it is a fixed cost of the call. It is also the limit of calls that need no
/// credential.
pub(super) const SMALL_BYTES_MAX: usize = 16 << 10;
/// Divisor for the share of the byte budget that uploads leave to small requests.
const SPARE_DIVISOR: u64 = 8;
/// An upload has stalled once [`PROGRESS_BYTES`] take longer than this.
const PROGRESS_WAIT: Duration = Duration::from_secs(2);
/// HTTP/2's default frame size.
const PROGRESS_BYTES: usize = 16 << 10;
/// Retry delay sent with a refusal, in which a few uploads end.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The methods that take their requests with [`Upload::of`].
const STREAMS: [&str; 2] = ["/coracle.v1.KvService/Pipeline", "/coracle.v1.FeedService/Watch"];

/// Wraps `handler` so that messages count against the byte budget, `budget_bytes`, while they
/// arrive. The result must be [`authenticated`](super::authenticate::authenticated).
pub fn counted(
    handler: Handler,
    admission: &Arc<Admission>,
    budget_bytes: u64,
    metrics: &Metrics,
) -> Handler {
    let budget = Budget::new(admission, budget_bytes, metrics);
    Handler::new(move |request| {
        let (mut head, body) = request.into_parts();
        let upload = Upload::new(body, &budget, head.extensions.get::<Caller>().is_some());
        if !STREAMS.contains(&head.uri.path()) {
            return handler.serve(Request::from_parts(head, upload.into_body()));
        }
        head.extensions.insert::<Handover>(Arc::new(Mutex::new(Some(upload))));
        handler.serve(Request::from_parts(head, Body::empty()))
    })
}

/// The body of a request, whose messages count against the byte budget while they arrive.
pub(super) struct Upload {
    body: Body,
    /// The rest of the last frame.
    unread: Bytes,
    budget: Arc<Budget>,
    has_caller: bool,
    /// Set while a message that is not small arrives.
    room: Option<Room>,
}

/// An upload among a request's extensions, which must be `Clone` and `Sync`.
type Handover = Arc<Mutex<Option<Upload>>>;

/// What the uploads of a node share.
struct Budget {
    admission: Arc<Admission>,
    /// Bytes in flight, of any kind, up to which uploads get room.
    bytes_max: u64,
    /// Notified when an upload finds no room.
    lacks_room: Notify,
    /// Counts refused requests, since their services never see them.
    refusals: Method,
}

/// The reservation of one message, and its progress.
struct Room {
    _reservation: Reservation,
    /// The message has stalled unless `owed_bytes` more arrive by then.
    due_at: Instant,
    owed_bytes: usize,
}

impl Upload {
    fn new(body: Body, budget: &Arc<Budget>, has_caller: bool) -> Upload {
        Upload { body, unread: Bytes::new(), budget: budget.clone(), has_caller, room: None }
    }

    /// Takes the upload of a call to one of [`STREAMS`].
    pub(super) fn of<T>(request: &tonic::Request<T>) -> Result<Upload, Fault> {
        let upload = request.extensions().get::<Handover>().and_then(|it| it.lock().take());
        upload.ok_or_else(|| Fault::new(Reason::Internal, "the request's bytes are not counted"))
    }

    /// Allows only small messages from now on, as for a call without a caller.
    pub(super) fn expect_small(&mut self) {
        self.has_caller = false;
    }

    /// Reads the next message's prefix, and returns its length; `None` at the end of the request.
    pub(super) async fn begin(&mut self) -> Result<Option<usize>, Fault> {
        let length = self.peek_length().await?;
        if length.is_some() {
            drop(self.unread.split_to(PREFIX_BYTES));
        }
        Ok(length)
    }

    /// Reads a message of `length` bytes into a buffer of its own. Fails with `OVERLOADED` if it
    /// gets no room or loses it, and then leaves the whole message unread.
    pub(super) async fn gather(&mut self, length: usize) -> Result<Bytes, Fault> {
        self.reserve(length)?;
        let mut message = Vec::with_capacity(length);
        while message.len() < length {
            match self.take(length - message.len()).await {
                Ok(chunk) => message.extend_from_slice(&chunk),
                Err(fault) => {
                    self.unread = message.into();
                    return Err(fault);
                }
            }
        }
        self.room = None;
        Ok(message.into())
    }

    /// Reads from one to `bytes_max` bytes of a message.
    pub(super) async fn take(&mut self, bytes_max: usize) -> Result<Bytes, Fault> {
        if !self.fill().await? {
            return Err(Fault::invalid("request", "the request ends within a message"));
        }
        Ok(self.unread.split_to(self.unread.len().min(bytes_max)))
    }

    /// Records in the metrics that `requests` were refused unread.
    pub(super) fn count_refused(&self, requests: usize, fault: &Fault) {
        for _ in 0..requests {
            self.budget.refusals.fail(fault.sent_as(), Consistency::None, Duration::ZERO);
        }
    }

    /// Returns a body for tonic, which gathers each message itself. A message keeps its room until
    /// the next begins or the request ends, because tonic calls no service before that end.
    fn into_body(self) -> Body {
        let frames = stream::try_unfold((self, 0), |(mut upload, mut left)| async move {
            let chunk = upload.pass_on(&mut left).await;
            if let Err(fault) = &chunk {
                upload.count_refused(1, fault);
            }
            Ok::<_, Status>(chunk?.map(|chunk| (chunk, (upload, left))))
        });
        Body::new(StreamBody::new(frames.map_ok(Frame::data)))
    }

    /// Reads the next bytes, including prefixes. `left` follows those of the current message.
    async fn pass_on(&mut self, left: &mut usize) -> Result<Option<Bytes>, Fault> {
        if *left == 0 {
            let Some(length) = self.peek_length().await? else { return Ok(None) };
            self.reserve(length)?;
            *left = PREFIX_BYTES + length;
        }
        let chunk = self.take(*left).await?;
        *left -= chunk.len();
        // tonic would decode the message, which can take a hundred times its bytes, and keep it until
        // the request ends. Only reflection has several, and it needs no caller.
        if *left == 0 && self.has_caller && self.fill().await? {
            return Err(Fault::invalid("request", "the call has a second message: send only one"));
        }
        Ok(Some(chunk))
    }

    /// Waits until `unread` begins with a whole prefix, and returns its length if that is allowed.
    async fn peek_length(&mut self) -> Result<Option<usize>, Fault> {
        if !self.fill().await? {
            return Ok(None);
        }
        loop {
            if let Some(prefix) = self.unread.first_chunk() {
                return check_prefix(*prefix, self.has_caller).map(Some);
            }
            let start = std::mem::take(&mut self.unread);
            self.unread = [start, self.take(usize::MAX).await?].concat().into();
        }
    }

    fn reserve(&mut self, length: usize) -> Result<(), Fault> {
        if length <= SMALL_BYTES_MAX {
            return Ok(());
        }
        let Budget { admission, bytes_max, lacks_room, .. } = &*self.budget;
        let (mut reservation, bytes) = (admission.force_reserve(0), length as u64);
        if admission.in_flight().1 + bytes > *bytes_max || reservation.resize(bytes).is_err() {
            lacks_room.notify_waiters();
            return Err(overloaded(&format!("it has no room for a message of {length} bytes")));
        }
        let due_at = Instant::now() + PROGRESS_WAIT;
        self.room = Some(Room { _reservation: reservation, due_at, owed_bytes: PROGRESS_BYTES });
        Ok(())
    }

    /// Waits until `unread` has bytes. Returns false at the end of the request.
    async fn fill(&mut self) -> Result<bool, Fault> {
        while self.unread.is_empty() {
            let frame = tokio::select! {
                biased;
                frame = self.body.frame() => frame,
                () = must_give_way(self.room.as_ref(), &self.budget) => {
                    self.room = None;
                    return Err(overloaded("others need the room of this stalled message"));
                }
            };
            match frame {
                Some(Ok(frame)) => self.unread = frame.into_data().unwrap_or_default(),
                Some(Err(status)) if status.code() != Code::Cancelled => {
                    let message = format!("cannot read the request: {}", status.message());
                    return Err(Fault::invalid("request", message));
                }
                _ => return Ok(false),
            }
            if let Some(room) = &mut self.room {
                room.follow(self.unread.len());
            }
        }
        Ok(true)
    }
}

impl Budget {
    fn new(admission: &Arc<Admission>, budget_bytes: u64, metrics: &Metrics) -> Arc<Budget> {
        Arc::new(Budget {
            admission: admission.clone(),
            bytes_max: budget_bytes - budget_bytes / SPARE_DIVISOR,
            lacks_room: Notify::new(),
            refusals: metrics.method("Upload"),
        })
    }
}

impl Room {
    /// Records that `bytes` have arrived.
    fn follow(&mut self, bytes: usize) {
        self.owed_bytes = self.owed_bytes.saturating_sub(bytes);
        if self.owed_bytes == 0 {
            (self.due_at, self.owed_bytes) = (Instant::now() + PROGRESS_WAIT, PROGRESS_BYTES);
        }
    }
}

/// Completes when the message in `room` has stalled, and another then finds no room.
async fn must_give_way(room: Option<&Room>, budget: &Budget) {
    let Some(room) = room else { return std::future::pending().await };
    sleep_until(room.due_at).await;
    budget.lacks_room.notified().await;
}

/// Returns the length that a prefix states, if the node accepts such a message.
fn check_prefix(prefix: [u8; PREFIX_BYTES], has_caller: bool) -> Result<usize, Fault> {
    let [is_compressed, length @ ..] = prefix;
    if is_compressed != 0 {
        return Err(Fault::invalid("request", "the message is compressed: turn compression off"));
    }
    let (limit, max) = match has_caller {
        true => ("MESSAGE_BYTES_MAX", MESSAGE_BYTES_MAX as u64),
        false => ("SMALL_BYTES_MAX", SMALL_BYTES_MAX as u64),
    };
    let got = u64::from(u32::from_be_bytes(length));
    if got > max {
        let (field, unit) = ("request", "bytes");
        return Err(LimitError { limit, field, unit, min: 0, max, got, mistake: None }.into());
    }
    Ok(got as usize)
}

fn overloaded(why: &str) -> Fault {
    let message = format!("this node is at its limit (limits.request_bytes_in_flight): {why}");
    Fault::new(Reason::Overloaded, message).with_retry_after(RETRY_AFTER)
}

#[cfg(test)]
mod tests;
