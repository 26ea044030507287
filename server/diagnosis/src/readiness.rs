//! Decides from a node's own status whether another node may stop, for `/readyz?strict`.
//!
//! If all nodes pass, any one may stop. A node does not fail merely because others are down: they
//! fail themselves, and clients that use only ready nodes would lose the shards that still work.

use coracle_proto::v1::{self, NodeStatusResponse};

use super::problem::Problem;
use super::snapshot::Snapshot;
use super::text::count;
use super::view::{ShardView, View, is_in_contact, share_address};

/// Problems with which a node's voters do not help to commit. A full disk is none: all disks fill
/// together, and the deletes that free them must reach a node.
const DISABLING: [Problem; 4] =
    [Problem::OldCopy, Problem::Isolated, Problem::DiskSlow, Problem::ReplicaStalled];

/// Returns why the snapshot's observer could not make up for another node that stops.
pub fn stop_obstacle(snapshot: &Snapshot) -> Option<String> {
    let view = View::new(snapshot);
    let node = snapshot.observer?;
    let (Some(status), Some(_)) = (view.status(node), &snapshot.map) else {
        return Some("has no shard map yet".to_owned());
    };
    if let Some(problem) = DISABLING.into_iter().find_map(|it| view.reported(node, it)) {
        return Some(problem.detail.clone());
    }
    if status.peers.iter().any(is_in_contact) && !status.peers.iter().any(|peer| peer.dials_in) {
        return Some("no other node has dialled its peer address".to_owned());
    }
    if let Some(old) = predecessor(&view, node, status) {
        return Some(format!("the voters of n{old} have not been replaced yet"));
    }
    let idle = view.shards.values().filter(|shard| is_idle(shard, node, status)).count();
    (idle > 0).then(|| format!("no leader or no working replica in {}", count(idle, "shard")))
}

/// Returns a node that still has voters, and whose place `node` may have taken: it had this
/// address, or has been down ever since `node` joined. No probe of its own fails for it.
fn predecessor(view: &View<'_>, node: u64, status: &NodeStatusResponse) -> Option<u64> {
    let precedes = |other: &&v1::Node| {
        let was_down =
            status.start_count == 1 && other.id < node && view.contact(other.id).heard_ms.is_none();
        let had_address = status.node.as_ref().is_some_and(|own| share_address(own, other));
        (was_down || had_address) && view.shards.values().any(|it| it.voters.contains(&other.id))
    };
    view.all_nodes().find(precedes).map(|other| other.id)
}

/// Returns whether the node's voter is lost or damaged, or reaches a majority but no leader.
fn is_idle(shard: &ShardView<'_>, node: u64, status: &NodeStatusResponse) -> bool {
    if shard.is_forming || !shard.voters.contains(&node) {
        return false;
    }
    let reaches = |other: u64| {
        other == node || status.peers.iter().any(|it| it.node == other && is_in_contact(it))
    };
    let has_majority = shard.voters.iter().filter(|it| reaches(**it)).count() >= shard.majority();
    shard.groups.iter().filter(|(host, _)| *host == node).any(|(_, group)| {
        matches!(group.role.as_str(), "absent" | "stopped" | "recovering")
            || has_majority && !reaches(group.leader_node)
    })
}
