//! Defines calls as plain data, and refuses options that contradict each other. The Rust client
//! checks sizes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_client::{Consistency, TraceContext, Version};

use crate::failure::Failure;
use crate::named::Named;
use crate::query::Query;
use crate::range::Range;

/// One call to a client.
#[derive(Clone, Debug)]
pub struct Call {
    /// `None` for the keyspace `default`, if the program has not named it.
    pub keyspace: Option<Arc<str>>,
    /// Time from submission to the answer, retries included. `None` for the operation timeout.
    pub timeout: Option<Duration>,
    /// The caller's span, which the nodes get as their parent.
    pub trace: Option<TraceContext>,
    /// What to do.
    pub kind: Kind,
}

/// The action of a call. Each variant names its [`Answer`](crate::Answer).
#[derive(Clone, Debug)]
pub enum Kind {
    /// Waits for the first shard map. Answers `Done`.
    Connect,
    /// Reads one key. Answers `Read`.
    Get(Bytes, ReadOptions),
    /// Reads many keys. Answers `Entries`.
    MultiGet(Vec<Bytes>, ReadOptions),
    /// Runs one put, delete, increment, append or check. Answers `Write`.
    Write(Operation),
    /// Runs operations on any keys atomically. Answers `Batch`.
    Batch(Vec<Operation>),
    /// Reads one page; no scan stays open. Answers `Page`.
    ScanPage(Scan),
    /// Reads `limit` keys after a cursor, if any. Answers `Value`: the items and the next cursor.
    List(Scan, Option<String>, ReadOptions),
    /// Deletes a range, or a part of it. Answers `Deleted`.
    DeleteRange(DeleteRange),
    /// Acquires a lock, which the handle then renews under the number of this call. Answers
    /// `Acquired`. A call that waits has no default timeout.
    Acquire(Acquire),
    /// Waits until the lock with this number has ended, without a default timeout. Answers `Lost`.
    WaitLost(u64),
    /// Releases the lock with this number, and answers `Released`. Answers `Done` if it was given
    /// up before.
    Release(u64),
    /// Reads the leader of the election with this name. Answers `Leader`.
    Leader(Bytes),
    /// Waits until the leader's value differs from the given one, without a timeout. Answers
    /// `Leader`.
    NextLeader(Bytes, Option<Bytes>),
    /// Starts a transaction, which the handle keeps until this call is cancelled. The timeout
    /// covers all its runs. Answers `Begun`.
    Begin,
    /// Reads keys of the call's keyspace in the current run of a transaction. Answers `Entries`.
    ReadIn(Step, Vec<Bytes>),
    /// Reads a range likewise, with only its `limit` and `reverse`. Answers `Items`.
    ScanIn(Step, Scan),
    /// Ends the current run of a transaction. Answers `Finished`.
    Finish {
        /// The transaction, and the run's last writes.
        step: Step,
        /// Whether the function raised an error. The run's reads are then only validated.
        has_failed: bool,
    },
    /// Runs a call by name. Answers `Value`. A stream, delivery or task stays with the handle under
    /// the number of this call, until that is cancelled.
    Named(Named),
    /// Answers `SessionMark`.
    SessionMark,
    /// Merges another client's session mark. Answers `Done`.
    TakeIn(Bytes),
    /// Answers `Stats`. Neither connects nor keeps an idle client open.
    Stats,
    /// Waits for the first shard map. Answers `ServerTime`.
    ServerTime,
    /// Does what [`Handle::close`](crate::Handle::close) does. Answers `Done` once the client's
    /// tasks have ended, also if it was closed before.
    Close,
}

/// The request for a lock.
#[derive(Clone, Debug)]
pub struct Acquire {
    /// The lock's key.
    pub name: Bytes,
    /// `None` for 30 s.
    pub ttl: Option<Duration>,
    /// The value with which to campaign in an election.
    pub value: Option<Bytes>,
    /// Whether to wait for the current holder.
    pub waits: bool,
}

/// The part that all calls within a transaction share. It carries the run's writes, so that a write
/// needs no call of its own.
#[derive(Clone, Debug)]
pub struct Step {
    /// The number of the transaction.
    pub number: u64,
    /// The number of the run's writes before `writes`. A caller repeats writes until a call with
    /// them is answered, because a cancelled call may never have started.
    pub skipped: usize,
    /// Operations as in a batch.
    pub writes: Vec<Operation>,
}

