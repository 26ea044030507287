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
}
