//! Finds the members of the cluster and its controller, as far as this node knows them, and runs a
//! command on one.

use std::time::Duration;

use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::shard_map::{META_SHARD, NodeId, NodeState, ShardMap};
use coracle_raft::host::Host;
use coracle_raft::raft_status::RaftRole;
use coracle_server_base::shard_map::MapCache;

use super::interfaces::{CommandTarget, PeerCommands};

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

/// Returns whether this node leads the meta group.
pub(crate) fn leads_meta(host: &Host) -> bool {
    host.group(META_SHARD).is_some_and(|group| group.brief_status().state == RaftRole::Leader)
}

/// Returns the meta group's leader according to the local replica or the cached map.
pub(crate) fn meta_leader(host: &Host, map: &MapCache) -> Option<NodeId> {
    let local = host.group(META_SHARD).and_then(|group| group.status().leader);
    local.or_else(|| map.current()?.shard(META_SHARD)?.leader)
}

/// Runs a command on another node. The error is its refusal, or the failure of the transport.
pub(crate) async fn run_on_peer(
    commands: &dyn PeerCommands,
    node: NodeId,
    command: Kind,
    timeout: Duration,
) -> Result<(), String> {
    let done = commands.command(CommandTarget::Node(node), command, timeout).await?;
    if done.error.is_empty() { Ok(()) } else { Err(done.error) }
}
