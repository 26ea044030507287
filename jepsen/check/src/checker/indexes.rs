//! Checks queries of indexes against scans, and appends against the messages that they leave.
//!
//! A query must equal the scan at its version, filtered and sorted by `definition`, which shares no
//! code with the nodes. That needs no replay of the writes, so an unknown outcome ends no check. An
//! index that answers before it is filled breaks the same rule.

mod definition;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{LOST, Violation};
use crate::history::calls::{Call, CallEnd};
use crate::history::model::entity_of;
use crate::situation::Situation;
pub use definition::{Bound, DEFINITIONS, Definition, Query};

const EXACT: &str = "a query returns the scan at its version, filtered and sorted";
const FRESH: &str = "a query includes every write acknowledged before it";
const ANSWERS: &str = "a filled index answers until it is dropped";
const NO_GAPS: &str = "the numbers of appends have no gaps, and end at their counter";
const RISING: &str = "the numbers of appends rise with their versions";
const ONCE: &str = "an append is applied at most once, and a refused one never";
const FOLLOWER: &str = "a reader of what follows its last number misses nothing";
const ERROR: &str = "only a fault fails a call";

/// The entities that have a counter and messages.
pub const CHANNELS: [&str; 2] = ["c0/", "c1/"];
/// The name of a channel's counter.
pub const COUNTER: &str = "last";
/// The prefix of a channel's messages.
pub const MESSAGES: &str = "msg/";
/// Queries after the faults that must have returned keys. With fewer, a run proves nothing.
pub const FINAL_QUERIES_MIN: usize = 4;

/// A key with its entry.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct Row {
    /// The key.
    pub key: String,
    /// The value.
    pub value: String,
    /// The version of its write.
    pub version: u64,
    /// Its expiry, if any.
    pub expires_at_ms: Option<u64>,
}

/// One append.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct Message {
    /// One of [`CHANNELS`].
    pub channel: String,
    /// The value, which is unique.
    pub value: String,
    /// The returned number; 0 without a response.
    pub number: u64,
}

/// A write of any kind.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct Write {
    /// Its keys and prefixes.
    pub keys: Vec<String>,
    /// Its appends.
    pub messages: Vec<Message>,
    /// The returned version; 0 without a response, and for a transaction.
    pub version: u64,
}

/// An answered query.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct Read {
    /// The request.
    pub query: Query,
    /// The version of the answer.
    pub version: u64,
    /// The answer.
    pub found: Vec<Row>,
    /// The whole keyspace at that version.
    pub scanned: Vec<Row>,
}

/// A call of the index workload.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IndexOp {
    /// Writes keys.
    Write(Write),
    /// Queries an index.
    Read(Read),
    /// Learns from a query that its index is unknown or not filled.
    Refused(Query),
    /// Learns that the index of this name is filled.
    Filled(String),
    /// Begins to drop the index of this name, which is never used again.
    Drop(String),
    /// Reads the keys of a channel's messages after a number.
    Follow(String, u64, Vec<String>),
    /// Fails in a way that no fault explains.
    Error(String),
}

/// A rule, the key or index, and the details.
type Problem = (&'static str, String, String);

/// Returns the key of a message.
pub fn message_key(channel: &str, number: u64) -> String {
    format!("{channel}{MESSAGES}{number:020}")
}

/// Returns the first violation of each rule; their `calls` are indexes into the history.
pub fn check(calls: &[Call<IndexOp>]) -> Vec<Violation> {
    let finals: Vec<&Read> =
        reads(calls).filter(|(client, _)| *client == 0).map(|it| it.1).collect();
    let answered = finals.iter().filter(|read| !read.found.is_empty()).count();
    let last = finals.last().filter(|_| answered >= FINAL_QUERIES_MIN);
    let places = last.map(|last| places_of(&last.scanned));
    let (mut documents, mut rules) = (BTreeMap::new(), BTreeSet::new());
    let mut violations = Vec::new();
    for (at, call) in (0..).zip(calls) {
        let problem = match &call.act {
            IndexOp::Write(write) => {
                places.as_ref().and_then(|it| check_appends(call.end, write, it))
            }
            IndexOp::Read(read) => check_answer(read, &mut documents)
                .or_else(|| check_freshness(calls, call, read))
                .or_else(|| CHANNELS.iter().find_map(|it| check_channel(it, &read.scanned))),
            IndexOp::Refused(query) => check_refusal(calls, call, query),
            IndexOp::Follow(channel, after, keys) => {
                let mut numbered = (after + 1..).zip(keys);
                let gap = numbered.find(|(number, key)| **key != message_key(channel, *number));
                gap.map(|(number, key)| (FOLLOWER, key.clone(), format!("{number} is next")))
            }
            IndexOp::Error(error) => Some((ERROR, "any".to_owned(), error.clone())),
            IndexOp::Filled(_) | IndexOp::Drop(_) => None,
        };
        let problem = problem.filter(|(rule, ..)| rules.insert(*rule));
        violations.extend(problem.map(|(rule, key, why)| Violation {
            rule,
            key,
            why,
            calls: vec![at],
        }));
    }
    if last.is_none() {
        let why = format!("only {answered} queries have returned keys after the faults");
        violations.push(Violation::no_final_read(&why));
    }
    violations
}

/// Returns a situation for each call during the faults that shows one.
pub fn situations(calls: &[Call<IndexOp>]) -> Vec<Situation> {
    let of_call = |call: &Call<IndexOp>| match &call.act {
        IndexOp::Read(read) if !read.found.is_empty() => Some(Situation::QueryChecked),
        IndexOp::Refused(_) => Some(Situation::QueryRefused),
        IndexOp::Filled(_) => Some(Situation::IndexFilled),
        IndexOp::Follow(_, _, keys) if !keys.is_empty() => Some(Situation::AppendsFollowed),
        _ => None,
    };
    calls.iter().filter(|call| call.client > 0).filter_map(of_call).collect()
}

/// Returns the answered queries, each with its client.
fn reads(calls: &[Call<IndexOp>]) -> impl Iterator<Item = (u32, &Read)> {
    calls.iter().filter_map(|call| match &call.act {
        IndexOp::Read(read) => Some((call.client, read)),
        _ => None,
    })
}

/// Groups rows by their values.
fn places_of(rows: &[Row]) -> BTreeMap<&str, Vec<&Row>> {
    let mut places: BTreeMap<&str, Vec<&Row>> = BTreeMap::new();
    for row in rows {
        places.entry(row.value.as_str()).or_default().push(row);
    }
    places
}

/// Compares an answer with its scan. `documents` keeps the values that have been parsed.
fn check_answer<'a>(
    Read { query, version, found, scanned }: &'a Read,
    documents: &mut BTreeMap<&'a str, Option<Value>>,
) -> Option<Problem> {
    for Row { value, .. } in scanned {
        documents.entry(value.as_str()).or_insert_with(|| serde_json::from_str(value).ok());
    }
    let rows = scanned.iter().map(|row| (row, documents[row.value.as_str()].as_ref()));
    let expected = query.select(rows);
    let at = (0..found.len().max(expected.len())).find(|at| found.get(*at) != expected.get(*at))?;
    let (found, expected) = (found.get(at), expected.get(at));
    let why = format!("{query:?} at {version} has {found:?} in place {at}, not {expected:?}");
    Some((EXACT, found.or(expected)?.key.clone(), why))
}