/// The options of a get, a multi-get or a list. A list has its version in its scan.
#[derive(Clone, Debug, Default)]
pub struct ReadOptions {
    /// `None` for the client's default. See [`options::consistency`](crate::options::consistency).
    pub consistency: Option<Consistency>,
    /// Whether even a linearizable read goes to the nearest replica.
    pub any_replica: bool,
    /// The version to read at.
    pub at: Option<Version>,
    /// Mark of a write that the read must include. With an empty or damaged mark, and in a
    /// multi-get, the read is linearizable.
    pub after_write: Option<String>,
}

/// A write of one key, alone or in a batch.
#[derive(Clone, Debug)]
pub struct Operation {
    /// `None` for the keyspace of the call, or of the transaction.
    pub keyspace: Option<String>,
    /// The key, the prefix of an append, or the queue's name for a push.
    pub key: Bytes,
    /// The change.
    pub action: Action,
    /// `None` for an unconditional write. See [`Condition::one_of`].
    pub condition: Option<Condition>,
    /// An expiry in milliseconds since 1970, which applies where the action's TTL would.
    pub expires_at_ms: Option<u64>,
}

/// The change that an [`Operation`] makes.
#[derive(Clone, Debug)]
pub enum Action {
    /// Stores a value.
    Put {
        /// The value.
        value: Bytes,
        /// `None` for no expiry.
        ttl: Option<Duration>,
    },
    /// Stores a value, and keeps the key's TTL.
    PutKeepTtl {
        /// The value.
        value: Bytes,
        /// TTL of a key that was absent.
        ttl: Option<Duration>,
    },
    /// Sets the TTL of a present key; `None` for no expiry.
    Touch(Option<Duration>),
    /// Deletes the key.
    Delete,
    /// Adds to a decimal counter.
    Increment {
        /// The amount, which may be negative.
        by: i64,
        /// TTL of a counter that this increment creates. Needs `keep_ttl`.
        ttl: Option<Duration>,
        /// Whether the key keeps its TTL.
        keep_ttl: bool,
        /// The lowest and the highest sum allowed. Either needs `keep_ttl`.
        bounds: [Option<i64>; 2],
    },
    /// Adds 1 to a counter, and stores a value under the prefix and that number.
    Append {
        /// The counter's key.
        counter: Bytes,
        /// The value.
        value: Bytes,
        /// TTL of the value; `None` for no expiry.
        ttl: Option<Duration>,
    },
    /// Only checks the condition, which it needs.
    Check,
    /// Adds a task with this body to a queue, due after this delay.
    Push(Bytes, Duration),
}

/// A requirement on a key's current state.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Condition {
    /// The key is absent or expired.
    Absent,
    /// The key is present.
    Present,
    /// The key has this version.
    Version(Version),
    /// The key has this value.
    Value(Bytes),
}

/// The request for one page. All pages of a scan repeat it, with only `resume_token` changed.
#[derive(Clone, Debug, Default)]
pub struct Scan {
    /// The keys.
    pub range: Range,
    /// Instead of `range`: the keys that an index finds, in its order.
    pub query: Option<Box<Query>>,
    /// Maximum keys of the whole scan.
    pub limit: Option<u64>,
    /// Whether keys descend.
    pub reverse: bool,
    /// Whether values are omitted.
    pub keys_only: bool,
    /// The version to read at; `None` for one that the first page fixes.
    pub at: Option<Version>,
    /// Approximate page size; `None` for 1 MiB.
    pub page_bytes: Option<u32>,
    /// Token of the previous page; empty for the first.
    pub resume_token: Bytes,
    /// Whether the caller sees no tokens and no version, so that the scan's hold can end with its
    /// last page.
    pub to_end: bool,
}

/// The request to delete a range.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DeleteRange {
    /// The keys.
    pub range: Range,
    /// How much this call deletes.
    pub mode: DeleteMode,
    /// Maximum keys that one step deletes on a shard; `None` for 1,000.
    pub step_keys: Option<u32>,
    /// Token of an earlier step; empty to begin.
    pub resume_token: Bytes,
}

/// The extent of one [`DeleteRange`] call.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum DeleteMode {
    /// All steps. A timeout of the call covers them all; without one, each has the operation
    /// timeout.
    #[default]
    Whole,
    /// The whole range at one version. It must lie within one entity.
    Atomic,
    /// Up to the next progress report. The first only returns a token. The node runs ahead, so
    /// the delete stays open for a second, for the same call with the new token.
    Step,
}

impl Call {
    /// Creates a call on the default keyspace, with the default timeout.
    pub fn new(kind: Kind) -> Call {
        Call { keyspace: None, timeout: None, trace: None, kind }
    }

    /// Returns whether the call may change data.
    pub fn is_write(&self) -> bool {
        if let Kind::Named(named) = &self.kind {
            return named.is_write();
        }
        matches!(
            self.kind,
            Kind::Write(_)
                | Kind::Batch(_)
                | Kind::DeleteRange(_)
                | Kind::Release(_)
                | Kind::Finish { has_failed: false, .. }
        )
    }

