//! Defines the clock interface for leader timestamps, and hybrid time.
//!
//! A version has 48 bits of milliseconds and a 16-bit counter. The node supplies the clock and
//! reports when it is skewed against its peers.
//!
//! Only entries carry a version ceiling. If heartbeats did, votes would have to carry it too, and a
//! restarted voter would have forgotten it.

use std::sync::Arc;

use coracle_storage_env::exec::Exec;

use crate::batch_interval::BatchInterval;
use crate::error::GroupError;
use crate::lease::Timing;
use crate::observer::Observer;
use crate::types::NodeId;

/// The source of leader timestamps.
pub trait Clock: Send + Sync + 'static {
    /// Returns cluster time in milliseconds since 1970. All groups share it, because versions are
    /// compared across shards.
    fn now_ms(&self) -> u64;

    /// Fails while the clock is too far from the median of the peers' clocks: its timestamps would
    /// distort versions and expiry.
    fn check(&self) -> Result<(), GroupError>;

    /// Returns the checked time for a leader timestamp. Cluster time advances from here even if the
    /// wall clock is set back.
    fn timestamp_ms(&self) -> Result<u64, GroupError> {
        self.check()?;
        Ok(self.now_ms())
    }

    /// Reports that a group clock has reached this time, under any leader.
    fn observe(&self, _ms: u64) {}

    /// Returns whether cluster time is ahead of the wall clocks.
    fn is_ahead(&self) -> bool {
        false
    }

    /// Returns whether a clock reading from the node is available to check this clock against.
    fn has_reading(&self, _node: NodeId) -> bool {
        true
    }

    /// Returns whether a replica on the node may become a voter: not if too many voters' clocks
    /// would then disagree with the cluster's.
    fn may_vote(&self, _node: NodeId) -> bool {
        true
    }
}

/// The node services that a group's tasks use.
pub(crate) trait HostServices: Send + Sync + 'static {
    /// Returns the source of leader timestamps.
    fn clock(&self) -> Arc<dyn Clock>;

    /// Returns the metrics observer.
    fn observer(&self) -> Arc<dyn Observer>;

    /// Returns whether the log's disk completes syncs in time.
    fn healthy(&self) -> bool;

    /// Returns whether the log accepts more entries. If not, writes wait in their groups' queues.
    fn log_has_space(&self) -> bool;

    /// Returns the size of the largest entry that the log accepts.
    fn entry_bytes_max(&self) -> u64;

    /// Returns the cluster's active version, or a lower one while the node does not know it.
    fn active_version(&self) -> u32;

    /// Returns the node's batch interval.
    fn batch_interval(&self) -> Arc<BatchInterval>;

    /// Returns the Raft timeouts.
    fn timing(&self) -> Timing;

    /// Returns the executor.
    fn exec(&self) -> Arc<dyn Exec>;
}

/// A version as time: milliseconds in the upper 48 bits, a counter in the lower 16.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HybridTime(pub u64);

/// Lead of an entry's version ceiling over the leader's clock: 250 ms. Reads up to the ceiling need
/// no log entry, and a new leader's timestamps start above it.
pub(crate) const CEILING_AHEAD: u64 = 250 << 16;
/// Lead of the version ceiling over a timestamp that is ahead of the leader's clock, as after an
/// election: 10 ms. With the usual lead, each quick leader change would push the group clock that
/// much further ahead.
pub(crate) const CEILING_AHEAD_MIN: u64 = 10 << 16;

impl HybridTime {
    /// Maximum clock skew, and how far ahead of its clock a leader fixes a version for a reader:
    /// 500 ms.
    pub const BOUND: u64 = 500 << 16;

    /// Returns the first version of a millisecond.
    pub fn at_ms(ms: u64) -> Self {
        Self(ms << 16)
    }

    /// Returns the last version of a millisecond.
    pub fn last_of_ms(ms: u64) -> Self {
        Self(ms << 16 | 0xffff)
    }

    /// Returns the physical part, in milliseconds.
    pub fn ms(self) -> u64 {
        self.0 >> 16
    }
}
