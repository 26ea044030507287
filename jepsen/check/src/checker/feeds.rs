//! Checks histories of watches against the writes, against each other, and against scans.
//!
//! A change is *known* if its write was acknowledged or any stream reported it, which covers
//! delete-ranges and writes with an unknown outcome. Every stream must have every known change of
//! its range between its start and its last resolved version.
//!
//! The client resumes a broken stream unnoticed, and may then repeat changes above the last
//! resolved version. Those repeats are violations only in streams that no fault disturbs.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Violation;
use crate::history::calls::{Call, CallEnd};

const COMPLETE: &str = "every change up to a resolved version has arrived";
const ONCE: &str = "a change arrives once, and before its version is resolved";
const ORDER: &str = "changes of an entity arrive in the order of their versions";
const RISING: &str = "resolved versions never fall";
const WRITTEN: &str = "a change equals its write";
const BEFORE: &str = "a change carries the entry that it replaced";
const EQUAL: &str = "a snapshot with its changes equals a scan";
const GONE: &str = "VERSION_GONE names an oldest version above the cursor";
const LATER: &str = "a write after a watch has opened lies above its first resolved version";
const PROMPT: &str = "without faults, a change arrives within 2 s";

/// Longest delay of a change without faults. A poll that missed it would wait up to 10 s.
pub const DELAY_US_MAX: u64 = 2_000_000;
/// A version's upper bits are milliseconds.
const COUNTER_BITS: u32 = 16;

/// A change, or an entry of a scan.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct Seen {
    /// The key, as `KEYSPACE:ENTITY/NAME`.
    pub key: String,
    /// The version of the write.
    pub version: u64,
    /// The value, which is unique; `None` for a deletion.
    pub value: Option<u64>,
    /// The expiry; `None` for never.
    pub expires_at_ms: Option<u64>,
    /// The version of the replaced entry, if the stream asked for it and there was one.
    pub before: Option<u64>,
}

/// Where a stream starts.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Start {
    /// At its first resolved version.
    Now,
    /// Likewise, after the entries at that version.
    Snapshot,
    /// After a version.
    After(u64),
}

/// The request of a stream.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Opening {
    /// The prefix of its keys, with the keyspace.
    pub prefix: String,
    /// Where it starts.
    pub start: Start,
    /// Whether it asks for replaced entries.
    pub with_before: bool,
    /// Whether all faults have ended.
    pub is_calm: bool,
}

/// An operation of the feed workload. A client reads one stream per `slot` at a time.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FeedOp {
    /// Writes keys of one entity atomically.
    Write {
        /// The keys and values; `None` deletes.
        effects: Vec<(String, Option<u64>)>,
        /// The acknowledged version; 0 without a response.
        version: u64,
    },
    /// Deletes a range. Even a failed call may have deleted a part.
    Clear {
        /// The prefix of the keys.
        prefix: String,
    },
    /// Opens a stream, in place of the slot's previous one.
    Open {
        /// The slot.
        slot: usize,
        /// The request.
        opening: Opening,
    },
    /// Receives a resolved version.
    Resolved {
        /// The slot.
        slot: usize,
        /// The changes since the previous resolved version, in order of arrival.
        changes: Vec<Seen>,
        /// The version.
        version: u64,
    },
    /// Scans a stream's range at a version that it has resolved.
    Scan {
        /// The slot.
        slot: usize,
        /// The version.
        version: u64,
        /// The entries, in key order.
        entries: Vec<Seen>,
    },
    /// Receives `VERSION_GONE`.
    Gone {
        /// The slot.
        slot: usize,
        /// The oldest version that the error names.
        oldest: Option<u64>,
    },
    /// Waits for the change of an acknowledged write, after all faults have ended.
    Wait {
        /// The key.
        key: String,
    },
}

