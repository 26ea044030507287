//! Holds the state shared by callers and the `writer`: index, operation queue and segments.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use coracle_storage_env::fs::Fs;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::index::{Index, Location, OpSeq};
use super::record::{Kind, LogEntry, ReplicaId};
use super::segment::Segment;
use crate::error::Error;
use crate::options::LogOptions;

/// Duration after which a retry on a full disk counts as a hung disk.
const RETRY_HANG_TIMEOUT: Duration = Duration::from_secs(1);

/// Completion callback. The writer calls it once, in queue order, with no lock held. A rejected
/// call invokes it immediately.
pub type Done = Box<dyn FnOnce(Result<(), Arc<Error>>) + Send>;

/// The change that an operation makes. The index reflects it as soon as it is queued.
pub(crate) enum Change {
    Create,
    Destroy,
    Forget,
    Append(Vec<LogEntry>),
    Vote(Bytes),
    /// Removes everything from this index on.
    Truncate(u64),
    Purge(u64, [u8; 16]),
    Damaged(Vec<u8>),
    /// Copies live records out of the oldest segment.
    Rewrite(Vec<Rewrite>),
    /// Writes nothing; completes once all earlier operations are durable.
    Barrier,
    /// Has no record, but forces a batch and a sync.
    Probe,
    /// Has no record, but forces a batch in a new segment.
    Roll,
}

/// A record to copy forward, which was live when the copy was queued.
pub(crate) struct Rewrite {
    pub(crate) replica: ReplicaId,
    pub(crate) kind: Kind,
    pub(crate) index: u64,
    pub(crate) seq: OpSeq,
    pub(crate) from: Location,
    /// Record body; None until it is read from `from`.
    pub(crate) body: Option<Bytes>,
}

/// An operation queued for the writer.
pub(crate) struct LogOp {
    pub(crate) seq: OpSeq,
    pub(crate) replica: ReplicaId,
    pub(crate) change: Change,
    /// Bytes charged against the queue limit.
    pub(crate) bytes: u64,
    pub(crate) done: Option<Done>,
}

impl LogOp {
    /// Returns an upper bound of the operation's size in a batch.
    fn batch_bytes(&self) -> u64 {
        match &self.change {
            Change::Rewrite(rewrites) => {
                rewrites.iter().map(|rewrite| rewrite.from.record_len()).sum()
            }
            _ => self.bytes,
        }
    }
}

/// A segment and its used length.
pub(crate) struct UsedSegment {
    pub(crate) segment: Segment,
    /// Offset of the next batch.
    pub(crate) used: u64,
}

/// Mutable log state. Its lock is never held during I/O or a `Done` callback.
pub(crate) struct LogState {
    pub(crate) index: Index,
    pub(crate) queue: VecDeque<LogOp>,
    pub(crate) queue_bytes: u64,
    /// Size of the batch in flight, which counts neither in `queue_bytes` nor as used space.
    pub(crate) in_flight_bytes: u64,
    /// Sequence number of the newest operation.
    pub(crate) last_seq: OpSeq,
    /// Sequence number of the newest durable operation.
    pub(crate) durable_seq: OpSeq,
    /// Replicas whose committed position is not written yet.
    pub(crate) committed_dirty: BTreeSet<ReplicaId>,
    pub(crate) segments: BTreeMap<u64, UsedSegment>,
    /// Oldest segment that the durable state needs; recorded in the next batch.
    pub(crate) log_start: u64,
    /// Log start as recorded on disk. Older segments may be removed.
    pub(crate) log_start_durable: u64,
    /// Next log start, and the operation that must be durable before it takes effect.
    pub(crate) log_start_planned: Option<(u64, OpSeq)>,
    /// Sequence number of the copy in progress.
    pub(crate) rewrite_seq: Option<OpSeq>,
    /// Bytes that may still be copied forward; callers' batches earn them, see `cleaner`.
    pub(crate) copy_credit: i64,
    /// Segments before this one are copied forward without credit, see `Log::free_before`.
    pub(crate) free_before: u64,
    /// No spare segment could be reserved; the last segment is kept for records that free the log,
    /// see `Log`.
    pub(crate) full: bool,
    /// The last segment is full too, so the queue is blocked.
    pub(crate) waits_for_space: bool,
    /// Start of the writer's current retry on a full disk.
    pub(crate) retry_since: Option<Instant>,
    pub(crate) closing: bool,
    /// Reason why the log has stopped.
    pub(crate) stopped: Option<String>,
    pub(crate) last_sync: Duration,
    /// Syncs since the log was opened. Those of segments count too, or a slow disk would seem to
    /// stall at each new one.
    pub(crate) syncs: u64,
}

/// State shared by all log handles and the writer.
pub(crate) struct LogShared {
    pub(crate) fs: Arc<dyn Fs>,
    pub(crate) dir: PathBuf,
    pub(crate) options: LogOptions,
    pub(crate) state: Mutex<LogState>,
    /// Newest durable batch. Outside the lock, because every message to another node carries it.
    pub(crate) durable_batch: AtomicU64,
}

