//! Checks that the arcs of all group leaders tile the ring. Runs only at the end, because during a
//! split the parent's leader may be one entry behind the child's.

use coracle_raft::raft_status::RaftRole;

use crate::cluster::SimCluster;

/// Returns a violation if the arcs do not tile the ring.
pub fn check(cluster: &SimCluster) -> Option<String> {
    let mut arcs = Vec::new();
    for node in 0..cluster.len() {
        let host = cluster.node(node).and_then(|node| node.host());
        for group in host.iter().flat_map(|host| host.groups()) {
            let arc = group.descriptor().and_then(|descriptor| descriptor.arc);
            if group.status().state == RaftRole::Leader {
                arcs.extend(arc.map(|arc| (arc, group.shard())));
            }
        }
    }
    arcs.sort_unstable();
    let mut next = 0;
    let tiles = arcs.iter().enumerate().all(|(at, ((start, end), _))| {
        let is_adjacent = *start == next && (*end != 0 || at + 1 == arcs.len());
        next = *end;
        is_adjacent
    });
    (!tiles || next != 0 || arcs.is_empty()).then(|| format!("the arcs tile the ring: {arcs:?}"))
}
