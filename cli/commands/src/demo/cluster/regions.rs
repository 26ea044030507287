//! Spreads the demo's nodes over three regions, with relays that delay the traffic between them.

use std::time::Duration;

use coracle_cli_base::failure::Failure;
use coracle_client::NodeId;
use coracle_client::admin::Layout;
use coracle_server_base::net::distances::Distances;
use coracle_server_base::net::{Listener, Net, RealNet};
use tokio::task::JoinSet;

use crate::demo::process::NodeSpec;

use super::{LocalCluster, Node};

/// The regions. The first is the home.
pub const REGIONS: [&str; 3] = ["fra", "ams", "lon"];

/// The setting that makes other nodes dial a node's relay.
const ADVERTISE: &str = "listen.advertise_peer=";

/// The relays. Dropping this stops them.
pub(super) struct Relays {
    distances: Distances,
    tasks: JoinSet<()>,
    /// The regions in which the ring `default` has voters.
    voting: &'static [&'static str],
}

/// Returns zones, such as `fra-a`, that give nodes the regions in turn.
pub fn region_zones() -> Vec<String> {
    let zones = ["a", "b", "c"].map(|zone| REGIONS.map(|region| format!("{region}-{zone}")));
    zones.concat()
}

impl Node {
    /// Returns the node's region, if its zone is one of [`region_zones`].
    fn region(&self) -> &str {
        self.zone().split('-').next().unwrap_or_default()
    }
}

impl LocalCluster {
    /// Puts each node into the region of its zone. Call it before [`LocalCluster::start`].
    pub async fn spread(&mut self, round_trip: Duration) -> Result<(), Failure> {
        if self.nodes.len() < REGIONS.len() {
            return Err(Failure::usage("three regions need three nodes").next("pass --nodes 5"));
        }
        self.place(round_trip, &REGIONS).await
    }

    /// Gives each node its region and a relay.
    pub(super) async fn place(
        &mut self,
        round_trip: Duration,
        voting: &'static [&'static str],
    ) -> Result<(), Failure> {
        let (distances, tasks) = (Distances::new(round_trip), JoinSet::new());
        self.relays = Some(Relays { distances, tasks, voting });
        let mut listeners = Vec::new();
        for _ in 0..self.nodes.len() {
            listeners.push(listen().await?);
        }
        // Node ids follow the order of the advertised addresses.
        listeners.sort_by_key(|listener| listener.local_address());
        for (index, listener) in listeners.into_iter().enumerate() {
            let region = format!("node.region={}", self.nodes[index].region());
            self.set(index, &region);
            self.set(index, &format!("raft.round_trip={}ms", round_trip.as_millis()));
            self.relay(index, listener);
        }
        Ok(())
    }

    /// Gives a new node a relay of its own, if the cluster has regions.
    pub(super) async fn add_relay(&mut self, index: usize) -> Result<(), Failure> {
        if self.relays.is_some() {
            self.relay(index, listen().await?);
        }
        Ok(())
    }

    /// Puts a node that has not started behind a relay.
    fn relay(&mut self, index: usize, listener: Box<dyn Listener>) {
        let Some(Relays { distances, tasks, .. }) = &mut self.relays else { return };
        let node = &mut self.nodes[index];
        let mut spec: NodeSpec = node.process.spec().clone();
        spec.settings.retain(|setting| !setting.starts_with(ADVERTISE));
        spec.settings.push(format!("{ADVERTISE}{}", listener.local_address()));
        let (target, region) = (spec.ports.peer.to_string(), node.region().to_owned());
        tasks.spawn(distances.clone().relay(listener, target, region));
        *node = Node::new(spec);
    }

    /// Returns the voters of a shard: two, two and one if three regions vote and have enough nodes.
    pub fn voters(&self) -> u32 {
        let nodes = self.nodes.len() as u32;
        let is_spread = self.relays.as_ref().is_some_and(|relays| relays.voting.len() > 1);
        if is_spread && nodes >= 5 { 5 } else { nodes.min(3) }
    }

    /// Returns the layout for `init`, which is empty without regions.
    pub(super) fn layout(&self) -> Layout {
        // The number of regions decides what the layout survives.
        match &self.relays {
            Some(relays) => Layout::new(relays.voting.iter().copied()).voters(self.voters()),
            None => Layout::default(),
        }
    }

    /// Returns the indexes of a region's running nodes, at least one.
    pub fn running_in(&self, region: &str) -> Result<Vec<usize>, Failure> {
        if self.relays.is_none() {
            return Err(Failure::usage("this demo has no regions: start it with --regions 3"));
        }
        if self.nodes.iter().all(|node| node.region() != region) {
            return Err(Failure::usage(format!("this demo has no region {region}")));
        }
        let runs = |node: &Node| node.region() == region && node.is_started();
        let indexes: Vec<usize> =
            (0..self.nodes.len()).filter(|at| runs(&self.nodes[*at])).collect();
        match indexes.is_empty() {
            true => Err(Failure::usage(format!("no node runs in {region}: r restarts them"))),
            false => Ok(indexes),
        }
    }

    /// Isolates a region's nodes from those of the others. Returns their indexes.
    pub async fn cut_off(&mut self, region: &str) -> Result<Vec<usize>, Failure> {
        let mut indexes = self.running_in(region)?;
        // A paused node cannot be told.
        indexes.retain(|index| !self.nodes[*index].is_paused);
        let others = self.nodes.iter().filter(|node| node.region() != region);
        let others: Vec<NodeId> = others.map(|node| node.id).collect();
        for index in &indexes {
            let node = &mut self.nodes[*index];
            let cut = self.client.admin().inject_fault(&node.address(), &others).await;
            cut.map_err(|error| Failure::call(format!("cut off {}", node.name()), &error))?;
            node.is_isolated = true;
        }
        Ok(indexes)
    }
}

async fn listen() -> Result<Box<dyn Listener>, Failure> {
    let listener = RealNet.listen("127.0.0.1:0").await;
    listener.map_err(|error| Failure::failed(format!("cannot listen for a relay: {error}")))
}
