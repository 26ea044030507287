//! Tracks the write attempts in progress, so that a caller can wait for those that began before a
//! moment. An attempt costs one reference count, and later attempts never wait.

use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use tokio_util::sync::CancellationToken;

/// The write attempts in progress on a node, grouped by the period in which they began.
#[derive(Default)]
pub(crate) struct WriteTracker {
    current: ArcSwap<Period>,
}

/// The time between two calls of [`WriteTracker::await_earlier`]. It ends when it is dropped.
///
/// Invariant: a period outlives all earlier ones, because each holds its `next`.
#[derive(Default)]
pub(crate) struct Period {
    next: OnceLock<Arc<Period>>,
    ended: CancellationToken,
}

impl Drop for Period {
    fn drop(&mut self) {
        self.ended.cancel();
    }
}

impl WriteTracker {
    /// Begins an attempt, which lasts until the result is dropped.
    pub(crate) fn begin(&self) -> Arc<Period> {
        self.current.load_full()
    }

    /// Returns a future that completes once every attempt that began before this call has ended.
    pub(crate) fn await_earlier(&self) -> impl Future<Output = ()> + use<> {
        let next = Arc::new(Period::default());
        let earlier = self.current.swap(next.clone());
        earlier.next.get_or_init(|| next);
        earlier.ended.clone().cancelled_owned()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn waits_for_all_earlier_attempts_and_for_no_later_one() {
        let tracker = WriteTracker::default();
        assert!(tracker.await_earlier().now_or_never().is_some());
        let earlier = tracker.begin();
        // A caller that gives up must not hide the attempt from the next.
        drop(tracker.await_earlier());
        let mut waiting = Box::pin(tracker.await_earlier());
        let _later = tracker.begin();
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(earlier);
        assert!(waiting.now_or_never().is_some());
    }
}
