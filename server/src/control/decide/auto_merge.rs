//! Chooses adjacent shards for automatic merges once they have long been small and idle.
//!
//! This reverts automatic splits that are no longer needed. The shard count never falls below the
//! initial count plus operators' splits.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::v1;
use coracle_raft::group::MERGE_BYTES_MAX;
use tokio::time::Instant;

use super::merge_step::are_neighbours;
use super::reshape_records::{begin_merge, set_automatic};
use crate::control::observed::ObservedState;
use crate::control::operations_record::{Operations, has_ended};
use crate::control::records::RecordSet;

/// Interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Time for which two shards must be small and idle. Load varies over the day, and splitting again
/// costs more than a spare shard.
const QUIET_FOR: Duration = Duration::from_secs(3_600);
/// Initial backoff after a pair could not be merged.
const BACKOFF_MIN: Duration = Duration::from_secs(3_600);
/// Maximum backoff. It doubles with each failed or cancelled merge of the pair.
const BACKOFF_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Divisor of the split thresholds that limits a pair's combined size and load, so that the result
/// is not split again immediately.
const THRESHOLD_DIVISOR: u64 = 4;

/// Two adjacent shards.
type Pair = (u64, u64);

/// The controller's in-memory state for automatic merges.
#[derive(Debug, Default)]
pub(in crate::control) struct AutoMerge {
    checked_at: Option<Instant>,
    /// Time at which each pair became small and idle.
    quiet: BTreeMap<Pair, Instant>,
    /// Time of each pair's last refused merge.
    refused: BTreeMap<Pair, Instant>,
}

impl AutoMerge {
    /// Returns the next pair to merge.
    pub(in crate::control) fn next(
        &mut self,
        snapshot: &RecordSet,
        known: &ObservedState,
        (now, now_ms): (Instant, u64),
    ) -> Option<Pair> {
        if self.checked_at.is_some_and(|at| now.duration_since(at) < CHECK_INTERVAL) {
            return None;
        }
        self.checked_at = Some(now);
        let small = small(snapshot, known);
        self.quiet.retain(|pair, _| small.contains_key(pair));
        for pair in small.keys() {
            self.quiet.entry(*pair).or_insert(now);
        }
        self.refused
            .retain(|pair, at| small.contains_key(pair) && now.duration_since(*at) < BACKOFF_MIN);
        // One at a time, like splits.
        let idle = snapshot.operations.active().next().is_none();
        if snapshot.operations.manual || !idle || !known.is_stable(snapshot, now) {
            return None;
        }
        let is_due = |pair: &Pair| {
            let since = self.quiet.get(pair);
            since.is_some_and(|since| now.duration_since(*since) >= QUIET_FOR)
                && !self.refused.contains_key(pair)
                && may_begin(&snapshot.operations, *pair, now_ms).is_some()
        };
        let smallest = small.into_iter().filter(|(pair, _)| is_due(pair));
        smallest.min_by_key(|(_, bytes)| *bytes).map(|(pair, _)| pair)
    }

    /// Notes that a pair could not be merged.
    pub(in crate::control) fn refused(&mut self, pair: Pair, now: Instant) {
        self.refused.insert(pair, now);
    }
}

/// Returns the number of consecutive failed or cancelled automatic merges of a pair, or `None`
/// during the backoff. Uses the records, so the backoff survives a change of controller and
/// respects an operator's cancel.
pub(in crate::control) fn may_begin(
    operations: &Operations,
    pair: Pair,
    now_ms: u64,
) -> Option<u32> {
    let same = |known: &&v1::ClusterOperation| {
        let merge = known.merge.as_ref();
        merge.is_some_and(|merge| merge.automatic && (merge.left, merge.right) == pair)
    };
    let Some(last) = operations.list.iter().rev().find(same) else { return Some(0) };
    if !has_ended(last.state()) {
        return None;
    }
    if last.state() == v1::OperationState::Done {
        return Some(0);
    }
    let wait = BACKOFF_MIN.saturating_mul(1 << last.failures.min(16)).min(BACKOFF_MAX);
    let wait = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
    let is_over = now_ms >= last.ended_ms.saturating_add(wait);
    is_over.then(|| last.failures.saturating_add(1))
}

/// Records an automatic merge, or returns why it cannot start.
pub(in crate::control) fn begin(
    snapshot: &mut RecordSet,
    pair: Pair,
    now_ms: u64,
) -> Result<u64, String> {
    let failures = may_begin(&snapshot.operations, pair, now_ms);
    let failures = failures.ok_or("a merge of this pair recently failed or was cancelled")?;
    let id = begin_merge(snapshot, pair, 0, now_ms)?;
    set_automatic(snapshot, id, true);
    let begun = snapshot.operations.list.iter_mut().find(|known| known.id == id);
    begun.into_iter().for_each(|begun| begun.failures = failures);
    Ok(id)
}

/// Returns the small, idle pairs with their sizes. Empty unless there are more shards than
/// requested.
fn small(snapshot: &RecordSet, known: &ObservedState) -> BTreeMap<Pair, u64> {
    let ring: Vec<&v1::Shard> = snapshot.map.shards.iter().filter(|shard| shard.id != 0).collect();
    let asked_for = snapshot.operations.shards_asked;
    // The requested count is unknown in clusters that predate the field.
    if asked_for == 0 || ring.len() as u64 <= asked_for {
        return BTreeMap::new();
    }
    let most_bytes = (snapshot.operations.split_bytes() / THRESHOLD_DIVISOR).min(MERGE_BYTES_MAX);
    let most_load = snapshot.operations.split_load() / THRESHOLD_DIVISOR;
    // A merge copies one shard on every node.
    let has_space = |shard: &v1::Shard| {
        shard.replicas.iter().all(|replica| !known.full.contains(&replica.node))
    };
    let pairs = ring.windows(2).filter(|pair| {
        are_neighbours(pair[0], pair[1]) && has_space(pair[0]) && has_space(pair[1])
    });
    let together = pairs.filter_map(|pair| {
        let (left, right) = (pair[0].id, pair[1].id);
        // An unknown size does not count as small.
        let bytes = known.bytes.get(&left)?.saturating_add(*known.bytes.get(&right)?);
        let load = known.load(left).saturating_add(known.load(right));
        (bytes <= most_bytes && load <= most_load).then_some(((left, right), bytes))
    });
    together.collect()
}

#[cfg(test)]
mod tests;
