//! Defines every error reason with its gRPC code, retry class, write outcome and error class, and
//! [`Fault`], the error type of both client and server. Retry timing is up to the client.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::time::Duration;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::limits::{
    FAULT_MESSAGE_BYTES_MAX, FAULT_METADATA_BYTES_MAX, KeyspaceNameError, LimitError,
};
use crate::v1;

/// The `google.rpc.ErrorInfo.domain` of all Coracle errors.
pub const DOMAIN: &str = "coracle";

/// Keys of `ErrorInfo.metadata`. Numbers are decimal.
pub mod metadata {
    /// The write's outcome: see [`super::Outcome`].
    pub const OUTCOME: &str = "outcome";
    /// The shard concerned.
    pub const SHARD: &str = "shard";
    /// That shard's epoch at the answering node.
    pub const EPOCH: &str = "epoch";
    /// Index of the log entry that produced the error. The error reveals the state at that index,
    /// so sessions record it.
    pub const INDEX: &str = "index";
    /// Epoch of the answering node's shard map.
    pub const MAP_EPOCH: &str = "map_epoch";
    /// The shard's leader, if known.
    pub const LEADER_NODE: &str = "leader_node";
    /// The leader's public address, host:port.
    pub const LEADER_ADDR: &str = "leader_addr";
    /// The leader's term. The higher term wins.
    pub const LEADER_TERM: &str = "leader_term";
    /// The answering node, or the one that could not be reached.
    pub const NODE: &str = "node";
    /// The keyspace's name.
    pub const KEYSPACE: &str = "keyspace";
    /// The name of the keyspace's index.
    pub const INDEX_NAME: &str = "index_name";
    /// Name of the exceeded constant in [`crate::limits`], or of the rate limit or quota.
    pub const LIMIT: &str = "limit";
    /// The allowed maximum.
    pub const MAX: &str = "max";
    /// The actual value.
    pub const GOT: &str = "got";
    /// The invalid request field; also sent as `google.rpc.BadRequest`.
    pub const FIELD: &str = "field";
    /// The replica's staleness in milliseconds.
    pub const LAG_MS: &str = "lag_ms";
    /// The oldest version that can still be read.
    pub const OLDEST_VERSION: &str = "oldest_version";
    /// Unknown request ids created at or before this time are rejected.
    pub const FLOOR: &str = "floor";
    /// Cluster time in milliseconds, for the creation time of the next request id.
    pub const SERVER_TIME_MS: &str = "server_time_ms";
    /// The damaged file.
    pub const FILE: &str = "file";
    /// Offset in that file.
    pub const OFFSET: &str = "offset";
    /// Why a transaction was aborted: see [`super::AbortCause`].
    pub const CAUSE: &str = "cause";
    /// The start of the key concerned, with ASCII escapes: see [`super::Fault::with_key`].
    pub const KEY: &str = "key";
    /// The index of the item concerned in a `Commit`.
    pub const ITEM: &str = "item";
    /// A version that includes the change that ended a transaction's run.
    pub const VERSION: &str = "version";
    /// The original unknown reason, or the code of an error from outside Coracle.
    pub const RECEIVED: &str = "received";
}

/// Outcome of a failed write. Meaningless for reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// This attempt was not applied and never will be.
    NotApplied,
    /// The write was applied; only the response failed.
    Applied,
    /// The write may have been applied, or still may be.
    Unknown,
}

