//! Collects the shard map and every node's status, and derives each shard's leader from them.

use std::collections::BTreeMap;

use coracle_client::admin::{NodeProblem, NodeReport, NodeStatus};
use coracle_client::topology::{Node, NodeState, Shard};
use coracle_client::{Client, ClusterMap, NodeId, ShardId};
use coracle_proto::{rings, v1};
use coracle_server_diagnosis::{ClaimAdvice, Problem, Snapshot, is_in_contact};

use crate::args::Global;
use crate::context::client;
use crate::failure::Failure;
use crate::pinned;
use crate::survey::{Topic, is_refusal};

/// The shard map together with each node's own status report.
pub struct ClusterState {
    /// The shard map.
    pub map: ClusterMap,
    /// The status of each node that responded.
    pub nodes: BTreeMap<NodeId, NodeStatus>,
    /// The same as input of the diagnosis, with the problems that the nodes report.
    pub snapshot: Snapshot,
}

impl ClusterState {
    /// Queries all nodes concurrently.
    pub async fn fetch(client: &Client) -> Result<ClusterState, Failure> {
        Ok(ClusterState::fetch_with_warnings(client).await?.0)
    }

    /// Like `fetch`, and also returns the nodes' warnings. Fails if the caller may query no node,
    /// which says nothing about the cluster's health.
    pub async fn fetch_with_warnings(
        client: &Client,
    ) -> Result<(ClusterState, Vec<(NodeId, NodeProblem)>), Failure> {
        let answers = pinned::answers(client, Topic::Status).await;
        let (map, wire) = answers.maps()?.clone();
        let (mut nodes, mut warnings, mut refusal) = (BTreeMap::new(), Vec::new(), None);
        let mut wire_nodes = BTreeMap::new();
        for (node, answers) in answers.nodes {
            if let Some(advice) = answers.claim.as_ref().map(ClaimAdvice::of) {
                let (name, next) = (Problem::NotInitialized.name(), advice.next());
                warnings.push((node, NodeProblem::new(name, advice.evidence, next)));
            }
            match answers.status {
                Some(Ok(status)) => {
                    let report = NodeReport::from_wire(status.clone());
                    wire_nodes.insert(node.0, status);
                    nodes.insert(node, report.status);
                    warnings.extend(report.warnings.into_iter().map(|warning| (node, warning)));
                }
                Some(Err(error)) if is_refusal(&error) => {
                    let detail = format!("counted as unreachable, but refused the caller: {error}");
                    warnings.push((node, NodeProblem::new("refused", detail, "")));
                    refusal = Some(error);
                }
                Some(Err(_)) | None => {}
            }
        }
        let snapshot = Snapshot::from_client(Some(wire), wire_nodes);
        match refusal.filter(|_| nodes.is_empty()) {
            Some(error) => Err(Failure::call("read the status of the nodes", &error)),
            None => Ok((ClusterState { map, nodes, snapshot }, warnings)),
        }
    }

    /// Returns a node's state according to the map and its own report, ignoring reachability.
    pub fn state(&self, node: &Node) -> NodeState {
        match self.nodes.get(&node.id) {
            Some(status) if status.draining && node.state == NodeState::Active => {
                NodeState::Draining
            }
            _ => node.state,
        }
    }

    /// Returns the leader of each shard that has one.
    pub fn leaders(&self) -> BTreeMap<ShardId, NodeId> {
        let shards = self.map.shards.iter();
        let led = shards.map(|shard| (shard.id, leader(shard, &self.nodes)));
        led.filter_map(|(shard, leader)| leader.map(|leader| (shard, leader))).collect()
    }

    /// Returns the most voters of a shard that respond, and that one of them is in contact with.
    pub fn live_voters(&self, shard: &Shard) -> usize {
        let responding = || voters(shard).filter(|node| self.nodes.contains_key(node));
        let has_lost = |node: NodeId, other: NodeId| {
            let mut peers = self.snapshot.nodes.get(&node.0).into_iter().flat_map(|it| &it.peers);
            node != other && peers.any(|peer| peer.node == other.0 && !is_in_contact(peer))
        };
        let reached = |node| responding().filter(|other| !has_lost(node, *other)).count();
        responding().map(reached).max().unwrap_or(0)
    }

    /// Returns a shard's members as its leader sees them; none without a leader.
    pub fn members(&self, shard: &Shard) -> &[v1::MemberStatus] {
        let status = leader(shard, &self.nodes).and_then(|node| self.snapshot.nodes.get(&node.0));
        let group = status.and_then(|it| it.groups.iter().find(|group| group.shard == shard.id.0));
        group.map(|group| group.members.as_slice()).unwrap_or_default()
    }

    /// Returns the id of a shard's ring.
    pub fn ring_of(&self, shard: ShardId) -> u64 {
        self.snapshot.map.as_ref().map_or(rings::DEFAULT, |map| rings::of_shard(map, shard.0))
    }

    /// Returns the name of a shard's ring, if there are several.
    pub fn ring_label(&self, shard: ShardId) -> Option<String> {
        let map = self.snapshot.map.as_ref().filter(|map| rings::has_several(map))?;
        Some(rings::name(map, self.ring_of(shard)).to_owned())
    }

    /// Queries the cluster that the global options select.
    pub async fn of(global: &Global) -> Result<ClusterState, Failure> {
        let (_, client) = client(global).await?;
        ClusterState::fetch(&client).await
    }
}

/// Returns the entries that a member has not acknowledged, and the age of the oldest in
/// milliseconds. Both are unknown until it has answered the leader, which counts its whole log
/// against the member until then.
pub fn lag(member: &v1::MemberStatus) -> Option<(u64, u64)> {
    let is_known = member.heard_ms != u64::MAX || member.matched_index > 0;
    is_known.then_some((member.lag_entries, member.lag_ms))
}

/// Returns the nodes that host a shard's voters.
pub fn voters(shard: &Shard) -> impl Iterator<Item = NodeId> + '_ {
    shard.replicas.iter().filter(|replica| replica.voter).map(|replica| replica.node)
}

/// Returns a shard's leader: among the voters that claim leadership, the one with the highest term.
/// The leader hint in the shard map is not used.
pub fn leader(shard: &Shard, nodes: &BTreeMap<NodeId, NodeStatus>) -> Option<NodeId> {
    let group = |node: NodeId, id: ShardId| {
        nodes.get(&node)?.groups.iter().find(move |group| group.shard == id)
    };
    let claims = voters(shard).filter_map(|node| {
        let group = group(node, shard.id)?;
        (group.role == "leader").then_some((group.term, node))
    });
    claims.max().map(|(_, node)| node)
}
