//! Spreads the reads of all uploads evenly over time.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Unused time that later reads may make up for. It covers the duration of a read and a late
/// timer. With more, a burst would follow each pause.
const SLACK: Duration = Duration::from_millis(10);

/// A rate limit without bursts.
pub(super) struct Pacer {
    bytes_per_second: u64,
    /// Time at which the rate allows all reads so far.
    paid_until: Mutex<Instant>,
}

impl Pacer {
    pub(super) fn new(bytes_per_second: u64) -> Pacer {
        Pacer { bytes_per_second: bytes_per_second.max(1), paid_until: Mutex::new(Instant::now()) }
    }

    /// Counts a read, and waits until the rate allows the next.
    pub(super) async fn pay(&self, bytes: u64) {
        let cost = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let until = {
            let (mut paid_until, now) = (self.paid_until.lock(), Instant::now());
            *paid_until = (*paid_until).max(now.checked_sub(SLACK).unwrap_or(now)) + cost;
            *paid_until
        };
        tokio::time::sleep_until(until).await;
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn readers_share_the_rate_and_a_pause_earns_no_burst() {
        let pacer = Pacer::new(1_000);
        tokio::time::sleep(Duration::from_secs(60)).await;
        let began = Instant::now();
        let read = async || {
            for _ in 0..10 {
                pacer.pay(100).await;
            }
        };
        tokio::join!(read(), read());
        let elapsed_ms = began.elapsed().as_millis();
        assert!((1_985..=2_005).contains(&elapsed_ms), "{elapsed_ms} ms");
    }
}
