//! Divides the memory budget and reports each part's usage. `storage` enforces the shares; requests
//! in flight have a separate limit (see `admission`).

use coracle_server_base::metrics::Metrics;
use coracle_storage::Log;
use coracle_storage::state::Engines;

/// Cap on the log cache, which gets an eighth of the budget. It serves followers near the log's
/// tail; those further behind are served from disk, so more would not help.
const LOG_CACHE_BYTES_MAX: u64 = 128 << 20;
/// Cap on the log index, which gets an eighth of the budget. At roughly 100 bytes per entry it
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
    /// Splits `budget` into shares that add up to it.
    pub(crate) fn of(budget: u64) -> MemoryShares {
        let log_cache_bytes = (budget / 8).min(LOG_CACHE_BYTES_MAX);
        let log_index_bytes = (budget / 8).min(LOG_INDEX_BYTES_MAX);
        let state_bytes = budget - log_cache_bytes - log_index_bytes;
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
    fn shares_add_up_to_the_budget() {
        for budget in [64 << 20, 512 << 20, 6 << 30, 1 << 40] {
            let MemoryShares { state_bytes, log_cache_bytes, log_index_bytes } =
                MemoryShares::of(budget);
            assert_eq!(state_bytes + log_cache_bytes + log_index_bytes, budget);
            assert!(state_bytes >= budget / 2);
        }
    }
}
