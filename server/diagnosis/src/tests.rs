//! Tests the diagnosis on snapshots: builds a healthy cluster, breaks it, and checks the findings.

mod availability;
mod resources;
mod slowness;
mod reports;
mod tolerance;
mod membership;
mod regions;
mod readiness;
mod rings;

use coracle_proto::v1::{self, NodeState, ReplicaRole, Severity};

use super::{
    COMMAND_EXAMPLES, Health, Problem, Snapshot, diagnose, replacement_notices, running_gone_nodes,
};

const GIB: u64 = 1 << 30;
const HOUR_MS: u64 = 3_600_000;

/// Builds a client's snapshot of a healthy cluster. The meta group and shards 1 and 2 are on n1 to
/// n3, and n1 leads them.
fn cluster(nodes: u64) -> Snapshot {
    cluster_with(nodes, 2, |_| (1..=nodes.min(3)).collect())
}

/// Builds a healthy cluster in zones a, b, c, a, …. The first of a shard's `voters` leads it.
fn cluster_with(nodes: u64, shards: u64, voters: impl Fn(u64) -> Vec<u64>) -> Snapshot {
    let mut map = v1::ShardMap { cluster_id: "c".to_owned(), ..Default::default() };
    let mut snapshot = Snapshot { now_ms: 100 * HOUR_MS, ..Snapshot::default() };
    for id in 1..=nodes {
        let node = v1::Node {
            id,
            zone: ["c", "a", "b"][id as usize % 3].to_owned(),
            state: NodeState::Active.into(),
            version: "0.2.0".to_owned(),
            peer_address: format!("n{id}:7500"),
            ..Default::default()
        };
        map.nodes.push(node.clone());
        snapshot.nodes.insert(id, healthy_status(node, nodes));
    }
    let role: i32 = ReplicaRole::Voter.into();
    for shard in 0..=shards {
        let voters = voters(shard);
        let replica = |&node: &u64| v1::Replica { id: node, node, role, ..Default::default() };
        let replicas = voters.iter().map(replica);
        map.shards.push(v1::Shard {
            id: shard,
            replicas: replicas.collect(),
            ..Default::default()
        });
        for &node in &voters {
            let mut group =
                v1::GroupStatus { shard, term: 1, leader_node: voters[0], ..Default::default() };
            group.role = if node == voters[0] { "leader" } else { "follower" }.to_owned();
            if node == voters[0] {
                let member = |&node: &u64| v1::MemberStatus { node, role, ..Default::default() };
                group.members = voters.iter().map(member).collect();
            }
            status(&mut snapshot, node).groups.push(group);
        }
    }
    Snapshot { map: Some(map), ..snapshot }
}

fn healthy_status(node: v1::Node, nodes: u64) -> v1::NodeStatusResponse {
    let peer = |node| v1::PeerStatus {
        node,
        address: format!("n{node}:7500"),
        connected: true,
        dials_in: true,
        silent_ms: 90,
        ..Default::default()
    };
    v1::NodeStatusResponse {
        peers: (1..=nodes).filter(|other| *other != node.id).map(peer).collect(),
        node: Some(node),
        cluster_id: "c".to_owned(),
        start_count: 1,
        uptime_ms: HOUR_MS,
        disk_free_bytes: 90 * GIB,
        disk_total_bytes: 100 * GIB,
        vitals: Some(v1::NodeVitals { sync_p99_us: 2_000, ..Default::default() }),
        ..Default::default()
    }
}

fn status(snapshot: &mut Snapshot, node: u64) -> &mut v1::NodeStatusResponse {
    snapshot.nodes.get_mut(&node).expect("the node reports")
}

fn vitals_of(snapshot: &mut Snapshot, node: u64) -> &mut v1::NodeVitals {
    status(snapshot, node).vitals.as_mut().expect("the node has vitals")
}

fn map(snapshot: &mut Snapshot) -> &mut v1::ShardMap {
    snapshot.map.as_mut().expect("the snapshot has a map")
}

