//! Defines the calls of the model workload, each with its whole request and its whole result.
//!
//! A key has one character for each byte, so that it sorts as the bytes do. A value is a number, or
//! a text with the length of its padding, as in `c1-7+5000`.

use serde::{Deserialize, Serialize};

/// A call.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ModelOp {
    /// A put, a delete or an atomic batch.
    Batch {
        /// The operations.
        steps: Vec<Step>,
        /// `None` unless the call succeeded.
        reply: Option<Reply>,
    },
    /// An atomic delete-range, whose prefix names an entity.
    DeleteRange {
        /// The range.
        bounds: Bounds,
        /// The acknowledged version; 0 without a response.
        version: u64,
        /// The reported number of deleted keys.
        deleted: u64,
    },
    /// A get of one or more keys. They share an entity, unless it names a version.
    Get {
        /// The state that it asked for.
        at: ReadAt,
        /// Each key with its entry.
        found: Vec<(String, Option<Entry>)>,
    },
    /// A scan, with all its resumptions.
    Scan {
        /// The request.
        query: Query,
        /// The version of each page; at least one.
        versions: Vec<u64>,
        /// The entries of all pages, in the order returned.
        entries: Vec<(String, Entry)>,
        /// Whether it reached its last page.
        is_complete: bool,
    },
    /// A call failed with this error, which no fault explains.
    Error(String),
}

/// One operation of a batch.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Step {
    /// The key.
    pub key: String,
    /// What must hold before the batch.
    pub condition: Option<Condition>,
    /// What the operation does.
    pub change: Change,
}

/// A condition on a key.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// The key is absent.
    Absent,
    /// The key exists.
    Present,
    /// The key has this version.
    Version(u64),
    /// The key has this value.
    Value(String),
}

/// The kind of an operation.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Writes a value.
    Put(String, Ttl),
    /// Gives a key that exists this TTL in milliseconds, or none.
    Touch(Option<u64>),
    /// Deletes the key.
    Delete,
    /// Adds to a counter, and clears its TTL.
    Increment(i64),
    /// Adds to a counter, and keeps its TTL.
    IncrementKeepTtl {
        /// The amount.
        by: i64,
        /// The TTL of a counter that was absent.
        ttl_ms: Option<u64>,
        /// The lowest and the highest sum allowed.
        within: Option<[i64; 2]>,
    },
    /// Only checks the condition.
    Check,
    /// Returns the entry from before the batch.
    Get,
}

/// The TTL of a write, in milliseconds.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ttl {
    /// The key gets this one.
    Set(Option<u64>),
    /// A key that exists keeps its expiry, and another gets this TTL.
    Keep(Option<u64>),
}

/// The response to a batch.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// It was applied at this version.
    Applied(u64, Vec<StepResult>),
    /// A condition, a touch or a bounded increment failed.
    Refused(Vec<StepResult>),
    /// An increment overflowed, or its value was no number.
    Invalid,
}

/// The result of one operation.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct StepResult {
    /// Whether the operation refused the batch.
    pub failed: bool,
    /// The key's entry from before the batch, for such an operation or an applied get.
    pub current: Option<Entry>,
    /// The sum of an applied increment.
    pub counter: i64,
}

/// The state of a key that exists.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// `None` if the response says that it left the value out.
    pub value: Option<String>,
    /// The version of the write.
    pub version: u64,
    /// Milliseconds since 1970; `None` for never.
    pub expires_at_ms: Option<u64>,
}

/// The state that a get asks for.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReadAt {
    /// The newest.
    Newest,
    /// That of this version.
    Version(u64),
    /// Any from this version on: after a mark, in a session, or with 0 however stale.
    Since(u64),
}

/// A range of keys.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct Bounds {
    /// Inclusive.
    pub start: String,
    /// Exclusive.
    pub end: Option<String>,
    /// The beginning of every key.
    pub prefix: String,
}

impl Bounds {
    /// Returns whether the key is in the range.
    pub fn contains(&self, key: &str) -> bool {
        let is_before_end = self.end.as_deref().is_none_or(|end| key < end);
        self.start.as_str() <= key && is_before_end && key.starts_with(&self.prefix)
    }
}

/// The request of a scan.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct Query {
    /// The range.
    pub bounds: Bounds,
    /// The maximum number of keys.
    pub limit: Option<u64>,
    /// Whether the keys descend.
    pub reverse: bool,
    /// Whether the values are empty.
    pub keys_only: bool,
    /// The version; `None` for the newest.
    pub at: Option<u64>,
}

/// Returns the entity of a key or a prefix: all up to its first slash.
pub fn entity_of(key: &str) -> &str {
    key.find('/').map_or(key, |at| &key[..=at])
}
