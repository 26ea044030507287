//! Filters two kinds of acknowledgement out of a client's HTTP/2 frames, before h2 reads them.
//!
//! That of a SETTINGS frame from `stream_limit` becomes a frame of an unknown type. h2 ignores
//! those, and would take the acknowledgement for a protocol error.
//!
//! That of a closing connection's PING is delayed, so that the calls sent with it are served.
//! A graceful close sends GOAWAY and a PING, and h2 ignores streams that start after the
//! acknowledgement. gRPC's C core (Python, C++, Ruby) writes that acknowledgement *before* the calls
//! that it has already started. h2 takes their WINDOW_UPDATE for a protocol error and aborts the
//! connection, with all calls in flight.

use std::io::{self, Cursor};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Buf;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::{Sleep, sleep};
use tokio_util::sync::CancellationToken;

/// Time for the rest of the client's write to arrive. Most clients disconnect sooner.
const DELAY: Duration = Duration::from_millis(100);
/// Bytes that a client sends before its first frame.
const PREFACE_BYTES: usize = 24;
/// Bytes of a frame's header, which starts with the payload's length in three bytes.
const HEADER_BYTES: usize = 9;
/// Header of a PING acknowledgement: length 8, type 6, flag ACK, stream 0.
const ACK_HEADER: [u8; HEADER_BYTES] = [0, 0, 8, 6, 1, 0, 0, 0, 0];
const ACK_BYTES: usize = HEADER_BYTES + 8;
/// The start of an empty SETTINGS frame: length 0, type 4. Its flag may come with the next read.
const EMPTY_SETTINGS: [u8; 4] = [0, 0, 0, 4];
/// A type of frame that is reserved for experiments.
const UNKNOWN_TYPE: u8 = 0xff;

/// A filter on the HTTP/2 frames that a client sends.
pub(super) struct FrameFilter {
    closing: CancellationToken,
    /// Bytes until the next frame's header.
    payload_left: usize,
    /// The next frame's header, as far as it has been read.
    header: Vec<u8>,
    held: Option<([u8; ACK_BYTES], Pin<Box<Sleep>>)>,
    /// An acknowledgement that is due. A short buffer takes it in parts.
    released: Cursor<Vec<u8>>,
    /// Whether the client has acknowledged h2's own settings. Until then, no others may be sent.
    pub(super) has_acknowledged: bool,
    /// The further SETTINGS frames that it has yet to acknowledge.
    pub(super) settings_owed: usize,
}

impl FrameFilter {
    /// Creates a filter that delays nothing until `closing` is cancelled.
    pub(super) fn new(closing: CancellationToken) -> FrameFilter {
        let (header, released) = (Vec::new(), Cursor::default());
        FrameFilter {
            closing,
            payload_left: PREFACE_BYTES,
            header,
            held: None,
            released,
            has_acknowledged: false,
            settings_owed: 0,
        }
    }

    /// Reads from `stream`. Returns a held acknowledgement between two frames, once it is due and
    /// `stream` has nothing to read.
    pub(super) fn poll_read(
        &mut self,
        mut stream: Pin<&mut impl AsyncRead>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.released.has_remaining() {
            return Pin::new(&mut self.released).poll_read(context, buffer);
        }
        let start = buffer.filled().len();
        while stream.as_mut().poll_read(context, buffer)?.is_ready() {
            let is_end = buffer.filled().len() == start;
            let kept = self.filter(&mut buffer.filled_mut()[start..]);
            buffer.set_filled(start + kept);
            if kept > 0 || is_end {
                return Poll::Ready(Ok(()));
            }
        }
        let is_between_frames = self.payload_left == 0 && self.header.is_empty();
        let Some((ack, due)) = self.held.as_mut().filter(|_| is_between_frames) else {
            return Poll::Pending;
        };
        ready!(due.as_mut().poll(context));
        self.released = Cursor::new(ack.to_vec());
        self.held = None;
        Pin::new(&mut self.released).poll_read(context, buffer)
    }

