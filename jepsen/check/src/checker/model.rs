//! Checks every field of every result against a model of the keyspace. Trusts only the versions of
//! acknowledged writes, and checks those against real time.
//!
//! The applied writes are replayed in the order of their versions, which gives the state at every
//! version. Expiry depends on versions alone, so wrong clocks change nothing. A call with a version
//! must match the state at that version. A refused batch or a get has none, and must match the
//! state at some version between those of the calls before and after it. A retry thus passes only
//! with the result of the attempt that decided it.
//!
//! A write with unknown outcome may take effect at any later time. From the last version that is
//! known to precede it, its entities are not checked.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use super::{LOST, Violation};
use crate::history::calls::{Call, CallEnd};
use crate::history::model::{
    Change, Condition, Entry, ModelOp, Query, ReadAt, Reply, Step, StepResult, Ttl, entity_of,
};

const REAL_TIME: &str = "versions respect real time";
const APPLIED: &str = "an applied write has the results of the state before its version";
const REFUSED: &str = "a refused write has the results of a state during its call";
const GET: &str = "a get returns the state that it asks for";
const ONE_VERSION: &str = "all pages of a scan have its version";
const SCAN: &str = "a scan returns exactly its range at its version";
const ERROR: &str = "only a fault fails a call";

/// A version's upper bits are milliseconds.
pub(crate) const COUNTER_BITS: u32 = 16;

/// Returns the violations in a history; their `calls` are indexes into it.
pub fn check(calls: &[Call<ModelOp>]) -> Vec<Violation> {
    let mut model = Model::new(calls);
    let mut writes: Vec<(u64, usize)> =
        (0..calls.len()).filter_map(|at| Some((written_at(&calls[at])?, at))).collect();
    writes.sort_unstable();
    let mut problems = Vec::new();
    for (version, at) in writes {
        problems.extend(model.replay(&calls[at], version).map(|problem| (at, problem)));
    }
    for (at, call) in calls.iter().enumerate() {
        let problem = match &call.act {
            ModelOp::Batch { reply: Some(Reply::Applied(..)) | None, .. } => None,
            ModelOp::Batch { steps, reply: Some(reply) } => model.check_refusal(call, steps, reply),
            ModelOp::DeleteRange { .. } => None,
            ModelOp::Get { at, found } => model.check_get(call, *at, found),
            ModelOp::Scan { query, versions, entries, is_complete } => model
                .check_scan_version(call, query, versions)
                .or_else(|| model.check_scan(query, versions[0], entries, *is_complete)),
            ModelOp::Error(error) => Some((ERROR, "any", error.clone())),
        };
        problems.extend(problem.map(|problem| (at, problem)));
    }
    let violation = |(at, (rule, key, why)): (usize, Problem<'_>)| Violation {
        rule,
        key: format!("{key:?}"),
        why,
        calls: vec![at as u64],
    };
    let mut violations: Vec<Violation> = problems.into_iter().map(violation).collect();
    let is_final = |call: &Call<ModelOp>| {
        let ModelOp::Scan { query, is_complete, .. } = &call.act else { return false };
        call.client == 0 && *is_complete && *query == Query::default()
    };
    if !calls.iter().any(is_final) {
        violations.push(Violation::no_final_read("there is no final scan"));
    }
    violations
}

/// A rule, the key or entity, and the details.
type Problem<'a> = (&'static str, &'a str, String);

/// The keyspace at every version.
struct Model<'a> {
    /// The writes of every key that a batch names, by version; `None` is a delete.
    keys: BTreeMap<&'a str, Vec<(u64, Option<Entry>)>>,
    entities: BTreeMap<&'a str, Entity>,
}

/// What is known about the versions of an entity.
#[derive(Default)]
struct Entity {
    /// The ends of the calls that have a version, in order, each with the highest version so far.
    ended: Vec<(u64, u64)>,
    /// The starts of the applied writes, in order, each with the lowest version from there on.
    began: Vec<(u64, u64)>,
    /// The version of the last write replayed.
    replayed: u64,
    /// The versions at which a key is written or expires.
    changes: BTreeSet<u64>,
    /// The highest version that no write with unknown outcome can have changed, if there is one.
    known_until: Option<u64>,
}

