//! Measures ages by two clocks. The monotonic one stands still while a machine is suspended, and
//! the wall clock can be set back, so the one that has moved further counts.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

/// A reading of both clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    pub(super) monotonic: Instant,
    /// Time since 1970; always zero in simulations.
    pub(super) wall: Duration,
}

impl Moment {
    /// Reads the clocks. Simulations control only tokio's, and so ignore the wall clock.
    pub(crate) fn now(ignores_wall_clock: bool) -> Moment {
        let since_1970 = || SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let wall = if ignores_wall_clock { Duration::ZERO } else { since_1970() };
        Moment { monotonic: Instant::now(), wall }
    }

    /// Returns the time since `earlier`, by the clock that has moved further.
    pub(crate) fn since(self, earlier: Moment) -> Duration {
        let monotonic = self.monotonic.saturating_duration_since(earlier.monotonic);
        monotonic.max(self.wall.saturating_sub(earlier.wall))
    }

    /// Returns how far the two clocks have drifted apart since `earlier`, in either direction.
    pub(crate) fn jump_since(self, earlier: Moment) -> Duration {
        let monotonic = self.monotonic.saturating_duration_since(earlier.monotonic);
        self.wall.abs_diff(earlier.wall + monotonic)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspension_and_a_step_back_are_jumps() {
        let (earlier, second) = (Moment::now(false), Duration::from_secs(1));
        let after = |wall| Moment { monotonic: earlier.monotonic + second, wall };
        assert_eq!(after(earlier.wall + second).jump_since(earlier), Duration::ZERO);
        assert_eq!(after(earlier.wall + second * 61).jump_since(earlier), second * 60);
        assert_eq!(after(earlier.wall - second).jump_since(earlier), second * 2);
    }
}
