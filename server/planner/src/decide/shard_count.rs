//! Decides how many shards the nodes need, so that each of them leads some.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::limits::SHARDS_MAX;
use coracle_proto::{formats, layout, v1};
use tokio::time::Instant;
use v1::{NodeState, OperationState};

use crate::observed::ObservedState;
use crate::record_set::RecordSet;

/// Shards for each node. One more leader than the others then means a quarter more work.
const PER_NODE: u64 = 4;
/// Shards per node with which the requested count is left alone.
const PER_NODE_ENOUGH: u64 = 3;
/// The default count. Whoever asks for fewer means it.
const REQUESTED_MIN: u64 = 16;
/// Time for which the nodes must be the same, so that a passing one causes no splits.
const SPLIT_AFTER: Duration = Duration::from_secs(120);
/// Splits that start together: half of all that may run, so that an operator can start some too.
const TOGETHER_MAX: u64 = 8;

/// Returns the fewest shards that automatic merges leave; 0 if the requested count is unknown. An
/// operator's splits raise that count, which must not undo the splits for the nodes.
pub(super) fn floor(records: &RecordSet, observed: &ObservedState, now: Instant) -> u64 {
    let needed = needed(counted_nodes(records, observed, now), REQUESTED_MIN);
    needed.max(records.operations.shards_requested)
}

/// Returns the number of shards to which the cluster splits for its nodes; 0 if it does not.
fn goal(records: &RecordSet, observed: &ObservedState, now: Instant) -> u64 {
    needed(counted_nodes(records, observed, now), records.operations.shards_requested)
}

/// Returns the shards that these nodes need; 0 if `shards` are enough.
fn needed(nodes: u64, shards: u64) -> u64 {
    if nodes * PER_NODE_ENOUGH > shards { (nodes * PER_NODE).min(SHARDS_MAX as u64) } else { 0 }
}

/// Returns the number of nodes that the shards follow; 0 if they follow none.
fn counted_nodes(records: &RecordSet, observed: &ObservedState, now: Instant) -> u64 {
    let (map, requested) = (&records.map, records.operations.shards_requested);
    if requested < REQUESTED_MIN || map.active_version < formats::FULLER_RECORDS {
        return 0;
    }
    let (layout, abroad) = (layout::of(map), layout::nodes_abroad(map));
    // Under a layout, each region shares out its own replicas.
    let mut regions: BTreeMap<&str, u64> = BTreeMap::new();
    for node in &map.nodes {
        let votes = layout.iter().any(|it| it.region == node.region && it.voters > 0);
        let counts = matches!(node.state(), NodeState::Active | NodeState::Draining)
            && !observed.is_node_lost(node, &records.operations, now)
            && !abroad.contains(&node.id)
            && (votes || layout.is_empty());
        *regions.entry(if votes { node.region.as_str() } else { "" }).or_default() +=
            u64::from(counts);
    }
    regions.into_values().max().unwrap_or(0)
}

/// Raises the requested count after an operator's split, unless it is unknown.
pub(super) fn note_split(records: &mut RecordSet) {
    let requested = &mut records.operations.shards_requested;
    *requested += u64::from(*requested > 0);
}

/// Lowers the requested count after an operator's merge, but only to the shards that remain.
pub(super) fn note_merge(records: &mut RecordSet) {
    records.operations.shards_requested = records.operations.shards_requested.min(present(records));
}

/// Returns the number of data shards.
fn present(records: &RecordSet) -> u64 {
    records.map.shards.iter().filter(|shard| shard.id != 0).count() as u64
}

/// Returns the widest of `candidates`, as far as the nodes need further shards.
pub(super) fn to_split<'a>(
    records: &RecordSet,
    observed: &ObservedState,
    candidates: &[&'a v1::Shard],
    now: Instant,
) -> Vec<&'a v1::Shard> {
    let mut widest = candidates.to_vec();
    widest.sort_by_key(|shard| Reverse((last_offset(shard), shard.start)));
    // Narrower shards wait for the halves of the widest one.
    let half = widest.first().map_or(0, |shard| last_offset(shard) / 2);
    widest.retain(|shard| last_offset(shard) >= half);
    widest.truncate(splits_due(records, observed, now).min(TOGETHER_MAX) as usize);
    widest
}

/// Returns whether balancing should wait for splits, after which it would have to run again. It
/// does not wait for splits that cannot start or have failed.
pub(super) fn delays_balance(records: &RecordSet, observed: &ObservedState, now: Instant) -> bool {
    let last = records.operations.list.iter().rev().find(|it| it.split.is_some());
    splits_due(records, observed, now) > 0
        && observed.is_stable(records, now)
        && observed.full.is_empty()
        && observed.split_refusals.is_empty()
        && last.is_none_or(|it| it.state() == OperationState::Done)
}

