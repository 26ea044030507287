//! Checks register histories quickly, by verifying the order that the servers report instead of
//! searching for one. It trusts the reported versions, so a wrong order that no client can observe
//! passes.
//!
//! Every response carries the version written or read, and a position in its shard's log. Together
//! they claim an order of a key's operations, which must explain every response:
//! - versions increase with the log;
//! - each read returns the newest write up to its entry;
//! - each condition holds against the immediately preceding version;
//! - no operation is ordered before one that completed before it started.
//!
//! A write with unknown outcome takes the version at which its value was read; if it was never
//! read, it may or may not have happened. Sorting dominates the cost: O(n log n).
//!
//! A split or merge moves a key to another shard. Responses do not order the entries of different
//! shards, so across shards only versions are compared; they must still increase.
//!
//! Weaker reads have their own rules. A session never reads a key older than it has seen it, in any
//! shard. A bounded read reflects every response older than its bound, by the harness's clock; the
//! same holds for the staleness that any read reports. A read at a version returns the newest write
//! up to it, or reports that the version is gone.

use std::collections::{BTreeMap, BTreeSet};

use super::Violation;
use crate::history::{Action, History, Operation, Outcome, Position, Response, SeenValue};

const NEVER_WRITTEN: &str = "a read returns a value that was written";
const REFUSED_IS_SEEN: &str = "a write that was refused is never seen";
const APPLIED_ONCE: &str = "a write is applied once";
const MONOTONIC: &str = "versions rise with the log";
const REAL_TIME: &str = "the order of operations respects real time";
const NEWEST: &str = "a read returns the newest write up to its log position";
const FUTURE: &str = "no read returns what was not yet written";
const CONDITION: &str = "a condition is evaluated against the preceding version";
const SESSION: &str = "a session read is not behind what its client has seen";
const BOUND: &str = "a bounded read misses nothing older than its bound";
const STALENESS: &str = "a read misses nothing older than its reported staleness";
const AT_VERSION: &str = "a read at a version returns the newest write up to it";
const ABSENT: &str = "an absent key was deleted, or never written";

/// Returns the violations in a register history, grouped by key.
pub fn check(history: &History) -> Vec<Violation> {
    let mut keys: BTreeMap<String, Vec<Operation>> = BTreeMap::new();
    for operation in history.operations() {
        keys.entry(operation.key.clone()).or_default().push(operation);
    }
    let mut violations = Vec::new();
    for (key, operations) in keys {
        violations.extend(Register::of(&key, &operations).check());
    }
    violations.extend(check_sessions(&history.operations()));
    violations
}

/// Checks that a session read reflects every log position and version that its client received
/// before the read started. Responses received during the read carry no guarantee.
fn check_sessions(operations: &[Operation]) -> Vec<Violation> {
    let mut events: Vec<(usize, &Operation)> = Vec::new();
    for operation in operations {
        events.push((operation.begin, operation));
        if operation.end != usize::MAX {
            events.push((operation.end, operation));
        }
    }
    events.sort_unstable_by_key(|(event_index, _)| *event_index);
    let mut violations = Vec::new();
    // The newest entry per shard and the newest version per key that each client received, each
    // with its call.
    let mut entries: BTreeMap<(u32, u64), (u64, u64)> = BTreeMap::new();
    let mut versions: BTreeMap<(u32, &str), (u64, u64)> = BTreeMap::new();
    for (event_index, operation) in events {
        let (at, version) = match &operation.outcome {
            Outcome::Ok(Response::Read { at, seen, .. } | Response::Mismatch { at, seen }) => {
                (at, seen.as_ref().map(|seen| seen.version))
            }
            Outcome::Ok(Response::Written { at, version }) => (at, Some(*version)),
            _ => continue,
        };
        let entry = entries.entry((operation.client, at.shard)).or_default();
        let newest = versions.entry((operation.client, &operation.key)).or_default();
        if event_index == operation.end {
            *entry = (*entry).max((at.index, operation.call));
            *newest = (*newest).max((version.unwrap_or(0), operation.call));
            continue;
        }
        if operation.action != Action::SessionGet {
            continue;
        }
        let mut add = |why, by| {
            let (key, calls) = (operation.key.clone(), vec![by, operation.call]);
            violations.push(Violation { rule: SESSION, key, why, calls });
        };
        if let Some(version) = version.filter(|version| *version < newest.0) {
            add(format!("read version {version} after seeing {}", newest.0), newest.1);
        }
        if at.index < entry.0 {
            let why = format!(
                "read up to entry {} of shard {} after seeing entry {}",
                at.index, at.shard, entry.0
            );
            add(why, entry.1);
        }
    }
    violations
}

