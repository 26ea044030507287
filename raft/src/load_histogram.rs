//! Counts reads and writes per part of a group's arc, for load-based splits. The counts are local
//! to a replica, decay over time, and never affect replicated state.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use tokio::time::Instant;

/// Buckets per arc: enough to halve its load within a few percent.
pub const BUCKETS: usize = 64;
/// Interval at which all counts are halved.
const HALF_LIFE: Duration = Duration::from_secs(60);

/// The load on one part of the arc.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoadBucket {
    /// The bucket's first position. It extends to the next bucket or the end of the arc.
    pub start: u64,
    /// Reads on this replica.
    pub reads: u64,
    /// Writes that this replica received as leader.
    pub writes: u64,
}

/// A group's load histogram.
pub(crate) struct LoadHistogram(RwLock<Arc<Counts>>);

struct Counts {
    arc: (u64, u64),
    since: Instant,
    reads: [AtomicU64; BUCKETS],
    writes: [AtomicU64; BUCKETS],
}

impl Default for LoadHistogram {
    fn default() -> Self {
        Self(RwLock::new(Arc::new(Counts::new((0, 0)))))
    }
}

impl LoadHistogram {
    pub(crate) fn record_reads(&self, arc: (u64, u64), position: u64, keys: u64) {
        let counts = self.counts(arc);
        counts.reads[counts.bucket(position)].fetch_add(keys, Ordering::Relaxed);
    }

    pub(crate) fn record_write(&self, arc: (u64, u64), position: u64) {
        let counts = self.counts(arc);
        counts.writes[counts.bucket(position)].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the arc's buckets in order.
    pub(crate) fn buckets(&self, arc: (u64, u64)) -> Vec<LoadBucket> {
        let counts = self.counts(arc);
        let bucket = |at: usize| LoadBucket {
            start: counts.start(at),
            reads: counts.reads[at].load(Ordering::Relaxed),
            writes: counts.writes[at].load(Ordering::Relaxed),
        };
        (0..BUCKETS).map(bucket).collect()
    }

    /// Halves the counts once a half-life has passed. Called periodically.
    pub(crate) fn decay(&self) {
        let counts = self.0.read().clone();
        if counts.since.elapsed() < HALF_LIFE {
            return;
        }
        let decayed = Counts::new(counts.arc);
        for at in 0..BUCKETS {
            let half = |count: &AtomicU64| count.load(Ordering::Relaxed) / 2;
            decayed.reads[at].store(half(&counts.reads[at]), Ordering::Relaxed);
            decayed.writes[at].store(half(&counts.writes[at]), Ordering::Relaxed);
        }
        *self.0.write() = Arc::new(decayed);
    }

    /// Returns the counts, resetting them if the arc changed.
    fn counts(&self, arc: (u64, u64)) -> Arc<Counts> {
        let counts = self.0.read().clone();
        if counts.arc == arc {
            return counts;
        }
        let fresh = Arc::new(Counts::new(arc));
        *self.0.write() = fresh.clone();
        fresh
    }
}

impl Counts {
    fn new(arc: (u64, u64)) -> Self {
        let zeros = || [const { AtomicU64::new(0) }; BUCKETS];
        Self { arc, since: Instant::now(), reads: zeros(), writes: zeros() }
    }

    fn width(&self) -> u128 {
        let (start, end) = self.arc;
        let end = if end == 0 { 1 << 64 } else { u128::from(end) };
        end - u128::from(start)
    }

    fn bucket(&self, position: u64) -> usize {
        let offset = u128::from(position.saturating_sub(self.arc.0)).min(self.width() - 1);
        (offset * BUCKETS as u128 / self.width()) as usize
    }

    /// Returns a bucket's first position.
    fn start(&self, bucket: usize) -> u64 {
        self.arc.0 + (bucket as u128 * self.width()).div_ceil(BUCKETS as u128) as u64
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test's own runtime")]
mod tests {
    use super::*;

    #[test]
    fn every_position_counts_where_its_bucket_begins() {
        for arc in [(0, 0), (1 << 63, 0), (10, 1_000), (u64::MAX - 100, 0)] {
            let load = LoadHistogram::default();
            let buckets = load.buckets(arc);
            assert_eq!((buckets.len(), buckets[0].start), (BUCKETS, arc.0));
            for bucket in &buckets {
                load.record_reads(arc, bucket.start, 1);
                load.record_write(arc, bucket.start);
            }
            let last = arc.1.wrapping_sub(1);
            load.record_write(arc, last);
            let counted = load.buckets(arc);
            assert!(counted.iter().all(|bucket| bucket.reads == 1), "{arc:?}");
            assert_eq!(counted[BUCKETS - 1].writes, 2, "{arc:?}");
            assert_eq!(counted.iter().map(|bucket| bucket.writes).sum::<u64>(), 65);
            // A different arc resets the counts.
            assert!(load.buckets((0, 7)).iter().all(|bucket| bucket.reads == 0));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn counts_decay() {
        let load = LoadHistogram::default();
        load.record_reads((0, 0), 5, 9);
        load.decay();
        assert_eq!(load.buckets((0, 0))[0].reads, 9);
        tokio::time::advance(HALF_LIFE).await;
        load.decay();
        load.decay();
        assert_eq!(load.buckets((0, 0))[0].reads, 4);
    }
}