    /// Refuses contradictory options, as [`Handle::submit`](crate::Handle::submit) does.
    pub fn check(&self) -> Result<(), Failure> {
        refuse_if(
            self.timeout == Some(Duration::ZERO),
            "timeout is zero: omit it for the default",
        )?;
        match &self.kind {
            Kind::Get(_, options) | Kind::MultiGet(_, options) => options.check(),
            Kind::Write(operation) => operation.check(),
            Kind::Batch(operations) => operations.iter().try_for_each(Operation::check),
            Kind::ScanPage(scan) => scan.query.as_deref().map_or(Ok(()), Query::check),
            Kind::List(scan, _, options) => {
                options.check()?;
                scan.query.as_deref().map_or(Ok(()), Query::check)
            }
            Kind::DeleteRange(delete) => delete.check(),
            Kind::ReadIn(step, _) | Kind::ScanIn(step, _) | Kind::Finish { step, .. } => {
                step.writes.iter().try_for_each(Operation::check)
            }
            _ => Ok(()),
        }
    }
}

impl Condition {
    /// Returns the condition among a write's options. Refuses more than one.
    pub fn one_of(
        if_absent: bool,
        if_version: Option<Version>,
        if_value: Option<Bytes>,
    ) -> Result<Option<Condition>, Failure> {
        match (if_absent, if_version, if_value) {
            (false, None, None) => Ok(None),
            (true, None, None) => Ok(Some(Condition::Absent)),
            (false, Some(version), None) => Ok(Some(Condition::Version(version))),
            (false, None, Some(value)) => Ok(Some(Condition::Value(value))),
            _ => Err(Failure::invalid(
                "a write takes one condition: require either absence, a version or a value",
            )),
        }
    }
}

impl ReadOptions {
    fn check(&self) -> Result<(), Failure> {
        let is_relaxed = self.consistency.is_some_and(|level| level != Consistency::Linearizable);
        refuse_if(
            self.at.is_some() && (is_relaxed || self.after_write.is_some()),
            "a read at a version takes neither a consistency level nor a write's mark: omit one",
        )?;
        refuse_if(
            self.after_write.is_some() && self.consistency.is_some(),
            "a read after a write's mark takes no consistency level: omit one of them",
        )
    }
}

impl Operation {
    fn check(&self) -> Result<(), Failure> {
        let ttl = match self.action {
            Action::Put { ttl, .. }
            | Action::PutKeepTtl { ttl, .. }
            | Action::Touch(ttl)
            | Action::Increment { ttl, .. }
            | Action::Append { ttl, .. } => ttl,
            Action::Delete | Action::Check | Action::Push(..) => None,
        };
        check_expiry(ttl, self.expires_at_ms)?;
        let expires = ttl.is_some() || self.expires_at_ms.is_some();
        match self.action {
            Action::Increment { keep_ttl: false, .. } if expires => Err(Failure::invalid(
                "an increment cannot both set a TTL and clear it: omit one of the options",
            )),
            Action::Increment { bounds: [Some(_), _] | [_, Some(_)], keep_ttl: false, .. } => {
                Err(Failure::invalid("an increment with bounds keeps the TTL: omit one option"))
            }
            Action::Check if self.condition.is_none() => Err(Failure::invalid(
                "a check needs a condition: require absence, a version or a value",
            )),
            _ => Ok(()),
        }
    }
}

impl DeleteRange {
    fn check(&self) -> Result<(), Failure> {
        refuse_if(self.step_keys == Some(0), "a step of 0 keys deletes nothing: give at least 1")?;
        let has_steps = self.step_keys.is_some() || !self.resume_token.is_empty();
        refuse_if(
            self.mode == DeleteMode::Atomic && has_steps,
            "an atomic delete has no steps: omit the keys per step and the resume token",
        )
    }
}

/// Refuses both forms of an expiry together, and a zero, which the nodes would take for none.
pub(crate) fn check_expiry(ttl: Option<Duration>, at_ms: Option<u64>) -> Result<(), Failure> {
    refuse_if(ttl == Some(Duration::ZERO), "ttl is zero: omit it for no expiry")?;
    refuse_if(at_ms == Some(0), "the time of expiry is zero: omit it for no expiry")?;
    refuse_if(
        ttl.is_some() && at_ms.is_some(),
        "a TTL and a time of expiry exclude each other: give one",
    )
}

fn refuse_if(is_wrong: bool, message: &str) -> Result<(), Failure> {
    if is_wrong { Err(Failure::invalid(message)) } else { Ok(()) }
}
