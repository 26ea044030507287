//! Holds what one run of a transaction has read and written, turns that into a batch, and explains
//! its refusal. Nothing here waits or sends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_proto::reason::{Outcome, metadata};
use coracle_proto::v1;
use coracle_proto::v1::operation::Kind;

use super::appends::Appends;
use super::key_writes::KeyWrites;
use crate::answer::{Entry, OperationOutcome};
use crate::error::{Error, ErrorKind};
use crate::request::Operation;
use crate::turns::{Place, Wanted};

/// Keys that an error names. It counts the others, so that it stays readable.
const NAMED_KEYS_MAX: usize = 8;

/// How far after the oldest kept version the next run reads, if the client's time is even older.
/// The history moves on meanwhile. It is below the clock bound, so no node finds it in the future.
const HISTORY_MARGIN_MS: u64 = 250;

/// The low bits of a version, which count writes within a millisecond.
pub(super) const LOGICAL_BITS: u32 = 16;

/// The entry that a run has read of each key.
pub(super) type Reads = BTreeMap<Place, Option<Entry>>;

/// Why a run cannot commit.
#[derive(Clone)]
pub(super) enum Spoiled {
    /// Another run may succeed.
    Changed {
        /// The keys, ranges or shards at fault, for messages.
        names: Vec<String>,
        /// The next run must read at this version or later. 0 if any will do.
        version: u64,
    },
    /// A shard has not answered the commit, which was aborted. Another run may succeed.
    Unanswered(Error),
    /// The transaction fails with this error.
    Failed(Error),
}

/// What a run has read, and what it would commit.
#[derive(Default)]
pub(super) struct Footprint {
    /// The version of all reads. `None` while they come from at most one linearizable request.
    pub(super) version: Option<u64>,
    /// The versions at which that request's result holds, if it has read several entities.
    pub(super) first_span: Option<v1::VersionSpan>,
    pub(super) reads: Reads,
    /// The parts of ranges that were read.
    pub(super) ranges: Vec<(Arc<str>, v1::RangeCheck)>,
    pub(super) writes: BTreeMap<Place, KeyWrites>,
    pub(super) appends: Appends,
    first_write: Option<Place>,
    /// The caller's conditions.
    conditions: Vec<(Place, v1::Condition)>,
    pushes: Vec<Operation>,
}

impl From<Error> for Spoiled {
    fn from(error: Error) -> Spoiled {
        let fault = error.fault().filter(|_| error.outcome() == Outcome::NotApplied);
        let (name, version) = match (error.kind(), fault) {
            (ErrorKind::TransactionConflict, Some(fault)) => {
                let name = match (fault.text(metadata::KEY), fault.text(metadata::SHARD)) {
                    (Some(key), _) => format!("\"{key}\""),
                    (None, Some(shard)) => format!("shard {shard}"),
                    (None, None) => "one of its shards".to_owned(),
                };
                (name, fault.number(metadata::VERSION).unwrap_or(0))
            }
            (ErrorKind::Unavailable, Some(_)) if error.is_abort() => {
                return Spoiled::Unanswered(error.clone());
            }
            (ErrorKind::VersionGone, Some(fault)) => {
                let oldest = fault.number(metadata::OLDEST_VERSION).unwrap_or(0);
                let name = "the end of a keyspace's history".to_owned();
                (name, oldest.saturating_add(HISTORY_MARGIN_MS << LOGICAL_BITS))
            }
            _ => return Spoiled::Failed(error.clone()),
        };
        Spoiled::Changed { names: vec![name], version }
    }
}

impl Spoiled {
    pub(super) fn into_error(self) -> Error {
        match self {
            Spoiled::Unanswered(error) | Spoiled::Failed(error) => error,
            Spoiled::Changed { names, .. } => {
                let message = format!("this run is out of date, because of {}", listed(&names));
                Error::unsent(ErrorKind::TransactionConflict, message)
            }
        }
    }
}

impl Footprint {
    pub(super) fn has_writes(&self) -> bool {
        !self.writes.is_empty() || !self.pushes.is_empty() || !self.appends.writes.is_empty()
    }

