//! Shares a saturated node among its callers, so that excess load waits in the clients.
//!
//! The node's **capacity** is the number of requests that it finishes in [`LATENCY_TARGET`]. All
//! pipelines and connections get the same **window**, which is the number of operations that each may
//! have in flight. It shrinks when the demand exceeds the capacity. That alone could also mean a
//! stalled shard or a slow disk, which no window helps. So it shrinks only while timers show that the
//! processor is busy.
//!
//! A get of a cached key is never seen in flight, because it waits for the processor before it is
//! admitted. A flood of those shows only in the timers, which it must not delay until heartbeats
//! fail. Pure: measurements are inputs.

use std::time::Duration;

/// Time in which a saturated node should finish what it holds: under half of a client's attempt.
pub(super) const LATENCY_TARGET: Duration = Duration::from_millis(400);
/// Requests in flight that no window prevents. Fewer would share too few syncs of the log.
const REQUESTS_MIN: usize = 128;
/// Lateness of a timer that shows a busy processor. An idle node stays within 2 ms.
const DELAY_BUSY: Duration = Duration::from_millis(5);
/// Ticks for which the processor counts as busy after such a timer.
const BUSY_TICKS: u32 = 5;
/// Time for which the node must be overloaded before it refuses requests. A burst ends by itself,
/// and those that wait for a failover must not turn callers away from the other shards.
const ENFORCED_AFTER: Duration = Duration::from_secs(2);
/// Lateness of two timers in a row that ends this wait: a heartbeat interval, and a fifth of the
/// lease. A single one may have met a pause.
const DELAY_MAX: Duration = Duration::from_millis(100);
/// Ticks that a caller has for learning of a smaller window.
const TOLERATED_TICKS: usize = 10;
/// Weight of the latest tick in the rate. Whole entries finish at once, so one tick says little.
const RATE_WEIGHT: f64 = 0.25;

/// What a node has measured at one tick of its timer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    /// Time since the previous tick.
    pub(super) elapsed: Duration,
    /// Lateness of this tick.
    pub(super) late: Duration,
    /// [`LATENCY_TARGET`], lengthened by the distance between the nodes.
    pub(super) target: Duration,
    /// Requests that have ended since the previous tick.
    pub(super) finished: usize,
    /// Requests in flight, and those refused since the previous tick.
    pub(super) demand: usize,
    /// Pipelines and connections that have an operation in flight.
    pub(super) callers: usize,
    /// Those that have begun one since the previous tick.
    pub(super) recent_callers: usize,
}

/// What a node allows until its next tick.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// The window.
    pub(super) size: usize,
    /// The largest recent window.
    pub(super) tolerated: usize,
    /// The capacity, if the node refuses requests beyond it.
    pub(super) enforced_capacity: Option<usize>,
}

/// The window of a node's callers.
///
/// Invariant: `1 <= size <= size_max`.
#[derive(Debug)]
pub(super) struct Window {
    size: usize,
    size_max: usize,
    capacity_max: usize,
    recent_sizes: [usize; TOLERATED_TICKS],
    finished_per_second: f64,
    busy_ticks: u32,
    /// Whether the previous timer was late by [`DELAY_MAX`].
    was_delayed: bool,
    /// Time for which a busy processor has had too much demand, or has held it back.
    overloaded_for: Duration,
}

impl Window {
    pub(super) fn new(size_max: usize, capacity_max: usize) -> Window {
        Window {
            size: size_max,
            size_max,
            capacity_max,
            recent_sizes: [size_max; TOLERATED_TICKS],
            finished_per_second: 0.0,
            busy_ticks: 0,
            was_delayed: false,
            overloaded_for: Duration::ZERO,
        }
    }