/// The known facts about a write.
#[derive(Clone, Debug)]
struct KnownWrite<'a> {
    operation: &'a Operation,
    /// The acknowledged version, or the version at which an unknown write was read.
    version: Option<u64>,
    /// The exact entry, if the acknowledgement reported it.
    exact: Option<Position>,
    /// By shard: the write's entry, or else the first entry at which it was observed.
    indexes: BTreeMap<u64, u64>,
}

impl KnownWrite<'_> {
    fn is_delete(&self) -> bool {
        self.operation.action.is_delete()
    }

    /// Records that the write was observed at a position.
    fn seen_at(&mut self, at: Position) {
        if self.exact.is_none_or(|exact| exact.shard != at.shard) {
            let index = self.indexes.entry(at.shard).or_insert(at.index);
            *index = at.index.min(*index);
        }
    }

    /// Returns an upper bound on the write's index in a shard's log.
    fn index_in(&self, shard: u64) -> u64 {
        self.indexes.get(&shard).copied().unwrap_or(u64::MAX)
    }
}

/// A response that shows the key's state at a log position.
struct Observation<'a> {
    operation: &'a Operation,
    seen: Option<&'a SeenValue>,
    at: Position,
    /// The index up to which the log was fully applied. A condition is evaluated inside its entry,
    /// whose other writes may precede or follow it.
    upto: u64,
}

impl<'a> Observation<'a> {
    fn of(operation: &'a Operation) -> Option<Observation<'a>> {
        match (&operation.action, &operation.outcome) {
            (Action::GetAt { .. }, _) => None,
            (_, Outcome::Ok(Response::Mismatch { at, .. })) if at.or_earlier => None,
            _ => Observation::of_any_read(operation),
        }
    }

    /// Also accepts responses that may show a state before their log position: reads at a version,
    /// and conditions whose exact position is no longer known.
    fn of_any_read(operation: &'a Operation) -> Option<Observation<'a>> {
        let (seen, at, upto) = match &operation.outcome {
            Outcome::Ok(Response::Read { seen, at, .. }) => (seen, at, at.index),
            Outcome::Ok(Response::Mismatch { seen, at }) => (seen, at, at.index.saturating_sub(1)),
            _ => return None,
        };
        Some(Observation { operation, seen: seen.as_ref(), at: *at, upto })
    }
}

/// The range of versions at which a completed operation can be ordered.
#[derive(Clone, Copy)]
struct VersionRange {
    min: u64,
    max: u64,
    is_write: bool,
}

struct Register<'a> {
    key: &'a str,
    operations: &'a [Operation],
    observations: Vec<Observation<'a>>,
    /// Sorted by version.
    writes: Vec<KnownWrite<'a>>,
    /// By shard: for each write, the lowest index of it and all later writes. Monotonic, for binary
    /// search.
    min_index: BTreeMap<u64, Vec<u64>>,
    /// Starts of the deletes with unknown outcome. They leave no value that a read could confirm.
    unknown_deletes: Vec<usize>,
    violations: Vec<Violation>,
}

impl<'a> Register<'a> {
    fn of(key: &'a str, operations: &'a [Operation]) -> Register<'a> {
        let unknown_delete = |operation: &&Operation| {
            operation.action.is_delete() && operation.outcome == Outcome::Unknown
        };
        Register {
            key,
            operations,
            observations: operations.iter().filter_map(Observation::of).collect(),
            writes: Vec::new(),
            min_index: BTreeMap::new(),
            unknown_deletes: operations.iter().filter(unknown_delete).map(|o| o.begin).collect(),
            violations: Vec::new(),
        }
    }

