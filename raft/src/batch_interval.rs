//! Paces the proposals of a node whose CPUs are saturated by small entries of many groups.
//!
//! Such groups then propose only at the end of a batch interval that they all share. Their entries
//! hold more writes, and share syncs, frames and wakeups.
//!
//! The load signal is the runtime's scheduling delay. Unlike an entry's latency, it does not grow
//! with a slow disk or distant followers. The interval grows while the delay is above a target and
//! shrinks while it is below, so it settles at the shortest length that relieves the CPUs. The
//! number of active groups limits it: few callers gain nothing by waiting, whatever else keeps the
//! CPUs busy.
//!
//! The same signal tells a group with slow entries whether another entry in flight would help.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use coracle_storage_env::Mutant;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The longest interval, and so the most that it adds to a write's latency. With 30 ms the CPUs
/// idle, and 256 callers on 64 shards put a sixth less.
const INTERVAL_MAX: Duration = Duration::from_millis(20);
/// The shortest interval in use. Shorter ones gather little, and one noisy period can cause them.
const INTERVAL_MIN: Duration = Duration::from_millis(4);
/// Decrease of the interval after a period without any scheduling delay.
const INTERVAL_STEP: Duration = Duration::from_millis(2);
/// Active groups that allow no interval. Their own batching delays serve them better.
const GROUPS_UNPACED: u32 = 4;
/// Length of the interval that each further active group allows.
const INTERVAL_PER_GROUP: Duration = Duration::from_millis(2);
/// Mean scheduling delay from which the CPUs count as saturated: the time of some fifty tasks.
const DELAY_TARGET: Duration = Duration::from_millis(1);
/// Limit of one sample, as a multiple of the target, so that a single stall starts no interval.
const SAMPLE_TARGETS_MAX: u32 = 4;
/// Lateness of a timer on an idle runtime, which rounds both the deadline and its own sleep up to
/// milliseconds.
const TIMER_SLACK: Duration = Duration::from_millis(2);
/// Wait before each sample of the load.
const SAMPLE_WAIT: Duration = Duration::from_millis(7);
/// Samples per period, after which the interval is adjusted: about 100 ms.
const PERIOD_SAMPLES: u32 = 12;

/// A node's mean load over one period.
#[derive(Debug, Clone, Copy)]
struct Load {
    /// Time that a runnable task waits for a CPU.
    delay: Duration,
    /// Groups with small entries queued or in flight.
    active_groups: u32,
}

/// Returns the interval for the next period.
fn adjust(interval: Duration, load: Load) -> Duration {
    let increase = INTERVAL_STEP.mul_f64(load.delay.div_duration_f64(DELAY_TARGET));
    let allowed = INTERVAL_PER_GROUP * load.active_groups.saturating_sub(GROUPS_UNPACED);
    (interval + increase).saturating_sub(INTERVAL_STEP).min(allowed).min(INTERVAL_MAX)
}

/// Waits, and returns how long this task then waited for a thread and behind other tasks.
async fn sample_delay() -> Duration {
    let due = Instant::now() + SAMPLE_WAIT;
    tokio::time::sleep_until(due).await;
    let woken = Instant::now();
    tokio::task::yield_now().await;
    let late = woken.duration_since(due).saturating_sub(TIMER_SLACK);
    (late + woken.elapsed()).min(DELAY_TARGET * SAMPLE_TARGETS_MAX)
}

/// The sequence of a node's intervals.
struct Schedule {
    interval: Duration,
    /// End of the last interval that a group has waited for.
    end: Instant,
}

impl Schedule {
    /// Returns the end of the interval that contains `now`; `None` if writes do not wait.
    fn end_after(&mut self, now: Instant) -> Option<Instant> {
        if Mutant::PacesQuietNodes.enabled() {
            self.interval = self.interval.max(INTERVAL_MIN);
        }
        if self.interval < INTERVAL_MIN {
            return None;
        }
        if self.end <= now {
            let elapsed = (now - self.end).as_nanos() % self.interval.as_nanos();
            self.end = now + self.interval - Duration::from_nanos(elapsed as u64);
        }
        Some(self.end)
    }
}

