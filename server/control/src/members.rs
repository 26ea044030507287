//! Lists the nodes of the cluster that take part in its work.

use coracle_proto::shard_map::{NodeId, NodeState, ShardMap};

use crate::interfaces::PeerCommands;

/// Lists the nodes that have not left the cluster.
pub(crate) fn members(map: &ShardMap) -> Vec<NodeId> {
    let has_left = |state| matches!(state, NodeState::Gone | NodeState::Decommissioned);
    map.nodes().filter(|node| !has_left(node.state)).map(|node| node.id).collect()
}

/// Lists the nodes that may serve clients. One that has left the cluster forwards their requests
/// for as long as it runs.
pub(crate) fn serving_nodes(map: &ShardMap, commands: &dyn PeerCommands) -> Vec<NodeId> {
    let members = members(map);
    let nodes = map.nodes().map(|node| node.id);
    nodes.filter(|id| members.contains(id) || commands.has_contact_with(*id)).collect()
}
