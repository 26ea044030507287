//! Defines the results of calls as plain data.

use bytes::Bytes;
use coracle_client::{
    BatchOutcome, DeleteProgress, Entry, KeyValue, Page, Read, Served, Stats, Version,
};

use crate::failure::Failure;
use crate::named::Value;

/// The number of a call, and its result.
pub type Reply = (u64, Result<Answer, Failure>);

/// The result of a successful call. Each [`Kind`](crate::Kind) names its variant.
#[derive(Clone, Debug)]
pub enum Answer {
    /// No value.
    Done,
    /// The entry, if the key exists, and where it was read.
    Read(Read),
    /// One entry per key, in request order; `None` for an absent key.
    Entries(Vec<Option<Entry>>),
    /// All keys of a scan within a transaction.
    Items(Vec<KeyValue>),
    /// The result of a single write.
    Write(WriteResult),
    /// The result of a batch, its mark if it was applied, and the expiry for each increment.
    Batch(BatchOutcome, Option<String>, Vec<Option<u64>>),
    /// One page of a scan. It may be empty even before the last.
    Page(Page),
    /// The keys that this call deleted, and the token to continue with unless it is `done`.
    Deleted(DeleteProgress),
    /// A mark of everything that the client has seen, for [`Kind::TakeIn`](crate::Kind::TakeIn).
    SessionMark(Bytes),
    /// The counters since the handle was created, or since the fork in a child process.
    Stats(Stats),
    /// The estimated cluster time, by which TTLs expire, in milliseconds since 1970.
    ServerTime(u64),
    /// The lock; `None` if it is held and the call does not wait.
    Acquired(Option<Grant>),
    /// Whether the lock ended before the timeout.
    Lost(bool),
    /// Whether the lock was still this holder's.
    Released(bool),
    /// The leader's value; `None` if nobody leads.
    Leader(Option<Bytes>),
    /// The number of the transaction, which is that of the call.
    Begun(u64),
    /// The numbers of the committed run's appends, in the caller's order, after which the caller
    /// returns the function's result or its error. `None` if the function must run again.
    Finished(Option<Vec<u64>>),
    /// The result of a call by name, or of a list.
    Value(Value),
}

/// An acquired lock.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Grant {
    /// The number of the lock, which is that of the call.
    pub number: u64,
    /// The fencing token.
    pub token: Version,
    /// The lock's key.
    pub key: Bytes,
    /// The value that the key has while the lock is held. A guard checks it.
    pub value: Bytes,
}

/// The result of a single write. A failed condition is not an error.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct WriteResult {
    /// Version of the write; `None` if its condition failed.
    pub version: Option<Version>,
    /// Mark for a read's `after_write`; `None` if the condition failed.
    pub mark: Option<String>,
    /// The entry that failed the condition; `None` if the key was absent or the write was applied.
    pub current: Option<Entry>,
    /// New value of the counter after an applied increment or append; otherwise `None`.
    pub counter: Option<i64>,
    /// Position in the shard's log.
    pub served: Served,
}

impl WriteResult {
    /// Returns whether the write was applied.
    pub fn is_applied(&self) -> bool {
        self.version.is_some()
    }
}
