//! Implements `coracle node ls` and dispatches the node lifecycle subcommands.

use coracle_cli_base::args::{Format, Global, Node};
use coracle_cli_base::cluster_state::ClusterState;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Column, Output, bytes, duration};
use coracle_client::NodeId;
use coracle_client::admin::PeerStatus;
use coracle_client::topology::NodeState;
use coracle_proto::layout;
use serde::Serialize;

use super::{node_lifecycle, node_trust};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NodeView {
    id: u64,
    /// One-word state: `down` for an unreachable node, unless it was removed.
    state: String,
    /// The state recorded in the shard map.
    recorded_state: String,
    answers: bool,
    zone: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    region: Option<String>,
    address: String,
    peer_address: String,
    http_address: String,
    version: String,
    /// Replica weight relative to other nodes.
    weight: f64,
    /// Fields that only reachable nodes provide.
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    answer: Option<NodeStats>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NodeStats {
    leaders: usize,
    replicas: usize,
    state_bytes: u64,
    log_bytes: u64,
    disk_free_bytes: u64,
    disk_total_bytes: u64,
    uptime_ms: u64,
    starts: u64,
    peers_connected: usize,
    peers: usize,
    /// Absent if the data directory is not encrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    storage_key_id: Option<String>,
}

const COLUMNS: &[Column<NodeView>] = &[
    Column::text("ID", |node| format!("n{}", node.id)),
    Column::text("STATE", |node| match node.state == "down" && node.recorded_state != "active" {
        true => format!("{}, down", node.recorded_state),
        false => node.state.clone(),
    }),
    Column::text("ZONE", |node| node.zone.clone()),
    Column::text("ADDR", |node| node.address.clone()),
    Column::text("VERSION", |node| node.version.clone()),
    Column::number("LEADERS", |node| stat(node, |stats| stats.leaders.to_string())),
    Column::number("REPLICAS", |node| stat(node, |stats| stats.replicas.to_string())),
    Column::number("DATA", |node| stat(node, |stats| bytes(stats.state_bytes))),
    Column::number("UPTIME", |node| {
        stat(node, |stats| duration(std::time::Duration::from_millis(stats.uptime_ms)))
    }),
    Column::number("LOG", |node: &NodeView| stat(node, |stats| bytes(stats.log_bytes))).wide(),
    Column::number("DISK-FREE", |node: &NodeView| stat(node, |stats| bytes(stats.disk_free_bytes)))
        .wide(),
    Column::number("STARTS", |node: &NodeView| stat(node, |stats| stats.starts.to_string())).wide(),
    Column::number("PEERS", |node| {
        stat(node, |stats| format!("{}/{}", stats.peers_connected, stats.peers))
    })
    .wide(),
    Column::number("WEIGHT", |node: &NodeView| node.weight.to_string()).wide(),
    Column::text("PEER-ADDR", |node: &NodeView| node.peer_address.clone()).wide(),
    Column::text("HTTP-ADDR", |node: &NodeView| node.http_address.clone()).wide(),
    Column::text("REGION", |node: &NodeView| node.region.as_deref().unwrap_or("-").to_owned())
        .wide(),
];

/// A last column, which appears once a node is encrypted.
const KEY: Column<NodeView> = Column::text("KEY", |node| {
    stat(node, |stats| stats.storage_key_id.as_deref().unwrap_or("none").to_owned())
});

fn stat(node: &NodeView, cell: impl FnOnce(&NodeStats) -> String) -> String {
    node.answer.as_ref().map_or_else(|| "-".to_owned(), cell)
}

/// Runs a `node` subcommand.
pub async fn run(command: Node, global: &Global, output: &Output) -> Result<(), Failure> {
    let all = match command {
        Node::Ls { all, .. } => all,
        Node::Trust { dir, cancel } => return node_trust::run(&dir, cancel, output),
        command => return node_lifecycle::run(command, global, output).await,
    };
    let cluster = ClusterState::of(global).await?;
    let mut views = views(&cluster);
    if !all && matches!(output.format(), Format::Table | Format::Wide) {
        views.retain(|node| !is_retired(&cluster, node));
    }
    let has_key = views.iter().flat_map(|node| &node.answer).any(|it| it.storage_key_id.is_some());
    let columns = COLUMNS.iter().map(|column| Column { ..*column }).chain(has_key.then_some(KEY));
    output.list("NodeList", &columns.collect::<Vec<_>>(), &views)
}

/// Returns whether a node is removed and stopped, and so needs no attention.
fn is_retired(cluster: &ClusterState, node: &NodeView) -> bool {
    !node.answers && has_left(cluster, NodeId(node.id))
}

fn has_left(cluster: &ClusterState, node: NodeId) -> bool {
    cluster.map.node(node).is_some_and(|node| node.state.has_left())
}

fn views(cluster: &ClusterState) -> Vec<NodeView> {
    let is_member = |peer: &&PeerStatus| !has_left(cluster, peer.node);
    // An isolated node claims the shards that it has lost.
    let leaders = cluster.leaders();
    let view = |node: &coracle_client::topology::Node| {
        let status = cluster.nodes.get(&node.id);
        let state = match status {
            None if !node.state.has_left() => NodeState::Down,
            _ => cluster.state(node),
        };
        let region = cluster.snapshot.map.as_ref().map(|map| layout::region_of(map, node.id.0));
        let key_id = cluster.snapshot.nodes.get(&node.id.0).map(|it| &it.storage_key_id);
        NodeView {
            id: node.id.0,
            state: state.to_string(),
            recorded_state: node.state.to_string(),
            answers: status.is_some(),
            zone: node.zone.clone(),
            region: region.filter(|region| !region.is_empty()).map(str::to_owned),
            address: node.address.clone(),
            peer_address: node.peer_address.clone(),
            http_address: node.http_address.clone(),
            version: node.version.clone(),
            weight: f64::from(node.weight) / 1_000.0,
            answer: status.map(|status| NodeStats {
                leaders: leaders.values().filter(|leader| **leader == node.id).count(),
                replicas: status.groups.len(),
                state_bytes: status.groups.iter().map(|group| group.state_bytes).sum(),
                log_bytes: status.log_bytes,
                disk_free_bytes: status.disk_free_bytes,
                disk_total_bytes: status.disk_total_bytes,
                uptime_ms: status.uptime.as_millis() as u64,
                starts: status.start_count,
                peers_connected: status
                    .peers
                    .iter()
                    .filter(is_member)
                    .filter(|peer| peer.connected)
                    .count(),
                peers: status.peers.iter().filter(is_member).count(),
                storage_key_id: key_id.filter(|id| !id.is_empty()).cloned(),
            }),
        }
    };
    let mut views: Vec<NodeView> = cluster.map.nodes.iter().map(view).collect();
    views.sort_by_key(|node| node.id);
    views
}

#[cfg(test)]
mod tests {
    use super::super::health::tests::{map, statuses};
    use super::*;
    use coracle_cli_base::output::render;

    #[test]
    fn unreachable_node_shows_its_recorded_state() {
        let mut map = map();
        let states = [
            NodeState::Active,
            NodeState::Draining,
            NodeState::Decommissioning,
            NodeState::Decommissioned,
            NodeState::Gone,
        ];
        for (node, state) in map.nodes.iter_mut().zip(states) {
            node.state = state;
        }
        let table = |reachable: &[u64]| {
            let cluster = ClusterState {
                map: map.clone(),
                nodes: statuses(&map, reachable, 1),
                snapshot: Default::default(),
            };
            let views = views(&cluster);
            let rows = render(&COLUMNS[..2], &views, false, false);
            let state_names: Vec<String> = views.into_iter().map(|view| view.state).collect();
            (rows, state_names.join(" "))
        };
        let (rows, state_names) = table(&[1, 2, 3, 4]);
        assert_eq!(
            rows,
            "n1  active\nn2  draining\nn3  decommissioning\nn4  decommissioned\nn5  gone\n"
        );
        assert_eq!(state_names, "active draining decommissioning decommissioned gone");
        // A removed node is not shown as down.
        let (rows, state_names) = table(&[]);
        let expected = "n1  down\nn2  draining, down\nn3  decommissioning, down\nn4  decommissioned\nn5  gone\n";
        assert_eq!(rows, expected);
        assert_eq!(state_names, "down down down decommissioned gone");
    }

    #[test]
    fn removed_nodes_are_hidden_by_default() {
        let mut map = map();
        (map.nodes[3].state, map.nodes[4].state) = (NodeState::Decommissioned, NodeState::Gone);
        let mut nodes = statuses(&map, &[1, 2, 4], 1);
        let peer = |node| PeerStatus {
            node: NodeId(node),
            address: String::new(),
            connected: node == 2,
            silent: std::time::Duration::ZERO,
        };
        nodes.get_mut(&NodeId(1)).expect("n1 responds").peers = vec![peer(2), peer(3), peer(5)];
        let cluster = ClusterState { map, nodes, snapshot: Default::default() };
        let views = views(&cluster);
        // A decommissioned node that still runs must be stopped, and a down node is missing. Both
        // are listed.
        let listed = views.iter().filter(|node| !is_retired(&cluster, node)).map(|node| node.id);
        assert_eq!(listed.collect::<Vec<_>>(), [1, 2, 3, 4]);
        let stats = views[0].answer.as_ref().expect("n1 responds");
        assert_eq!((stats.peers_connected, stats.peers), (1, 2));
    }

    #[test]
    fn stopping_node_is_shown_as_draining() {
        let map = map();
        let mut nodes = statuses(&map, &[1, 2], 1);
        nodes.values_mut().for_each(|status| status.draining = true);
        let views = views(&ClusterState { map, nodes, snapshot: Default::default() });
        assert_eq!(
            (views[0].state.as_str(), views[0].recorded_state.as_str()),
            ("draining", "active")
        );
    }
}