    /// Returns whether there is nothing to commit.
    pub(super) fn is_read_only(&self) -> bool {
        !self.has_writes() && self.conditions.is_empty()
    }

    /// Adds an operation of the caller on a key of `keyspace`.
    pub(super) fn add(&mut self, keyspace: Arc<str>, operation: Operation) -> Result<(), Error> {
        if operation.push_delay.is_some() {
            self.pushes.push(Operation { pushed_from: Some(keyspace), ..operation });
            return Ok(());
        }
        let v1::Operation { key, condition, kind } = operation.wire;
        let place = (keyspace, key);
        match kind {
            Some(Kind::Check(_)) => {}
            Some(Kind::Get(_)) | None => {
                let message = "the commit of a transaction returns no entries: use its own get";
                return Err(Error::invalid(message));
            }
            Some(write)
                if matches!(write, Kind::Append(_)) || self.appends.writer_of(&place).is_some() =>
            {
                self.appends.writes.push((place.clone(), write));
            }
            Some(write) => {
                self.first_write.get_or_insert_with(|| place.clone());
                self.writes.entry(place.clone()).or_default().push(write);
            }
        }
        self.conditions.extend(condition.map(|condition| (place, condition)));
        Ok(())
    }

    /// Returns whether the run can show a key without reading it.
    pub(super) fn knows(&self, place: &Place) -> bool {
        self.writes.get(place).is_some_and(KeyWrites::replace_value)
            || self.reads.contains_key(place)
    }

    /// Returns what the run sees of a key that it has read or written.
    pub(super) fn visible(&self, place: &Place) -> Option<Entry> {
        let read = self.reads.get(place).cloned().flatten();
        match self.writes.get(place) {
            Some(writes) => writes.applied_to(read.map(|entry| entry.value)),
            None => read,
        }
    }

    /// Returns the batch: the pushes, the writes and the checks of reads, and the caller's
    /// conditions.
    pub(super) fn operations(&self) -> Vec<Operation> {
        let operation = |(keyspace, key): &Place, write: Option<&Kind>| {
            let kind = write.cloned().unwrap_or(Kind::Check(v1::CheckOperation {}));
            Operation { keyspace: Some(keyspace.clone()), ..Operation::of(key.clone(), kind) }
        };
        let mut operations = self.pushes.clone();
        for (place, write, checks_read) in self.steps() {
            let write = operation(place, write);
            operations.push(match self.reads.get(place).filter(|_| checks_read) {
                Some(Some(entry)) => write.if_version(entry.version),
                Some(None) => write.if_absent(),
                None => write,
            });
        }
        for (place, condition) in &self.conditions {
            let mut check = operation(place, None);
            check.wire.condition = Some(condition.clone());
            operations.push(check);
        }
        operations
    }

    pub(super) fn range_checks(&self) -> Vec<v1::CommitItem> {
        let items = self.ranges.iter().map(|(keyspace, range)| v1::CommitItem {
            keyspace: keyspace.as_ref().to_owned(),
            kind: Some(v1::commit_item::Kind::RangeCheck(range.clone())),
        });
        items.collect()
    }

    /// Takes the numbers of the appends from the results of the applied batch.
    pub(super) fn record_numbers(&self, results: &[OperationOutcome]) {
        if self.appends.writes.is_empty() {
            return;
        }
        let results = self.steps().into_iter().zip(results.iter().skip(self.pushes.len()));
        let appends = results.filter(|((_, write, _), _)| matches!(write, Some(Kind::Append(_))));
        let numbers = appends.map(|(_, result)| result.counter.unsigned_abs());
        self.appends.numbers.get_or_init(|| numbers.collect());
    }

