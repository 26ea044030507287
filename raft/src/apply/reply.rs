//! Defines the replies and fatal errors of applying an entry.

use bytes::Bytes;

use super::history::PinOutcome;
use crate::command::descriptor::Descriptor;
use crate::command::{DecodeError, Entity, StepOutcome};
use crate::wire::Malformed;

/// Bytes of current values in one reply to failed conditions; equals the size limit of a batch.
/// From the first value that does not fit, only versions are returned.
pub const CURRENT_BYTES_MAX: usize = 4 << 20;

/// The reply to one write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The write's outcome.
    pub outcome: Outcome,
    /// Term of the entry that applied the write; for a duplicate, of the original entry.
    pub term: u64,
    /// Index of the entry that applied the write; for a duplicate, of the original entry.
    pub index: u64,
    /// Whether the original write preceded a split or merge. Term and index then refer to the
    /// reshape that moved its result to this group.
    pub or_earlier: bool,
    /// Whether this is a retry answered from a stored result.
    pub duplicate: bool,
}

/// The outcome of a write, pin or reshape command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The write was applied atomically.
    Applied {
        /// The version of all its changes.
        version: u64,
        /// One per operation.
        results: Vec<OperationResult>,
    },
    /// The write with a note was applied atomically.
    Noted {
        /// The version of all its changes.
        version: u64,
        /// The note; for a duplicate, that of the original write.
        note: Bytes,
    },
    /// The delete-range was applied. It deleted the keys in the arc, from its start key up to
    /// `next`, that were live at its version.
    RangeDeleted {
        /// The version of the deletions.
        version: u64,
        /// Number of keys deleted.
        deleted: u32,
        /// Start key of the next step; empty at the end of the keyspace.
        next: Bytes,
        /// The group's arc at that version: the part of the ring that the step covered.
        arc: Option<(u64, u64)>,
    },
    /// The range has more live keys than an atomic delete-range allows. Nothing changed.
    RangeTooLarge {
        /// Maximum number of keys.
        limit: u32,
    },
    /// A condition did not hold; nothing changed.
    ConditionFailed {
        /// One per operation.
        results: Vec<OperationResult>,
    },
    /// The key is outside the group's arc, or the epoch differs. No result was stored, so the same
    /// id may be sent to another shard.
    StaleRoute {
        /// The group's current descriptor.
        descriptor: Option<Descriptor>,
    },
    /// The id is too old to determine whether it was applied before. This attempt was not applied.
    RetryWindowPassed,
    /// The id's creation time is further ahead than the clock bound allows. Not applied.
    CreatedInFuture,
    /// The delete-range's fence is ahead of the group clock. Not applied, and no result was stored.
    FenceBeyondClock,
    /// The dedup table, or the client's share, is full of results too recent to evict. Not applied.
    Overloaded {
        /// Delay before retrying with the same id.
        retry_after_ms: u64,
    },
    /// The request is invalid. Nothing changed, and retries fail the same way.
    Invalid {
        /// The violated rule.
        why: &'static str,
    },
    /// The import's position is too low for the GC threshold or the newest base. Nothing changed.
    /// Never returned for a write.
    ImportTooOld {
        /// The lowest position that the group accepts.
        oldest: u64,
    },
    /// A batch over several entities holds a lock. Not applied, and no result was stored.
    Locked {
        /// The locked entity.
        entity: Entity,
    },
    /// The outcome of a step; never returned for a write.
    Step(StepOutcome),
    /// The reply to each member of a round's commit. `Locked` sends a member to the next round.
    Round(Vec<Reply>),
    /// The outcome of a pin command; never returned for a write.
    Pinned(PinOutcome),
    /// The outcome of a split or merge step; never returned for a write.
    Reshaped(Result<Reshaped, ReshapeRefusal>),
}

/// The result of one operation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OperationResult {
    /// Its condition did not hold.
    pub condition_failed: bool,
    /// The key's state before the write, if its condition failed or for an applied get; also `None`
    /// if the key was absent.
    pub current: Option<CurrentValue>,
    /// The value after an increment, or the number of an append.
    pub counter: Option<i64>,
    /// For an increment, the version at which its key expires after the write. 0 if it never does,
    /// if the write deleted it, or if a late retry finds the write below the GC threshold.
    pub expires_at: u64,
}

/// The state of a key before a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CurrentValue {
    /// The key's version.
    pub version: u64,
    /// The version at which the key expires; 0 means never.
    pub expires_at: u64,
    /// The key's value. `None` if the reply is full ([`CURRENT_BYTES_MAX`]), or if a late retry
    /// finds its version below the GC threshold.
    pub value: Option<Bytes>,
}

/// The result of a successful reshape command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reshaped {
    /// The group's new descriptor.
    pub descriptor: Descriptor,
    /// For a split, the child's descriptor.
    pub child: Option<Descriptor>,
    /// The version of the change.
    pub version: u64,
    /// For a freeze or absorb, the entry's index; otherwise 0.
    pub index: u64,
}

/// The reason why a reshape command had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReshapeRefusal {
    /// The command was planned for another epoch.
    Epoch {
        /// The group's current epoch.
        epoch: u64,
    },
    /// The command was planned for another membership, or the group is in a joint configuration.
    Members,
    /// The listed replicas do not map one-to-one to the members.
    Replicas,
    /// The position is outside the arc or at its start.
    Position,
    /// The child is the group itself, or the meta group.
    Child,
    /// The command conflicts with a merge in progress.
    Merging,
}

/// A fatal apply error. The replica stops and must not write the entry's batch.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The entry is not a command that this release can decode.
    #[error("entry {index}: {source}")]
    Decode {
        /// The entry's index.
        index: u64,
        /// The decoding error.
        source: DecodeError,
    },
    /// A state record is corrupt.
    #[error("state record {record}: {source}")]
    Record {
        /// The record's name.
        record: &'static str,
        /// The decoding error.
        source: Malformed,
    },
    /// The state could not be read.
    #[error(transparent)]
    Storage(#[from] coracle_storage::Error),
    /// The group clock has reached the maximum version, because of an invalid leader timestamp.
    #[error("entry {index}: no version is left above the group clock")]
    ClockExhausted {
        /// The entry's index.
        index: u64,
    },
}

/// The entry being applied.
pub(super) struct EntryContext {
    pub(super) timestamp: u64,
    pub(super) term: u64,
    pub(super) index: u64,
}

impl EntryContext {
    /// Returns the version of the entry's next write, given the group clock.
    pub(super) fn next_version(&self, clock: u64) -> Result<u64, ApplyError> {
        let next = clock.checked_add(1).ok_or(ApplyError::ClockExhausted { index: self.index })?;
        Ok(next.max(self.timestamp))
    }

    pub(super) fn reply(&self, outcome: Outcome) -> Reply {
        Reply { outcome, term: self.term, index: self.index, or_earlier: false, duplicate: false }
    }
}
