//! Defines the errors of a group's reads, writes and membership changes, named by what the caller
//! must do.
//!
//! The server maps them to wire errors.

use std::time::Duration;

use crate::types::NodeId;

/// The known effect of a failed write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The write was not applied and never will be.
    NotApplied,
    /// The write may have been applied, or may be applied later.
    Unknown,
}

/// A group could not serve a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GroupError {
    /// Retry on the leader, if known. The write was not proposed.
    #[error("not the leader")]
    NotLeader {
        /// The leader's node.
        leader: Option<NodeId>,
    },
    /// The queue is full.
    #[error("overloaded: try again after {retry_after:?}")]
    Overloaded {
        /// Suggested retry delay.
        retry_after: Duration,
    },
    /// The deadline passed before the write was proposed.
    #[error("the deadline passed before the write was proposed")]
    Expired,
    /// The write was proposed and its outcome is unknown. Retry with the same request id.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
    /// This node's clock is skewed against its peers' clocks.
    #[error("the clock of this node is out of bound")]
    ClockOutOfBound,
    /// The replica did not reach the required index in time.
    #[error("the replica is too far behind")]
    TooStale,
    /// A batch over several entities held its lock for longer than the read could wait.
    #[error("a batch over several entities still holds a lock: retry, or run `coracle doctor`")]
    Locked,
    /// A voter's disk is below its reserve.
    #[error("the disk of a replica is full")]
    DiskFull,
    /// The command does not fit into a log entry, and was not proposed.
    #[error("the command has {bytes} bytes, but a log entry may have {max}: send less at once")]
    TooLarge {
        /// The encoded size.
        bytes: u64,
        /// The log's limit.
        max: u64,
    },
    /// The state could not be read.
    #[error("storage: {0}")]
    Storage(String),
    /// The group is not, or no longer, hosted here.
    #[error("the group is stopped on this node")]
    Stopped,
}

/// A membership change or reshape failed, or its outcome is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// Retry on the leader, if known.
    #[error("not the leader")]
    NotLeader {
        /// The leader's node.
        leader: Option<NodeId>,
    },
    /// The group changed since the plan was made. Plan again.
    #[error("the group is at epoch {epoch}")]
    StaleEpoch {
        /// The current epoch.
        epoch: u64,
    },
    /// Another change is in progress or incomplete. Retry later.
    #[error("another membership change is in progress")]
    InProgress,
    /// The change is invalid in the group's current state.
    #[error("{0}")]
    Refused(String),
    /// The group is unavailable. Nothing was proposed.
    #[error("the group is unavailable: {0}")]
    Unavailable(String),
    /// The change was proposed and its outcome is unknown. Check the group or retry.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
}

impl GroupError {
    /// Returns the known effect of a write that failed with this error.
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Unknown(_) => Outcome::Unknown,
            _ => Outcome::NotApplied,
        }
    }
}
