//! Throttles writes to a store whose compactions fall behind: it has many level 0 files, each of
//! which every read must check and which take memory, or many bytes to compact.
//!
//! A node's throttled stores share one rate, as they share the disk and the compaction threads: a
//! write counts once more for each other store that is sleeping. With a rate for each, 16 stores
//! would together accept more than compactions can do, whatever their backlog.
//!
//! RocksDB's own throttle cuts the rate by a fifth after each flush that finds the compaction
//! backlog no smaller, down to 16 KiB/s. If compactions wait for disk space, that lasts until space
//! is freed, and reads queue behind the writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

/// Level 0 file count at which throttling starts. It allows for the small files that the host
/// flushes to free the log.
const SLOWDOWN_FILES: u64 = 24;
/// Bytes to compact that count like [`SLOWDOWN_FILES`] files: RocksDB's default soft limit.
const SLOWDOWN_PENDING_BYTES: u64 = 64 << 30;
/// Total write rate of the stores at that file count. It is inversely proportional to the count.
const BYTES_PER_SECOND: u64 = 32 << 20;
/// Maximum slowdown factor. Compactions keep up with that rate unless they are blocked.
const SLOWDOWN_MAX: u64 = 8;
/// Minimum sleep. Shorter delays accumulate, because threads oversleep.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// Most bytes that other stores add to a write: 125 ms at [`SLOWDOWN_FILES`], and 1 s at the most.
/// Reads and a thread of the blocking pool wait that long, and with a large backlog the node counts
/// as slow. The price of the limit is that many stores with large batches exceed the shared rate.
const SHARED_BYTES_MAX: u64 = 4 << 20;

/// Write throttle of one store. Supports one writer at a time.
#[derive(Default)]
pub(crate) struct WriteThrottle {
    /// Writers that are sleeping, in all stores of the node.
    sleepers: Arc<AtomicU64>,
    /// Last reported backlog, in level 0 files.
    l0_files: AtomicU64,
    /// Accumulated delay not yet slept, in microseconds.
    debt_us: AtomicU64,
}

impl WriteThrottle {
    /// Creates a throttle that shares its rate with all others that have these `sleepers`.
    pub(crate) fn new(sleepers: Arc<AtomicU64>) -> WriteThrottle {
        WriteThrottle { sleepers, ..WriteThrottle::default() }
    }

    /// Updates the level 0 file count and the bytes awaiting compaction. The worse one counts.
    pub(crate) fn set_backlog(&self, l0_files: u64, pending_bytes: u64) {
        let as_files = pending_bytes.saturating_mul(SLOWDOWN_FILES) / SLOWDOWN_PENDING_BYTES;
        self.l0_files.store(l0_files.max(as_files), Ordering::Relaxed);
    }

    /// Returns whether writes may have to sleep.
    pub(crate) fn is_active(&self) -> bool {
        self.l0_files.load(Ordering::Relaxed) >= SLOWDOWN_FILES
    }

    /// Sleeps as needed for a write of `bytes`, and returns for how long.
    #[allow(clippy::disallowed_methods, reason = "writes run on blocking threads")]
    pub(crate) fn wait(&self, bytes: u64) -> Duration {
        let pause = self.pause(bytes);
        if !pause.is_zero() {
            self.sleepers.fetch_add(1, Ordering::Relaxed);
            thread::sleep(pause);
            self.sleepers.fetch_sub(1, Ordering::Relaxed);
        }
        pause
    }

    fn pause(&self, bytes: u64) -> Duration {
        let files = self.l0_files.load(Ordering::Relaxed).min(SLOWDOWN_FILES * SLOWDOWN_MAX);
        if files < SLOWDOWN_FILES {
            return Duration::ZERO;
        }
        let others = self.sleepers.load(Ordering::Relaxed);
        let bytes = bytes + bytes.saturating_mul(others).min(SHARED_BYTES_MAX);
        let delay_us =
            bytes.saturating_mul(files * 1_000_000) / (SLOWDOWN_FILES * BYTES_PER_SECOND);
        let debt = Duration::from_micros(self.debt_us.load(Ordering::Relaxed) + delay_us);
        let pause = if debt < PAUSE_MIN { Duration::ZERO } else { debt };
        self.debt_us.store((debt - pause).as_micros() as u64, Ordering::Relaxed);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_slow_down_with_the_bytes_to_compact() {
        let (throttle, limit) = (WriteThrottle::default(), SLOWDOWN_PENDING_BYTES);
        for (bytes, millis) in [(limit - 1, 0), (limit, 1_000), (limit * 100, 8_000)] {
            throttle.set_backlog(1, bytes);
            assert_eq!(throttle.is_active(), millis > 0, "{bytes} bytes");
            assert_eq!(throttle.pause(BYTES_PER_SECOND).as_millis(), millis, "{bytes} bytes");
        }
    }

    #[test]
    fn writes_slow_down_with_the_files_of_level_0_and_never_stop() {
        let throttle = WriteThrottle::default();
        // Many small writes pause as long as one large one.
        for (files, millis) in [(0, 0), (23, 0), (24, 1_000), (48, 2_000), (100_000, 8_000)] {
            throttle.set_backlog(files, 0);
            assert_eq!(throttle.pause(BYTES_PER_SECOND).as_millis(), millis, "{files} files");
            let small: Duration =
                (0..1 << 15).map(|_| throttle.pause(BYTES_PER_SECOND >> 15)).sum();
            assert!(small.as_millis().abs_diff(millis) <= millis / 20, "{files} files: {small:?}");
        }
    }

    #[test]
    fn each_sleeping_store_lengthens_the_pause_up_to_a_limit() {
        let sleepers = Arc::new(AtomicU64::new(0));
        let throttle = WriteThrottle::new(sleepers.clone());
        let cases = [(23, 15, 0), (24, 0, 31), (24, 3, 125), (24, 99, 156), (100_000, 99, 1_250)];
        for (files, others, millis) in cases {
            throttle.set_backlog(files, 0);
            sleepers.store(others, Ordering::Relaxed);
            assert_eq!(
                throttle.pause(1 << 20).as_millis(),
                millis,
                "{files} files, {others} others"
            );
        }
    }
}
