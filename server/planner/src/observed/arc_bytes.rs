//! Tracks the shards that have out-of-range keys, and corrects their reported sizes.
//!
//! Both halves of a split keep all of the parent's keys until their cleanup, and releases up to 0.4
//! report them all. A report may also predate the split. But in every release, a leader that is
//! asked for split points samples only its present arc.

use std::time::Duration;

use coracle_proto::v1::{OperationState, SplitBy};
use tokio::time::Instant;

use super::ObservedState;
use crate::operations_record::Operations;

/// Time for which a sample corrects the reports. Taking another costs the leader a flush.
const SAMPLE_VALID_FOR: Duration = Duration::from_secs(60);
/// Longest time for which moves wait for the cleanup of a split, which may never come.
const CLEANUP_AWAITED_MS: u64 = 30 * 60_000;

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
    /// Notes the finished splits, of which the record keeps only a few. No report shows them: a
    /// shard that was never split is not reported as clean either. The halves of a hot shard are
    /// left out, so that their load is spread at once.
    pub(super) fn note_splits(&mut self, operations: &Operations, now_ms: u64) {
        for done in operations.list.iter().filter(|it| it.state() == OperationState::Done) {
            let split = done.split.iter().filter(|split| split.by() != SplitBy::Load);
            let halves = split.flat_map(|split| [split.shard, split.child]);
            self.split_at_ms.extend(halves.map(|shard| (shard, done.ended_ms)));
        }
        self.split_at_ms.retain(|_, at_ms| now_ms.abs_diff(*at_ms) < CLEANUP_AWAITED_MS);
    }

    /// Returns whether a copy of a shard would include the keys of its recent split's other half.
    pub(crate) fn awaits_cleanup(&self, shard: u64) -> bool {
        self.split_at_ms.contains_key(&shard) && !self.cleaned.contains(&shard)
    }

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
