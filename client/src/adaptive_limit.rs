//! Adapts the concurrency limit of a node to its latency.
//!
//! An overloaded node answers everything late. Clients retry, the late responses are wasted, and
//! goodput collapses. So excess operations queue in the client, where waiting or timing out costs
//! the node nothing.
//!
//! The limit depends only on latency above the minimum observed, which stands for the network round
//! trip. Reads and writes each have their own, because a commit may wait for a distant region. It
//! shrinks proportionally when even the 25th percentile is late, so that one stuck shard does not
//! throttle its node. Only operations sent after the last change count.
//!
//! One client cannot see how many others there are, so a node's window lowers the limit further.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Latency above the minimum at which a response is late. Far more than a healthy node needs, and a
/// quarter of the default attempt timeout.
pub(crate) const LATE_AFTER: Duration = Duration::from_millis(250);

/// Lowest limit: enough traffic to notice that a node has recovered.
const SIZE_MIN: usize = 16;

/// Samples per adjustment.
const SAMPLES_PER_ROUND: usize = 64;

/// An adaptive limit on operations in flight.
pub(crate) struct AdaptiveLimit {
    permits: Semaphore,
    size_max: usize,
    state: Mutex<LimitState>,
}

/// Invariant: available and outstanding permits total `size.min(window) + excess`.
struct LimitState {
    size: usize,
    /// The limit that the node has named.
    window: usize,
    /// Outstanding permits above the limit, discarded on release.
    excess: usize,
    /// Time of the last change of `size`.
    resized_at: Instant,
    /// Lowest latency observed, by [`Access`].
    latency_min: [Option<Duration>; 2],
    latencies: Vec<(Access, Duration)>,
}

/// What an operation does.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Access {
    Read,
    Write,
}

impl LimitState {
    /// Returns the part of a latency that the distance does not explain.
    fn excess_of(&self, access: Access, latency: Duration) -> Duration {
        let [reads, writes] = self.latency_min;
        let min = self.latency_min[access as usize].or(reads).or(writes);
        latency.saturating_sub(min.unwrap_or(Duration::MAX))
    }
}

/// A permit for one operation, released on drop.
pub(crate) struct Permit {
    limit: Arc<AdaptiveLimit>,
}

impl AdaptiveLimit {
    pub(crate) fn new(size_max: usize) -> Arc<AdaptiveLimit> {
        let (resized_at, latency_min, latencies) = (Instant::now(), [None; 2], Vec::new());
        let (size, window) = (size_max, usize::MAX);
        let state = LimitState { size, window, excess: 0, resized_at, latency_min, latencies };
        let permits = Semaphore::new(size_max);
        Arc::new(AdaptiveLimit { permits, size_max, state: Mutex::new(state) })
    }

    /// Acquires a permit in FIFO order.
    pub(crate) async fn acquire(self: &Arc<Self>) -> Permit {
        self.permits.acquire().await.expect("never closed").forget();
        Permit { limit: self.clone() }
    }

    /// Acquires a permit if one is free.
    pub(crate) fn try_acquire(self: &Arc<Self>) -> Option<Permit> {
        self.permits.try_acquire().ok()?.forget();
        Some(Permit { limit: self.clone() })
    }

    pub(crate) fn is_full(&self) -> bool {
        self.permits.available_permits() == 0
    }

    pub(crate) fn has_window(&self) -> bool {
        self.state.lock().window != usize::MAX
    }

    /// Returns whether the node's window is what limits the operations.
    pub(crate) fn is_shared(&self) -> bool {
        let state = self.state.lock();
        state.window < state.size
    }

    /// Keeps to the window of a node's latest message; 0 means none.
    pub(crate) fn follow_window(&self, window: u32) {
        let mut state = self.state.lock();
        let (size, window) = (state.size, if window == 0 { usize::MAX } else { window as usize });
        self.resize(&mut state, size, window);
    }

    /// Records a refusal for overload. However quick it was, it counts as a late response.
    pub(crate) fn record_overload(&self, access: Access, sent_at: Instant, now: Instant) {
        let mut state = self.state.lock();
        if sent_at >= state.resized_at {
            let latency = now.saturating_duration_since(sent_at) + LATE_AFTER * 2;
            self.add_sample(&mut state, (access, latency), now);
        }
    }

    /// Records that an operation sent at `sent_at` was answered or abandoned.
    pub(crate) fn record(&self, access: Access, sent_at: Instant, now: Instant, answered: bool) {
        let latency = now.saturating_duration_since(sent_at);
        let mut state = self.state.lock();
        if answered {
            let min = &mut state.latency_min[access as usize];
            *min = Some(min.map_or(latency, |min| min.min(latency)));
        }
        // An operation abandoned early is no evidence about the node.
        if sent_at < state.resized_at || !answered && latency < LATE_AFTER {
            return;
        }
        self.add_sample(&mut state, (access, latency), now);
    }

    fn add_sample(&self, state: &mut LimitState, sample: (Access, Duration), now: Instant) {
        state.latencies.push(sample);
        if state.latencies.len() < SAMPLES_PER_ROUND.min(state.size / 2) {
            return;
        }
        let samples = std::mem::take(&mut state.latencies).into_iter();
        let mut latencies: Vec<Duration> =
            samples.map(|(access, latency)| state.excess_of(access, latency)).collect();
        let p25_index = latencies.len() / 4;
        let (_, p25, _) = latencies.select_nth_unstable(p25_index);
        let size = next_size(state.size, *p25, self.size_max);
        if size != state.size {
            state.resized_at = now;
            self.resize(state, size, state.window);
        }
    }