/// The batch interval of a node.
pub(crate) struct BatchInterval {
    schedule: Mutex<Schedule>,
    active_groups: AtomicU32,
    /// Whether a group has had a slow entry in this period.
    has_slow_entries: AtomicBool,
    /// Whether the last period had slow entries and a delay of [`DELAY_TARGET`] or more.
    is_saturated: AtomicBool,
    /// Notified when the active groups come to exceed [`GROUPS_UNPACED`], or an entry is slow.
    busy: Notify,
}

impl BatchInterval {
    /// Creates the interval of a quiet node.
    pub(crate) fn new() -> Arc<Self> {
        let schedule = Mutex::new(Schedule { interval: Duration::ZERO, end: Instant::now() });
        let (active_groups, has_slow_entries, is_saturated, busy) = Default::default();
        Arc::new(Self { schedule, active_groups, has_slow_entries, is_saturated, busy })
    }

    /// Sets the longest interval, for a node that does not follow its load.
    pub(crate) fn set_longest(&self) {
        self.schedule.lock().interval = INTERVAL_MAX;
    }

    /// Adjusts the interval to the load. Never returns, and sets no timer on a quiet node.
    pub(crate) async fn follow_load(&self) {
        let mut interval = Duration::ZERO;
        loop {
            while interval.is_zero() && self.is_quiet() {
                self.busy.notified().await;
            }
            let (mut delays, mut groups) = (Duration::ZERO, 0);
            for _ in 0..PERIOD_SAMPLES {
                delays += sample_delay().await;
                groups += self.active_groups();
            }
            let load =
                Load { delay: delays / PERIOD_SAMPLES, active_groups: groups / PERIOD_SAMPLES };
            interval = adjust(interval, load);
            tracing::debug!(?load, ?interval, "adjusted the batch interval");
            self.schedule.lock().interval = interval;
            let was_slow = self.has_slow_entries.swap(false, Ordering::Relaxed);
            self.is_saturated.store(was_slow && load.delay >= DELAY_TARGET, Ordering::Relaxed);
        }
    }

    fn is_quiet(&self) -> bool {
        self.active_groups() <= GROUPS_UNPACED
            && !self.has_slow_entries.load(Ordering::Relaxed)
            && !self.is_saturated.load(Ordering::Relaxed)
    }

    fn active_groups(&self) -> u32 {
        self.active_groups.load(Ordering::Relaxed)
    }
}

/// One group's use of the node's batch interval.
pub(crate) struct Pacer {
    node: Arc<BatchInterval>,
    is_active: bool,
    /// End of the interval in which the group's queued writes began to wait.
    end: Option<Instant>,
}

impl Pacer {
    /// Creates the pacer of an inactive group.
    pub(crate) fn new(node: Arc<BatchInterval>) -> Self {
        Self { node, is_active: false, end: None }
    }

    /// Reports whether the group has small entries queued or in flight.
    pub(crate) fn set_active(&mut self, is_active: bool) {
        if std::mem::replace(&mut self.is_active, is_active) == is_active {
            return;
        }
        if !is_active {
            self.node.active_groups.fetch_sub(1, Ordering::Relaxed);
        } else if self.node.active_groups.fetch_add(1, Ordering::Relaxed) == GROUPS_UNPACED {
            self.node.busy.notify_one();
        }
    }

    /// Reports an entry that took so long that another could have been proposed meanwhile.
    pub(crate) fn report_slow_entry(&self) {
        if !self.node.has_slow_entries.swap(true, Ordering::Relaxed) {
            self.node.busy.notify_one();
        }
    }

    /// Returns whether entries are slow while the node lacks processor time.
    pub(crate) fn is_saturated(&self) -> bool {
        self.node.is_saturated.load(Ordering::Relaxed)
    }

    /// Returns when to propose the queued writes; `None` if the node has no interval. The time
    /// stays the same until [`Pacer::reset`], so a group that runs late waits for no second
    /// interval.
    pub(crate) fn propose_at(&mut self, now: Instant) -> Option<Instant> {
        if Mutant::IntervalNeverEnds.enabled() {
            self.reset();
        }
        self.end = self.end.or_else(|| self.node.schedule.lock().end_after(now));
        self.end
    }