    fn check(mut self) -> Vec<Violation> {
        self.writes = self.resolve();
        let shards: BTreeSet<u64> =
            self.writes.iter().flat_map(|write| write.indexes.keys().copied()).collect();
        for shard in shards {
            let mut min = u64::MAX;
            let reversed = self.writes.iter().rev().map(|write| {
                min = min.min(write.index_in(shard));
                min
            });
            let mut suffix_min: Vec<u64> = reversed.collect();
            suffix_min.reverse();
            self.min_index.insert(shard, suffix_min);
        }
        self.check_monotonic();
        for obs in std::mem::take(&mut self.observations) {
            match obs.seen {
                Some(seen) => self.check_seen(&obs, seen),
                None => self.check_absent(&obs),
            }
        }
        self.check_reads_at_versions();
        self.check_conditions();
        self.check_real_time();
        self.check_bounds();
        self.violations
    }

    /// Checks reads at a version. No later write gets that version or a lower one, so the read must
    /// reflect all such writes in the history.
    fn check_reads_at_versions(&mut self) {
        let mut problems = Vec::new();
        for operation in self.operations {
            let (Action::GetAt { version }, Some(obs)) =
                (&operation.action, Observation::of_any_read(operation))
            else {
                continue;
            };
            let upto = self.writes.partition_point(|write| write.version <= Some(*version));
            let newest = upto.checked_sub(1).map(|at| &self.writes[at]);
            let by = operation.call;
            match (obs.seen, newest) {
                (Some(seen), _) if seen.version > *version => {
                    let why = format!("version {} was read at version {version}", seen.version);
                    problems.push((why, vec![by]));
                }
                (Some(seen), Some(newest)) if newest.version > Some(seen.version) => {
                    let why = format!(
                        "version {} was read at version {version}, where {:?} was current",
                        seen.version, newest.version
                    );
                    problems.push((why, vec![newest.operation.call, by]));
                }
                (None, Some(newest))
                    if !newest.is_delete() && !self.may_be_deleted(operation.end) =>
                {
                    let why = format!(
                        "absent at version {version}, where {:?} was current",
                        newest.version
                    );
                    problems.push((why, vec![newest.operation.call, by]));
                }
                _ => {}
            }
        }
        for (why, calls) in problems {
            self.violation(AT_VERSION, why, &calls);
        }
    }

    fn violation(&mut self, rule: &'static str, why: String, calls: &[u64]) {
        let (key, calls) = (self.key.to_owned(), calls.to_vec());
        self.violations.push(Violation { rule, key, why, calls });
    }