impl Outcome {
    /// Returns the name used in error metadata.
    pub fn as_str(self) -> &'static str {
        match self {
            Outcome::NotApplied => "not_applied",
            Outcome::Applied => "applied",
            Outcome::Unknown => "unknown",
        }
    }

    /// Parses a name. Anything unrecognized is unknown, which is always safe.
    pub fn parse(text: &str) -> Outcome {
        match text {
            "not_applied" => Outcome::NotApplied,
            "applied" => Outcome::Applied,
            _ => Outcome::Unknown,
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The cause of a `TRANSACTION_ABORTED`. Every cause can pass, so the batch is worth repeating
/// under a new request id. A lasting obstacle keeps its own reason, such as `DISK_FULL`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AbortCause {
    /// Another batch had locked one of the entities.
    Locked,
    /// A shard did not prepare in time, or the commit came after a participant's deadline.
    Unavailable,
    /// A read with `unchanged_since` found a change.
    Changed,
}

impl AbortCause {
    /// Returns the name used in error metadata.
    pub fn as_str(self) -> &'static str {
        match self {
            AbortCause::Locked => "locked",
            AbortCause::Unavailable => "unavailable",
            AbortCause::Changed => "changed",
        }
    }
}

/// The way to retry an error. Every retry of a write keeps its request id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Retry {
    /// Retry immediately on the named leader, or else on another replica.
    Redirect,
    /// Retry after refreshing the shard map.
    RefreshRoute,
    /// Retry after a backoff of at least the requested delay.
    BackOff,
    /// Do not retry: the request would fail the same way.
    Never,
    /// Retry on any node after a backoff. The write may have been applied, so only its request id
    /// makes the retry safe, and only the retry reveals the outcome.
    SameRequestId,
}

/// The effect of an error on the service's error rate.
enum Class {
    /// The service could not serve a valid request.
    Failure,
    /// The service worked as intended: a redirect, a caller's mistake or a configured limit.
    Refusal,
}