/// Returns the number of shards that the nodes lack, once they are here to stay.
fn splits_due(records: &RecordSet, observed: &ObservedState, now: Instant) -> u64 {
    let sizes = &observed.scale.watches;
    let has_size =
        !sizes.is_empty() && sizes.values().all(|it| it.status.serving == it.status.target);
    let is_settled =
        |(_, since): &(_, Instant)| has_size || now.duration_since(*since) >= SPLIT_AFTER;
    match observed.nodes.as_ref().is_some_and(is_settled) {
        true => goal(records, observed, now).saturating_sub(present(records)),
        false => 0,
    }
}

/// Returns the middle of a shard's arc. Keys are hashed, so it halves even future data.
pub fn middle(shard: &v1::Shard) -> u64 {
    shard.start + last_offset(shard).div_ceil(2)
}

fn last_offset(shard: &v1::Shard) -> u64 {
    shard.end.wrapping_sub(1).wrapping_sub(shard.start)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::balancer;
    use crate::testing;

    fn cluster(requested: u64, nodes: u64) -> RecordSet {
        let mut records = testing::records((0..=requested).map(testing::shard), nodes);
        records.map.active_version = formats::FULLER_RECORDS;
        records.operations.shards_requested = requested;
        records
    }

    #[test]
    fn only_a_default_or_larger_count_follows_the_nodes() {
        let (observed, now) = (ObservedState::default(), Instant::now());
        let of = |it: &RecordSet| goal(it, &observed, now).max(it.operations.shards_requested);
        for (requested, nodes, shards) in
            [(16, 5, 16), (16, 6, 24), (16, 20, 80), (15, 20, 15), (64, 21, 64), (0, 9, 0)]
        {
            assert_eq!(of(&cluster(requested, nodes)), shards, "{requested} on {nodes} nodes");
        }
        for (requested, nodes, shards) in [(18, 6, 24), (18, 5, 18), (64, 9, 64), (15, 9, 15)] {
            let kept = floor(&cluster(requested, nodes), &observed, now);
            assert_eq!(kept, shards, "{requested} on {nodes} nodes");
        }
        let mut records = cluster(16, 9);
        records.map.nodes[8].state = NodeState::Decommissioned.into();
        assert_eq!(of(&records), 32);
        records.map.active_version = 3;
        assert_eq!(of(&records), 16);
        let mut records = cluster(16, 9);
        records.map.nodes.iter_mut().for_each(|it| it.region = (it.id % 3).to_string());
        let share =
            |at: u32| v1::RegionReplicas { region: at.to_string(), voters: 1, read_replicas: 0 };
        layout::set(&mut records.map, (0..3).map(share).collect());
        assert_eq!(of(&records), 16, "three nodes in each region");
    }

    #[test]
    fn the_widest_shards_are_halved_together_once_the_nodes_have_settled() {
        let (mut records, start) = (cluster(22, 6), Instant::now());
        records.operations.shards_requested = 16;
        let mut observed = ObservedState { nodes: Some((Vec::new(), start)), ..Default::default() };
        let shard = |start: u64, end: u64| v1::Shard { start, end, ..Default::default() };
        let (narrow, wide) = (shard(0, 1 << 60), shard(1 << 63, 0));
        let (second, third) = (shard(1 << 60, 7 << 60), shard(1 << 60, 6 << 60));
        let points = |observed: &ObservedState, candidates: &[&v1::Shard], now| -> Vec<u64> {
            to_split(&records, observed, candidates, now).into_iter().map(middle).collect()
        };
        let (all, later) = ([&third, &wide, &narrow, &second], start + SPLIT_AFTER);
        assert!(points(&observed, &all, start).is_empty());
        assert_eq!(points(&observed, &all, later), [3 << 62, 1 << 62]);
        assert_eq!(points(&observed, &[&narrow, &wide], later), [3 << 62]);
        let size = observed.scale.watches.entry(String::new()).or_default();
        (size.status.target, size.status.serving) = (6, 6);
        assert_eq!(points(&observed, &all, start).len(), 2, "a size that is set has been reached");
    }

    #[test]
    fn the_balancer_waits_for_due_splits_unless_they_fail() {
        let (records, start) = (cluster(16, 6), Instant::now());
        let observed = ObservedState {
            nodes: Some((Vec::new(), start)),
            bytes: (0..=16).map(|shard| (shard, 1 << 20)).collect(),
            reported_at: (1..=6).map(|node| (node, start)).collect(),
            ..Default::default()
        };
        let balances = |change: fn(&mut RecordSet, &mut ObservedState)| {
            let (mut records, mut observed) = (records.clone(), observed.clone());
            change(&mut records, &mut observed);
            balancer::schedule(&mut records, &observed, start + SPLIT_AFTER, 1_000_000)
        };
        assert!(!balances(|_, _| ()));
        assert!(balances(|records, _| records.operations.shards_requested = 15));
        assert!(balances(|_, observed| _ = observed.split_refusals.insert(1, "why".to_owned())));
        assert!(balances(|records, _| {
            let (split, state) = (Some(v1::ShardSplit::default()), OperationState::Failed.into());
            records.operations.list.push(v1::ClusterOperation {
                split,
                state,
                ..Default::default()
            });
        }));
    }
}