    /// Returns all writes whose version is known from their response or from a read, sorted by
    /// version.
    fn resolve(&mut self) -> Vec<KnownWrite<'a>> {
        let mut by_value: BTreeMap<&str, KnownWrite<'a>> = BTreeMap::new();
        let mut refused: BTreeMap<&str, u64> = BTreeMap::new();
        let mut writes = Vec::new();
        for operation in self.operations {
            let (version, exact) = match &operation.outcome {
                Outcome::Ok(Response::Written { version, at }) => (Some(*version), Some(*at)),
                Outcome::Unknown => (None, None),
                Outcome::Ok(_) | Outcome::Fail => {
                    refused.extend(operation.action.value().map(|value| (value, operation.call)));
                    continue;
                }
            };
            let indexes = exact.iter().map(|at| (at.shard, at.index)).collect();
            let exact = exact.filter(|at| !at.or_earlier);
            let write = KnownWrite { operation, version, exact, indexes };
            match operation.action.value() {
                Some(value) => {
                    by_value.insert(value, write);
                }
                None if write.version.is_some() => writes.push(write),
                None => {}
            }
        }
        let mut problems = Vec::new();
        for obs in self.operations.iter().filter_map(Observation::of_any_read) {
            // A retry's response may omit the value; its version is still checked.
            let Some(seen) = obs.seen.filter(|seen| !seen.value.is_empty()) else {
                continue;
            };
            let (by, value) = (obs.operation, seen.value.as_str());
            let Some(write) = by_value.get_mut(value) else {
                problems.push(match refused.get(value) {
                    Some(call) => (REFUSED_IS_SEEN, format!("{value:?}"), vec![*call, by.call]),
                    None => (NEVER_WRITTEN, format!("{value:?}"), vec![by.call]),
                });
                continue;
            };
            let calls = vec![write.operation.call, by.call];
            if write.operation.begin > by.end {
                problems.push((FUTURE, format!("{value:?}"), calls.clone()));
            }
            let first = *write.version.get_or_insert(seen.version);
            if first != seen.version {
                let why = format!("{value:?} appears at versions {first} and {}", seen.version);
                problems.push((APPLIED_ONCE, why, calls));
            }
            write.seen_at(obs.at);
        }
        for (rule, why, calls) in problems {
            self.violation(rule, why, &calls);
        }
        writes.extend(by_value.into_values().filter(|write| write.version.is_some()));
        writes.sort_by_key(|write| write.version);
        writes
    }

    fn check_monotonic(&mut self) {
        let mut problems = Vec::new();
        for pair in self.writes.windows(2) {
            let calls = [pair[0].operation.call, pair[1].operation.call];
            if pair[0].version == pair[1].version {
                problems.push((format!("version {:?} was assigned twice", pair[0].version), calls));
            }
        }
        let mut last: BTreeMap<u64, (u64, &KnownWrite<'_>)> = BTreeMap::new();
        for write in &self.writes {
            let Some(at) = write.exact else { continue };
            if let Some((index, before)) = last.insert(at.shard, (at.index, write))
                && index > at.index
            {
                let why = format!(
                    "version {:?} is in entry {index}, the later {:?} in entry {}",
                    before.version, write.version, at.index
                );
                problems.push((why, [before.operation.call, write.operation.call]));
            }
        }
        for (why, calls) in problems {
            self.violation(MONOTONIC, why, &calls);
        }
    }

    /// Returns the newest write that is certainly at or before the observation's log position.
    fn newest_at(&self, obs: &Observation<'_>) -> Option<&KnownWrite<'a>> {
        let min_index = self.min_index.get(&obs.at.shard)?;
        let count = min_index.partition_point(|min| *min <= obs.upto);
        // The last write whose suffix minimum is within the bound is itself that minimum.
        count.checked_sub(1).map(|at| &self.writes[at])
    }

    fn check_seen(&mut self, obs: &Observation<'_>, seen: &SeenValue) {
        let newer = self.newest_at(obs);
        let newer = newer.filter(|write| write.version > Some(seen.version));
        if let Some(newer) = newer {
            let why = format!(
                "{:?} at version {} was read in entry {}, after version {:?} was written \
                 (entry {})",
                seen.value,
                seen.version,
                obs.upto,
                newer.version,
                newer.index_in(obs.at.shard)
            );
            let calls = [newer.operation.call, obs.operation.call];
            self.violation(NEWEST, why, &calls);
        }
        let source = self.writes.binary_search_by_key(&Some(seen.version), |write| write.version);
        let source = source.ok().map(|at| &self.writes[at]);
        let exact = source.and_then(|source| Some((source, source.exact?)));
        if let Some((source, exact)) =
            exact.filter(|(_, at)| at.shard == obs.at.shard && at.index > obs.at.index)
        {
            let why = format!(
                "{:?} was written by entry {} and read up to entry {}",
                seen.value, exact.index, obs.at.index
            );
            let calls = [source.operation.call, obs.operation.call];
            self.violation(FUTURE, why, &calls);
        }
    }

    fn check_absent(&mut self, obs: &Observation<'_>) {
        let Some(newest) = self.newest_at(obs).filter(|write| !write.is_delete()) else {
            return;
        };
        let may_be_deleted = self.may_be_deleted(obs.operation.end)
            || self.deleted_elsewhere(obs) > newest.version
            || self.deleted_in_entry(obs).is_some();
        if may_be_deleted {
            return;
        }
        let why = format!(
            "absent in entry {}, but version {:?} was written in entry {} and never deleted",
            obs.at.index,
            newest.version,
            newest.index_in(obs.at.shard)
        );
        let calls = [newest.operation.call, obs.operation.call];
        self.violation(ABSENT, why, &calls);
    }

    /// Returns the newest delete of the entry inside which the observation was made.
    fn deleted_in_entry(&self, obs: &Observation<'_>) -> Option<u64> {
        let is_mid_entry = obs.upto < obs.at.index;
        let is_delete_in_entry = |write: &&KnownWrite<'_>| {
            is_mid_entry && write.is_delete() && write.index_in(obs.at.shard) == obs.at.index
        };
        self.writes.iter().rev().find(is_delete_in_entry).and_then(|write| write.version)
    }

    /// Returns the newest delete that may precede the observation because it is in another shard's
    /// log or its position is unknown.
    fn deleted_elsewhere(&self, obs: &Observation<'_>) -> Option<u64> {
        let elsewhere = |write: &&KnownWrite<'_>| {
            write.is_delete()
                && (write.exact.is_none() || !write.indexes.contains_key(&obs.at.shard))
                && write.operation.begin < obs.operation.end
        };
        self.writes.iter().rev().find(elsewhere).and_then(|write| write.version)
    }

    /// Returns whether a delete with unknown outcome started before this event index.
    fn may_be_deleted(&self, before: usize) -> bool {
        self.unknown_deletes.iter().any(|begin| *begin < before)
    }

    fn check_conditions(&mut self) {
        let mut problems = Vec::new();
        for (at, write) in self.writes.iter().enumerate() {
            let before = at.checked_sub(1).map(|at| &self.writes[at]);
            let calls = |other: &KnownWrite<'_>| vec![other.operation.call, write.operation.call];
            match (&write.operation.action, before) {
                (Action::PutIfVersion { version, .. }, Some(before))
                    if before.version != Some(*version) =>
                {
                    let why = format!(
                        "version {:?} should follow {version}, but follows {:?}",
                        write.version, before.version
                    );
                    problems.push((why, calls(before)));
                }
                (Action::PutIfVersion { version, .. }, None) => {
                    let why = format!("the write should follow {version}, but is the first");
                    problems.push((why, vec![write.operation.call]));
                }
                (Action::PutIfAbsent { .. }, Some(before))
                    if !before.is_delete() && !self.may_be_deleted(write.operation.end) =>
                {
                    let why = format!("the key existed at version {:?}", before.version);
                    problems.push((why, calls(before)));
                }
                _ => {}
            }
        }
        for operation in self.operations {
            let Outcome::Ok(Response::Mismatch { seen, .. }) = &operation.outcome else {
                continue;
            };
            let condition_held = match &operation.action {
                Action::PutIfVersion { version, .. } => {
                    seen.as_ref().is_some_and(|seen| seen.version == *version)
                }
                Action::PutIfAbsent { .. } => seen.is_none(),
                _ => true,
            };
            if condition_held {
                let why = "the write was refused although its condition held".to_owned();
                problems.push((why, vec![operation.call]));
            }
        }
        for (why, calls) in problems {
            self.violation(CONDITION, why, &calls);
        }
    }

    /// Returns the version range of each completed operation. For an absent key the range starts at
    /// the newest write up to its entry (the delete, or a write before it), and extends to deletes
    /// in another shard or in the same entry.
    fn ranges(&self) -> BTreeMap<u64, VersionRange> {
        let mut ranges = BTreeMap::new();
        for write in &self.writes {
            let wrote = |version| VersionRange { min: version, max: version, is_write: true };
            ranges.extend(write.version.map(|version| (write.operation.call, wrote(version))));
        }
        for obs in self.operations.iter().filter_map(Observation::of) {
            let (min, max) = match obs.seen {
                Some(seen) => (seen.version, seen.version),
                None => {
                    let min = self.newest_at(&obs).and_then(|write| write.version).unwrap_or(0);
                    let changes_shard = self.min_index.keys().any(|shard| *shard != obs.at.shard);
                    let is_unbounded = changes_shard && self.may_be_deleted(obs.operation.end);
                    let elsewhere = self.deleted_elsewhere(&obs).max(self.deleted_in_entry(&obs));
                    (min, if is_unbounded { u64::MAX } else { min.max(elsewhere.unwrap_or(0)) })
                }
            };
            ranges.insert(obs.operation.call, VersionRange { min, max, is_write: false });
        }
        ranges
    }

    fn check_real_time(&mut self) {
        // Starts and ends in order; each index has only one of them.
        let mut events: BTreeSet<(usize, bool, usize)> = BTreeSet::new();
        for (at, operation) in self.operations.iter().enumerate() {
            events.insert((operation.begin, false, at));
            if operation.end != usize::MAX {
                events.insert((operation.end, true, at));
            }
        }
        let ranges = self.ranges();
        let mut completed: (u64, u64) = (0, 0);
        let mut problems = Vec::new();
        for (_, is_end, at) in events {
            let operation = &self.operations[at];
            let Some(&VersionRange { min, max, is_write }) = ranges.get(&operation.call) else {
                continue;
            };
            if is_end {
                if matches!(operation.outcome, Outcome::Ok(_)) {
                    completed = completed.max((min, operation.call));
                }
                continue;
            }
            let (newest, by) = completed;
            // A session read may lag behind other clients (checked above), and a bounded read by
            // its bound (checked below).
            if matches!(operation.action, Action::SessionGet | Action::BoundedGet { .. }) {
                continue;
            }
            if max < newest || (is_write && max == newest) {
                let verb = if is_write { "wrote" } else { "saw" };
                let why = format!("{verb} version {max} after {newest} had been returned");
                problems.push((why, vec![by, operation.call]));
            }
        }
        for (why, calls) in problems {
            self.violation(REAL_TIME, why, &calls);
        }
    }
}

