//! Shares an overloaded node among queues of operations.
//!
//! While the node is overloaded and several queues are busy, each queue may run the same number of
//! operations at a time: the cap. Further operations wait, in order, for one of their own queue to
//! end. Queues compete for no common slots, so a queue below the cap never waits, even if another
//! is greedy or stuck on an unavailable shard. The cap drops when a timer fires late, and grows
//! otherwise until it is lifted. Without a cap, operations are not counted.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_proto::limits::LIMITS_MAX;
use coracle_proto::reason::{Fault, Reason};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

/// Number of queues for keyspaces. Keyspaces whose ids differ by a multiple of it share one.
const KEYSPACE_QUEUES: usize = 256;

/// Interval of the timer that detects overload.
const TICK: Duration = Duration::from_millis(10);
/// Timer delay above which the node is overloaded.
const DELAY_OVERLOADED: Duration = Duration::from_millis(5);
/// Timer delay that an idle node can have, because timers are rounded up to milliseconds twice.
const DELAY_IDLE: Duration = Duration::from_millis(2);
/// Ticks between counts of the busy queues.
const TICKS_PER_COUNT: u32 = 10;
/// Time for which a queue is busy after an operation: long enough to cover a quiet caller's pauses.
const BUSY_FOR: Duration = Duration::from_secs(1);

/// The cap after a late tick. Fewer operations would share fewer syncs of the log: at 64, throughput
/// falls by a quarter, and a quiet caller's p99 by only a tenth.
const CAP_MIN: usize = 256;
/// Cap above which it is lifted. Reaching it from [`CAP_MIN`] takes 0.5 s of punctual ticks.
const CAP_MAX: usize = 4_096;
/// A punctual tick raises the cap by one part in this many.
const CAP_GROWTH_DIVISOR: usize = 16;

/// Maximum waiting operations of one queue: four full pipelines. Further ones get `OVERLOADED`.
const QUEUE_WAITING_MAX: usize = 4_096;
/// Maximum waiting operations of all queues, which bounds their memory. Further ones get
/// `OVERLOADED`; queues below the cap are unaffected.
const WAITING_MAX: usize = 4 * QUEUE_WAITING_MAX;
/// Retry delay sent with `OVERLOADED`: longer than most requests take, shorter than any timeout.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The queue of a limit or a keyspace.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct QueueId(usize);

impl QueueId {
    /// Returns the queue of a keyspace.
    pub(super) fn of_keyspace(id: u32) -> QueueId {
        QueueId(id as usize % KEYSPACE_QUEUES)
    }

    /// Returns the queue of the limit with this slot.
    pub(super) fn of_limit(slot: usize) -> QueueId {
        QueueId(KEYSPACE_QUEUES + slot % LIMITS_MAX)
    }
}

/// A node's queues.
pub(super) struct Scheduler {
    /// Whether `State::cap` is set, readable without the lock.
    capped: AtomicBool,
    /// For each queue, whether its use was recorded since the last count.
    recorded: Box<[AtomicBool]>,
    /// Notified when several queues may be busy.
    contended: Notify,
    state: Mutex<State>,
}

/// Invariants: operations wait only in a queue whose `running` has reached `cap`. `waiting` is the
/// sum over all queues.
#[derive(Default)]
struct State {
    cap: Option<usize>,
    /// The recorded time of use of each busy queue.
    busy: BTreeMap<QueueId, Instant>,
    /// The queues that have counted operations.
    queues: BTreeMap<QueueId, Queue>,
    waiting: usize,
    next_ticket: u64,
}

#[derive(Default)]
struct Queue {
    running: usize,
    /// The waiting operations by ticket, which is their order of arrival.
    waiting: BTreeMap<u64, oneshot::Sender<()>>,
}

impl Queue {
    fn has_room(&self, cap: Option<usize>) -> bool {
        cap.is_none_or(|cap| self.running < cap)
    }

    /// Starts the waiting operations that `cap` allows, and returns their number.
    fn start_waiting(&mut self, cap: Option<usize>) -> usize {
        let before = self.running;
        while self.has_room(cap)
            && let Some((_, waiter)) = self.waiting.pop_first()
        {
            self.running += 1;
            // If the waiter is being cancelled, its `Turn` ends the operation.
            let _ = waiter.send(());
        }
        self.running - before
    }
}

impl Scheduler {
    /// Creates a scheduler without a cap.
    pub(super) fn new() -> Arc<Scheduler> {
        Arc::new(Scheduler {
            capped: AtomicBool::new(false),
            recorded: (0..KEYSPACE_QUEUES + LIMITS_MAX).map(|_| AtomicBool::new(false)).collect(),
            contended: Notify::new(),
            state: Mutex::default(),
        })
    }

    /// Returns a turn unless the queue has reached the cap.
    pub(super) fn try_turn(self: &Arc<Self>, id: QueueId) -> Option<Turn> {
        if !self.recorded[id.0].load(Ordering::Relaxed) {
            self.record_use(id);
        }
        if !self.capped.load(Ordering::Relaxed) {
            return Some(Turn { counted: None });
        }
        self.start(&mut self.state.lock(), id)
    }

    /// Waits for a turn, for at most half of the time until `deadline`.
    pub(super) async fn turn(
        self: &Arc<Self>,
        id: QueueId,
        deadline: Instant,
    ) -> Result<Turn, Fault> {
        self.record_use(id);
        let (turn, started) = {
            let mut state = self.state.lock();
            if let Some(turn) = self.start(&mut state, id) {
                return Ok(turn);
            }
            self.enqueue(&mut state, id)?
        };
        let wait_max = deadline.saturating_duration_since(Instant::now()) / 2;
        match tokio::time::timeout(wait_max, started).await {
            Ok(_) => Ok(turn),
            Err(_) => Err(overloaded("the operation waited for half of its timeout")),
        }
    }

