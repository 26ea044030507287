//! Limits the bytes in transit on one connection, and measures the rate of its link.
//!
//! TCP fills every buffer on its path, and all connections of a node share those buffers. On a slow
//! link, heartbeats would wait there for seconds. So the sender ends some envelopes with a *window
//! mark*, which the peer answers with a *receipt* on arrival. It keeps in transit only what the
//! link carries in a round trip plus [`QUEUE_TARGET`].
//!
//! `TCP_NOTSENT_LOWAT` would not do, because it does not limit the bytes in the network or a relay.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use super::message::ENVELOPE_BYTES;

/// Delay that one connection may add to its link. A heartbeat must pass the queues of several. A
/// long route gets a quarter of its round trip, if that is more, or its jitter would be a queue.
const QUEUE_TARGET: Duration = Duration::from_millis(40);
/// Smallest window: about [`QUEUE_TARGET`] at 1 Mbit/s.
const LIMIT_MIN: u64 = 4 << 10;
/// Window of a connection that is new or was idle.
const LIMIT_FIRST: u64 = 8 << 10;
/// Smallest envelope that a window asks for: about one packet.
const BUDGET_MIN: usize = 1400;
/// Envelopes that fill a window, so that the link stays busy while a receipt returns.
const ENVELOPES: u64 = 4;
/// Time for which a measurement holds, beyond two round trips. The link may have become slower.
const MEMORY: Duration = Duration::from_secs(2);
/// Seconds between two drains of a congested connection. Each costs a round trip, and one per probe.
const DRAIN_PERIOD_SECS: u64 = 4;
/// Round trips between two drains, at least, so that they cost a long route a quarter at most.
const DRAIN_ROUND_TRIPS: u32 = 4 * (1 + PROBES as u32);
/// Small envelopes that follow a drain one by one. The first may still wait behind other connections.
const PROBES: u8 = 3;
/// Period over which the rate is measured. A shorter congestion is a burst.
const RATE_PERIOD: Duration = Duration::from_millis(500);
/// Age from which an unanswered mark proves that its bytes are moving: the peer would have closed
/// a connection that carried nothing for so long. Release 0.2 gives no other sign of progress
/// within a message.
const MOVING_AGE: Duration = Duration::from_secs(4);

/// An unanswered mark.
struct WindowMark {
    sent_at: Instant,
    /// Bytes sent before it.
    end: u64,
    /// Those of them that were still in transit.
    in_transit: u64,
    /// Whether its round trip replaces the known one, even if it is longer.
    remeasures: bool,
}

/// A time in which requests wait for the window. It ends when those have arrived.
struct Backlog {
    /// Bytes sent when a request last had to wait.
    end: u64,
    /// Start of the current [`RATE_PERIOD`], and the bytes received by then.
    since: Instant,
    received: u64,
    /// Bytes per second in the previous period, if the link had a queue.
    rate: Option<u64>,
}

/// The window of one connection.
pub(super) struct Window {
    /// The start of the first [`DRAIN_PERIOD_SECS`], and the number of the current one.
    origin: Instant,
    period: u64,
    /// Those of the [`PROBES`] that are still to be sent.
    probes: u8,
    drained_at: Option<Instant>,
    limit: u64,
    /// When a measurement last set `limit`.
    limit_at: Instant,
    sent: u64,
    received: u64,
    marks: VecDeque<WindowMark>,
    /// Time of the last mark, and the bytes sent before it.
    last_mark: Option<(Instant, u64)>,
    /// The round trip without a queue of this node.
    round_trip: Duration,
    /// When a receipt last showed a queue.
    queue_at: Option<Instant>,
    backlog: Option<Backlog>,
}

impl Window {
    pub(super) fn new(origin: Instant) -> Self {
        Self {
            origin,
            period: 0,
            probes: 0,
            drained_at: None,
            limit: LIMIT_FIRST,
            limit_at: origin,
            sent: 0,
            received: 0,
            marks: VecDeque::new(),
            last_mark: None,
            round_trip: Duration::MAX,
            queue_at: None,
            backlog: None,
        }
    }

    /// Returns the size of the next envelope; `None` if it must wait for a receipt.
    pub(super) fn budget(&mut self, now: Instant) -> Option<usize> {
        let drains = self.drains(now);
        if self.marks.is_empty() {
            if self.backlog.is_none() && self.last_mark.is_some_and(|(at, _)| self.is_old(at, now))
            {
                (self.limit, self.received) = (LIMIT_FIRST, self.sent);
            }
            if drains {
                return Some(BUDGET_MIN);
            }
        } else if drains || self.sent - self.received >= self.limit {
            self.begin_backlog(now);
            return None;
        }
        Some(((self.limit / ENVELOPES) as usize).clamp(BUDGET_MIN, ENVELOPE_BYTES))
    }

