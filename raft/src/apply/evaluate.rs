//! Evaluates the operations on one entity at a version, and writes their results.
//!
//! The two are separate because a participant of a batch writes at a later version than it is
//! evaluated at. What it writes is final, so replicas agree however much they have compacted since.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coracle_proto::append;
use coracle_storage::state::{IndexedBatch, KeyRange, Versioned, Wanted};
use coracle_storage_env::Mutant;

use super::key_writer::KeyWriter;
use super::reply::ApplyError;
use super::result::{FoundVersion, Invalid, Verdict};
use crate::command::{
    Cause, Change, Condition, FailedCondition, Lifetime, Operation, RangeCheck, Write,
};

/// The effects of operations whose conditions hold.
pub(super) struct Effects {
    /// Each written key's new value, or `None` to delete it.
    pub(super) writes: BTreeMap<Bytes, (Option<Bytes>, Lifetime)>,
    /// The appended keys that were absent before the write, and so need no second read.
    created: BTreeSet<Bytes>,
    /// The index and new value of each increment, and the number of each append.
    pub(super) counters: Vec<(u32, i64)>,
    /// The earliest expiry of a key that they depend on; `u64::MAX` if none expires.
    pub(super) expiry: u64,
}

/// The reason why operations have no effects.
pub(super) enum Failure {
    /// The index of each false condition or range check, with the key's state.
    Conditions(Vec<(u32, Option<FoundVersion>)>),
    Invalid(Invalid),
}

impl From<Failure> for Cause {
    fn from(failure: Failure) -> Cause {
        match failure {
            Failure::Conditions(failed) => {
                let failed = failed.into_iter().map(|(operation, found)| FailedCondition {
                    operation,
                    found: found.map(|found| (found.version, found.expires_at)),
                });
                Cause::Conditions(failed.collect())
            }
            Failure::Invalid(Invalid::CounterNotANumber) => Cause::NotANumber,
            Failure::Invalid(Invalid::CounterOverflow) => Cause::Overflow,
        }
    }
}

/// Evaluates a write without a delete-range and, if it succeeds, adds it to the batch.
pub(super) fn write(
    batch: &mut IndexedBatch,
    writer: &mut KeyWriter,
    request: &Write,
    version: u64,
) -> Result<Verdict, ApplyError> {
    // The most common write needs no map of written keys.
    if let [Operation { key, condition: None, change: Change::Put { value, lifetime } }] =
        &request.operations[..]
    {
        writer.write(batch, (request.keyspace, key), (Some(value), *lifetime), version)?;
        return Ok(Verdict::Applied { operations: 1, counters: Vec::new() });
    }
    let operations = request.operations.len() as u32;
    Ok(match effects(batch, request, version)? {
        Ok(effects) => {
            let found = found_by_gets(batch, request, version)?;
            effects.write(batch, writer, request.keyspace, version)?;
            match (request.note(), found.is_empty()) {
                (Some(note), _) => Verdict::Noted(note.clone()),
                (None, true) => Verdict::Applied { operations, counters: effects.counters },
                (None, false) => Verdict::Fetched { operations, counters: effects.counters, found },
            }
        }
        Err(Failure::Conditions(failed)) => Verdict::ConditionFailed { operations, failed },
        Err(Failure::Invalid(invalid)) => Verdict::Invalid(invalid),
    })
}

/// Returns the index of each get whose key is live, with the key's state.
fn found_by_gets(
    batch: &mut IndexedBatch,
    request: &Write,
    version: u64,
) -> Result<Vec<(u32, FoundVersion)>, ApplyError> {
    let mut found = Vec::new();
    for (op_index, operation) in (0u32..).zip(&request.operations) {
        if matches!(operation.change, Change::Get)
            && let Some(live) = live_value(batch, request.keyspace, &operation.key, version)?
        {
            found.push((op_index, found_version(live)));
        }
    }
    Ok(found)
}

fn found_version(found: Versioned) -> FoundVersion {
    FoundVersion { version: found.version, expires_at: found.expires_at_version }
}

