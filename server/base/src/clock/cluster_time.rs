//! Extrapolates cluster time while it is ahead of the wall clocks.

use std::time::Duration;

use tokio::time::Instant;

/// Divisor by which extrapolated time runs slow until the wall clocks catch up: it loses one hour
/// in 64, which also bounds the error of any TTL.
const SLEW_DIVISOR: u32 = 64;

/// A timestamp anchored at a monotonic instant. It advances independently of wall clocks.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ClusterTime(Option<(Instant, u64)>);

impl ClusterTime {
    /// Returns milliseconds since the Unix epoch, or 0 if unset.
    pub(super) fn ms_at(self, now: Instant) -> u64 {
        let Some((since, ms)) = self.0 else { return 0 };
        let elapsed = now.saturating_duration_since(since);
        ms.saturating_add(millis(elapsed - elapsed / SLEW_DIVISOR))
    }

    /// Advances the time to `ms`; never moves it back.
    pub(super) fn raise(&mut self, now: Instant, ms: u64) {
        if ms > self.ms_at(now) {
            self.0 = Some((now, ms));
        }
    }
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_time_runs_slow_and_is_monotonic() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut time = ClusterTime::default();
        assert_eq!(time.ms_at(after(9)), 0);
        time.raise(start, 1_000_000);
        assert_eq!(time.ms_at(after(64)), 1_063_000);
        time.raise(after(64), 1_062_999);
        assert_eq!(time.ms_at(after(128)), 1_126_000);
        time.raise(after(128), 1_200_000);
        assert_eq!(time.ms_at(after(128)), 1_200_000);
        time.raise(after(128), u64::MAX);
        assert_eq!(time.ms_at(after(129)), u64::MAX);
    }
}
