//! Measures how much a node's log, stores and processor delay a write, so that it can be compared
//! with its peers. `host::slow_watch` takes the samples and acts on the result.
//!
//! Load makes timers late on every node, and by chance much later on one. So a node counts its own
//! processor only once it is starved, and compares its usual delay with its peers' worse ones.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// Delay from which a node compares itself with its peers.
const SLOW: Duration = Duration::from_millis(200);
/// Factor by which a peer must be faster. Nodes that are about equally slow stay far below it.
const FASTER_FACTOR: u32 = 4;
/// Times that a write waits for its leader's processor: to be read, proposed, logged, sent,
/// committed, applied and answered.
const WAKES_PER_WRITE: u32 = 8;
/// Lateness of timers from which a node is starved at once: they are overdue half of the time.
const STARVED_WAKE: Duration = Duration::from_millis(100);
/// Lateness from which it is starved after [`LATE_SAMPLES`], as under a low CPU limit. The
/// schedulers of busy machines stay below it.
const LATE_WAKE: Duration = Duration::from_millis(50);
/// Consecutive samples with such a median, about 20 s. A burst of load is shorter.
const LATE_SAMPLES: u32 = 64;
/// Samples of which the median counts, so that a burst or a pause does not.
const SAMPLES: usize = 9;
/// Positions among the sorted samples.
const MEDIAN: usize = SAMPLES / 2;
const UPPER_QUARTILE: usize = SAMPLES * 3 / 4;
/// Time for which a node declines transfers after it was last found slower than its peers.
const DECLINE_PERIOD: Duration = Duration::from_secs(15);
/// Time for which a node reports the processor delay at which it gave up leaderships. Their load
/// may be the cause, and would otherwise pass from node to node.
const LOAD_MEMORY: Duration = Duration::from_secs(60);

/// The delays seen at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Sample {
    /// Duration of the log's last sync.
    pub(crate) sync: Duration,
    /// Longest time for which a replica has applied none of its committed entries.
    pub(crate) apply: Duration,
    /// Lateness of a timer.
    pub(crate) wake: Duration,
}

impl Sample {
    fn processor_delay(&self) -> Duration {
        self.wake * WAKES_PER_WRITE
    }

    fn disk_delay(&self) -> Duration {
        self.sync.max(self.apply)
    }

    fn delay(&self) -> Duration {
        self.disk_delay().max(self.processor_delay())
    }
}

/// A node's recent delays.
#[derive(Default)]
pub(crate) struct NodeDelay {
    /// Oldest first.
    samples: VecDeque<Sample>,
    /// Consecutive samples after which the median timer was [`LATE_WAKE`] late.
    late_samples: u32,
    /// When the node was last found slower than its peers.
    slower_at: Option<Instant>,
    /// When it last gave up leaderships, and its processor delay then.
    relieved: Option<(Instant, Duration)>,
}

impl NodeDelay {
    pub(crate) fn record(&mut self, sample: Sample) {
        if self.samples.len() == SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
        let is_late = self.sorted(|it| it.wake)[MEDIAN] >= LATE_WAKE;
        self.late_samples = if is_late { self.late_samples.saturating_add(1) } else { 0 };
    }

    /// Returns whether most timers are so late that the node is starved if they stay so.
    pub(crate) fn has_late_timers(&self) -> bool {
        self.late_samples > 0
    }

    /// Returns the delay if the node is slow.
    pub(crate) fn slow(&self) -> Option<Duration> {
        let is_starved =
            self.sorted(|it| it.wake)[MEDIAN] >= STARVED_WAKE || self.late_samples >= LATE_SAMPLES;
        let counted = if is_starved { Sample::delay } else { Sample::disk_delay };
        Some(self.sorted(counted)[MEDIAN]).filter(|delay| *delay >= SLOW)
    }

