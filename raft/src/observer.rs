//! Defines the hooks that report write latencies, elections and read paths to the node's metrics
//! and traces.

use std::ops::RangeInclusive;
use std::time::Duration;

use coracle_storage::ReplicaId;
use tokio::time::Instant;

/// A stage of the write path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// A write waits to be included in an entry.
    Queue,
    /// An entry is built and submitted to openraft.
    Propose,
    /// From proposal to apply on the leader, including the local and the followers' syncs.
    Replicate,
    /// A batch of entries is applied.
    Apply,
}

/// The source of a batch's read index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadPath {
    /// The leader's lease.
    Lease,
    /// A heartbeat round by the leader.
    Quorum,
    /// A non-leader's request to the leader.
    FromLeader,
    /// A non-leader's earlier request, recent enough for a bounded read.
    Bounded,
}

/// What every replica does with an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntryWork {
    /// Appending it to the log, until it is synced.
    Sync,
    /// Applying it.
    Apply,
}

/// A receiver of group events. Called on the data path, so it must not block.
pub trait Observer: Send + Sync + 'static {
    /// Records a stage's duration.
    fn stage(&self, stage: Stage, took: Duration);

    /// Records that a local replica became leader.
    fn elected(&self);

    /// Records that a local replica lost its leadership, other than by a requested transfer.
    fn deposed(&self) {}

    /// Records how a number of reads got their read index.
    fn read_indexes(&self, path: ReadPath, reads: usize) {
        let _ = (path, reads);
    }

    /// Returns whether [`Observer::entries`] is wanted.
    fn times_entries(&self) -> bool {
        false
    }

    /// Records that a replica has just finished work on a range of indexes.
    fn entries(
        &self,
        replica: ReplicaId,
        work: EntryWork,
        indexes: RangeInclusive<u64>,
        began: Instant,
    ) {
        let _ = (replica, work, indexes, began);
    }
}
