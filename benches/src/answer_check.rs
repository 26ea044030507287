//! Checks responses during a benchmark. Every value embeds its key number and, for tracked keys, a
//! write sequence number.
//!
//! Every 64th key is tracked and has a single writer, so its writes are ordered: a read that starts
//! after a write was acknowledged must return that write or a later one. This checks
//! linearizability of a single-writer register at the cost of two atomics per 64 operations.

use std::sync::atomic::{AtomicU64, Ordering};

/// One key in this many is tracked.
const TRACK_EVERY: u64 = 64;

/// Length of the value header.
pub const HEAD_BYTES: usize = 16;

/// Marks a key whose write order is unknown, which disables its staleness check.
const UNORDERED: u64 = u64::MAX;

/// The writes sent to one system, which determine its valid responses.
#[derive(Debug)]
pub struct AnswerChecker {
    keys: u64,
    tracked: Vec<TrackedKey>,
}

#[derive(Debug, Default)]
struct TrackedKey {
    issued: AtomicU64,
    acknowledged: AtomicU64,
}

/// A write in flight.
#[derive(Debug)]
pub struct TrackedWrite {
    /// The key to write.
    pub number: u64,
    sequence: u64,
}

impl TrackedWrite {
    /// Returns the value header for this write.
    pub fn head(&self) -> [u8; HEAD_BYTES] {
        head(self.number, self.sequence)
    }
}

/// Returns the header of a preloaded value.
pub fn loaded(number: u64) -> [u8; HEAD_BYTES] {
    head(number, 0)
}

fn head(number: u64, sequence: u64) -> [u8; HEAD_BYTES] {
    let mut head = [0; HEAD_BYTES];
    head[..8].copy_from_slice(&number.to_be_bytes());
    head[8..].copy_from_slice(&sequence.to_be_bytes());
    head
}

impl AnswerChecker {
    /// Creates a checker for a system preloaded with `keys` keys.
    pub fn new(keys: u64) -> AnswerChecker {
        let tracked = (0..keys / TRACK_EVERY).map(|_| TrackedKey::default()).collect();
        AnswerChecker { keys, tracked }
    }

    fn of(&self, number: u64) -> Option<&TrackedKey> {
        (number % TRACK_EVERY == TRACK_EVERY - 1)
            .then(|| self.tracked.get((number / TRACK_EVERY) as usize))
            .flatten()
    }

    /// Starts a write. A tracked key is replaced by a nearby tracked key that belongs to `caller`.
    pub fn begin(&self, number: u64, caller: usize, callers: usize) -> TrackedWrite {
        if self.of(number).is_none() {
            return TrackedWrite { number, sequence: 0 };
        }
        let (place, callers) = (number / TRACK_EVERY, callers as u64);
        let own = place - place % callers + caller as u64;
        match self.tracked.get(own as usize) {
            Some(tracked) => TrackedWrite {
                number: own * TRACK_EVERY + TRACK_EVERY - 1,
                sequence: tracked.issued.fetch_add(1, Ordering::SeqCst) + 1,
            },
            // The last, partial group of tracked keys has none for this caller.
            None => TrackedWrite { number: number - 1, sequence: 0 },
        }
    }

    /// Records whether a write was acknowledged.
    pub fn end(&self, write: &TrackedWrite, acknowledged: bool) {
        if write.sequence == 0 {
            return;
        }
        let Some(tracked) = self.of(write.number) else { return };
        if tracked.acknowledged.load(Ordering::SeqCst) != UNORDERED {
            // A write with an unknown outcome may be applied after the next, so the order is lost.
            let now = if acknowledged { write.sequence } else { UNORDERED };
            tracked.acknowledged.store(now, Ordering::SeqCst);
        }
    }

    /// Returns the lowest sequence number that a read starting now may return.
    pub fn min_seq(&self, number: u64) -> u64 {
        self.of(number).map_or(0, |tracked| tracked.acknowledged.load(Ordering::SeqCst))
    }

    /// Checks the result of a read and describes the violation, if any.
    pub fn check(
        &self,
        number: u64,
        min_seq: u64,
        found: Option<&[u8]>,
    ) -> Result<(), &'static str> {
        let Some(value) = found else {
            // The key's insert may still be in flight.
            return if number < self.keys { Err("wrong: a key is gone") } else { Ok(()) };
        };
        let Some(of) = value.first_chunk() else { return Ok(()) };
        if u64::from_be_bytes(*of) != number {
            return Err("wrong: the value of another key");
        }
        let (Some(tracked), Some(sequence)) = (self.of(number), value.get(8..16)) else {
            return Ok(());
        };
        let sequence = sequence.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        if min_seq != UNORDERED && sequence < min_seq {
            return Err("wrong: an acknowledged write is missing");
        }
        if sequence > tracked.issued.load(Ordering::SeqCst) {
            return Err("wrong: an unwritten value");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_stale_misplaced_and_unwritten_values() {
        let checker = AnswerChecker::new(1_000);
        let check = |number, min_seq, head: [u8; 16]| checker.check(number, min_seq, Some(&head));
        assert_eq!(check(5, 0, loaded(5)), Ok(()));
        assert!(check(5, 0, loaded(6)).is_err_and(|wrong| wrong.contains("another key")));
        assert!(checker.check(5, 0, None).is_err_and(|wrong| wrong.contains("gone")));
        assert_eq!(checker.check(1_000, 0, None), Ok(()), "the insert may be in flight");

        let before = checker.min_seq(63);
        let first = checker.begin(63, 0, 4);
        assert_eq!(first.number, 63);
        assert_eq!(check(63, before, first.head()), Ok(()), "an in-flight write may be visible");
        assert_eq!(check(63, before, loaded(63)), Ok(()));
        checker.end(&first, true);
        let min_seq = checker.min_seq(63);
        assert_eq!(check(63, min_seq, first.head()), Ok(()));
        assert!(check(63, min_seq, loaded(63)).is_err_and(|wrong| wrong.contains("acknowledged")));
        assert!(check(63, min_seq, head(63, 2)).is_err_and(|wrong| wrong.contains("unwritten")));

        let open = checker.begin(63, 0, 4);
        checker.end(&open, false);
        checker.end(&checker.begin(63, 0, 4), true);
        assert_eq!(
            check(63, checker.min_seq(63), loaded(63)),
            Ok(()),
            "the write order is unknown"
        );
    }

    #[test]
    fn a_tracked_key_has_one_writer() {
        let checker = AnswerChecker::new(64 * 10);
        for number in 0..640 {
            let writers: Vec<usize> = (0..4)
                .filter(|caller| checker.begin(number, *caller, 4).number == number)
                .collect();
            match number % 64 {
                63 => assert!(writers.len() <= 1, "{number}: {writers:?}"),
                _ => assert_eq!(writers.len(), 4),
            }
        }
        // Values too short for a header are not checked.
        assert_eq!(checker.check(63, 9, Some(b"short")), Ok(()));
    }
}
