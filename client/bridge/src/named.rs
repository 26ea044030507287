//! Defines calls that consist of a name and arguments, and their results. Both native modules
//! convert these without knowing the call, so a new one needs no code in either.

use std::time::Duration;

use bytes::Bytes;
use coracle_client::{Change, Entry, IndexInfo, KeyValue, Version};

use crate::range::Range;

/// The calls that change nothing, so that their outcome is never unknown.
const READS: &str = "cachedGet snapshot indexes queueInfo deadTasks deadLetters watch subscribe \
                     consume next extend held lost left";

/// The type of an argument.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Type {
    /// [`Value::Flag`].
    Flag,
    /// [`Value::Count`].
    Count,
    /// [`Value::Counter`].
    Counter,
    /// [`Value::Version`].
    Version,
    /// [`Value::Duration`].
    Duration,
    /// [`Value::Text`].
    Text,
    /// A [`Value::List`] of [`Value::Text`].
    Texts,
    /// [`Value::Bytes`].
    Bytes,
}

/// All arguments: the name here and in Python, the name in JavaScript, and the type.
pub const ARGUMENTS: &[(&str, &str, Type)] = &[
    ("number", "number", Type::Count),
    ("name", "name", Type::Text),
    ("id", "id", Type::Text),
    ("key", "key", Type::Bytes),
    ("value", "value", Type::Bytes),
    ("body", "body", Type::Bytes),
    ("start", "start", Type::Bytes),
    ("end", "end", Type::Bytes),
    ("prefix", "prefix", Type::Bytes),
    ("after", "after", Type::Version),
    ("with_snapshot", "withSnapshot", Type::Flag),
    ("with_before", "withBefore", Type::Flag),
    ("keys_only", "keysOnly", Type::Flag),
    ("drain", "drain", Type::Flag),
    ("limit", "limit", Type::Count),
    ("fields", "fields", Type::Texts),
    ("match", "match", Type::Text),
    ("by", "by", Type::Counter),
    ("min", "min", Type::Counter),
    ("max", "max", Type::Counter),
    ("entity", "entity", Type::Text),
    ("ring", "ring", Type::Text),
    ("reason", "reason", Type::Text),
    ("attempts", "attempts", Type::Count),
    ("ttl", "ttlMs", Type::Duration),
    ("expires_at", "expiresAtMs", Type::Count),
    ("cached", "cachedMs", Type::Duration),
    ("delay", "delayMs", Type::Duration),
    ("history", "historyMs", Type::Duration),
    ("keep", "keepMs", Type::Duration),
    ("lease", "leaseMs", Type::Duration),
    ("time_limit", "timeLimitMs", Type::Duration),
    ("ack_timeout", "ackTimeoutMs", Type::Duration),
    ("backoff_min", "backoffMinMs", Type::Duration),
    ("backoff_max", "backoffMaxMs", Type::Duration),
];

/// An argument or a result.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// Nothing.
    Null,
    /// True or false.
    Flag(bool),
    /// A count or a time, far below 2⁵³.
    Count(u64),
    /// The value of a counter.
    Counter(i64),
    /// A version.
    Version(Version),
    /// A span of time.
    Duration(Duration),
    /// Text.
    Text(String),
    /// Bytes.
    Bytes(Bytes),
    /// An entry.
    Entry(Entry),
    /// An entry with its key.
    Item(KeyValue),
    /// A list.
    List(Vec<Value>),
    /// An object with these names in JavaScript, and a tuple in Python.
    Record(Vec<(&'static str, Value)>),
}

/// A call by name. `operations.rs` and `feed.rs` list the names.
#[derive(Clone, Debug)]
pub struct Named {
    /// The call's name.
    pub call: String,
    /// The arguments that were given, by their first name in [`ARGUMENTS`].
    pub arguments: Vec<(&'static str, Value)>,
}

impl Named {
    /// Returns whether the call may change data.
    pub(crate) fn is_write(&self) -> bool {
        !READS.split(' ').any(|read| read == self.call)
    }

    pub(crate) fn flag(&self, name: &str) -> bool {
        matches!(self.get(name), Some(Value::Flag(true)))
    }

    pub(crate) fn count(&self, name: &str) -> Option<u64> {
        if let Value::Count(count) = self.get(name)? { Some(*count) } else { None }
    }

    pub(crate) fn counter(&self, name: &str) -> Option<i64> {
        if let Value::Counter(counter) = self.get(name)? { Some(*counter) } else { None }
    }

    pub(crate) fn version(&self, name: &str) -> Option<Version> {
        if let Value::Version(version) = self.get(name)? { Some(*version) } else { None }
    }

    pub(crate) fn duration(&self, name: &str) -> Option<Duration> {
        if let Value::Duration(span) = self.get(name)? { Some(*span) } else { None }
    }

    /// Returns a text; empty if it was not given.
    pub(crate) fn text(&self, name: &str) -> &str {
        if let Some(Value::Text(text)) = self.get(name) { text.as_str() } else { "" }
    }

    /// Returns a list of texts; empty if it was not given.
    pub(crate) fn texts(&self, name: &str) -> Vec<&str> {
        let Some(Value::List(items)) = self.get(name) else { return Vec::new() };
        let texts = items.iter().filter_map(|item| match item {
            Value::Text(text) => Some(text.as_str()),
            _ => None,
        });
        texts.collect()
    }

    /// Returns bytes; empty if they were not given.
    pub(crate) fn bytes(&self, name: &str) -> Bytes {
        if let Some(Value::Bytes(bytes)) = self.get(name) { bytes.clone() } else { Bytes::new() }
    }

    pub(crate) fn range(&self) -> Range {
        let end = self.get("end").map(|_| self.bytes("end"));
        Range { start: self.bytes("start"), end, prefix: self.bytes("prefix") }
    }

    pub(crate) fn limit(&self) -> usize {
        usize::try_from(self.count("limit").unwrap_or_default()).unwrap_or(usize::MAX)
    }

    fn get(&self, name: &str) -> Option<&Value> {
        self.arguments.iter().find(|(found, _)| *found == name).map(|(_, value)| value)
    }
}

impl Value {
    pub(crate) fn entry(entry: Option<Entry>) -> Value {
        entry.map_or(Value::Null, Value::Entry)
    }

    pub(crate) fn index(info: IndexInfo) -> Value {
        Value::Record(vec![
            ("name", Value::Text(info.name)),
            ("fields", Value::List(info.fields.into_iter().map(Value::Text).collect())),
            ("match", info.matching.map_or(Value::Null, Value::Text)),
            ("filled", Value::Flag(info.filled)),
            ("shards", Value::Count(info.shards.into())),
            ("shardsFilled", Value::Count(info.shards_filled.into())),
            ("keysRead", Value::Count(info.keys_read)),
        ])
    }

    pub(crate) fn change(change: Change) -> Value {
        Value::Record(vec![
            ("key", Value::Bytes(change.key)),
            ("version", Value::Version(change.version)),
            ("entry", Value::entry(change.entry)),
            ("before", Value::entry(change.before)),
            ("beforeLeftOut", Value::Flag(change.before_left_out)),
        ])
    }
}