/// Operations dequeued for one batch.
pub(crate) struct PendingBatch {
    pub(crate) ops: Vec<LogOp>,
    /// Piggybacked committed positions. Included only if the batch drains the queue: a position
    /// must never reach the disk before its entries.
    pub(crate) committed: Vec<(ReplicaId, Bytes, OpSeq)>,
    pub(crate) log_start: u64,
    pub(crate) advances_start: bool,
}

impl LogState {
    pub(crate) fn new(index: Index, segments: Vec<UsedSegment>, log_start: u64) -> LogState {
        LogState {
            index,
            queue: VecDeque::new(),
            queue_bytes: 0,
            in_flight_bytes: 0,
            last_seq: 0,
            durable_seq: 0,
            committed_dirty: BTreeSet::new(),
            segments: segments.into_iter().map(|used| (used.segment.number, used)).collect(),
            log_start,
            // The first batch records it again.
            log_start_durable: 0,
            log_start_planned: None,
            rewrite_seq: None,
            copy_credit: 0,
            free_before: 0,
            full: false,
            waits_for_space: false,
            retry_since: None,
            closing: false,
            stopped: None,
            last_sync: Duration::ZERO,
            syncs: 0,
        }
    }

    pub(crate) fn next_seq(&mut self) -> OpSeq {
        self.last_seq += 1;
        self.last_seq
    }

    pub(crate) fn push(&mut self, op: LogOp) {
        self.queue_bytes += op.bytes;
        self.queue.push_back(op);
    }

    /// Queues an internal operation, which does not count against the queue limit.
    pub(crate) fn push_internal(&mut self, replica: ReplicaId, change: Change, seq: OpSeq) {
        self.push(LogOp { seq, replica, change, bytes: 0, done: None });
    }

    /// Dequeues as many operations as fit into one batch, but at least one.
    pub(crate) fn take_batch(&mut self, batch_bytes: u64) -> Option<PendingBatch> {
        let batch_bytes =
            if self.full { batch_bytes.min(self.space_in_last()) } else { batch_bytes };
        let mut ops = Vec::new();
        let mut bytes = 0;
        while let Some(op) = self.queue.front() {
            if !ops.is_empty() && bytes + op.batch_bytes() > batch_bytes {
                break;
            }
            bytes += op.batch_bytes();
            self.queue_bytes -= op.bytes;
            ops.extend(self.queue.pop_front());
        }
        if ops.is_empty() {
            return None;
        }
        self.in_flight_bytes = bytes;
        let mut committed = Vec::new();
        if self.queue.is_empty() {
            for id in std::mem::take(&mut self.committed_dirty) {
                let replica = self.index.replicas.get(&id);
                if let Some(stored) = replica.and_then(|replica| replica.committed.as_ref()) {
                    committed.push((id, stored.value.clone(), stored.seq));
                }
            }
        }
        let advances_start = self.log_start > self.log_start_durable;
        Some(PendingBatch { ops, committed, log_start: self.log_start, advances_start })
    }

    /// Puts a batch that could not be written back at the front of the queue.
    pub(crate) fn requeue(&mut self, pending: PendingBatch) {
        self.in_flight_bytes = 0;
        for op in pending.ops.into_iter().rev() {
            self.queue_bytes += op.bytes;
            self.queue.push_front(op);
        }
        self.committed_dirty.extend(pending.committed.into_iter().map(|(id, ..)| id));
    }

    /// Returns the space left for operations in the last segment. An eighth is kept for batch
    /// headers and committed positions.
    pub(crate) fn space_in_last(&self) -> u64 {
        let (_, last) = self.segments.last_key_value().expect("there is always an active segment");
        let remaining = last.segment.capacity.saturating_sub(last.used);
        remaining.saturating_sub(last.segment.capacity / 8)
    }

    /// Returns whether callers should append entries. On a full disk, only until `quarters`
    /// quarters of the last segment are used, and not while the queue is blocked. The rest is for
    /// purges, votes and entries in flight.
    pub(crate) fn accepts_entries(&self, quarters: u64) -> bool {
        let (_, last) = self.segments.last_key_value().expect("there is always an active segment");
        let is_below_limit =
            last.used + self.pending_bytes() <= last.segment.capacity / 4 * quarters;
        !self.full || is_below_limit && !self.waits_for_space
    }

    /// Returns whether the queue is blocked for lack of space. A full disk fails immediately; a
    /// slow attempt means a hung disk and must be reported as one.
    pub(crate) fn is_out_of_space(&self) -> bool {
        let hangs = self.retry_since.is_some_and(|since| since.elapsed() >= RETRY_HANG_TIMEOUT);
        self.waits_for_space && !hangs
    }

    /// Returns the bytes that are queued or in flight.
    pub(crate) fn pending_bytes(&self) -> u64 {
        self.queue_bytes + self.in_flight_bytes
    }

    /// Returns the total size of all segment files.
    pub(crate) fn bytes_on_disk(&self) -> u64 {
        self.segments.values().map(|used| used.segment.capacity).sum()
    }
}
