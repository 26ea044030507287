//! Builds records for tests: shards on the first three nodes, all nodes active, no operations.

use coracle_proto::{layout, peer, rings, v1};

use super::operations_record::Operations;
use crate::record_set::RecordSet;

/// Builds a voter with this replica id on a node.
pub fn voter(id: u64, node: u64) -> v1::Replica {
    v1::Replica { id, node, role: v1::ReplicaRole::Voter.into(), ..Default::default() }
}

/// Builds a shard on n1 to n3. The replica of s5 on n2 has id 52.
pub fn shard(id: u64) -> v1::Shard {
    let replicas = (1..=3).map(|node| voter(id * 10 + node, node)).collect();
    v1::Shard { id, epoch: 1, replicas, ..Default::default() }
}

fn node(id: u64) -> v1::Node {
    v1::Node { id, state: v1::NodeState::Active.into(), ..Default::default() }
}

/// Builds records whose next replica id is 1000.
pub fn records(shards: impl Iterator<Item = v1::Shard>, nodes: u64) -> RecordSet {
    RecordSet {
        map: v1::ShardMap {
            active_version: coracle_proto::formats::FLOOR,
            cluster_id: "c".to_owned(),
            epoch: 1,
            shards: shards.collect(),
            nodes: (1..=nodes).map(node).collect(),
            ..Default::default()
        },
        ids: peer::IdCounters { next_replica: 1_000, ..Default::default() },
        leaving: Vec::new(),
        operations: Operations::default(),
        version: 1,
    }
}

/// Builds a region's part of a layout.
pub fn share(region: &str, voters: u32) -> v1::RegionReplicas {
    v1::RegionReplicas { region: region.to_owned(), voters, read_replicas: 0 }
}

/// Builds valid records of two rings, and returns them with the id of `us`. `default` has s1 and s2
/// on n1 to n3 in `fra`, and `us` has s3 and s4 on n5 to n7 in `iad`. n4 and n8 are empty.
pub fn two_rings() -> (RecordSet, u64) {
    let (us, half) = (3, 1 << 63);
    let placed = |id: u64| {
        let (ring, first) = if id < us { (rings::DEFAULT, 1) } else { (us, 5) };
        let (start, end) = match id {
            0 => (0, 0),
            1 | 3 => (0, half),
            _ => (half, 0),
        };
        let replicas = (first..first + 3).map(|node| voter(id * 10 + node, node)).collect();
        v1::Shard { ring, start, end, replicas, ..shard(id) }
    };
    let mut records = records((0..5).map(placed), 8);
    records.ids.next_shard = 5;
    let map = &mut records.map;
    for node in &mut map.nodes {
        node.region = if node.id <= 4 { "fra" } else { "iad" }.to_owned();
        (node.zone, node.address) = (format!("z{}", node.id), format!("n{}:1", node.id));
    }
    layout::set(map, rings::DEFAULT, vec![share("fra", 3)]);
    let (name, regions) = ("us".to_owned(), vec![share("iad", 3)]);
    map.rings.push(v1::Ring { id: us, name, regions, ..Default::default() });
    (records, us)
}
