//! Holds one run's appends. Their numbers are drawn at the commit, so until then the run cannot
//! show their counters, or any key that might get one of the numbers.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use coracle_proto::append;
use coracle_proto::limits::KEY_NUMBER_DIGITS;
use coracle_proto::v1::RangeCheck;
use coracle_proto::v1::operation::Kind;

use crate::error::Error;
use crate::turns::Place;

/// The number of an append in a transaction. Return it from the closure, and read it afterwards.
#[derive(Clone, Debug)]
pub struct AppendNumber {
    numbers: Arc<OnceLock<Vec<u64>>>,
    /// The appends of its run before it.
    position: usize,
}

/// The appends of a run.
#[derive(Default)]
pub(super) struct Appends {
    /// The appends, and the later writes of keys that they may write too, in the caller's order.
    /// They follow the run's other writes.
    pub(super) writes: Vec<(Place, Kind)>,
    /// The number of each append, once the run has committed.
    pub(super) numbers: Arc<OnceLock<Vec<u64>>>,
}

impl AppendNumber {
    /// Returns the number; `None` unless the run that appended has committed.
    pub fn get(&self) -> Option<u64> {
        self.numbers.get()?.get(self.position).copied()
    }
}

impl Appends {
    /// Returns the number that the next append will get.
    pub(super) fn next_number(&self) -> AppendNumber {
        AppendNumber { numbers: self.numbers.clone(), position: self.each().count() }
    }

    pub(super) fn counters(&self) -> impl Iterator<Item = Place> {
        self.each().map(|((keyspace, _), counter)| (keyspace.clone(), counter.clone()))
    }

    /// Returns the prefix of an append that may write the key.
    pub(super) fn writer_of(&self, (keyspace, key): &Place) -> Option<&Bytes> {
        let is_number =
            |it: &[u8]| it.len() == KEY_NUMBER_DIGITS && it.iter().all(u8::is_ascii_digit);
        self.find(keyspace, |prefix, counter| {
            key == counter || key.strip_prefix(&prefix[..]).is_some_and(is_number)
        })
    }

    /// Refuses the read of a key that an append may write.
    pub(super) fn check_key(&self, place: &Place) -> Result<(), Error> {
        self.writer_of(place).map_or(Ok(()), |prefix| Err(unreadable(prefix)))
    }

    /// Refuses the read of a range into which an append may write.
    pub(super) fn check_range(&self, keyspace: &str, range: &RangeCheck) -> Result<(), Error> {
        let overlaps = |first: &[u8], last: &[u8]| {
            *last >= range.start && (range.end.is_empty() || *first < range.end)
        };
        let writer = self.find(keyspace, |prefix, counter| {
            overlaps(counter, counter)
                || overlaps(&append::key(prefix, 0), &append::key(prefix, u64::MAX))
        });
        writer.map_or(Ok(()), |prefix| Err(unreadable(prefix)))
    }

    /// Returns the first prefix in a keyspace that passes `test` with its counter.
    fn find(&self, keyspace: &str, test: impl Fn(&Bytes, &Bytes) -> bool) -> Option<&Bytes> {
        let found =
            self.each().find(|(place, counter)| &*place.0 == keyspace && test(&place.1, counter));
        found.map(|((_, prefix), _)| prefix)
    }

    /// Returns each append's keyspace and prefix, and its counter.
    fn each(&self) -> impl Iterator<Item = (&Place, &Bytes)> {
        self.writes.iter().filter_map(|(place, write)| match write {
            Kind::Append(append) => Some((place, &append.counter)),
            _ => None,
        })
    }
}

fn unreadable(prefix: &[u8]) -> Error {
    Error::invalid(format!(
        "the append under \"{}\" gets its number only at the commit, so the transaction cannot \
         read its counter or numbered keys after it: read them before the append",
        prefix.escape_ascii()
    ))
}
