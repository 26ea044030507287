//! Destroys a node and its disk, and checks that the cluster rebuilds its replicas on the other
//! nodes automatically.

use std::time::Duration;

use coracle_client::admin::{BalancingChange, OperationKind};
use coracle_client::topology::Shard;
use coracle_client::{ClusterMap, NodeId};
use tokio::time::{Instant, sleep};

use crate::cluster::process::Setup;
use crate::testbed::checked_load::{CheckedLoad, LoadShape};
use crate::testbed::moves::{self, MapWatch};
use crate::testbed::servers::Servers;
use crate::testbed::{Testbed, until};

/// Duration of the load before the node is lost, and after the repair.
const WARM_UP: Duration = Duration::from_secs(5);

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub nodes: usize,
    /// Number of shards (default: 16; with --quick 4)
    #[arg(long, value_name = "N")]
    pub shards: Option<u32>,
    /// Seconds for which a node may be unreachable before it counts as lost
    #[arg(long, value_name = "N", default_value_t = 10)]
    pub grace: u64,
    /// Deadline for the repair after the grace period, in seconds
    #[arg(long, value_name = "N", default_value_t = 180)]
    pub within: u64,
    /// Requests per second
    #[arg(long, value_name = "N", default_value_t = 200)]
    pub rate: u32,
    /// Number of keys (default: 20,000; with --quick 2,000)
    #[arg(long, value_name = "N")]
    pub keys: Option<u64>,
    /// Run a small smoke test
    #[arg(long)]
    pub quick: bool,
    /// Random seed
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// The servers under test.
    #[command(flatten)]
    pub servers: Servers,
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    let (shards, keys) = if opts.quick { (4, 2_000) } else { (16, 20_000) };
    let shape = LoadShape::during_moves(opts.rate, opts.keys.unwrap_or(keys), opts.seed);
    let (nodes, shards) = (opts.nodes, opts.shards.unwrap_or(shards));
    opts.servers.run("lost", Setup { nodes, shards, ..Setup::default() }, async |testbed| {
        let client = testbed.cluster.client().clone();
        let down_after = Some(Duration::from_secs(opts.grace));
        let change = BalancingChange { down_after, ..BalancingChange::default() };
        moves::set_balancing(&client, change).await?;
        let watch = MapWatch::start(&testbed.cluster)?;
        let steps =
            async |testbed: &mut Testbed, load: &CheckedLoad| lose(opts, testbed, load).await;
        testbed.beside_checked_load(client.clone(), shape, steps).await?;
        moves::settle(&client).await?;
        testbed.stop_map_watch(watch).await
    })
}

async fn lose(opts: &Options, testbed: &mut Testbed, load: &CheckedLoad) -> Result<(), String> {
    load.enter("before");
    sleep(WARM_UP).await;
    // Lose the most important node: the meta group's leader.
    let victim = testbed.controller().await?;
    let node = testbed.cluster.status(victim).await?.node.id;
    testbed.say(&format!("n{node} runs the controller, and is lost with its disk"));
    load.enter("lost");
    testbed.cluster.destroy(victim)?;
    let (began, limit) = (Instant::now(), Duration::from_secs(opts.grace + opts.within));
    until(&format!("n{node} is replaced"), limit, async || {
        let left = unrepaired(&testbed.shard_map().await?, node);
        if left == 0 {
            return Ok(());
        }
        let all = testbed.cluster.client().admin().operations().await;
        let all = all.map_err(|error| error.to_string())?.operations;
        let repair = all.iter().find(|known| known.kind == OperationKind::Repair);
        Err(format!("{left} shards are left; {:?}", repair.map(moves::line)))
    })
    .await?;
    let (took, grace) = (began.elapsed(), opts.grace);
    testbed.say(&format!("ok: repaired after {took:.1?}, with a grace period of {grace} s"));
    load.enter("after");
    sleep(WARM_UP).await;
    Ok(())
}

/// Counts the shards that have a voter on the lost node, or too few voters.
fn unrepaired(map: &ClusterMap, lost: NodeId) -> usize {
    let is_unrepaired = |shard: &&Shard| {
        let mut voters = shard.replicas.iter().filter(|replica| replica.voter);
        voters.clone().count() < map.voters_wanted || voters.any(|voter| voter.node == lost)
    };
    map.shards.iter().filter(is_unrepaired).count()
}
