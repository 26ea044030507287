//! Explains when unreachable nodes will be replaced and how to speed that up. Also reports nodes
//! that run again after being marked as gone.

use std::time::Duration;

use coracle_client::NodeId;
use coracle_client::topology::{Node, NodeState};

use super::sick::refuses_clients;
use crate::admin::cluster_state::ClusterState;

/// Returns one message per unreachable member. A node is replaced after `down_after` without
/// contact. Call only if every shard has a quorum, because replacement requires one.
pub fn replacement_notices(cluster: &ClusterState, down_after: Duration) -> Vec<String> {
    let ClusterState { map, nodes, .. } = cluster;
    let is_unreachable = |node: &&Node| !node.state.has_left() && !nodes.contains_key(&node.id);
    let can_host = |node: &&Node| node.state == NodeState::Active && nodes.contains_key(&node.id);
    // A node holds at most one replica per shard.
    let voters = map.shards.iter().map(|shard| super::voters(shard).count()).max();
    let is_replaceable =
        map.nodes.iter().filter(can_host).count() >= voters.unwrap_or(0).max(map.voters_wanted);
    let notice = |node: &Node| {
        let id = node.id;
        let downtime = downtime(cluster, id);
        let condition = downtime.map_or_else(
            || "is unreachable".to_owned(),
            |downtime| format!("has been unreachable for {}", format_wait(downtime)),
        );
        let has_replicas =
            map.shards.iter().any(|shard| shard.replicas.iter().any(|it| it.node == id));
        let remaining = down_after.saturating_sub(downtime.unwrap_or_default());
        match () {
            () if !has_replicas => {
                format!(
                    "n{id} {condition}; it holds no replicas. To remove it: coracle node gone n{id}"
                )
            }
            () if !is_replaceable => format!(
                "n{id} {condition}; no other node can take its replicas. Restart it, or start \
                 another node with --join"
            ),
            () if remaining.is_zero() => {
                format!("n{id} {condition}; its replicas are being replaced: coracle operation ls")
            }
            () => format!(
                "n{id} {condition}; its replicas will be replaced in {}. To replace them now: \
                 coracle node gone n{id}",
                format_wait(remaining)
            ),
        }
    };
    // The controller does not replace a node that its peers can reach.
    let is_down = |node: &&Node| !refuses_clients(cluster, node.id);
    map.nodes.iter().filter(is_unreachable).filter(is_down).map(notice).collect()
}

/// Returns one message per node that was marked as gone but is running again.
pub fn running_gone_nodes(cluster: &ClusterState) -> Vec<String> {
    let is_gone =
        |node: &&Node| node.state == NodeState::Gone && cluster.nodes.contains_key(&node.id);
    let gone = cluster.map.nodes.iter().filter(is_gone);
    let is_voter = |id: NodeId| {
        cluster.map.shards.iter().any(|shard| super::voters(shard).any(|voter| voter == id))
    };
    gone.map(|node| {
        let id = node.id;
        // Stopping it earlier could cost shards their quorum.
        let first_step = match is_voter(id) {
            true => {
                "It votes until its replicas are replaced: if there are too few nodes, start \
                 another with --join. Then stop it"
            }
            false => "Stop it",
        };
        format!(
            "n{id} was marked as gone but is running: it cannot rejoin. {first_step}, and start \
             it with an empty data directory"
        )
    })
    .collect()
}

/// Returns the time since any peer last had contact with `node`, or `None` if unknown.
fn downtime(cluster: &ClusterState, node: NodeId) -> Option<Duration> {
    let peers = cluster.nodes.values().flat_map(|status| &status.peers);
    let contact_ages = peers.filter(|peer| peer.node == node).map(|peer| peer.silent);
    // A peer that started after the node went down has never had contact with it.
    contact_ages.min().filter(|downtime| *downtime < NEVER)
}

/// Times since last contact above this value mean that there never was any.
const NEVER: Duration = Duration::from_secs(10 * 365 * 86_400);

