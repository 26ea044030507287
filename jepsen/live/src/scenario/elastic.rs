//! Grows, shrinks, reshapes and restarts a cluster under a checked load. Verifies for each phase
//! that no request fails and that latency stays bounded.
//!
//! The test waits for a restarted node only through `/readyz`. It prints the client's attempts for
//! failed requests and, with `--slowest`, for the slowest ones.
//!
//! Because the test checks latency, `./x` gives it release servers. Run it on an idle machine and
//! watch the steal time of each phase: a busy hypervisor can raise latency tenfold, and such a
//! phase is checked like any other.
//!
//! The latency limit also detects a restarting node that keeps clients waiting until its replicas
//! are open, instead of sending them to another node.
//!
//! The latency check is sensitive to steal time. In a run of 663,903 requests without a failure,
//! p99 exceeded three times the baseline in 14 of 43 phases, all with 3 to 18 % steal time; the
//! other phases stayed within 2.6 times.

use std::time::Duration;

use coracle_client::topology::NodeState;
use coracle_client::{Client, ErrorKind};
use tokio::time::{Instant, sleep_until};

use crate::cluster::process::{Cluster, Setup};
use crate::testbed::checked_load::{CheckedLoad, LoadReport, LoadShape, Phase, SCANS};
use crate::testbed::moves::{self, Arcs, MapWatch, TIMEOUT};
use crate::testbed::servers::{Servers, with_progress};
use crate::testbed::{Testbed, until};

/// Minimum requests for a meaningful p99; smaller phases are not compared with the baseline.
const PHASE_REQUESTS_MIN: usize = 1_000;
/// Number of slowest requests printed for a phase that is too slow.
const SLOWEST: usize = 12;
/// Minimum fraction of the requested rate that the load must reach.
const RATE_MIN: f64 = 0.97;

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Minimum duration (default: 20; with --quick one round)
    #[arg(long, value_name = "N")]
    pub minutes: Option<f64>,
    /// Requests per second
    #[arg(long, value_name = "N", default_value_t = 500)]
    pub rate: u32,
    /// Percentage of requests that are scans
    #[arg(long, value_name = "PERCENT", default_value_t = SCANS,
        value_parser = clap::value_parser!(u32).range(0..=100))]
    pub scans: u32,
    /// Number of keys (default: 20,000; with --quick 2,000)
    #[arg(long, value_name = "N")]
    pub keys: Option<u64>,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub nodes: usize,
    /// Number of shards
    #[arg(long, value_name = "N", default_value_t = 8)]
    pub shards: u32,
    /// Maximum p99 of a phase, as a multiple of the baseline's
    #[arg(long, value_name = "TIMES", default_value_t = 3.0)]
    pub p99_times: f64,
    /// Negative control: nodes stop without transferring leadership; the run must fail
    #[arg(long)]
    pub no_drain: bool,
    /// Print the N slowest requests of every phase with their attempts, at most 200 (default: 12,
    /// only for phases that are too slow)
    #[arg(long, value_name = "N")]
    pub slowest: Option<usize>,
    /// Run a small, short smoke test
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
    let keys = opts.keys.unwrap_or(if opts.quick { 2_000 } else { 20_000 });
    let shape =
        LoadShape { scans: opts.scans, ..LoadShape::during_moves(opts.rate, keys, opts.seed) };
    let settings = vec![format!("test.skip_drain={}", opts.no_drain)];
    println!("{} nodes, {} shards, {settings:?}, {shape:?}", opts.nodes, opts.shards);
    let setup = Setup { nodes: opts.nodes, shards: opts.shards, settings, ..Setup::default() };
    opts.servers.run("elastic", setup, async |testbed| {
        // Disable the balancer, so that each phase contains only its own moves.
        moves::disable_balancer(testbed.cluster.client()).await?;
        let client = Client::builder().seeds(testbed.cluster.addresses());
        let client = client.name("coracle-jepsen-load").operation_timeout(shape.deadline);
        let client = client.connect_lazy().map_err(|error| error.to_string())?;
        let watch = MapWatch::start(&testbed.cluster)?;
        let steps = async |testbed: &mut Testbed, load: &CheckedLoad| {
            rounds(opts, &mut testbed.cluster, load).await
        };
        let report = testbed.beside_checked_load(client, shape, steps).await?;
        judge_requests(opts, testbed, &report);
        judge_latency(opts, testbed, &report);
        testbed.stop_map_watch(watch).await
    })
}

