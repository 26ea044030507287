//! Decides when to hedge a slow read to a second replica, and limits the share of hedged reads.

use std::time::Duration;

use parking_lot::Mutex;

/// Minimum hedge delay. An earlier hedge would only cross the first response.
const DELAY_MIN: Duration = Duration::from_millis(1);

/// Latency quantile used as the hedge delay.
const QUANTILE: f64 = 0.95;

/// Samples needed before the quantile is trusted.
const SAMPLES_MIN: f64 = 50.0;

/// Sample count at which all counts are halved, so the estimate follows the last one or two
/// thousand reads.
const SAMPLES_MAX: f64 = 1_000.0;

/// Buckets per doubling of latency, which makes each about 9% wide.
const BUCKETS_PER_DOUBLING: f64 = 8.0;

/// Enough buckets for 1 µs to more than a minute.
const BUCKETS: usize = 216;

/// Credit per read in hundredths of a hedge, so at most 2% of reads are hedged.
const CREDIT_PER_READ: u32 = 2;

/// Credit that a hedge costs.
const HEDGE_COST: u32 = 100;

/// Maximum credit. A cluster that suddenly slows down gets a burst of five hedges at most.
const CREDIT_MAX: u32 = 5 * HEDGE_COST;

/// Hedging state of one client for one kind of read.
#[derive(Debug, Default)]
pub(crate) struct HedgePolicy {
    state: Mutex<HedgeState>,
}

#[derive(Debug, Default)]
struct HedgeState {
    latencies: Latencies,
    credit: u32,
}

impl HedgePolicy {
    /// Credits a new read and returns its hedge delay, or `None` if it must not be hedged.
    pub(crate) fn start_read(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        state.credit = (state.credit + CREDIT_PER_READ).min(CREDIT_MAX);
        state.latencies.quantile(QUANTILE).map(|delay| delay.max(DELAY_MIN))
    }

    /// Spends the credit for one hedge, if available.
    pub(crate) fn try_spend(&self) -> bool {
        let mut state = self.state.lock();
        let remaining = state.credit.checked_sub(HEDGE_COST);
        state.credit = remaining.unwrap_or(state.credit);
        remaining.is_some()
    }

    /// Records a read's latency, or a lower bound if the read was abandoned.
    pub(crate) fn record(&self, latency: Duration) {
        self.state.lock().latencies.add(latency);
    }
}

/// A decaying histogram of recent latencies with logarithmic buckets.
#[derive(Debug)]
struct Latencies {
    buckets: [f64; BUCKETS],
    total: f64,
}

impl Default for Latencies {
    fn default() -> Latencies {
        Latencies { buckets: [0.0; BUCKETS], total: 0.0 }
    }
}

impl Latencies {
    fn add(&mut self, latency: Duration) {
        if self.total >= SAMPLES_MAX {
            self.buckets.iter_mut().for_each(|count| *count /= 2.0);
            self.total /= 2.0;
        }
        let micros = (latency.as_nanos() as f64 / 1_000.0).max(1.0);
        let bucket = (micros.log2() * BUCKETS_PER_DOUBLING) as usize;
        self.buckets[bucket.min(BUCKETS - 1)] += 1.0;
        self.total += 1.0;
    }

    /// Returns the upper bound of the bucket that holds the quantile.
    fn quantile(&self, quantile: f64) -> Option<Duration> {
        if self.total < SAMPLES_MIN {
            return None;
        }
        let mut cumulative = 0.0;
        let reaches_quantile = |count: &f64| {
            cumulative += count;
            cumulative >= self.total * quantile
        };
        let bucket = self.buckets.iter().position(reaches_quantile).unwrap_or(BUCKETS - 1);
        let micros = ((bucket + 1) as f64 / BUCKETS_PER_DOUBLING).exp2();
        Some(Duration::from_secs_f64(micros / 1e6))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn quantile_tracks_recent_latencies_within_a_bucket() {
        let mut latencies = Latencies::default();
        assert_eq!(latencies.quantile(QUANTILE), None, "too few samples");
        for n in 1..=900 {
            latencies.add(n * MS);
        }
        let p95 = latencies.quantile(QUANTILE).expect("enough samples");
        assert!((855 * MS..940 * MS).contains(&p95), "{p95:?}");
        for _ in 0..10_000 {
            latencies.add(2 * MS);
        }
        let p95 = latencies.quantile(QUANTILE).expect("enough samples");
        assert!((2 * MS..3 * MS).contains(&p95), "{p95:?}");
        latencies.add(Duration::ZERO);
        latencies.add(Duration::MAX);
    }

    #[test]
    fn at_most_two_of_a_hundred_reads_are_hedged() {
        let hedging = HedgePolicy::default();
        let mut hedges = 0u32;
        for _ in 0..10_000 {
            hedging.start_read();
            hedges += u32::from(hedging.try_spend());
        }
        assert_eq!(hedges, 200);
        for _ in 0..10_000 {
            hedging.start_read();
        }
        let burst = (0..100).filter(|_| hedging.try_spend()).count();
        assert_eq!(burst, 5, "credit is capped");
    }

    #[test]
    fn hedge_delay_has_a_minimum() {
        let hedging = HedgePolicy::default();
        assert_eq!(hedging.start_read(), None);
        for _ in 0..100 {
            hedging.record(Duration::from_micros(90));
        }
        assert_eq!(hedging.start_read(), Some(DELAY_MIN));
    }
}
