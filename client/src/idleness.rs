//! Tracks whether a client is idle, so that thousands of idle clients do not all reconnect at the
//! moment when the remaining nodes must elect leaders and serve the busy ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// Time without an attempt of a call after which a client is idle.
const IDLE_AFTER: Duration = Duration::from_secs(2);

/// Longest wait of an idle client. A reconnect costs client and node about a millisecond, so the
/// thousands of clients of a failed node take a fifth of a core over this time.
const IDLE_WAIT_MAX: Duration = Duration::from_secs(20);

/// The value of `busy_until_ms` that asks the next call to end a wait.
const WAITING: u64 = 0;

/// The recent use of a client.
pub(crate) struct Idleness {
    created: Instant,
    /// Time since `created` at which the client becomes idle, or [`WAITING`].
    busy_until_ms: AtomicU64,
    /// Number of [`Busy`] guards.
    guards: AtomicUsize,
    called: Notify,
}

/// A guard that keeps a client from becoming idle.
pub(crate) struct Busy(Arc<Idleness>);

impl Idleness {
    /// Creates the state of a client that has just made a call.
    pub(crate) fn new() -> Idleness {
        Idleness {
            created: Instant::now(),
            busy_until_ms: AtomicU64::new(IDLE_AFTER.as_millis() as u64),
            guards: AtomicUsize::new(0),
            called: Notify::new(),
        }
    }

    /// Records an attempt of a call, and ends a wait.
    pub(crate) fn record_call(&self, now: Instant) {
        let until_ms = self.ms_at(now + IDLE_AFTER);
        if self.busy_until_ms.swap(until_ms, Ordering::Relaxed) == WAITING {
            self.called.notify_waiters();
        }
    }

    /// Ends a wait, and keeps the client busy until the guard is dropped.
    pub(crate) fn keep_busy(self: &Arc<Self>) -> Busy {
        self.guards.fetch_add(1, Ordering::Relaxed);
        self.record_call(Instant::now());
        Busy(self.clone())
    }

    /// Waits for the fraction `random` of [`IDLE_WAIT_MAX`] or until the next call, if the client
    /// is idle. Returns whether it was.
    pub(crate) async fn wait_if_idle(&self, random: impl FnOnce() -> f64) -> bool {
        // Created first, so that it sees every call that finds `WAITING`.
        let called = self.called.notified();
        let (until_ms, order) = (self.busy_until_ms.load(Ordering::Relaxed), Ordering::Relaxed);
        let is_idle = until_ms <= self.ms_at(Instant::now())
            && self.guards.load(order) == 0
            && self.busy_until_ms.compare_exchange(until_ms, WAITING, order, order).is_ok();
        if is_idle {
            let wait = IDLE_WAIT_MAX.mul_f64(random());
            let was_called = timeout(wait, called).await.is_ok();
            tracing::debug!(?wait, was_called, "an idle client has waited to reconnect");
        }
        is_idle
    }

    fn ms_at(&self, time: Instant) -> u64 {
        time.saturating_duration_since(self.created).as_millis() as u64
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.guards.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join;
    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    async fn waited(idleness: &Idleness) -> Duration {
        let began = Instant::now();
        idleness.wait_if_idle(|| 0.5).await;
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_client_without_a_recent_call_waits() {
        let idleness = Idleness::new();
        assert_eq!(waited(&idleness).await, Duration::ZERO);
        sleep(IDLE_AFTER).await;
        assert_eq!(waited(&idleness).await, IDLE_WAIT_MAX / 2);
        assert_eq!(waited(&idleness).await, IDLE_WAIT_MAX / 2, "a wait is no call");
        idleness.record_call(Instant::now());
        sleep(IDLE_AFTER / 2).await;
        assert_eq!(waited(&idleness).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_ends_the_wait() {
        let idleness = Idleness::new();
        sleep(IDLE_AFTER).await;
        let call = async {
            sleep(SECOND).await;
            idleness.record_call(Instant::now());
        };
        assert_eq!(join(waited(&idleness), call).await.0, SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn a_guard_ends_the_wait_and_prevents_others() {
        let idleness = Arc::new(Idleness::new());
        sleep(IDLE_AFTER).await;
        let (wait, busy) = join(waited(&idleness), async { idleness.keep_busy() }).await;
        assert_eq!(wait, Duration::ZERO);
        sleep(IDLE_AFTER).await;
        assert_eq!(waited(&idleness).await, Duration::ZERO);
        drop(busy);
        assert_eq!(waited(&idleness).await, IDLE_WAIT_MAX / 2);
    }
}
