//! Owns what callers and the writer share: the index, the operations that wait, the segments. Does
//! not write (see `writer`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::index::{Index, Place, Ticket};
use super::record::{Kind, LogEntry, ReplicaId};
use super::segment::Segment;
use crate::error::Error;
use crate::fs::Fs;
use crate::options::LogOptions;

/// A disk that has not said for so long whether it has room hangs.
const TRY_MAX: Duration = Duration::from_secs(1);

/// Called once with the outcome: from the writer's thread, in the order of the queue, with no lock
/// held; or at once by the call itself, when that refuses.
pub type Done = Box<dyn FnOnce(Result<(), Arc<Error>>) + Send>;

/// What an operation asks for. The index already shows it when it is queued.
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
    /// Nothing to write: answered once everything queued before is durable.
    Barrier,
    /// Nothing to write, but a batch with its sync is wanted.
    Probe,
}

/// One record to copy forward, as it was live when the copy was queued.
pub(crate) struct Rewrite {
    pub(crate) replica: ReplicaId,
    pub(crate) kind: Kind,
    pub(crate) index: u64,
    pub(crate) ticket: Ticket,
    pub(crate) from: Place,
    /// The body. None: still to be read from `from`.
    pub(crate) body: Option<Bytes>,
}

/// An operation that waits for the writer.
pub(crate) struct Op {
    pub(crate) ticket: Ticket,
    pub(crate) replica: ReplicaId,
    pub(crate) change: Change,
    /// What it counts against the queue's bound.
    pub(crate) bytes: u64,
    pub(crate) done: Option<Done>,
}

impl Op {
    /// What it takes of a batch, at the most.
    fn batch_bytes(&self) -> u64 {
        match &self.change {
            Change::Rewrite(rewrites) => {
                rewrites.iter().map(|rewrite| rewrite.from.record_len()).sum()
            }
            _ => self.bytes,
        }
    }
}

/// A segment with how far it is filled.
pub(crate) struct Filled {
    pub(crate) segment: Segment,
    /// Where the next batch would start.
    pub(crate) used: u64,
}

/// The part under the lock. The lock is never held while files are touched or a `Done` is called.
pub(crate) struct State {
    pub(crate) index: Index,
    pub(crate) queue: VecDeque<Op>,
    pub(crate) queue_bytes: u64,
    /// Size of the batch in flight, which counts neither in `queue_bytes` nor as used space.
    pub(crate) in_flight_bytes: u64,
    /// Of the newest operation.
    pub(crate) ticket: Ticket,
    /// Everything up to here is durable.
    pub(crate) durable: Ticket,
    /// Replicas whose committed position is not written yet.
    pub(crate) committed_dirty: BTreeSet<ReplicaId>,
    pub(crate) segments: BTreeMap<u64, Filled>,
    /// The oldest segment that is needed, by what is durable; goes into the next batch.
    pub(crate) log_start: u64,
    /// The oldest segment that is needed, as the disk knows it: what is older may be removed.
    pub(crate) log_start_durable: u64,
    /// The oldest segment that is needed once everything up to the ticket is durable.
    pub(crate) log_start_planned: Option<(u64, Ticket)>,
    /// The copy forward that is on its way.
    pub(crate) rewriting: Option<Ticket>,
    /// Bytes that may still be copied forward; callers' batches earn them, see `freeing`.
    pub(crate) copy_credit: i64,
    /// No room could be reserved for another segment: the last one is for what frees the log, see `Log`.
    pub(crate) full: bool,
    /// That one is full as well: what waits goes on waiting.
    pub(crate) waits_for_room: bool,
    /// Since when the writer tries whether there is room again.
    pub(crate) tries_since: Option<Instant>,
    pub(crate) closing: bool,
    /// Why nothing works any more.
    pub(crate) stopped: Option<String>,
    pub(crate) last_sync: Duration,
}

/// What all handles of a log and its writer share.
pub(crate) struct Shared {
    pub(crate) fs: Arc<dyn Fs>,
    pub(crate) dir: PathBuf,
    pub(crate) options: LogOptions,
    pub(crate) state: Mutex<State>,
    /// The newest batch that is durable. Outside of the lock: it is told with every message to another node.
    pub(crate) durable_batch: AtomicU64,
}

