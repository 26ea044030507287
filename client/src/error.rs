//! Defines the client's error type. Its kind tells the caller what to do, and it always states the
//! outcome of a write. Callers see it only after retries (see `retry`) have ended.

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::limits::{KeyspaceNameError, LimitError};
pub use coracle_proto::reason::Outcome;
use coracle_proto::reason::{AbortCause, Fault, Reason, metadata};

use crate::answer::Version;
use crate::session::RequestId;
use crate::topology::{NodeId, ShardId};

/// The error of a failed call. Cheap to clone.
#[derive(Clone)]
pub struct Error(Arc<ErrorInner>);

/// Category of an error, by what the caller can do about it.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The request is invalid; the message says why.
    InvalidArgument,
    /// The request exceeds a limit, which the message names.
    TooLarge,
    /// The range of an atomic delete or of a scan in a transaction spans several entities, or the
    /// keys of an append do.
    CrossEntity,
    /// No such keyspace, index, shard or node.
    NotFound,
    /// The object already exists, or has changed since it was read.
    Conflict,
    /// The state at that version is no longer kept.
    VersionGone,
    /// The caller is not permitted to do this.
    NotAllowed,
    /// The server's version does not support the request.
    Unsupported,
    /// The cluster is not initialized: run `coracle init`.
    NotInitialized,
    /// No quorum, no leader, or no reachable node, also at one of the shards of a batch.
    Unavailable,
    /// The cluster is overloaded, this client's pipeline is full, or a batch kept the key locked.
    Overloaded,
    /// A disk is full: only reads and deletes are served.
    DiskFull,
    /// No response arrived in time.
    TimedOut,
    /// The write is too old to be deduplicated, or a restored backup may hold it.
    RetryWindowPassed,
    /// Data on disk is corrupt.
    Corruption,
    /// The client has been closed.
    Closed,
    /// A bug in the client, the server, or something between them.
    Internal,
    /// The credential is missing, invalid, expired or revoked.
    Unauthenticated,
    /// The caller or the keyspace stayed over its rate limit until the deadline.
    RateLimited,
    /// The keyspace is over its quota: only reads and deletes are served.
    QuotaExceeded,
    /// The keyspace is closed, by an operator or until its restore ends. Also returned for a
    /// `NAME@FENCE` whose fence is no longer the keyspace's.
    KeyspaceClosed,
    /// A node cannot use a backup's bucket; the message names the node and the cause.
    BucketUnusable,
    /// Others changed keys that a transaction had read, or kept the entities of a batch locked.
    /// The message names the keys or the shard. Nothing was written.
    TransactionConflict,
    /// A condition that the caller gave to a transaction, such as a lock's guard or the bounds of
    /// an increment, is false, or an append's counter is behind its keys. The message names the
    /// key. Nothing was written.
    ConditionFailed,
    /// The index is still being filled, or was at the version of the query.
    IndexNotFilled,
}

/// The contents of an error.
#[derive(Clone)]
pub(crate) struct ErrorInner {
    pub(crate) kind: ErrorKind,
    pub(crate) outcome: Outcome,
    pub(crate) message: String,
    pub(crate) is_write: bool,
    pub(crate) shard: Option<ShardId>,
    pub(crate) node: Option<NodeId>,
    pub(crate) attempts: u32,
    pub(crate) request_id: Option<RequestId>,
    pub(crate) fault: Option<Fault>,
    pub(crate) key: Option<Bytes>,
}

impl Error {
    pub(crate) fn new(inner: ErrorInner) -> Error {
        Error(Arc::new(inner))
    }

