//! Remembers when the local replicas synced and applied their latest entries, until a leader says
//! which of them belong to a trace. Entries themselves carry no context.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_proto::peer::TracedEntry;
use coracle_raft::observer::EntryWork;
use coracle_server_base::spans::SPANS_MAX;
use coracle_storage::ReplicaId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Ranges kept, about 2 MiB. The oldest gives way, and its entries then get no span.
const RANGES_MAX: usize = 16_384;
/// Ranges that a lookup compares. Several contain an index only after the log was truncated.
const CANDIDATES_MAX: usize = 16;

/// A replica, its work, and the last index of a range.
type RangeEnd = (u64, EntryWork, u64);

/// Records nothing until it is enabled.
#[derive(Default)]
pub(super) struct EntryTimes {
    is_enabled: AtomicBool,
    ranges: Mutex<Ranges>,
    /// Entries whose spans a leader has asked for, and when.
    wanted: Mutex<Vec<(Instant, TracedEntry)>>,
}

#[derive(Default)]
struct Ranges {
    /// The first index, start and duration of each range.
    times: BTreeMap<RangeEnd, (u64, Instant, Duration)>,
    /// The keys of `times`, oldest first.
    order: VecDeque<RangeEnd>,
}

impl EntryTimes {
    pub(super) fn enable(&self) {
        self.is_enabled.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    /// Records work that has just ended.
    pub(super) fn record(
        &self,
        replica: ReplicaId,
        work: EntryWork,
        indexes: RangeInclusive<u64>,
        began: Instant,
    ) {
        if !self.is_enabled() {
            return;
        }
        let (end, took) = ((replica.0, work, *indexes.end()), began.elapsed());
        let mut ranges = self.ranges.lock();
        if ranges.times.insert(end, (*indexes.start(), began, took)).is_none() {
            ranges.order.push_back(end);
        }
        if ranges.order.len() > RANGES_MAX
            && let Some(oldest) = ranges.order.pop_front()
        {
            ranges.times.remove(&oldest);
        }
    }

    /// Returns the start and duration of the latest such work on an index.
    pub(super) fn find(
        &self,
        replica: ReplicaId,
        work: EntryWork,
        index: u64,
    ) -> Option<(Instant, Duration)> {
        let ranges = self.ranges.lock();
        let later = ranges.times.range((replica.0, work, index)..=(replica.0, work, u64::MAX));
        let containing = later.take(CANDIDATES_MAX).filter(|(_, times)| times.0 <= index);
        containing.map(|(_, times)| (times.1, times.2)).max()
    }

    /// Adds a wanted entry. Returns false if too many wait.
    pub(super) fn want(&self, asked_at: Instant, entry: TracedEntry) -> bool {
        let mut wanted = self.wanted.lock();
        let fits = wanted.len() < SPANS_MAX;
        if fits && self.is_enabled() {
            wanted.push((asked_at, entry));
        }
        fits
    }

    pub(super) fn take_wanted(&self) -> Vec<(Instant, TracedEntry)> {
        std::mem::take(&mut *self.wanted.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_has_the_times_of_its_latest_range_until_that_gives_way() {
        let (times, first) = (EntryTimes::default(), Instant::now());
        let (replica, second) = (ReplicaId(7), first + Duration::from_secs(1));
        let began = |index| times.find(replica, EntryWork::Sync, index).map(|(began, _)| began);
        times.record(replica, EntryWork::Sync, 1..=2, first);
        times.enable();
        times.record(replica, EntryWork::Sync, 3..=5, first);
        times.record(replica, EntryWork::Sync, 5..=6, second);
        assert_eq!([2, 4, 5, 7].map(began), [None, Some(first), Some(second), None]);
        for index in 1..RANGES_MAX as u64 {
            times.record(replica, EntryWork::Apply, index..=index, first);
        }
        assert_eq!([4, 5].map(began), [None, Some(second)]);
    }
}
