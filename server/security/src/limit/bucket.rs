//! Meters one rate on one node with a leaky bucket, and measures the demand for it.
//!
//! Each charge raises the level, which drains at the node's share. A request of any size passes
//! while the level is within the capacity, so small requests cannot starve a large one. What
//! exceeds the capacity is debt, and delays later requests.

use std::time::Duration;

use tokio::time::Instant;

/// Capacity in seconds of the share. Below 1, so that even the first 10 s of a load stay within
/// 110 % of the limit.
const BURST_SECONDS: f64 = 0.8;
/// Capacity of a low limit in seconds of the equal share, up to [`LOW_BURST_MAX`]. At a few
/// requests per second, several often arrive at one node by chance.
const LOW_BURST_SECONDS: f64 = 2.0;
/// Maximum capacity that a bucket gets because its limit is low.
const LOW_BURST_MAX: f64 = 8.0;

/// Maximum retry delay. Shares change every second, so a longer forecast would be wrong, and a
/// caller that stayed away longer would be missing from the demand.
const RETRY_SECONDS_MAX: f64 = 1.0;
/// Interval between the times at which refused callers retry. Retries that arrive together share
/// messages and log entries; one by one, a tenth of a node's throughput would take all of its CPU.
const RETRY_TICK_MS: u64 = 100;
/// Maximum pause of a stream, which keeps arithmetic on instants from overflowing.
const PAUSE_SECONDS_MAX: f64 = 3_600.0;
/// The golden ratio's fractional part. Its multiples cover an interval evenly, however many there
/// are, and need no random generator.
const SPREAD_STEP: f64 = 0.618_033_988_749_895;

/// Shortest measurement. A report within this time of the last repeats its rate.
const WINDOW_MIN: Duration = Duration::from_millis(500);
/// Age at which a measurement ends without a report, so that the next report is recent.
const WINDOW_MAX: Duration = Duration::from_secs(2);

/// A node's part of one limited rate. Amounts are operations or bytes; rates are per second.
pub(super) struct Bucket {
    /// The rate of the whole cluster.
    limit: f64,
    /// The limit divided by the number of nodes.
    equal_share: f64,
    /// The controller's last share for this node.
    assigned_share: Option<f64>,
    /// The amount that was charged and has not drained by `updated`.
    level: f64,
    updated: Instant,
    /// The first retry tick.
    created: Instant,
    /// Seconds from `updated` until all refused callers with a reserved time have been served.
    reserved_seconds: f64,
    /// Position of the last retry without a reserved time, from 0 to 1.
    spread: f64,
    /// The last response's amount: the estimate for the response to a refused request.
    last_response: f64,
    window: Window,
    /// The rate that callers asked for in the last window.
    requested_rate: f64,
    /// The fraction of the share that drained in the last window.
    used: f64,
}

/// Sums of the current measurement.
struct Window {
    start: Instant,
    requested: f64,
    drained: f64,
    /// The amount that could have drained.
    available: f64,
}

impl Window {
    fn new(start: Instant) -> Window {
        Window { start, requested: 0.0, drained: 0.0, available: 0.0 }
    }
}

impl Bucket {
    /// Creates an empty bucket for a limit above 0.
    pub(super) fn new(limit: u64, now: Instant) -> Bucket {
        Bucket {
            limit: limit as f64,
            equal_share: limit as f64,
            assigned_share: None,
            level: 0.0,
            updated: now,
            created: now,
            reserved_seconds: 0.0,
            spread: 0.0,
            last_response: 0.0,
            window: Window::new(now),
            requested_rate: 0.0,
            used: 0.0,
        }
    }

    /// Drains the bucket up to `now`. Call it before any other method.
    pub(super) fn advance(&mut self, now: Instant) {
        // Another thread may have read the clock later, and locked the bucket earlier.
        if now <= self.updated {
            return;
        }
        let seconds = (now - self.updated).as_secs_f64();
        let available = self.share() * seconds;
        let drained = available.min(self.level);
        self.level -= drained;
        self.reserved_seconds = (self.reserved_seconds - seconds).max(0.0);
        self.window.drained += drained;
        self.window.available += available;
        self.updated = now;
        self.end_window_after(WINDOW_MAX);
    }

