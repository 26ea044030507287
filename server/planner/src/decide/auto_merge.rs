//! Chooses adjacent shards for automatic merges once they have long been small and idle.
//!
//! This reverts automatic splits that are no longer needed. The shard count never falls below the
//! initial count plus operators' splits, nor below what the nodes need.
//!
//! Merging by size alone would undo the splits that an operator made for expected load.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_proto::limits::MERGE_BYTES_MAX;
use coracle_proto::{layout, rings, v1};
use tokio::time::Instant;

use super::merge_step::are_neighbours;
use super::reshape_records::{begin_merge, set_automatic};
use super::shard_count;
use crate::observed::ObservedState;
use crate::operations_record::{Operations, has_ended};
use crate::record_set::RecordSet;

/// Interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Time for which two shards must be small and idle. Load varies over the day, and splitting again
/// costs more than a spare shard.
const IDLE_FOR: Duration = Duration::from_secs(3_600);
/// Initial backoff after a pair could not be merged.
const BACKOFF_MIN: Duration = Duration::from_secs(3_600);
/// Maximum backoff. It doubles with each failed or cancelled merge of the pair.
const BACKOFF_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Divisor of the split thresholds that limits a pair's combined size and load, so that the result
/// is not split again immediately.
const THRESHOLD_DIVISOR: u64 = 4;

/// Two adjacent shards.
type Pair = (u64, u64);
/// What ranks pairs: their width if the number of shards is the default, then their bytes. So few
/// shards remain of that number that their arcs must be alike.
type Size = (u64, u64);

/// The controller's in-memory state for automatic merges.
#[derive(Debug, Default)]
pub struct AutoMerge {
    checked_at: Option<Instant>,
    /// Time at which each pair became small and idle.
    idle_since: BTreeMap<Pair, Instant>,
    /// Time of each pair's last refused merge.
    refused: BTreeMap<Pair, Instant>,
}

impl AutoMerge {
    /// Returns the next pair to merge.
    pub fn next(
        &mut self,
        records: &RecordSet,
        observed: &ObservedState,
        (now, now_ms): (Instant, u64),
    ) -> Option<Pair> {
        if self.checked_at.is_some_and(|at| now.duration_since(at) < CHECK_INTERVAL) {
            return None;
        }
        self.checked_at = Some(now);
        let near = rings::ids(&records.map).filter(|ring| is_near_controller(&records.map, *ring));
        let by_ring: Vec<(u64, BTreeMap<Pair, Size>)> =
            near.map(|ring| (ring, small_pairs(records, ring, observed, now))).collect();
        let small: BTreeSet<Pair> =
            by_ring.iter().flat_map(|(_, pairs)| pairs.keys()).copied().collect();
        self.idle_since.retain(|pair, _| small.contains(pair));
        for pair in &small {
            self.idle_since.entry(*pair).or_insert(now);
        }
        self.refused
            .retain(|pair, at| small.contains(pair) && now.duration_since(*at) < BACKOFF_MIN);
        if records.operations.balancing_off {
            return None;
        }
        let is_due = |pair: &Pair| {
            let since = self.idle_since.get(pair);
            since.is_some_and(|since| now.duration_since(*since) >= IDLE_FOR)
                && !self.refused.contains_key(pair)
                && check_backoff(&records.operations, *pair, now_ms).is_some()
        };
        // One at a time, and only in a ring at rest.
        let is_at_rest = |ring: u64| {
            records.active_in(ring).is_empty() && observed.is_stable(records, ring, now)
        };
        let ready =
            by_ring.into_iter().filter(|(ring, pairs)| !pairs.is_empty() && is_at_rest(*ring));
        let smallest = ready.flat_map(|(_, pairs)| pairs).filter(|(pair, _)| is_due(pair));
        smallest.min_by_key(|(_, size)| *size).map(|(pair, _)| pair)
    }

    /// Notes that a pair could not be merged.
    pub fn refused(&mut self, pair: Pair, now: Instant) {
        self.refused.insert(pair, now);
    }
}

/// Returns the number of consecutive failed or cancelled automatic merges of a pair, or `None`
/// during the backoff. Uses the records, so the backoff survives a change of controller and
/// respects an operator's cancel.
pub(crate) fn check_backoff(operations: &Operations, pair: Pair, now_ms: u64) -> Option<u32> {
    let same = |op: &&v1::ClusterOperation| {
        let merge = op.merge.as_ref();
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
pub fn begin(records: &mut RecordSet, pair: Pair, now_ms: u64) -> Result<u64, String> {
    let failures = check_backoff(&records.operations, pair, now_ms);
    let failures = failures.ok_or("a merge of this pair recently failed or was cancelled")?;
    let id = begin_merge(records, pair, 0, now_ms)?;
    set_automatic(records, id, true);
    let started = records.operations.list.iter_mut().find(|op| op.id == id);
    started.into_iter().for_each(|started| started.failures = failures);
    Ok(id)
}

/// Returns whether a ring votes only in regions in which the meta group does. Any other merges only
/// on request, because a cut link would leave its shard frozen.
fn is_near_controller(map: &v1::ShardMap, ring: u64) -> bool {
    let meta = map.shards.iter().find(|shard| shard.id == 0).filter(|_| rings::has_several(map));
    let Some(near) = meta.map(|meta| layout::voters_by_region(map, meta)) else { return true };
    layout::of(map, ring).iter().all(|it| it.voters == 0 || near.contains_key(it.region.as_str()))
}

/// Returns a ring's small, idle pairs with their sizes. Empty unless it has more shards than
/// requested and needed.
fn small_pairs(
    records: &RecordSet,
    ring: u64,
    observed: &ObservedState,
    now: Instant,
) -> BTreeMap<Pair, Size> {
    let shards: Vec<&v1::Shard> = rings::shards(&records.map, ring).collect();
    let requested = shard_count::floor(records, ring, observed, now);
    // The requested count is unknown in clusters that predate the field.
    if requested == 0 || shards.len() as u64 <= requested {
        return BTreeMap::new();
    }
    let bytes_max = (records.operations.split_bytes(ring) / THRESHOLD_DIVISOR).min(MERGE_BYTES_MAX);
    let load_max = records.operations.split_load() / THRESHOLD_DIVISOR;
    // A merge copies one shard on every node.
    let has_space = |shard: &v1::Shard| {
        shard.replicas.iter().all(|replica| !observed.full.contains(&replica.node))
    };
    // The imports of a restore or a standby are no load, but can be the reason for a split.
    let busy = observed.work.values().flat_map(|work| &work.replicas);
    let busy: BTreeSet<u64> = busy.map(|replica| replica.shard).collect();
    let may_merge = |shard: &v1::Shard| has_space(shard) && !busy.contains(&shard.id);
    let pairs = shards.windows(2).filter(|pair| {
        are_neighbours(pair[0], pair[1]) && may_merge(pair[0]) && may_merge(pair[1])
    });
    let combined = pairs.filter_map(|pair| {
        let (left, right) = (pair[0].id, pair[1].id);
        // An unknown size does not count as small.
        let bytes = observed.bytes.get(&left)?.saturating_add(*observed.bytes.get(&right)?);
        let load = observed.load(left).saturating_add(observed.load(right));
        // Rounded, because equal arcs differ in their last bits.
        let width: u64 = pair.iter().map(|shard| shard_count::last_offset(shard) >> 32).sum();
        let width = if records.operations.shards_asked(ring).is_default { width } else { 0 };
        (bytes <= bytes_max && load <= load_max).then_some(((left, right), (width, bytes)))
    });
    combined.collect()
}

#[cfg(test)]
mod tests;
