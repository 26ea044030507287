//! Measures replication lag in entries and time, and detects members that are not catching up.
//!
//! The leader samples when its log reached each index. Callers supply the members' matched indexes.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

/// Samples per leader. Beyond it every second sample of the older half is dropped, so old history
/// loses only precision. At ten samples a second the newest 25 s are exact.
const SAMPLES_MAX: usize = 512;

/// Lag below which a member counts as busy, not as a straggler.
const STRAGGLER_LAG: Duration = Duration::from_secs(10);
/// Time in which a straggler must reduce its lag by one part in `GAIN_DIVISOR`. Otherwise it gets a
/// snapshot once the log is far over budget.
const CATCH_UP_WINDOW: Duration = Duration::from_secs(30);
const GAIN_DIVISOR: u64 = 16;

/// A member's replication lag.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Lag {
    /// Entries in the leader's log that the member has not acknowledged.
    pub entries: u64,
    /// Age of the oldest such entry, at sample precision; zero if the member has everything up to
    /// the last sample.
    pub age: Duration,
}

/// Time without progress after which a member counts as caught up or offline. Longer than a slow
/// disk takes for one message.
const ACTIVE_WINDOW: Duration = Duration::from_secs(5);

/// The times at which a leader's log reached each index. Empty on non-leaders.
#[derive(Debug, Default)]
pub(crate) struct LogGrowth {
    term: u64,
    /// Ascending in both time and index.
    samples: VecDeque<(Instant, u64)>,
    /// Each member's matched index and when it last changed.
    matched: BTreeMap<u64, (u64, Instant)>,
}

impl LogGrowth {
    /// Records the leader's last log index in `term`.
    pub(crate) fn sample(&mut self, now: Instant, term: u64, last_index: u64) {
        if self.term != term {
            self.clear();
            self.term = term;
        }
        if self.samples.back().is_some_and(|(_, index)| *index >= last_index) {
            return;
        }
        if self.samples.len() == SAMPLES_MAX {
            let mut count = 0;
            self.samples.retain(|_| {
                count += 1;
                count > SAMPLES_MAX / 2 || count % 2 == 1
            });
        }
        self.samples.push_back((now, last_index));
    }

    /// Clears the samples after losing leadership.
    pub(crate) fn clear(&mut self) {
        self.samples.clear();
        self.matched.clear();
    }

    /// Records the members' matched indexes.
    pub(crate) fn record_matched(
        &mut self,
        now: Instant,
        members: impl Iterator<Item = (u64, u64)>,
    ) {
        for (member, index) in members {
            let matched = self.matched.entry(member).or_insert((index, now));
            if matched.0 != index {
                *matched = (index, now);
            }
        }
    }

    /// Returns the lowest matched index of the members that are receiving entries, excluding
    /// `without` and members below `purged`.
    pub(crate) fn min_active_match(
        &self,
        now: Instant,
        purged: u64,
        without: &[u64],
    ) -> Option<u64> {
        let others = self.matched.iter().filter(|(member, _)| !without.contains(member));
        let active = others.filter(|(_, (_, since))| now.duration_since(*since) < ACTIVE_WINDOW);
        active.map(|(_, (index, _))| *index).filter(|index| *index >= purged).min()
    }

    /// Returns the lag of a member at `matched`.
    pub(crate) fn lag(&self, now: Instant, last_index: u64, matched: Option<u64>) -> Lag {
        // The first entry has index 0.
        let (acked, total) = (matched.map_or(0, |index| index + 1), last_index + 1);
        let entries = total.saturating_sub(acked);
        let missing = self.samples.partition_point(|(_, index)| *index < acked);
        let since = self.samples.get(missing).filter(|_| entries > 0);
        Lag { entries, age: since.map_or(Duration::ZERO, |(at, _)| now.duration_since(*at)) }
    }
}

/// Lagging members that keep a leader's log far over budget.
#[derive(Debug, Default)]
pub(crate) struct Stragglers(BTreeMap<u64, Straggler>);

#[derive(Debug, Clone, Copy)]
struct Straggler {
    /// The member's lag in entries when it last made enough progress, and that time.
    lag_entries: u64,
    since: Instant,
}

impl Stragglers {
    /// Returns the members that should get a snapshot instead of the log: all stragglers if
    /// `urgent` is set, otherwise those not catching up.
    pub(crate) fn select(
        &mut self,
        now: Instant,
        lags: &BTreeMap<u64, Lag>,
        urgent: bool,
    ) -> Vec<u64> {
        self.0.retain(|member, _| lags.get(member).is_some_and(|lag| lag.age >= STRAGGLER_LAG));
        let lagging = lags.iter().filter(|(_, lag)| lag.age >= STRAGGLER_LAG);
        let abandoned = lagging.filter(|(member, lag)| {
            let current = Straggler { lag_entries: lag.entries, since: now };
            let tracked = self.0.entry(**member).or_insert(current);
            let gain = (tracked.lag_entries / GAIN_DIVISOR).max(1);
            if lag.entries.saturating_add(gain) <= tracked.lag_entries {
                *tracked = current;
            }
            urgent || now.duration_since(tracked.since) >= CATCH_UP_WINDOW
        });
        abandoned.map(|(member, _)| *member).collect()
    }

