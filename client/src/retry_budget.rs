//! Implements the retry budget: a token bucket, shared by a client's calls to one ring, that
//! limits retries to a fraction of the traffic under overload. `retry` decides which retries cost a
//! token.
//!
//! An empty budget ends only the calls of a shard. Scans, watches, administration and fetches of
//! the map wait instead, because ending them would lose work or lock the operator out.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::time::{Duration, Instant};

/// Bucket size. Absorbs the burst when one node of a busy cluster stalls. With an empty bucket,
/// calls that can safely stop return their last error.
const CAPACITY: f64 = 500.0;

/// Tokens kept for the calls that an empty bucket ends. The others retry for as long as a node
/// refuses them, so a few watches would keep it empty.
const RESERVE: f64 = CAPACITY / 2.0;

/// Tokens that each first attempt earns: one charged retry per five calls in the long run.
const TOKENS_PER_CALL: f64 = 0.2;

/// Refill per second, so that a client with little traffic can still retry.
const TOKENS_PER_SECOND: f64 = 10.0;

/// The bucket. Starts full.
///
/// Invariants:
/// - `0 <= tokens <= CAPACITY`.
#[derive(Debug)]
pub(crate) struct RetryBudget {
    state: Mutex<Bucket>,
    /// Calls whose tokens the next refill adds.
    calls: AtomicU64,
}

#[derive(Debug)]
struct Bucket {
    tokens: f64,
    refilled_at: Instant,
}

impl RetryBudget {
    pub(crate) fn new(now: Instant) -> RetryBudget {
        let state = Mutex::new(Bucket { tokens: CAPACITY, refilled_at: now });
        RetryBudget { state, calls: AtomicU64::new(0) }
    }

    /// Credits a call's first attempt.
    pub(crate) fn credit_call(&self) {
        self.calls.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns whether a token is available.
    pub(crate) fn has_token(&self, now: Instant) -> bool {
        self.tokens(now) >= 1.0
    }

    /// Returns whether a token is available beyond the [`RESERVE`].
    pub(crate) fn has_spare_token(&self, now: Instant) -> bool {
        self.tokens(now) >= RESERVE + 1.0
    }

    fn tokens(&self, now: Instant) -> f64 {
        let mut state = self.state.lock();
        state.refill(now, self.calls.swap(0, Ordering::Relaxed));
        state.tokens
    }

    /// Takes one token, without going below zero. Writes with an unknown outcome retry even if the
    /// bucket is empty.
    pub(crate) fn spend(&self, now: Instant) {
        let mut state = self.state.lock();
        state.refill(now, self.calls.swap(0, Ordering::Relaxed));
        state.tokens = (state.tokens - 1.0).max(0.0);
        assert!((0.0..=CAPACITY).contains(&state.tokens), "retry budget is out of range");
    }
}

impl Bucket {
    fn refill(&mut self, now: Instant, calls: u64) {
        let elapsed: Duration = now.saturating_duration_since(self.refilled_at);
        let earned = elapsed.as_secs_f64() * TOKENS_PER_SECOND + calls as f64 * TOKENS_PER_CALL;
        self.tokens = (self.tokens + earned).min(CAPACITY);
        self.refilled_at = self.refilled_at.max(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_bucket_runs_dry_and_refills_with_time() {
        let start = Instant::now();
        let budget = RetryBudget::new(start);
        for _ in 0..CAPACITY as usize {
            assert!(budget.has_token(start));
            budget.spend(start);
        }
        assert!(!budget.has_token(start));
        budget.spend(start);
        let later = start + Duration::from_millis(100);
        assert!(budget.has_token(later), "one token refills in 100 ms");
        budget.spend(later);
        assert!(!budget.has_token(later));
    }

    #[test]
    fn five_calls_earn_one_retry() {
        let now = Instant::now();
        let budget = RetryBudget::new(now);
        for _ in 0..CAPACITY as usize {
            budget.spend(now);
        }
        for _ in 0..4 {
            budget.credit_call();
        }
        assert!(!budget.has_token(now));
        budget.credit_call();
        budget.credit_call();
        assert!(budget.has_token(now));
    }
}
