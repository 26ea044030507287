//! Builds records for tests: shards on the first three nodes, all nodes active, no operations.

use coracle_proto::{peer, v1};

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
