//! Paces the shard map refreshes that precede a `KEYSPACE_CLOSED` or `UNSUPPORTED`. Applications
//! may send such requests at full load for hours, and must not slow down a restore or other calls.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// Minimum time between these refreshes, each of which decodes the whole map. A request that comes
/// sooner waits for the next one.
const INTERVAL: Duration = Duration::from_millis(20);
/// Maximum requests without a fence that wait for a refresh, since each counts as in flight.
/// Further ones are refused by the cached map, which the waiting ones keep fresh.
const WAITING_MAX: usize = 64;

/// Schedule of the refreshes, and the requests that wait for one.
pub(crate) struct RefreshPacer {
    /// Start of the latest refresh, which may lie ahead.
    latest: Mutex<Option<Instant>>,
    waiting: Semaphore,
}

impl RefreshPacer {
    pub(crate) fn new() -> RefreshPacer {
        RefreshPacer { latest: Mutex::new(None), waiting: Semaphore::new(WAITING_MAX) }
    }

    /// Takes a place among the waiting requests, if one is free.
    pub(crate) fn try_wait(&self) -> Option<SemaphorePermit<'_>> {
        self.waiting.try_acquire().ok()
    }

    /// Returns the start of the first refresh that does not begin before `now`.
    pub(crate) fn next(&self, now: Instant) -> Instant {
        let mut latest = self.latest.lock();
        let next = match *latest {
            Some(planned) if planned >= now => planned,
            Some(past) => now.max(past + INTERVAL),
            None => now,
        };
        *latest = Some(next);
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_share_one_refresh_per_interval() {
        let (pacer, start) = (RefreshPacer::new(), Instant::now());
        let next_ms = |ms| (pacer.next(start + Duration::from_millis(ms)) - start).as_millis();
        assert_eq!([0, 1, 19, 21, 500].map(next_ms), [0, 20, 20, 40, 500]);
        let waiting: Vec<_> = std::iter::from_fn(|| pacer.try_wait()).collect();
        assert_eq!(waiting.len(), WAITING_MAX);
    }
}
