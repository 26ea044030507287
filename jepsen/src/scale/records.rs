//! Builds the records of a large cluster, and edits them as moves, splits, merges and joins do.

use coracle_proto::v1;
use coracle_server_planner::record_set::RecordSet;
use coracle_server_planner::testing;
use coracle_storage_env::fs::faulty::SeededRng;

/// Returns records in which the nodes take the voters in turn. The meta group is first.
pub(super) fn balanced(nodes: u64, shards: u64) -> RecordSet {
    // The last arc ends at 2⁶⁴, which is written as 0.
    let boundary = |at: u64| ((u128::from(at) << 64) / u128::from(shards)) as u64;
    let shard = |id: u64| {
        let voter = |at: u64| testing::voter(at + 1, at % nodes + 1);
        let replicas = (3 * id..3 * id + 3).map(voter).collect();
        let (start, end) = (boundary(id.saturating_sub(1)), boundary(id));
        v1::Shard { id, start, end, epoch: 1, replicas, ..Default::default() }
    };
    let mut records = testing::records((0..=shards).map(shard), 0);
    records.map.cluster_id = "0123456789abcdef0123456789abcdef".to_owned();
    (records.map.hash_seed, records.map.replicas) = (u64::MAX, 3);
    records.map.nodes = (1..=nodes).map(node).collect();
    let ids = &mut records.ids;
    (ids.next_node, ids.next_shard, ids.next_replica) = (nodes + 1, shards + 1, 3 * shards + 4);
    records
}

fn node(id: u64) -> v1::Node {
    v1::Node {
        id,
        address: format!("n{id}.coracle.example:7400"),
        peer_address: format!("n{id}.coracle.example:7500"),
        state: v1::NodeState::Active.into(),
        ..Default::default()
    }
}

/// Replaces a voter by one on another node.
pub(super) fn move_voter(records: &mut RecordSet, nodes: u64, rng: &mut SeededRng) {
    let at = rng.below(records.map.shards.len() as u64) as usize;
    let (shard, mut to) = (&mut records.map.shards[at], rng.below(nodes) + 1);
    while shard.replicas.iter().any(|replica| replica.node == to) {
        to = to % nodes + 1;
    }
    shard.replicas.remove(0);
    shard.replicas.push(testing::voter(records.ids.next_replica, to));
    shard.epoch += 1;
    records.ids.next_replica += 1;
}

/// Splits a shard in the middle.
pub(super) fn split(records: &mut RecordSet, rng: &mut SeededRng) {
    let at = 1 + rng.below(records.map.shards.len() as u64 - 1) as usize;
    let parent = &mut records.map.shards[at];
    let middle = parent.start + parent.end.wrapping_sub(parent.start) / 2;
    parent.epoch += 1;
    let mut child = v1::Shard { id: records.ids.next_shard, start: middle, ..parent.clone() };
    parent.end = middle;
    for replica in &mut child.replicas {
        replica.id = records.ids.next_replica;
        records.ids.next_replica += 1;
    }
    records.ids.next_shard += 1;
    records.map.shards.insert(at + 1, child);
}

/// Lets a shard absorb its right neighbour.
pub(super) fn merge(records: &mut RecordSet, rng: &mut SeededRng) {
    let at = 1 + rng.below(records.map.shards.len() as u64 - 2) as usize;
    let right = records.map.shards.remove(at + 1);
    let left = &mut records.map.shards[at];
    (left.end, left.epoch) = (right.end, left.epoch.max(right.epoch) + 1);
}

/// Adds an empty node to the first `nodes`, or removes it again.
pub(super) fn add_or_remove_node(records: &mut RecordSet, nodes: u64) {
    if records.map.nodes.len() as u64 > nodes {
        records.map.nodes.pop();
    } else {
        records.map.nodes.push(node(records.ids.next_node));
        records.ids.next_node += 1;
    }
}