/// Generates the enum and its methods from one table, so that they cannot diverge.
macro_rules! reasons {
    ($(
        $(#[$doc:meta])*
        $name:ident = $text:literal, $code:ident, $retry:ident, $outcome:ident, $class:ident;
    )*) => {
        /// The reason why a request failed. Names are part of the API and never change. A version
        /// that does not know a name falls back to the gRPC code.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Reason {
            $($(#[$doc])* $name,)*
        }

        impl Reason {
            /// All reasons in table order.
            pub const ALL: &[Reason] = &[$(Reason::$name,)*];

            /// Returns the name used in `ErrorInfo.reason`.
            pub const fn as_str(self) -> &'static str {
                match self { $(Reason::$name => $text,)* }
            }

            /// Returns the gRPC code, for clients that ignore reasons.
            pub const fn code(self) -> Code {
                match self { $(Reason::$name => Code::$code,)* }
            }

            /// Returns how to retry.
            pub const fn retry(self) -> Retry {
                match self { $(Reason::$name => Retry::$retry,)* }
            }

            /// Returns the default write outcome, which an error may override.
            pub const fn outcome(self) -> Outcome {
                match self { $(Reason::$name => Outcome::$outcome,)* }
            }

            /// Returns whether the service failed, so that the error counts towards the alert
            /// `errors`. Redirects, callers' mistakes and configured limits do not.
            pub const fn is_service_failure(self) -> bool {
                let class = match self { $(Reason::$name => Class::$class,)* };
                matches!(class, Class::Failure)
            }

            /// Parses a reason's name.
            pub fn parse(text: &str) -> Option<Reason> {
                match text { $($text => Some(Reason::$name),)* _ => None }
            }
        }
    };
}

reasons! {
    // --- routing ---

    /// This replica does not lead the shard. Metadata names the leader if known.
    NotLeader = "NOT_LEADER", Unavailable, Redirect, NotApplied, Refusal;
    /// The route's epoch is out of date, or the shard does not hold the key.
    StaleRoute = "STALE_ROUTE", Unavailable, RefreshRoute, NotApplied, Refusal;
    /// The replica is staler than the read allows.
    TooStale = "TOO_STALE", Unavailable, Redirect, NotApplied, Refusal;
    /// The node is shutting down and accepts no new requests.
    Draining = "DRAINING", Unavailable, Redirect, NotApplied, Refusal;

    /// The address now belongs to a node of another cluster. A newer map or another host name leads
    /// to the right one.
    WrongCluster = "WRONG_CLUSTER", Unavailable, Redirect, NotApplied, Refusal;

    // --- transient ---

    /// The shard has no leader, or its leader has no quorum.
    NoQuorum = "NO_QUORUM", Unavailable, BackOff, NotApplied, Failure;
    /// A queue or a budget is full.
    Overloaded = "OVERLOADED", ResourceExhausted, BackOff, NotApplied, Failure;
    /// The caller or the keyspace is over its rate limit. The error says how long to wait.
    RateLimited = "RATE_LIMITED", ResourceExhausted, BackOff, NotApplied, Refusal;
    /// The state store cannot keep up with writes.
    WriteStalled = "WRITE_STALLED", ResourceExhausted, BackOff, NotApplied, Failure;
    /// The leader's clock is too far from its peers', or the request id's creation time is too far
    /// ahead of it.
    ClockOutOfBound = "CLOCK_OUT_OF_BOUND", Unavailable, BackOff, NotApplied, Failure;
    /// A batch over several entities has locked the key for longer than the request waited.
    KeyLocked = "KEY_LOCKED", ResourceExhausted, BackOff, NotApplied, Refusal;

    // --- unknown outcome ---

    /// The write was proposed, then leadership or the connection was lost or the deadline passed.
    /// Middleware retries `UNAVAILABLE` automatically and would apply a write without a request id
    /// twice. gRPC defines `DEADLINE_EXCEEDED` as possibly successful.
    OutcomeUnknown = "OUTCOME_UNKNOWN", DeadlineExceeded, SameRequestId, Unknown, Failure;
    /// The connection to the node failed or broke. The calling side creates this error. For a write
    /// that may have been applied, a server sends `OUTCOME_UNKNOWN` instead; see
    /// [`Fault::sent_as`].
    Unreachable = "UNREACHABLE", Unavailable, SameRequestId, Unknown, Failure;
    /// The request id is at or below the eviction watermark, or older than a restored backup, and
    /// cannot be deduplicated. If no earlier attempt is unanswered, the write was not applied and
    /// may use a new id.
    RetryWindowPassed = "RETRY_WINDOW_PASSED", FailedPrecondition, Never, Unknown, Refusal;

    // --- caller errors ---

    /// The deadline passed before anything was proposed or read.
    DeadlineNotApplied = "DEADLINE_NOT_APPLIED", DeadlineExceeded, Never, NotApplied, Failure;
    /// The request is invalid; the message says why.
    InvalidArgument = "INVALID_ARGUMENT", InvalidArgument, Never, NotApplied, Refusal;
    /// The request exceeds a limit, which the metadata names.
    TooLarge = "TOO_LARGE", InvalidArgument, Never, NotApplied, Refusal;
    /// The keys of an atomic batch belong to several entities.
    CrossEntity = "CROSS_ENTITY", InvalidArgument, Never, NotApplied, Refusal;
    /// The keyspace does not exist. The node tries to refresh its map before reporting this.
    UnknownKeyspace = "UNKNOWN_KEYSPACE", NotFound, Never, NotApplied, Refusal;
    /// A keyspace of that name already exists with other settings.
    KeyspaceExists = "KEYSPACE_EXISTS", AlreadyExists, Never, NotApplied, Refusal;
    /// The index does not exist. The node tries to refresh its map before reporting this.
    IndexNotFound = "INDEX_NOT_FOUND", NotFound, Never, NotApplied, Refusal;
    /// The index was not yet filled at the query's version.
    IndexNotFilled = "INDEX_NOT_FILLED", FailedPrecondition, Never, NotApplied, Refusal;
    /// The shard does not exist.
    UnknownShard = "UNKNOWN_SHARD", NotFound, Never, NotApplied, Refusal;
    /// The node does not exist.
    UnknownNode = "UNKNOWN_NODE", NotFound, Never, NotApplied, Refusal;
    /// The version is older than the keyspace's history.
    VersionGone = "VERSION_GONE", OutOfRange, Never, NotApplied, Refusal;
    /// The request was planned for an outdated epoch.
    Conflict = "CONFLICT", Aborted, Never, NotApplied, Refusal;
    /// No attempt under this request id was applied or ever will be. Metadata names the
    /// [`AbortCause`], and the key or shard.
    TransactionAborted = "TRANSACTION_ABORTED", Aborted, Never, NotApplied, Refusal;
    /// The credential is missing, invalid, expired or revoked.
    Unauthenticated = "UNAUTHENTICATED", Unauthenticated, Never, NotApplied, Refusal;
    /// The caller has no grant for the request, or nobody may make it, such as a write to `system`.
    NotAllowed = "NOT_ALLOWED", PermissionDenied, Never, NotApplied, Refusal;
    /// A batch would write to the keyspaces of several rings.
    CrossRing = "CROSS_RING", InvalidArgument, Never, NotApplied, Refusal;
    /// This version does not support the request.
    Unsupported = "UNSUPPORTED", Unimplemented, Never, NotApplied, Refusal;

    // --- operator action needed ---

    /// The cluster is not initialized: run `coracle init`.
    NotInitialized = "NOT_INITIALIZED", FailedPrecondition, Never, NotApplied, Failure;
    /// The cluster is already initialized.
    AlreadyInitialized = "ALREADY_INITIALIZED", AlreadyExists, Never, NotApplied, Refusal;
    /// A voter's free disk space is below its reserve: only reads and deletes are served.
    DiskFull = "DISK_FULL", ResourceExhausted, Never, NotApplied, Failure;
    /// The keyspace stores more than its quota: only reads and deletes are served.
    QuotaExceeded = "QUOTA_EXCEEDED", ResourceExhausted, Never, NotApplied, Refusal;
    /// The keyspace is closed, by an operator or until a restore ends.
    KeyspaceClosed = "KEYSPACE_CLOSED", FailedPrecondition, Never, NotApplied, Refusal;
    /// A node cannot use a backup's bucket; the message names the node and the cause.
    BucketUnusable = "BUCKET_UNUSABLE", FailedPrecondition, Never, NotApplied, Refusal;
    /// Data on disk is corrupt. Metadata names the file and the offset.
    Corruption = "CORRUPTION", DataLoss, Never, Unknown, Failure;
    /// A bug in the client, the server, or something between them.
    Internal = "INTERNAL", Internal, Never, Unknown, Failure;
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An error shared by server and client. It converts to and from a gRPC status or a pipeline error,
/// losing only what exceeds the size limits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message} ({reason})")]
pub struct Fault {
    /// The reason.
    pub reason: Reason,
    /// Human-readable message in lower case, with a remedy if there is one.
    pub message: String,
    /// The write's outcome.
    pub outcome: Outcome,
    /// Details under the keys in [`metadata`], excluding the outcome.
    pub metadata: BTreeMap<String, String>,
    /// Wait at least this long before the next attempt; 0 means the client's own back-off.
    pub retry_after_ms: u64,
}

impl Fault {
    /// Creates an error with the reason's default outcome and no metadata.
    pub fn new(reason: Reason, message: impl Into<String>) -> Fault {
        Fault {
            reason,
            message: message.into(),
            outcome: reason.outcome(),
            metadata: BTreeMap::new(),
            retry_after_ms: 0,
        }
    }

    /// Adds a metadata entry.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl ToString) -> Fault {
        self.metadata.insert(name.to_owned(), value.to_string());
        self
    }

    /// Overrides the reason's default outcome.
    #[must_use]
    pub fn with_outcome(mut self, outcome: Outcome) -> Fault {
        self.outcome = outcome;
        self
    }

    /// Asks the client to wait at least this long, rounded up to milliseconds.
    #[must_use]
    pub fn with_retry_after(mut self, delay: Duration) -> Fault {
        let ms = delay.as_nanos().div_ceil(1_000_000);
        self.retry_after_ms = u64::try_from(ms).unwrap_or(u64::MAX);
        self
    }

    /// Creates an `INVALID_ARGUMENT` error for a request field.
    pub fn invalid(field: &str, message: impl Into<String>) -> Fault {
        Fault::new(Reason::InvalidArgument, message).with(metadata::FIELD, field)
    }

    /// Creates a `TRANSACTION_ABORTED` error.
    pub fn aborted(cause: AbortCause, message: impl Into<String>) -> Fault {
        Fault::new(Reason::TransactionAborted, message).with(metadata::CAUSE, cause.as_str())
    }

    /// Names a key by its first 64 bytes, which fit into the metadata even if all need escapes.
    #[must_use]
    pub fn with_key(self, key: &[u8]) -> Fault {
        self.with(metadata::KEY, key[..key.len().min(64)].escape_ascii())
    }

    /// Returns the cause of a `TRANSACTION_ABORTED`, if this version knows it.
    pub fn abort_cause(&self) -> Option<AbortCause> {
        let name = self.text(metadata::CAUSE)?;
        let causes = [AbortCause::Locked, AbortCause::Unavailable, AbortCause::Changed];
        causes.into_iter().find(|cause| cause.as_str() == name)
    }

    /// Returns how to retry. An unknown outcome requires the same request id.
    pub fn retry(&self) -> Retry {
        match (self.reason.retry(), self.outcome) {
            (Retry::Never, _) => Retry::Never,
            (_, Outcome::Unknown) => Retry::SameRequestId,
            (retry, _) => retry,
        }
    }

    /// Returns a metadata value.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.metadata.get(name).map(String::as_str)
    }

    /// Returns a metadata value parsed as a number.
    pub fn number(&self, name: &str) -> Option<u64> {
        self.text(name)?.parse().ok()
    }

    /// Returns the reason to send. Proxies and libraries retry `UNAVAILABLE` automatically, which
    /// would apply a write without a request id twice. So reasons with that code become
    /// `OUTCOME_UNKNOWN` unless the write was not applied.
    pub fn sent_as(&self) -> Reason {
        match self.reason.code() {
            Code::Unavailable if self.outcome != Outcome::NotApplied => Reason::OutcomeUnknown,
            _ => self.reason,
        }
    }

    /// Converts to a gRPC status with `ErrorInfo`, plus `RetryInfo` and `BadRequest` if they apply.
    pub fn to_status(&self) -> Status {
        let message = self.clipped_message();
        let entries: HashMap<_, _> = self.clipped_metadata().into_iter().collect();
        let reason = self.sent_as();
        let mut details = ErrorDetails::with_error_info(reason.as_str(), DOMAIN, entries);
        if self.retry_after_ms > 0 {
            details.set_retry_info(Some(Duration::from_millis(self.retry_after_ms)));
        }
        if let Some(field) = self.text(metadata::FIELD) {
            details.add_bad_request_violation(clip(field, FAULT_MESSAGE_BYTES_MAX), message);
        }
        Status::with_error_details(reason.code(), message, details)
    }

    /// Converts from any status, including one from a transport, a proxy or a newer version.
    pub fn from_status(status: &Status) -> Fault {
        let details = status.get_error_details();
        let delay = details.retry_info().and_then(|info| info.retry_delay).unwrap_or_default();
        let fault = match details.error_info() {
            Some(info) if info.domain == DOMAIN => {
                let entries = info.metadata.clone().into_iter().collect();
                Fault::decode(&info.reason, status.code(), status.message(), entries)
            }
            _ => Fault::from_code(status.code(), status.message()),
        };
        fault.with_retry_after(delay)
    }

    /// Converts to a pipeline error.
    pub fn to_pipeline(&self) -> v1::PipelineError {
        let reason = self.sent_as();
        v1::PipelineError {
            code: reason.code() as i32,
            message: self.clipped_message().to_owned(),
            reason: reason.as_str().to_owned(),
            metadata: self.clipped_metadata(),
            retry_after_ms: self.retry_after_ms,
        }
    }

    /// Converts from a pipeline error.
    pub fn from_pipeline(error: &v1::PipelineError) -> Fault {
        let code = Code::from_i32(error.code);
        let mut fault = Fault::decode(&error.reason, code, &error.message, error.metadata.clone());
        fault.retry_after_ms = error.retry_after_ms;
        fault
    }

    /// Decodes an error sent by any version of Coracle.
    fn decode(
        reason: &str,
        code: Code,
        message: &str,
        mut entries: BTreeMap<String, String>,
    ) -> Fault {
        let reported = entries.remove(metadata::OUTCOME).map(|text| Outcome::parse(&text));
        let mut fault = match Reason::parse(reason) {
            Some(reason) => Fault::new(reason, message),
            None => Fault::from_code(code, message).with(metadata::RECEIVED, reason),
        };
        fault.outcome = reported.unwrap_or(fault.outcome);
        entries.append(&mut fault.metadata);
        fault.metadata = entries;
        fault
    }

    /// Classifies an error by its code alone. A write's outcome is unknown unless the code means
    /// that no service saw the request.
    fn from_code(code: Code, message: &str) -> Fault {
        let (reason, outcome) = match code {
            Code::Unimplemented => (Reason::Unsupported, Outcome::NotApplied),
            Code::PermissionDenied | Code::Unauthenticated => {
                (Reason::NotAllowed, Outcome::NotApplied)
            }
            // tonic reports its own timeouts as `CANCELLED`.
            Code::DeadlineExceeded | Code::Cancelled => (Reason::OutcomeUnknown, Outcome::Unknown),
            Code::Unavailable => (Reason::Unreachable, Outcome::Unknown),
            Code::ResourceExhausted => (Reason::Overloaded, Outcome::Unknown),
            Code::InvalidArgument | Code::OutOfRange => (Reason::InvalidArgument, Outcome::Unknown),
            Code::Aborted => (Reason::Conflict, Outcome::Unknown),
            Code::DataLoss => (Reason::Corruption, Outcome::Unknown),
            _ => (Reason::Internal, Outcome::Unknown),
        };
        Fault::new(reason, message)
            .with_outcome(outcome)
            .with(metadata::RECEIVED, format!("{code:?}"))
    }

    fn clipped_message(&self) -> &str {
        clip(&self.message, FAULT_MESSAGE_BYTES_MAX)
    }

    /// Returns the metadata to send: the outcome, and as many other entries as fit.
    fn clipped_metadata(&self) -> BTreeMap<String, String> {
        let outcome = (metadata::OUTCOME.to_owned(), self.outcome.as_str().to_owned());
        let mut budget = FAULT_METADATA_BYTES_MAX - outcome.0.len() - outcome.1.len();
        let fits = |(name, value): &(&String, &String)| {
            let remaining = budget.checked_sub(name.len() + value.len());
            budget = remaining.unwrap_or(0);
            remaining.is_some()
        };
        let entries = self.metadata.iter().filter(|(name, _)| *name != metadata::OUTCOME);
        let mut entries: BTreeMap<_, _> =
            entries.take_while(fits).map(|(name, value)| (name.clone(), value.clone())).collect();
        entries.extend([outcome]);
        entries
    }
}

impl From<LimitError> for Fault {
    fn from(error: LimitError) -> Fault {
        if let Some(mistake) = error.mistake {
            return Fault::invalid(error.field, mistake);
        }
        let reason = if error.is_too_large() { Reason::TooLarge } else { Reason::InvalidArgument };
        Fault::new(reason, error.to_string())
            .with(metadata::FIELD, error.field)
            .with(metadata::LIMIT, error.limit)
            .with(metadata::MAX, error.max)
            .with(metadata::GOT, error.got)
    }
}

impl From<KeyspaceNameError> for Fault {
    fn from(error: KeyspaceNameError) -> Fault {
        match error {
            KeyspaceNameError::Length(error) => Fault::from(error),
            KeyspaceNameError::Byte { .. } => Fault::invalid("keyspace", error.to_string()),
        }
    }
}

impl From<Fault> for Status {
    fn from(fault: Fault) -> Status {
        fault.to_status()
    }
}

/// Truncates `text` to at most `bytes_max` bytes at a character boundary.
fn clip(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}
