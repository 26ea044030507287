//! Divides the memory budget and reports each part's usage. `storage` enforces the shares; requests
//! in flight have a separate limit (see `admission`).

use coracle_server_base::metrics::Metrics;
use coracle_storage::Log;
use coracle_storage::state::Engines;

/// Memory of a busy node that no cache counts: groups, threads, open files, the buffers of
/// compactions, and freed pages that the allocator keeps.
const PROCESS_BYTES: u64 = 96 << 20;
/// Memory that the shares keep even if the process then exceeds the budget. With less, the stores
/// would mostly flush and compact.
const SHARED_BYTES_MIN: u64 = 128 << 20;
/// Cap on the log cache, which gets an eighth of the shares. It serves followers near the log's
/// tail; those further behind are served from disk, so more would not help.
const LOG_CACHE_BYTES_MAX: u64 = 128 << 20;
/// Cap on the log index, which gets an eighth of the shares. At roughly 100 bytes per entry it
/// covers a million entries; a typical log reaches its disk limit first.
const LOG_INDEX_BYTES_MAX: u64 = 128 << 20;

/// How `storage.memory_budget` is divided.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemoryShares {
    /// Rows, blocks, indexes, filters and write buffers of all state stores.
    pub(crate) state_bytes: u64,
    /// Payloads of the log's newest entries.
    pub(crate) log_cache_bytes: u64,
    /// Index of the log's entries.
    pub(crate) log_index_bytes: u64,
}

impl MemoryShares {
    /// Splits what `budget` leaves after the process itself, and after an eighth for the allocator,
    /// which rounds up the sizes that the caches count.
    pub(crate) fn of(budget: u64) -> MemoryShares {
        let left = budget.saturating_sub(PROCESS_BYTES + budget / 8);
        let shared = left.max(SHARED_BYTES_MIN).min(budget);
        let log_cache_bytes = (shared / 8).min(LOG_CACHE_BYTES_MAX);
        let log_index_bytes = (shared / 8).min(LOG_INDEX_BYTES_MAX);
        let state_bytes = shared - log_cache_bytes - log_index_bytes;
        MemoryShares { state_bytes, log_cache_bytes, log_index_bytes }
    }
}

/// Updates the gauges of the budget's parts.
pub(crate) fn observe(metrics: &Metrics, log: &Log, engines: &dyn Engines, requests: u64) {
    let (log, state) = (log.stats(), engines.memory());
    let parts = [
        ("block_cache", state.cache_bytes.saturating_sub(state.write_buffer_bytes)),
        ("write_buffers", state.write_buffer_bytes),
        ("rows", state.row_bytes),
        ("log_cache", log.cache_bytes),
        ("log_index", log.index_bytes),
        ("log_queue", log.queue_bytes),
        ("requests", requests),
    ];
    for (part, bytes) in parts {
        metrics.memory_bytes.with([part]).set(bytes as i64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_leave_room_for_the_process_unless_the_budget_is_small() {
        for (budget, shared) in [(64, 64), (128, 128), (200, 128), (256, 128), (8_192, 7_072)] {
            let (budget, shared) = (budget << 20, shared << 20);
            let MemoryShares { state_bytes, log_cache_bytes, log_index_bytes } =
                MemoryShares::of(budget);
            assert_eq!(state_bytes + log_cache_bytes + log_index_bytes, shared);
            assert!(state_bytes >= shared / 4 * 3);
        }
    }
}
