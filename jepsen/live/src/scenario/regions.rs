//! Runs a cluster in three distant regions: uses every feature, moves the home and back, and kills
//! and cuts off the home.
//!
//! A checked load runs throughout in the other two regions, and none of its requests may fail.
//! Beside it run the workloads of watches, cached reads, transactions and locks. The commands and
//! the previous release's client reach all nodes without a delay.

mod continents;
mod extras;
mod latency;
mod rings;
mod upgrade;

use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_client::ShardId;
use coracle_jepsen_check::history::calls::Calls;
use coracle_jepsen_check::rng;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::chaos::workloads::{self, StartContext};
use crate::testbed::checked_load::CheckedLoad;
use crate::testbed::{Testbed, binary, in_directory, moves, until};
use extras::{BUCKET, Links, REGIONS, TIMEOUT, region_of};

const HOME: &str = REGIONS[0];
const SECOND: &str = REGIONS[1];
const THIRD: &str = REGIONS[2];

/// The workloads beside the checked load, and the factor on their pauses: light enough for debug
/// servers.
const WORKLOADS: [&str; 4] = ["feed", "cached", "append", "ticket"];
const PAUSE_TIMES: u32 = 8;

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Round trip between any two regions
    #[arg(long, value_name = "MS", default_value_t = 250, value_parser = clap::value_parser!(u64).range(10..=400))]
    pub round_trip_ms: u64,
    /// Three voters on four nodes, instead of five on six. With --rings, fewer kills and a short cut
    #[arg(long)]
    pub quick: bool,
    /// Test a ring on each of two continents instead, with TLS
    #[arg(long)]
    pub rings: bool,
    /// How long the link between the continents is cut (default: 300, or 20 with --quick)
    #[arg(long, value_name = "SECONDS", requires = "rings", value_parser = clap::value_parser!(u64).range(2..=604_800))]
    pub cut_seconds: Option<u64>,
    /// Binary of the previous release, whose client must work too, and which is upgraded
    #[arg(long, value_name = "FILE")]
    pub old: Option<PathBuf>,
    /// Keep logs, data and histories in this new or empty directory, even if the test passes
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Binary of the servers and the commands (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(options: &Options) -> Result<bool, String> {
    let old = options.old.clone().map(|path| binary(Some(path))).transpose()?;
    let old = old.as_deref();
    if old.is_none() {
        println!("no released client is tested: pass --old FILE");
    }
    let round_trip = Duration::from_millis(options.round_trip_ms);
    if options.rings {
        return rings::run(options, old, round_trip);
    }
    let voters = if options.quick { 3 } else { 5 };
    let (program, dir) = (&options.program, options.dir.as_deref());
    let passed = in_directory("regions", program.clone(), dir, async |operator| {
        let mut testbed = extras::start(operator, round_trip, voters).await?;
        let steps = run_under_load(&mut testbed, old).await;
        Ok(testbed.finish(steps).await)
    })?;
    let Some(previous) = old.filter(|_| passed) else { return Ok(passed) };
    let dir = dir.map(|dir| dir.join("upgrade"));
    in_directory("regions-upgrade", program.clone(), dir.as_deref(), async |operator| {
        upgrade::run(operator, previous, round_trip).await
    })
}

async fn run_under_load(testbed: &mut Testbed<Links>, old: Option<&Path>) -> Result<(), String> {
    latency::measure(testbed).await?;
    let (began, client) = (Instant::now(), testbed.client_in(SECOND)?);
    let (appends, mut workloads) = (Calls::since(began), workloads::all(began));
    workloads.extend(workloads::of_transactions(began, appends.clone()));
    workloads.retain(|workload| WORKLOADS.contains(&workload.name()));
    let ((stop, stopped), mut tasks) = (watch::channel(false), JoinSet::new());
    let (builder, mut random) = (testbed.builder_in(SECOND), rng::of(1, "workloads"));
    for workload in &workloads {
        let made = workload.set_up(client.clone()).await;
        made.map_err(|error| format!("set up {}: {error}", workload.name()))?;
        workload.start(StartContext {
            builder: &|name, _| builder.clone().name(name),
            pause_times: PAUSE_TIMES,
            rng: &mut random,
            stop: &stopped,
            tasks: &mut tasks,
        })?;
    }
    let load = CheckedLoad::start(&client, testbed.load_shape()).await?;
    load.set_clients(vec![(SECOND, client.clone()), (THIRD, testbed.client_in(THIRD)?)]);
    let steps = run_phases(testbed, &load, old).await;
    testbed.stop_load(load).await;
    steps?;
    stop.send_replace(true);
    let stopped = timeout(TIMEOUT, tasks.join_all()).await;
    stopped.map_err(|_| format!("calls still hang after {TIMEOUT:?}"))?;
    let commits = appends.all().iter().filter(|call| call.is_ok()).count();
    testbed.require(&format!("transactions commit ({commits})"), commits > 0);
    workloads::judge(&workloads, testbed, &client, TIMEOUT).await
}

async fn run_phases(
    testbed: &mut Testbed<Links>,
    load: &CheckedLoad,
    old: Option<&Path>,
) -> Result<(), String> {
    load.run_phase("split, move and merge", reshape(testbed)).await?;
    load.run_phase("lock and back up", run_commands(testbed)).await?;
    load.run_phase("cached reads", read_from_cache(testbed)).await?;
    load.run_phase("move the home", set_home(testbed, [SECOND, HOME, THIRD])).await?;
    load.run_phase("released client", use_old_client(testbed, old, "moved")).await?;
    load.run_phase("move it back", set_home(testbed, REGIONS)).await?;
    load.run_phase("kill the home", kill_home(testbed)).await?;
    load.run_phase("released client", use_old_client(testbed, old, "killed")).await?;
    load.run_phase("the home returns", restart_home(testbed)).await?;
    load.run_phase("cut the home off", async {
        testbed.extras.distances.cut_off(Some(HOME));
        testbed.wait_for_leaders_in(SECOND).await
    })
    .await?;
    testbed.extras.distances.cut_off(None);
    load.run_phase("rolling restart", restart_all(testbed)).await
}

async fn reshape(testbed: &Testbed<Links>) -> Result<(), String> {
    let (client, first) = (testbed.cluster.client(), ShardId(1));
    let before = moves::arcs(client).await?;
    moves::halve(client, first).await?;
    let map = moves::settle(client).await?;
    let child = map.shards.iter().find(|it| it.id.0 != 0 && !before.contains_key(&it.id));
    let child = child.ok_or("the split has left no new shard")?;
    let (mut holders, mut spare) = (Vec::new(), None);
    for at in 0..testbed.cluster.len() {
        let node = testbed.cluster.status(at).await?.node.id;
        match child.replicas.iter().any(|replica| replica.node == node) {
            true => holders.push((region_of(at), node)),
            false => spare = Some((region_of(at), node)),
        }
    }
    let (region, to) = spare.ok_or("every node has a replica of the new shard")?;
    let from = holders.iter().find(|it| it.0 == region).ok_or("a region has no voter")?.1;
    let admin = client.admin();
    let operation = until("the move begins", TIMEOUT, async || {
        admin.move_replica(child.id, from, to).await.map_err(|error| error.to_string())
    });
    moves::done(client, operation.await?.id).await?;
    moves::settle(client).await?;
    moves::merge(client, first, child.id).await?;
    moves::settle(client).await.map(drop)
}

async fn run_commands(testbed: &Testbed<Links>) -> Result<(), String> {
    let (operator, bucket) = (&testbed.operator, testbed.operator.file(BUCKET));
    operator.run("lock far -- true").await?;
    operator.run(&format!("backup create main --to {}", bucket.display())).await?;
    operator.run(&format!("backup verify {}/main", bucket.display())).await?;
    operator.shows("region ls", THIRD).await
}

/// Checks that a distant cache has hits, for which its watch must keep up.
async fn read_from_cache(testbed: &Testbed<Links>) -> Result<(), String> {
    let client = testbed.builder_in(THIRD).near_cache(1 << 20).connect().await;
    let client = client.map_err(|error| error.to_string())?;
    let bound = Duration::from_secs(1) + testbed.extras.round_trip * 8;
    until("a cached read needs no request", TIMEOUT, async || {
        client.get("latency").cached(bound).await.map_err(|error| error.to_string())?;
        let stats = client.cache_stats();
        if stats.hits > 0 { Ok(()) } else { Err(format!("{stats:?}")) }
    })
    .await?;
    client.close().await;
    Ok(())
}

async fn set_home(testbed: &Testbed<Links>, order: [&str; 3]) -> Result<(), String> {
    testbed.operator.run(&format!("ring set default --regions {} --yes", order.join(","))).await?;
    testbed.wait_for_leaders_in(order[0]).await
}

/// Writes, reads and scans with the previous release's command, which uses its client library.
async fn use_old_client<Extras>(
    testbed: &Testbed<Extras>,
    old: Option<&Path>,
    value: &str,
) -> Result<(), String> {
    let Some(program) = old else { return Ok(()) };
    let mut operator = testbed.operator.clone();
    operator.program = program.to_owned();
    operator.run(&format!("put released {value}")).await?;
    operator.shows("get released", value).await?;
    operator.shows("scan --prefix released", value).await?;
    Ok(())
}

async fn kill_home(testbed: &mut Testbed<Links>) -> Result<(), String> {
    for at in testbed.nodes_in(HOME) {
        testbed.cluster.kill(at)?;
    }
    testbed.wait_for_leaders_in(SECOND).await
}

async fn restart_home(testbed: &mut Testbed<Links>) -> Result<(), String> {
    for at in testbed.nodes_in(HOME) {
        testbed.cluster.restart(at)?;
    }
    testbed.wait_for_leaders_in(HOME).await
}

async fn restart_all(testbed: &mut Testbed<Links>) -> Result<(), String> {
    for at in testbed.nodes_in(HOME) {
        moves::caught_up(&mut testbed.cluster, at).await?;
    }
    for at in 0..testbed.cluster.len() {
        testbed.restart(at).await?;
    }
    Ok(())
}
