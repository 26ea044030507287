//! Decodes and encodes the messages of streams, each in a buffer that ends with it.
//!
//! tonic reuses two buffers for a stream's life, so they stay as large as its largest messages. Its
//! generated services therefore get empty streams, and the real ones pass them as extensions: the
//! requests from [`request_bytes`](super::request_bytes), and the responses to
//! [`response_bytes`](super::response_bytes).

use std::sync::Arc;

use axum::body::Body;
use axum::http::HeaderMap;
use bytes::Bytes;
use coracle_proto::limits::PIPELINE_IN_FLIGHT_MAX;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use prost::Message;
use tonic::{Response, Status};

use super::request_bytes::{PREFIX_BYTES, Upload};

/// Protobuf's wire types of integers, and of fields with a length. A field's key ends with its
/// type.
const VARINT: u64 = 0;
const DELIMITED: u64 = 2;
const TYPE_BITS: u64 = 0b111;
/// The keys of `PipelineRequests.requests` and `PipelineRequest.id`.
const REQUESTS_KEY: u64 = (1 << 3) | DELIMITED;
const ID_KEY: u64 = (1 << 3) | VARINT;

/// A message of a pipeline's caller.
pub(super) enum Arrival {
    Requests(v1::PipelineRequests),
    /// The requests of a message that found no room, with only their ids; at least one.
    Refused(Vec<v1::PipelineRequest>, Fault),
}

/// A body among a response's extensions, which must be `Clone` and `Sync`.
type Handover = Arc<Mutex<Option<Body>>>;

/// Returns the messages of a watch, which end after an error. Only the first may be large, because
/// nothing reads the others while the watch's reader stalls, and their room could not give way.
pub(super) fn requests<T: Message + Default + 'static>(
    upload: Upload,
) -> BoxStream<'static, Result<T, Fault>> {
    let next = |mut upload: Upload| async move {
        let Some(length) = upload.begin().await? else { return Ok(None) };
        let message = decode(upload.gather(length).await?)?;
        upload.expect_small();
        Ok(Some((message, upload)))
    };
    stream::try_unfold(upload, next).boxed()
}

/// Like [`requests`] for a pipeline, which goes on after a message that finds no room.
pub(super) fn arrivals(upload: Upload) -> BoxStream<'static, Result<Arrival, Fault>> {
    let next = |mut upload: Upload| async move {
        let Some(length) = upload.begin().await? else { return Ok(None) };
        let arrival = match upload.gather(length).await {
            Err(fault) if fault.reason == Reason::Overloaded => {
                refuse(&mut upload, length, fault).await?
            }
            message => Arrival::Requests(decode(message?)?),
        };
        Ok(Some((arrival, upload)))
    };
    stream::try_unfold(upload, next).boxed()
}

/// Returns the response that streams `messages`, up to their first error.
pub(super) fn respond<T: Message + 'static>(
    messages: BoxStream<'static, Result<T, Status>>,
) -> Response<BoxStream<'static, Result<T, Status>>> {
    let body = Body::new(StreamBody::new(frames(messages)));
    let mut response = Response::new(stream::empty().boxed());
    response.extensions_mut().insert::<Handover>(Arc::new(Mutex::new(Some(body))));
    response
}

/// Puts the messages of [`respond`] into the response's body. Leaves other responses as they are.
pub(super) fn with_messages(mut response: axum::response::Response) -> axum::response::Response {
    if let Some(body) = response.extensions_mut().remove::<Handover>() {
        *response.body_mut() = body.lock().take().unwrap_or_default();
    }
    response
}

/// Returns the trailers that end a response with `status`.
pub(super) fn trailers(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers).expect("the node's statuses make valid headers");
    trailers
}

fn frames<T: Message>(
    messages: BoxStream<'static, Result<T, Status>>,
) -> impl Stream<Item = Result<Frame<Bytes>, !>> {
    stream::unfold(Some(messages), |messages| async move {
        let mut messages = messages?;
        let status = match messages.next().await {
            Some(Ok(message)) => return Some((Ok(Frame::data(encode(&message))), Some(messages))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        Some((Ok(Frame::trailers(trailers(&status))), None))
    })
}

fn encode(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.push(0);
    bytes.extend_from_slice(&(length as u32).to_be_bytes());
    // `encode` would compute the length again.
    message.encode_raw(&mut bytes);
    bytes.into()
}

fn decode<T: Message + Default>(message: Bytes) -> Result<T, Fault> {
    T::decode(message).map_err(|error| Fault::invalid("request", error.to_string()))
}

/// Discards a pipeline's message of `length` bytes as it arrives, and refuses each of its
/// operations with `fault`. Fails with that if it cannot find their ids.
async fn refuse(upload: &mut Upload, length: usize, fault: Fault) -> Result<Arrival, Fault> {
    let Some(ids) = (Discarded { upload, left: length }).ids().await else { return Err(fault) };
    upload.count_refused(ids.len(), &fault);
    if ids.is_empty() {
        return Ok(Arrival::Requests(v1::PipelineRequests::default()));
    }
    let request = |id| v1::PipelineRequest { id, ..Default::default() };
    Ok(Arrival::Refused(ids.into_iter().map(request).collect(), fault))
}

/// A message that is read without being kept. Its methods return `None` if it is malformed.
struct Discarded<'a> {
    upload: &'a mut Upload,
    /// Bytes until its end.
    left: usize,
}

impl Discarded<'_> {
    /// Reads the message as `PipelineRequests`, and returns the ids of its operations.
    async fn ids(mut self) -> Option<Vec<u64>> {
        // `left` at the end of the current operation.
        let (mut ids, mut after_operation) = (Vec::new(), self.left);
        while self.left > 0 {
            let is_in_operation = self.left > after_operation;
            let (key, number) = (self.varint().await?, self.varint().await?);
            match key {
                REQUESTS_KEY if !is_in_operation => {
                    after_operation = self.left.checked_sub(usize::try_from(number).ok()?)?;
                    (ids.len() < PIPELINE_IN_FLIGHT_MAX).then(|| ids.push(0))?;
                }
                ID_KEY if is_in_operation => *ids.last_mut()? = number,
                _ if key & TYPE_BITS == DELIMITED => {
                    self.skip(usize::try_from(number).ok()?).await?
                }
                _ if key & TYPE_BITS == VARINT => {}
                _ => return None,
            }
        }
        Some(ids)
    }

    async fn varint(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..u64::BITS).step_by(7) {
            self.left = self.left.checked_sub(1)?;
            let byte = self.upload.take(1).await.ok()?[0];
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    async fn skip(&mut self, mut bytes: usize) -> Option<()> {
        self.left = self.left.checked_sub(bytes)?;
        while bytes > 0 {
            bytes -= self.upload.take(bytes).await.ok()?.len();
        }
        Some(())
    }
}
