//! Finds the rings on which a node's readiness depends. A ring that is far away may be out of reach
//! for hours, while the node serves its own.

use coracle_proto::shard_map::{NodeId, Ring, ShardMap};

/// Returns the rings in which a node votes, or else those with voters in its region. A node that
/// has neither depends on all.
pub(super) fn own_rings(map: &ShardMap, node: NodeId) -> Vec<Ring<'_>> {
    let all: Vec<Ring<'_>> = map.rings().collect();
    if !map.has_rings() {
        return all;
    }
    let votes = |ring: &Ring<'_>| {
        ring.shards().iter().any(|shard| shard.voters().any(|voter| voter.node == node))
    };
    let mut own: Vec<Ring<'_>> = all.iter().copied().filter(votes).collect();
    if own.is_empty() {
        own.extend(all.iter().filter(|ring| may_vote(**ring, map.region_of(node))));
    }
    if own.is_empty() { all } else { own }
}

/// Returns whether a ring's layout has voters in a region.
pub(super) fn may_vote(ring: Ring<'_>, region: &str) -> bool {
    ring.layout().iter().any(|it| it.voters > 0 && it.region == region)
}

#[cfg(test)]
pub(crate) mod tests {
    use coracle_proto::{layout, rings, v1};

    use super::*;

    /// Builds a map whose ring `default` votes on n1 to n3 in `fra`, and has a read replica on n4.
    /// The ring `us` has the keyspace 2, and votes on n4 to n6 in `iad`. n7 in `iad` and n8 in
    /// `syd` hold nothing.
    pub(crate) fn two_rings() -> ShardMap {
        let shard = |id: u64, ring, nodes: [u64; 3]| {
            let voter =
                |node| v1::Replica { id: id * 10 + node, node, role: 1, ..Default::default() };
            v1::Shard {
                id,
                ring,
                epoch: 1,
                replicas: nodes.map(voter).to_vec(),
                ..Default::default()
            }
        };
        let node = |(id, region): (u64, &str)| v1::Node {
            id,
            region: region.to_owned(),
            state: v1::NodeState::Active.into(),
            ..Default::default()
        };
        let regions = ["fra", "fra", "fra", "iad", "iad", "iad", "iad", "syd"];
        let keyspace = v1::Keyspace {
            id: 2,
            ring: 2,
            name: "users-us".to_owned(),
            entity_rule: Some(coracle_proto::entity::EntityRule::Whole.into()),
            ..Default::default()
        };
        let mut map = v1::ShardMap {
            cluster_id: "c".to_owned(),
            epoch: 5,
            shards: vec![shard(0, 0, [1, 2, 3]), shard(1, 0, [1, 2, 3]), shard(2, 2, [4, 5, 6])],
            nodes: (1..).zip(regions).map(node).collect(),
            keyspaces: vec![keyspace],
            rings: vec![v1::Ring { id: 2, name: "us".to_owned(), ..Default::default() }],
            ..Default::default()
        };
        let role = v1::ReplicaRole::Learner.into();
        map.shards[1].replicas.push(v1::Replica { id: 14, node: 4, role, ..Default::default() });
        for (ring, region) in [(rings::DEFAULT, "fra"), (2, "iad")] {
            let region = v1::RegionReplicas { region: region.into(), voters: 3, read_replicas: 0 };
            layout::set(&mut map, ring, vec![region]);
        }
        ShardMap::from_proto(&map).unwrap()
    }

    /// Builds that map without the ring `us`.
    pub(crate) fn one_ring() -> ShardMap {
        let mut map = two_rings().to_proto();
        rings::keep_default(&mut map);
        ShardMap::from_proto(&map).unwrap()
    }

    #[test]
    fn a_node_depends_on_the_rings_in_which_it_votes_or_may() {
        let map = two_rings();
        let names = |node| own_rings(&map, NodeId(node)).iter().map(|it| it.name()).collect();
        let names: [Vec<&str>; 4] = [1, 4, 7, 8].map(names);
        assert_eq!(names, [vec!["default"], vec!["us"], vec!["us"], vec!["default", "us"]]);
    }
}
