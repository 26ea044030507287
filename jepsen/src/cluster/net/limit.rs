//! Limits one direction between two hosts. Its connections share the bandwidth segment by segment,
//! as TCP connections share a link with a short queue.

use std::time::Duration;

use tokio::time::Instant;

/// Bytes that a connection sends before the next one has its turn: 16 ms at 1 Mbit/s.
const SEGMENT_BYTES: usize = 2 << 10;

/// Bytes that one write hands to a link with a bandwidth, so that a large write blocks its sender.
const WRITE_BYTES_MAX: usize = 16 << 10;

/// The limits of one direction between two hosts.
#[derive(Clone, Copy, Debug)]
pub struct LinkLimit {
    /// Latency in addition to the network's.
    pub delay: Duration,
    /// Bandwidth; `None` for no limit.
    pub bytes_per_second: Option<u64>,
}

/// A direction with limits.
pub(super) struct LimitedLink {
    pub(super) limit: LinkLimit,
    /// When the last segment that has begun will have passed.
    free_at: Instant,
}

/// Bytes of one connection that are passing a link.
#[derive(Clone, Copy)]
pub(super) struct Segment {
    pub(super) bytes: usize,
    pub(super) passed_at: Instant,
}

impl LimitedLink {
    pub(super) fn new(limit: LinkLimit) -> LimitedLink {
        LimitedLink { limit, free_at: Instant::now() }
    }

    /// Returns how many bytes of a write the link accepts.
    pub(super) fn accepts(&self, bytes: usize) -> usize {
        self.limit.bytes_per_second.map_or(bytes, |_| bytes.min(WRITE_BYTES_MAX))
    }

    /// Queues a segment with the first of `bytes`; `None` if the bandwidth has no limit.
    pub(super) fn queue(&mut self, bytes: usize) -> Option<Segment> {
        let (rate, bytes) = (self.limit.bytes_per_second?, bytes.min(SEGMENT_BYTES));
        let takes = Duration::from_micros(bytes as u64 * 1_000_000 / rate);
        self.free_at = self.free_at.max(Instant::now()) + takes;
        Some(Segment { bytes, passed_at: self.free_at })
    }
}