    /// Creates the error of a call that was never sent.
    pub(crate) fn unsent(kind: ErrorKind, message: impl Into<String>) -> Error {
        Error::new(ErrorInner {
            kind,
            outcome: Outcome::NotApplied,
            message: message.into(),
            is_write: false,
            shard: None,
            node: None,
            attempts: 0,
            request_id: None,
            fault: None,
            key: None,
        })
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Error {
        Error::unsent(ErrorKind::InvalidArgument, message)
    }

    /// Creates the error of a call that has failed one of the client's own checks.
    pub(crate) fn of_check(fault: Fault) -> Error {
        Error::unsent(ErrorKind::of(fault.reason), fault.message)
    }

    /// Creates an error from the last attempt's fault alone.
    pub(crate) fn from_fault(fault: Fault, attempts: u32, is_write: bool) -> Error {
        Error::new(ErrorInner {
            kind: ErrorKind::of(fault.reason),
            outcome: if is_write { fault.outcome } else { Outcome::NotApplied },
            message: fault.message.clone(),
            is_write,
            shard: fault.number(metadata::SHARD).map(ShardId),
            node: fault.number(metadata::NODE).map(NodeId),
            attempts,
            request_id: None,
            fault: Some(fault),
            key: None,
        })
    }

    /// Creates the error for a response of the wrong type.
    pub(crate) fn wrong_response(is_write: bool) -> Error {
        let fault = Fault::new(Reason::Internal, "the response does not match the request");
        Error::from_fault(fault, 1, is_write)
    }

    /// Creates the error of an append whose numbered key exists.
    pub(crate) fn counter_behind(prefix: &[u8], counter: &Bytes) -> Error {
        let message = format!(
            "the counter \"{}\" is behind the keys under \"{}\", so nothing was written: set it to \
             their highest number",
            counter.escape_ascii(),
            prefix.escape_ascii()
        );
        Error::unsent(ErrorKind::ConditionFailed, message).with_key(Some(counter.clone()))
    }

    /// Names the key that has caused the error.
    pub(crate) fn with_key(self, key: Option<Bytes>) -> Error {
        Error::new(ErrorInner { key, ..ErrorInner::clone(&self.0) })
    }

    pub(crate) fn fault(&self) -> Option<&Fault> {
        self.0.fault.as_ref()
    }

    /// Returns whether a commit or a check of reads was aborted, whatever the cause.
    pub(crate) fn is_abort(&self) -> bool {
        self.fault().is_some_and(|fault| fault.reason == Reason::TransactionAborted)
    }

    /// Returns whether a batch was refused because it spans rings.
    pub(crate) fn is_cross_ring(&self) -> bool {
        self.fault().is_some_and(|fault| fault.reason == Reason::CrossRing)
    }

    /// Words the abort of a commit for the caller, who chooses no request ids. A shard that has not
    /// answered is no conflict. Leaves other errors as they are.
    pub(crate) fn explain_abort(self) -> Error {
        let Some(fault) = self.fault().filter(|_| self.is_abort()) else { return self };
        let what = fault.message.trim_end_matches(": send the batch again under a new request id");
        let mut inner = ErrorInner { message: what.to_owned(), ..ErrorInner::clone(&self.0) };
        if fault.abort_cause() == Some(AbortCause::Unavailable) {
            inner.kind = ErrorKind::Unavailable;
            inner.message.push_str(": see `coracle status`");
            // The attempt went to the home, which is not at fault.
            (inner.shard, inner.node) = (fault.number(metadata::SHARD).map(ShardId), None);
        }
        Error::new(inner)
    }

    /// Returns the error's category.
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Returns whether the write was applied. Always "not applied" for a read.
    pub fn outcome(&self) -> Outcome {
        self.0.outcome
    }

    /// Returns whether repeating the call is safe and may succeed. False for a write that may have
    /// been applied, because a new call is a new logical write.
    pub fn is_retryable(&self) -> bool {
        let is_transient = matches!(
            self.0.kind,
            ErrorKind::Unavailable
                | ErrorKind::Overloaded
                | ErrorKind::TimedOut
                | ErrorKind::RateLimited
                | ErrorKind::TransactionConflict
                | ErrorKind::IndexNotFilled
        );
        is_transient && self.0.outcome == Outcome::NotApplied
    }

    /// Returns the key of a transaction's first false condition, of a counter that is behind its
    /// appends, or of a lone increment that a node has refused as invalid.
    pub fn key(&self) -> Option<&Bytes> {
        self.0.key.as_ref()
    }

    /// Returns whether the error lasts until the program, its credentials or its grants change.
    pub(crate) fn is_final(&self) -> bool {
        use ErrorKind::{Closed, InvalidArgument, NotAllowed, NotFound};
        matches!(self.kind(), Closed | InvalidArgument | NotAllowed | NotFound)
            || matches!(self.kind(), ErrorKind::Unauthenticated | ErrorKind::Unsupported)
    }

    /// Returns the delay that the server requested before a retry.
    pub fn retry_after(&self) -> Option<Duration> {
        let ms = self.0.fault.as_ref().map_or(0, |fault| fault.retry_after_ms);
        (ms > 0).then(|| Duration::from_millis(ms))
    }

    /// Returns the shard of the last attempt, or the shard of a batch that has not answered.
    pub fn shard(&self) -> Option<ShardId> {
        self.0.shard
    }

    /// Returns the node of the last attempt.
    pub fn node(&self) -> Option<NodeId> {
        self.0.node
    }

    /// Returns the number of attempts; 0 if the call was never sent.
    pub fn attempts(&self) -> u32 {
        self.0.attempts
    }

    /// Returns the write's request id, for searching server logs.
    pub fn request_id(&self) -> Option<RequestId> {
        self.0.request_id
    }

    /// Returns the documented name of the exceeded limit, if a node rejected the call as
    /// [`ErrorKind::TooLarge`].
    pub fn limit(&self) -> Option<&str> {
        self.0.fault.as_ref().and_then(|fault| fault.text(metadata::LIMIT))
    }

    /// Returns the oldest version that was still readable, if a node rejected the call as
    /// [`ErrorKind::VersionGone`]. It rises as history passes.
    pub fn oldest_version(&self) -> Option<Version> {
        self.0.fault.as_ref().and_then(|fault| fault.number(metadata::OLDEST_VERSION)).map(Version)
    }

    /// Returns the service's error reason, such as `NO_QUORUM`.
    pub fn reason(&self) -> Option<&str> {
        self.0.fault.as_ref().map(|fault| fault.reason.as_str())
    }

    /// Formats the error of an admin call. `Display` speaks of a write; this speaks of a change.
    pub fn display_as_change(&self) -> impl fmt::Display {
        ChangeDisplay(self)
    }
}

impl ErrorKind {
    pub(crate) fn of(reason: Reason) -> ErrorKind {
        match reason {
            Reason::InvalidArgument | Reason::CrossRing => ErrorKind::InvalidArgument,
            Reason::TooLarge => ErrorKind::TooLarge,
            Reason::CrossEntity => ErrorKind::CrossEntity,
            Reason::UnknownKeyspace
            | Reason::UnknownShard
            | Reason::UnknownNode
            | Reason::IndexNotFound => ErrorKind::NotFound,
            Reason::IndexNotFilled => ErrorKind::IndexNotFilled,
            Reason::KeyspaceExists | Reason::Conflict | Reason::AlreadyInitialized => {
                ErrorKind::Conflict
            }
            Reason::VersionGone => ErrorKind::VersionGone,
            Reason::NotAllowed => ErrorKind::NotAllowed,
            Reason::Unsupported => ErrorKind::Unsupported,
            Reason::NotInitialized => ErrorKind::NotInitialized,
            Reason::NotLeader
            | Reason::StaleRoute
            | Reason::TooStale
            | Reason::Draining
            | Reason::WrongCluster
            | Reason::NoQuorum
            | Reason::ClockOutOfBound
            | Reason::Unreachable => ErrorKind::Unavailable,
            Reason::Overloaded | Reason::WriteStalled | Reason::KeyLocked => ErrorKind::Overloaded,
            Reason::TransactionAborted => ErrorKind::TransactionConflict,
            Reason::Unauthenticated => ErrorKind::Unauthenticated,
            Reason::RateLimited => ErrorKind::RateLimited,
            Reason::QuotaExceeded => ErrorKind::QuotaExceeded,
            Reason::KeyspaceClosed => ErrorKind::KeyspaceClosed,
            Reason::BucketUnusable => ErrorKind::BucketUnusable,
            Reason::DiskFull => ErrorKind::DiskFull,
            Reason::OutcomeUnknown | Reason::DeadlineNotApplied => ErrorKind::TimedOut,
            Reason::RetryWindowPassed => ErrorKind::RetryWindowPassed,
            Reason::Corruption => ErrorKind::Corruption,
            Reason::Internal => ErrorKind::Internal,
        }
    }
}

impl From<LimitError> for Error {
    fn from(limit: LimitError) -> Error {
        let kind = match limit.is_too_large() {
            true => ErrorKind::TooLarge,
            false => ErrorKind::InvalidArgument,
        };
        Error::unsent(kind, limit.to_string())
    }
}

impl From<KeyspaceNameError> for Error {
    fn from(name: KeyspaceNameError) -> Error {
        Error::invalid(name.to_string())
    }
}

impl fmt::Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let outcome = match self.outcome() {
            Outcome::NotApplied => "the write was not applied",
            Outcome::Applied => "the write was applied",
            Outcome::Unknown => "the write may have been applied",
        };
        self.describe(outcome, out)
    }
}

