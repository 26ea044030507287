//! Measures the rate at which a node sends bytes to a peer.

use std::time::Duration;

use tokio::time::Instant;

/// Least time over which a rate is averaged. It spans several heartbeats, even of distant nodes.
const PERIOD: Duration = Duration::from_secs(5);

/// The bytes of the current period, and the rate of the previous one.
pub(super) struct Meter {
    since: Instant,
    bytes: u64,
    previous: u64,
}

impl Meter {
    pub(super) fn new(now: Instant) -> Meter {
        Meter { since: now, bytes: 0, previous: 0 }
    }

    pub(super) fn record(&mut self, bytes: u64, now: Instant) {
        if now >= self.since + PERIOD {
            *self = Meter { previous: self.per_second(now), ..Meter::new(now) };
        }
        self.bytes += bytes;
    }

    pub(super) fn per_second(&self, now: Instant) -> u64 {
        match now.saturating_duration_since(self.since) {
            elapsed if elapsed < PERIOD => self.previous,
            elapsed => (self.bytes as f64 / elapsed.as_secs_f64()) as u64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_follows_the_traffic_and_fades_without_it() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut meter = Meter::new(start);
        (0..7).for_each(|second| meter.record(1_000, at(second)));
        assert_eq!(meter.per_second(at(7)), 1_000);
        assert_eq!(meter.per_second(at(105)), 20);
    }
}
