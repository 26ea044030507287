//! Defines the values that successful calls return, and decodes them from wire responses.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::v1;

use crate::mark::WriteMark;
use crate::topology::{NodeId, ShardId};

/// MVCC timestamp of a write. Increases along a shard's log; all keys of a batch share one.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct Version(pub u64);

impl fmt::Display for Version {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(out)
    }
}

/// A stored value with its metadata.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Entry {
    /// The value. It shares the response's buffer, so copy small values that you keep for long.
    pub value: Bytes,
    /// Version of the write that stored the value.
    pub version: Version,
    /// Expiry in milliseconds since 1970; `None` for never.
    pub expires_at_ms: Option<u64>,
}

/// A key with its value, from a scan.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The value; empty in a keys-only scan.
    pub value: Bytes,
    /// Version of the write that stored the value.
    pub version: Version,
    /// Expiry in milliseconds since 1970; `None` for never.
    pub expires_at_ms: Option<u64>,
}

/// Log position of a response, and the replica that served it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Served {
    /// The serving shard.
    pub shard: ShardId,
    /// Term of the entry at `index`.
    pub term: u64,
    /// Index of the write's log entry, or of the last entry that the read reflects.
    pub index: u64,
    /// The serving node.
    pub node: NodeId,
    /// Whether the node served as the shard's leader.
    pub leader: bool,
    /// Upper bound on the staleness of a read; zero for linearizable reads.
    pub staleness: Duration,
    /// Whether this is the stored result of an earlier attempt, which was applied or failed its
    /// condition.
    pub decided_before: bool,
    /// Whether that attempt precedes `index`. Its original position is not reported after a split
    /// or merge.
    pub or_earlier: bool,
}

/// Result of [`Get::read`](crate::request::Get::read): the entry and where it was read.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Read {
    /// `None` when the key is absent.
    pub entry: Option<Entry>,
    /// Replica and log position of the read.
    pub served: Served,
}

/// A write that was applied.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Written {
    /// Version of the write.
    pub version: Version,
    /// Position in the shard's log.
    pub served: Served,
}

impl Written {
    /// Returns 52 URL-safe characters that name this write, such as for a cookie. Any client of the
    /// cluster can pass them to [`Get::after_write`](crate::request::Get::after_write).
    pub fn mark(&self) -> String {
        WriteMark { shard: self.served.shard, index: self.served.index }.encode()
    }
}

/// Result of a conditional write. A failed condition is not an error.
#[derive(Clone, Debug, Eq, PartialEq)]
#[must_use = "the condition may have failed: check `is_applied`"]
pub enum Cas {
    /// The condition held, and the write was applied.
    Applied(Written),
    /// The condition failed; nothing was changed.
    Mismatch {
        /// The entry that the condition was compared with; `None` if the key was absent.
        current: Option<Entry>,
        /// Log position at which the condition was evaluated.
        served: Served,
    },
}

impl Cas {
    /// Returns whether the write was applied.
    pub fn is_applied(&self) -> bool {
        matches!(self, Cas::Applied(_))
    }
}

/// Result of an atomic batch.
#[derive(Clone, Debug, Eq, PartialEq)]
#[must_use = "a condition may have failed: check `applied`"]
pub struct BatchOutcome {
    /// The version of all its writes; `None` when a condition failed and nothing was changed.
    pub applied: Option<Version>,
    /// One result per operation, in request order. A batch over several entities reports at least
    /// one failed condition, but perhaps not all.
    pub results: Vec<OperationOutcome>,
    /// Position in the log of the shard of the batch's [home](crate::request::Batch).
    pub served: Served,
}

impl BatchOutcome {
    /// Returns the batch's [mark](Written::mark); `None` when a condition failed.
    pub fn mark(&self) -> Option<String> {
        self.applied.map(|version| Written { version, served: self.served }.mark())
    }
}

/// Result of one operation in a batch.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct OperationOutcome {
    /// Whether this operation's condition failed.
    pub condition_failed: bool,
    /// The entry that failed the condition; `None` if the key was absent.
    pub current: Option<Entry>,
    /// Whether `current` has its version but no value. Either the values exceeded the response
    /// limit, or a late retry found the value outside the keyspace's history.
    pub value_left_out: bool,
    /// New value of the counter after an applied increment, or the number of an append.
    pub counter: i64,
}

/// Result of an increment.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Counter {
    /// The new value.
    pub value: i64,
    /// The write.
    pub written: Written,
}

impl Entry {
    pub(crate) fn from_wire(entry: v1::Entry) -> Entry {
        Entry {
            value: entry.value,
            version: Version(entry.version),
            expires_at_ms: (entry.expires_at_ms != 0).then_some(entry.expires_at_ms),
        }
    }
}

impl KeyValue {
    pub(crate) fn from_wire(pair: v1::KeyValue) -> KeyValue {
        let entry = Entry::from_wire(pair.entry.unwrap_or_default());
        KeyValue {
            key: pair.key,
            value: entry.value,
            version: entry.version,
            expires_at_ms: entry.expires_at_ms,
        }
    }
}

impl Served {
    pub(crate) fn from_wire(served: Option<&v1::Served>) -> Served {
        // A response without the field decodes as node 0 in term 0.
        let served = served.copied().unwrap_or_default();
        Served {
            shard: ShardId(served.shard),
            term: served.term,
            index: served.index,
            node: NodeId(served.node),
            leader: served.leader,
            staleness: Duration::from_millis(served.staleness_ms),
            decided_before: served.decided_before,
            or_earlier: served.or_earlier,
        }
    }
}

impl Cas {
    pub(crate) fn from_wire(
        applied: bool,
        version: u64,
        current: Option<v1::Entry>,
        served: Option<v1::Served>,
    ) -> Cas {
        let served = Served::from_wire(served.as_ref());
        if applied {
            Cas::Applied(Written { version: Version(version), served })
        } else {
            Cas::Mismatch { current: current.map(Entry::from_wire), served }
        }
    }
}

impl BatchOutcome {
    pub(crate) fn from_wire(response: v1::WriteResponse) -> BatchOutcome {
        BatchOutcome {
            applied: response.applied.then_some(Version(response.version)),
            results: response.results.into_iter().map(OperationOutcome::from_wire).collect(),
            served: Served::from_wire(response.served.as_ref()),
        }
    }
}

impl OperationOutcome {
    fn from_wire(result: v1::OperationResult) -> OperationOutcome {
        OperationOutcome {
            condition_failed: result.condition_failed,
            current: result.current.map(Entry::from_wire),
            value_left_out: result.value_left_out,
            counter: result.counter,
        }
    }
}