impl Register<'_> {
    /// Checks that a read reflects all responses that precede its start by more than its bound or
    /// its reported staleness.
    fn check_bounds(&mut self) {
        let ranges = self.ranges();
        let mut responses: Vec<(u64, (u64, u64))> = Vec::new();
        for operation in self.operations {
            if let (Outcome::Ok(_), Some(range)) = (&operation.outcome, ranges.get(&operation.call))
            {
                responses.push((operation.end_us, (range.min, operation.call)));
            }
        }
        responses.sort_unstable();
        // Running maximum of the version, with its call.
        let mut newest = (0, 0);
        for (_, highest) in &mut responses {
            newest = newest.max(*highest);
            *highest = newest;
        }
        let mut problems = Vec::new();
        for operation in self.operations {
            let Outcome::Ok(Response::Read { age_ms, .. }) = &operation.outcome else { continue };
            let bound_ms = match &operation.action {
                Action::BoundedGet { ms } => Some(*ms),
                Action::SessionGet => None,
                // Other reads are checked by their order only.
                _ => continue,
            };
            let bounds = [(BOUND, bound_ms), (STALENESS, *age_ms)];
            for (rule, ms) in bounds.iter().filter_map(|(rule, ms)| Some((*rule, (*ms)?))) {
                let since = operation.begin_us.saturating_sub(ms * 1_000);
                let before = responses.partition_point(|(end_us, _)| *end_us < since);
                let newest = before.checked_sub(1).map(|at| responses[at].1);
                let seen = ranges.get(&operation.call).map_or(0, |range| range.max);
                if let Some((version, by)) = newest.filter(|(version, _)| *version > seen) {
                    let why = format!(
                        "read version {seen}, but {version} had been returned more than {ms} \
                         ms earlier"
                    );
                    problems.push((rule, why, vec![by, operation.call]));
                }
            }
            if let (Some(bound_ms), Some(age_ms)) = (bound_ms, *age_ms)
                && age_ms > bound_ms
            {
                let why =
                    format!("reported staleness of {age_ms} ms exceeds the bound of {bound_ms} ms");
                problems.push((BOUND, why, vec![operation.call]));
            }
        }
        for (rule, why, calls) in problems {
            self.violation(rule, why, &calls);
        }
    }
}
