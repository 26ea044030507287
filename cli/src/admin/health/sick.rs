//! Finds reachable but unhealthy nodes, using their own reports, their peers' reports and
//! replication lag.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_client::admin::{GroupStatus, NodeProblem};
use coracle_client::{NodeId, ShardId};
use serde::Serialize;

use crate::admin::cluster_state::ClusterState;

/// Time without contact after which a peer counts as partitioned or down.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(5);

/// Lag beyond which a voter no longer adds fault tolerance. Longer than catch-up after a restart.
const LAG_MAX: Duration = Duration::from_secs(10);

/// Problem name under which a leader reports that its shard rejects writes. This is a symptom, so
/// it is listed by shard and not by node.
const WRITES_REFUSED: &str = "writes_refused";

/// A sick node: reachable but unhealthy.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SickNode {
    /// The node id.
    pub node: u64,
    /// Short problem name, such as `disk_full`.
    pub problem: String,
    /// Description, including measured values.
    pub detail: String,
    /// Suggested remedy.
    pub next: String,
}

impl SickNode {
    fn new(node: NodeId, problem: &NodeProblem) -> SickNode {
        let NodeProblem { name, detail, next, .. } = problem.clone();
        SickNode { node: node.0, problem: name, detail, next }
    }

    /// Returns whether the node's replicas still accept writes and so count toward fault tolerance.
    pub(super) fn can_write(&self) -> bool {
        const BLOCKING: [&str; 5] =
            ["disk_full", "disk_slow", "isolated", "old_copy", "replica_lagging"];
        !BLOCKING.contains(&self.problem.as_str())
    }

    /// Formats the problem as one line.
    pub(super) fn summary(&self) -> String {
        format!("n{}: {}. next: {}", self.node, self.detail, self.next)
    }
}

/// Returns the unhealthy nodes, with one entry per cause.
pub(super) fn find(cluster: &ClusterState) -> Vec<SickNode> {
    let reported = cluster.problems.iter().filter(|(_, problem)| problem.name != WRITES_REFUSED);
    let mut sick: Vec<SickNode> =
        reported.map(|(node, problem)| SickNode::new(*node, problem)).collect();
    for found in isolated(cluster).into_iter().chain(lagging(cluster)) {
        // A problem that the node reports itself explains the symptoms that its peers observe.
        if !sick.iter().any(|listed| listed.node == found.node && !listed.can_write()) {
            sick.push(found);
        }
    }
    sick.extend(refusing_clients(cluster));
    sick.sort_by_key(|sick| sick.node);
    sick
}

/// Returns whether a node did not answer although a peer is connected to it, so that it must be
/// running.
pub(super) fn refuses_clients(cluster: &ClusterState, node: NodeId) -> bool {
    let mut peers = cluster.nodes.values().flat_map(|status| &status.peers);
    !cluster.nodes.contains_key(&node) && peers.any(|peer| peer.node == node && peer.connected)
}

/// Finds members that only their peers can reach. A node that is short of file handles cannot
/// report that itself, because it refuses the CLI's connection too.
fn refusing_clients(cluster: &ClusterState) -> Vec<SickNode> {
    let sick = |node: NodeId| {
        let detail = "is connected to its peers, but does not answer new clients";
        let next = format!(
            "wait if n{node} is starting; if its log says that it rejects client connections, \
             raise ulimit -Hn or limits.connections and restart it"
        );
        SickNode::new(node, &NodeProblem::new("refusing_clients", detail, next))
    };
    let members = cluster.map.nodes.iter().filter(|node| !node.state.has_left());
    members.map(|node| node.id).filter(|node| refuses_clients(cluster, *node)).map(sick).collect()
}

/// Returns the shards whose leader reports that it rejects writes.
pub(super) fn shards_rejecting_writes(cluster: &ClusterState) -> impl Iterator<Item = u64> {
    let leaders = cluster.leaders();
    let refused = cluster.problems.iter().filter(|(_, problem)| problem.name == WRITES_REFUSED);
    refused
        .flat_map(|(node, problem)| problem.shards.iter().map(move |shard| (*node, *shard)))
        .filter(move |(node, shard)| !is_deposed(&leaders, *node, *shard))
        .map(|(_, shard)| shard.0)
}

/// Returns whether another node than `node` leads `shard`. An isolated leader does not learn of its
/// successor, and keeps reporting on the shard and its members.
fn is_deposed(leaders: &BTreeMap<ShardId, NodeId>, node: NodeId, shard: ShardId) -> bool {
    leaders.get(&shard).is_some_and(|leader| *leader != node)
}

/// Returns the damaged replicas that nodes report. A node-wide problem is listed once for the node,
/// not per replica.
pub(super) fn recovering(cluster: &ClusterState) -> Vec<String> {
    let texts = cluster.nodes.iter().flat_map(|(node, status)| {
        let problems = cluster.problems.iter().filter(move |(reporter, _)| reporter == node);
        let is_reported =
            move |text: &&String| problems.clone().any(|(_, problem)| problem.detail == **text);
        let texts = status.recovering.iter().filter(move |text| !is_reported(text));
        texts.map(move |text| format!("n{node}: {text}"))
    });
    texts.collect()
}