/// See [`Error::display_as_change`].
struct ChangeDisplay<'a>(&'a Error);

impl fmt::Display for ChangeDisplay<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let outcome = match self.0.outcome() {
            Outcome::NotApplied => "nothing was changed",
            Outcome::Applied => "the change was applied",
            Outcome::Unknown => "the change may have been applied",
        };
        self.0.describe(outcome, out)
    }
}

impl Error {
    /// Writes the error's text. Includes `outcome` unless the call was a read.
    fn describe(&self, outcome: &str, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let inner = &self.0;
        out.write_str(&inner.message)?;
        if let Some(reason) = self.reason() {
            write!(out, " ({reason})")?;
        }
        if inner.is_write {
            write!(out, "; {outcome}")?;
        }
        if let Some(shard) = inner.shard {
            write!(out, ", shard {shard}")?;
        }
        if let Some(node) = inner.node {
            write!(out, ", node {node}")?;
        }
        if inner.attempts > 1 {
            write!(out, ", {} attempts", inner.attempts)?;
        }
        if let Some(id) = inner.request_id {
            write!(out, ", request {id}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let inner = &self.0;
        out.debug_struct("Error")
            .field("kind", &inner.kind)
            .field("outcome", &inner.outcome)
            .field("message", &inner.message)
            .field("reason", &self.reason())
            .field("shard", &inner.shard)
            .field("node", &inner.node)
            .field("attempts", &inner.attempts)
            .field("request_id", &inner.request_id)
            .finish()
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.0.fault.as_ref().map(|fault| fault as &(dyn StdError + 'static))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_not_called_a_write() {
        let error = |outcome, is_write| {
            Error::from_fault(Fault::new(Reason::Conflict, "no").with_outcome(outcome), 1, is_write)
        };
        let refused = error(Outcome::NotApplied, true);
        assert_eq!(refused.to_string(), "no (CONFLICT); the write was not applied");
        assert_eq!(refused.display_as_change().to_string(), "no (CONFLICT); nothing was changed");
        let unknown = error(Outcome::Unknown, true).display_as_change().to_string();
        assert!(unknown.ends_with("; the change may have been applied"), "{unknown}");
        let read = error(Outcome::NotApplied, false);
        assert_eq!(read.display_as_change().to_string(), "no (CONFLICT)");
    }
}