/// Returns the violations in a history; their `calls` are indexes into it.
pub fn check(calls: &[Call<FeedOp>]) -> Vec<Violation> {
    let ledger = Ledger::of(calls);
    let mut streams: BTreeMap<(u32, usize), Stream> = BTreeMap::new();
    let (mut violations, mut has_final_read) = (Vec::new(), false);
    let mut opened: Vec<Opened> = Vec::new();
    for (at, call) in (0..).zip(calls) {
        let mut found = Found { at, violations: &mut violations };
        match &call.act {
            FeedOp::Write { effects, version } if call.is_ok() => {
                for (key, _) in effects {
                    if let Some(it) = opened.iter().find(|it| it.hides(key, *version, call)) {
                        found.add(LATER, key, format!("version {version} after {}", it.version));
                    }
                }
            }
            FeedOp::Write { .. } | FeedOp::Clear { .. } => {}
            FeedOp::Open { slot, opening } => {
                let previous = streams.remove(&(call.client, *slot));
                streams.insert((call.client, *slot), Stream::open(opening, previous));
            }
            FeedOp::Resolved { slot, changes, version } => {
                let Some(stream) = streams.get_mut(&(call.client, *slot)) else { continue };
                if stream.resolved.is_none() {
                    let prefix = stream.opening.prefix.clone();
                    opened.push(Opened { at_us: call.ended_us, prefix, version: *version });
                }
                stream.resolve(changes, *version, &ledger, &mut found);
            }
            FeedOp::Scan { slot, version, entries } => {
                let Some(stream) = streams.get(&(call.client, *slot)) else { continue };
                has_final_read |= stream.opening.is_calm;
                stream.compare(*version, entries, &mut found);
            }
            FeedOp::Gone { slot, oldest } => {
                let Some(stream) = streams.get(&(call.client, *slot)) else { continue };
                if stream.resolved.is_some() && *oldest <= stream.resolved {
                    let why = format!("oldest {oldest:?}, resolved {:?}", stream.resolved);
                    found.add(GONE, &stream.opening.prefix, why);
                }
            }
            FeedOp::Wait { key } => {
                let waited_us = call.ended_us - call.began_us;
                if waited_us > DELAY_US_MAX {
                    found.add(PROMPT, key, format!("waited {} ms", waited_us / 1_000));
                }
            }
        }
    }
    if !has_final_read {
        violations
            .push(Violation::no_final_read("no stream was compared with a scan after the faults"));
    }
    violations
}

/// The first resolved version of a stream that starts from now or from a snapshot.
struct Opened {
    at_us: u64,
    prefix: String,
    version: u64,
}

impl Opened {
    /// Returns whether a write began after the stream had opened, and yet lies before its start.
    fn hides(&self, key: &str, version: u64, write: &Call<FeedOp>) -> bool {
        version <= self.version && self.at_us < write.began_us && key.starts_with(&self.prefix)
    }
}

/// Collects the violations of one call.
struct Found<'a> {
    at: u64,
    violations: &'a mut Vec<Violation>,
}

impl Found<'_> {
    fn add(&mut self, rule: &'static str, key: &str, why: String) {
        self.violations.push(Violation { rule, key: key.to_owned(), why, calls: vec![self.at] });
    }
}