fn set_state(snapshot: &mut Snapshot, node: u64, state: NodeState) {
    map(snapshot).nodes[node as usize - 1].state = state.into();
}

fn node_problem(name: &str, detail: &str) -> v1::NodeProblem {
    let (name, detail) = (name.to_owned(), detail.to_owned());
    v1::NodeProblem { name, detail, next: "the node's remedy".to_owned(), ..Default::default() }
}

/// Lets a node report a problem, and returns it.
fn report<'a>(snapshot: &'a mut Snapshot, node: u64, name: &str) -> &'a mut v1::NodeProblem {
    let problems = &mut status(snapshot, node).problems;
    problems.push(node_problem(name, "the node's detail"));
    problems.last_mut().expect("just added")
}

/// Lets `from` have no connection to `to`.
fn silence(snapshot: &mut Snapshot, from: u64, to: u64, silent_ms: u64) {
    for peer in status(snapshot, from).peers.iter_mut().filter(|peer| peer.node == to) {
        (peer.connected, peer.dials_in, peer.silent_ms) = (false, false, silent_ms);
    }
}

fn cut(snapshot: &mut Snapshot, one: u64, other: u64) {
    silence(snapshot, one, other, 60_000);
    silence(snapshot, other, one, 60_000);
}

fn kill(snapshot: &mut Snapshot, node: u64, silent_ms: u64) {
    snapshot.nodes.remove(&node);
    snapshot.unanswered.insert(node);
    for other in snapshot.nodes.keys().copied().collect::<Vec<_>>() {
        silence(snapshot, other, node, silent_ms);
    }
}

/// Lets `from` fail to dial `to`, which still dials it.
fn fail_dial(snapshot: &mut Snapshot, from: u64, to: u64) {
    let peers = status(snapshot, from).peers.iter_mut();
    peers.filter(|peer| peer.node == to).for_each(|peer| peer.connected = false);
}

/// Lets `new` advertise the peer address of `old`.
fn take_address(snapshot: &mut Snapshot, new: u64, old: u64) {
    let node = &mut map(snapshot).nodes[new as usize - 1];
    node.peer_address = format!("n{old}:7500");
    let node = node.clone();
    status(snapshot, new).node = Some(node);
}

/// Lets the voter on `node` lag in every shard that n1 leads.
fn lag(snapshot: &mut Snapshot, node: u64, lag_ms: u64) {
    let members = status(snapshot, 1).groups.iter_mut().flat_map(|group| &mut group.members);
    members.filter(|member| member.node == node).for_each(|member| member.lag_ms = lag_ms);
}

/// Adds a running read replica of shard 1 on `node`, and returns it.
fn add_learner(snapshot: &mut Snapshot, node: u64) -> &mut v1::Replica {
    let group = v1::GroupStatus { shard: 1, role: "learner".to_owned(), ..Default::default() };
    status(snapshot, node).groups.push(group);
    let role = ReplicaRole::Learner.into();
    let replicas = &mut map(snapshot).shards[1].replicas;
    replicas.push(v1::Replica { id: node, node, role, ..Default::default() });
    replicas.last_mut().expect("just added")
}

/// Returns what `node` knows without asking.
fn local(snapshot: &Snapshot, node: u64) -> Snapshot {
    let mut local = Snapshot { observer: Some(node), ..snapshot.clone() };
    local.nodes.retain(|other, _| *other == node);
    local.unanswered.clear();
    for peer in local.nodes.values_mut().flat_map(|status| &mut status.peers) {
        let Some(other) = snapshot.nodes.get(&peer.node) else { continue };
        let unreached = other.peers.iter().filter(|it| !it.connected || !it.dials_in);
        (peer.unreached, peer.lists_unreached) = (unreached.map(|it| it.node).collect(), true);
    }
    local
}

