//! Notices that a replica has committed entries, but applies none of them.
//!
//! The host's checks supply the time, so a pause of the whole process does not count.

use std::time::Duration;

use super::AppliedState;

/// A wait for the entry after `applied`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stall {
    applied: u64,
    lasted: Duration,
}

impl AppliedState {
    /// Records a check that comes `elapsed` after the previous one. A split or merge is no stall:
    /// every replica has the same work to do.
    pub(crate) fn check_progress(&self, committed: u64, elapsed: Duration) {
        let applied = self.applied().index;
        let mut stall = self.0.stall.lock();
        let lasted = match *stall {
            Some(stall) if stall.applied == applied => stall.lasted + elapsed,
            _ => Duration::ZERO,
        };
        *stall = (applied < committed && !self.is_busy()).then_some(Stall { applied, lasted });
    }

    /// Returns how long committed entries have waited while none was applied.
    pub(crate) fn stalled_for(&self) -> Duration {
        let stall = *self.0.stall.lock();
        let current = stall.filter(|stall| stall.applied == self.applied().index);
        current.map_or(Duration::ZERO, |stall| stall.lasted)
    }
}
