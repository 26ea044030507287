//! Decides the eviction order of cached entry payloads. The payloads themselves are in `index`.

use std::collections::VecDeque;

use super::record::ReplicaId;

/// Identity of an appended entry: replica, index, and the append's sequence number.
pub(crate) type CacheKey = (ReplicaId, u64, u64);

/// Cache state of one payload.
pub(crate) enum PayloadState {
    /// The entry is gone, or has no payload in memory.
    Gone,
    /// Not written yet: memory holds the only copy.
    Pinned,
    /// Cached and also on disk; holds the size in bytes.
    Cached(u64),
}

/// Owner of the payloads.
pub(crate) trait Payloads {
    /// Returns the cache state of a payload.
    fn state(&self, key: CacheKey) -> PayloadState;
    /// Drops a payload from memory.
    fn release(&mut self, key: CacheKey);
}

/// Margin by which keys of removed entries may outnumber live keys before the queue is swept.
const STALE_MAX: usize = 1024;

/// FIFO queue over all replicas, in log order. Readers follow the log's tail, so they need the
/// oldest entries least.
pub(crate) struct EntryCache {
    order: VecDeque<CacheKey>,
    bytes: u64,
    count: usize,
    bytes_max: u64,
}

impl EntryCache {
    pub(crate) fn new(bytes_max: u64) -> EntryCache {
        EntryCache { order: VecDeque::new(), bytes: 0, count: 0, bytes_max }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn added(&mut self, key: CacheKey, bytes: u64) {
        self.order.push_back(key);
        self.bytes += bytes;
        self.count += 1;
    }

    /// Accounts for a payload that was removed with its entry.
    pub(crate) fn removed(&mut self, bytes: u64) {
        self.bytes -= bytes;
        self.count -= 1;
    }

    /// Evicts payloads until the cache is within budget, and drops keys of removed entries.
    pub(crate) fn evict(&mut self, payloads: &mut impl Payloads) {
        while let Some(&key) = self.order.front() {
            match payloads.state(key) {
                PayloadState::Gone => {}
                // The queue is in log order, so no later entry is written either.
                PayloadState::Pinned => break,
                PayloadState::Cached(_) if self.bytes <= self.bytes_max => break,
                PayloadState::Cached(bytes) => {
                    payloads.release(key);
                    self.removed(bytes);
                }
            }
            self.order.pop_front();
        }
        if self.order.len() > 2 * self.count + STALE_MAX {
            self.order.retain(|&key| !matches!(payloads.state(key), PayloadState::Gone));
        }
    }
}