/// What the whole history says about the writes.
#[derive(Default)]
struct Ledger<'a> {
    /// Values of the known changes, by version and key. Acknowledged writes take precedence.
    known: BTreeMap<(u64, &'a str), Option<u64>>,
    acknowledged: BTreeSet<(u64, &'a str)>,
    /// Keys and values of writes with an unknown outcome.
    unknown: BTreeSet<(&'a str, Option<u64>)>,
    cleared: BTreeSet<&'a str>,
}

impl<'a> Ledger<'a> {
    fn of(calls: &'a [Call<FeedOp>]) -> Ledger<'a> {
        let mut ledger = Ledger::default();
        for call in calls {
            match (&call.act, call.end) {
                (FeedOp::Write { effects, version }, CallEnd::Ok) => {
                    for (key, value) in effects {
                        ledger.known.insert((*version, key.as_str()), *value);
                        ledger.acknowledged.insert((*version, key.as_str()));
                    }
                }
                (FeedOp::Write { effects, .. }, CallEnd::Unknown) => {
                    let effects = effects.iter().map(|(key, value)| (key.as_str(), *value));
                    ledger.unknown.extend(effects);
                }
                (FeedOp::Clear { prefix }, _) => {
                    ledger.cleared.insert(prefix.as_str());
                }
                (FeedOp::Resolved { changes, .. }, _) => {
                    for change in changes {
                        let id = (change.version, change.key.as_str());
                        ledger.known.entry(id).or_insert(change.value);
                    }
                }
                _ => {}
            }
        }
        ledger
    }

    /// Returns whether a write can have caused the change.
    fn explains(&self, change: &Seen) -> bool {
        let (key, id) = (change.key.as_str(), (change.version, change.key.as_str()));
        let is_cleared = self.cleared.iter().any(|prefix| key.starts_with(*prefix));
        self.known.get(&id) == Some(&change.value)
            && (self.acknowledged.contains(&id)
                || self.unknown.contains(&(key, change.value))
                || (change.value.is_none() && is_cleared))
    }
}

/// What a stream has delivered so far.
struct Stream {
    opening: Opening,
    /// The last resolved version, or the version to start after.
    resolved: Option<u64>,
    /// The version of the snapshot that `changes` builds on; `None` if there is none.
    base: Option<u64>,
    /// The snapshot and all changes, by key and version. A resumed stream inherits them.
    changes: BTreeMap<String, BTreeMap<u64, Seen>>,
    /// The highest version of each entity in this stream.
    newest: BTreeMap<String, u64>,
}

impl Stream {
    fn open(opening: &Opening, previous: Option<Stream>) -> Stream {
        let mut stream = Stream {
            opening: opening.clone(),
            resolved: None,
            base: None,
            changes: BTreeMap::new(),
            newest: BTreeMap::new(),
        };
        let Start::After(after) = opening.start else { return stream };
        stream.resolved = Some(after);
        if let Some(previous) = previous
            && previous.opening.prefix == opening.prefix
            && previous.base.is_some_and(|base| base <= after)
            && previous.resolved >= Some(after)
        {
            (stream.base, stream.changes) = (previous.base, previous.changes);
            for versions in stream.changes.values_mut() {
                versions.retain(|version, _| *version <= after);
            }
        }
        stream
    }

    fn resolve(&mut self, changes: &[Seen], version: u64, ledger: &Ledger, found: &mut Found) {
        for change in changes {
            if !ledger.explains(change) || !change.key.starts_with(&self.opening.prefix) {
                found.add(WRITTEN, &change.key, format!("no write in the range gives {change:?}"));
            }
            if self.resolved.is_some() {
                self.check_arrival(change, found);
            }
            let versions = self.changes.entry(change.key.clone()).or_default();
            versions.insert(change.version, change.clone());
        }
        let Some(previous) = self.resolved else {
            self.resolved = Some(version);
            self.base = (self.opening.start == Start::Snapshot).then_some(version);
            return;
        };
        if version < previous {
            return found.add(RISING, &self.opening.prefix, format!("{version} after {previous}"));
        }
        self.resolved = Some(version);
        let due = ledger.known.range((previous + 1, "")..(version + 1, ""));
        for ((written, key), _) in due {
            if key.starts_with(&self.opening.prefix) && !self.has(key, *written) {
                found.add(COMPLETE, key, format!("version {written} is missing at {version}"));
            }
        }
    }

    fn check_arrival(&mut self, change: &Seen, found: &mut Found) {
        let (key, version) = (change.key.as_str(), change.version);
        let is_repeat = self.has(key, version);
        if Some(version) <= self.resolved || (is_repeat && self.opening.is_calm) {
            return found.add(ONCE, key, format!("version {version}, after {:?}", self.resolved));
        }
        let entity = key.split_once('/').map_or(key, |(entity, _)| entity);
        let newest = self.newest.entry(entity.to_owned()).or_default();
        if !is_repeat && version < *newest {
            found.add(ORDER, key, format!("version {version} after {newest}"));
        }
        *newest = version.max(*newest);
        if self.opening.with_before && self.base.is_some() {
            let replaced = self.entry(key, version - 1).filter(|old| old.is_live(version));
            let expected = replaced.map(|old| old.version);
            if change.before != expected {
                found.add(BEFORE, key, format!("expected {expected:?} in {change:?}"));
            }
        }
    }

    fn compare(&self, version: u64, entries: &[Seen], found: &mut Found) {
        if self.base.is_none() {
            return;
        }
        let scanned: BTreeMap<&String, &Seen> = entries.iter().map(|it| (&it.key, it)).collect();
        let keys: BTreeSet<&String> = self.changes.keys().chain(scanned.keys().copied()).collect();
        let content = |seen: &Seen| (seen.version, seen.value, seen.expires_at_ms);
        for key in keys {
            let built = self.entry(key, version).filter(|it| it.is_live(version)).map(content);
            let read = scanned.get(key).copied().map(content);
            if built != read {
                found.add(EQUAL, key, format!("at {version}: built {built:?}, scanned {read:?}"));
            }
        }
    }

    fn has(&self, key: &str, version: u64) -> bool {
        self.changes.get(key).is_some_and(|versions| versions.contains_key(&version))
    }

    /// Returns the key's last change up to a version.
    fn entry(&self, key: &str, version: u64) -> Option<&Seen> {
        self.changes.get(key)?.range(..=version).next_back().map(|(_, seen)| seen)
    }
}

impl Seen {
    fn is_live(&self, version: u64) -> bool {
        self.value.is_some() && self.expires_at_ms.is_none_or(|ms| version >> COUNTER_BITS < ms)
    }
}
