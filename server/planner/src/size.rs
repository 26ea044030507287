//! Derives the limits that follow the size of a cluster.

use coracle_proto::{rings, v1};

use crate::observed::ObservedState;
use crate::record_set::RecordSet;

/// Nodes up to which a cluster never saves processor time at the cost of a later reaction.
const SMALL_NODES_MAX: usize = 10;
/// Product of nodes and shards from which a plan takes long enough to delay requests.
const LARGE_FROM: usize = 10_000;
/// Nodes for each concurrent move. A move occupies two, so it leaves three quarters undisturbed.
const NODES_PER_MOVE: usize = 8;
/// Most concurrent moves by default. Each needs several of the controller's turns.
const MOVES_MAX: usize = 64;
/// Least default split size for each shard of the cluster. At the most shards that is 64 GiB, which
/// they reach with more than 128 TiB of data.
const SPLIT_BYTES_PER_SHARD: u64 = 16 << 20;
/// Most to which large disks raise the default split size. Fewer shards make batches and lists
/// cheaper, but each takes longer to move, and its store compacts more: eight times the size makes
/// sustained puts nearly half as dear again (`docs/sizing.md`).
const LARGE_SPLIT_BYTES: u64 = 64 << 30;
/// Shards of that size that the smallest disk must hold, so that the balancer can even them out.
const SHARDS_PER_DISK: u64 = 4;
/// One in this many nodes may be missing while the others are balanced. In a large cluster, some
/// node is nearly always down.
pub(crate) const MISSING_ONE_IN: usize = 50;

/// Returns whether work that visits every shard is too costly to repeat several times a second, or
/// to run on a thread that serves requests.
pub fn is_large(map: &v1::ShardMap) -> bool {
    let nodes = active_nodes(map);
    nodes > SMALL_NODES_MAX && nodes * map.shards.len() >= LARGE_FROM
}

/// Returns the limit on concurrent moves: the operator's, or else one that grows with the cluster.
pub fn moves_at_a_time(records: &RecordSet) -> u32 {
    let limit = records.operations.moves_at_a_time();
    match records.operations.moves_at_a_time {
        0 => limit.max((active_nodes(&records.map) / NODES_PER_MOVE).min(MOVES_MAX) as u32),
        _ => limit,
    }
}

/// Returns the size at which a ring's shards split: the operator's, or else one that grows with
/// their number and with the ring's disks.
pub fn split_bytes(records: &RecordSet, ring: u64, observed: &ObservedState) -> u64 {
    let limit = records.operations.split_bytes(ring);
    match records.operations.split_bytes {
        0 => limit
            .max(rings::shards(&records.map, ring).count() as u64 * SPLIT_BYTES_PER_SHARD)
            .max(bytes_for_disks(records, ring, observed).min(LARGE_SPLIT_BYTES)),
        _ => limit,
    }
}

/// Returns the largest shard that suits every disk of a ring; 0 if no disk is known.
fn bytes_for_disks(records: &RecordSet, ring: u64, observed: &ObservedState) -> u64 {
    let has_left =
        |it: &&v1::Node| matches!(it.state(), v1::NodeState::Gone | v1::NodeState::Decommissioned);
    let nodes = records.nodes_of(ring).filter(|node| !has_left(node));
    let disks = nodes.filter_map(|node| observed.disks.get(&node.id));
    disks.map(|disk| disk.capacity / SHARDS_PER_DISK).min().unwrap_or(0)
}

fn active_nodes(map: &v1::ShardMap) -> usize {
    map.nodes.iter().filter(|node| node.state() == v1::NodeState::Active).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::model::Disk;
    use crate::testing;

    #[test]
    fn moves_grow_with_the_nodes_unless_they_are_set() {
        let moves = |nodes, set| {
            let mut records = testing::records(std::iter::empty(), nodes);
            records.operations.moves_at_a_time = set;
            moves_at_a_time(&records)
        };
        assert_eq!([3, 39, 100, 900].map(|nodes| moves(nodes, 0)), [4, 4, 12, 64]);
        assert_eq!(moves(100, 2), 2);
    }

    #[test]
    fn the_split_size_grows_with_the_shards_unless_it_is_set() {
        let gib = |shards, set| {
            let mut records = testing::records((0..=shards).map(testing::shard), 3);
            (records.operations.has_default_shards, records.operations.split_bytes) = (true, set);
            split_bytes(&records, 0, &ObservedState::default()) >> 30
        };
        assert_eq!([3, 1_024, 2_048, 4_096].map(|shards| gib(shards, 0)), [16, 16, 32, 64]);
        assert_eq!(gib(4_096, 1 << 30), 1);
    }

    #[test]
    fn the_smallest_disk_raises_the_split_size_within_bounds() {
        let mut records = testing::records((0..=1).map(testing::shard), 3);
        records.operations.has_default_shards = true;
        records.map.nodes[2].state = v1::NodeState::Gone.into();
        let bytes = |disks_gib: [u64; 3]| {
            let disk = |gib: u64| Disk { capacity: gib << 30, used: 0, reserve: 0 };
            let disks = (1..).zip(disks_gib.map(disk)).collect();
            let observed = ObservedState { disks, ..ObservedState::default() };
            (bytes_for_disks(&records, 0, &observed) >> 30, split_bytes(&records, 0, &observed))
        };
        assert_eq!(bytes([4_000, 20, 8]), (5, 16 << 30));
        assert_eq!(bytes([4_000, 200, 8]), (50, 50 << 30));
        assert_eq!(bytes([4_000, 2_000, 8]), (500, 64 << 30));
    }

    #[test]
    fn ten_nodes_are_never_large() {
        let large =
            |shards, nodes| is_large(&testing::records((0..shards).map(testing::shard), nodes).map);
        assert_eq!([large(4_096, 10), large(16, 100), large(100, 100)], [false, false, true]);
    }
}
