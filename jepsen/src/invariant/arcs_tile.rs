//! Checks that the arcs of the group leaders tile each ring. Runs only at the end, because during a
//! split the parent's leader may be one entry behind the child's.

use std::collections::BTreeMap;

use coracle_proto::rings::DEFAULT;
use coracle_raft::raft_status::RaftRole;

use crate::cluster::SimCluster;

/// An arc, and its shard.
type Owned = ((u64, u64), u64);

/// Returns a violation if the arcs do not tile a ring.
pub fn check(cluster: &SimCluster) -> Option<String> {
    let mut rings: BTreeMap<u64, Vec<Owned>> = [(DEFAULT, Vec::new())].into();
    for node in 0..cluster.len() {
        let host = cluster.node(node).and_then(|node| node.host());
        for group in host.iter().flat_map(|host| host.groups()) {
            let Some(descriptor) = group.descriptor() else { continue };
            let arcs = rings.entry(descriptor.ring).or_default();
            if group.status().state == RaftRole::Leader {
                arcs.extend(descriptor.arc.map(|arc| (arc, descriptor.shard)));
            }
        }
    }
    rings.into_iter().find_map(|(ring, mut arcs)| {
        arcs.sort_unstable();
        (!tile(&arcs)).then(|| format!("the arcs tile the ring: ring {ring} has {arcs:?}"))
    })
}

fn tile(arcs: &[Owned]) -> bool {
    let mut next = 0;
    let are_adjacent = arcs.iter().enumerate().all(|(at, ((start, end), _))| {
        let is_adjacent = *start == next && (*end != 0 || at + 1 == arcs.len());
        next = *end;
        is_adjacent
    });
    are_adjacent && next == 0 && !arcs.is_empty()
}
