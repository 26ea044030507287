//! Records that a replica's work waits for disk space, for the log, the diagnosis and the
//! controller.
//!
//! Such work retries every few seconds, and notes each failure. A wait that is not noted again
//! expires, because its work may have been given up.

use std::fmt::Display;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::types::ShardId;

/// Time for which a failure counts. It is longer than the pause between two attempts, and too short
/// for the controller to replace a replica because of one refusal.
const VALID_FOR: Duration = Duration::from_secs(5);
/// Interval at which a replica repeats a wait in the log.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Work that waits for disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Receiving a snapshot, to catch up or in a move.
    Snapshot {
        /// Free space above the reserve at which a replica without a store accepts it.
        needed_bytes: u64,
    },
    /// Applying a split or a merge.
    Reshape,
    /// Dropping out-of-range keys after a split, which a merge awaits too.
    Cleanup,
}

/// A replica's latest failure for lack of disk space.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpaceWait {
    /// Its shard.
    pub shard: ShardId,
    /// What it cannot do.
    pub work: Work,
    /// The error, with the amounts.
    pub why: String,
}

impl Display for SpaceWait {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let work = match self.work {
            Work::Snapshot { .. } => "receive a copy from its leader",
            Work::Reshape => "apply a split or merge",
            Work::Cleanup => "drop the keys that a split has left",
        };
        write!(f, "shard {} cannot {work}: {}", self.shard.0, self.why)
    }
}

/// The wait of one replica.
pub(crate) struct SpaceWatch {
    shard: ShardId,
    latest: Mutex<Option<(Instant, SpaceWait)>>,
    logged_at: Mutex<Option<Instant>>,
}

impl SpaceWatch {
    pub(crate) fn new(shard: ShardId) -> Self {
        Self { shard, latest: Mutex::default(), logged_at: Mutex::default() }
    }

    /// Notes an attempt that has failed for lack of space.
    pub(crate) fn note(&self, work: Work, why: impl Display) {
        let (now, wait) =
            (Instant::now(), SpaceWait { shard: self.shard, work, why: why.to_string() });
        let mut logged_at = self.logged_at.lock();
        if logged_at.is_none_or(|at| now - at >= LOG_INTERVAL) {
            *logged_at = Some(now);
            tracing::warn!("{wait}. Next: coracle doctor --explain waiting_for_space");
        }
        let mut latest = self.latest.lock();
        // Catching up comes first: it replaces the store, and the controller acts on it.
        let is_snapshot = |work| matches!(work, Work::Snapshot { .. });
        let stays = |(at, it): &(Instant, SpaceWait)| is_snapshot(it.work) && now - *at < VALID_FOR;
        if is_snapshot(work) || !latest.as_ref().is_some_and(stays) {
            *latest = Some((now, wait));
        }
    }

    /// Ends the wait at once.
    pub(crate) fn end(&self) {
        *self.latest.lock() = None;
    }

    /// Returns the wait, if one goes on.
    pub(crate) fn current(&self) -> Option<SpaceWait> {
        let latest = self.latest.lock();
        latest.as_ref().filter(|(at, _)| at.elapsed() < VALID_FOR).map(|(_, wait)| wait.clone())
    }
}
