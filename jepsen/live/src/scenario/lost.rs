//! Destroys a node and its disk, and checks that the cluster rebuilds its replicas on the other
//! nodes automatically.

use std::path::PathBuf;
use std::time::Duration;

use coracle_client::admin::{BalancingChange, OperationKind};
use coracle_client::{ClusterMap, NodeId};
use tokio::time::Instant;

use crate::cluster::process::{Cluster, Setup};
use crate::testbed::checked_load::{CheckedLoad, LoadShape};
use crate::testbed::moves::{self, MapWatch};
use crate::testbed::{block_on, conclude};

const POLL: Duration = Duration::from_millis(100);
/// Interval between progress lines.
const PROGRESS: Duration = Duration::from_secs(2);
/// Duration of the load before the node is lost.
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
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

impl Options {
    fn grace(&self) -> Duration {
        Duration::from_secs(self.grace)
    }
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    block_on(measure(opts))
}

async fn measure(opts: &Options) -> Result<bool, String> {
    let (shards, keys) = if opts.quick { (4, 2_000) } else { (16, 20_000) };
    let shape = LoadShape::during_moves(opts.rate, opts.keys.unwrap_or(keys), opts.seed);
    let cluster = Cluster::start_with(Setup {
        program: opts.program.clone(),
        nodes: opts.nodes,
        shards: opts.shards.unwrap_or(shards),
        ..Setup::default()
    });
    let mut cluster = cluster.await?;
    let client = cluster.client().clone();
    let change = BalancingChange { down_after: Some(opts.grace()), ..BalancingChange::default() };
    moves::set_balancing(&client, change).await?;
    let load = CheckedLoad::start(&client, shape).await?;
    let watch = MapWatch::start(&cluster)?;
    load.enter("before");
    tokio::time::sleep(WARM_UP).await;
    // Lose the most important node: the meta group's leader.
    let leaders = cluster.leaders().await;
    let victim = leaders.iter().find(|(shard, _)| shard.0 == 0).ok_or("no leader")?.1.at;
    let node = cluster.status(victim).await?.node.id;
    let map = client.admin().map().await.map_err(|error| error.to_string())?;
    let held = voters_on(&map, node);
    println!("n{node} is lost with its disk: it held {held} replicas and led the meta group");
    load.enter("lost");
    cluster.destroy(victim)?;
    let began = Instant::now();
    let took = wait_repaired(&cluster, node, opts, began).await;
    load.enter("after");
    if let Ok(took) = took {
        let behind = took.saturating_sub(opts.grace()).as_secs_f64();
        println!(
            "every shard has {} voters again after {:.1} s, {behind:.1} s after the grace period",
            map.voters_wanted,
            took.as_secs_f64()
        );
        tokio::time::sleep(WARM_UP).await;
    }
    let report = load.stop().await?;
    report.print_phases(3);
    let settled = moves::settle(&client).await.map(drop);
    let healthy = watch.check(&cluster).await?;
    let (lost, wrong) = (&report.lost, report.wrong());
    println!("{} acknowledged writes lost, {wrong} wrong answers", lost.len());
    lost.iter().take(10).for_each(|line| println!("  {line}"));
    took?;
    settled?;
    Ok(conclude(lost.is_empty() && wrong == 0 && healthy))
}

fn voters_on(map: &ClusterMap, node: NodeId) -> usize {
    let replicas = map.shards.iter().flat_map(|shard| &shard.replicas);
    replicas.filter(|replica| replica.voter && replica.node == node).count()
}

/// Counts the shards that have too few voters on the remaining nodes.
fn under_replicated(map: &ClusterMap, lost: NodeId) -> usize {
    let voters = |replicas: &[coracle_client::topology::Replica]| {
        replicas.iter().filter(|replica| replica.voter && replica.node != lost).count()
    };
    map.shards.iter().filter(|shard| voters(&shard.replicas) < map.voters_wanted).count()
}

/// Waits until `node` has no voters in the shard map and all shards are fully replicated. Prints
/// progress.
async fn wait_repaired(
    cluster: &Cluster,
    node: NodeId,
    opts: &Options,
    began: Instant,
) -> Result<Duration, String> {
    let admin = cluster.client().admin();
    let mut printed = began;
    loop {
        let map = admin.map().await;
        let operations = admin.operations().await;
        if let Ok(map) = &map
            && under_replicated(map, node) == 0
            && voters_on(map, node) == 0
        {
            return Ok(began.elapsed());
        }
        if printed.elapsed() >= PROGRESS {
            printed = Instant::now();
            let left = map.as_ref().map_or(0, |map| under_replicated(map, node));
            let repairs = operations.iter().flat_map(|all| &all.operations);
            let repair = repairs.into_iter().find(|known| known.kind == OperationKind::Repair);
            let repair = repair.map_or("no repair yet".to_owned(), moves::line);
            let at = began.elapsed().as_secs_f64();
            println!("{at:>5.0} s: {left} shards lack a voter; {repair}");
        }
        if began.elapsed() >= opts.grace() + Duration::from_secs(opts.within) {
            return Err(format!("n{node} was not replaced in time"));
        }
        tokio::time::sleep(POLL).await;
    }
}
