//! Holds the responses that wait for their readers, within a share of the byte budget, and drops
//! those whose readers have stopped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use coracle_proto::feed::UNREAD_MAX;
use coracle_server_request::admission::{Admission, Reservation};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// Bytes that a connection gets at once: HTTP/2's default frame size.
pub(super) const PIECE_BYTES: usize = 16 << 10;
/// Interval for looking for stopped readers, while any response waits.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);

/// The unsent responses of a node.
///
/// Invariant: `bytes` is the sum over all live [`Charge`]s.
pub(super) struct Backlog {
    admission: Arc<Admission>,
    /// From this many bytes on, watches wait and stalled responses are dropped. Both go on until
    /// half of it is free, so that waiting watches wake together and seldom.
    bytes_max: u64,
    bytes: AtomicU64,
    last_id: AtomicU64,
    /// Dropping a value locks `waiting`, and runs a service's code: do it outside this lock.
    parked: Mutex<BTreeMap<u64, Parked>>,
    /// The watches that wait for room, in their order of arrival.
    waiting: Mutex<Vec<Waker>>,
    wake_sweeper: Notify,
}

/// A response whose last chunk the connection has not taken yet.
struct Parked {
    rest: Bytes,
    body: Body,
    /// For the whole chunk, which `rest` keeps in memory.
    charge: Charge,
    /// When the connection last took a piece.
    taken_at: Instant,
    /// How long it may take none while the backlog is full.
    patience: Duration,
}

/// The claim to a parked response. Dropping it drops the response.
pub(super) struct Ticket {
    backlog: Arc<Backlog>,
    id: u64,
}

/// The result of [`Ticket::take`].
pub(super) enum Taken {
    /// The chunk's next piece, which does not keep the chunk in memory.
    Piece(Bytes),
    /// The rest of the response, since the chunk is used up.
    Body(Body),
    /// Nothing: the response was dropped.
    Dropped,
}

/// Bytes that count against the backlog and the node's budget until it is dropped.
pub(super) struct Charge {
    backlog: Arc<Backlog>,
    bytes: u64,
    _reservation: Reservation,
}

impl Backlog {
    pub(super) fn new(admission: Arc<Admission>, bytes_max: u64) -> Arc<Backlog> {
        Arc::new(Backlog {
            admission,
            bytes_max: bytes_max.max(1),
            bytes: AtomicU64::new(0),
            last_id: AtomicU64::new(0),
            parked: Mutex::default(),
            waiting: Mutex::default(),
            wake_sweeper: Notify::new(),
        })
    }

    /// Counts bytes that are already allocated, even over the limit.
    pub(super) fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        let bytes = bytes as u64;
        self.bytes.fetch_add(bytes, Ordering::AcqRel);
        Charge { backlog: self.clone(), bytes, _reservation: self.admission.force_reserve(bytes) }
    }

    /// Returns whether a connection may get `bytes` that no sweep can take back. Such bytes stay
    /// within a quarter of the backlog, so that a sweep can still free half of it.
    pub(super) fn can_spare(&self, bytes: usize) -> bool {
        self.bytes.load(Ordering::Acquire) + bytes as u64 <= self.bytes_max / 4
    }

    /// Keeps a chunk and the rest of its response, until the connection has taken the chunk.
    pub(super) fn park(self: &Arc<Self>, chunk: Bytes, body: Body, patience: Duration) -> Ticket {
        let (id, charge) = (self.last_id.fetch_add(1, Ordering::Relaxed), self.charge(chunk.len()));
        let parked = Parked { rest: chunk, body, charge, taken_at: Instant::now(), patience };
        self.parked.lock().insert(id, parked);
        self.wake_sweeper.notify_one();
        Ticket { backlog: self.clone(), id }
    }

    /// Waits until a watch may build a response. At shutdown it may, because that is its last.
    pub(super) fn poll_room(&self, context: &mut Context<'_>) -> Poll<()> {
        if !self.is_full() {
            return Poll::Ready(());
        }
        let mut waiting = self.waiting.lock();
        // Under the lock, or the call of `wake_waiting` could come just too early.
        if !self.is_full() || self.admission.shutdown().is_cancelled() {
            return Poll::Ready(());
        }
        waiting.push(context.waker().clone());
        self.wake_sweeper.notify_one();
        Poll::Pending
    }

    /// Drops the responses of stopped readers, until shutdown.
    pub(super) async fn run(self: Arc<Self>) {
        let sweeps = async {
            loop {
                if self.parked.lock().is_empty() && self.waiting.lock().is_empty() {
                    self.wake_sweeper.notified().await;
                }
                sleep(SWEEP_INTERVAL).await;
                self.sweep(Instant::now());
            }
        };
        tokio::select! {
            biased;
            () = self.admission.shutdown().cancelled() => {}
            () = sweeps => {}
        }
        self.wake_waiting();
    }

    /// Drops the responses that were not read for [`UNREAD_MAX`]. If room is needed, also drops
    /// those that have used up their patience: large ones first, and of those the longest overdue.
    fn sweep(&self, now: Instant) {
        let is_short = self.is_full() || !self.waiting.lock().is_empty();
        let bytes = self.bytes.load(Ordering::Acquire);
        let mut excess = if is_short { bytes.saturating_sub(self.bytes_max / 2) } else { 0 };
        let mut parked = self.parked.lock();
        let is_small = |it: &Parked| it.charge.bytes <= PIECE_BYTES as u64;
        let overdue = parked.iter().map(|(id, it)| (is_small(it), it.taken_at + it.patience, *id));
        let mut overdue: Vec<_> = overdue.filter(|(_, due_at, _)| now >= *due_at).collect();
        overdue.sort_unstable();
        let mut dropped = Vec::new();
        for (_, _, id) in overdue {
            let Parked { charge, taken_at, .. } = &parked[&id];
            if now >= *taken_at + UNREAD_MAX || excess > 0 {
                excess = excess.saturating_sub(charge.bytes);
                dropped.extend(parked.remove(&id));
            }
        }
        drop(parked);
        if !dropped.is_empty() {
            tracing::debug!(streams = dropped.len(), "dropped responses that were not read");
        }
        drop(dropped);
        if !self.is_full() {
            self.wake_waiting();
        }
    }

    fn is_full(&self) -> bool {
        self.bytes.load(Ordering::Acquire) >= self.bytes_max
    }

    fn wake_waiting(&self) {
        let waiting = std::mem::take(&mut *self.waiting.lock());
        waiting.into_iter().for_each(Waker::wake);
    }
}

impl Ticket {
    /// Takes what the connection gets next.
    pub(super) fn take(&self) -> Taken {
        let mut all = self.backlog.parked.lock();
        let Some(parked) = all.get_mut(&self.id) else { return Taken::Dropped };
        if parked.rest.is_empty() {
            let parked = all.remove(&self.id);
            drop(all);
            return parked.map_or(Taken::Dropped, |parked| Taken::Body(parked.body));
        }
        parked.taken_at = Instant::now();
        let piece = parked.rest.split_to(parked.rest.len().min(PIECE_BYTES));
        drop(all);
        Taken::Piece(Bytes::copy_from_slice(&piece))
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let parked = self.backlog.parked.lock().remove(&self.id);
        drop(parked);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let before = self.backlog.bytes.fetch_sub(self.bytes, Ordering::AcqRel);
        let half = self.backlog.bytes_max / 2;
        if before > half && before - self.bytes <= half {
            self.backlog.wake_waiting();
        }
    }
}
