//! Records the clients' writes with their versions, and compares data with the state at a version.
//!
//! Writes go to *units*: sets of keys in one entity, which one client writes one request at a time.
//! A write of unknown outcome may be applied at any later time, so it is the last of its unit. A
//! unit then has two possible states, with all of that write or with none of it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::testbed::contents::{Contents, Stored, shown};

/// Time by which a restored key may outlive its original.
const LATE_MS_MAX: u64 = 30_000;

/// What a write does to one key.
#[derive(Clone, Debug)]
pub(super) enum Change {
    Put { value: Bytes, ttl_ms: Option<u64> },
    Delete,
    Increment(i64),
}

/// One request, which is atomic.
#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) changes: Vec<(String, Change)>,
    /// `None` if the outcome is unknown.
    pub(super) version: Option<u64>,
}

/// Where the compared data come from.
#[derive(Clone, Copy, Debug)]
pub(super) enum Source {
    /// A base, which keeps versions and expiry times.
    Base,
    /// A restored keyspace, whose scan had ended by this time.
    Restored { read_by_ms: u64 },
}

/// All writes that were or may have been applied, by keyspace and unit.
#[derive(Clone, Debug, Default)]
pub(super) struct Ledger(BTreeMap<&'static str, BTreeMap<String, Vec<Write>>>);

/// The state of a key according to the ledger.
#[derive(Clone)]
struct Expected {
    value: Bytes,
    version: Option<u64>,
    ttl_ms: Option<u64>,
}

type State<'a> = BTreeMap<&'a str, Expected>;

/// Returns a version's time in milliseconds since 1970.
pub(super) fn version_ms(version: u64) -> u64 {
    version >> 16
}

impl Ledger {
    /// Appends a write to its unit.
    pub(super) fn record(&mut self, keyspace: &'static str, unit: &str, write: Write) {
        let writes = self.0.entry(keyspace).or_default().entry(unit.to_owned()).or_default();
        let is_open = writes.last().is_none_or(|last| last.version.is_some());
        assert!(is_open, "a write of unknown outcome is the last of its unit");
        writes.push(write);
    }

    /// Returns all writes.
    pub(super) fn writes(&self) -> impl Iterator<Item = &Write> {
        self.0.values().flat_map(BTreeMap::values).flatten()
    }

    /// Returns the highest acknowledged version.
    pub(super) fn highest_version(&self) -> u64 {
        self.writes().filter_map(|write| write.version).max().unwrap_or(0)
    }

    /// Describes each key in which `found` differs from a keyspace at `version`.
    pub(super) fn differences(
        &self,
        keyspace: &str,
        version: u64,
        source: Source,
        found: &Contents,
    ) -> Vec<String> {
        let (mut lines, mut known) = (Vec::new(), BTreeSet::<&str>::new());
        for writes in self.0.get(keyspace).into_iter().flat_map(BTreeMap::values) {
            let changes = writes.iter().flat_map(|write| &write.changes);
            let keys: BTreeSet<&str> = changes.map(|(key, _)| key.as_str()).collect();
            let differences_from = |state: State<'_>| -> Vec<String> {
                let of_key = |key: &&str| {
                    let why = difference(state.get(*key), found.get(*key), version, source)?;
                    Some(format!("{key} {why}"))
                };
                keys.iter().filter_map(of_key).collect()
            };
            let candidates = states(writes, version).into_iter().map(differences_from);
            lines.extend(candidates.min_by_key(Vec::len).unwrap_or_default());
            known.extend(keys);
        }
        let foreign = found.keys().filter(|key| !known.contains(key.as_str()));
        lines.extend(foreign.map(|key| format!("{key} was never written")));
        lines
    }
}

/// Returns the possible states of a unit at `version`.
fn states(writes: &[Write], version: u64) -> Vec<State<'_>> {
    let mut state = State::new();
    for write in writes {
        match write.version {
            Some(own) if own > version => break,
            Some(_) => apply(&mut state, write),
            None => {
                let without = state.clone();
                apply(&mut state, write);
                return vec![without, state];
            }
        }
    }
    vec![state]
}

fn apply<'a>(state: &mut State<'a>, write: &'a Write) {
    for (key, change) in &write.changes {
        let old = state.remove(key.as_str());
        let (value, ttl_ms) = match change {
            Change::Delete => continue,
            Change::Put { value, ttl_ms } => (value.clone(), *ttl_ms),
            Change::Increment(by) => {
                let text = old.map(|old| String::from_utf8_lossy(&old.value).into_owned());
                let count: i64 = text.map_or(0, |it| it.parse().expect("counters get no puts"));
                (Bytes::from((count + by).to_string()), None)
            }
        };
        state.insert(key, Expected { value, version: write.version, ttl_ms });
    }
}

/// Describes how one key differs, if it does.
fn difference(
    expected: Option<&Expected>,
    found: Option<&Stored>,
    version: u64,
    source: Source,
) -> Option<String> {
    let Some(expected) = expected else {
        return found.map(|it| format!("must be absent, but is {}", shown(Some(&it.value))));
    };
    let (now_ms, late_ms) = match source {
        Source::Base => (version_ms(version), 0),
        Source::Restored { read_by_ms } => (read_by_ms, LATE_MS_MAX),
    };
    // The earliest and the latest expiry. A write of unknown outcome has no known time.
    let ends = expected.ttl_ms.map(|ttl_ms| match expected.version {
        Some(own) => version_ms(own) + ttl_ms..=version_ms(own) + ttl_ms + late_ms,
        None => 0..=version_ms(version) + ttl_ms + late_ms,
    });
    let Some(found) = found else {
        let has_expired = ends.is_some_and(|ends| *ends.start() <= now_ms);
        return (!has_expired).then(|| format!("is missing: {}", shown(Some(&expected.value))));
    };
    if found.value != expected.value {
        let (found, expected) = (shown(Some(&found.value)), shown(Some(&expected.value)));
        return Some(format!("is {found} instead of {expected}"));
    }
    let ends_in_time = match (&ends, found.expires_at_ms) {
        (Some(ends), Some(end)) => ends.contains(&end),
        (ends, end) => ends.is_none() && end.is_none(),
    };
    if !ends_in_time {
        return Some(format!("expires at {:?} instead of {ends:?}", found.expires_at_ms));
    }
    let has_right_version = match (source, expected.version) {
        (Source::Base, Some(own)) => found.version == own,
        (Source::Base, None) => found.version <= version,
        (Source::Restored { .. }, _) => found.version > version,
    };
    (!has_right_version)
        .then(|| format!("has version {}; its write had {:?}", found.version, expected.version))
}

#[cfg(test)]
mod tests;