impl Entity {
    /// Returns the highest version that a call had returned before this time.
    fn version_before(&self, time_us: u64) -> u64 {
        let count = self.ended.partition_point(|(ended_us, _)| *ended_us < time_us);
        count.checked_sub(1).map_or(0, |last| self.ended[last].1)
    }

    /// Returns the lowest version of a write that began after this time.
    fn version_after(&self, time_us: u64) -> u64 {
        let count = self.began.partition_point(|(began_us, _)| *began_us <= time_us);
        self.began.get(count).map_or(u64::MAX, |(_, version)| *version)
    }

    fn is_known_at(&self, version: u64) -> bool {
        self.known_until.is_none_or(|until| version <= until)
    }

    /// Returns the versions that a call may have seen. The end is exclusive.
    fn during(&self, call: &Call<ModelOp>) -> [u64; 2] {
        [self.version_before(call.began_us), self.version_after(call.ended_us)]
    }

    /// Returns whether one of these versions may have a state that `matches`.
    fn has_match(&self, [from, to]: [u64; 2], matches: impl Fn(u64) -> bool) -> bool {
        let mut later = self.changes.range(from..).take_while(|version| **version < to);
        !self.is_known_at(to - 1) || matches(from) || later.any(|version| matches(*version))
    }
}

impl<'a> Model<'a> {
    /// Creates the model without any write, and orders the calls of each entity.
    fn new(calls: &'a [Call<ModelOp>]) -> Model<'a> {
        let mut model = Model { keys: BTreeMap::new(), entities: BTreeMap::new() };
        for call in calls {
            if let ModelOp::Batch { steps, .. } = &call.act {
                model.keys.extend(steps.iter().map(|step| (step.key.as_str(), Vec::new())));
            }
        }
        for call in calls {
            let read_at = match &call.act {
                ModelOp::Get { at: ReadAt::Version(version), .. } => Some(*version),
                ModelOp::Scan { versions, .. } => versions.first().copied(),
                _ => None,
            };
            for name in model.entities_of(call) {
                let (entity, written) = (model.entities.entry(name).or_default(), written_at(call));
                entity.ended.extend(written.or(read_at).map(|version| (call.ended_us, version)));
                entity.began.extend(written.map(|version| (call.began_us, version)));
            }
            // A replica may serve a write before its writer knows of it.
            let ModelOp::Get { found, .. } = &call.act else { continue };
            for (key, entry) in found {
                let entity = model.entities.entry(entity_of(key)).or_default();
                entity.ended.extend(entry.as_ref().map(|entry| (call.ended_us, entry.version)));
            }
        }
        for Entity { ended, began, .. } in model.entities.values_mut() {
            ended.sort_unstable();
            (1..ended.len()).for_each(|at| ended[at].1 = ended[at].1.max(ended[at - 1].1));
            began.sort_unstable();
            (1..began.len())
                .rev()
                .for_each(|at| began[at - 1].1 = began[at].1.min(began[at - 1].1));
        }
        for call in calls.iter().filter(|call| call.end == CallEnd::Unknown) {
            for name in model.entities_of(call) {
                let entity = model.entities.entry(name).or_default();
                let before = entity.version_before(call.began_us);
                entity.known_until = Some(before.min(entity.known_until.unwrap_or(u64::MAX)));
            }
        }
        model
    }

    fn entities_of(&self, call: &'a Call<ModelOp>) -> BTreeSet<&'a str> {
        match &call.act {
            ModelOp::Batch { steps, .. } => steps.iter().map(|step| entity_of(&step.key)).collect(),
            ModelOp::DeleteRange { bounds, .. } => [entity_of(&bounds.prefix)].into(),
            ModelOp::Get { found, .. } => found.iter().map(|(key, _)| entity_of(key)).collect(),
            ModelOp::Scan { query, .. } => {
                let keys = self.keys.keys().copied();
                keys.filter(|key| query.bounds.contains(key)).map(entity_of).collect()
            }
            ModelOp::Error(_) => BTreeSet::new(),
        }
    }

    fn is_known_at(&self, key: &str, version: u64) -> bool {
        self.entities.get(entity_of(key)).is_none_or(|entity| entity.is_known_at(version))
    }

    /// Returns a key's entry at a version, unless it is absent or has expired.
    fn entry(&self, key: &str, version: u64) -> Option<&Entry> {
        let writes = self.keys.get(key)?;
        let count = writes.partition_point(|(written, _)| *written <= version);
        let entry = writes[..count].last()?.1.as_ref()?;
        entry.expires_at_ms.is_none_or(|ms| version >> COUNTER_BITS < ms).then_some(entry)
    }

    /// Adds a write whose version is the highest so far, and checks its results.
    fn replay(&mut self, call: &'a Call<ModelOp>, version: u64) -> Option<Problem<'a>> {
        let mut problem = None;
        for name in self.entities_of(call) {
            let (writes, wrong) = self.effects(&call.act, name, version);
            let entity = self.entities.get_mut(name).expect("every call's entities were added");
            let before = entity.version_before(call.began_us).max(entity.replayed);
            if version <= before {
                problem = Some((REAL_TIME, name, format!("wrote at {version}, after {before}")));
            } else if entity.is_known_at(version) {
                problem = problem.or(wrong.map(|why| (APPLIED, name, why)));
            }
            entity.replayed = version;
            entity.changes.insert(version);
            for (key, entry) in writes {
                let expires_at_ms = entry.as_ref().and_then(|entry| entry.expires_at_ms);
                entity.changes.extend(expires_at_ms.map(|ms| ms << COUNTER_BITS));
                self.keys.entry(key).or_default().push((version, entry));
            }
        }
        problem
    }

    /// Returns what an applied write does to an entity, and what is wrong with its results.
    fn effects(
        &self,
        act: &'a ModelOp,
        entity: &str,
        version: u64,
    ) -> (Writes<'a>, Option<String>) {
        match act {
            ModelOp::Batch { steps, reply: Some(Reply::Applied(_, results)) } => {
                let part = part_of(steps, steps, entity);
                let (expected, writes) = self.evaluate(&part, version);
                let found = part_of(steps, results, entity).into_iter().cloned().collect();
                let found = Reply::Applied(version, found);
                let is_wrong = found != expected || results.len() != steps.len();
                (writes, is_wrong.then(|| format!("{part:?} gave {found:?}, not {expected:?}")))
            }
            ModelOp::DeleteRange { bounds, deleted, .. } => {
                let keys = self.keys.keys().copied().filter(|key| bounds.contains(key));
                let live = keys.filter(|key| self.entry(key, version).is_some());
                let writes: Writes<'a> = live.map(|key| (key, None)).collect();
                let count = writes.len() as u64;
                let why = || format!("{bounds:?} deleted {deleted} keys at {version}, not {count}");
                (writes, (*deleted != count).then(why))
            }
            _ => unreachable!("only applied writes are replayed"),
        }
    }

    /// Returns the reply to operations on one entity at a version, and what they write.
    fn evaluate(&self, steps: &[&'a Step], version: u64) -> (Reply, Writes<'a>) {
        let before = |step: &Step| self.entry(&step.key, version).cloned();
        let failure = |step: &Step| StepResult { failed: true, current: before(step), counter: 0 };
        let check = |step: &&Step| match holds(step.condition.as_ref(), before(step)) {
            true => StepResult::default(),
            false => failure(step),
        };
        let mut results: Vec<StepResult> = steps.iter().map(check).collect();
        if results.iter().any(|result| result.failed) {
            return (Reply::Refused(results), Writes::new());
        }
        let mut writes = Writes::new();
        for (at, step) in steps.iter().copied().enumerate() {
            let old = writes.get(step.key.as_str()).cloned().unwrap_or_else(|| before(step));
            let value = old.as_ref().and_then(|old| old.value.clone());
            let mut add = |by: i64| {
                let sum = value.as_deref().unwrap_or("0").parse::<i64>().ok()?.checked_add(by)?;
                results[at].counter = sum;
                Some(sum)
            };
            // `None` if the operation fails like a condition.
            let put = match step.change {
                Change::Put(ref value, ttl) => Some((value.clone(), ttl)),
                Change::Touch(ttl_ms) => value.map(|value| (value, Ttl::Set(ttl_ms))),
                Change::Increment(by) => {
                    let Some(sum) = add(by) else { return (Reply::Invalid, Writes::new()) };
                    Some((sum.to_string(), Ttl::Set(None)))
                }
                Change::IncrementKeepTtl { by, ttl_ms, within } => {
                    let Some(sum) = add(by) else { return (Reply::Invalid, Writes::new()) };
                    let is_within = within.is_none_or(|[min, max]| (min..=max).contains(&sum));
                    is_within.then(|| (sum.to_string(), Ttl::Keep(ttl_ms)))
                }
                Change::Delete => {
                    writes.insert(&step.key, None);
                    continue;
                }
                Change::Get => {
                    results[at].current = before(step);
                    continue;
                }
                Change::Check => continue,
            };
            let Some((value, ttl)) = put else {
                results.fill(StepResult::default());
                results[at] = failure(step);
                // A touch that compares nothing returns no value.
                if matches!(step.change, Change::Touch(_)) && step.condition.is_none() {
                    results[at].current.iter_mut().for_each(|entry| entry.value = None);
                }
                return (Reply::Refused(results), Writes::new());
            };
            let expires_at_ms = match (ttl, old) {
                (Ttl::Keep(_), Some(old)) => old.expires_at_ms,
                (Ttl::Keep(ms) | Ttl::Set(ms), _) => ms.map(|ms| (version >> COUNTER_BITS) + ms),
            };
            writes.insert(&step.key, Some(Entry { value: Some(value), version, expires_at_ms }));
        }
        (Reply::Applied(version, results), writes)
    }

    /// Checks a batch that was refused or invalid. One entity must explain it.
    fn check_refusal(
        &self,
        call: &'a Call<ModelOp>,
        steps: &'a [Step],
        reply: &Reply,
    ) -> Option<Problem<'a>> {
        let (names, mut why) = (self.entities_of(call), format!("{steps:?} gave {reply:?}"));
        for name in &names {
            let (entity, part) = (&self.entities[name], part_of(steps, steps, name));
            let matches = |version| match (self.evaluate(&part, version).0, reply) {
                (Reply::Refused(expected), Reply::Refused(found)) if names.len() > 1 => {
                    is_excerpt(&part_of(steps, found, name), &expected)
                }
                (expected, _) => expected == *reply,
            };
            let during @ [from, to] = entity.during(call);
            if entity.has_match(during, matches) {
                return None;
            }
            let (first, _) = self.evaluate(&part, from);
            why += &format!("; {name} between {from} and {to} first gives {first:?}");
        }
        Some((REFUSED, names.first()?, why))
    }

    fn check_get(
        &self,
        call: &Call<ModelOp>,
        at: ReadAt,
        found: &'a [(String, Option<Entry>)],
    ) -> Option<Problem<'a>> {
        let differs_at = |version| {
            found.iter().find(|(key, entry)| {
                self.is_known_at(key, version) && self.entry(key, version) != entry.as_ref()
            })
        };
        let entity = &self.entities[entity_of(&found.first()?.0)];
        let during @ [from, _] = match at {
            ReadAt::Newest => entity.during(call),
            ReadAt::Version(version) => [version, version + 1],
            ReadAt::Since(version) => [version, u64::MAX],
        };
        let (key, entry) = differs_at(from)?;
        let may_be_later = !matches!(at, ReadAt::Version(_));
        if may_be_later && entity.has_match(during, |version| differs_at(version).is_none()) {
            return None;
        }
        let expected = self.entry(key, from);
        Some((GET, key, format!("{at:?} gave {entry:?}; at {from} it is {expected:?}")))
    }

    fn check_scan_version(
        &self,
        call: &'a Call<ModelOp>,
        query: &Query,
        versions: &[u64],
    ) -> Option<Problem<'a>> {
        let version = query.at.or(versions.first().copied());
        if versions.is_empty() || versions.iter().any(|page| Some(*page) != version) {
            return Some((ONE_VERSION, "any", format!("{query:?} has pages at {versions:?}")));
        }
        let names = self.entities_of(call).into_iter().filter(|_| query.at.is_none());
        let floors = names.map(|name| (self.entities[name].version_before(call.began_us), name));
        let (before, name) = floors.max().filter(|(before, _)| *before > versions[0])?;
        Some((REAL_TIME, name, format!("scanned at {}, after {before}", versions[0])))
    }

    fn check_scan(
        &self,
        query: &Query,
        version: u64,
        entries: &'a [(String, Entry)],
        is_complete: bool,
    ) -> Option<Problem<'a>> {
        let limit = query.limit.map_or(usize::MAX, |limit| limit as usize);
        if let Some((key, _)) = entries.get(limit) {
            return Some((SCAN, key, format!("{query:?} returned {} keys", entries.len())));
        }
        let mut keys: Vec<&'a str> = self.keys.keys().copied().collect();
        keys.retain(|key| query.bounds.contains(key));
        if query.reverse {
            keys.reverse();
        }
        let may_end_early = !is_complete || entries.len() == limit;
        let mut returned = entries.iter().peekable();
        for key in keys {
            if may_end_early && returned.peek().is_none() {
                break;
            }
            let found = returned.next_if(|(next, _)| next == key).map(|(_, entry)| entry);
            let mut expected = self.entry(key, version).cloned();
            if query.keys_only {
                expected.iter_mut().for_each(|entry| entry.value = Some(String::new()));
            }
            if self.is_known_at(key, version) && found != expected.as_ref() {
                let version_of = |entry: &Entry| entry.version;
                let is_lost = found.map(version_of) < expected.as_ref().map(version_of);
                let rule = if is_lost && *query == Query::default() { LOST } else { SCAN };
                let next = returned.peek().map(|(next, _)| next);
                let why = format!(
                    "{query:?} at {version} gave {found:?}, not {expected:?}; next is {next:?}"
                );
                return Some((rule, key, why));
            }
        }
        let (key, _) = returned.next()?;
        Some((SCAN, key, format!("{query:?} at {version} repeats the key, or must not have it")))
    }
}