/// Finds nodes that the CLI can reach but that are cut off from most peers, in either direction.
fn isolated(cluster: &ClusterState) -> Vec<SickNode> {
    let others = cluster.nodes.len().saturating_sub(1);
    // Contact proves only that one of the two nodes can dial the other.
    let reaches = |from: NodeId, to: NodeId| {
        let mut peers = cluster.nodes[&from].peers.iter().filter(|peer| peer.node == to);
        peers.all(|peer| peer.connected && peer.silent <= CONTACT_TIMEOUT)
    };
    let cut_off_from = |node: NodeId| {
        let is_linked = |other: NodeId| reaches(other, node) && reaches(node, other);
        let cut_off = cluster.nodes.keys().filter(|other| **other != node && !is_linked(**other));
        cut_off.map(|other| format!("n{other}")).collect::<Vec<_>>()
    };
    let check_node = |node: &NodeId| {
        let cut_off = cut_off_from(*node);
        let next = format!("fix the network between n{node} and its peers");
        let detail = format!("responds to the CLI, but is cut off from {}", cut_off.join(", "));
        (cut_off.len() * 2 > others)
            .then(|| SickNode::new(*node, &NodeProblem::new("isolated", detail, next)))
    };
    cluster.nodes.keys().filter_map(check_node).collect()
}

/// Finds nodes whose voters lag far behind their leaders.
fn lagging(cluster: &ClusterState) -> Vec<SickNode> {
    let mut lag_by_node: BTreeMap<NodeId, (usize, Duration)> = BTreeMap::new();
    let leaders = cluster.leaders();
    let leads = |node: NodeId, group: &GroupStatus| {
        group.role == "leader" && !is_deposed(&leaders, node, group.shard)
    };
    let groups = cluster
        .nodes
        .iter()
        .flat_map(|(node, status)| status.groups.iter().map(move |group| (*node, group)));
    let led = groups.filter(|(node, group)| leads(*node, group));
    for member in led.flat_map(|(_, group)| &group.members) {
        if member.voter && member.lag > LAG_MAX && cluster.nodes.contains_key(&member.node) {
            let (shards, lag) = lag_by_node.entry(member.node).or_default();
            (*shards, *lag) = (*shards + 1, member.lag.max(*lag));
        }
    }
    let sick = |(node, (shards, lag)): (NodeId, (usize, Duration))| {
        let detail = format!("{shards} of its replicas are up to {} s behind", lag.as_secs());
        let next = format!("check the load and disk of n{node}; see coracle replica ls");
        SickNode::new(node, &NodeProblem::new("replica_lagging", detail, next))
    };
    lag_by_node.into_iter().map(sick).collect()
}

#[cfg(test)]
mod tests {
    use coracle_client::admin::{MemberStatus, PeerStatus};
    use coracle_client::topology::ReplicaId;

    use super::super::Health;
    use super::super::tests::{map, statuses};
    use super::*;

    fn cluster() -> ClusterState {
        let map = map();
        let nodes = statuses(&map, &[1, 2, 3, 4, 5], 1);
        ClusterState { map, nodes, problems: Vec::new() }
    }

    #[test]
    fn full_disk_is_reported_and_reduces_fault_tolerance() {
        let mut cluster = cluster();
        let next = "coracle node decommission n2";
        cluster
            .problems
            .push((NodeId(2), NodeProblem::new("disk_full", "3 MiB of disk free", next)));
        let health = Health::of(&cluster);
        assert!(health.is_available() && !health.is_healthy());
        assert_eq!(health.problems(), [format!("n2: 3 MiB of disk free. next: {next}")]);
        assert_eq!(health.nodes_to_lose, 0, "{}", health.summary());
        let (what, first) = health.verdict().expect("the cluster is degraded");
        assert!(what.starts_with("all keys are available") && first == next, "{what} {first}");
    }

    #[test]
    fn old_copy_is_reported_once_and_does_not_count() {
        let mut cluster = cluster();
        let (why, next) = ("this data directory is a copy", "start n4");
        cluster.nodes.get_mut(&NodeId(2)).expect("node responds").recovering = vec![why.to_owned()];
        cluster.problems.push((NodeId(2), NodeProblem::new("old_copy", why, next)));
        let health = Health::of(&cluster);
        assert_eq!(health.problems(), [format!("n2: {why}. next: {next}")]);
        assert_eq!((health.nodes_to_lose, health.is_healthy()), (0, false));
    }