    /// Sets the size of the cluster.
    pub(super) fn set_nodes(&mut self, nodes: usize) {
        self.equal_share = self.limit / nodes.max(1) as f64;
    }

    /// Sets the share, unless it is invalid. It may stem from an earlier, higher limit.
    pub(super) fn set_share(&mut self, share: f64) {
        if share.is_normal() && share > 0.0 {
            self.assigned_share = Some(share.min(self.limit));
        }
    }

    /// Adds a request's amount.
    pub(super) fn charge(&mut self, amount: f64) {
        self.level += amount;
        self.window.requested += amount;
    }

    /// Adds a response's amount.
    pub(super) fn charge_response(&mut self, amount: f64) {
        self.charge(amount);
        self.last_response = amount;
    }

    /// Returns the retry delay if a request must be refused, and then counts it as demand.
    ///
    /// Refused callers get successive times, at the pace of the share. Once those reach
    /// [`RETRY_SECONDS_MAX`], further callers are spread over the second half of that time. Each
    /// time is rounded up to a retry tick.
    pub(super) fn refuse(&mut self, amount: f64) -> Option<Duration> {
        let debt = self.debt();
        if debt <= 0.0 {
            return None;
        }
        self.window.requested += amount;
        let mut seconds = (debt / self.share()).max(self.reserved_seconds);
        let served = seconds + (amount + self.last_response) / self.share();
        if served <= RETRY_SECONDS_MAX {
            self.reserved_seconds = served;
        } else {
            self.spread = (self.spread + SPREAD_STEP).fract();
            seconds = RETRY_SECONDS_MAX * (1.0 + self.spread) / 2.0;
        }
        let age = self.updated - self.created;
        let due_ms = (age + Duration::from_secs_f64(seconds)).as_millis() as u64 + 1;
        Some(Duration::from_millis(due_ms.next_multiple_of(RETRY_TICK_MS)) - age)
    }

    /// Returns how long a stream pauses. The share may soon grow up to the whole limit, so a pause
    /// exceeds [`RETRY_SECONDS_MAX`] only if even that rate needs longer.
    pub(super) fn pause(&self) -> Duration {
        let debt = self.debt();
        let seconds = (debt / self.share()).min(RETRY_SECONDS_MAX).max(debt / self.limit);
        Duration::from_secs_f64(seconds.min(PAUSE_SECONDS_MAX))
    }

    /// Returns the rate that this node could use: the requested rate, plus the rate that would
    /// empty the bucket within [`BURST_SECONDS`].
    ///
    /// Callers that wait as asked request little more than they get. With the second term a node
    /// with a full bucket still reports twice its share, so that the share can grow.
    pub(super) fn take_demand(&mut self) -> f64 {
        self.end_window_after(WINDOW_MIN);
        self.requested_rate + self.level / BURST_SECONDS
    }

    /// Returns the fraction of the share that was recently used.
    pub(super) fn used(&self) -> f64 {
        self.used
    }

    fn share(&self) -> f64 {
        self.assigned_share.unwrap_or(self.equal_share)
    }

    /// Returns the level above the capacity. A node with a small share has the capacity of an
    /// equal one, so that it serves new callers until the controller learns of them.
    fn debt(&self) -> f64 {
        let burst = BURST_SECONDS * self.share().max(self.equal_share);
        let low_burst = (LOW_BURST_SECONDS * self.equal_share).clamp(1.0, LOW_BURST_MAX);
        (self.level - burst.max(low_burst)).max(0.0)
    }

    fn end_window_after(&mut self, length: Duration) {
        let age = self.updated - self.window.start;
        if age < length {
            return;
        }
        let window = std::mem::replace(&mut self.window, Window::new(self.updated));
        // All requests arrived within `WINDOW_MAX` of the start; a later one would have ended it.
        let stale = age >= 2 * WINDOW_MAX;
        self.requested_rate = if stale { 0.0 } else { window.requested / age.as_secs_f64() };
        self.used = window.drained / window.available;
    }
}
