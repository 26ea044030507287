//! Decodes a client's connection, and reports the writes on its pipelines and their answers.
//!
//! It reads the DATA frames of HTTP/2 and no headers. A pipeline is recognized by its messages: no
//! other request decodes as a list of writes with ids.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes, BytesMut};
use coracle_proto::v1::{PipelineRequests, PipelineResponses};
use prost::Message;

use super::Observer;

/// The bytes with which a client opens a connection.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// A frame's length, type, flags and stream.
const FRAME_HEADER_BYTES: usize = 9;
const DATA: u8 = 0;
/// A gRPC message's compression flag and length.
const MESSAGE_HEADER_BYTES: usize = 5;

/// One connection. Side 0 is the client.
#[derive(Default)]
pub(super) struct ClientWire {
    /// By side: the start of an incomplete frame.
    buffers: [BytesMut; 2],
    /// By side and stream: the start of an incomplete message.
    messages: BTreeMap<(usize, u32), BytesMut>,
    /// By stream and id on the pipeline: the numbers of the unanswered writes.
    open: BTreeMap<(u32, u64), usize>,
}

impl ClientWire {
    pub(super) fn sent(&mut self, observer: &Observer, side: usize, bytes: &[u8]) {
        self.buffers[side].extend_from_slice(bytes);
        if self.buffers[side].starts_with(PREFACE) {
            self.buffers[side].advance(PREFACE.len());
        }
        while let Some(header) = self.buffers[side].first_chunk::<FRAME_HEADER_BYTES>().copied()
            && let len = FRAME_HEADER_BYTES + (&header[..]).get_uint(3) as usize
            && self.buffers[side].len() >= len
        {
            let frame = self.buffers[side].split_to(len);
            if header[3] == DATA {
                self.data(observer, side, (&header[5..]).get_u32(), &frame[FRAME_HEADER_BYTES..]);
            }
        }
    }

    fn data(&mut self, observer: &Observer, side: usize, stream: u32, bytes: &[u8]) {
        let mut buffer = self.messages.remove(&(side, stream)).unwrap_or_default();
        buffer.extend_from_slice(bytes);
        while buffer.len() >= MESSAGE_HEADER_BYTES
            && let len = MESSAGE_HEADER_BYTES + (&buffer[1..]).get_u32() as usize
            && buffer.len() >= len
        {
            let message = buffer.split_to(len).freeze().slice(MESSAGE_HEADER_BYTES..);
            match side {
                0 => self.requests(observer, stream, message),
                _ => self.responses(observer, stream, message),
            }
        }
        if !buffer.is_empty() {
            self.messages.insert((side, stream), buffer);
        }
    }

    fn requests(&mut self, observer: &Observer, stream: u32, message: Bytes) {
        for request in PipelineRequests::decode(message).unwrap_or_default().requests {
            let id = request.id;
            if let Some(number) = observer.with(|state| state.requests.send(request)).flatten() {
                self.open.insert((stream, id), number);
            }
        }
    }

    fn responses(&mut self, observer: &Observer, stream: u32, message: Bytes) {
        if self.open.range((stream, 0)..=(stream, u64::MAX)).next().is_none() {
            return;
        }
        for response in PipelineResponses::decode(message).unwrap_or_default().responses {
            let number = self.open.remove(&(stream, response.id));
            if let Some((number, result)) = number.zip(response.result) {
                observer.check(|state| state.requests.answer(number, result));
            }
        }
    }
}