    #[test]
    fn rejected_writes_take_priority_in_the_summary() {
        let mut cluster = cluster();
        let mut problem = NodeProblem::new(WRITES_REFUSED, "the disk of n2 is full", "");
        problem.shards = vec![ShardId(1)];
        cluster.problems.push((NodeId(1), problem));
        let health = Health::of(&cluster);
        assert_eq!(health.refusing_writes, [1]);
        assert!(health.summary().contains("1 shard rejects writes"), "{}", health.summary());
        assert_eq!(health.verdict().expect("wrong").0, "some shards reject writes");
    }

    #[test]
    fn node_reachable_only_by_the_cli_is_isolated() {
        let mut cluster = cluster();
        let peer = |node: u64, seconds: u64| PeerStatus {
            node: NodeId(node),
            address: String::new(),
            connected: seconds < 3,
            silent: Duration::from_secs(seconds),
        };
        for node in [1, 2, 4] {
            let status = cluster.nodes.get_mut(&NodeId(node)).expect("node responds");
            status.peers = vec![peer(3, 60), peer(5, 1)];
        }
        let health = Health::of(&cluster);
        let names: Vec<(u64, &str)> =
            health.sick_nodes.iter().map(|sick| (sick.node, sick.problem.as_str())).collect();
        assert_eq!(names, [(3, "isolated")]);
        assert!(health.sick_nodes[0].detail.ends_with("from n1, n2, n4"), "{health:?}");
        assert_eq!(health.nodes_to_lose, 0);
    }

    #[test]
    fn node_is_isolated_if_dialling_fails_in_one_direction() {
        // The peers cannot dial n3, or n3 cannot dial them.
        for failing in [[(1, 3), (2, 3), (4, 3)], [(3, 1), (3, 2), (3, 4)]] {
            let mut cluster = cluster();
            for (from, to) in failing {
                let (node, address, silent) = (NodeId(to), String::new(), Duration::ZERO);
                let status = cluster.nodes.get_mut(&NodeId(from)).expect("node responds");
                status.peers.push(PeerStatus { node, address, connected: false, silent });
            }
            let sick = find(&cluster);
            let names: Vec<(u64, &str)> =
                sick.iter().map(|sick| (sick.node, sick.problem.as_str())).collect();
            assert_eq!(names, [(3, "isolated")], "{failing:?}");
        }
    }

    #[test]
    fn node_reachable_only_by_its_peers_is_not_reported_as_down() {
        let mut cluster = cluster();
        cluster.nodes.remove(&NodeId(1));
        let (node, address, silent) = (NodeId(1), String::new(), Duration::ZERO);
        cluster.nodes.get_mut(&NodeId(2)).expect("node responds").peers =
            vec![PeerStatus { node, address, connected: true, silent }];
        let health = Health::of(&cluster);
        assert!(health.is_available(), "n1 still leads: {health:?}");
        let (_, next) = health.verdict().expect("the cluster is degraded");
        assert!(next.contains("n1") && next.contains("ulimit -Hn"), "{next}");
        assert!(next.starts_with("wait if n1 is starting"), "it may be opening replicas: {next}");
    }

    #[test]
    fn reports_of_a_deposed_leader_are_ignored() {
        let mut cluster = cluster();
        let mut refusal = NodeProblem::new(WRITES_REFUSED, "no majority answers", "");
        refusal.shards = vec![ShardId(1)];
        let isolation = NodeProblem::new("isolated", "reaches 1 of 3 nodes", "repair the network");
        cluster.problems = vec![(NodeId(1), isolation), (NodeId(1), refusal)];
        let old = &mut cluster.nodes.get_mut(&NodeId(1)).expect("node responds").groups[0];
        old.members = vec![MemberStatus {
            replica: ReplicaId(3),
            node: NodeId(3),
            voter: true,
            matched_index: 1,
            lag_entries: 1,
            lag: Duration::from_secs(90),
            heard: Some(Duration::from_secs(90)),
        }];
        assert_eq!(Health::of(&cluster).refusing_writes, [1], "n1 has no successor yet");
        let new = &mut cluster.nodes.get_mut(&NodeId(2)).expect("node responds").groups[0];
        (new.role, new.term) = ("leader".to_owned(), 2);
        let health = Health::of(&cluster);
        assert_eq!(health.problems(), ["n1: reaches 1 of 3 nodes. next: repair the network"]);
    }

    #[test]
    fn lag_is_reported_for_voters_only() {
        let mut cluster = cluster();
        let member = |node: u64, voter: bool| MemberStatus {
            replica: ReplicaId(node),
            node: NodeId(node),
            voter,
            matched_index: 1,
            lag_entries: 1_000,
            lag: Duration::from_secs(90),
            heard: Some(Duration::ZERO),
        };
        let leader = cluster.nodes.get_mut(&NodeId(1)).expect("node responds");
        leader.groups[0].members = vec![member(3, true), member(5, false)];
        let health = Health::of(&cluster);
        assert_eq!(health.problems().len(), 1, "{health:?}");
        assert!(health.problems()[0].starts_with("n3: 1 of its replicas are up to 90 s behind"));
        assert_eq!(health.nodes_to_lose, 0);
    }
}
