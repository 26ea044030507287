//! Evaluates a cluster's state with the server's diagnosis, and defines the result's JSON form.

use std::collections::BTreeSet;
use std::ops::Deref;

use coracle_cli_base::cluster_state::ClusterState;
use coracle_server_diagnosis as diagnosis;
use coracle_server_diagnosis::SickNode;
use serde::{Serialize, Serializer};

/// The health of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Health(diagnosis::Health);

/// JSON form of [`diagnosis::Health`], which documents the fields.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct HealthView<'a> {
    nodes_to_lose: usize,
    zone_to_lose: bool,
    survives: &'static str,
    without_quorum: &'a [u64],
    without_leader: &'a [u64],
    under_replicated: &'a [u64],
    refusing_writes: &'a [u64],
    sick_nodes: Vec<SickNodeView<'a>>,
    silent_nodes: &'a [u64],
    broken_links: &'a BTreeSet<(u64, u64)>,
    recovering: &'a [String],
    draining_nodes: &'a [u64],
    decommissioning_nodes: &'a [u64],
    joining_replicas: usize,
}

#[derive(Serialize)]
struct SickNodeView<'a> {
    node: u64,
    problem: &'a str,
    detail: &'a str,
    next: &'a str,
}

impl Health {
    /// Evaluates the cluster's health.
    pub fn of(cluster: &ClusterState) -> Health {
        Health(diagnosis::Health::of(&cluster.snapshot))
    }
}

impl Deref for Health {
    type Target = diagnosis::Health;

    fn deref(&self) -> &diagnosis::Health {
        &self.0
    }
}

impl Serialize for Health {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let view = HealthView {
            nodes_to_lose: self.nodes_to_lose,
            zone_to_lose: self.zone_to_lose,
            survives: self.survives(),
            without_quorum: &self.without_quorum,
            without_leader: &self.without_leader,
            under_replicated: &self.under_replicated,
            refusing_writes: &self.refusing_writes,
            sick_nodes: self.sick_nodes.iter().map(sick_node_view).collect(),
            silent_nodes: &self.silent_nodes,
            broken_links: &self.broken_links,
            recovering: &self.recovering,
            draining_nodes: &self.draining_nodes,
            decommissioning_nodes: &self.decommissioning_nodes,
            joining_replicas: self.joining_replicas,
        };
        view.serialize(serializer)
    }
}

fn sick_node_view(sick: &SickNode) -> SickNodeView<'_> {
    SickNodeView { node: sick.node, problem: &sick.problem, detail: &sick.detail, next: &sick.next }
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeMap;

    use coracle_client::admin::{GroupStatus, NodeStatus};
    use coracle_client::topology::{Node, NodeState, Replica, ReplicaId, Shard};
    use coracle_client::{ClusterMap, NodeId, ShardId};
    use coracle_proto::v1;
    use serde_json::json;

    use super::*;

    /// Builds a map of five nodes in zones a, b, c, a, b, with one shard on n1 to n3, led by n1.
    pub(crate) fn map() -> ClusterMap {
        let nodes = (1..=5).map(|id| Node {
            weight: 1_000,
            id: NodeId(id),
            address: format!("x:{id}"),
            peer_address: String::new(),
            http_address: String::new(),
            zone: ["a", "b", "c"][(id as usize - 1) % 3].to_owned(),
            state: NodeState::Active,
            version: String::new(),
        });
        let replicas = (1..=3).map(|id| Replica {
            id: ReplicaId(id),
            node: NodeId(id),
            voter: true,
            joining: false,
            becomes_voter: false,
            replaces: None,
            goes: false,
        });
        let shard = Shard {
            id: ShardId(1),
            start: 0,
            end: 0,
            epoch: 1,
            replicas: replicas.collect(),
            leader: Some(NodeId(1)),
            leader_term: 1,
        };
        ClusterMap { nodes: nodes.collect(), shards: vec![shard], ..ClusterMap::default() }
    }

    /// Builds status reports for the nodes in `ids`.
    pub(crate) fn statuses(
        map: &ClusterMap,
        ids: &[u64],
        leader: u64,
    ) -> BTreeMap<NodeId, NodeStatus> {
        let status = |id: u64| NodeStatus {
            node: map.node(NodeId(id)).unwrap().clone(),
            cluster_id: String::new(),
            start_count: 1,
            groups: vec![GroupStatus {
                shard: ShardId(1),
                replica: ReplicaId(id),
                role: if id == leader { "leader" } else { "follower" }.to_owned(),
                term: 1,
                leader: Some(NodeId(leader)),
                last_index: 1,
                applied_index: 1,
                first_index: 1,
                epoch: 1,
                state_bytes: 0,
                members: Vec::new(),
                joint: false,
                reads_per_second: 0,
                writes_per_second: 0,
            }],
            peers: Vec::new(),
            disk_free_bytes: 0,
            disk_total_bytes: 0,
            log_bytes: 0,
            recovering: Vec::new(),
            uptime: std::time::Duration::ZERO,
            draining: false,
        };
        ids.iter().map(|id| (NodeId(*id), status(*id))).collect()
    }

    /// Builds the state of the cluster of [`map`] when the nodes in `ids` respond.
    pub(crate) fn cluster(ids: &[u64]) -> ClusterState {
        let map = map();
        let (state, role) = (v1::NodeState::Active.into(), v1::ReplicaRole::Voter.into());
        let node = |id| v1::Node { id, state, ..Default::default() };
        let replicas = (1..=3).map(|id| v1::Replica { id, node: id, role, ..Default::default() });
        let shard = v1::Shard { id: 1, replicas: replicas.collect(), ..Default::default() };
        let (nodes, shards) = ((1..=5).map(node).collect(), vec![shard]);
        let status = |id: u64| {
            let role = if id == 1 { "leader" } else { "follower" }.to_owned();
            let group = v1::GroupStatus { shard: 1, role, term: 1, ..Default::default() };
            let (node, groups) = (Some(node(id)), vec![group]);
            (id, v1::NodeStatusResponse { node, groups, ..Default::default() })
        };
        let snapshot = diagnosis::Snapshot {
            map: Some(v1::ShardMap { nodes, shards, ..Default::default() }),
            nodes: ids.iter().copied().map(status).collect(),
            unanswered: (1..=5).filter(|id| !ids.contains(id)).collect(),
            ..Default::default()
        };
        ClusterState { nodes: statuses(&map, ids, 1), map, snapshot }
    }

    #[test]
    fn json_has_the_released_fields() {
        let mut cluster = cluster(&[1, 2, 4, 5]);
        let (name, detail, next) = ("disk_full".into(), "full".into(), "free space".into());
        let problem = v1::NodeProblem { name, detail, next, ..Default::default() };
        cluster.snapshot.nodes.get_mut(&2).unwrap().problems.push(problem);
        let next = Health::of(&cluster).sick_nodes[0].next.clone();
        assert!(next.contains("free disk space on n2"), "{next}");
        let sick = json!({"node": 2, "problem": "disk_full", "detail": "full", "next": next});
        let expected = json!({
            "nodesToLose": 0, "zoneToLose": false, "survives": "nothing",
            "withoutQuorum": [], "withoutLeader": [],
            "underReplicated": [1], "refusingWrites": [], "sickNodes": [sick], "silentNodes": [3],
            "brokenLinks": [],
            "recovering": [], "drainingNodes": [], "decommissioningNodes": [], "joiningReplicas": 0,
        });
        assert_eq!(json!(Health::of(&cluster)), expected);
    }
}