    /// Explains why the batch was not applied. A changed read comes first, because the next run may
    /// set other conditions.
    pub(super) fn refusal(&self, results: &[OperationOutcome], failed_at: u64) -> Spoiled {
        let keys = self.steps().into_iter().map(|((_, key), write, is_read)| (key, write, is_read));
        let conditions = self.conditions.iter().map(|((_, key), _)| (key, None, false));
        let ranges = self.ranges.iter().map(|(_, range)| (&range.start, None, true));
        let results = results.iter().skip(self.pushes.len());
        let (mut names, mut failed, mut version) = (Vec::new(), Vec::new(), failed_at);
        let mut behind = None;
        for ((key, write, is_read), result) in keys.chain(conditions).chain(ranges).zip(results) {
            match (result.condition_failed, is_read, write) {
                (true, true, _) => names.push(quoted(key)),
                (true, false, Some(Kind::Append(append))) => {
                    behind.get_or_insert_with(|| Error::counter_behind(key, &append.counter));
                }
                (true, false, _) => failed.push(key.clone()),
                (false, ..) => {}
            }
            version = version.max(result.current.as_ref().map_or(0, |entry| entry.version.0));
        }
        if !names.is_empty() {
            // A run that needed no version is followed by one whose first read is linearizable too.
            return Spoiled::Changed { names, version: self.version.map_or(0, |_| version) };
        }
        if let Some(error) = behind.filter(|_| failed.is_empty()) {
            return Spoiled::Failed(error);
        }
        let names = listed(&Vec::from_iter(failed.iter().map(|key| quoted(key))));
        let message = format!("the condition on {names} is false, and nothing was written");
        Spoiled::Failed(
            Error::unsent(ErrorKind::ConditionFailed, message).with_key(failed.into_iter().next()),
        )
    }

    /// Returns the keys at which the next run takes turns: those that this one has read. A key that
    /// it has only written cannot make it lose.
    pub(super) fn wanted(&self) -> Wanted {
        let written =
            BTreeSet::from_iter(self.writes.keys().cloned().chain(self.appends.counters()));
        let mut wanted: Wanted =
            self.reads.keys().map(|place| (place.clone(), written.contains(place))).collect();
        for (keyspace, range) in &self.ranges {
            let within = written.iter().filter(|it| it.0 == *keyspace && contains(range, &it.1));
            let writes = within.clone().next().is_some();
            wanted.extend(within.map(|place| (place.clone(), true)));
            // Rivals that add keys to a range meet at its bounds, of which a limit moves only one.
            for bound in [&range.start, &range.end].into_iter().filter(|it| !it.is_empty()) {
                *wanted.entry((keyspace.clone(), bound.clone())).or_default() |= writes;
            }
        }
        wanted
    }

    /// Returns the batch's operations on the keys that were written or read: the key, its write if
    /// any, and whether the operation checks the key's read.
    fn steps(&self) -> Vec<(&Place, Option<&Kind>, bool)> {
        let mut steps = Vec::new();
        for place in self.places() {
            let writes = self.writes.get(place).into_iter().flat_map(KeyWrites::kinds);
            let mut writes = writes.peekable();
            if self.reads.contains_key(place) {
                // One result could not tell a failed bound or touch from a changed read.
                let may_fail =
                    |write: &Kind| matches!(write, Kind::IncrementWithin(_) | Kind::Touch(_));
                let first = writes.next_if(|write| !may_fail(write));
                steps.push((place, first, true));
            }
            steps.extend(writes.map(|write| (place, Some(write), false)));
        }
        steps.extend(self.appends.writes.iter().map(|(place, write)| (place, Some(write), false)));
        steps
    }

    /// Returns each key that was written or read, beginning with the first write.
    fn places(&self) -> Vec<&Place> {
        let first = self.first_write.as_ref();
        let written = self.writes.keys().filter(|place| Some(*place) != first);
        let read = self.reads.keys().filter(|place| !self.writes.contains_key(*place));
        first.into_iter().chain(written).chain(read).collect()
    }
}

pub(super) fn contains(range: &v1::RangeCheck, key: &[u8]) -> bool {
    *key >= range.start && (range.end.is_empty() || *key < range.end)
}

/// Names a key in a message.
pub(super) fn quoted(key: &[u8]) -> String {
    format!("\"{}\"", key.escape_ascii())
}

/// Lists names for a message.
pub(super) fn listed<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    let mut names = names.into_iter();
    let named: Vec<&str> = names.by_ref().take(NAMED_KEYS_MAX).map(String::as_str).collect();
    match names.count() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}
