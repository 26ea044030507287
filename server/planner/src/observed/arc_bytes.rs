//! Tracks the shards that have out-of-range keys, and derives two sizes from their reports: that
//! of the arc, which decides splits, and that of the files, which a move copies.
//!
//! Both halves of a split keep all of the parent's keys until their cleanup, and releases up to 0.4
//! report them all. A report may also predate the split. But in every release, a leader that is
//! asked for split points samples only its present arc. Later releases report only the arc.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::v1::{self, OperationState, SplitBy};
use tokio::time::Instant;

use super::ObservedState;
use crate::operations_record::{Operations, is_active};

/// Time for which a sample corrects the reports. Taking another costs the leader a flush.
const SAMPLE_VALID_FOR: Duration = Duration::from_secs(60);
/// Longest time for which moves wait for the cleanup of a split, which may never come.
const CLEANUP_AWAITED_MS: u64 = 30 * 60_000;
/// Inherited bytes above which that time grows in proportion. Each part of a split shard reads all
/// of them, and a move before the cleanup would copy them once for each part.
const CLEANUP_AWAITED_BYTES: u64 = 16 << 30;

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
        let mut split_at_ms = std::mem::take(&mut self.split_at_ms);
        split_at_ms.retain(|shard, at_ms| {
            let bytes = self.copy_size(*shard).unwrap_or(0);
            let scaled_ms = bytes / (CLEANUP_AWAITED_BYTES / CLEANUP_AWAITED_MS);
            now_ms.abs_diff(*at_ms) < scaled_ms.max(CLEANUP_AWAITED_MS)
        });
        self.split_at_ms = split_at_ms;
    }

    /// Returns whether a copy of a shard would include the keys of its recent split's other half.
    pub(crate) fn awaits_cleanup(&self, shard: u64) -> bool {
        self.split_at_ms.contains_key(&shard) && !self.cleaned.contains(&shard)
    }

    /// Notes the size of the files that the halves of each split inherit.
    pub(super) fn note_inherited(&mut self, operations: &Operations) {
        let mut seen = std::mem::take(&mut self.splitting_bytes);
        for operation in &operations.list {
            let Some(split) = &operation.split else { continue };
            let before = seen.remove(&operation.id);
            if is_active(operation) {
                // The report shrinks before the operation ends.
                let bytes = before.max(self.copy_size(split.shard));
                self.splitting_bytes.extend(bytes.map(|bytes| (operation.id, bytes)));
            } else if operation.state() == OperationState::Done
                && !self.inherited_bytes.contains_key(&split.child)
                && let Some(bytes) = before.or_else(|| self.size_of_halves(split))
            {
                self.inherited_bytes.extend([(split.shard, bytes), (split.child, bytes)]);
            }
        }
    }

    /// Estimates the size of a parent that this controller has not seen. With leaders of release
    /// 0.4, the estimate is too high.
    fn size_of_halves(&self, split: &v1::ShardSplit) -> Option<u64> {
        Some(self.copy_size(split.shard)?.saturating_add(self.copy_size(split.child)?))
    }

    /// Returns the bytes that a copy of a shard takes, with its out-of-range keys.
    pub(crate) fn copy_size(&self, shard: u64) -> Option<u64> {
        self.bytes.get(&shard).max(self.inherited_bytes.get(&shard)).copied()
    }

    /// Returns the bytes that a copy of each shard takes, with its out-of-range keys.
    pub fn copy_sizes(&self) -> BTreeMap<u64, u64> {
        let shards = self.bytes.keys().chain(self.inherited_bytes.keys());
        shards.filter_map(|shard| Some((*shard, self.copy_size(*shard)?))).collect()
    }

    /// Returns the bytes in a shard's arc; 0 if they are unknown.
    pub(crate) fn size(&self, shard: u64) -> u64 {
        let reported = self.bytes.get(&shard).copied().unwrap_or(0);
        // A cleanup may have dropped the excess since.
        let correct = |it: &Sampled| reported.saturating_sub(it.excess).max(it.inside);
        self.sampled.get(&shard).map_or(reported, correct).min(reported)
    }

    /// Notes the size that a shard's leader reports.
    pub(super) fn note_bytes(&mut self, shard: u64, reported: u64, now: Instant) {
        if self.sampled.get(&shard).is_some_and(|it| now.duration_since(it.at) >= SAMPLE_VALID_FOR)
        {
            self.sampled.remove(&shard);
        }
        self.bytes.insert(shard, reported);
    }

    /// Notes whether a shard's leader reports that it has no out-of-range keys.
    pub(super) fn note_cleaned(&mut self, shard: u64, is_clean: bool) {
        if is_clean {
            self.cleaned.insert(shard);
            // The entry stays, so that its split is not noted again.
            self.inherited_bytes.entry(shard).and_modify(|bytes| *bytes = 0);
        } else {
            self.cleaned.remove(&shard);
        }
    }

    /// Notes that a shard's leader has found `inside` bytes in its arc.
    pub(crate) fn note_sample(&mut self, shard: u64, inside: u64, now: Instant) {
        let excess = self.bytes.get(&shard).map_or(0, |it| it.saturating_sub(inside));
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
            assert_eq!(observed.bytes[&1], reported, "plans count the whole files");
            assert_eq!(observed.copy_sizes()[&1], reported);
            observed.size(1)
        };
        assert_eq!(size(100, now), 50);
        assert_eq!(size(130, now), 80, "the shard has grown");
        assert_eq!(size(55, now), 50, "it has been cleaned");
        assert_eq!(size(20, now), 20, "keys have been deleted");
        assert_eq!(size(100, now + SAMPLE_VALID_FOR), 100);
    }

    #[test]
    fn moves_wait_longer_for_the_cleanup_of_a_large_shard() {
        let mut observed = ObservedState::default();
        observed.bytes.extend([(1, 64 << 30), (2, 1 << 30)]);
        let awaited = [29, 31, 119, 121].map(|minutes| {
            observed.note_splits(&split(2, OperationState::Done), minutes * 60_000);
            [1, 2].map(|shard| observed.awaits_cleanup(shard))
        });
        assert_eq!(awaited, [[true, true], [true, false], [true, false], [false, false]]);
    }

    /// Returns a record with one split of s1 into s1 and `child`.
    fn split(child: u64, state: OperationState) -> Operations {
        let split = Some(v1::ShardSplit { shard: 1, child, ..Default::default() });
        let state = state.into();
        let list = vec![v1::ClusterOperation { id: child, split, state, ..Default::default() }];
        Operations { list, ..Operations::default() }
    }

    #[test]
    fn a_copy_of_a_half_takes_its_parents_size_until_its_cleanup() {
        // Leaders report either their arcs or their files.
        for (half, quarter) in [(50, 25), (100, 100)] {
            let mut observed = ObservedState { bytes: [(1, 100)].into(), ..Default::default() };
            for (child, reported) in [(2, half), (3, quarter)] {
                observed.note_inherited(&split(child, OperationState::Running));
                observed.bytes.extend([(1, reported), (child, reported)]);
                observed.note_inherited(&split(child, OperationState::Running));
                observed.note_inherited(&split(child, OperationState::Done));
            }
            assert_eq!(observed.copy_sizes(), [(1, 100), (2, 100), (3, 100)].into());
            observed.bytes.insert(3, 25);
            observed.note_cleaned(3, true);
            observed.note_inherited(&split(3, OperationState::Done));
            assert_eq!(observed.copy_sizes(), [(1, 100), (2, 100), (3, 25)].into());
        }
    }

    #[test]
    fn a_new_controller_adds_up_the_halves() {
        let mut observed = ObservedState::default();
        for (shard, bytes) in [(1, 70), (2, 30)] {
            observed.bytes.insert(shard, bytes);
            observed.note_inherited(&split(2, OperationState::Done));
        }
        assert_eq!(observed.copy_sizes(), [(1, 100), (2, 100)].into());
    }
}
