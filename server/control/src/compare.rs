//! Compares the replicas of each shard once a week, and rebuilds one on an operator's request.
//!
//! Each node takes part in one comparison at a time. A replica fixes a version, every replica
//! hashes its live keys at that version, and the controller records the verdicts. Because the
//! version is fixed, neither lag nor expiry nor compaction can change a hash. A replica that cannot
//! supply the version is left out.
//!
//! Only imports write below a fixed version. A standby is therefore compared at the version that
//! its follower has reached, and a replica is left out if an import went below the version before
//! its checkpoint was made.
//!
//! The record is the only state: the schedule follows from it, and the controller repeats its marks
//! to the replicas. Nothing is rebuilt unasked, because that would destroy a defect's evidence.
//!
//! Comparing at a log index instead would stop every replica's apply for a checkpoint.

mod record;
mod verdict;
mod round;
mod marks;
mod api;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The controller's state of comparisons.
#[derive(Default)]
pub(crate) struct Comparisons {
    /// The shards for which operators wait, each with the lowest sequence number that serves them.
    /// They ask repeatedly, so a new controller learns of them again.
    requested: Mutex<BTreeMap<u64, u64>>,
    is_running: AtomicBool,
    /// Notified when a shard is requested.
    has_request: Notify,
    /// Notified when the record changes.
    has_marks: Notify,
}
