//! Computes a cluster's fault tolerance and problems from its collected state. Performs no I/O.

mod sick;
pub mod silent;

use std::collections::BTreeSet;

use coracle_client::admin::{GroupStatus, NodeStatus};
use coracle_client::topology::NodeState;
use coracle_client::{NodeId, ShardId};
use serde::Serialize;

use super::cluster_state::{ClusterState, leader, voters};
use crate::output::plural;

pub use sick::SickNode;

/// The health of a cluster.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Health {
    /// Number of additional nodes that can fail while all keys stay available.
    pub nodes_to_lose: usize,
    /// Whether all keys stay available if any one zone fails.
    pub zone_to_lose: bool,
    /// Shards where no majority of voters is reachable.
    pub without_quorum: Vec<u64>,
    /// Shards whose leader is unknown or down.
    pub without_leader: Vec<u64>,
    /// Shards with unreachable voters, or fewer voters than configured.
    pub under_replicated: Vec<u64>,
    /// Shards that reject writes, for any reason.
    pub refusing_writes: Vec<u64>,
    /// Reachable but unhealthy nodes, each with a cause and a remedy.
    pub sick_nodes: Vec<SickNode>,
    /// Nodes in the shard map that are unreachable.
    pub silent_nodes: Vec<u64>,
    /// Damaged replicas, as reported by their nodes.
    pub recovering: Vec<String>,
    /// Nodes that are transferring their leaderships away.
    pub draining_nodes: Vec<u64>,
    /// Nodes that are moving all replicas away. Their remaining replicas still count.
    pub decommissioning_nodes: Vec<u64>,
    /// Number of replicas being added.
    pub joining_replicas: usize,
    /// Number of additional nodes needed to give every shard all of its voters.
    #[serde(skip)]
    pub nodes_missing: usize,
}

impl Health {
    /// Evaluates the cluster's health.
    pub fn of(cluster: &ClusterState) -> Health {
        let ClusterState { map, nodes, .. } = cluster;
        let is_reachable = |node: NodeId| nodes.contains_key(&node);
        // Removed nodes do not count as missing.
        let members = || map.nodes.iter().filter(|node| !node.state.has_left());
        let unreachable = members().filter(|node| !is_reachable(node.id));
        let ids_in_state = |state: NodeState| {
            members().filter(move |node| node.state == state).map(|node| node.id.0).collect()
        };
        let decommissioning: Vec<u64> = ids_in_state(NodeState::Decommissioning);
        let hosts = members().count() - decommissioning.len();
        let voters_wanted = map.voters_wanted.min(hosts);
        let replicas = map.shards.iter().flat_map(|shard| &shard.replicas);
        let sick_nodes = sick::find(cluster);
        let can_write =
            |node: &NodeId| !sick_nodes.iter().any(|sick| sick.node == node.0 && !sick.can_write());
        let mut health = Health {
            nodes_to_lose: usize::MAX,
            zone_to_lose: true,
            silent_nodes: unreachable.map(|node| node.id.0).collect(),
            recovering: sick::recovering(cluster),
            draining_nodes: ids_in_state(NodeState::Draining),
            decommissioning_nodes: decommissioning,
            joining_replicas: replicas.filter(|it| it.joining || it.becomes_voter).count(),
            nodes_missing: map.voters_wanted.saturating_sub(hosts),
            ..Health::default()
        };
        let zones: BTreeSet<&str> = members().map(|node| node.zone.as_str()).collect();
        for shard in &map.shards {
            let voters: Vec<NodeId> = voters(shard).collect();
            let majority = voters.len() / 2 + 1;
            let can_vote = |node: &NodeId| {
                nodes.get(node).is_some_and(|status| !replica_is_down(status, shard.id))
            };
            let live: Vec<NodeId> = voters.iter().copied().filter(can_vote).collect();
            let id = shard.id.0;
            if live.len() < majority {
                health.without_quorum.push(id);
            } else if leader(shard, nodes).is_none() && !leader_refuses_clients(cluster, shard.id) {
                health.without_leader.push(id);
            }
            if live.len() < voters.len().max(voters_wanted) {
                health.under_replicated.push(id);
            }
            // Exclude unhealthy voters: after another failure, writes would depend on them.
            let live: Vec<NodeId> = live.into_iter().filter(can_write).collect();
            health.nodes_to_lose = health.nodes_to_lose.min(live.len().saturating_sub(majority));
            health.zone_to_lose &= zones.iter().all(|zone| {
                let elsewhere =
                    live.iter().filter(|id| map.node(**id).is_none_or(|node| node.zone != *zone));
                elsewhere.count() >= majority
            });
        }
        if map.shards.is_empty() {
            (health.nodes_to_lose, health.zone_to_lose) = (0, false);
        }
        let refusing: BTreeSet<u64> = sick::shards_rejecting_writes(cluster).collect();
        health.refusing_writes = refusing.into_iter().collect();
        health.sick_nodes = sick_nodes;
        health
    }

