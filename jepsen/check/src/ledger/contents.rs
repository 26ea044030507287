//! Compares a whole keyspace with the record: a copy with the state at its version, and a recovered
//! keyspace with the writes that must remain.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use coracle_client::Client;
use futures_util::TryStreamExt;

use super::{Effect, Record, Request, counters, fingerprint};

/// Time by which a restored key may outlive its original.
const LATE_MS_MAX: u64 = 30_000;

/// A key's value and metadata, as read from a backup or a cluster.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Stored {
    /// The value.
    pub value: Bytes,
    /// Its version.
    pub version: u64,
    /// Its expiry in milliseconds since 1970; `None` for never.
    pub expires_at_ms: Option<u64>,
}

/// The keys of one keyspace.
pub type Contents = BTreeMap<String, Stored>;

/// Where a copy comes from.
#[derive(Clone, Copy, Debug)]
pub enum Source {
    /// A backup, which keeps versions and expiry times.
    Backup,
    /// A restored keyspace.
    Restored {
        /// A time by which its scan had ended.
        read_by_ms: u64,
    },
}

/// What must remain of a write after a recovery.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Owed {
    /// It may be lost.
    Nothing,
    /// Its effect, at any version.
    Effect,
    /// Its effect, at the acknowledged version.
    Version,
}

/// The state of a key according to the record.
#[derive(Clone, Copy, Debug)]
struct Expected {
    fingerprint: u64,
    /// The value of a counter.
    count: i64,
    /// `None` if the outcome of its write is unknown.
    version: Option<u64>,
    ttl_ms: Option<u64>,
}

type State<'a> = BTreeMap<&'a str, Expected>;

/// A write with its key.
type Write<'a> = (&'a str, &'a Request);

/// Scans a keyspace.
pub async fn scan(client: &Client, keyspace: &str) -> Result<Contents, String> {
    let (mut entries, mut contents) =
        (client.keyspace(keyspace).scan(..).stream(), Contents::new());
    let failed = |error| format!("scan {keyspace}: {error}");
    while let Some(entry) = entries.try_next().await.map_err(failed)? {
        let (version, expires_at_ms) = (entry.version.0, entry.expires_at_ms);
        contents.insert(text(&entry.key), Stored { value: entry.value, version, expires_at_ms });
    }
    Ok(contents)
}

/// Returns a key as [`Contents`] holds it.
pub fn text(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}

/// Formats the beginning of a value.
pub fn shown(value: Option<&Bytes>) -> String {
    let beginning = |it: &Bytes| format!("{:?}", String::from_utf8_lossy(&it[..it.len().min(16)]));
    value.map_or_else(|| "absent".to_owned(), beginning)
}

/// Returns a version's time in milliseconds since 1970.
pub fn version_ms(version: u64) -> u64 {
    version >> 16
}

/// Describes each key in which `found` differs from the keyspace at `version`.
///
/// Keys that are equal up to their first `/` form a *unit*, which lies in one entity, and which one
/// client writes one request at a time. A write of unknown outcome may be applied at any later
/// time, wholly or not at all. It must be the last of its unit, unless the unit is one key that is
/// only put and deleted.
pub fn differences(record: &Record, version: u64, source: Source, found: &Contents) -> Vec<String> {
    let mut units = BTreeMap::<&str, Vec<Write<'_>>>::new();
    for (key, writes) in record {
        let unit = key.split_once('/').map_or(key.as_str(), |(unit, _)| unit);
        let writes = writes.iter().filter(|write| !write.is_refused());
        units.entry(unit).or_default().extend(writes.map(|write| (key.as_str(), write)));
    }
    let mut lines = Vec::new();
    for mut writes in units.into_values() {
        writes.sort_by_key(|(_, write)| write.began);
        let keys: BTreeSet<&str> = writes.iter().map(|(key, _)| *key).collect();
        let (newest, states) = states(&writes, version);
        let differences_from = |state: State<'_>| -> Vec<String> {
            let of_key = |key: &&str| {
                let why = difference(state.get(*key), found.get(*key), newest..=version, source)?;
                Some(format!("{key} {why}"))
            };
            keys.iter().filter_map(of_key).collect()
        };
        let candidates = states.into_iter().map(differences_from);
        lines.extend(candidates.min_by_key(Vec::len).unwrap_or_default());
    }
    lines.extend(strangers(record, found));
    lines
}

/// Describes what is wrong with the keys that were `found` after a recovery. Each key must be a
/// counter, or have one put.
pub fn losses(
    record: &Record,
    owed: impl Fn(&str, &Request) -> Owed,
    found: &Contents,
) -> Vec<String> {
    let mut lines = Vec::new();
    for (key, writes) in record {
        let stored = found.get(key);
        lines.extend(match writes.as_slice() {
            [put] if put.effect.value().is_some() => loss(key, put, owed(key, put), stored),
            increments => {
                let must_stay = |write: &Request| owed(key, write) != Owed::Nothing;
                counters::miscount(key, increments, must_stay, stored.map(|it| &it.value[..]))
            }
        });
    }
    lines.extend(strangers(record, found));
    lines
}

