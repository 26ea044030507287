//! Queues writes and commands for a group's next entry, and defines their replies.
//!
//! Bounds the queue and the size of an entry. The proposer task decides when to propose.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::loads::Load;
use super::window::{OVERDUE, Window};
use crate::apply::Reply;
use crate::command::{Action, Command, Write};
use crate::error::GroupError;
use crate::types::Replies;

/// Queued write bytes per group, which may take all writes of a cluster. Further writes fail with
/// `Overloaded` and are not applied.
pub(super) const QUEUE_BYTES_MAX: usize = 48 << 20;
/// Bytes charged for an item that is not a write.
pub(super) const ITEM_BYTES: usize = 64;
/// Bytes per entry; equals the size of one append message.
const ENTRY_BYTES_MAX: usize = 1 << 20;
/// Writes per entry; bounds the time to apply it.
pub(super) const ENTRY_WRITES_MAX: usize = 1_024;
/// Old values that an entry may read and parse for indexes; only apply knows their sizes. They do
/// not count as bytes, which would fill the queue and the window with writes that are small.
const ENTRY_OLD_VALUES_MAX: usize = 256;
/// Time to its deadline below which a write waits for no batch interval: five of the longest.
const URGENT_WITHIN: Duration = Duration::from_millis(100);

pub(super) type WriteSender = oneshot::Sender<Result<Written, GroupError>>;
pub(super) type WriteReceiver = oneshot::Receiver<Result<Written, GroupError>>;

/// An applied write and its latency breakdown.
#[derive(Debug, Clone)]
pub struct Written {
    /// The write's reply.
    pub reply: Reply,
    /// Time spent in the queue.
    pub queued: Duration,
    /// Time from proposal to local apply.
    pub replicated: Duration,
}

/// The version to fix for reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FixTarget {
    /// Exactly this version.
    At(u64),
    /// The newest version: at least the leader's clock and every write's version.
    Newest,
    /// The lowest version at or above this one that covers all acknowledged writes and revives no
    /// key that a read saw as expired.
    From(u64),
}

/// The proposer's reply to a request to fix a version.
pub(crate) struct FixReply {
    pub(crate) version: u64,
    /// An applied index that covers all writes up to the version; `None` while timestamped entries
    /// may still be in flight.
    pub(crate) covering_index: Option<u64>,
}

pub(super) struct PendingWrite {
    pub(super) request: Write,
    /// [`Action::Write`] unless it is a step.
    pub(super) action: Action,
    pub(super) bytes: usize,
    /// The old values that its apply may read for indexes.
    pub(super) old_values: usize,
    pub(super) load: Load,
    pub(super) deadline: Instant,
    pub(super) queued: Instant,
    pub(super) sender: WriteSender,
}

pub(super) enum QueueItem {
    Write(PendingWrite),
    /// An internal command, with a version that its timestamp must exceed (0 for none).
    Internal(Command, u64, oneshot::Sender<Result<Replies, GroupError>>),
}

impl QueueItem {
    /// Returns whether the item must not wait for the node's batch interval.
    pub(super) fn is_urgent(&self) -> bool {
        match self {
            QueueItem::Write(write) => write.deadline.duration_since(write.queued) < URGENT_WITHIN,
            QueueItem::Internal(..) => true,
        }
    }
}

/// A request to fix a version, which later timestamps will exceed.
pub(super) struct FixRequest {
    pub(super) target: FixTarget,
    pub(super) sender: oneshot::Sender<Result<FixReply, GroupError>>,
}

impl FixRequest {
    /// Returns the lowest acceptable version.
    pub(super) fn min_version(&self) -> u64 {
        match self.target {
            FixTarget::At(version) | FixTarget::From(version) => version,
            FixTarget::Newest => 0,
        }
    }
}

#[derive(Default)]
pub(super) struct Queue {
    pub(super) items: VecDeque<QueueItem>,
    /// Queued separately, because most need no entry and should not wait for one.
    pub(super) fix_requests: Vec<FixRequest>,
    pub(super) bytes: usize,
    /// The sum of [`PendingWrite::old_values`].
    old_values: usize,
    pub(super) closed: bool,
    /// Number of writes that ends the batching delay; 0 if there is no delay.
    pub(super) batch_target: usize,
    pub(super) window: Window,
}

impl Queue {
    /// Returns whether a new write would be proposed in time.
    pub(super) fn admits(&self, now: Instant) -> bool {
        let is_overdue = |item: &QueueItem| match item {
            QueueItem::Write(oldest) => now >= oldest.queued + OVERDUE,
            QueueItem::Internal(..) => false,
        };
        self.window.admits(self.bytes, now) && !self.items.front().is_some_and(is_overdue)
    }