fn check_freshness(calls: &[Call<IndexOp>], call: &Call<IndexOp>, read: &Read) -> Option<Problem> {
    // A query of one entity asks only its shard, whose clock may be behind those of others.
    let entity = read.query.entity();
    let is_covered = |key: &&String| entity.as_ref().is_none_or(|it| it == entity_of(key));
    let mut earlier = calls.iter().filter(|it| read.query.at.is_none() && it.is_before(call));
    earlier.find_map(|earlier| match &earlier.act {
        IndexOp::Write(Write { keys, version, .. }) if *version > read.version => {
            let why = format!("written at {version}, and {:?} at {}", read.query, read.version);
            Some((FRESH, keys.iter().find(is_covered)?.clone(), why))
        }
        _ => None,
    })
}

fn check_refusal(calls: &[Call<IndexOp>], call: &Call<IndexOp>, query: &Query) -> Option<Problem> {
    let (filled, drop) = (IndexOp::Filled(query.index.clone()), IndexOp::Drop(query.index.clone()));
    let was_filled = calls.iter().any(|it| it.act == filled && it.is_before(call));
    let may_be_dropped = calls.iter().any(|it| it.act == drop && !call.is_before(it));
    // An old version may precede the end of the fill.
    (was_filled && !may_be_dropped && query.at.is_none())
        .then(|| (ANSWERS, query.index.clone(), format!("{query:?} was refused")))
}

/// Checks a channel's messages and its counter at one version.
fn check_channel(channel: &str, rows: &[Row]) -> Option<Problem> {
    let (prefix, counter) = (format!("{channel}{MESSAGES}"), format!("{channel}{COUNTER}"));
    let (mut number, mut version) = (0, 0);
    for row in rows.iter().filter(|row| row.key.starts_with(&prefix)) {
        if row.key != message_key(channel, number + 1) {
            return Some((NO_GAPS, row.key.clone(), format!("it follows {number}")));
        } else if row.version < version {
            return Some((RISING, row.key.clone(), format!("at {}, after {version}", row.version)));
        }
        (number, version) = (number + 1, row.version);
    }
    let count = rows.iter().find(|row| row.key == counter).map_or("0", |row| row.value.as_str());
    let why = format!("it is {count}, and the last message is {number}");
    (count != number.to_string()).then_some((NO_GAPS, counter, why))
}

/// Finds a write's messages among the final rows, which `places` has by their values.
fn check_appends(
    end: CallEnd,
    write: &Write,
    places: &BTreeMap<&str, Vec<&Row>>,
) -> Option<Problem> {
    write.messages.iter().find_map(|Message { channel, value, number }| {
        let rows = places.get(value.as_str()).map_or(&[][..], Vec::as_slice);
        let key = message_key(channel, *number);
        let is_as_returned =
            |row: &&Row| row.key == key && [0, row.version].contains(&write.version);
        let rule = match end {
            _ if rows.len() > usize::from(end != CallEnd::Fail) => ONCE,
            CallEnd::Ok if !rows.iter().any(is_as_returned) => LOST,
            _ => return None,
        };
        Some((rule, key, format!("an append that ended {end:?} has left {rows:?}")))
    })
}