    /// Returns whether all keys are available.
    pub fn is_available(&self) -> bool {
        self.without_quorum.is_empty() && self.without_leader.is_empty()
    }

    /// Returns whether there are no problems.
    pub fn is_healthy(&self) -> bool {
        self.is_available()
            && self.under_replicated.is_empty()
            && self.refusing_writes.is_empty()
            && self.sick_nodes.is_empty()
            && self.silent_nodes.is_empty()
            && self.recovering.is_empty()
    }

    /// Returns the most severe problem and its remedy, or `None` if the cluster is healthy.
    pub fn verdict(&self) -> Option<(&'static str, String)> {
        let default_hint = || "see coracle node ls and coracle shard ls for details".to_owned();
        if !self.is_available() {
            let next = "start the nodes that are down; see coracle node ls and coracle shard ls";
            return Some(("some keys are unavailable", next.to_owned()));
        }
        let what = match (&*self.refusing_writes, self.is_healthy()) {
            (_, true) => return None,
            ([], false) => "all keys are available, but the cluster is degraded",
            (_, false) => "some shards reject writes",
        };
        let next = match (self.sick_nodes.first(), self.silent_nodes.first()) {
            (Some(sick), _) => sick.next.clone(),
            (None, Some(node)) => format!(
                "start n{node} again with its data directory. Only if it is permanently \
                 lost: start another node with --join, then run coracle node gone n{node}"
            ),
            (None, None) if self.nodes_missing > 0 && !self.under_replicated.is_empty() => {
                "start another node with --join to host the missing replicas".to_owned()
            }
            (None, None) => default_hint(),
        };
        Some((what, next))
    }

    /// Returns the first line of the `status` output.
    pub fn summary(&self) -> String {
        if !self.without_quorum.is_empty() {
            return format!(
                "Fault tolerance: lost. {} no quorum: bring nodes back",
                shards_with_verb(&self.without_quorum, "has", "have")
            );
        }
        if !self.refusing_writes.is_empty() {
            return format!(
                "Fault tolerance: none for writes. {} writes at the moment",
                shards_with_verb(&self.refusing_writes, "rejects", "reject")
            );
        }
        let nodes = match self.nodes_to_lose {
            0 => {
                return "Fault tolerance: none. Another node failure makes some keys unavailable"
                    .to_owned();
            }
            1 => "any 1 node".to_owned(),
            count => format!("any {count} nodes"),
        };
        let zone = if self.zone_to_lose { ", or any 1 zone," } else { "" };
        format!("Fault tolerance: can lose {nodes}{zone} without losing data or availability")
    }

