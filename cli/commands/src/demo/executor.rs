//! Runs the interactive demo's commands, and tells the terminal and the console what they did.

use std::sync::Arc;
use std::time::Instant;

use coracle_cli_admin::admin::health::Health;
use coracle_cli_base::cluster_state::ClusterState;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{duration, plural};
use coracle_client::NodeId;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::cluster::{LocalCluster, Node};
use super::ledger::Ledger;
use super::load::heat_key;
use super::remote::{Board, NodeView, Order, Remote};
use super::screen::{Command, HELP, Screen};

/// Executor of interactive commands.
pub(super) struct Executor<'a> {
    cluster: &'a mut LocalCluster,
    screen: &'a Screen<'a>,
    ledger: Arc<Ledger>,
    board: watch::Sender<Board>,
    /// The writers of the hot key, while there is one.
    hot: Option<JoinSet<()>>,
}

impl<'a> Executor<'a> {
    pub(super) fn new(
        cluster: &'a mut LocalCluster,
        screen: &'a Screen<'a>,
        ledger: Arc<Ledger>,
    ) -> Executor<'a> {
        let board = watch::Sender::new(Board::default());
        let executor = Executor { cluster, screen, ledger, board, hot: None };
        executor.publish();
        executor
    }

    /// Returns the console's handle, and the commands that it sends.
    pub(super) fn remote(&self) -> (Remote, mpsc::Receiver<Order>) {
        let endpoints = self.cluster.nodes().iter().map(Node::address).collect();
        Remote::new(endpoints, self.ledger.clone(), self.board.subscribe())
    }

    /// Runs a command, and shows its result or its failure.
    pub(super) async fn execute(&mut self, command: Command) -> Result<(), Failure> {
        let result = self.dispatch(command).await;
        if let Err(failure) = &result {
            self.screen.event(&failure.what);
        }
        self.publish();
        result
    }

    fn publish(&self) {
        let view = |node: &Node| NodeView {
            id: node.id.0,
            zone: node.zone().to_owned(),
            state: node.fault().unwrap_or("running"),
        };
        self.board.send_modify(|board| {
            board.nodes = self.cluster.nodes().iter().map(view).collect();
            board.has_hot_key = self.hot.is_some();
        });
    }

    async fn dispatch(&mut self, command: Command) -> Result<(), Failure> {
        match command {
            Command::Kill(node) => {
                let index = self.node_index(node)?;
                let killed = self.cluster.kill(index);
                let shards = self.watch_fault(index, "killed", killed);
                self.cluster.reap(index).await;
                let name = self.cluster.nodes()[index].name();
                self.screen.event(&format!(
                    "killed {name} (leader of {shards} under load). r restarts it"
                ));
            }
            Command::Pause(node) => {
                let index = self.unpaused_index(node)?;
                self.cluster.set_paused(index, true);
                self.watch_fault(index, "paused", Instant::now());
                let name = self.cluster.nodes()[index].name();
                self.screen.event(&format!("{name} is paused. :restore lets it go on"));
            }
            Command::Partition(node) => {
                let index = self.unpaused_index(node)?;
                self.cluster.partition(index).await?;
                self.watch_fault(index, "isolated", Instant::now());
                let name = self.cluster.nodes()[index].name();
                self.screen
                    .event(&format!("{name} is isolated from its peers. :heal reconnects it"));
            }
            Command::KillRegion(region) => self.kill_region(region).await?,
            Command::PartitionRegion(region) => {
                if let Some(index) = self.cluster.cut_off(region).await?.first() {
                    self.watch_fault(*index, "isolated", Instant::now());
                }
                self.screen.event(&format!("{region} is cut off. :heal reconnects it"));
            }
            Command::Restart(node) => self.restart(node).await?,
            Command::Restore(node) => self.restore(node).await?,
            Command::Heal => {
                self.cluster.heal().await?;
                let free = self.cluster.nodes().iter().filter(|node| node.fault().is_none());
                free.for_each(|node| self.ledger.returned(node.id));
                self.screen.event("all partitions healed");
            }
            Command::Add => {
                let index = self.cluster.add().await?;
                let node = &self.cluster.nodes()[index];
                self.screen.event(&format!("{} has joined in zone {}", node.name(), node.zone()));
            }
            Command::Hot if self.hot.is_some() => {
                self.hot = None;
                self.screen.event("no key is hot any more");
            }
            Command::Hot => {
                self.hot = Some(heat_key(&self.cluster.client().keyspace("default"), &self.ledger));
                self.screen.event("many writers now put the key hot. :hot stops them");
            }
            Command::Status => self.status().await?,
            Command::Help => self.screen.line(HELP),
            Command::Quit => {}
        }
        Ok(())
    }

    async fn kill_region(&mut self, region: &str) -> Result<(), Failure> {
        let indexes = self.cluster.running_in(region)?;
        for index in &indexes {
            self.cluster.kill(*index);
        }
        self.watch_fault(indexes[0], "killed", Instant::now());
        for index in indexes {
            self.cluster.reap(index).await;
        }
        self.screen.event(&format!("killed all nodes in {region}. r restarts them"));
        Ok(())
    }

    /// Returns the index of the given node, by default the leader of the busiest shard among the
    /// nodes that run freely. Fails if it is not running.
    fn node_index(&self, node: Option<NodeId>) -> Result<usize, Failure> {
        let nodes = self.cluster.nodes();
        let is_free = |id: NodeId| nodes.iter().any(|node| node.id == id && node.fault().is_none());
        let shards = self.ledger.shards().into_values().filter(|shard| is_free(shard.node));
        let busiest = shards.max_by_key(|shard| shard.writes).map(|shard| shard.node);
        let running = nodes.iter().find(|node| node.is_started()).map(|node| node.id);
        let node = node.or(busiest).or(running);
        let node = node.ok_or_else(|| Failure::usage("no node is running: r restarts them"))?;
        let index = self.cluster.find(node)?;
        match nodes[index].is_started() {
            true => Ok(index),
            false => Err(Failure::usage(format!("n{node} is not running: :restart n{node}"))),
        }
    }

    fn unpaused_index(&self, node: Option<NodeId>) -> Result<usize, Failure> {
        let index = self.node_index(node)?;
        let node = &self.cluster.nodes()[index];
        match node.fault() {
            Some("paused") => {
                Err(Failure::usage(format!("{0} is paused: :restore {0}", node.name())))
            }
            _ => Ok(index),
        }
    }

    /// Begins to time the failover and to read the keys back. Returns how many shards the node led,
    /// in words.
    fn watch_fault(&self, index: usize, kind: &'static str, at: Instant) -> String {
        let id = self.cluster.nodes()[index].id;
        let stats = self.ledger.shards().into_iter().filter(|(_, stats)| stats.node == id);
        let led: std::collections::BTreeSet<_> = stats.map(|(shard, _)| shard).collect();
        let shards = plural(led.len(), "shard", "shards");
        self.ledger.watch_failover(id, led, at);
        self.ledger.ask_read_back();
        self.board.send_modify(|board| board.last_fault = kind);
        shards
    }

    async fn restore(&mut self, node: Option<NodeId>) -> Result<(), Failure> {
        let mut killed = Vec::new();
        for index in self.indexes(node)? {
            match self.cluster.nodes()[index].fault() {
                None => {}
                Some("killed") => killed.push(index),
                Some(_) => {
                    self.cluster.set_paused(index, false);
                    self.cluster.reconnect(index).await?;
                    self.welcome(index);
                }
            }
        }
        self.cluster.restart(&killed).await?;
        killed.into_iter().for_each(|index| self.welcome(index));
        Ok(())
    }

    async fn restart(&mut self, node: Option<NodeId>) -> Result<(), Failure> {
        let mut killed = self.indexes(node)?;
        killed.retain(|index| !self.cluster.nodes()[*index].is_started());
        if killed.is_empty() {
            return Err(Failure::usage("no node to restart"));
        }
        self.cluster.restart(&killed).await?;
        killed.into_iter().for_each(|index| self.welcome(index));
        Ok(())
    }

    /// Returns the index of the given node, by default those of all.
    fn indexes(&self, node: Option<NodeId>) -> Result<Vec<usize>, Failure> {
        match node {
            Some(node) => Ok(vec![self.cluster.find(node)?]),
            None => Ok((0..self.cluster.nodes().len()).collect()),
        }
    }

    fn welcome(&self, index: usize) {
        let node = &self.cluster.nodes()[index];
        self.ledger.returned(node.id);
        self.screen.event(&format!("{} is back", node.name()));
    }

    async fn status(&self) -> Result<(), Failure> {
        let state = ClusterState::fetch(self.cluster.client()).await?;
        let health = Health::of(&state);
        self.screen.line(&format!("  {}", health.summary()));
        for problem in health.problems() {
            self.screen.line(&format!("  ! {problem}"));
        }
        if let Some(failover) = self.ledger.failover() {
            let slowest = failover.first_writes.values().max();
            let slowest = slowest.map_or_else(|| "never".to_owned(), |after| duration(*after));
            let (recovered, led) = (failover.first_writes.len(), failover.led.len());
            self.screen.line(&format!(
                "  last fault: {recovered} of {led} shards recovered, the slowest after {slowest}"
            ));
        }
        Ok(())
    }
}