async fn rounds(opts: &Options, cluster: &mut Cluster, load: &CheckedLoad) -> Result<(), String> {
    let (minutes, base, least) = if opts.quick { (0.0, 15, 5) } else { (20.0, 90, 20) };
    let end = Instant::now() + Duration::from_secs_f64(opts.minutes.unwrap_or(minutes) * 60.0);
    let client = cluster.client().clone();
    // Let caches fill and connections open before measuring the baseline.
    phase(load, "warm up", base / 3, async { Ok(()) }).await?;
    phase(load, "baseline", base, async { Ok(()) }).await?;
    // Each round removes the oldest remaining node.
    for oldest in 0.. {
        phase(load, "add and rebalance", least, grow(cluster)).await?;
        phase(load, "drain", least, drain(cluster, oldest)).await?;
        phase(load, "decommission", least, decommission(cluster, oldest)).await?;
        let before = moves::arcs(&client).await?;
        phase(load, "split every shard", least, split(&client, &before)).await?;
        phase(load, "merge back", least, merge_back(&client, &before)).await?;
        phase(load, "rolling restart", least, roll(cluster, oldest + 1)).await?;
        if Instant::now() >= end {
            break;
        }
    }
    Ok(())
}

/// Runs `steps` as a phase of at least so many seconds. Unlike [`CheckedLoad::run_phase`], it reads
/// no keys back, which would add to the latency.
async fn phase(
    load: &CheckedLoad,
    name: &str,
    seconds: u64,
    steps: impl Future<Output = Result<(), String>>,
) -> Result<(), String> {
    println!("{name}");
    load.enter(name);
    let (end, line) = (Instant::now() + Duration::from_secs(seconds), || load.phase().line());
    with_progress(steps, line).await.map_err(|why| format!("{name}: {why}"))?;
    with_progress(sleep_until(end), line).await;
    println!("    {}", line());
    load.phase().problems().for_each(|problem| println!("      {problem}"));
    Ok(())
}

async fn grow(cluster: &mut Cluster) -> Result<(), String> {
    let at = cluster.add().await?;
    println!("        n{} has joined", at + 1);
    let client = cluster.client();
    loop {
        let plan = moves::wait_for_plan(client).await?;
        match client.admin().start_rebalance(&plan).await {
            Ok(operation) => return moves::done(client, operation.id).await,
            // The shard map changed after planning.
            Err(error) if error.kind() == ErrorKind::Conflict => println!("        {error}"),
            Err(error) => return Err(format!("apply: {error}")),
        }
    }
}

async fn drain(cluster: &Cluster, at: usize) -> Result<(), String> {
    let (began, node) = (Instant::now(), cluster.status(at).await?.node.id);
    cluster.client().admin().drain(node).await.map_err(|error| error.to_string())?;
    until(&format!("n{node} leads nothing"), TIMEOUT, async || {
        let groups = cluster.status(at).await?.groups;
        match groups.iter().filter(|group| group.role == "leader").count() {
            0 => Ok(()),
            led => Err(format!("it leads {led} shards")),
        }
    })
    .await?;
    println!("        n{node} leads nothing after {:.1?}", began.elapsed());
    Ok(())
}

async fn decommission(cluster: &mut Cluster, at: usize) -> Result<(), String> {
    let (node, admin) = (cluster.status(at).await?.node.id, cluster.client().admin());
    let (_, operation) = admin.decommission(node).await.map_err(|error| error.to_string())?;
    moves::done(cluster.client(), operation.ok_or("no operation")?.id).await?;
    let map = admin.map().await.map_err(|error| error.to_string())?;
    let state = map.node(node).map(|node| node.state);
    if state != Some(NodeState::Decommissioned) {
        return Err(format!("n{node} is {state:?} afterwards"));
    }
    let took = cluster.terminate(at).await?;
    println!("        n{node} is empty, and stopped in {took:.1?}");
    Ok(())
}

