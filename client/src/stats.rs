//! Counts the calls, retries and hedges of one client.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Counters of a client since its creation, summed over all its handles.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Stats {
    /// Calls of single operations: gets, writes, and each shard's part of a `multi_get`.
    pub calls: u64,
    /// Requests sent for those calls, including retries and hedges.
    pub requests: u64,
    /// Calls routed to the nearest replica.
    pub nearest: u64,
    /// Times that such a call fell back because the replica failed or was too stale.
    pub moved_on: u64,
    /// Hedged requests sent to a second replica.
    pub hedges: u64,
    /// Hedged requests that finished first.
    pub hedges_won: u64,
    /// Total time that sent requests waited for an in-flight slot and for the connection.
    pub queued: Duration,
}

/// The atomic counters behind `Stats`.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) calls: AtomicU64,
    pub(crate) requests: AtomicU64,
    pub(crate) nearest: AtomicU64,
    pub(crate) moved_on: AtomicU64,
    pub(crate) hedges: AtomicU64,
    pub(crate) hedges_won: AtomicU64,
    pub(crate) queued_nanos: AtomicU64,
}

impl Counters {
    pub(crate) fn add(counter: &AtomicU64) {
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Adds the total queueing time of a sent batch.
    pub(crate) fn add_queue_time(&self, queue_time: Duration) {
        self.queued_nanos.fetch_add(queue_time.as_nanos() as u64, Ordering::Relaxed);
    }

    pub(crate) fn stats(&self) -> Stats {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Stats {
            calls: count(&self.calls),
            requests: count(&self.requests),
            nearest: count(&self.nearest),
            moved_on: count(&self.moved_on),
            hedges: count(&self.hedges),
            hedges_won: count(&self.hedges_won),
            queued: Duration::from_nanos(count(&self.queued_nanos)),
        }
    }
}
