//! Queues writes and commands for a group's next entry.
//!
//! Bounds the queue and the size of an entry. The proposer task decides when to propose.

use std::collections::VecDeque;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{Answer, Stood, Wanted};
use crate::command::{Command, Request};
use crate::error::GroupError;
use crate::types::Replies;

/// Queued write bytes per group, worth several seconds of disk time. Further writes fail with
/// `Overloaded` and are not applied.
pub(super) const QUEUE_BYTES_MAX: usize = 16 << 20;
/// Bytes charged for an item that is not a write.
pub(super) const SMALL: usize = 64;
/// Bytes per entry; equals the size of one append message.
const ENTRY_BYTES_MAX: usize = 1 << 20;
/// Writes per entry; bounds the time to apply it.
pub(super) const ENTRY_REQUESTS_MAX: usize = 1_024;

pub(super) struct Waiting {
    pub(super) request: Request,
    pub(super) bytes: usize,
    pub(super) deadline: Instant,
    pub(super) queued: Instant,
    pub(super) answer: Answer,
}

pub(super) enum Item {
    Write(Waiting),
    /// An internal command, with a version that its timestamp must exceed (0 for none).
    Own(Command, u64, oneshot::Sender<Result<Replies, GroupError>>),
}

/// A request to fix a version, which later timestamps will exceed.
pub(super) struct Fix {
    pub(super) wanted: Wanted,
    pub(super) answer: oneshot::Sender<Result<Stood, GroupError>>,
}

impl Fix {
    /// Returns the lowest acceptable version.
    pub(super) fn at_least(&self) -> u64 {
        match self.wanted {
            Wanted::At(version) | Wanted::From(version) => version,
            Wanted::Newest => 0,
        }
    }
}

#[derive(Default)]
pub(super) struct Queue {
    pub(super) items: VecDeque<Item>,
    /// Queued separately, because most need no entry and should not wait for one.
    pub(super) fixes: Vec<Fix>,
    pub(super) bytes: usize,
    pub(super) closed: bool,
    /// Number of writes that ends the batching delay; 0 if there is no delay.
    pub(super) enough: usize,
}

impl Queue {
    /// Adds an item and returns whether to wake the task: for the first item, and when the batch is
    /// full. Otherwise the task is already due to run, at the latest when an entry completes.
    pub(super) fn add(&mut self, item: Item) -> bool {
        self.items.push_back(item);
        self.items.len() == 1 || self.is_enough()
    }

    /// Returns whether queued writes are in a batching delay.
    pub(super) fn fills_up(&self) -> bool {
        self.enough > 0 && !self.items.is_empty()
    }

    pub(super) fn is_enough(&self) -> bool {
        // Internal commands are not batched.
        let stands_alone = matches!(self.items.front(), Some(Item::Own(..)));
        let is_full = self.items.len() >= self.enough || self.bytes >= ENTRY_BYTES_MAX;
        self.enough > 0 && (is_full || stands_alone)
    }

    /// Removes expired writes and abandoned internal commands from the front, so they are never
    /// proposed. Stops at the first unexpired write.
    pub(super) fn expire(&mut self, now: Instant) {
        let mut own = Vec::new();
        let passes = |item: &mut Item| match item {
            Item::Write(waiting) => waiting.deadline <= now,
            Item::Own(..) => true,
        };
        while let Some(item) = self.items.pop_front_if(passes) {
            match item {
                Item::Write(waiting) => {
                    self.bytes -= waiting.bytes;
                    // The caller may have timed out.
                    let _ = waiting.answer.send(Err(GroupError::Expired));
                }
                Item::Own(.., ref answer) if answer.is_closed() => self.bytes -= SMALL,
                // Keep it, but continue: later writes may have expired.
                Item::Own(..) => own.push(item),
            }
        }
        own.into_iter().rev().for_each(|item| self.items.push_front(item));
    }

    /// Dequeues the writes that fit one entry, or a single internal command.
    pub(super) fn take(&mut self) -> Vec<Item> {
        let (mut taken, mut bytes) = (Vec::new(), 0);
        while let Some(item) = self.items.front() {
            let size = match item {
                Item::Write(waiting) => waiting.bytes,
                // The caller gave up with an unknown outcome and may have issued another command
                // since.
                Item::Own(.., answer) if answer.is_closed() => {
                    self.bytes -= SMALL;
                    self.items.pop_front();
                    continue;
                }
                Item::Own(..) => {
                    if taken.is_empty() {
                        self.bytes -= SMALL;
                        taken.extend(self.items.pop_front());
                    }
                    break;
                }
            };
            let full = bytes + size > ENTRY_BYTES_MAX || taken.len() == ENTRY_REQUESTS_MAX;
            if full && !taken.is_empty() {
                break;
            }
            bytes += size;
            self.bytes -= size;
            taken.extend(self.items.pop_front());
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::RequestId;

    fn write(queue: &mut Queue) -> bool {
        let id = RequestId { client: 1, sequence: 1, birth_ms: 1, lowest_unanswered: 0 };
        let request = Request { id, keyspace: 0, position: 0, epoch: 0, operations: Vec::new() };
        let (bytes, now, answer) = (SMALL, Instant::now(), oneshot::channel().0);
        queue.bytes += bytes;
        queue.add(Item::Write(Waiting { request, bytes, deadline: now, queued: now, answer }))
    }

    /// Queues an internal command, which stays valid while the returned receiver lives.
    fn own(queue: &mut Queue) -> (bool, oneshot::Receiver<Result<Replies, GroupError>>) {
        let (answer, caller) = oneshot::channel();
        queue.bytes += SMALL;
        (queue.add(Item::Own(Command::Advance, 0, answer)), caller)
    }

    #[test]
    fn the_task_is_woken_by_the_first_and_by_the_last_that_it_waits_for() {
        let mut queue = Queue { enough: 3, ..Queue::default() };
        assert_eq!([0; 3].map(|_| write(&mut queue)), [true, false, true]);
        assert!(queue.is_enough());
        assert_eq!((queue.take().len(), queue.bytes), (3, 0));

        // An internal command at the front is not batched.
        let (wakes, _caller) = own(&mut queue);
        assert!(wakes && queue.is_enough());
        assert!(write(&mut queue));
        assert_eq!((queue.take().len(), queue.take().len(), queue.bytes), (1, 1, 0));
    }

    #[test]
    fn what_nobody_waits_for_any_more_leaves_the_front() {
        let (mut queue, before) = (Queue::default(), Instant::now());
        write(&mut queue);
        let (_, caller) = own(&mut queue);
        write(&mut queue);
        let (_, gave_up) = own(&mut queue);
        drop(gave_up);
        write(&mut queue);
        queue.expire(before - std::time::Duration::from_secs(1));
        assert_eq!((queue.items.len(), queue.bytes), (5, 5 * SMALL));
        queue.expire(Instant::now());
        assert_eq!((queue.items.len(), queue.bytes), (1, SMALL), "one caller still waits");
        drop(caller);
        queue.expire(Instant::now());
        assert_eq!((queue.items.len(), queue.bytes), (0, 0));
    }

    #[test]
    fn what_its_caller_gave_up_is_not_proposed_later() {
        let mut queue = Queue::default();
        write(&mut queue);
        for _ in 0..3 {
            drop(own(&mut queue));
        }
        write(&mut queue);
        assert_eq!((queue.take().len(), queue.items.len(), queue.bytes), (2, 0, 0));
    }
}
