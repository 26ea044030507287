//! Frames messages on a byte stream and detects dead connections.
//!
//! A frame is `[length u32][CRC32 of the body u32][body]`, big-endian. The body is one protobuf
//! message.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Maximum body size: four times the largest client batch, so every entry fits. A larger length
/// means corruption or another protocol, and closes the connection.
pub(crate) const FRAME_BYTES_MAX: usize = 16 << 20;
/// Maximum body size before the handshake completes: enough for a Hello with all known nodes.
pub(crate) const HELLO_BYTES_MAX: usize = 1 << 20;

const HEADER_BYTES: usize = 8;
/// Size of one read, which fetches many small frames at once.
const READ_BYTES: usize = 64 << 10;
/// Write buffer capacity above which the buffer is freed after a large frame.
const WRITE_BUFFER_BYTES_MAX: usize = 2 << 20;

/// Idle time after which a writer sends an empty frame.
const KEEPALIVE: Duration = Duration::from_millis(500);
/// `KEEPALIVE` intervals without data after which the connection is closed. A dead link sends no
/// reset, and TCP would retry for minutes. Six intervals tolerate a slow peer.
const SILENT_INTERVALS_MAX: u32 = 6;

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkError {
    #[error("closed by the other end")]
    Closed,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("a frame of {bytes} bytes, over the limit of {max}")]
    TooLarge { bytes: usize, max: usize },
    #[error("frame checksum mismatch")]
    Damaged,
    #[error("cannot decode a frame: {0}")]
    Malformed(String),
    #[error("nothing was received for {:?}", KEEPALIVE * SILENT_INTERVALS_MAX)]
    Silent,
    #[error("the name lookup failed: {0}")]
    Lookup(io::Error),
    /// Connecting or the handshake timed out.
    #[error("{0} timed out")]
    Slow(&'static str),
    /// Either end rejected the other's identity.
    #[error("refused: {0}")]
    Refused(String),
    /// The address is our own.
    #[error("this is the node itself")]
    Myself,
    /// The other end wanted only this node's Hello.
    #[error("the inquiry is answered")]
    Inquiry,
    #[error("cut off by fault injection")]
    Cut,
    /// Replaced by a newer connection or a newer start of the node.
    #[error("replaced by a newer connection")]
    Replaced,
}

/// Read and write activity counters of one connection.
#[derive(Default)]
pub(crate) struct Activity {
    received: AtomicU64,
    sent: AtomicU64,
    /// Bytes sent since [`Activity::take_sent_bytes`].
    sent_bytes: AtomicU64,
}

impl Activity {
    /// Returns the bytes sent since the last call.
    pub(crate) fn take_sent_bytes(&self) -> u64 {
        self.sent_bytes.swap(0, Ordering::Relaxed)
    }

    /// Returns `Silent` when no more data arrives. Calls `keep_alive` whenever the writer is idle.
    pub(crate) async fn watch(&self, keep_alive: impl Fn()) -> LinkError {
        let (mut received, mut sent, mut silent) = (0, 0, 0);
        loop {
            tokio::time::sleep(KEEPALIVE).await;
            let (received_now, sent_now) =
                (self.received.load(Ordering::Relaxed), self.sent.load(Ordering::Relaxed));
            if sent == sent_now {
                keep_alive();
            }
            silent = if received == received_now { silent + 1 } else { 0 };
            if silent >= SILENT_INTERVALS_MAX {
                return LinkError::Silent;
            }
            (received, sent) = (received_now, sent_now);
        }
    }
}

/// Reader of frames from a stream.
pub(crate) struct FrameReader<R> {
    stream: R,
    buffer: BytesMut,
    bytes_max: usize,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(crate) fn new(stream: R, bytes_max: usize) -> Self {
        Self { stream, buffer: BytesMut::new(), bytes_max }
    }

    pub(crate) fn set_bytes_max(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
    }

