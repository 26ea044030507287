//! Limits the pace of a restore's conditional writes, for `--rate`.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// A limit on bytes per second. Unused time is not saved up, so a stall causes no burst.
pub(super) struct Pacer {
    bytes_per_second: Option<u64>,
    next: Mutex<Instant>,
}

impl Pacer {
    /// Creates a pacer; `None` means no limit.
    pub(super) fn new(bytes_per_second: Option<u64>) -> Pacer {
        Pacer { bytes_per_second, next: Mutex::new(Instant::now()) }
    }

    /// Waits until `bytes` may be sent.
    pub(super) async fn admit(&self, bytes: u64) {
        if let Some(turn) = self.reserve(bytes, Instant::now()) {
            tokio::time::sleep_until(turn).await;
        }
    }

    fn reserve(&self, bytes: u64, now: Instant) -> Option<Instant> {
        let span = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second?.max(1) as f64);
        let mut next = self.next.lock().unwrap_or_else(PoisonError::into_inner);
        let turn = now.max(*next);
        *next = turn + span;
        Some(turn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_follow_the_rate_and_a_stall_earns_no_burst() {
        let pacer = Pacer::new(Some(1_000));
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        assert_eq!(pacer.reserve(500, at(0)), Some(at(0)));
        assert_eq!(pacer.reserve(2_000, at(0)), Some(at(500)));
        assert_eq!(pacer.reserve(1_000, at(60_000)), Some(at(60_000)));
        assert_eq!(pacer.reserve(1, at(60_000)), Some(at(61_000)));
        assert_eq!(Pacer::new(None).reserve(1, start), None);
    }
}
