//! Spreads the bytes of backups and restores evenly over time.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// A limit on bytes per second, which any number of tasks share.
pub struct Pacer {
    bytes_per_second: u64,
    slack: Duration,
    /// Time at which the rate allows all bytes so far.
    paid_until: Mutex<Instant>,
}

impl Pacer {
    /// Creates a pacer; a rate of 0 means no limit. `slack` is the unused time that later bytes may
    /// make up for, and so bounds the burst after a pause.
    pub fn new(bytes_per_second: u64, slack: Duration) -> Pacer {
        Pacer { bytes_per_second, slack, paid_until: Mutex::new(Instant::now()) }
    }

    /// Counts bytes, and waits until the rate allows them. Even the first wait, or small files
    /// would have no limit.
    pub async fn pay(&self, bytes: u64) {
        if self.bytes_per_second == 0 {
            return;
        }
        let cost = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let until = {
            let mut paid_until = self.paid_until.lock();
            let lost = paid_until.elapsed().saturating_sub(self.slack);
            *paid_until += lost + cost;
            *paid_until
        };
        sleep_until(until).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn readers_share_the_rate_and_a_pause_earns_no_burst() {
        let pacer = Pacer::new(1_000, Duration::from_millis(10));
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
