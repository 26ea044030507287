//! Gives a fake cluster's map its further rings, and hides them from callers without the header.

use coracle_proto::layout::DEFAULT_RING;
use coracle_proto::limits::NODES_MAX;
use coracle_proto::ring::equal_arcs;
use coracle_proto::{cluster, rings, v1};
use tonic::metadata::MetadataMap;

use super::shape::Shape;
use crate::topology::NodeId;

/// The region of `default` in a cluster with several rings.
const HOME: &str = "home";

/// Moves the nodes of the shape's rings out of `default`, and gives them shards of their own.
pub(super) fn add_rings(map: &mut v1::ShardMap, shape: &Shape) {
    if shape.rings.is_empty() {
        return;
    }
    let region_of = |node: u64| {
        let ring = shape.rings.iter().find(|(_, nodes)| nodes.contains(&NodeId(node)));
        ring.map_or(HOME, |(name, _)| name.as_str())
    };
    map.nodes.iter_mut().for_each(|node| node.region = region_of(node.id).to_owned());
    for shard in &mut map.shards {
        shard.replicas.retain(|replica| region_of(replica.node) == HOME);
        if region_of(shard.leader_node) != HOME {
            shard.leader_node = shard.replicas.first().expect("default keeps a node").node;
        }
    }
    let voters = map.shards[0].replicas.iter().filter(|it| it.role() == v1::ReplicaRole::Voter);
    map.replicas = voters.count() as u32;
    map.rings.push(ring(rings::DEFAULT, DEFAULT_RING, HOME, map.replicas));
    for (name, nodes) in &shape.rings {
        let first = map.shards.len() as u64;
        map.rings.push(ring(first, name, name, nodes.len() as u32));
        for (id, arc) in (first..).zip(equal_arcs(shape.shards)) {
            let replica = |node: &NodeId| v1::Replica {
                id: id * NODES_MAX as u64 + node.0,
                node: node.0,
                role: v1::ReplicaRole::Voter.into(),
                ..Default::default()
            };
            map.shards.push(v1::Shard {
                id,
                ring: first,
                start: arc.start().0,
                end: arc.end(),
                epoch: 1,
                replicas: nodes.iter().map(replica).collect(),
                leader_node: nodes[id as usize % nodes.len()].0,
                leader_term: 1,
                ..Default::default()
            });
        }
    }
}

/// Returns the function that prepares a map for a caller with these headers.
pub(super) fn view_for(headers: &MetadataMap) -> impl Fn(v1::ShardMap) -> v1::ShardMap + use<> {
    let knows_rings = headers.contains_key(cluster::RINGS);
    move |mut map| {
        if !knows_rings {
            rings::keep_default(&mut map);
        }
        map
    }
}

fn ring(id: u64, name: &str, region: &str, voters: u32) -> v1::Ring {
    let regions = vec![v1::RegionReplicas { region: region.to_owned(), voters, read_replicas: 0 }];
    v1::Ring { id, name: name.to_owned(), regions, ..Default::default() }
}
