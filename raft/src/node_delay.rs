//! Measures how much a node's log, stores and processor delay a write, so that it can be compared
//! with its peers. `host::slow_watch` takes the samples and acts on the result.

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
/// Samples of which the median counts, so that a burst or a pause does not.
const SAMPLES: usize = 9;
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

    fn delay(&self) -> Duration {
        self.sync.max(self.apply).max(self.processor_delay())
    }
}

/// A node's recent delays.
#[derive(Default)]
pub(crate) struct NodeDelay {
    /// Oldest first.
    samples: VecDeque<Sample>,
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
    }

    /// Returns the delay if the node is slow.
    pub(crate) fn slow(&self) -> Option<Duration> {
        Some(self.median(Sample::delay)).filter(|delay| *delay >= SLOW)
    }

    /// Returns the delay to tell a slow peer. It includes the newest sample, because a common cause
    /// may have reached that peer first.
    pub(crate) fn reported(&self, now: Instant) -> Duration {
        let newest = self.samples.back().map_or(Duration::ZERO, |it| it.sync.max(it.apply));
        let relieved = self.relieved.filter(|(at, _)| now < *at + LOAD_MEMORY);
        let under_load = relieved.map_or(Duration::ZERO, |(_, delay)| delay);
        self.median(Sample::delay).max(newest).max(under_load)
    }

    /// Records that the node is slower than its peers. With `leads`, it now gives up leaderships.
    pub(crate) fn mark_slower(&mut self, now: Instant, leads: bool) {
        self.slower_at = Some(now);
        if leads {
            self.relieved = Some((now, self.median(Sample::processor_delay)));
        }
    }

    /// Returns whether the node was recently slower than its peers.
    pub(crate) fn declines_transfers(&self, now: Instant) -> bool {
        self.slower_at.is_some_and(|at| now < at + DECLINE_PERIOD)
    }

    /// Returns the median of a value. Missing samples count as zero.
    fn median(&self, value: impl Fn(&Sample) -> Duration) -> Duration {
        let mut values = [Duration::ZERO; SAMPLES];
        values.iter_mut().zip(&self.samples).for_each(|(slot, sample)| *slot = value(sample));
        values.sort_unstable();
        values[SAMPLES / 2]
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
        record_wakes(&mut delay, 5, 60);
        assert_eq!(delay.slow(), Some(Duration::from_millis(480)));
    }

    #[test]
    fn node_that_its_load_starved_does_not_look_fast_without_it() {
        let (mut delay, now) = (NodeDelay::default(), Instant::now());
        record_wakes(&mut delay, SAMPLES, 60);
        let starved = delay.slow().unwrap();
        delay.mark_slower(now, true);
        record_wakes(&mut delay, SAMPLES, 0);
        assert!(delay.declines_transfers(now) && !delay.declines_transfers(now + DECLINE_PERIOD));
        assert!(!is_faster(delay.reported(now + DECLINE_PERIOD), starved));
        assert!(is_faster(delay.reported(now + LOAD_MEMORY), starved));
    }
}