/// Lists the findings as `cause subject: consequence, consequence`, and checks their form.
fn found(snapshot: &Snapshot) -> Vec<String> {
    let name = |it: &v1::Finding| format!("{} {}", it.problem, it.subject).trim_end().to_owned();
    let line = |cause: &v1::Finding| {
        assert!(!cause.advice.is_empty() || !cause.command.is_empty(), "no remedy: {cause:?}");
        for finding in cause.consequences.iter().chain([cause]) {
            assert!(!finding.evidence.is_empty(), "{finding:?}");
            assert!(finding.command.is_empty() || has_example(&finding.command), "{finding:?}");
        }
        let consequences: Vec<String> = cause.consequences.iter().map(name).collect();
        match consequences.is_empty() {
            true => name(cause),
            false => format!("{}: {}", name(cause), consequences.join(", ")),
        }
    };
    diagnose(snapshot).findings().iter().map(line).collect()
}

fn has_example(command: &str) -> bool {
    let shape = |command: &str| command.replace(|char: char| char.is_ascii_digit(), "");
    COMMAND_EXAMPLES.iter().any(|example| shape(example) == shape(command))
}

fn first(snapshot: &Snapshot) -> v1::Finding {
    diagnose(snapshot).findings().first().expect("a finding").clone()
}

/// Lists the alerts as `problem/subject=value`.
fn alerts(snapshot: &Snapshot) -> Vec<String> {
    let alerts = diagnose(snapshot).alerts().into_iter();
    alerts.map(|(problem, subject, value)| format!("{problem}/{subject}={value}")).collect()
}

const NOTHING: [&str; 0] = [];

#[test]
fn a_healthy_cluster_has_no_findings_from_any_side() {
    assert_eq!(found(&Snapshot::default()), NOTHING);
    for nodes in 1..=5 {
        let mut snapshot = cluster(nodes);
        assert_eq!(found(&snapshot), NOTHING, "{nodes} nodes");
        for node in 1..=nodes {
            assert_eq!(found(&local(&snapshot, node)), NOTHING, "n{node} of {nodes}");
        }
        snapshot.nodes.values_mut().for_each(|status| status.vitals = None);
        assert_eq!(found(&snapshot), NOTHING, "{nodes} nodes of release 0.1");
    }
}

#[test]
fn no_problem_causes_itself() {
    fn depth(problem: Problem, above: usize) {
        assert!(above < Problem::ALL.len(), "{problem} is part of a cycle");
        super::finding::causes(problem).iter().for_each(|cause| depth(*cause, above + 1));
    }
    Problem::ALL.into_iter().for_each(|problem| depth(problem, 0));
}

#[test]
fn a_lost_zone_of_a_large_cluster_raises_one_alert_per_node() {
    let mut snapshot = cluster_with(99, 4_096, |shard| {
        let first = shard % 33 * 3;
        vec![first + 1, first + 2, first + 3]
    });
    for node in (3..=99).step_by(3) {
        kill(&mut snapshot, node, 60_000);
    }
    let diagnosis = diagnose(&snapshot);
    let alerts = diagnosis.alerts();
    assert_eq!(alerts.len(), 33);
    assert!(alerts.iter().all(|(problem, ..)| *problem == Problem::NodeDown));
    assert_eq!(alerts.iter().map(|(.., shards)| *shards).sum::<u64>(), 4_097);
    let response = diagnosis.to_response();
    assert_eq!((response.nodes, response.nodes_heard, response.shards), (99, 66, 4_096));
}

#[test]
fn a_response_keeps_the_most_urgent_findings() {
    let mut snapshot = Snapshot { observer: Some(2), ..cluster(60) };
    for node in 1..=60 {
        report(&mut snapshot, node, "clock_skew").detail = "x".repeat(5_000);
        report(&mut snapshot, node, "disk_full");
    }
    let response = diagnose(&snapshot).to_response();
    assert_eq!((response.findings.len(), response.omitted), (100, 20));
    assert!(response.findings[..60].iter().all(|it| it.severity() == Severity::Critical));
    assert_eq!(response.findings[60].evidence.len(), 1_000);
    assert_eq!((response.node, response.cluster_id.as_str()), (2, "c"));
}
