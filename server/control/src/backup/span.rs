//! Chooses where a delta ends, before any of its changes is read.
//!
//! Every version below a fixed one is a consistent cut. The previous round's rate predicts which
//! one gives a delta of the wanted size. If a burst proves it wrong, the round begins again, and
//! samples of what it has read show where the delta must end.

use coracle_backup::data::FULL_BYTES;
use coracle_backup::delta::{Change, DeltaName, INLINE_BYTES_MAX};
use coracle_raft::clock::HybridTime;

/// Longest time that a delta with changes covers. A backlog is cut into several.
const SPAN_MS_MAX: u64 = 60_000;
/// Longest time for the first delta of a controller, which knows no rate yet.
const FIRST_SPAN_MS_MAX: u64 = 5_000;
/// Shortest time from which a few changes give a rate, and to which failures shorten a delta.
const SPAN_MS_MIN: u64 = 250;
/// Bytes that a change counts besides its key and value: about the memory that a reader needs.
const CHANGE_BYTES: u64 = 128;
/// Samples in a delta of the maximum size. It is prime, so that they vary their place in the pages.
const SAMPLES_MAX: usize = 251;
/// Number of versions among which an end is random, so that a repeated round rarely takes a name
/// that a write-once bucket has already. A delta's last versions of this number do not count against
/// its maximum size, because no end can divide a version.
const END_SPREAD: u64 = 256;

/// The sizes of deltas, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sizes {
    /// Keys and values that a delta holds itself. Beyond: they go into files.
    pub(super) inline_max: u64,
    /// Keys and values at which a file ends, unless it is full earlier.
    pub(super) file: u64,
    /// Expected size for which a delta gets another part.
    pub(super) part: u64,
    /// Size that a delta should have in a backlog.
    pub(super) delta: u64,
    /// Size beyond which a delta ends earlier, since a standby's follower holds it whole.
    pub(super) delta_max: u64,
}

impl Sizes {
    /// Deltas so large that the cost of a round hardly counts, even on a thousand shards.
    const LARGE: Sizes = Sizes {
        inline_max: INLINE_BYTES_MAX as u64,
        file: FULL_BYTES,
        part: 16 << 20,
        delta: 256 << 20,
        delta_max: 1 << 30,
    };
    /// For `test.small_deltas`.
    const SMALL: Sizes =
        Sizes { inline_max: 64, file: 512, part: 1 << 10, delta: 64 << 10, delta_max: 256 << 10 };

    /// Returns the usual sizes, or those of `test.small_deltas`.
    pub(super) fn of(are_small: bool) -> Sizes {
        if are_small { Sizes::SMALL } else { Sizes::LARGE }
    }
}

/// What a writer has learned from its previous round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Forecast {
    bytes_per_second: u64,
    span_ms_max: u64,
}

impl Forecast {
    /// The forecast without a previous round.
    pub(super) const FIRST: Forecast =
        Forecast { bytes_per_second: 0, span_ms_max: FIRST_SPAN_MS_MAX };

    /// Returns the forecast after a delta was read.
    pub(super) fn after(delta: DeltaName, tally: &Tally) -> Forecast {
        let mut bytes_per_second = tally.bytes * 1_000 / span_ms(delta).max(SPAN_MS_MIN);
        // A large delta may end within a burst, whose rate only its later half shows.
        if tally.samples.len() >= SAMPLES_MAX / 8 {
            let later_half = DeltaName { from: tally.sample(tally.samples.len() / 2), ..delta };
            bytes_per_second = bytes_per_second.max(tally.bytes * 500 / span_ms(later_half).max(1));
        }
        Forecast { bytes_per_second, span_ms_max: SPAN_MS_MAX }
    }

    /// Halves the span after a delta has failed, so that a lasting fault costs each round little.
    pub(super) fn shorten(&mut self, failed: DeltaName) {
        self.span_ms_max = (span_ms(failed) / 2).clamp(SPAN_MS_MIN, SPAN_MS_MAX);
    }

    /// Returns the end of the delta that begins at `from`, which is at most `fixed`.
    pub(super) fn end(&self, (from, fixed): (u64, u64), sizes: &Sizes, random: u8) -> u64 {
        let span_ms = sizes.delta * 1_000 / self.bytes_per_second.max(1);
        let span = HybridTime::at_ms(span_ms.clamp(1, self.span_ms_max)).0;
        fixed.min(from + span - u64::from(random))
    }

    /// Returns the expected size of a delta.
    pub(super) fn bytes(&self, delta: DeltaName) -> u64 {
        self.bytes_per_second.saturating_mul(span_ms(delta)) / 1_000
    }
}

/// The size of some changes of a delta, and how it is spread over their versions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Tally {
    /// Their size.
    pub(super) bytes: u64,
    /// One version for each [`SAMPLES_MAX`]th of the maximum size, in no order.
    pub(super) samples: Vec<u64>,
    /// Bytes since the last sample.
    pub(super) unsampled_bytes: u64,
}