fn loss(key: &str, put: &Request, owed: Owed, found: Option<&Stored>) -> Option<String> {
    let Some(found) = found else {
        return (owed != Owed::Nothing).then(|| format!("{key} is lost: {:?}", put.fate));
    };
    if put.effect.value() != Some(fingerprint(&found.value)) {
        return Some(format!("{key} holds {}", shown(Some(&found.value))));
    }
    let ack = put.ack().filter(|ack| owed == Owed::Version && ack.version != found.version)?;
    Some(format!("{key} is at {}, but was acknowledged at {}", found.version, ack.version))
}

/// Describes the keys that exist although none of their writes can have been applied.
fn strangers(record: &Record, found: &Contents) -> Vec<String> {
    let of_key = |key: &String| match record.get(key) {
        None => Some(format!("{key} was never written")),
        Some(writes) => {
            writes.iter().all(Request::is_refused).then(|| format!("{key} was refused"))
        }
    };
    found.keys().filter_map(of_key).collect()
}

/// Returns a unit's newest acknowledged version up to `version`, and its possible states there.
fn states<'a>(writes: &[Write<'a>], version: u64) -> (u64, Vec<State<'a>>) {
    let (mut state, mut newest, mut unknown) = (State::new(), 0, Vec::<Write<'a>>::new());
    for &(key, write) in writes {
        match write.ack() {
            Some(ack) if ack.version > version => break,
            Some(ack) => {
                apply(&mut state, key, write);
                newest = ack.version;
            }
            None => unknown.push((key, write)),
        }
    }
    let mut states = vec![state];
    for batch in unknown.chunk_by(|one, next| one.1.began == next.1.began) {
        let mut state = states[0].clone();
        batch.iter().for_each(|&(key, write)| apply(&mut state, key, write));
        states.push(state);
    }
    (newest, states)
}

fn apply<'a>(state: &mut State<'a>, key: &'a str, write: &Request) {
    let old = state.remove(key);
    let (fingerprint, count, ttl_ms) = match write.effect {
        Effect::Read => unreachable!("reads have a ledger of their own"),
        Effect::Delete => return,
        Effect::Put { value, ttl_ms } => (value, 0, ttl_ms),
        Effect::Increment(by) => {
            let count = old.map_or(0, |old| old.count) + by;
            (fingerprint(count.to_string().as_bytes()), count, None)
        }
    };
    let version = write.ack().map(|ack| ack.version);
    state.insert(key, Expected { fingerprint, count, version, ttl_ms });
}

/// Describes how one key differs, if it does. A write of unknown outcome has one of the `versions`,
/// which end at that of the copy.
fn difference(
    expected: Option<&Expected>,
    found: Option<&Stored>,
    versions: RangeInclusive<u64>,
    source: Source,
) -> Option<String> {
    let Some(expected) = expected else {
        return found.map(|it| format!("must be absent, but is {}", shown(Some(&it.value))));
    };
    let version = *versions.end();
    let (now_ms, late_ms) = match source {
        Source::Backup => (version_ms(version), 0),
        Source::Restored { read_by_ms } => (read_by_ms, LATE_MS_MAX),
    };
    // The earliest and the latest expiry. A write of unknown outcome has no known time.
    let ends = expected.ttl_ms.map(|ttl_ms| match expected.version {
        Some(own) => version_ms(own) + ttl_ms..=version_ms(own) + ttl_ms + late_ms,
        None => 0..=version_ms(version) + ttl_ms + late_ms,
    });
    let Some(found) = found else {
        let has_expired = ends.is_some_and(|ends| *ends.start() <= now_ms);
        return (!has_expired).then(|| format!("is missing: {expected:?}"));
    };
    if fingerprint(&found.value) != expected.fingerprint {
        let value = shown(Some(&found.value));
        return Some(format!("is {value} at {} instead of {expected:?}", found.version));
    }
    let ends_in_time = match (&ends, found.expires_at_ms) {
        (Some(ends), Some(end)) => ends.contains(&end),
        (ends, end) => ends.is_none() && end.is_none(),
    };
    if !ends_in_time {
        return Some(format!("expires at {:?} instead of {ends:?}", found.expires_at_ms));
    }
    let has_right_version = match (source, expected.version) {
        (Source::Backup, Some(own)) => found.version == own,
        (Source::Backup, None) => versions.contains(&found.version),
        (Source::Restored { .. }, _) => found.version > version,
    };
    (!has_right_version)
        .then(|| format!("has version {}; its write had {:?}", found.version, expected.version))
}