    /// Follows the frames in `bytes`, and removes an acknowledgement that lies wholly within them.
    /// Returns the number of bytes left.
    fn filter(&mut self, bytes: &mut [u8]) -> usize {
        let (mut at, mut end) = (0, bytes.len());
        while at < end {
            if self.payload_left > 0 {
                let skipped = self.payload_left.min(end - at);
                (at, self.payload_left) = (at + skipped, self.payload_left - skipped);
            } else if let Some(ack) = self.ack_to_hold(&bytes[at..end]) {
                self.held = Some((ack, Box::pin(sleep(DELAY))));
                bytes.copy_within(at + ACK_BYTES..end, at);
                end -= ACK_BYTES;
            } else {
                self.header.push(bytes[at]);
                if self.settings_owed > 0 && self.header == EMPTY_SETTINGS {
                    (bytes[at], self.settings_owed) = (UNKNOWN_TYPE, self.settings_owed - 1);
                }
                at += 1;
                if let [high, middle, low, _, flags, _, _, _, _] = self.header[..] {
                    self.has_acknowledged |= self.header.starts_with(&EMPTY_SETTINGS) && flags == 1;
                    self.payload_left = u32::from_be_bytes([0, high, middle, low]) as usize;
                    self.header.clear();
                }
            }
        }
        end
    }

    fn ack_to_hold(&self, bytes: &[u8]) -> Option<[u8; ACK_BYTES]> {
        let is_ack = self.header.is_empty() && bytes.starts_with(&ACK_HEADER);
        let holds = is_ack && self.held.is_none() && self.closing.is_cancelled();
        bytes.first_chunk().copied().filter(|_| holds)
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use super::*;

    /// The DATA frame's payload looks like an acknowledgement.
    #[tokio::test]
    async fn only_a_whole_acknowledgement_is_removed_wherever_reads_end() {
        let ack = [&ACK_HEADER[..], b"12345678"].concat();
        let data = [&[0, 0, ACK_BYTES as u8, 0, 0, 0, 0, 0, 1], &ack[..]].concat();
        let before = [&[b'P'; PREFACE_BYTES], &data[..]].concat();
        let input = [&before[..], &ack, &data].concat();
        for is_closing in [false, true] {
            for cut in 0..=input.len() {
                let mut filter = FrameFilter::new(CancellationToken::new());
                if is_closing {
                    filter.closing.cancel();
                }
                let mut output = Vec::new();
                for mut part in [input[..cut].to_vec(), input[cut..].to_vec()] {
                    let kept = filter.filter(&mut part);
                    output.extend_from_slice(&part[..kept]);
                }
                let is_whole = cut <= before.len() || cut >= before.len() + ACK_BYTES;
                match is_closing && is_whole {
                    true => assert_eq!(output, [&before[..], &data].concat(), "cut at {cut}"),
                    false => assert_eq!(output, input, "cut at {cut}"),
                }
            }
        }
    }

    #[test]
    fn only_owed_acknowledgements_of_settings_are_hidden_wherever_reads_end() {
        let frame = |kind, flags| [0, 0, 0, kind, flags, 0, 0, 0, 0];
        for cut in 0..=2 * HEADER_BYTES {
            let mut filter = FrameFilter::new(CancellationToken::new());
            filter.filter(&mut [&[b'P'; PREFACE_BYTES][..], &frame(4, 0)].concat());
            assert!(!filter.has_acknowledged, "those were the client's own settings");
            filter.filter(&mut frame(4, 1));
            assert!(filter.has_acknowledged);
            filter.settings_owed = 1;
            let mut input = [frame(4, 1), frame(4, 0)].concat();
            let (first, second) = input.split_at_mut(cut);
            assert_eq!(filter.filter(first) + filter.filter(second), 2 * HEADER_BYTES);
            assert_eq!(input, [frame(UNKNOWN_TYPE, 1), frame(4, 0)].concat(), "cut at {cut}");
        }
    }
}