    /// Counts an envelope, and returns whether it must end with a mark. Marks are rare on a fast
    /// link, where each receipt would cost a frame.
    pub(super) fn record_sent(&mut self, bytes: usize, more_waits: bool, now: Instant) -> bool {
        self.sent += bytes as u64;
        if more_waits || bytes as u64 > self.limit {
            self.begin_backlog(now);
        }
        let is_due = self.last_mark.is_none_or(|(at, end)| {
            now >= at + QUEUE_TARGET || self.sent - end >= self.limit / ENVELOPES
        });
        if !is_due && self.backlog.is_none() {
            return false;
        }
        let is_alone = self.marks.is_empty() && bytes <= 2 * BUDGET_MIN;
        let remeasures = is_alone && (self.probes == PROBES || self.backlog.is_none());
        self.probes = self.probes.saturating_sub(1);
        let (end, in_transit) = (self.sent, self.sent - self.received);
        self.marks.push_back(WindowMark { sent_at: now, end, in_transit, remeasures });
        self.last_mark = Some((now, end));
        true
    }

    /// Handles the receipt of the oldest mark.
    pub(super) fn record_receipt(&mut self, more_waits: bool, now: Instant) {
        let Some(mark) = self.marks.pop_front() else { return };
        self.received = mark.end;
        let elapsed = now - mark.sent_at;
        self.round_trip = if mark.remeasures { elapsed } else { self.round_trip.min(elapsed) };
        let queue = elapsed - self.round_trip;
        let target = QUEUE_TARGET.max(self.round_trip / 4);
        let fitting = fitting_limit(mark.in_transit, self.round_trip, queue, target);
        // Without a long queue, a low result shows only that there was little to send.
        if fitting >= self.limit || queue > target || self.is_old(self.limit_at, now) {
            (self.limit, self.limit_at) = (fitting, now);
        }
        if queue > target / 2 {
            self.queue_at = Some(now);
        }
        // Steady traffic on a long route always has a mark in transit.
        let is_past = self.backlog.as_ref().is_some_and(|backlog| self.received > backlog.end);
        if (self.marks.is_empty() || is_past) && !more_waits {
            self.backlog = None;
        }
        let has_queue = self.has_queue(now);
        if let Some(backlog) = &mut self.backlog
            && now >= backlog.since + RATE_PERIOD
        {
            let rate = per_second(self.received - backlog.received, now - backlog.since);
            let rate = has_queue.then_some(rate);
            *backlog = Backlog { end: backlog.end, since: now, received: self.received, rate };
        }
    }

    /// Returns the bytes sent so far.
    pub(super) fn sent(&self) -> u64 {
        self.sent
    }

    /// Returns whether a receipt is outstanding, and not all bytes up to `end` have one.
    pub(super) fn is_in_transit(&self, end: u64) -> bool {
        !self.marks.is_empty() && end > self.received
    }

    /// Returns the bytes per second of a link that moves bytes, but fewer than wait for it.
    pub(super) fn congested_rate(&self, now: Instant) -> Option<u64> {
        match self.marks.front() {
            Some(mark) if now >= mark.sent_at + MOVING_AGE => {
                Some(per_second(mark.in_transit, now - mark.sent_at))
            }
            Some(_) => self.backlog.as_ref()?.rate,
            // No receipt ends a backlog whose requests were cancelled.
            None => self.backlog.as_ref().filter(|backlog| now < backlog.since + MEMORY)?.rate,
        }
    }

    /// Returns whether envelopes must leave one by one, to measure the round trip again. A congested
    /// connection would otherwise take a longer route for a queue, and shrink its window for good.
    ///
    /// All connections of a node drain together. If not, each would take the others' queue for its
    /// route and add its own, so that the queue would grow with every measurement.
    fn drains(&mut self, now: Instant) -> bool {
        let period = (now - self.origin).as_secs() / DRAIN_PERIOD_SECS;
        let begins = std::mem::replace(&mut self.period, period) < period;
        let pause = self.round_trip.saturating_mul(DRAIN_ROUND_TRIPS);
        let is_due = begins && self.drained_at.is_none_or(|at| now - at >= pause);
        if self.backlog.is_none() {
            self.probes = 0;
        } else if is_due && self.probes == 0 && self.has_queue(now) {
            (self.probes, self.drained_at) = (PROBES, Some(now));
        }
        self.probes > 0
    }