    /// Adjusts the cap whenever several queues are busy. Never returns; dropping it lifts the cap.
    pub(super) async fn watch_load(&self) {
        let _lift = LiftCap(self);
        loop {
            if self.count_busy() < 2 {
                self.set_cap(None);
                self.contended.notified().await;
                continue;
            }
            for _ in 0..TICKS_PER_COUNT {
                let due = Instant::now() + TICK;
                tokio::time::sleep_until(due).await;
                let delay = Instant::now().saturating_duration_since(due);
                let cap = self.state.lock().cap;
                self.set_cap(next_cap(cap, delay));
            }
        }
    }

    fn start(self: &Arc<Self>, state: &mut State, id: QueueId) -> Option<Turn> {
        let queue = state.queues.entry(id).or_default();
        if !queue.has_room(state.cap) {
            return None;
        }
        queue.running += 1;
        Some(self.counted_turn(id, None))
    }

    /// Adds a waiting operation. Its turn may be used once the receiver completes.
    fn enqueue(
        self: &Arc<Self>,
        state: &mut State,
        id: QueueId,
    ) -> Result<(Turn, oneshot::Receiver<()>), Fault> {
        let queue = state.queues.entry(id).or_default();
        if queue.waiting.len() >= QUEUE_WAITING_MAX || state.waiting >= WAITING_MAX {
            return Err(overloaded("too many operations are waiting"));
        }
        let (ticket, (sender, receiver)) = (state.next_ticket, oneshot::channel());
        queue.waiting.insert(ticket, sender);
        state.next_ticket += 1;
        state.waiting += 1;
        Ok((self.counted_turn(id, Some(ticket)), receiver))
    }

    fn counted_turn(self: &Arc<Self>, queue: QueueId, ticket: Option<u64>) -> Turn {
        Turn { counted: Some(Counted { scheduler: self.clone(), queue, ticket, operations: 1 }) }
    }

    #[cold]
    fn record_use(&self, id: QueueId) {
        let now = Instant::now();
        let mut state = self.state.lock();
        self.recorded[id.0].store(true, Ordering::Relaxed);
        state.busy.insert(id, now);
        if state.busy.len() >= 2 {
            self.contended.notify_one();
        }
    }

    /// Returns the number of busy queues, and makes each record its next use. While nothing counts,
    /// a queue in constant use has an old time: it drops out here, and its next use brings it back.
    fn count_busy(&self) -> usize {
        let now = Instant::now();
        let mut state = self.state.lock();
        state.busy.retain(|id, used| {
            self.recorded[id.0].store(false, Ordering::Relaxed);
            now.saturating_duration_since(*used) < BUSY_FOR
        });
        state.busy.len()
    }

    fn set_cap(&self, cap: Option<usize>) {
        let mut state = self.state.lock();
        if state.cap == cap {
            return;
        }
        state.cap = cap;
        self.capped.store(cap.is_some(), Ordering::Relaxed);
        let started: usize = state.queues.values_mut().map(|queue| queue.start_waiting(cap)).sum();
        state.waiting -= started;
    }
}

/// Returns the cap after a tick that was `delay` late.
fn next_cap(cap: Option<usize>, delay: Duration) -> Option<usize> {
    if delay > DELAY_OVERLOADED {
        return Some(CAP_MIN);
    }
    let cap = cap?;
    // Close to overload the cap grows slowly, so that few ticks, and few operations, are late.
    let growth = if delay <= DELAY_IDLE { cap / CAP_GROWTH_DIVISOR } else { 1 };
    Some(cap + growth).filter(|cap| *cap <= CAP_MAX)
}

fn overloaded(cause: &str) -> Fault {
    let message = format!(
        "this node is overloaded, the caller's limit or keyspace uses its whole share of it, and \
         {cause}: send fewer operations at a time, or add nodes"
    );
    Fault::new(Reason::Overloaded, message).with_retry_after(RETRY_AFTER)
}

/// Guard that lifts the cap when nothing adjusts it any more.
struct LiftCap<'a>(&'a Scheduler);

impl Drop for LiftCap<'_> {
    fn drop(&mut self) {
        self.0.set_cap(None);
    }
}

/// Permission to run an operation, held until the operation ends.
#[must_use = "the turn ends when it is dropped"]
pub struct Turn {
    counted: Option<Counted>,
}

impl Turn {
    /// Sets how many operations run under this turn, at least one. Never waits; the queue's later
    /// operations wait instead.
    pub fn set_operations(&mut self, operations: usize) {
        let Some(counted) = &mut self.counted else { return };
        let state = &mut *counted.scheduler.state.lock();
        let queue = state.queues.entry(counted.queue).or_default();
        queue.running += operations;
        queue.running -= std::mem::replace(&mut counted.operations, operations);
        state.waiting -= queue.start_waiting(state.cap);
    }
}

/// An entry in a queue: waiting while the queue has its ticket, otherwise running.
struct Counted {
    scheduler: Arc<Scheduler>,
    queue: QueueId,
    ticket: Option<u64>,
    operations: usize,
}

impl Drop for Counted {
    fn drop(&mut self) {
        let state = &mut *self.scheduler.state.lock();
        let queue = state.queues.get_mut(&self.queue).expect("a queue outlives its operations");
        if self.ticket.is_some_and(|ticket| queue.waiting.remove(&ticket).is_some()) {
            state.waiting -= 1;
            return;
        }
        queue.running -= self.operations;
        state.waiting -= queue.start_waiting(state.cap);
        if queue.running == 0 {
            state.queues.remove(&self.queue);
        }
    }
}
