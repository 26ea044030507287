//! Checks that the memory of a node's log stays within the limits of a simulated node.

use coracle_storage::LogOptions;
use coracle_storage::log::LogStats;

/// Returns a violation if the log's queue or cache is too large.
pub(super) fn check(node: usize, log: &LogStats) -> Option<String> {
    // The log's queue refuses appends at 16 times the backpressure threshold, and control records
    // at 24 times.
    let queue_max = 24 * LogOptions::default().queue_bytes;
    // Unwritten entries cannot be evicted from the cache.
    let cache_max = LogOptions::default().cache_bytes + log.queue_bytes;
    (log.queue_bytes > queue_max || log.cache_bytes > cache_max).then(|| {
        format!(
            "the log's memory is bounded: n{} has {} bytes queued, {} bytes cached",
            node + 1,
            log.queue_bytes,
            log.cache_bytes
        )
    })
}