    /// Returns whether a measurement from `at` no longer holds.
    fn is_old(&self, at: Instant, now: Instant) -> bool {
        now - at >= self.round_trip.saturating_mul(2).saturating_add(MEMORY)
    }

    fn has_queue(&self, now: Instant) -> bool {
        self.queue_at.is_some_and(|at| now < at + MEMORY)
    }

    fn begin_backlog(&mut self, now: Instant) {
        let new = Backlog { end: self.sent, since: now, received: self.received, rate: None };
        self.backlog.get_or_insert(new).end = self.sent;
    }
}

/// Computes the window that causes a queue of `target`, given that `in_transit` bytes caused one of
/// `queue`.
fn fitting_limit(in_transit: u64, round_trip: Duration, queue: Duration, target: Duration) -> u64 {
    let elapsed = (round_trip + queue).max(Duration::from_micros(1));
    let gain = (round_trip + target).div_duration_f64(elapsed);
    // A long route must fill in few round trips, and a shaper passes a first burst at any rate.
    let gain_min = if queue < target / 4 { 2.0 } else { 0.0 };
    ((in_transit as f64 * gain.clamp(gain_min, 4.0)) as u64).max(LIMIT_MIN)
}

fn per_second(bytes: u64, elapsed: Duration) -> u64 {
    (bytes as f64 / elapsed.as_secs_f64()) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A sender that always has more to send, and a link with an unlimited buffer.
    struct Path {
        window: Window,
        now: Instant,
        free_at: Instant,
        receipts: VecDeque<Instant>,
    }

    impl Path {
        fn new() -> Self {
            let now = Instant::now();
            Self { window: Window::new(now), now, free_at: now, receipts: VecDeque::new() }
        }

        /// Runs for ten seconds. Returns the share of `rate` used, and the longest queue.
        fn run(&mut self, rate: u64, round_trip_ms: u64) -> (f64, Duration) {
            let (until, before) = (self.now + Duration::from_secs(10), self.window.received);
            let mut queue_max = Duration::ZERO;
            while self.now < until {
                while let Some(bytes) = self.window.budget(self.now) {
                    assert!(self.window.record_sent(bytes, true, self.now));
                    let busy = Duration::from_secs_f64(bytes as f64 / rate as f64);
                    self.free_at = self.free_at.max(self.now) + busy;
                    queue_max = queue_max.max(self.free_at - self.now);
                    self.receipts.push_back(self.free_at + Duration::from_millis(round_trip_ms));
                }
                self.now = self.receipts.pop_front().expect("a full window has a mark");
                self.window.record_receipt(true, self.now);
            }
            ((self.window.received - before) as f64 / (10 * rate) as f64, queue_max)
        }
    }

    #[test]
    fn slow_link_is_full_with_a_short_queue() {
        let mut path = Path::new();
        let (used, queue) = path.run(125_000, 1);
        assert!(used > 0.9 && queue < Duration::from_millis(100), "{used}, {queue:?}");
        let rate = path.window.congested_rate(path.now).expect("congested");
        assert!((110_000..140_000).contains(&rate), "{rate}");
    }

    #[test]
    fn light_traffic_after_a_burst_is_no_congestion() {
        let mut now = Instant::now();
        let mut window = Window::new(now);
        window.record_sent(BUDGET_MIN, true, now);
        // Each receipt arrives after the next mark has left, and every tenth is 30 ms late.
        for step in 1..=100 {
            now += QUEUE_TARGET + Duration::from_millis(if step % 10 == 0 { 30 } else { 0 });
            assert!(window.record_sent(100, false, now));
            window.record_receipt(false, now);
            assert_eq!(window.congested_rate(now), None, "step {step}");
        }
    }

    #[test]
    fn window_fills_a_route_that_takes_seconds() {
        let mut path = Path::new();
        path.run(1_250_000, 1);
        for _ in 0..4 {
            path.run(1_250_000, 2_000);
        }
        let (used, _) = path.run(1_250_000, 2_000);
        assert!(used > 0.3, "{used}");
    }

    #[test]
    fn window_recovers_when_the_route_becomes_long() {
        let mut path = Path::new();
        assert!(path.run(12_500_000, 1).0 > 0.9);
        path.run(12_500_000, 200);
        let (used, _) = path.run(12_500_000, 200);
        assert!(used > 0.6, "{used}");
    }
}