    /// Reads the next message. Cancel safe. Byte fields are slices of the frame, which shares no
    /// memory with other frames unless it is larger than one read.
    pub(crate) async fn next<M: Message + Default>(
        &mut self,
        activity: &Activity,
    ) -> Result<M, LinkError> {
        loop {
            if let Some(body) = self.parse()? {
                return M::decode(body).map_err(|error| LinkError::Malformed(error.to_string()));
            }
            let read = self.stream.read_buf(&mut self.buffer).await?;
            if read == 0 {
                return Err(LinkError::Closed);
            }
            activity.received.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns a complete frame's body, or reserves buffer space for the missing bytes.
    fn parse(&mut self) -> Result<Option<Bytes>, LinkError> {
        let Some(header) = self.buffer.first_chunk::<HEADER_BYTES>() else {
            self.buffer.reserve(READ_BYTES);
            return Ok(None);
        };
        let [l0, l1, l2, l3, c0, c1, c2, c3] = *header;
        let bytes = u32::from_be_bytes([l0, l1, l2, l3]) as usize;
        let crc = u32::from_be_bytes([c0, c1, c2, c3]);
        if bytes > self.bytes_max {
            return Err(LinkError::TooLarge { bytes, max: self.bytes_max });
        }
        let frame_len = HEADER_BYTES + bytes;
        if self.buffer.len() < frame_len {
            self.buffer.reserve((frame_len - self.buffer.len()).max(READ_BYTES));
            return Ok(None);
        }
        if crc32fast::hash(&self.buffer[HEADER_BYTES..frame_len]) != crc {
            return Err(LinkError::Damaged);
        }
        if frame_len < READ_BYTES {
            // Copy small frames: a long-lived slice, such as an entry in the log cache, would
            // retain the whole read buffer.
            let body = Bytes::copy_from_slice(&self.buffer[HEADER_BYTES..frame_len]);
            self.buffer.advance(frame_len);
            return Ok(Some(body));
        }
        let mut body = self.buffer.split_to(frame_len).freeze();
        body.advance(HEADER_BYTES);
        Ok(Some(body))
    }
}

/// Writer of frames to a stream.
pub(crate) struct FrameWriter<W> {
    stream: W,
    buffer: Vec<u8>,
}

impl<W: AsyncWrite + Unpin> FrameWriter<W> {
    pub(crate) fn new(stream: W) -> Self {
        Self { stream, buffer: Vec::new() }
    }

    /// Writes one message as one frame. Not cancel safe: after a partial write the connection must
    /// be dropped.
    ///
    /// Copies the bodies into one buffer, which costs less than the system call that it saves, and
    /// less than the checksum.
    pub(crate) async fn send<M: Message>(
        &mut self,
        message: &M,
        activity: &Activity,
    ) -> Result<(), LinkError> {
        let bytes = message.encoded_len();
        if bytes > FRAME_BYTES_MAX {
            return Err(LinkError::TooLarge { bytes, max: FRAME_BYTES_MAX });
        }
        self.buffer.clear();
        self.buffer.reserve(HEADER_BYTES + bytes);
        self.buffer.put_u32(u32::try_from(bytes).expect("checked against the frame limit"));
        self.buffer.put_u32(0);
        message.encode(&mut self.buffer).expect("a Vec grows as needed");
        let crc = crc32fast::hash(&self.buffer[HEADER_BYTES..]);
        self.buffer[4..HEADER_BYTES].copy_from_slice(&crc.to_be_bytes());
        self.stream.write_all(&self.buffer).await?;
        self.stream.flush().await?;
        activity.sent.fetch_add(1, Ordering::Relaxed);
        activity.sent_bytes.fetch_add(self.buffer.len() as u64, Ordering::Relaxed);
        if self.buffer.capacity() > WRITE_BUFFER_BYTES_MAX {
            self.buffer = Vec::new();
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use coracle_proto::peer::{Envelope, GroupMessage};

    use super::*;

    fn envelope(bodies: &[&'static [u8]]) -> Envelope {
        let messages = bodies
            .iter()
            .zip(1..)
            .map(|(body, call)| GroupMessage {
                call,
                body: Bytes::from_static(body),
                ..Default::default()
            })
            .collect();
        Envelope { messages, ..Default::default() }
    }

    async fn framed(message: &Envelope) -> Vec<u8> {
        let mut writer = FrameWriter::new(Vec::new());
        writer.send(message, &Activity::default()).await.expect("written");
        writer.stream
    }

    async fn read(bytes: &[u8], bytes_max: usize) -> Result<Envelope, LinkError> {
        FrameReader::new(bytes, bytes_max).next(&Activity::default()).await
    }

    /// Pins the bytes of format 1, which must not change without a new `Hello.protocol`.
    #[tokio::test]
    async fn the_bytes_of_a_frame() {
        let bytes = framed(&envelope(&[b"abc"])).await;
        assert_eq!(&bytes[..4], [0, 0, 0, 9]);
        assert_eq!(&bytes[4..8], crc32fast::hash(&bytes[8..]).to_be_bytes());
        assert_eq!(&bytes[8..], [0x0a, 7, 0x08, 1, 0x2a, 3, b'a', b'b', b'c']);
        assert_eq!(framed(&Envelope::default()).await, [0; 8], "a keep-alive");
    }

    #[tokio::test]
    async fn frames_survive_any_fragmentation() {
        let sent = [envelope(&[b"one", b"two"]), Envelope::default(), envelope(&[b"three"])];
        let mut bytes = Vec::new();
        for message in &sent {
            bytes.extend(framed(message).await);
        }
        for capacity in [1, 3, 7, 8, 9, 1024] {
            let (mut into, from) = tokio::io::duplex(capacity);
            let bytes = bytes.clone();
            let write = async move { into.write_all(&bytes).await.expect("read below") };
            let read = async {
                let mut reader = FrameReader::new(from, FRAME_BYTES_MAX);
                let activity = Activity::default();
                for message in &sent {
                    assert_eq!(reader.next::<Envelope>(&activity).await.expect("whole"), *message);
                }
                assert!(matches!(reader.next::<Envelope>(&activity).await, Err(LinkError::Closed)));
            };
            tokio::join!(write, read);
        }
    }

    #[tokio::test]
    async fn every_flipped_bit_and_every_cut_is_noticed() {
        let bytes = framed(&envelope(&[b"some entry", b"another"])).await;
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&damaged, FRAME_BYTES_MAX).await.is_err(), "bit {bit}");
        }
        for len in 0..bytes.len() {
            assert!(matches!(read(&bytes[..len], FRAME_BYTES_MAX).await, Err(LinkError::Closed)));
        }
    }

    #[tokio::test]
    async fn small_frame_does_not_retain_the_read_buffer() {
        let mut bytes = Vec::new();
        for _ in 0..1_000 {
            bytes.extend(framed(&envelope(&[b"a small entry"])).await);
        }
        let mut reader = FrameReader::new(&bytes[..], FRAME_BYTES_MAX);
        let activity = Activity::default();
        reader.buffer.reserve(READ_BYTES);
        let buffer = reader.buffer.as_ptr() as usize;
        let buffer = buffer..buffer + reader.buffer.capacity();
        for _ in 0..1_000 {
            let received = reader.next::<Envelope>(&activity).await.expect("whole");
            let received = received.messages[0].body.as_ptr() as usize;
            assert!(!buffer.contains(&received), "the body points into the read buffer");
        }
    }

    #[tokio::test]
    async fn a_frame_over_the_limit_is_refused_before_it_takes_memory() {
        let header = [0xff; HEADER_BYTES];
        let mut reader = FrameReader::new(&header[..], HELLO_BYTES_MAX);
        let refused = reader.next::<Envelope>(&Activity::default()).await;
        assert!(matches!(refused, Err(LinkError::TooLarge { max: HELLO_BYTES_MAX, .. })));
        assert!(reader.buffer.capacity() <= 2 * READ_BYTES);
    }
}
