//! Looks up the ring that a backup covers, and the nodes that work on its bucket.

use std::collections::BTreeSet;

use coracle_backup::manifest::RingEntry;
use coracle_proto::shard_map::{NodeId, Ring, ShardMap};
use coracle_proto::{rings, v1};
use coracle_server_planner::record_set::RecordsError;

use crate::interfaces::PeerCommands;
use crate::members::members;

/// Looks up a ring by the name in a backup's settings. A cached map may lack a new one.
pub(super) fn named<'a>(map: &'a ShardMap, name: &str) -> Result<Ring<'a>, RecordsError> {
    let missing = || RecordsError::Unavailable(format!("the shard map has no ring {name}"));
    map.ring_named(name).ok_or_else(missing)
}

/// Lists the members that use the buckets of a ring's backups: those in its voting regions, and
/// those that still hold a voter. With a single ring, all do.
///
/// A region that has only read replicas uploads nothing, and so needs no access to the bucket.
pub(super) fn bucket_nodes(map: &ShardMap, ring: Ring<'_>) -> Vec<NodeId> {
    let mut nodes = members(map);
    if map.has_rings() {
        let voters = ring.shards().iter().flat_map(|shard| shard.voters());
        let hosts: BTreeSet<NodeId> = voters.map(|voter| voter.node).collect();
        let votes =
            |region: &str| ring.layout().iter().any(|it| it.region == region && it.voters > 0);
        nodes.retain(|node| hosts.contains(node) || votes(map.region_of(*node)));
    }
    nodes
}

/// Lists those of the [`bucket_nodes`] that are in contact with this node.
pub(super) fn reachable(
    map: &ShardMap,
    ring: Ring<'_>,
    commands: &dyn PeerCommands,
) -> Vec<NodeId> {
    let mut nodes = bucket_nodes(map, ring);
    nodes.retain(|node| commands.has_contact_with(*node));
    nodes
}

/// Describes a ring for the bucket; `None` if it is the only one.
pub(super) fn entry(map: &ShardMap, ring: Ring<'_>) -> Option<RingEntry> {
    map.has_rings().then(|| RingEntry {
        name: ring.name().to_owned(),
        regions: ring.layout().iter().map(|it| it.region.clone()).collect(),
    })
}

/// Returns the desired voters of a ring's shards.
pub(super) fn voters(map: &ShardMap, ring: Ring<'_>) -> u32 {
    match ring.id().0 {
        rings::DEFAULT => map.replicas() as u32,
        _ => ring.layout().iter().map(|region| region.voters).sum(),
    }
}

/// Returns what recoveries have given up in a ring, with the lost nodes of the whole cluster.
pub(super) fn losses(map: &v1::ShardMap, name: &str) -> v1::Losses {
    let own = rings::find(map, name).map(|ring| rings::losses(map, ring));
    let (kept_upto, lost_before) = own.unwrap_or_default();
    v1::Losses { kept_upto, lost_before, ..map.losses.clone().unwrap_or_default() }
}
