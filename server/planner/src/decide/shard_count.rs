//! Decides how many shards the nodes need, so that each of them leads some.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::limits::SHARDS_MAX;
use coracle_proto::{formats, layout, v1};
use tokio::time::Instant;
use v1::NodeState;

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

/// Returns the fewest shards that the cluster should have; 0 if the requested count is unknown.
pub(super) fn floor(records: &RecordSet, observed: &ObservedState, now: Instant) -> u64 {
    let (map, requested) = (&records.map, records.operations.shards_requested);
    if requested < REQUESTED_MIN || map.active_version < formats::FULLER_RECORDS {
        return requested;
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
    let nodes = regions.into_values().max().unwrap_or(0);
    match nodes * PER_NODE_ENOUGH > requested {
        true => (nodes * PER_NODE).min(SHARDS_MAX as u64),
        false => requested,
    }
}

/// Returns the widest of `candidates`, if the nodes need another shard.
pub(super) fn to_split<'a>(
    records: &RecordSet,
    observed: &ObservedState,
    candidates: &[&'a v1::Shard],
    now: Instant,
) -> Option<&'a v1::Shard> {
    let (_, since) = observed.nodes.as_ref()?;
    let shards = records.map.shards.iter().filter(|shard| shard.id != 0).count() as u64;
    let floor = floor(records, observed, now);
    let is_due = floor > shards.max(records.operations.shards_requested)
        && now.duration_since(*since) >= SPLIT_AFTER;
    candidates.iter().copied().filter(|_| is_due).max_by_key(|shard| last_offset(shard))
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
    use crate::testing;

    fn cluster(requested: u64, nodes: u64) -> RecordSet {
        let mut records = testing::records((0..=requested).map(testing::shard), nodes);
        records.map.active_version = formats::FULLER_RECORDS;
        records.operations.shards_requested = requested;
        records
    }

    #[test]
    fn only_a_default_or_larger_count_follows_the_nodes() {
        let of = |records: &RecordSet| floor(records, &ObservedState::default(), Instant::now());
        for (requested, nodes, shards) in
            [(16, 5, 16), (16, 6, 24), (16, 20, 80), (15, 20, 15), (64, 21, 64), (0, 9, 0)]
        {
            assert_eq!(of(&cluster(requested, nodes)), shards, "{requested} on {nodes} nodes");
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
    fn the_widest_shard_is_halved_once_the_nodes_have_settled() {
        let (records, start) = (cluster(16, 6), Instant::now());
        let observed = ObservedState { nodes: Some((Vec::new(), start)), ..Default::default() };
        let narrow = v1::Shard { id: 1, start: 0, end: 1 << 62, ..Default::default() };
        let wide = v1::Shard { id: 2, start: 1 << 63, end: 0, ..Default::default() };
        let at = |now| to_split(&records, &observed, &[&wide, &narrow], now).map(middle);
        assert_eq!((at(start), at(start + SPLIT_AFTER)), (None, Some(3 << 62)));
    }
}
