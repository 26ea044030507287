//! Derives the threads and rates of a node's background work from its cores and settings.

/// Cores that the defaults follow. A smaller machine needs as many threads, because they also wait
/// for the disk. On a larger one, the disk and the network are the limit.
const CORES_MIN: u64 = 4;
const CORES_MAX: u64 = 32;
const MIB: u64 = 1 << 20;

/// The threads and rates of a node's background work. Rates are in bytes per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pace {
    /// Concurrent blocking jobs: reads, applies and flushes. More would only queue at the disk.
    pub blocking_jobs: usize,
    /// `storage.compaction_threads`.
    pub compaction_threads: u32,
    /// `storage.compaction_rate`.
    pub compaction_rate: u64,
    /// `storage.snapshot_rate`.
    pub snapshot_rate: u64,
    /// `storage.compare_rate`.
    pub compare_rate: u64,
}

impl Pace {
    /// Applies the defaults for `millicores`. `chosen` returns a setting if the operator has set
    /// it.
    pub(super) fn new(millicores: u64, chosen: impl Fn(&str) -> Option<u64>) -> Pace {
        let cores = (millicores / 1_000).clamp(CORES_MIN, CORES_MAX);
        let copy_rate = cores * 16 * MIB;
        // Before `storage.compare_rate` existed, operators limited comparisons with `backup.rate`.
        let compare_rate = chosen("storage.compare_rate").or_else(|| chosen("backup.rate"));
        Pace {
            blocking_jobs: (cores * 4).max(32) as usize,
            compaction_threads: chosen("storage.compaction_threads").unwrap_or(cores) as u32,
            compaction_rate: chosen("storage.compaction_rate").unwrap_or(cores * 64 * MIB),
            snapshot_rate: chosen("storage.snapshot_rate").unwrap_or(copy_rate),
            compare_rate: compare_rate.unwrap_or(copy_rate),
        }
    }
}