    /// Adds an item and returns whether to wake the task: for the first or an urgent item, and when
    /// the batch is full. Otherwise the task is already due to run, at the latest when an entry
    /// completes.
    pub(super) fn add(&mut self, item: QueueItem) -> bool {
        let is_urgent = item.is_urgent();
        if let QueueItem::Write(pending) = &item {
            self.old_values += pending.old_values;
        }
        self.items.push_back(item);
        self.items.len() == 1 || is_urgent || self.is_batch_full()
    }

    /// Returns whether queued writes are in a batching delay.
    pub(super) fn is_batching(&self) -> bool {
        self.batch_target > 0 && !self.items.is_empty()
    }

    pub(super) fn is_batch_full(&self) -> bool {
        // Internal commands are not batched.
        let is_internal = matches!(self.items.front(), Some(QueueItem::Internal(..)));
        let is_full = self.items.len() >= self.batch_target
            || self.bytes >= ENTRY_BYTES_MAX
            || self.old_values >= ENTRY_OLD_VALUES_MAX;
        self.batch_target > 0 && (is_full || is_internal)
    }

    /// Removes expired writes and abandoned internal commands from the front, so they are never
    /// proposed. Stops at the first unexpired write.
    pub(super) fn expire(&mut self, now: Instant) {
        let mut internal = Vec::new();
        let can_pop = |item: &mut QueueItem| match item {
            QueueItem::Write(pending) => pending.deadline <= now,
            QueueItem::Internal(..) => true,
        };
        while let Some(item) = self.items.pop_front_if(can_pop) {
            match item {
                QueueItem::Write(pending) => {
                    self.bytes -= pending.bytes;
                    self.old_values -= pending.old_values;
                    // The caller may have timed out.
                    let _ = pending.sender.send(Err(GroupError::Expired));
                }
                QueueItem::Internal(.., ref sender) if sender.is_closed() => {
                    self.bytes -= ITEM_BYTES
                }
                // Keep it, but continue: later writes may have expired.
                QueueItem::Internal(..) => internal.push(item),
            }
        }
        internal.into_iter().rev().for_each(|item| self.items.push_front(item));
    }

    /// Dequeues the writes that fit one entry, or a single internal command.
    pub(super) fn take(&mut self) -> Vec<QueueItem> {
        self.take_within(usize::MAX, None)
    }

    /// Like [`Queue::take`], but leaves the writes that the window has no room for, and those from
    /// the first that waits for its load.
    pub(super) fn take_for_window(&mut self, now: Instant) -> Vec<QueueItem> {
        self.take_within(self.window.room(now), Some(now))
    }

    /// Returns the time until which the first write waits for its load, if it does.
    pub(super) fn loading_until(&self, now: Instant) -> Option<Instant> {
        match self.items.front()? {
            QueueItem::Write(pending) => pending.load.delays_until(pending.queued, now),
            QueueItem::Internal(..) => None,
        }
    }

