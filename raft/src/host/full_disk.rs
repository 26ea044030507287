//! Gives back disk space while a node is under its reserve, so that deletes end the outage soon.
//!
//! The periodic work is too slow for that: an idle group's clock advances every ten minutes, its GC
//! thresholds take effect with a flush every five, and the log shrinks only above its budget.

use std::time::Duration;

use coracle_storage::log::LogStats;

use super::forgetting::merges;
use super::{Collected, Host};
use crate::group::{Group, Keep, Purge, WaitsFor};

/// Lag of a group's clock above which its leader advances it. Each advance is a log entry on a full
/// disk, so it is longer than that of a keyspace above its quota.
const CLOCK_LAG_MAX: Duration = Duration::from_secs(5);
/// Unflushed bytes from which a store is flushed although that frees nothing. Until then they count
/// against the free space at their size in memory.
const UNFLUSHED_BYTES_MAX: u64 = 1 << 20;

impl Host {
    /// Advances the clocks of the idle groups that this node leads, so that deleted and expired
    /// values leave the history. Call it regularly while the disk of any node is full.
    pub async fn age_history(&self) {
        self.advance_clocks(&self.groups(), CLOCK_LAG_MAX).await;
    }

    /// Shrinks the log, and compacts the garbage of all replicas. Call it regularly while this
    /// node's disk is full: the log takes several calls. Flushes only for a reason, because every
    /// flush leaves a file.
    pub async fn free_disk_space(&self) -> Collected {
        let mut groups = self.groups();
        groups.retain(|group| !merges(group) && !group.is_busy());
        let log = self.log_stats();
        let needed = log.pins.iter().map(|pin| pin.oldest_segment).fold(newest(&log), u64::min);
        if needed > log.oldest_segment {
            // The next call asks again if this fails.
            self.context.log.free_before(needed, Box::new(drop));
        }
        for group in &groups {
            self.purge_old_segments(group, &log).await;
        }
        let mut collected = Collected::Nothing;
        for group in &groups {
            // Without space for the flush, earlier thresholds may still free some.
            if !matches!(group.with_state(|state| state.flush_for_garbage()).await, Ok(false)) {
                collected = collected.max(self.collect_garbage(group, || false).await);
            }
        }
        collected
    }

    /// Returns the bytes that the stores have yet to flush, or somewhat more.
    pub fn write_buffer_bytes(&self) -> u64 {
        self.context.engines.memory().write_buffer_bytes
    }

    /// Purges a replica's log if it has entries before the newest segment, or many unflushed ones.
    async fn purge_old_segments(&self, group: &Group, log: &LogStats) {
        let pin = log.pins.iter().find(|pin| pin.replica == group.replica());
        let is_old = pin.is_some_and(|pin| pin.oldest_segment < newest(log));
        let bytes = group.unflushed_bytes();
        // A flush frees no segment while a follower needs entries that are flushed already.
        let is_due = bytes >= UNFLUSHED_BYTES_MAX || (is_old && !group.has_flushed_entries());
        let flushes = is_due && self.has_space(bytes).await;
        // A follower that is away would need a snapshot, for which its disk may have no room.
        let status = group.status();
        let matched = status.members.values().map(|it| it.matched.map_or(0, |at| at.index));
        let keep = Keep::After(matched.min().filter(|_| group.leads()).unwrap_or(u64::MAX));
        let purge = Purge { keep, flushes, waits_for: WaitsFor::All };
        if (is_old || flushes)
            && let Err(error) = group.purge_log(purge).await
        {
            tracing::info!(shard = %group.shard(), %error, "log purge postponed");
        }
    }
}

/// Returns the number of the log's newest segment.
pub(super) fn newest(log: &LogStats) -> u64 {
    log.oldest_segment + (log.segments as u64).saturating_sub(1)
}