    /// Returns the delay to tell a slow peer. It includes the newest sample, because a common cause
    /// may have reached that peer first.
    pub(crate) fn reported(&self, now: Instant) -> Duration {
        let newest = self.samples.back().map_or(Duration::ZERO, Sample::disk_delay);
        let relieved = self.relieved.filter(|(at, _)| now < *at + LOAD_MEMORY);
        let under_load = relieved.map_or(Duration::ZERO, |(_, delay)| delay);
        self.sorted(Sample::delay)[UPPER_QUARTILE].max(newest).max(under_load)
    }

    /// Records that the node is slower than its peers. With `leads`, it now gives up leaderships.
    pub(crate) fn mark_slower(&mut self, now: Instant, leads: bool) {
        self.slower_at = Some(now);
        if leads {
            self.relieved = Some((now, self.sorted(Sample::processor_delay)[MEDIAN]));
        }
    }

    /// Returns whether the node was recently slower than its peers.
    pub(crate) fn declines_transfers(&self, now: Instant) -> bool {
        self.slower_at.is_some_and(|at| now < at + DECLINE_PERIOD)
    }

    /// Returns a value of each sample, in ascending order. Missing samples count as zero.
    fn sorted(&self, value: impl Fn(&Sample) -> Duration) -> [Duration; SAMPLES] {
        let mut values = [Duration::ZERO; SAMPLES];
        values.iter_mut().zip(&self.samples).for_each(|(slot, sample)| *slot = value(sample));
        values.sort_unstable();
        values
    }
}

/// Returns whether a peer would serve much faster than a node with the delay `own`.
pub(crate) fn is_faster(peer: Duration, own: Duration) -> bool {
    peer <= own / FASTER_FACTOR
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record_wakes(delay: &mut NodeDelay, count: usize, ms: u64) {
        let sample = Sample { wake: Duration::from_millis(ms), ..Sample::default() };
        (0..count).for_each(|_| delay.record(sample));
    }

    #[test]
    fn late_timers_make_a_node_slow_but_a_pause_does_not() {
        let mut delay = NodeDelay::default();
        record_wakes(&mut delay, 1, 60_000);
        assert_eq!(delay.slow(), None);
        record_wakes(&mut delay, SAMPLES, 2);
        assert_eq!(delay.slow(), None);
        record_wakes(&mut delay, 5, 100);
        assert_eq!(delay.slow(), Some(Duration::from_millis(800)));
    }

    #[test]
    fn timers_that_load_makes_late_count_only_if_they_stay_late() {
        let mut delay = NodeDelay::default();
        record_wakes(&mut delay, 1_000, 40);
        assert_eq!(delay.slow(), None);
        for _ in 0..3 {
            record_wakes(&mut delay, 50, 90);
            assert_eq!(delay.slow(), None);
            record_wakes(&mut delay, SAMPLES, 5);
        }
        record_wakes(&mut delay, 70, 60);
        assert_eq!(delay.slow(), Some(Duration::from_millis(480)));
    }

    #[test]
    fn peer_under_the_same_load_is_not_faster() {
        let (mut peer, now) = (NodeDelay::default(), Instant::now());
        let starved = STARVED_WAKE * WAKES_PER_WRITE;
        record_wakes(&mut peer, 2, 40);
        record_wakes(&mut peer, 6, 3);
        assert!(is_faster(peer.reported(now), starved), "two late timers are no load");
        record_wakes(&mut peer, 1, 40);
        assert!(!is_faster(peer.reported(now), starved));
    }

    #[test]
    fn node_that_its_load_starved_does_not_look_fast_without_it() {
        let (mut delay, now) = (NodeDelay::default(), Instant::now());
        record_wakes(&mut delay, SAMPLES, 100);
        let starved = delay.slow().unwrap();
        delay.mark_slower(now, true);
        record_wakes(&mut delay, SAMPLES, 0);
        assert!(delay.declines_transfers(now) && !delay.declines_transfers(now + DECLINE_PERIOD));
        assert!(!is_faster(delay.reported(now + DECLINE_PERIOD), starved));
        assert!(is_faster(delay.reported(now + LOAD_MEMORY), starved));
    }
}
