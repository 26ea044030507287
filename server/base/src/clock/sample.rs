//! Describes what one reading says about a peer's clock, given that it arrived with some delay.

use std::time::Duration;

use coracle_proto::limits::CLOCK_BOUND;
use tokio::time::Instant;

use super::cluster_time::millis;

/// Most uncertainty that a sample has, and so the most by which delay can hide a wrong clock. Of a
/// longer round trip, the part nearest to the previous sample counts.
const SLACK_MAX_MS: u64 = 2 * CLOCK_BOUND.as_millis() as u64;
/// Error of two readings in whole milliseconds.
const ROUNDING_MS: u64 = 2;
/// Divisor of a sample's age that gives how much longer the round trip of its successor may be.
/// After a second, jitter no longer keeps an old sample; after minutes, a slower link does not.
const REPLACE_DIVISOR: u32 = 100;

/// The range in which a peer's wall time lay at one instant.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    /// The instant of the range.
    read_at: Instant,
    /// The last time that a reading agreed with the range.
    confirmed_at: Instant,
    /// Lower end of the range.
    wall_ms: u64,
    /// Width of the range; 0 if the delay is unknown.
    slack_ms: u64,
    /// Whether the delay is known.
    is_bounded: bool,
}

impl Sample {
    /// Takes a reading of unknown delay at its face value.
    pub(super) fn new(at: Instant, wall_ms: u64) -> Sample {
        Sample { read_at: at, confirmed_at: at, wall_ms, slack_ms: 0, is_bounded: false }
    }

    /// Combines `previous` with a reading that is at most `delay_max` old. A reading that spans a
    /// pause or a queue only confirms a more exact sample, unless it contradicts it.
    pub(super) fn after(
        previous: Option<Sample>,
        at: Instant,
        wall_ms: u64,
        delay_max: Duration,
    ) -> Sample {
        let delay_ms = millis(delay_max);
        let slack_ms = delay_ms.min(SLACK_MAX_MS);
        let Some(previous) = previous else {
            return Sample { slack_ms, is_bounded: true, ..Sample::new(at, wall_ms) };
        };
        let (low_ms, latest_ms) = (previous.earliest_ms(at), wall_ms.saturating_add(delay_ms));
        let agrees = low_ms <= latest_ms.saturating_add(ROUNDING_MS)
            && wall_ms <= low_ms.saturating_add(previous.slack_ms + ROUNDING_MS);
        let aged_ms = millis(at.saturating_duration_since(previous.read_at) / REPLACE_DIVISOR);
        // The first reading on a connection has no round trip, and only seems exact.
        let error_ms = if previous.is_bounded { previous.slack_ms } else { SLACK_MAX_MS };
        if agrees && delay_ms > error_ms + aged_ms {
            return Sample { confirmed_at: at, ..previous };
        }
        let centered_ms = low_ms.saturating_add(previous.slack_ms / 2).saturating_sub(slack_ms / 2);
        let wall_ms = centered_ms.min(latest_ms - slack_ms).max(wall_ms);
        Sample { slack_ms, is_bounded: true, ..Sample::new(at, wall_ms) }
    }

    pub(super) fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.confirmed_at)
    }

    /// Returns a lower bound of the peer's current wall time.
    pub(super) fn earliest_ms(&self, now: Instant) -> u64 {
        self.wall_ms.saturating_add(millis(now.saturating_duration_since(self.read_at)))
    }

    /// Returns the possible current wall time of the peer that is nearest to `local_ms`. Only a
    /// difference that delay cannot explain remains.
    pub(super) fn nearest_ms(&self, now: Instant, local_ms: u64) -> u64 {
        let earliest_ms = self.earliest_ms(now);
        local_ms.clamp(earliest_ms, earliest_ms.saturating_add(self.slack_ms))
    }
}
