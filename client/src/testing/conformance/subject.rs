//! Defines the trait through which the checks call a client, and its requests and answers. They are
//! plain data, so that a client in another process or language can serve them.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;

use crate::answer::{Entry, KeyValue, OperationOutcome, Served, Version};
use crate::error::{Error, ErrorKind, Outcome};
use crate::range::{DeleteProgress, DeletedRange};
use crate::scan::Page;
use crate::session::Consistency;

/// A client under test. Many calls may be pending at once.
pub trait Subject: Send + Sync {
    /// Makes one call.
    fn call(&self, request: Request) -> BoxFuture<'static, Result<Answer, Failure>>;

    /// Returns the pages of a scan or the progress reports of a delete-range. The subject asks for
    /// each only when the stream is polled.
    fn stream(&self, request: Request) -> BoxStream<'static, Result<Answer, Failure>>;

    /// Returns whether the subject's API has a detail. The checks of the others still run.
    fn has(&self, _detail: Detail) -> bool {
        true
    }
}

/// A detail of the Rust client that some languages lack.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Detail {
    /// The last page of a scan has a resume token.
    TokenOnLastPage,
    /// An atomic delete-range can be given a resume token, which it refuses.
    AtomicWithToken,
    /// The client keeps a session, and exports its mark.
    Sessions,
}

/// The method that a request or an operation of a batch calls.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Method {
    /// Reads a key.
    #[default]
    Get,
    /// Reads [`Request::keys`].
    MultiGet,
    /// Writes a key.
    Put,
    /// Deletes a key.
    Delete,
    /// Adds to a counter.
    Increment,
    /// Checks a condition; only in a batch.
    Check,
    /// Applies [`Request::operations`] atomically.
    Batch,
    /// Reads a range.
    Scan,
    /// Deletes a range.
    DeleteRange,
    /// Exports the session mark.
    SessionMark,
    /// Merges the session mark in [`Operation::value`].
    TakeIn,
}

/// The condition of a write.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Condition {
    /// The key is absent.
    Absent,
    /// The key has this version.
    Version(Version),
    /// The key has this value.
    Value(Bytes),
}

/// A method with the arguments that concern one key.
#[derive(Clone, Debug, Default)]
pub struct Operation {
    /// The method, which ignores the arguments that it does not take.
    pub method: Method,
    /// The key.
    pub key: Bytes,
    /// The value of a put.
    pub value: Bytes,
    /// The amount of an increment.
    pub by: i64,
    /// The condition of a write.
    pub condition: Option<Condition>,
    /// The TTL of a put, or of a counter that an increment creates.
    pub ttl: Option<Duration>,
    /// Whether an increment keeps the key's TTL. It always does if `ttl` is set.
    pub keep_ttl: bool,
}

/// A call. The options have the meaning of the builder methods of the same name.
#[derive(Clone, Debug, Default)]
#[allow(missing_docs, reason = "the builders document the options")]
pub struct Request {
    pub operation: Operation,
    /// `None` calls the client itself instead of a keyspace's handle.
    pub keyspace: Option<String>,
    pub timeout: Option<Duration>,
    pub keys: Vec<Bytes>,
    pub operations: Vec<Operation>,
    pub consistency: Option<Consistency>,
    pub any_replica: bool,
    pub at: Option<Version>,
    pub after_write: Option<String>,
    pub start: Bytes,
    pub end: Option<Bytes>,
    pub prefix: Option<Bytes>,
    pub resume: Option<Bytes>,
    pub limit: Option<u64>,
    pub reverse: bool,
    pub keys_only: bool,
    pub atomic: bool,
    pub step_keys: Option<u32>,
}

/// The result of a call, or one item of a stream.
#[derive(Clone, Debug)]
pub enum Answer {
    /// Of a get: the entry, and where it was read if the subject reports that.
    Read(Option<Entry>, Option<Served>),
    /// Of a multi-get.
    Entries(Vec<Option<Entry>>),
    /// Of a put or delete.
    Write(WriteResult),
    /// Of an increment.
    Counter(i64),
    /// Of a batch.
    Batch(BatchResult),
    /// Of a whole scan.
    Pairs(Vec<KeyValue>),
    /// Of a scan as a stream.
    Page(Page),
    /// Of a whole delete-range.
    Deleted(DeletedRange),
    /// Of a delete-range as a stream.
    Progress(DeleteProgress),
    /// Of an export of the session mark.
    SessionMark(Bytes),
    /// Of a call without a result.
    Done,
}

/// The result of a put or delete.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct WriteResult {
    /// Whether the condition held, if there was one.
    pub applied: bool,
    /// The version of the write; 0 if it was not applied.
    pub version: Version,
    /// The mark of an applied write.
    pub mark: Option<String>,
    /// The entry that failed the condition.
    pub current: Option<Entry>,
    /// The position in the shard's log, if the subject reports it.
    pub served: Option<Served>,
}

/// The result of a batch.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct BatchResult {
    /// The version of its writes; `None` if a condition failed.
    pub applied: Option<Version>,
    /// The mark of an applied batch.
    pub mark: Option<String>,
    /// One result per operation.
    pub results: Vec<OperationOutcome>,
}

/// A failed call, as every language reports it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Failure {
    /// The name of the [`ErrorKind`].
    pub kind: String,
    /// See [`Error::outcome`].
    pub outcome: Outcome,
    /// The text that a user sees.
    pub message: String,
    /// See [`Error::reason`].
    pub reason: Option<String>,
    /// See [`Error::limit`].
    pub limit: Option<String>,
    /// See [`Error::attempts`].
    pub attempts: u32,
}

impl Failure {
    /// Returns whether the failure is of this kind.
    pub fn is(&self, kind: ErrorKind) -> bool {
        self.kind == format!("{kind:?}")
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure {
            kind: format!("{:?}", error.kind()),
            outcome: error.outcome(),
            message: error.to_string(),
            reason: error.reason().map(str::to_owned),
            limit: error.limit().map(str::to_owned),
            attempts: error.attempts(),
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.message)
    }
}

impl Operation {
    /// Writes a value.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Operation {
        Operation { value: value.into(), ..Operation::of(Method::Put, key) }
    }

    /// Deletes a key.
    pub fn delete(key: impl Into<Bytes>) -> Operation {
        Operation::of(Method::Delete, key)
    }

    /// Adds to a counter and clears its TTL.
    pub fn increment(key: impl Into<Bytes>, by: i64) -> Operation {
        Operation { by, ..Operation::of(Method::Increment, key) }
    }

    /// Checks a condition without writing.
    pub fn check(key: impl Into<Bytes>) -> Operation {
        Operation::of(Method::Check, key)
    }

    /// Requires the key to be absent.
    pub fn if_absent(self) -> Operation {
        Operation { condition: Some(Condition::Absent), ..self }
    }

    /// Requires the key to have this value.
    pub fn if_value(self, value: impl Into<Bytes>) -> Operation {
        Operation { condition: Some(Condition::Value(value.into())), ..self }
    }

    pub(super) fn of(method: Method, key: impl Into<Bytes>) -> Operation {
        Operation { method, key: key.into(), ..Operation::default() }
    }
}
