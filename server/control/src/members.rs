//! Lists the nodes of the cluster that take part in its work.

use std::collections::BTreeSet;

use coracle_proto::shard_map::{NodeId, NodeState, RingId, ShardMap};
use coracle_proto::{rings, v1};
use coracle_server_planner::observed::has_majority;

use crate::interfaces::PeerCommands;

/// Lists the nodes that have not left the cluster.
pub(crate) fn members(map: &ShardMap) -> Vec<NodeId> {
    map.nodes().filter(|node| !has_left(node.state)).map(|node| node.id).collect()
}

/// Lists the nodes that may serve clients. One that has left the cluster forwards their requests
/// for as long as it runs.
pub(crate) fn serving_nodes(map: &ShardMap, commands: &dyn PeerCommands) -> Vec<NodeId> {
    let members = members(map);
    let nodes = map.nodes().map(|node| node.id);
    nodes.filter(|id| members.contains(id) || commands.has_contact_with(*id)).collect()
}

/// Lists the members that the keyspaces of a ring concern, and that are not among `responsive`.
///
/// [`rings::nodes`] says which nodes those are, and no check of a keyspace may wait for another.
/// Any other node only forwards requests, which the receiver checks against its own map.
pub(crate) fn silent_members(
    map: &v1::ShardMap,
    ring: RingId,
    responsive: &BTreeSet<u64>,
) -> BTreeSet<u64> {
    let concerned = rings::nodes(map, ring.0);
    let members = map.nodes.iter().filter(|node| !has_left(node.state())).map(|node| node.id);
    members.filter(|id| concerned.contains(id) && !responsive.contains(id)).collect()
}

/// Explains why a node cannot be declared gone while the `silent` ones are away, if that is so. No
/// repair can replace a replica of a shard without a majority, and it may be the only intact one.
pub(crate) fn why_needed(map: &v1::ShardMap, node: u64, silent: &BTreeSet<u64>) -> Option<String> {
    let gone = map.nodes.iter().filter(|it| it.state() == NodeState::Gone).map(|it| it.id);
    let absent: BTreeSet<u64> = silent.iter().copied().chain(gone).chain([node]).collect();
    let mut hosted = map.shards.iter().filter(|it| it.replicas.iter().any(|it| it.node == node));
    let shard = hosted.find(|shard| !has_majority(shard, &absent))?;
    let ring = match rings::has_several(map) {
        true => format!(" --ring {}", rings::name(map, shard.ring)),
        false => String::new(),
    };
    let mut lost = rings::nodes(map, shard.ring);
    lost.extend(shard.replicas.iter().map(|replica| replica.node));
    let lost: Vec<String> = lost.intersection(&absent).map(|id| format!("n{id}")).collect();
    Some(format!(
        "s{} has no majority without n{node}: start its nodes, or repair their network. Only if \
         their data is lost: coracle recover{ring} --lost {} --dry-run",
        shard.id,
        lost.join(",")
    ))
}

fn has_left(state: NodeState) -> bool {
    matches!(state, NodeState::Gone | NodeState::Decommissioned)
}