    /// Adapts the limits to one tick.
    pub(super) fn follow(&mut self, load: Load) -> Limits {
        let rate = load.finished as f64 / load.elapsed.as_secs_f64();
        self.finished_per_second += (rate - self.finished_per_second) * RATE_WEIGHT;
        let is_late = load.late >= DELAY_BUSY;
        self.busy_ticks = if is_late { BUSY_TICKS } else { self.busy_ticks.saturating_sub(1) };
        let capacity = (self.finished_per_second * load.target.as_secs_f64()) as usize;
        let capacity = capacity.max(REQUESTS_MIN).min(self.capacity_max);
        // Growth hands the room that quiet callers leave to the others.
        let grown = (self.size + self.size / 4 + 1).min(self.size_max);
        let has_room = load.demand * grown <= capacity * self.size;
        // Forwarded requests have no window, and must not keep a caller from its share.
        let share = capacity / load.callers.max(1);
        let was_delayed = std::mem::replace(&mut self.was_delayed, load.late >= DELAY_MAX);
        let is_endangered = was_delayed && self.was_delayed;
        // If timers are late with few requests ahead of them, requests are not the cause.
        let finished_in = |time: Duration| (self.finished_per_second * time.as_secs_f64()) as usize;
        let delays_timers = load.late >= DELAY_MAX / 2 && finished_in(load.late) > REQUESTS_MIN;
        let timely = finished_in(DELAY_MAX / 2).max(REQUESTS_MIN) / load.recent_callers.max(1);
        if delays_timers && is_endangered {
            self.size = timely.clamp(1, grown);
        } else if self.busy_ticks == 0 || has_room || grown <= share {
            self.size = if delays_timers { timely.clamp(self.size, grown) } else { grown };
        } else if load.demand > capacity {
            self.size = share.clamp(1, self.size);
        }
        self.recent_sizes.rotate_right(1);
        self.recent_sizes[0] = self.size;
        let is_overloaded =
            self.busy_ticks > 0 && (load.demand > capacity || self.size < self.size_max);
        self.overloaded_for = match is_overloaded {
            true if is_endangered => ENFORCED_AFTER * 2,
            // A pause of the process is no overload.
            true if is_late => self.overloaded_for + load.elapsed.min(DELAY_MAX * 2),
            // Neither is a stalled shard on a node whose timers are late only now and then.
            true => self.overloaded_for.min(ENFORCED_AFTER * 2).saturating_sub(load.elapsed / 2),
            false => Duration::ZERO,
        };
        Limits {
            size: self.size,
            tolerated: self.recent_sizes.into_iter().fold(1, usize::max),
            enforced_capacity: (self.overloaded_for >= ENFORCED_AFTER).then_some(capacity),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const TICK: Duration = Duration::from_millis(100);
    const TICKS_PER_SECOND: usize = 10;
    const SIZE_MAX: usize = 1_024;

    fn load(late_ms: u64, finished: usize, demand: usize, callers: usize) -> Load {
        let (late, target) = (Duration::from_millis(late_ms), LATENCY_TARGET);
        Load { elapsed: TICK, late, target, finished, demand, callers, recent_callers: callers }
    }

    /// A client, which learns the window only from a response.
    #[derive(Clone)]
    struct Client {
        window: usize,
        in_flight: usize,
        /// The tick at which each waiting call began.
        waiting: VecDeque<usize>,
    }

    /// A node that serves `per_tick` requests in their order, even those that are late.
    struct Model {
        window: Window,
        per_tick: usize,
        clients: Vec<Client>,
        /// The client of each request, and the tick of its arrival.
        queue: VecDeque<(usize, usize)>,
        now: usize,
        calls: usize,
    }

    impl Model {
        fn new(clients: usize, per_tick: usize) -> Model {
            let client = Client { window: SIZE_MAX, in_flight: 0, waiting: VecDeque::new() };
            let (window, clients) = (Window::new(SIZE_MAX, 4_096), vec![client; clients]);
            Model { window, per_tick, clients, queue: VecDeque::new(), now: 0, calls: 0 }
        }

        /// Offers `per_tick` calls, and returns the percentage of the node's capacity that went
        /// into responses within an attempt's second.
        fn goodput(&mut self, per_tick: usize, seconds: usize) -> usize {
            let ticks = seconds * TICKS_PER_SECOND;
            let timely: usize = (0..ticks).map(|_| self.tick(per_tick)).sum();
            timely * 100 / (ticks * self.per_tick)
        }

        fn tick(&mut self, offered: usize) -> usize {
            self.now += 1;
            let (now, count) = (self.now, self.clients.len());
            for _ in 0..offered {
                self.calls += 1;
                self.clients[self.calls % count].waiting.push_back(now);
            }
            for (at, client) in self.clients.iter_mut().enumerate() {
                client.waiting.retain(|began| now - began < 4 * TICKS_PER_SECOND);
                while client.in_flight < client.window && client.waiting.pop_front().is_some() {
                    client.in_flight += 1;
                    self.queue.push_back((at, now));
                }
            }
            let pipelines = self.clients.iter().filter(|client| client.in_flight > 0).count();
            let finished = self.per_tick.min(self.queue.len());
            let late_ms = if finished == self.per_tick { 20 } else { 0 };
            let window =
                self.window.follow(load(late_ms, finished, self.queue.len(), pipelines)).size;
            let mut timely = 0;
            for (at, arrived) in self.queue.drain(..finished) {
                self.clients[at].in_flight -= 1;
                self.clients[at].window = window;
                timely += usize::from(now - arrived < TICKS_PER_SECOND);
            }
            timely
        }
    }

    #[test]
    fn many_clients_keep_the_goodput_and_get_their_windows_back() {
        for (clients, peak, times) in [(100, 44, 2), (100, 44, 5), (100, 900, 2), (1_000, 900, 3)] {
            let mut model = Model::new(clients, peak);
            assert_eq!(model.goodput(peak, 5), 100);
            model.goodput(peak * times, 6);
            let during = model.goodput(peak * times, 8);
            assert!(during >= 95, "{during} % for {clients} clients at {times} times {peak}");
            model.goodput(peak / 2, 10);
            assert_eq!(model.window.size, SIZE_MAX);
            assert_eq!(model.goodput(peak, 5), 100);
        }
    }

    #[test]
    fn a_stall_or_a_fast_saturated_node_leaves_the_window() {
        for load in [load(1, 0, 4_000, 100), load(50, 5_000, 4_000, 4), load(900, 0, 128, 100)] {
            let mut window = Window::new(SIZE_MAX, 4_096);
            assert!((0..100).all(|_| window.follow(load).size == SIZE_MAX), "{load:?}");
        }
    }

    #[test]
    fn a_pipeline_regains_its_share_beside_requests_without_a_window() {
        for (late_ms, finished, share) in
            [(20, 0, REQUESTS_MIN), (60, 3_000, SIZE_MAX), (150, 3_000, SIZE_MAX)]
        {
            let mut window = Window::new(SIZE_MAX, 4_096);
            assert_eq!(window.follow(load(20, 0, 1_000, 100)).size, 1);
            let size = (0..40).fold(0, |_, _| window.follow(load(late_ms, finished, 200, 1)).size);
            assert!((share * 3 / 4..=share).contains(&size), "{size} at {late_ms} ms");
        }
    }

    #[test]
    fn a_lone_pipeline_can_always_fill_batches() {
        let mut window = Window::new(SIZE_MAX, 4_096);
        assert!((0..100).all(|_| window.follow(load(900, 0, 1_024, 1)).size == REQUESTS_MIN));
    }

    #[test]
    fn calls_that_are_never_in_flight_get_a_window_once_they_delay_the_timers() {
        let mut window = Window::new(SIZE_MAX, 4_096);
        let mut sizes = |late_ms, ticks| {
            let load = Load { recent_callers: 50, ..load(late_ms, 3_000, 0, 0) };
            (0..ticks).fold(0, |_, _| window.follow(load).size)
        };
        assert_eq!((sizes(60, 50), sizes(500, 1)), (SIZE_MAX, SIZE_MAX));
        assert!((29..=30).contains(&sizes(500, 1)), "a twentieth of a second, among 50");
        assert!(sizes(60, 50) <= 30);
        assert_eq!(sizes(10, 20), SIZE_MAX);
    }

    #[test]
    fn only_a_lasting_overload_or_endangered_heartbeats_refuse_requests() {
        let is_enforced = |demand, delays_ms: &[u64]| {
            let mut window = Window::new(SIZE_MAX, 4_096);
            let limits =
                delays_ms.iter().map(|late_ms| window.follow(load(*late_ms, 30, demand, 9)));
            limits.fold(false, |_, limits| limits.enforced_capacity.is_some())
        };
        assert!(is_enforced(4_000, &[20; 20]) && !is_enforced(4_000, &[20; 19]));
        assert!(is_enforced(4_000, &[150, 150, 20]) && !is_enforced(4_000, &[60_000, 70, 60_000]));
        assert!(!is_enforced(4_000, &[150, 150, 0, 0, 0, 0, 0]), "the processor is idle again");
        assert!(!is_enforced(4_000, &[20, 1, 1, 1].repeat(100)), "a shard has stalled");
        assert!(!is_enforced(100, &[300; 30]), "so few requests are not the cause");
    }
}
