//! Tracks the recent read and write rates of each local replica, in keys per second.
//!
//! All rates decay at the same speed, so their sum over a shard's replicas is unaffected by a
//! leadership change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coracle_proto::shard_map::ShardId;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

/// Time constant of the exponential decay. A burst barely moves the rate; a minute of load does.
const DECAY: Duration = Duration::from_secs(30);
/// Minimum interval between rate updates.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// Rates in keys per second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rates {
    /// Keys read.
    pub reads: u64,
    /// Keys written or deleted.
    pub writes: u64,
}

/// The keys that a replica has served so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Keys read.
    pub reads: u64,
    /// Keys written or deleted.
    pub writes: u64,
    /// See [`Loads::count_batched`].
    pub batched: u64,
}

/// Load counters of all local replicas.
#[derive(Debug, Default)]
pub struct Loads {
    shards: RwLock<BTreeMap<ShardId, Arc<Load>>>,
}

#[derive(Debug)]
struct Load {
    reads: AtomicU64,
    writes: AtomicU64,
    batched: AtomicU64,
    last: Mutex<RateSample>,
}

#[derive(Debug)]
struct RateSample {
    at: Instant,
    reads: u64,
    writes: u64,
    rates: (f64, f64),
}

impl Loads {
    /// Creates an empty tracker.
    pub fn new() -> Arc<Self> {
        Arc::default()
    }

    /// Counts keys read from and written through the local replica of `shard`.
    pub fn count(&self, shard: ShardId, reads: u64, writes: u64) {
        let load = self.of(shard);
        load.reads.fetch_add(reads, Ordering::Relaxed);
        load.writes.fetch_add(writes, Ordering::Relaxed);
    }

    /// Counts work that a split of `shard` would make dearer, in written keys: that of a batch or a
    /// scan over several entities. [`Loads::count`] counts its keys too.
    pub fn count_batched(&self, shard: ShardId, keys: u64) {
        self.of(shard).batched.fetch_add(keys, Ordering::Relaxed);
    }

    /// Returns the keys that the local replica of `shard` has served so far.
    pub fn counts(&self, shard: ShardId) -> Counts {
        self.shards.read().get(&shard).map_or(Counts::default(), |load| Counts {
            reads: load.reads.load(Ordering::Relaxed),
            writes: load.writes.load(Ordering::Relaxed),
            batched: load.batched.load(Ordering::Relaxed),
        })
    }

    /// Returns the recent rates of the local replica of `shard`.
    pub fn rates(&self, shard: ShardId) -> Rates {
        let load = self.shards.read().get(&shard).cloned();
        load.map_or(Rates::default(), |load| load.rates(Instant::now()))
    }

    /// Returns each shard with the keys read from and written through its local replica so far.
    pub fn totals(&self) -> Vec<(ShardId, u64, u64)> {
        let total = |(shard, load): (&ShardId, &Arc<Load>)| {
            (*shard, load.reads.load(Ordering::Relaxed), load.writes.load(Ordering::Relaxed))
        };
        self.shards.read().iter().map(total).collect()
    }

    /// Drops the counters of shards without a local replica.
    pub fn retain(&self, is_local: impl Fn(ShardId) -> bool) {
        if self.shards.read().keys().any(|shard| !is_local(*shard)) {
            self.shards.write().retain(|shard, _| is_local(*shard));
        }
    }

    fn of(&self, shard: ShardId) -> Arc<Load> {
        let existing = self.shards.read().get(&shard).cloned();
        existing.unwrap_or_else(|| self.shards.write().entry(shard).or_default().clone())
    }
}

impl Default for Load {
    fn default() -> Self {
        let last = RateSample { at: Instant::now(), reads: 0, writes: 0, rates: (0.0, 0.0) };
        let (reads, writes, batched) = Default::default();
        Self { reads, writes, batched, last: Mutex::new(last) }
    }
}

impl Load {
    fn rates(&self, now: Instant) -> Rates {
        let mut last = self.last.lock();
        let elapsed = now.saturating_duration_since(last.at);
        if elapsed >= UPDATE_INTERVAL {
            let reads = self.reads.load(Ordering::Relaxed);
            let writes = self.writes.load(Ordering::Relaxed);
            let decay = (-elapsed.as_secs_f64() / DECAY.as_secs_f64()).exp();
            let next = |rate: f64, count: u64| {
                rate * decay + (1.0 - decay) * count as f64 / elapsed.as_secs_f64()
            };
            let (read, written) = last.rates;
            let rates = (next(read, reads - last.reads), next(written, writes - last.writes));
            *last = RateSample { at: now, reads, writes, rates };
        }
        let (reads, writes) = last.rates;
        Rates { reads: reads.round() as u64, writes: writes.round() as u64 }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(7);

    #[tokio::test(start_paused = true)]
    async fn steady_load_converges_and_then_decays() {
        let loads = Loads::new();
        for _ in 0..240 {
            loads.count(SHARD, 300, 20);
            tokio::time::advance(Duration::from_secs(1)).await;
            loads.rates(SHARD);
        }
        let Rates { reads, writes } = loads.rates(SHARD);
        assert!((295..=300).contains(&reads) && (19..=20).contains(&writes), "{reads}, {writes}");
        tokio::time::advance(DECAY).await;
        let reads = loads.rates(SHARD).reads;
        assert!((100..=115).contains(&reads), "decayed to a third: {reads}");
        loads.retain(|_| false);
        assert_eq!(loads.rates(SHARD), Rates::default());
    }

    #[tokio::test(start_paused = true)]
    async fn rate_sum_is_independent_of_sampling_and_leader_changes() {
        let (old, new, seldom) = (Loads::new(), Loads::new(), Loads::new());
        for second in 0..300_u64 {
            let leader = if second < 200 { &old } else { &new };
            leader.count(SHARD, 100, 0);
            seldom.count(SHARD, 100, 0);
            tokio::time::advance(Duration::from_secs(1)).await;
            let sum = old.rates(SHARD).reads + new.rates(SHARD).reads;
            if second > 180 {
                assert!((98..=102).contains(&sum), "{second}: {sum}");
            }
        }
        assert!((98..=102).contains(&seldom.rates(SHARD).reads));
    }
}
