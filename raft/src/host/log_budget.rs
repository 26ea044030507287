//! Compares the shared log with its disk and memory budgets, and computes how many entries to
//! retain for lagging followers.

use coracle_storage::Log;
use coracle_storage::log::LogStats;

/// Flushed entries retained per group, so that a briefly disconnected follower catches up without a
/// snapshot.
const RETAINED_ENTRIES_MAX: u64 = 10_000;
/// Retained entries use at most one part in this many of the index memory. The rest is for
/// unflushed entries.
const RETAINED_DIVISOR: u64 = 2;

/// Limits of the shared log. Beyond either, the replica with the oldest entries is flushed and its
/// log purged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogBudget {
    /// Bytes of the log on disk.
    pub disk_bytes: u64,
    /// Bytes of memory for the entry index, excluding payloads.
    pub index_bytes: u64,
}

/// The log's size relative to its budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LogPressure {
    Within,
    Over,
    /// Retained entries are purged too, and followers that need them get a snapshot. Only entries
    /// after the last pass of a snapshot stay, and it is sent unthrottled.
    FarOver,
    /// Entries after a snapshot in flight are purged too.
    Critical,
}

impl LogBudget {
    /// Classifies the log's size. With ample disk space (`ample_space`) the log may keep growing
    /// for snapshot receivers: a large snapshot takes long, and without the following entries they
    /// would never catch up.
    pub(super) fn pressure(&self, log: &LogStats, ample_space: bool) -> LogPressure {
        let classify = |used: u64, budget: u64, factor: u64| match used {
            used if used <= budget => LogPressure::Within,
            used if used <= budget.saturating_mul(2) => LogPressure::Over,
            used if used <= budget.saturating_mul(factor) => LogPressure::FarOver,
            _ => LogPressure::Critical,
        };
        // Disk use may overshoot more than memory, unless the disk is full.
        let factor = match (log.full, ample_space) {
            (true, _) => 2,
            (false, false) => 4,
            (false, true) => u64::MAX,
        };
        let used = classify(log.bytes_on_disk, self.disk_bytes, factor);
        // A full disk needs every segment that can be freed. The last one never can.
        let full_disk = match log.segments {
            2.. if log.waits_for_space => LogPressure::Critical,
            2.. if log.full => LogPressure::FarOver,
            _ => LogPressure::Within,
        };
        used.max(classify(log.index_bytes, self.index_bytes, 2)).max(full_disk)
    }

    /// Returns the number of flushed entries that each of `groups` groups retains.
    pub(super) fn retained_entries(&self, groups: usize) -> u64 {
        let all = self.index_bytes / RETAINED_DIVISOR / Log::ENTRY_INDEX_BYTES;
        (all / (groups as u64).max(1)).min(RETAINED_ENTRIES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(bytes_on_disk: u64, index_bytes: u64) -> LogStats {
        LogStats {
            bytes_on_disk,
            index_bytes,
            live_bytes: 0,
            segments: 0,
            oldest_segment: 0,
            cache_bytes: 0,
            queue_bytes: 0,
            last_sync: std::time::Duration::ZERO,
            full: false,
            waits_for_space: false,
            pins: Vec::new(),
        }
    }

    #[test]
    fn either_limit_fills_the_log() {
        let budget = LogBudget { disk_bytes: 100, index_bytes: 10 };
        for (disk, index, pressure) in [
            (100, 10, LogPressure::Within),
            (101, 10, LogPressure::Over),
            (100, 11, LogPressure::Over),
            (200, 20, LogPressure::Over),
            (201, 0, LogPressure::FarOver),
            (400, 0, LogPressure::FarOver),
            (401, 0, LogPressure::Critical),
            (0, 21, LogPressure::Critical),
        ] {
            assert_eq!(budget.pressure(&log(disk, index), false), pressure, "{disk} and {index}");
        }
        assert_eq!(budget.pressure(&log(4_000, 0), true), LogPressure::FarOver);
        assert_eq!(
            budget.pressure(&log(0, 21), true),
            LogPressure::Critical,
            "disk space does not raise the memory limit"
        );
        assert_eq!(
            budget.pressure(&LogStats { full: true, ..log(201, 0) }, true),
            LogPressure::Critical
        );
        let full = |segments, waits_for_space| {
            budget
                .pressure(&LogStats { full: true, segments, waits_for_space, ..log(10, 0) }, false)
        };
        assert_eq!([full(1, true), full(2, false)], [LogPressure::Within, LogPressure::FarOver]);
        assert_eq!(full(2, true), LogPressure::Critical);
    }

    #[test]
    fn kept_entries_of_all_groups_fit() {
        let budget = LogBudget { disk_bytes: 0, index_bytes: 64 << 20 };
        for groups in [0, 1, 17, 64, 5_000] {
            let retained = budget.retained_entries(groups);
            assert!(retained <= RETAINED_ENTRIES_MAX);
            assert!(retained * groups as u64 * Log::ENTRY_INDEX_BYTES <= budget.index_bytes / 2);
        }
        assert_eq!(budget.retained_entries(1), RETAINED_ENTRIES_MAX);
    }
}