impl Tally {
    /// Counts a change of a delta that ends at `to`.
    pub(super) fn count(&mut self, change: &Change, to: u64, delta_bytes_max: u64) {
        let bytes = change.bytes() + CHANGE_BYTES;
        self.bytes += bytes;
        if change.version + END_SPREAD > to {
            return;
        }
        self.unsampled_bytes += bytes;
        let distance = (delta_bytes_max / SAMPLES_MAX as u64).max(1);
        while self.unsampled_bytes >= distance && !self.is_too_large() {
            self.unsampled_bytes -= distance;
            self.samples.push(change.version);
        }
    }

    /// Adds the changes of another part.
    pub(super) fn add(&mut self, other: Tally) {
        self.bytes += other.bytes;
        self.samples.extend(other.samples);
    }

    /// Returns whether the delta must end earlier.
    pub(super) fn is_too_large(&self) -> bool {
        self.samples.len() > SAMPLES_MAX
    }

    /// If the delta is too large, returns an earlier end, up to which a quarter of the maximum size
    /// was counted.
    pub(super) fn earlier_end(&self, random: u8) -> Option<u64> {
        self.is_too_large().then(|| self.sample(SAMPLES_MAX / 4) + u64::from(random))
    }

    /// Returns the sample that has `rank` earlier ones.
    fn sample(&self, rank: usize) -> u64 {
        *self.samples.clone().select_nth_unstable(rank).1
    }
}

fn span_ms(delta: DeltaName) -> u64 {
    HybridTime(delta.to - delta.from).ms()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn at(ms: u64) -> u64 {
        HybridTime::at_ms(ms).0
    }

    /// Writes a backlog with a change of 1 MiB at each of these times. Returns the MiB of each
    /// delta, and those that were read in vain.
    fn catch_up(times_ms: impl Iterator<Item = u64>, sizes: Sizes) -> (Vec<u64>, u64) {
        let (key, value) =
            (Bytes::new(), Some(Bytes::from(vec![0; (MIB - CHANGE_BYTES) as usize])));
        let change = Change { key, value, ..Change::default() };
        let log: Vec<Change> =
            times_ms.map(|ms| Change { version: at(ms), ..change.clone() }).collect();
        let (fixed, mut from) = (log[log.len() - 1].version + at(1_000), 0);
        let (mut forecast, mut deltas, mut wasted) = (Forecast::FIRST, Vec::new(), 0);
        while from < fixed {
            let mut to = forecast.end((from, fixed), &sizes, 7);
            let tally = loop {
                let mut tally = Tally::default();
                for change in log.iter().filter(|it| it.version > from && it.version <= to) {
                    if !tally.is_too_large() {
                        tally.count(change, to, sizes.delta_max);
                    }
                }
                let Some(earlier) = tally.earlier_end(u8::MAX) else { break tally };
                assert!(from < earlier && earlier < to);
                (to, wasted) = (earlier, wasted + tally.bytes / MIB);
            };
            deltas.push(tally.bytes / MIB);
            (forecast, from) = (Forecast::after(DeltaName { to, from }, &tally), to);
        }
        assert_eq!(deltas.iter().sum::<u64>(), log.len() as u64);
        (deltas, wasted)
    }

    #[test]
    fn a_new_controller_reads_a_steady_backlog_once() {
        let (deltas, wasted) = catch_up((1..6_000).map(|step| step * 10), Sizes::LARGE);
        assert_eq!(wasted, 0);
        assert!(deltas[1..deltas.len() - 2].iter().all(|it| (230..280).contains(it)), "{deltas:?}");
    }

    #[test]
    fn a_burst_in_a_quiet_span_costs_one_false_start() {
        let times_ms = (1..50).map(|step| step * 1_000).chain(50_000..58_000);
        let (deltas, wasted) = catch_up(times_ms, Sizes::LARGE);
        assert!((1_024..1_040).contains(&wasted), "{wasted} MiB");
        assert!(deltas.iter().all(|it| *it < 300), "{deltas:?}");
    }

    #[test]
    fn a_huge_version_stays_whole_and_ends_its_delta() {
        let times_ms = [1, 2].into_iter().chain([3; 100]).chain([4]);
        let (deltas, wasted) =
            catch_up(times_ms, Sizes { delta: 16 << 20, delta_max: 32 << 20, ..Sizes::LARGE });
        assert_eq!((deltas[0], wasted), (102, 33));
    }

    #[test]
    fn failures_shorten_the_span_until_a_delta_is_read() {
        let (mut forecast, mut spans_ms) = (Forecast::FIRST, Vec::new());
        let next = |forecast: Forecast| DeltaName {
            from: 0,
            to: forecast.end((0, u64::MAX), &Sizes::LARGE, 0),
        };
        for _ in 0..6 {
            forecast.shorten(next(forecast));
            spans_ms.push(span_ms(next(forecast)));
        }
        assert_eq!(spans_ms, [2_500, 1_250, 625, 312, 250, 250]);
        assert_eq!(span_ms(next(Forecast::after(next(forecast), &Tally::default()))), SPAN_MS_MAX);
    }
}