    /// Without a time, it ignores loads.
    fn take_within(&mut self, room: usize, now: Option<Instant>) -> Vec<QueueItem> {
        let mut taken = Vec::with_capacity(self.items.len().min(ENTRY_WRITES_MAX));
        let (mut bytes, mut old_values) = (0, 0);
        while let Some(item) = self.items.front() {
            let (size, reads) = match item {
                QueueItem::Write(pending) => (pending.bytes, pending.old_values),
                // The caller gave up with an unknown outcome and may have issued another command
                // since.
                QueueItem::Internal(.., sender) if sender.is_closed() => {
                    self.bytes -= ITEM_BYTES;
                    self.items.pop_front();
                    continue;
                }
                QueueItem::Internal(..) => {
                    if taken.is_empty() {
                        self.bytes -= ITEM_BYTES;
                        taken.extend(self.items.pop_front());
                    }
                    break;
                }
            };
            let full = bytes + size > ENTRY_BYTES_MAX.min(room)
                || old_values + reads > ENTRY_OLD_VALUES_MAX
                || taken.len() == ENTRY_WRITES_MAX;
            let is_loading = now.is_some_and(|now| self.loading_until(now).is_some());
            if room == 0 || is_loading || (full && !taken.is_empty()) {
                break;
            }
            bytes += size;
            self.bytes -= size;
            old_values += reads;
            self.old_values -= reads;
            taken.extend(self.items.pop_front());
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::loads::LOAD_WAIT_MAX;
    use super::*;
    use crate::command::RequestId;

    fn write(queue: &mut Queue) -> bool {
        write_within(queue, Duration::ZERO)
    }

    fn write_within(queue: &mut Queue, timeout: Duration) -> bool {
        write_reading(queue, timeout, 0)
    }

    fn write_reading(queue: &mut Queue, timeout: Duration, old_values: usize) -> bool {
        let id = RequestId { client: 1, sequence: 1, created_ms: 1, lowest_unanswered: 0 };
        let request = Write { id, keyspace: 0, position: 0, epoch: 0, operations: Vec::new() };
        let (bytes, now, sender) = (ITEM_BYTES, Instant::now(), oneshot::channel().0);
        queue.bytes += bytes;
        queue.add(QueueItem::Write(PendingWrite {
            request,
            action: Action::Write,
            bytes,
            old_values,
            load: Load::default(),
            deadline: now + timeout,
            queued: now,
            sender,
        }))
    }

    /// Queues an internal command, which stays valid while the returned receiver lives.
    fn internal(queue: &mut Queue) -> (bool, oneshot::Receiver<Result<Replies, GroupError>>) {
        let (sender, caller) = oneshot::channel();
        queue.bytes += ITEM_BYTES;
        (queue.add(QueueItem::Internal(Command::RaiseCeiling, 0, sender)), caller)
    }

    #[test]
    fn first_item_and_full_batch_wake_the_task() {
        let mut queue = Queue { batch_target: 3, ..Queue::default() };
        assert_eq!([0; 3].map(|_| write_within(&mut queue, URGENT_WITHIN)), [true, false, true]);
        assert!(queue.is_batch_full());
        assert_eq!((queue.take().len(), queue.bytes), (3, 0));

        // An internal command at the front is not batched.
        let (wakes, _caller) = internal(&mut queue);
        assert!(wakes && queue.is_batch_full());
        assert!(write(&mut queue));
        assert_eq!((queue.take().len(), queue.take().len(), queue.bytes), (1, 1, 0));
    }

    #[test]
    fn old_values_for_indexes_bound_an_entry() {
        let mut queue = Queue { batch_target: ENTRY_WRITES_MAX, ..Queue::default() };
        for old_values in [1_000, 1_000].into_iter().chain([1; ENTRY_OLD_VALUES_MAX + 1]) {
            write_reading(&mut queue, URGENT_WITHIN, old_values);
        }
        let entries = [0; 4].map(|_| (queue.is_batch_full(), queue.take().len()));
        assert_eq!(entries, [(true, 1), (true, 1), (true, ENTRY_OLD_VALUES_MAX), (false, 1)]);
        assert_eq!(queue.old_values, 0);
    }

    #[test]
    fn loading_write_delays_those_behind_it_for_a_limited_time() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        let mut add = |load: Load| {
            write_within(&mut queue, URGENT_WITHIN);
            let Some(QueueItem::Write(pending)) = queue.items.back_mut() else { unreachable!() };
            (pending.load, pending.queued) = (load, now);
        };
        let [ending, hanging] = [(); 2].map(Arc::new);
        for running in [&ending, &hanging] {
            add(Load::default());
            add(Load(Arc::downgrade(running)));
        }
        assert_eq!([0; 2].map(|_| queue.take_for_window(now).len()), [1, 0]);
        drop(ending);
        assert_eq!(queue.take_for_window(now).len(), 2);
        let limit = queue.loading_until(now).expect("the last write waits");
        assert_eq!(limit, now + LOAD_WAIT_MAX);
        assert_eq!((queue.take_for_window(limit).len(), queue.bytes), (1, 0));
    }

    #[test]
    fn expired_and_abandoned_items_leave_the_front() {
        let (mut queue, before) = (Queue::default(), Instant::now());
        write(&mut queue);
        let (_, caller) = internal(&mut queue);
        write(&mut queue);
        let (_, gave_up) = internal(&mut queue);
        drop(gave_up);
        write(&mut queue);
        queue.expire(before - std::time::Duration::from_secs(1));
        assert_eq!((queue.items.len(), queue.bytes), (5, 5 * ITEM_BYTES));
        queue.expire(Instant::now());
        assert_eq!((queue.items.len(), queue.bytes), (1, ITEM_BYTES), "one caller still waits");
        drop(caller);
        queue.expire(Instant::now());
        assert_eq!((queue.items.len(), queue.bytes), (0, 0));
    }

    #[test]
    fn abandoned_command_is_not_proposed() {
        let mut queue = Queue::default();
        write(&mut queue);
        for _ in 0..3 {
            drop(internal(&mut queue));
        }
        write(&mut queue);
        assert_eq!((queue.take().len(), queue.items.len(), queue.bytes), (2, 0, 0));
    }
}