    /// Resets tracking once the log is short enough.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(start: Instant, ms: u64) -> Instant {
        start + Duration::from_millis(ms)
    }

    #[test]
    fn lag_is_the_age_of_the_first_missing_entry() {
        let (mut growth, start) = (LogGrowth::default(), Instant::now());
        for (ms, last) in [(0, 10), (100, 10), (200, 15), (300, 20)] {
            growth.sample(at(start, ms), 3, last);
        }
        let now = at(start, 1_000);
        let lag = |matched| {
            let lag = growth.lag(now, 20, matched);
            (lag.entries, lag.age.as_millis())
        };
        assert_eq!(lag(Some(20)), (0, 0));
        assert_eq!(lag(Some(19)), (1, 700));
        assert_eq!(lag(Some(15)), (5, 700));
        assert_eq!(lag(Some(14)), (6, 800));
        assert_eq!(lag(Some(9)), (11, 1_000));
        assert_eq!(lag(None), (21, 1_000));
        // The entry was appended after the last sample.
        assert_eq!(growth.lag(now, 21, Some(20)), Lag { entries: 1, age: Duration::ZERO });
    }

    #[test]
    fn memory_is_bounded_and_reaches_back_to_the_election() {
        let (mut growth, start) = (LogGrowth::default(), Instant::now());
        for n in 0..100_000 {
            growth.sample(at(start, n * 100), 3, n);
        }
        assert!(growth.samples.len() <= SAMPLES_MAX);
        let now = at(start, 10_000_000);
        let long_ago = growth.lag(now, 99_999, None).age;
        assert_eq!(long_ago, Duration::from_secs(10_000), "the first sample is kept");
        let recent = growth.lag(now, 99_999, Some(99_899)).age;
        assert_eq!(recent, Duration::from_secs(10), "the newest are exact");
        growth.sample(now, 4, 99_999);
        let after = growth.lag(at(now, 50), 99_999, None).age;
        assert_eq!(after, Duration::from_millis(50), "a new term resets the samples");
    }

    #[test]
    fn only_members_with_recent_progress_are_active() {
        let (mut growth, start) = (LogGrowth::default(), Instant::now());
        growth.sample(start, 3, 1_000);
        for second in 0..10 {
            // One member is caught up, one is catching up, one is offline.
            let members = [(1, 1_000), (2, 100 + second), (3, 50)].into_iter();
            growth.record_matched(at(start, 1_000 * second), members);
        }
        let read = |at_ms, purged, without: &[u64]| {
            growth.min_active_match(at(start, at_ms), purged, without)
        };
        assert_eq!(read(4_000, 0, &[]), Some(50), "it may reconnect soon");
        assert_eq!(read(4_000, 51, &[]), Some(109), "it gets a snapshot anyway");
        assert_eq!((read(9_000, 0, &[]), read(9_000, 0, &[2])), (Some(109), None));
        let now = at(start, 9_000);
        growth.sample(now, 4, 1_000);
        assert_eq!(growth.min_active_match(now, 0, &[]), None, "another term");
    }

    #[test]
    fn straggler_without_progress_is_abandoned_after_30_s() {
        let start = Instant::now();
        let lag = |entries, age| Lag { entries, age: Duration::from_secs(age) };
        let mut stragglers = Stragglers::default();
        for n in 0..20_u64 {
            let now = at(start, n * 5_000);
            // One member is busy, one catches up, one falls further behind, one has constant lag.
            let lags = [lag(900, 9), lag(100_000 - n * 4_000, 60), lag(1_000 + n, 20), lag(5, 20)];
            let lags = (1..).zip(lags).collect();
            let abandoned = stragglers.select(now, &lags, false);
            assert_eq!(abandoned, if n < 6 { vec![] } else { vec![3, 4] }, "after {} s", n * 5);
            assert_eq!(stragglers.select(now, &lags, true), [2, 3, 4]);
        }
        // A snapshot receiver is excluded for a while, then lacks the entries written since.
        let others = [(4, lag(5, 20))].into();
        stragglers.select(at(start, 100_000), &others, false);
        let lags = (3..).zip([lag(9_000, 60), lag(5, 20)]).collect();
        assert_eq!(stragglers.select(at(start, 105_000), &lags, false), [4]);
        // The log was short for a while.
        stragglers.clear();
        let lags = [(3, lag(1_000, 20))].into();
        assert_eq!(stragglers.select(at(start, 300_000), &lags, false), [] as [u64; 0]);
        // A leader of many groups checks each one rarely.
        assert_eq!(stragglers.select(at(start, 400_000), &lags, false), [3]);
    }
}
