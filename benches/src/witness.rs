//! Checks responses during a benchmark. Every value embeds its key number and, for tracked keys, a
//! write sequence number.
//!
//! Every 64th key is tracked and has a single writer, so its writes are ordered: a read that starts
//! after a write was acknowledged must return that write or a later one. This checks
//! linearizability of a single-writer register at the cost of two atomics per 64 operations.

use std::sync::atomic::{AtomicU64, Ordering};

/// One key in this many is tracked.
const EVERY: u64 = 64;

/// Length of the value header.
pub const HEAD_BYTES: usize = 16;

/// Marks a key whose write order is unknown, which disables its staleness check.
const LOST: u64 = u64::MAX;

/// The writes sent to one system, which determine its valid responses.
#[derive(Debug)]
pub struct Witness {
    keys: u64,
    watched: Vec<Watched>,
}

#[derive(Debug, Default)]
struct Watched {
    issued: AtomicU64,
    acknowledged: AtomicU64,
}

/// A write in flight.
#[derive(Debug)]
pub struct Write {
    /// The key to write.
    pub number: u64,
    sequence: u64,
}

impl Write {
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

impl Witness {
    /// Creates a checker for a system preloaded with `keys` keys.
    pub fn new(keys: u64) -> Witness {
        let watched = (0..keys / EVERY).map(|_| Watched::default()).collect();
        Witness { keys, watched }
    }

    fn of(&self, number: u64) -> Option<&Watched> {
        (number % EVERY == EVERY - 1).then(|| self.watched.get((number / EVERY) as usize)).flatten()
    }

    /// Starts a write. A tracked key is replaced by a nearby tracked key that belongs to `caller`.
    pub fn begin(&self, number: u64, caller: usize, callers: usize) -> Write {
        if self.of(number).is_none() {
            return Write { number, sequence: 0 };
        }
        let (place, callers) = (number / EVERY, callers as u64);
        let own = place - place % callers + caller as u64;
        match self.watched.get(own as usize) {
            Some(watched) => Write {
                number: own * EVERY + EVERY - 1,
                sequence: watched.issued.fetch_add(1, Ordering::SeqCst) + 1,
            },
            // The last, partial group of tracked keys has none for this caller.
            None => Write { number: number - 1, sequence: 0 },
        }
    }

    /// Records whether a write was acknowledged.
    pub fn end(&self, write: &Write, acknowledged: bool) {
        if write.sequence == 0 {
            return;
        }
        let Some(watched) = self.of(write.number) else { return };
        if watched.acknowledged.load(Ordering::SeqCst) != LOST {
            // A write with an unknown outcome may be applied after the next, so the order is lost.
            let now = if acknowledged { write.sequence } else { LOST };
            watched.acknowledged.store(now, Ordering::SeqCst);
        }
    }

    /// Returns the lowest sequence number that a read starting now may return.
    pub fn floor(&self, number: u64) -> u64 {
        self.of(number).map_or(0, |watched| watched.acknowledged.load(Ordering::SeqCst))
    }

    /// Checks the result of a read and describes the violation, if any.
    pub fn judge(&self, number: u64, floor: u64, found: Option<&[u8]>) -> Result<(), &'static str> {
        let Some(value) = found else {
            // The key's insert may still be in flight.
            return if number < self.keys { Err("wrong: a key is gone") } else { Ok(()) };
        };
        let Some(of) = value.first_chunk() else { return Ok(()) };
        if u64::from_be_bytes(*of) != number {
            return Err("wrong: the value of another key");
        }
        let (Some(watched), Some(sequence)) = (self.of(number), value.get(8..16)) else {
            return Ok(());
        };
        let sequence = sequence.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        if floor != LOST && sequence < floor {
            return Err("wrong: an acknowledged write is missing");
        }
        if sequence > watched.issued.load(Ordering::SeqCst) {
            return Err("wrong: an unwritten value");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_foreign_and_invented_values_are_seen() {
        let witness = Witness::new(1_000);
        let judge = |number, floor, head: [u8; 16]| witness.judge(number, floor, Some(&head));
        assert_eq!(judge(5, 0, loaded(5)), Ok(()));
        assert!(judge(5, 0, loaded(6)).is_err_and(|wrong| wrong.contains("another key")));
        assert!(witness.judge(5, 0, None).is_err_and(|wrong| wrong.contains("gone")));
        assert_eq!(witness.judge(1_000, 0, None), Ok(()), "the insert may be in flight");

        let before = witness.floor(63);
        let first = witness.begin(63, 0, 4);
        assert_eq!(first.number, 63);
        assert_eq!(judge(63, before, first.head()), Ok(()), "an in-flight write may be visible");
        assert_eq!(judge(63, before, loaded(63)), Ok(()));
        witness.end(&first, true);
        let floor = witness.floor(63);
        assert_eq!(judge(63, floor, first.head()), Ok(()));
        assert!(judge(63, floor, loaded(63)).is_err_and(|wrong| wrong.contains("acknowledged")));
        assert!(judge(63, floor, head(63, 2)).is_err_and(|wrong| wrong.contains("unwritten")));

        let open = witness.begin(63, 0, 4);
        witness.end(&open, false);
        witness.end(&witness.begin(63, 0, 4), true);
        assert_eq!(judge(63, witness.floor(63), loaded(63)), Ok(()), "the write order is unknown");
    }

    #[test]
    fn a_watched_key_has_one_writer() {
        let witness = Witness::new(64 * 10);
        for number in 0..640 {
            let writers: Vec<usize> = (0..4)
                .filter(|caller| witness.begin(number, *caller, 4).number == number)
                .collect();
            match number % 64 {
                63 => assert!(writers.len() <= 1, "{number}: {writers:?}"),
                _ => assert_eq!(writers.len(), 4),
            }
        }
        // Values too short for a header are not checked.
        assert_eq!(witness.judge(63, 9, Some(b"short")), Ok(()));
    }
}
