//! Defines command errors and exit codes. An error states what failed, why, and what to do next.
//! `output` prints it.

use coracle_client::{Error, ErrorKind, Outcome, ShardId};
use futures_util::future::LocalBoxFuture;

use crate::quote::printable;

/// Process exit codes. Scripts rely on the numbers, so they never change.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Exit {
    /// Success.
    Done = 0,
    /// Any failure not listed below.
    Failed = 1,
    /// Invalid arguments or an invalid request.
    Usage = 2,
    /// `get` of a key that does not exist, or `queue retry` of a task that is not dead.
    NotFound = 3,
    /// A check found a problem.
    Unhealthy = 4,
    /// No node is reachable, there is no quorum, or the cluster is not bootstrapped.
    Unreachable = 5,
    /// A write may or may not have been applied.
    Unknown = 6,
    /// The credential is not accepted, or the request is not allowed.
    Denied = 7,
    /// A condition failed, or the state changed concurrently.
    Precondition = 8,
    /// A quota or rate limit is exceeded, the cluster is overloaded, or a disk is full.
    Overloaded = 9,
    /// The plan contains changes. Only with `--exit-code`.
    Changes = 10,
    /// Interrupted by Ctrl-C.
    Interrupted = 130,
}

/// A command error, in a form for display.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Failure {
    /// The exit code.
    pub exit: Exit,
    /// The error message. If empty, nothing is printed.
    pub what: String,
    /// Suggested next step.
    pub next: Option<String>,
    /// Details shown with `--verbose`.
    pub details: Option<String>,
    /// The shard that the request addressed, if known.
    pub shard: Option<ShardId>,
}

impl Failure {
    /// Creates an error with the given exit code.
    pub fn new(exit: Exit, what: impl Into<String>) -> Failure {
        Failure { exit, what: what.into(), next: None, details: None, shard: None }
    }

    /// Creates a generic error.
    pub fn failed(what: impl Into<String>) -> Failure {
        Failure::new(Exit::Failed, what)
    }

    /// Creates a usage error.
    pub fn usage(what: impl Into<String>) -> Failure {
        Failure::new(Exit::Usage, what)
    }

    /// Creates a silent, successful exit for a closed output pipe (`… | head`).
    pub fn pipe_closed() -> Failure {
        Failure::new(Exit::Done, "")
    }

    /// Sets the suggested next step.
    #[must_use]
    pub fn next(mut self, next: impl Into<String>) -> Failure {
        self.next = Some(next.into());
        self
    }

    /// Creates an I/O error that names the action and the file.
    pub fn io(what: &str, path: impl AsRef<std::path::Path>, error: &std::io::Error) -> Failure {
        Failure::failed(format!("cannot {what} {}: {error}", path.as_ref().display()))
    }

    /// Creates an error for a failed request to the cluster.
    pub fn call(what: impl std::fmt::Display, error: &Error) -> Failure {
        let text = printable(&format!("cannot {what}: {error}"));
        let mut failure = Failure::new(exit_of(error), text);
        failure.next = hint_for(error).map(str::to_owned);
        failure.details = Some(details_of(error));
        failure.shard = error.shard();
        failure
    }

    /// Creates an error for a failed admin change.
    pub fn change(what: impl std::fmt::Display, error: &Error) -> Failure {
        let text = printable(&format!("cannot {what}: {}", error.display_as_change()));
        Failure { what: text, ..Failure::call(what, error) }
    }
}

/// Formats the `coracle init` command for a node count and an endpoint. The endpoint is explicit so
/// that the command works in any context.
pub fn init_command(nodes: &str, endpoint: &str) -> String {
    format!("coracle init --nodes {nodes} --endpoints {endpoint}")
}