    /// Returns one line per problem.
    pub fn problems(&self) -> Vec<String> {
        let shards = |ids: &[u64], what: &str| {
            let names: Vec<String> = ids.iter().map(u64::to_string).collect();
            (!ids.is_empty()).then(|| format!("{what}: shards {}", names.join(", ")))
        };
        let nodes: Vec<String> = self.silent_nodes.iter().map(|id| format!("n{id}")).collect();
        let unreachable = (!nodes.is_empty()).then(|| format!("unreachable: {}", nodes.join(", ")));
        let lists = [
            unreachable,
            shards(&self.without_quorum, "no quorum"),
            shards(&self.without_leader, "no leader"),
            shards(&self.refusing_writes, "rejecting writes"),
            shards(&self.under_replicated, "under-replicated"),
        ];
        let sick = self.sick_nodes.iter().map(SickNode::summary);
        let recovering = self.recovering.iter().map(|text| format!("recovering: {text}"));
        lists.into_iter().flatten().chain(sick).chain(recovering).collect()
    }
}

/// Starts a sentence about shards: `16 shards and the meta group have`. The meta group is shard 0,
/// which the cluster's shard count excludes.
pub(super) fn shards_with_verb(ids: &[u64], one: &str, many: &str) -> String {
    let count = ids.iter().filter(|id| **id != 0).count();
    let shards = plural(count, "shard", "shards");
    match (count, ids.contains(&0)) {
        (0, true) => format!("The meta group {one}"),
        (_, true) => format!("{shards} and the meta group {many}"),
        (1, false) => format!("{shards} {one}"),
        (_, false) => format!("{shards} {many}"),
    }
}

/// Returns whether a replica of `shard` follows a leader that runs but did not answer. Other nodes
/// forward requests to that leader.
fn leader_refuses_clients(cluster: &ClusterState, shard: ShardId) -> bool {
    let groups = cluster.nodes.values().flat_map(|status| &status.groups);
    let mut leaders = groups.filter(|group| group.shard == shard).filter_map(|group| group.leader);
    leaders.any(|node| sick::refuses_clients(cluster, node))
}

