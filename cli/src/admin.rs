//! Implements the operator commands, and collects the cluster state that they share.

pub mod cluster;
pub mod config;
pub mod context;
pub mod health;
pub mod keyspace;
pub mod node_lifecycle;
pub mod node;
pub mod operation;
pub mod pages;
pub mod plan;
pub mod quorum;
pub mod rebalance;
pub mod replica;
pub mod reshape;
pub mod ring;
pub mod shard;
pub mod wait;

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_client::admin::{NodeProblem, NodeStatus};
use coracle_client::topology::{Node, NodeState};
use coracle_client::{Client, ClusterMap, NodeId, ShardId};
use futures_util::future::join_all;

use crate::args::Global;
use crate::context::{EnvVars, Target, resolve};
use crate::failure::Failure;

/// Timeout of a node status request. A slower node is treated as down.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The shard map together with each node's own status report.
pub struct ClusterState {
    /// The shard map.
    pub map: ClusterMap,
    /// The status of each node that responded.
    pub nodes: BTreeMap<NodeId, NodeStatus>,
    /// The problems that those nodes report about themselves.
    pub problems: Vec<(NodeId, NodeProblem)>,
}

impl ClusterState {
    /// Queries all nodes concurrently.
    pub async fn fetch(client: &Client) -> Result<ClusterState, Failure> {
        let admin = client.admin();
        let map = admin.map().await.map_err(|error| Failure::call("read the shard map", &error))?;
        let asked = map.nodes.iter().map(|node| {
            let admin = admin.clone();
            async move {
                let report = admin.node_report(&node.address);
                let report = tokio::time::timeout(STATUS_TIMEOUT, report).await.ok()?.ok()?;
                // Another node may have reused the address of a removed one.
                (report.status.node.id == node.id).then_some((node.id, report))
            }
        });
        let reports = join_all(asked).await.into_iter().flatten();
        let (mut nodes, mut problems) = (BTreeMap::new(), Vec::new());
        for (node, report) in reports {
            nodes.insert(node, report.status);
            problems.extend(report.problems.into_iter().map(|problem| (node, problem)));
        }
        Ok(ClusterState { map, nodes, problems })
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
        let led = shards.map(|shard| (shard.id, health::leader(shard, &self.nodes)));
        led.filter_map(|(shard, leader)| leader.map(|leader| (shard, leader))).collect()
    }

    /// Queries the cluster that the global options select.
    pub async fn of(global: &Global) -> Result<ClusterState, Failure> {
        let (_, client) = client(global).await?;
        ClusterState::fetch(&client).await
    }
}

/// Resolves the target cluster from the global options and connects to it.
pub async fn client(global: &Global) -> Result<(Target, Client), Failure> {
    let target = resolve(global, &EnvVars::read())?;
    let client = target.client(global).await?;
    Ok((target, client))
}
