//! Defines the error of a call as plain data, from which each language builds its exception.

use std::any::Any;
use std::fmt;
use std::ops::Deref;
use std::time::Duration;

use coracle_client::{Error, ErrorKind, Outcome};

/// The error of a call. Dereferences to its [`Details`], which are boxed to keep results small.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Failure(pub Box<Details>);

/// The contents of a [`Failure`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Details {
    /// Name of the [`ErrorKind`], such as `TimedOut`.
    pub kind: String,
    /// `not_applied`, `applied` or `unknown`. Always `not_applied` for a read.
    pub outcome: &'static str,
    /// The whole text for the user, with reason and outcome.
    pub message: String,
    /// The service's error reason, such as `NO_QUORUM`.
    pub reason: Option<String>,
    /// Whether repeating the call is safe and may succeed.
    pub retryable: bool,
    /// The delay that the server requested before a retry.
    pub retry_after: Option<Duration>,
    /// Name of the exceeded limit.
    pub limit: Option<String>,
    /// See [`Error::key`]. Bytes that are no UTF-8 are replaced.
    pub key: Option<String>,
    /// Shard of the last attempt.
    pub shard: Option<u64>,
    /// Node of the last attempt.
    pub node: Option<u64>,
    /// Number of attempts; 0 if the call was never sent, or the number is not known.
    pub attempts: u32,
    /// The write's request id, for searching server logs.
    pub request_id: Option<String>,
}

impl Failure {
    /// Creates a failure that no node reported.
    pub fn new(kind: ErrorKind, outcome: Outcome, message: impl Into<String>) -> Failure {
        let mut message = message.into();
        if outcome == Outcome::Unknown {
            message.push_str("; the write may have been applied");
        }
        let is_transient =
            matches!(kind, ErrorKind::Unavailable | ErrorKind::Overloaded | ErrorKind::TimedOut);
        Failure(Box::new(Details {
            kind: format!("{kind:?}"),
            outcome: outcome.as_str(),
            message,
            reason: None,
            retryable: is_transient && outcome == Outcome::NotApplied,
            retry_after: None,
            limit: None,
            key: None,
            shard: None,
            node: None,
            attempts: 0,
            request_id: None,
        }))
    }

    /// Creates an `InvalidArgument` failure of a call that was never sent.
    pub fn invalid(message: impl Into<String>) -> Failure {
        Failure::new(ErrorKind::InvalidArgument, Outcome::NotApplied, message)
    }

    pub(crate) fn closed(outcome: Outcome) -> Failure {
        Failure::new(ErrorKind::Closed, outcome, "the client has been closed")
    }

    pub(crate) fn panicked(panic: &(dyn Any + Send), outcome: Outcome) -> Failure {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
        let message = format!("the client panicked ({text}): report this as a bug");
        Failure::new(ErrorKind::Internal, outcome, message)
    }
}

/// Returns the outcome of a call that is interrupted after it has started.
pub(crate) fn interrupted(is_write: bool) -> Outcome {
    if is_write { Outcome::Unknown } else { Outcome::NotApplied }
}

impl Deref for Failure {
    type Target = Details;

    fn deref(&self) -> &Details {
        &self.0
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure(Box::new(Details {
            kind: format!("{:?}", error.kind()),
            outcome: error.outcome().as_str(),
            message: error.to_string(),
            reason: error.reason().map(str::to_owned),
            retryable: error.is_retryable(),
            retry_after: error.retry_after(),
            limit: error.limit().map(str::to_owned),
            key: error.key().map(|key| String::from_utf8_lossy(key).into_owned()),
            shard: error.shard().map(|shard| shard.0),
            node: error.node().map(|node| node.0),
            attempts: error.attempts(),
            request_id: error.request_id().map(|id| id.to_string()),
        }))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}