/// Returns whether a node reports that its replica of `shard` is not running. A replica with
/// damaged files still votes if it knows its term.
fn replica_is_down(status: &NodeStatus, shard: ShardId) -> bool {
    let mut groups = status.groups.iter().filter(|group| group.shard == shard).peekable();
    let is_down = |group: &GroupStatus| match group.role.as_str() {
        "absent" | "stopped" => true,
        role => role == "recovering" && group.term == 0,
    };
    groups.peek().is_some() && groups.all(is_down)
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeMap;

    use coracle_client::ClusterMap;
    use coracle_client::topology::{Node, Replica, ReplicaId, Shard};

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

    /// Evaluates a cluster whose nodes report no problems.
    fn of(map: &ClusterMap, nodes: &BTreeMap<NodeId, NodeStatus>) -> Health {
        Health::of(&ClusterState { map: map.clone(), nodes: nodes.clone(), problems: Vec::new() })
    }

    #[test]
    fn healthy_cluster_has_no_problems() {
        let map = map();
        let health = of(&map, &statuses(&map, &[1, 2, 3, 4, 5], 1));
        assert!(health.is_healthy() && health.zone_to_lose, "{health:?}");
        assert_eq!(
            health.summary(),
            "Fault tolerance: can lose any 1 node, or any 1 zone, without losing data or \
             availability"
        );
        assert_eq!(health.problems(), Vec::<String>::new());
    }

    #[test]
    fn a_node_without_replicas_does_not_count() {
        let map = map();
        let health = of(&map, &statuses(&map, &[1, 2, 3, 4], 1));
        assert_eq!((health.nodes_to_lose, health.zone_to_lose), (1, true));
        assert_eq!(health.problems(), ["unreachable: n5"]);
    }

    #[test]
    fn one_lost_voter_exhausts_fault_tolerance() {
        let map = map();
        let health = of(&map, &statuses(&map, &[1, 2, 4, 5], 1));
        assert!(health.is_available() && !health.is_healthy() && !health.zone_to_lose);
        assert!(health.summary().contains("none"), "{}", health.summary());
        assert_eq!(health.problems(), ["unreachable: n3", "under-replicated: shards 1"]);
    }

    #[test]
    fn remedy_suggests_node_gone_last() {
        let mut map = map();
        (map.voters_wanted, map.nodes) = (3, map.nodes[..3].to_vec());
        let next = |map: &ClusterMap| {
            let (_, next) =
                of(map, &statuses(map, &[1, 2], 1)).verdict().expect("a voter is missing");
            next
        };
        let unreachable = next(&map);
        let offsets =
            ["start n3 again", "--join", "node gone n3"].map(|words| unreachable.find(words));
        assert!(offsets[0].is_some() && offsets.is_sorted(), "{unreachable}");
        map.nodes[2].state = NodeState::Gone;
        assert!(next(&map).starts_with("start another node with --join"), "{}", next(&map));
    }

    #[test]
    fn no_leader_differs_from_no_quorum() {
        let map = map();
        let leaderless = of(&map, &statuses(&map, &[2, 3, 4, 5], 1));
        assert_eq!((leaderless.without_leader, leaderless.without_quorum), (vec![1], vec![]));
        let lost = of(&map, &statuses(&map, &[3, 4, 5], 1));
        assert!(lost.summary().contains("1 shard has no quorum"), "{}", lost.summary());
        assert_eq!((lost.without_leader, lost.without_quorum), (vec![], vec![1]));
    }

    #[test]
    fn meta_group_is_not_counted_as_a_shard() {
        for (without_quorum, expected) in [
            (vec![0], "lost. The meta group has no quorum"),
            (vec![0, 1, 2], "lost. 2 shards and the meta group have no quorum"),
            (vec![1, 2], "lost. 2 shards have no quorum"),
        ] {
            let summary = Health { without_quorum, ..Health::default() }.summary();
            assert!(summary.contains(expected), "{summary}");
        }
    }

    #[test]
    fn two_voters_in_one_zone_lose_zone_tolerance() {
        let mut map = map();
        map.shards[0].replicas[2].node = NodeId(4);
        let health = of(&map, &statuses(&map, &[1, 2, 3, 4, 5], 1));
        assert_eq!((health.nodes_to_lose, health.zone_to_lose), (1, false));
    }
    #[test]
    fn removed_nodes_are_ignored_but_decommissioning_nodes_count() {
        let mut map = map();
        map.voters_wanted = 3;
        map.nodes[3].state = NodeState::Gone;
        map.nodes[4].state = NodeState::Decommissioned;
        let health = of(&map, &statuses(&map, &[1, 2, 3], 1));
        assert!(health.is_healthy(), "{health:?}");
        map.nodes[2].state = NodeState::Decommissioning;
        let health = of(&map, &statuses(&map, &[1, 2, 3], 1));
        assert!(health.is_healthy(), "{health:?}");
        assert_eq!((health.nodes_to_lose, health.decommissioning_nodes), (1, vec![3]));
    }

    #[test]
    fn stopped_replica_on_a_live_node_does_not_count() {
        let map = map();
        for (role, term, nodes_to_lose) in
            [("absent", 0, 0), ("stopped", 1, 0), ("recovering", 0, 0), ("recovering", 1, 1)]
        {
            let mut nodes = statuses(&map, &[1, 2, 3, 4, 5], 1);
            let group = &mut nodes.get_mut(&NodeId(2)).expect("n2 responds").groups[0];
            (group.role, group.term) = (role.to_owned(), term);
            let health = of(&map, &nodes);
            assert_eq!(health.nodes_to_lose, nodes_to_lose, "{role} in term {term}");
            assert_eq!(health.under_replicated.is_empty(), nodes_to_lose > 0);
        }
    }

    #[test]
    fn shard_with_too_few_voters_is_under_replicated() {
        let mut map = map();
        map.voters_wanted = 3;
        map.shards[0].replicas.pop();
        let health = of(&map, &statuses(&map, &[1, 2, 3, 4, 5], 1));
        assert_eq!((health.under_replicated.clone(), health.nodes_to_lose), (vec![1], 0));
        assert_eq!(health.problems(), ["under-replicated: shards 1"]);
        // A shard is not under-replicated if the cluster has no further nodes.
        for node in &mut map.nodes[2..] {
            node.state = NodeState::Gone;
        }
        assert!(of(&map, &statuses(&map, &[1, 2], 1)).is_healthy());
    }
}
