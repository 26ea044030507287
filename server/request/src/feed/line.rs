//! Orders the watches of a lock's waiters, so that a release wakes one. Pure: time is an input.
//!
//! Only speed and order depend on a line: its waiters take the lock with a conditional write, and
//! read the key now and then in any case. Clients open such watches on the key's leader, so a lock
//! has one line unless that leader has changed.
//!
//! Waiters queue here because a node sees at once when a stream ends. A key for each waiter would
//! need wider grants, and two more writes for each turn.

use std::collections::BTreeSet;

use coracle_proto::feed::LINE_PATIENCE;
use tokio::time::Instant;

/// The watches of one selection with `in_line`, by ids that rise with their arrival. A watch that
/// was passed is no longer in the line, and gets all changes.
///
/// Invariant: `queued` is empty unless there is a `first`.
pub(super) struct Line<Id> {
    first: Option<Id>,
    /// When to pass `first`, whose last change was a deletion.
    pass_at: Option<Instant>,
    /// The watches that get no changes.
    queued: BTreeSet<Id>,
}

impl<Id: Copy + Ord> Line<Id> {
    pub(super) fn new() -> Line<Id> {
        Line { first: None, pass_at: None, queued: BTreeSet::new() }
    }

    /// Adds a watch. Returns whether it is queued.
    pub(super) fn join(&mut self, id: Id) -> bool {
        *self.first.get_or_insert(id) != id && self.queued.insert(id)
    }

    /// Removes a watch. Returns the one that takes its place as the first.
    pub(super) fn leave(&mut self, id: Id) -> Option<Id> {
        self.queued.remove(&id);
        if self.first == Some(id) { self.move_up() } else { None }
    }

    /// Records the last change that a watch was sent.
    pub(super) fn record(&mut self, id: Id, is_deletion: bool, now: Instant) {
        if self.first == Some(id) {
            self.pass_at = is_deletion.then_some(now + LINE_PATIENCE);
        }
    }

    /// Passes a first watch whose reader leaves the lock free. Returns the new first.
    pub(super) fn tick(&mut self, now: Instant) -> Option<Id> {
        if self.pass_at.is_some_and(|at| at <= now) { self.move_up() } else { None }
    }

    fn move_up(&mut self) -> Option<Id> {
        (self.first, self.pass_at) = (self.queued.pop_first(), None);
        self.first
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_is_passed_only_if_it_leaves_the_lock_free() {
        let (mut line, now) = (Line::new(), Instant::now());
        assert_eq!([1, 2, 3, 4].map(|id| line.join(id)), [false, true, true, true]);
        assert_eq!(line.leave(2), None);
        line.record(1, true, now);
        assert_eq!(line.tick(now + LINE_PATIENCE / 2), None);
        // A newcomer was faster.
        line.record(1, false, now);
        assert_eq!(line.tick(now + LINE_PATIENCE), None);
        line.record(1, true, now);
        assert_eq!(line.tick(now + LINE_PATIENCE), Some(3));
        line.record(1, true, now);
        assert_eq!(line.tick(now + LINE_PATIENCE), None, "one that was passed does not count");
        assert_eq!([1, 3, 4].map(|id| line.leave(id)), [None, Some(4), None]);
        assert!(!line.join(5));
    }
}
