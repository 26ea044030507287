//! Starts a cluster of the old release, and switches its nodes between the two releases.

use std::path::PathBuf;
use std::time::Duration;

use coracle_client::{NodeId, ShardId};

use crate::cluster::operator::Operator;
use crate::cluster::process::Setup;
use crate::testbed::{Testbed, moves, until};

/// Indexes of the nodes. The first and the last share a zone, so replicas can move between them.
pub(super) const N1: usize = 0;
pub(super) const N2: usize = 1;
pub(super) const N3: usize = 2;
pub(super) const N4: usize = 3;
/// Initial number of shards; few, because each restart hands over their leaderships.
const SHARDS: u32 = 2;
/// Timeout for a condition that needs only nodes to reconnect, or a new shard map to reach them.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);
/// The metric that shows a snapshot, in both releases.
const SNAPSHOT_BYTES: &str = "coracle_snapshot_sent_bytes_total";

/// The program that a node runs.
#[derive(Clone, Copy)]
pub(super) enum Release {
    Old,
    New,
}

/// The binary of the previous release. The operator has the new one.
pub(super) struct OldProgram(PathBuf);

/// Starts three old nodes with all replicas, and a fourth without any.
pub(super) async fn start(operator: Operator, old: PathBuf) -> Result<Testbed<OldProgram>, String> {
    let setup = Setup { program: Some(old.clone()), nodes: 3, shards: SHARDS, ..Setup::default() };
    let mut testbed = Testbed::start(operator, setup, OldProgram(old)).await?;
    moves::disable_balancer(testbed.cluster.client()).await?;
    testbed.cluster.add().await?;
    testbed.operator.endpoints = testbed.cluster.addresses();
    Ok(testbed)
}

impl Testbed<OldProgram> {
    /// Returns a running node's id.
    pub(super) async fn id(&self, at: usize) -> Result<NodeId, String> {
        Ok(self.cluster.status(at).await?.node.id)
    }

    /// Starts a stopped node, without waiting for it.
    pub(super) fn start_as(&mut self, at: usize, release: Release) -> Result<(), String> {
        let program = match release {
            Release::Old => &self.extras.0,
            Release::New => &self.operator.program,
        };
        self.cluster.set_command(at, program, Vec::new());
        self.cluster.restart(at)
    }

    /// Stops a node cleanly, starts it as `release`, and waits until it responds.
    pub(super) async fn switch(&mut self, at: usize, release: Release) -> Result<(), String> {
        self.cluster.terminate(at).await?;
        self.start_as(at, release)?;
        self.cluster.wait_listening(at).await
    }

    /// Switches nodes one at a time, each once the previous one has caught up.
    pub(super) async fn roll(&mut self, nodes: &[usize], release: Release) -> Result<(), String> {
        for at in nodes.iter().copied() {
            self.switch(at, release).await?;
            moves::caught_up(&mut self.cluster, at).await?;
        }
        Ok(())
    }

    /// Transfers a shard's leadership between two nodes, in each direction. A transfer must succeed
    /// in one election, since those after a timeout could hide that the releases disagree on it.
    pub(super) async fn transfer_both_ways(
        &self,
        shard: ShardId,
        one: usize,
        other: usize,
    ) -> Result<(), String> {
        for (from, to) in [(one, other), (other, one)] {
            let what = format!("n{} transfers shard {shard} to n{}", from + 1, to + 1);
            until(&what, TIMEOUT, async || {
                let term = self.lead(shard, from).await?;
                match self.lead(shard, to).await? - term {
                    1 => Ok(()),
                    elections => Err(format!("it took {elections} elections")),
                }
            })
            .await?;
            println!("        {what} in one election");
        }
        Ok(())
    }

    /// Makes a node the leader of a shard by at most one transfer, and returns its term.
    pub(super) async fn lead(&self, shard: ShardId, at: usize) -> Result<u64, String> {
        let term = async || {
            let leaders = self.cluster.leaders().await;
            leaders.get(&shard).filter(|leader| leader.at == at).map(|leader| leader.term)
        };
        // The old release refuses a transfer to the leader itself.
        if let Some(term) = term().await {
            return Ok(term);
        }
        let (admin, to) = (self.cluster.client().admin(), self.id(at).await?);
        admin.transfer_leader(shard, Some(to)).await.map_err(|error| error.to_string())?;
        term().await.ok_or_else(|| format!("n{to} does not lead after the transfer"))
    }

    /// Moves a replica while n2 leads, or n3 if it leaves n2, so that this node's release writes the
    /// snapshot. Fails without one.
    pub(super) async fn move_replica(
        &self,
        shard: ShardId,
        from: usize,
        to: usize,
    ) -> Result<(), String> {
        self.cluster.lead_all(if from == N2 { N3 } else { N2 }).await?;
        let (client, from, to) = (self.cluster.client(), self.id(from).await?, self.id(to).await?);
        let before = moves::metric_sum(&self.cluster, SNAPSHOT_BYTES).await?;
        let admin = client.admin();
        let operation = until("the move begins", TIMEOUT, async || {
            admin.move_replica(shard, from, to).await.map_err(|error| error.to_string())
        });
        moves::done(client, operation.await?.id).await?;
        moves::settle(client).await?;
        let sent = moves::metric_sum(&self.cluster, SNAPSHOT_BYTES).await?.saturating_sub(before);
        println!("        shard {shard} moved from n{from} to n{to}: {sent} bytes of snapshots");
        if sent == 0 { Err(format!("shard {shard} moved without a snapshot")) } else { Ok(()) }
    }
}