/// Evaluates operations at `version`, without changing anything.
pub(super) fn effects(
    batch: &mut IndexedBatch,
    request: &Write,
    version: u64,
) -> Result<Result<Effects, Failure>, ApplyError> {
    let keyspace = request.keyspace;
    let (writes, created, counters) = Default::default();
    let mut effects = Effects { writes, created, counters, expiry: u64::MAX };
    let failed = effects.check(batch, request, version)?;
    if !failed.is_empty() {
        return Ok(Err(Failure::Conditions(failed)));
    }
    for (op_index, operation) in (0u32..).zip(&request.operations) {
        let key = &operation.key;
        let mut before = || effects.live(batch, keyspace, key, version);
        // `None` if the operation fails like a condition.
        let write = match &operation.change {
            Change::Put { value, lifetime } => Some((Some(value.clone()), *lifetime)),
            Change::PutKeepTtl { value, lifetime } => {
                Some((Some(value.clone()), before()?.map_or(*lifetime, |(_, kept)| kept)))
            }
            Change::Touch { lifetime } => before()?.map(|(value, _)| (Some(value), *lifetime)),
            Change::Delete => Some((None, Lifetime::FOREVER)),
            Change::Increment { by }
            | Change::IncrementKeepTtl { by, .. }
            | Change::IncrementWithin { by, .. } => {
                let (text, kept) = before()?.unzip();
                let keep = |lifetime| kept.unwrap_or(lifetime);
                let (lifetime, bounds) = match operation.change {
                    Change::IncrementWithin { lifetime, min, max, .. } => {
                        (keep(lifetime), min..=max)
                    }
                    Change::IncrementKeepTtl { lifetime, .. } => {
                        (keep(lifetime), i64::MIN..=i64::MAX)
                    }
                    _ => (Lifetime::FOREVER, i64::MIN..=i64::MAX),
                };
                let number = match increment(text.as_deref(), *by) {
                    Ok(number) => number,
                    Err(invalid) => return Ok(Err(Failure::Invalid(invalid))),
                };
                effects.counters.push((op_index, number));
                bounds.contains(&number).then(|| (Some(Bytes::from(number.to_string())), lifetime))
            }
            Change::Append { counter, value, lifetime } => {
                match effects.draw(batch, keyspace, (op_index, key, counter), version)? {
                    Ok(key) => effects.writes.insert(key, (Some(value.clone()), *lifetime)),
                    Err(failure) => return Ok(Err(failure)),
                };
                continue;
            }
            Change::Check | Change::CheckRange(_) | Change::Get | Change::Note(_) => continue,
            Change::DeleteRange(_) => unreachable!("delete-ranges are evaluated separately"),
        };
        let Some(write) = write else {
            let found = live_value(batch, keyspace, key, version)?.map(found_version);
            return Ok(Err(Failure::Conditions(vec![(op_index, found)])));
        };
        effects.writes.insert(key.clone(), write);
    }
    Ok(Ok(effects))
}

impl Effects {
    /// Adds the written keys to the batch.
    pub(super) fn write(
        &self,
        batch: &mut IndexedBatch,
        writer: &mut KeyWriter,
        keyspace: u32,
        version: u64,
    ) -> Result<(), ApplyError> {
        for (key, (value, lifetime)) in &self.writes {
            let new = (value.as_deref(), *lifetime);
            match self.created.contains(key) {
                true => writer.replace(batch, (keyspace, key), None, new, version),
                false => writer.write(batch, (keyspace, key), new, version)?,
            }
        }
        Ok(())
    }

    /// Draws an append's number from its counter, and returns the key for its value.
    fn draw(
        &mut self,
        batch: &mut IndexedBatch,
        keyspace: u32,
        (op_index, prefix, counter): (u32, &Bytes, &Bytes),
        version: u64,
    ) -> Result<Result<Bytes, Failure>, ApplyError> {
        // It reports no entry, since the caller may lack the right to read the numbered key.
        let failed = || Ok(Err(Failure::Conditions(vec![(op_index, None)])));
        let (text, kept) = self.live(batch, keyspace, counter, version)?.unzip();
        let number = match increment(text.as_deref(), 1) {
            Ok(number) if Mutant::AppendsSkipNumbers.enabled() && number % 10 == 3 => number + 1,
            Ok(number @ 1..) => number,
            Ok(_) => return failed(),
            Err(invalid) => return Ok(Err(Failure::Invalid(invalid))),
        };
        let key = Bytes::from(append::key(prefix, number.unsigned_abs()));
        self.counters.push((op_index, number));
        if Mutant::AppendsRepeatNumbers.enabled() {
            return Ok(Ok(key));
        }
        let sum = Bytes::from(number.to_string());
        self.writes.insert(counter.clone(), (Some(sum), kept.unwrap_or(Lifetime::FOREVER)));
        let found = batch.get_unexpected(keyspace, &key, version)?;
        let found = found.filter(|found| !found.is_absent_at(version));
        let exists = match self.writes.contains_key(&key) {
            true => self.live(batch, keyspace, &key, version)?.is_some(),
            false => found.is_some(),
        };
        if exists {
            return failed();
        }
        if found.is_none() {
            self.created.insert(key.clone());
        }
        Ok(Ok(key))
    }