/// Maps a client error to an exit code.
pub fn exit_of(error: &Error) -> Exit {
    if error.outcome() == Outcome::Unknown {
        return Exit::Unknown;
    }
    match error.kind() {
        ErrorKind::InvalidArgument | ErrorKind::TooLarge | ErrorKind::CrossEntity => Exit::Usage,
        ErrorKind::Unavailable | ErrorKind::TimedOut | ErrorKind::NotInitialized => {
            Exit::Unreachable
        }
        ErrorKind::NotAllowed | ErrorKind::Unauthenticated => Exit::Denied,
        ErrorKind::Conflict
        | ErrorKind::ConditionFailed
        | ErrorKind::VersionGone
        | ErrorKind::KeyspaceClosed
        | ErrorKind::IndexNotFilled => Exit::Precondition,
        ErrorKind::Overloaded
        | ErrorKind::TransactionConflict
        | ErrorKind::DiskFull
        | ErrorKind::RateLimited
        | ErrorKind::QuotaExceeded => Exit::Overloaded,
        // A missing keyspace or index does not map to `NotFound`, which is reserved for missing keys.
        _ => Exit::Failed,
    }
}

fn hint_for(error: &Error) -> Option<&'static str> {
    if error.outcome() == Outcome::Unknown {
        return Some(match error.shard() {
            Some(_) => "read the key to see whether the write was applied",
            None => "check whether the change was applied before you repeat it",
        });
    }
    Some(match (error.reason(), error.kind()) {
        // A batch has pushed to a missing queue, and the message names the remedy.
        (None, ErrorKind::NotFound) if error.to_string().contains("coracle queue create") => {
            return None;
        }
        // The client sets no reason when the keyspace is missing from its own shard map.
        (Some("UNKNOWN_KEYSPACE") | None, ErrorKind::NotFound) => {
            "see coracle keyspace ls, or create it with coracle keyspace create NAME"
        }
        (_, ErrorKind::KeyspaceClosed) => {
            "coracle operation ls shows whether a restore fills it; if not: coracle keyspace open \
             NAME"
        }
        (_, ErrorKind::BucketUnusable) => {
            "all nodes that write the backup must reach and allow the URL: coracle config \
             explain backup.allow; under systemd, a folder also needs ReadWritePaths in the unit"
        }
        (Some("INDEX_NOT_FOUND"), _) => "coracle index ls -k KEYSPACE lists a keyspace's indexes",
        (_, ErrorKind::IndexNotFilled) => {
            "coracle index ls -k KEYSPACE shows the progress, and coracle doctor why a fill is stuck"
        }
        (Some("UNKNOWN_SHARD"), _) => "coracle shard ls",
        (Some("UNKNOWN_NODE"), _) => "coracle node ls",
        (_, ErrorKind::NotInitialized) => "coracle doctor says whether to add the node or run init",
        (_, ErrorKind::Unavailable | ErrorKind::TimedOut) => {
            "coracle doctor shows the cause; raise --timeout to wait longer"
        }
        (_, ErrorKind::Overloaded | ErrorKind::TransactionConflict) => {
            "retry later, or with lower concurrency"
        }
        (_, ErrorKind::RateLimited) => "retry at a lower rate; coracle limit ls shows the limits",
        (_, ErrorKind::QuotaExceeded) => "delete keys, or raise the quota: see coracle limit ls",
        // The message ends with the remedy, but names no flag: all clients get it.
        (_, ErrorKind::Unauthenticated) => {
            "coracle context show names the credentials in use; --credentials FILE gives others"
        }
        (_, ErrorKind::DiskFull) => {
            "coracle doctor shows the node: delete keys, free disk space there, or add a node"
        }
        (_, ErrorKind::VersionGone) => {
            "coracle keyspace ls shows the retained history; coracle keyspace set NAME \
             --history 1h keeps more from now on"
        }
        (_, ErrorKind::CrossEntity) if error.to_string().contains("append") => {
            "coracle keyspace ls shows the entity rule; coracle keyspace create NAME --entity \
             delimiter:/ makes a keyspace for appends"
        }
        (_, ErrorKind::CrossEntity) => {
            "the range must lie within one entity: coracle keyspace ls shows the keyspace's entity rule, which cannot be changed"
        }
        _ => return None,
    })
}

fn details_of(error: &Error) -> String {
    let mut details = format!("kind {:?}, outcome {}", error.kind(), error.outcome());
    if let Some(pause) = error.retry_after() {
        details.push_str(&format!(", retry after {} ms", pause.as_millis()));
    }
    details
}

/// A command that runs when it is awaited.
pub type Running<'a> = LocalBoxFuture<'a, Result<(), Failure>>;