    /// Reports that the queued writes have left the queue.
    pub(crate) fn reset(&mut self) {
        self.end = None;
    }
}

impl Drop for Pacer {
    fn drop(&mut self) {
        self.set_active(false);
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test's own runtime")]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns the interval after five seconds of a load that may depend on the interval.
    fn settle(
        from: Duration,
        active_groups: u32,
        delay: impl Fn(Duration) -> Duration,
    ) -> Duration {
        (0..50).fold(from, |it, _| adjust(it, Load { delay: delay(it), active_groups }))
    }

    #[test]
    fn interval_needs_both_delay_and_many_groups() {
        assert_eq!(settle(Duration::ZERO, 21, |_| 3 * MS), INTERVAL_MAX);
        assert_eq!(settle(Duration::ZERO, 8, |_| 3 * MS), 8 * MS);
        assert_eq!(settle(INTERVAL_MAX, 500, |_| MS / 2), Duration::ZERO);
        let few_groups = Load { delay: 4 * MS, active_groups: GROUPS_UNPACED };
        assert_eq!(adjust(INTERVAL_MAX, few_groups), Duration::ZERO);
    }

    #[test]
    fn interval_settles_where_it_relieves_the_cpus() {
        // The delay meets its target at an interval of 12 ms.
        let delay = |interval: Duration| (4 * MS).saturating_sub(interval / 4);
        for from in [Duration::ZERO, INTERVAL_MAX] {
            let settled = settle(from, 21, delay);
            assert!(settled.abs_diff(12 * MS) < MS / 100, "{settled:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn groups_propose_at_the_same_time() {
        let (node, start) = (BatchInterval::new(), Instant::now());
        let [mut first, mut second] = [0; 2].map(|_| Pacer::new(node.clone()));
        assert_eq!(first.propose_at(start), None);
        node.set_longest();
        assert_eq!(first.propose_at(start + 3 * MS), Some(start + 20 * MS));
        assert_eq!(second.propose_at(start + 19 * MS), Some(start + 20 * MS));
        first.reset();
        assert_eq!(first.propose_at(start + 65 * MS), Some(start + 80 * MS));
        assert_eq!(second.propose_at(start + 66 * MS), Some(start + 20 * MS), "it is overdue");
    }

    /// Lets two seconds pass in steps that occupy the thread.
    async fn occupy_thread() {
        for _ in 0..200 {
            tokio::time::advance(10 * MS).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn interval_follows_the_scheduling_delay() {
        let node = BatchInterval::new();
        let interval = || node.schedule.lock().interval;
        let scenario = async {
            let mut groups: Vec<_> = (0..21).map(|_| Pacer::new(node.clone())).collect();
            occupy_thread().await;
            assert_eq!(interval(), Duration::ZERO, "no group writes");
            groups.iter_mut().for_each(|group| group.set_active(true));
            tokio::time::sleep(2_000 * MS).await;
            assert_eq!(interval(), Duration::ZERO, "entries wait for disks or followers");
            occupy_thread().await;
            assert_eq!(interval(), INTERVAL_MAX);
            tokio::time::sleep(2_000 * MS).await;
            assert_eq!(interval(), Duration::ZERO, "the thread is idle again");
            occupy_thread().await;
            groups.truncate(1);
            occupy_thread().await;
            assert_eq!(interval(), Duration::ZERO, "one caller remains");
        };
        tokio::select! {
            biased;
            () = node.follow_load() => unreachable!("it never returns"),
            () = scenario => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn saturation_needs_slow_entries_and_a_scheduling_delay() {
        let node = BatchInterval::new();
        let group = Pacer::new(node.clone());
        let scenario = async {
            for _ in 0..200 {
                group.report_slow_entry();
                tokio::time::sleep(10 * MS).await;
            }
            assert!(!group.is_saturated(), "entries wait for disks or followers");
            for _ in 0..200 {
                group.report_slow_entry();
                tokio::time::advance(10 * MS).await;
            }
            assert!(group.is_saturated());
            occupy_thread().await;
            assert!(node.is_quiet(), "the writes have ended");
        };
        tokio::select! {
            biased;
            () = node.follow_load() => unreachable!("it never returns"),
            () = scenario => {}
        }
    }
}