/// Formats a waiting time in minutes and seconds.
fn format_wait(span: Duration) -> String {
    match (span.as_secs() / 60, span.as_secs() % 60) {
        (0, seconds) => format!("{seconds} s"),
        (minutes, 0) => format!("{minutes} min"),
        (minutes, seconds) if minutes < 10 => format!("{minutes} min {seconds} s"),
        (minutes, _) => crate::output::duration(Duration::from_secs(minutes * 60)),
    }
}

#[cfg(test)]
mod tests {
    use coracle_client::admin::PeerStatus;

    use super::super::tests::{map, statuses};
    use super::*;

    const DOWN_AFTER: Duration = Duration::from_secs(300);

    /// Returns the messages when n2 has been unreachable for `silent` and the given nodes respond.
    fn notices(reachable: &[u64], silent: Duration) -> Vec<String> {
        let map = map();
        let mut nodes = statuses(&map, reachable, 1);
        for status in nodes.values_mut() {
            let (node, address) = (NodeId(2), String::new());
            status.peers = vec![PeerStatus { node, address, connected: false, silent }];
        }
        replacement_notices(&ClusterState { map, nodes, problems: Vec::new() }, DOWN_AFTER)
    }

    #[test]
    fn unreachable_node_shows_time_until_replacement() {
        let soon = notices(&[1, 3, 4, 5], Duration::from_secs(40));
        let expected = "n2 has been unreachable for 40 s; its replicas will be replaced in 4 min 20 s. \
             To replace them now: coracle node gone n2";
        assert_eq!(soon, [expected]);
        let now = notices(&[1, 3, 4, 5], Duration::from_secs(301));
        assert!(now[0].contains("are being replaced: coracle operation ls"), "{now:?}");
        let no_contact = notices(&[1, 3, 4, 5], Duration::from_millis(u64::MAX));
        assert!(no_contact[0].starts_with("n2 is unreachable; its replicas"), "{no_contact:?}");
    }

    #[test]
    fn replacement_requires_a_spare_node() {
        let both = notices(&[1, 3], Duration::from_secs(40));
        assert!(both[0].contains("no other node can take its replicas"), "{both:?}");
        let idle = notices(&[1, 2, 3, 4], Duration::ZERO);
        assert_eq!(idle.len(), 1);
        assert!(idle[0].starts_with("n5 is unreachable; it holds no replicas"), "{idle:?}");
    }

    #[test]
    fn node_connected_to_a_peer_is_not_replaced() {
        let map = map();
        let mut nodes = statuses(&map, &[1, 3, 4, 5], 1);
        let (node, address, silent) = (NodeId(2), String::new(), Duration::ZERO);
        nodes.get_mut(&NodeId(1)).expect("node responds").peers =
            vec![PeerStatus { node, address, connected: true, silent }];
        let cluster = ClusterState { map, nodes, problems: Vec::new() };
        assert_eq!(replacement_notices(&cluster, DOWN_AFTER), Vec::<String>::new());
    }

    #[test]
    fn removed_node_is_not_reported() {
        let mut map = map();
        map.nodes[4].state = NodeState::Gone;
        let nodes = statuses(&map, &[1, 2, 3, 4], 1);
        let cluster = ClusterState { map, nodes, problems: Vec::new() };
        assert_eq!(replacement_notices(&cluster, DOWN_AFTER), Vec::<String>::new());
        assert_eq!(running_gone_nodes(&cluster), Vec::<String>::new());
    }

    #[test]
    fn running_gone_node_is_reported() {
        let mut map = map();
        map.nodes[4].state = NodeState::Gone;
        let nodes = statuses(&map, &[1, 2, 3, 4, 5], 1);
        let notices =
            running_gone_nodes(&ClusterState { map: map.clone(), nodes, problems: Vec::new() });
        assert!(notices[0].starts_with("n5 was marked as gone but is running"), "{notices:?}");
        assert!(notices[0].contains("cannot rejoin. Stop it"), "{notices:?}");
        assert_eq!(notices.len(), 1);
        map.nodes[2].state = NodeState::Gone;
        let nodes = statuses(&map, &[1, 2, 3, 4], 1);
        let notices = running_gone_nodes(&ClusterState { map, nodes, problems: Vec::new() });
        assert!(notices[0].contains("It votes until its replicas are replaced"), "{notices:?}");
    }
}