/// What the writer takes from the queue for one batch.
pub(crate) struct Taken {
    pub(crate) ops: Vec<Op>,
    /// Committed positions that ride along. Only when the queue is empty after the taking: a
    /// position must never be on disk before the entries that it speaks of.
    pub(crate) committed: Vec<(ReplicaId, Bytes, Ticket)>,
    pub(crate) log_start: u64,
    pub(crate) announces: bool,
}

impl State {
    pub(crate) fn new(index: Index, segments: Vec<Filled>, log_start: u64) -> State {
        State {
            index,
            queue: VecDeque::new(),
            queue_bytes: 0,
            in_flight_bytes: 0,
            ticket: 0,
            durable: 0,
            committed_dirty: BTreeSet::new(),
            segments: segments.into_iter().map(|filled| (filled.segment.number, filled)).collect(),
            log_start,
            // The first batch says it anew.
            log_start_durable: 0,
            log_start_planned: None,
            rewriting: None,
            copy_credit: 0,
            full: false,
            waits_for_room: false,
            tries_since: None,
            closing: false,
            stopped: None,
            last_sync: Duration::ZERO,
        }
    }

    pub(crate) fn next_ticket(&mut self) -> Ticket {
        self.ticket += 1;
        self.ticket
    }

    pub(crate) fn push(&mut self, op: Op) {
        self.queue_bytes += op.bytes;
        self.queue.push_back(op);
    }

    /// Queues something of the log's own, which counts against no caller's bound.
    pub(crate) fn push_own(&mut self, replica: ReplicaId, change: Change, ticket: Ticket) {
        self.push(Op { ticket, replica, change, bytes: 0, done: None });
    }

    /// The operations for one batch: all that wait, or as many as fit, but at least one.
    pub(crate) fn take(&mut self, batch_bytes: u64) -> Option<Taken> {
        let batch_bytes =
            if self.full { batch_bytes.min(self.room_in_last()) } else { batch_bytes };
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
                    committed.push((id, stored.value.clone(), stored.ticket));
                }
            }
        }
        let announces = self.log_start > self.log_start_durable;
        Some(Taken { ops, committed, log_start: self.log_start, announces })
    }

    /// Undoes a `take`: the batch could not be placed.
    pub(crate) fn put_back(&mut self, taken: Taken) {
        self.in_flight_bytes = 0;
        for op in taken.ops.into_iter().rev() {
            self.queue_bytes += op.bytes;
            self.queue.push_front(op);
        }
        self.committed_dirty.extend(taken.committed.into_iter().map(|(id, ..)| id));
    }

    /// What callers' operations may still take of the last segment. An eighth is for what the log adds: heads of
    /// batches, committed positions.
    pub(crate) fn room_in_last(&self) -> u64 {
        let (_, last) = self.segments.last_key_value().expect("there is always an active segment");
        let left = last.segment.capacity.saturating_sub(last.used);
        left.saturating_sub(last.segment.capacity / 8)
    }

    /// Whether the log should be offered entries: while the disk has no room for another segment, only until so many
    /// quarters of the last one are used, and not behind a batch that waits. The rest is for purges, votes, and what is on
    /// its way.
    pub(crate) fn takes_entries(&self, quarters: u64) -> bool {
        let (_, last) = self.segments.last_key_value().expect("there is always an active segment");
        let has_some_left =
            last.used + self.pending_bytes() <= last.segment.capacity / 4 * quarters;
        !self.full || has_some_left && !self.waits_for_room
    }

    /// Whether what waits does so for want of room. A disk without room says so at once: one that takes long to say
    /// anything hangs, and is to be taken for that.
    pub(crate) fn lacks_room(&self) -> bool {
        let hangs = self.tries_since.is_some_and(|since| since.elapsed() >= TRY_MAX);
        self.waits_for_room && !hangs
    }

    /// Returns the bytes that are queued or in flight.
    pub(crate) fn pending_bytes(&self) -> u64 {
        self.queue_bytes + self.in_flight_bytes
    }

    /// Bytes of all segment files.
    pub(crate) fn bytes_on_disk(&self) -> u64 {
        self.segments.values().map(|filled| filled.segment.capacity).sum()
    }
}
