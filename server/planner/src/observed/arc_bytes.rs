//! Corrects the reported sizes of shards for out-of-range keys.
//!
//! Both halves of a split keep all of the parent's keys until their cleanup, and releases up to 0.4
//! report them all. A report may also predate the split. But in every release, a leader that is
//! asked for split points samples only its present arc.

use std::time::Duration;

use tokio::time::Instant;

use super::ObservedState;

/// Time for which a sample corrects the reports. Taking another costs the leader a flush.
const SAMPLE_VALID_FOR: Duration = Duration::from_secs(60);

/// The result of sampling a shard's keys.
#[derive(Debug, Clone, Copy)]
pub struct Sampled {
    /// Bytes inside the arc.
    inside: u64,
    /// Bytes that the leader reported beyond those.
    excess: u64,
    at: Instant,
}

impl ObservedState {
    /// Notes the size that a shard's leader reports.
    pub(super) fn note_bytes(&mut self, shard: u64, reported: u64, now: Instant) {
        let sampled = self.sampled.get(&shard);
        let bytes = match sampled.filter(|it| now.duration_since(it.at) < SAMPLE_VALID_FOR) {
            // A cleanup may have dropped the excess since.
            Some(it) => reported.saturating_sub(it.excess).max(it.inside).min(reported),
            None => {
                self.sampled.remove(&shard);
                reported
            }
        };
        self.bytes.insert(shard, bytes);
    }

    /// Notes that a shard's leader has found `inside` bytes in its arc.
    pub(crate) fn note_sample(&mut self, shard: u64, inside: u64, now: Instant) {
        let known = self.bytes.insert(shard, inside).unwrap_or(0);
        let before = self.sampled.get(&shard).map_or(0, |it| it.excess);
        let excess = known.saturating_add(before).saturating_sub(inside);
        self.sampled.insert(shard, Sampled { inside, excess, at: now });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_corrects_reports_for_a_while() {
        let (mut observed, now) = (ObservedState::default(), Instant::now());
        observed.note_bytes(1, 100, now);
        observed.note_sample(1, 50, now);
        let mut size = |reported, at| {
            observed.note_bytes(1, reported, at);
            observed.bytes[&1]
        };
        assert_eq!(size(100, now), 50);
        assert_eq!(size(130, now), 80, "the shard has grown");
        assert_eq!(size(55, now), 50, "it has been cleaned");
        assert_eq!(size(20, now), 20, "keys have been deleted");
        assert_eq!(size(100, now + SAMPLE_VALID_FOR), 100);
    }
}