/// The new entry of each written key; `None` is a delete.
type Writes<'a> = BTreeMap<&'a str, Option<Entry>>;

/// Returns the version of an applied write.
fn written_at(call: &Call<ModelOp>) -> Option<u64> {
    match call.act {
        ModelOp::Batch { reply: Some(Reply::Applied(version, _)), .. } => Some(version),
        ModelOp::DeleteRange { version, .. } if call.is_ok() => Some(version),
        _ => None,
    }
}

/// Of one item per operation, returns those of an entity.
fn part_of<'a, T>(steps: &[Step], items: &'a [T], entity: &str) -> Vec<&'a T> {
    let part = steps.iter().zip(items).filter(|(step, _)| entity_of(&step.key) == entity);
    part.map(|(_, item)| item).collect()
}

fn holds(condition: Option<&Condition>, entry: Option<Entry>) -> bool {
    match (condition, entry) {
        (None, _) | (Some(Condition::Absent), None) | (Some(Condition::Present), Some(_)) => true,
        (Some(Condition::Version(version)), Some(entry)) => entry.version == *version,
        (Some(Condition::Value(value)), Some(entry)) => entry.value.as_ref() == Some(value),
        _ => false,
    }
}

/// Returns whether `found` has some of the expected failures, perhaps without their values. A batch
/// over several entities promises no more.
fn is_excerpt(found: &[&StepResult], expected: &[StepResult]) -> bool {
    let matches = |(found, expected): (&&StepResult, &StepResult)| {
        let mut bare = expected.clone();
        bare.current.iter_mut().for_each(|entry| entry.value = None);
        [&StepResult::default(), expected, &bare].contains(found)
    };
    found.iter().any(|result| result.failed) && found.iter().zip(expected).all(matches)
}
