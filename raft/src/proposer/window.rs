//! Limits a group's bytes in flight to what it commits in time, whether a link or a disk is slow.
//!
//! There is no limit until an entry is late. From then on, each entry's latency and the bytes that
//! were ahead of it give the rate. Pure: time is an input.

use std::time::Duration;

use tokio::time::Instant;

/// Latency that the window aims at: more than two of the slowest healthy syncs, which no window
/// shortens, and half of a client's default timeout.
const LATENCY_TARGET: Duration = Duration::from_millis(2_500);
/// Wait of the oldest entry or queued write from which new writes are refused.
pub(super) const OVERDUE: Duration = Duration::from_secs(3);
/// Smallest window: hundreds of small writes, and half a second at 1 Mbit/s.
const BYTES_MIN: usize = 64 << 10;
/// Time without a slow entry after which the limit ends.
const LIMIT_PERIOD: Duration = Duration::from_secs(10);

/// An entry of writes in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Flight {
    proposed: Instant,
    bytes: usize,
    /// Bytes in flight at its proposal, including its own.
    backlog: usize,
}

/// A group's entries of writes in flight, and their limit.
#[derive(Default)]
pub(super) struct Window {
    /// Oldest first.
    flights: Vec<Flight>,
    /// The limit in bytes, and its end.
    limit: Option<(usize, Instant)>,
}

impl Window {
    /// Returns the bytes that the next entry may have. One write may exceed them unless they are 0.
    pub(super) fn room(&self, now: Instant) -> usize {
        self.limit(now).map_or(usize::MAX, |limit| limit.saturating_sub(self.bytes()))
    }

    /// Returns whether a write behind `queued_bytes` would be proposed in time.
    pub(super) fn admits(&self, queued_bytes: usize, now: Instant) -> bool {
        let is_overdue = self.flights.first().is_some_and(|it| now >= it.proposed + OVERDUE);
        !is_overdue && self.limit(now).is_none_or(|limit| queued_bytes <= limit / 2)
    }

    /// Records a proposed entry.
    pub(super) fn begin(&mut self, bytes: usize, now: Instant) -> Flight {
        let flight = Flight { proposed: now, bytes, backlog: self.bytes() + bytes };
        self.flights.push(flight);
        flight
    }

    /// Records the end of an entry. Only an applied one shows the rate.
    pub(super) fn end(&mut self, flight: Flight, is_applied: bool, now: Instant) {
        let (limit, latency) = (self.limit(now), now - flight.proposed);
        let at = self.flights.iter().position(|it| *it == flight);
        self.flights.remove(at.expect("an entry ends once"));
        let speedup = LATENCY_TARGET.as_secs_f64() / latency.as_secs_f64().max(1e-6);
        let in_time = (flight.backlog as f64 * speedup) as usize;
        let renewed = now + LIMIT_PERIOD;
        self.limit = match limit.zip(self.limit) {
            _ if !is_applied => self.limit,
            _ if latency > LATENCY_TARGET => Some((in_time.max(BYTES_MIN), renewed)),
            Some((bytes, (_, end))) => {
                let is_slow = latency > LATENCY_TARGET / 4;
                Some((bytes.max(in_time), if is_slow { renewed } else { end }))
            }
            None => None,
        };
    }

    /// Returns the limit. It does not end before an entry that was proposed under it.
    fn limit(&self, now: Instant) -> Option<usize> {
        let since = self.flights.first().map_or(now, |oldest| oldest.proposed);
        self.limit.filter(|(_, end)| since < *end).map(|(bytes, _)| bytes)
    }

    fn bytes(&self) -> usize {
        self.flights.iter().map(|flight| flight.bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// Commits one entry, and returns the time afterwards.
    fn commit(window: &mut Window, bytes: usize, now: Instant, latency: Duration) -> Instant {
        let flight = window.begin(bytes, now);
        window.end(flight, true, now + latency);
        now + latency
    }

    #[test]
    fn slow_syncs_set_no_limit() {
        let mut window = Window::default();
        let now = commit(&mut window, 100, Instant::now(), Duration::from_millis(1_800));
        assert_eq!(window.room(now), usize::MAX);
        assert!(window.admits(8 * MIB, now));
    }

    #[test]
    fn slow_link_limits_the_bytes_in_flight_and_in_the_queue() {
        let mut window = Window::default();
        let now = commit(&mut window, MIB, Instant::now(), LATENCY_TARGET * 4);
        assert_eq!(window.room(now), MIB / 4);
        assert!(window.admits(MIB / 8, now) && !window.admits(MIB / 4, now));
        let flight = window.begin(MIB, now);
        assert_eq!(window.room(now + LIMIT_PERIOD), 0);
        assert!(window.admits(0, now) && !window.admits(0, now + OVERDUE));
        window.end(flight, false, now + OVERDUE);
        assert_eq!(window.room(now + LIMIT_PERIOD), usize::MAX);
    }

    #[test]
    fn one_quick_entry_opens_the_window_after_a_stall() {
        let mut window = Window::default();
        let now = commit(&mut window, 100, Instant::now(), OVERDUE);
        assert_eq!(window.room(now), BYTES_MIN);
        let now = commit(&mut window, BYTES_MIN, now, Duration::from_millis(5));
        assert!(window.room(now) > 16 * MIB);
    }
}