/// Splits every shard, one at a time.
async fn split(client: &Client, before: &Arcs) -> Result<(), String> {
    for shard in before.keys() {
        moves::halve(client, *shard).await?;
    }
    Ok(())
}

async fn merge_back(client: &Client, before: &Arcs) -> Result<(), String> {
    let halves = moves::arcs(client).await?;
    if halves.len() != before.len() * 2 {
        return Err(format!("{} shards became {}", before.len(), halves.len()));
    }
    for shard in before.keys() {
        let behind = halves.get(shard).ok_or_else(|| format!("shard {shard} is gone"))?.1;
        let right = halves.iter().find(|(_, (start, _))| *start == behind);
        let (right, _) = right.ok_or_else(|| format!("shard {shard} has no successor"))?;
        moves::merge(client, *shard, *right).await?;
    }
    let after = moves::arcs(client).await?;
    if after != *before {
        return Err(format!("shards changed from {before:?} to {after:?}"));
    }
    Ok(())
}

/// Restarts the nodes from `first` on.
async fn roll(cluster: &mut Cluster, first: usize) -> Result<(), String> {
    for at in first..cluster.len() {
        let took = cluster.terminate(at).await?;
        cluster.restart(at)?;
        moves::caught_up(cluster, at).await?;
        println!("        n{} stopped in {took:.1?}, and is back", at + 1);
    }
    Ok(())
}

/// Prints the attempts of all phases. No request may have failed, and the rate must be reached.
fn judge_requests(opts: &Options, testbed: &mut Testbed, report: &LoadReport) {
    let mut all = Phase::default();
    for phase in &report.phases {
        all.lasted += phase.lasted;
        all.failed.extend_from_slice(&phase.failed);
        for (tries, count) in &phase.attempts {
            *all.attempts.entry(*tries).or_default() += count;
        }
        for (cause, count) in &phase.causes {
            *all.causes.entry(cause.clone()).or_default() += count;
        }
    }
    println!("requests by number of attempts: {:?}\nfailed attempts by cause:", all.attempts);
    all.causes.iter().for_each(|(cause, count)| println!("{count:>8}: {cause}"));
    let (requests, seconds) = (report.requests(), all.lasted.as_secs_f64().max(1e-3));
    testbed.check(&format!("all {requests} requests in {seconds:.0} s succeed"), &all.failed);
    let rate = requests as f64 / seconds;
    let claim = format!("{rate:.0} requests a second are close to the requested {}", opts.rate);
    testbed.require(&claim, rate >= f64::from(opts.rate) * RATE_MIN);
}

/// Compares the p99 of each phase with the baseline's.
fn judge_latency(opts: &Options, testbed: &mut Testbed, report: &LoadReport) {
    // A request may start before the first phase has a name.
    let checked = || report.phases.iter().filter(|phase| !["", "warm up"].contains(&&*phase.name));
    let base = checked().next().map(Phase::quantiles).unwrap_or_default().p99;
    let mut slow = Vec::new();
    for phase in checked().filter(|phase| phase.took.len() >= PHASE_REQUESTS_MIN) {
        let times = phase.quantiles().p99.as_secs_f64() / base.as_secs_f64().max(1e-6);
        if times > opts.p99_times {
            slow.push(format!("{}: {times:.1} times", phase.name));
        }
        if let Some(count) = opts.slowest.or((times > opts.p99_times).then_some(SLOWEST)) {
            phase.slowest(count).for_each(|line| println!("  {}: {line}", phase.name));
        }
    }
    let claim = format!("each p99 is within {} times the baseline's {base:.1?}", opts.p99_times);
    testbed.check(&claim, &slow);
}