    /// Returns the key's live value after the operations so far.
    fn live(
        &mut self,
        batch: &mut IndexedBatch,
        keyspace: u32,
        key: &Bytes,
        version: u64,
    ) -> Result<Option<(Bytes, Lifetime)>, ApplyError> {
        if let Some((value, lifetime)) = self.writes.get(key).cloned() {
            let value = value.filter(|_| !lifetime.is_over_at(version));
            if let (Some(_), Lifetime::Until(expires_at)) = (&value, lifetime) {
                self.depend_on(expires_at);
            }
            return Ok(value.map(|value| (value, lifetime)));
        }
        let Some(found) = live_value(batch, keyspace, key, version)? else { return Ok(None) };
        self.depend_on(found.expires_at_version);
        Ok(Some((found.value, Lifetime::Until(found.expires_at_version))))
    }

    /// Returns the conditions and range checks that are false.
    fn check(
        &mut self,
        batch: &mut IndexedBatch,
        request: &Write,
        version: u64,
    ) -> Result<Vec<(u32, Option<FoundVersion>)>, ApplyError> {
        let (keyspace, mut failed) = (request.keyspace, Vec::new());
        for (op_index, Operation { key, condition, change }) in (0u32..).zip(&request.operations) {
            if let Change::CheckRange(range) = change
                && !self.range_holds(batch, keyspace, key, range, version)?
            {
                failed.push((op_index, None));
                continue;
            }
            let Some(condition) = condition else { continue };
            let found = live_value(batch, keyspace, key, version)?;
            self.depend_on(found.as_ref().map_or(0, |found| found.expires_at_version));
            if !condition_holds(condition, found.as_ref()) {
                failed.push((op_index, found.map(found_version)));
            }
        }
        Ok(failed)
    }

    /// Counts only live keys, which are the same on all replicas (see `delete_range`).
    fn range_holds(
        &mut self,
        batch: &mut IndexedBatch,
        keyspace: u32,
        start: &Bytes,
        range: &RangeCheck,
        version: u64,
    ) -> Result<bool, ApplyError> {
        if !range.end.is_empty() && range.end <= *start {
            return Ok(range.keys == 0);
        }
        let end = (!range.end.is_empty()).then(|| range.end.to_vec());
        batch.prefetch(keyspace, start, Wanted::RangeStart);
        let (reader, mut keys) = (batch.reader()?, 0);
        let scan =
            reader.scan(keyspace, KeyRange { start: start.to_vec(), end }, false, version)?;
        for found in scan {
            let found = found?;
            let is_newer = found.version > range.version && !Mutant::OnlyCountsRanges.enabled();
            if is_newer || keys == range.keys {
                return Ok(false);
            }
            keys += 1;
            self.depend_on(found.expires_at_version);
        }
        Ok(keys == range.keys)
    }

    fn depend_on(&mut self, expires_at: u64) {
        if expires_at != 0 {
            self.expiry = self.expiry.min(expires_at);
        }
    }
}

/// Returns the key's live value at `version`. Deleted and expired values count as absent, including
/// their version, because some replicas may have compacted them away.
pub(super) fn live_value(
    batch: &mut IndexedBatch,
    keyspace: u32,
    key: &[u8],
    version: u64,
) -> Result<Option<Versioned>, ApplyError> {
    let found = batch.get_at(keyspace, key, version)?;
    let mutant_sees = |found: &Versioned| Mutant::SeesExpiredValues.enabled() && !found.tombstone;
    Ok(found.filter(|found| !found.is_absent_at(version) || mutant_sees(found)))
}

fn condition_holds(condition: &Condition, found: Option<&Versioned>) -> bool {
    match (condition, found) {
        _ if Mutant::IgnoresConditions.enabled() => true,
        (Condition::IfAbsent, found) => found.is_none(),
        (Condition::IfPresent, found) => found.is_some(),
        (Condition::IfVersion(version), Some(found)) => found.version == *version,
        (Condition::IfValue(value), Some(found)) => found.value == *value,
        (Condition::IfVersion(_) | Condition::IfValue(_), None) => false,
    }
}

pub(super) fn increment(before: Option<&[u8]>, by: i64) -> Result<i64, Invalid> {
    let before = match before {
        None => 0,
        Some(text) => std::str::from_utf8(text)
            .ok()
            .and_then(|text| text.parse::<i64>().ok())
            .ok_or(Invalid::CounterNotANumber)?,
    };
    before.checked_add(by).ok_or(Invalid::CounterOverflow)
}