    fn resize(&self, state: &mut LimitState, size: usize, window: usize) {
        let (old, new) = (state.size.min(state.window), size.min(window));
        if new < old {
            state.excess += old - new - self.permits.forget_permits(old - new);
        } else {
            // Cancel pending discards before adding permits.
            let reinstated = state.excess.min(new - old);
            state.excess -= reinstated;
            self.permits.add_permits(new - old - reinstated);
        }
        (state.size, state.window) = (size, window);
    }
}

/// Returns the next limit. `p25` is the round's 25th percentile minus the minimum latency.
fn next_size(size: usize, p25: Duration, size_max: usize) -> usize {
    if p25 > LATE_AFTER {
        let scaled = size as f64 * LATE_AFTER.as_secs_f64() / p25.as_secs_f64();
        (scaled as usize).max(SIZE_MIN.min(size_max))
    } else if p25 < LATE_AFTER / 2 {
        (size + size / 4 + 1).min(size_max)
    } else {
        size
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.limit.state.lock();
        if state.excess > 0 {
            state.excess -= 1;
        } else {
            drop(state);
            self.limit.permits.add_permits(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn limit_converges_to_the_node_capacity() {
        // The node serves 400 operations per second, so latency is concurrency / 400.
        let mut size = 1_024;
        for _ in 0..8 {
            size = next_size(size, MS * (size as u32 * 1_000 / 400), 1_024);
        }
        assert!((50..=100).contains(&size), "{size}");
        for _ in 0..30 {
            size = next_size(size, MS, 1_024);
        }
        assert_eq!(size, 1_024);
        assert_eq!(next_size(20, MS * 60_000, 1_024), SIZE_MIN);
        assert_eq!(next_size(2, MS * 60_000, 2), 2, "the configured maximum wins");
    }

    #[tokio::test(start_paused = true)]
    async fn excess_permits_are_discarded_on_release() {
        let limit = AdaptiveLimit::new(100);
        let mut permits: Vec<_> = std::iter::from_fn(|| limit.try_acquire()).collect();
        assert_eq!(permits.len(), 100);
        let sent_at = Instant::now();
        limit.record(Access::Read, sent_at, sent_at, true);
        (0..49).for_each(|_| limit.record(Access::Read, sent_at, sent_at + LATE_AFTER * 2, true));
        assert_eq!(limit.state.lock().size, 50);
        permits.truncate(50);
        assert!(limit.try_acquire().is_none(), "half of the permits were discarded");
        permits.truncate(49);
        assert!(limit.try_acquire().is_some());
        drop(permits);
        assert_eq!(limit.permits.available_permits(), 50);
        tokio::time::advance(LATE_AFTER * 3).await;
        let sent_at = Instant::now();
        (0..25).for_each(|_| limit.record(Access::Read, sent_at, sent_at + MS, true));
        assert_eq!(limit.permits.available_permits(), 63);
        // Operations sent before the last change are ignored.
        (0..100)
            .for_each(|_| limit.record(Access::Read, sent_at - MS, sent_at + LATE_AFTER * 4, true));
        assert_eq!(limit.state.lock().size, 63);
    }

    #[tokio::test(start_paused = true)]
    async fn quick_refusals_and_the_window_lower_the_limit() {
        let (limit, now) = (AdaptiveLimit::new(1_024), Instant::now());
        limit.record(Access::Write, now, now, true);
        (1..SAMPLES_PER_ROUND).for_each(|_| limit.record_overload(Access::Write, now, now));
        assert_eq!(limit.permits.available_permits(), 512);
        for (window, permits) in [(1, 1), (600, 512), (7, 7), (0, 512)] {
            limit.follow_window(window);
            assert_eq!(limit.permits.available_permits(), permits);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn distant_commits_do_not_lower_the_limit() {
        let (limit, sent_at) = (AdaptiveLimit::new(1_024), Instant::now());
        limit.record(Access::Read, sent_at, sent_at + MS, true);
        (0..1_000).for_each(|_| limit.record(Access::Write, sent_at, sent_at + 400 * MS, true));
        assert_eq!(limit.state.lock().size, 1_024);
        (0..1_000).for_each(|_| limit.record(Access::Write, sent_at, sent_at + 900 * MS, true));
        assert!(limit.state.lock().size < 1_024, "late writes count");
    }

    #[tokio::test(start_paused = true)]
    async fn network_latency_does_not_lower_the_limit() {
        let limit = AdaptiveLimit::new(1_024);
        let sent_at = Instant::now();
        // An abandoned operation does not lower the minimum latency.
        limit.record(Access::Read, sent_at, sent_at, false);
        (0..1_000)
            .for_each(|_| limit.record(Access::Read, sent_at, sent_at + LATE_AFTER * 2, true));
        assert_eq!(limit.state.lock().size, 1_024);
        (0..1_000)
            .for_each(|_| limit.record(Access::Read, sent_at, sent_at + LATE_AFTER * 4, false));
        assert!(limit.state.lock().size < 1_024, "late timeouts count");
    }
}
