//! Records the key ranges in which scans have skipped many deleted or expired keys, until the host
//! sweeps them. The record is in memory only: the next scan finds a forgotten range again.

use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use super::AppliedState;

/// Recorded ranges per replica. Further ones are ignored until there is room.
const RANGES_MAX: usize = 16;
/// Time after which a range is forgotten. With so long a history, periodic scans come soon enough.
const KEPT_FOR: Duration = Duration::from_secs(600);

/// A range with many dead keys.
#[derive(Debug)]
pub(super) struct DeadRange {
    keyspace: u32,
    /// Physical keys.
    range: Range<Vec<u8>>,
    /// GC threshold from which a sweep is worthwhile.
    due: u64,
    found_at: Instant,
}

impl AppliedState {
    /// Records a range of physical keys, many of which can be dropped at the GC threshold `due`. A
    /// range that touches a recorded one extends it, but does not postpone it.
    pub(crate) fn add_dead_range(&self, keyspace: u32, range: Range<Vec<u8>>, due: u64) {
        let mut ranges = self.0.dead_ranges.lock();
        let touches = |it: &DeadRange| {
            it.keyspace == keyspace && it.range.start <= range.end && range.start <= it.range.end
        };
        if let Some(at) = ranges.iter().position(touches) {
            let known = &mut ranges[at];
            let Range { start, end } = std::mem::take(&mut known.range);
            known.range = start.min(range.start)..end.max(range.end);
            known.due = known.due.min(due);
        } else if ranges.len() < RANGES_MAX {
            ranges.push(DeadRange { keyspace, range, due, found_at: Instant::now() });
        }
    }

    /// Returns whether a range may be due once the group clock has advanced to `now`.
    pub(crate) fn has_dead_ranges(&self, now: u64) -> bool {
        let mut ranges = self.0.dead_ranges.lock();
        ranges.retain(|it| it.found_at.elapsed() < KEPT_FOR);
        ranges.iter().any(|it| {
            let summary = self.0.summary.read();
            it.due <= summary.history.threshold(it.keyspace) + now.saturating_sub(summary.clock)
        })
    }

    /// Removes and returns the ranges whose dead keys have left the history.
    pub(crate) fn take_due_dead_ranges(&self) -> Vec<Range<Vec<u8>>> {
        let (history, mut ranges) = (self.history(), self.0.dead_ranges.lock());
        let due = ranges.extract_if(.., |it| it.due <= history.threshold(it.keyspace));
        due.map(|it| it.range).collect()
    }
}
