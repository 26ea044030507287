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

use std::path::PathBuf;
use std::time::Duration;

use coracle_client::topology::NodeState;
use coracle_client::{Client, ErrorKind};
use tokio::time::Instant;

use crate::cluster::process::{Cluster, Setup};
use crate::testbed::checked_load::{CheckedLoad, LoadReport, LoadShape, Phase, SCANS};
use crate::testbed::moves::{self, MapWatch, TIMEOUT};
use crate::testbed::{block_on, conclude};

/// Interval between progress lines.
const PROGRESS: Duration = Duration::from_secs(15);
/// Polling interval.
const POLL: Duration = Duration::from_millis(100);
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
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

impl Options {
    fn shape(&self) -> LoadShape {
        let keys = self.keys.unwrap_or(if self.quick { 2_000 } else { 20_000 });
        LoadShape { scans: self.scans, ..LoadShape::during_moves(self.rate, keys, self.seed) }
    }

    /// Returns the minimum duration of the load.
    fn duration(&self) -> Duration {
        let minutes = self.minutes.unwrap_or(if self.quick { 0.0 } else { 20.0 });
        Duration::from_secs_f64(minutes * 60.0)
    }

    /// Returns the duration of the baseline phase.
    fn base(&self) -> Duration {
        Duration::from_secs(if self.quick { 15 } else { 90 })
    }

    /// Returns the minimum duration of every other phase.
    fn phase_min(&self) -> Duration {
        Duration::from_secs(if self.quick { 5 } else { 20 })
    }
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(plan: &Options) -> Result<bool, String> {
    block_on(measure(plan))
}

/// State of a running test.
struct ElasticRun<'a> {
    opts: &'a Options,
    cluster: Cluster,
    load: CheckedLoad,
    /// Index of the oldest remaining node, which is removed next.
    oldest: usize,
}

async fn measure(plan: &Options) -> Result<bool, String> {
    let LoadShape { keys, rate, deadline, .. } = plan.shape();
    println!(
        "{} nodes, {} shards; {rate} requests/s on {keys} keys, deadline {deadline:?}{}",
        plan.nodes,
        plan.shards,
        if plan.no_drain { "; negative control: no draining" } else { "" }
    );
    let cluster = Cluster::start_with(Setup {
        program: plan.program.clone(),
        nodes: plan.nodes,
        shards: plan.shards,
        settings: vec![format!("test.skip_drain={}", plan.no_drain)],
        ..Setup::default()
    });
    let cluster = cluster.await?;
    // Disable the balancer, so that each phase contains only its own moves.
    moves::disable_balancer(cluster.client()).await?;
    let client = Client::builder().seeds(cluster.addresses()).name("coracle-jepsen-load");
    let client = client.operation_timeout(deadline).connect_lazy();
    let client = client.map_err(|error| error.to_string())?;
    let load = CheckedLoad::start(&client, plan.shape()).await?;
    let watch = MapWatch::start(&cluster)?;
    let mut run = ElasticRun { opts: plan, cluster, load, oldest: 0 };
    let done = run.rounds().await;
    let ElasticRun { load, mut cluster, .. } = run;
    if let Some(why) = cluster.unexpected_exit() {
        println!("WRONG: {why}");
    }
    let passed = verdict(plan, &load.stop().await?);
    let healthy = watch.check(&cluster).await?;
    done?;
    Ok(conclude(passed && healthy && cluster.unexpected_exit().is_none()))
}

impl ElasticRun<'_> {
    async fn rounds(&mut self) -> Result<(), String> {
        let (began, plan) = (Instant::now(), self.opts);
        // Let caches fill and connections open before measuring the baseline.
        self.begin("warm up");
        self.run_for(began, plan.base() / 3).await;
        let from = self.begin("baseline");
        self.run_for(from, plan.base()).await;
        loop {
            self.grow().await?;
            self.shrink().await?;
            self.split_and_merge().await?;
            self.roll().await?;
            if began.elapsed() >= plan.duration() {
                return Ok(());
            }
        }
    }

    fn begin(&self, name: &str) -> Instant {
        self.print_phase();
        println!("{name}");
        self.load.enter(name);
        Instant::now()
    }

    fn print_phase(&self) {
        let phase = self.load.phase();
        if !phase.took.is_empty() {
            println!("    {}", phase.line());
            phase.problems().for_each(|line| println!("      {line}"));
        }
    }

    /// Keeps the load running until `duration` after `from`.
    async fn run_for(&self, from: Instant, duration: Duration) {
        while from.elapsed() < duration {
            let left = duration.saturating_sub(from.elapsed());
            tokio::time::sleep(left.min(PROGRESS)).await;
            if left > PROGRESS {
                println!("    {}", self.load.phase().line());
            }
        }
    }

    async fn grow(&mut self) -> Result<(), String> {
        let from = self.begin("add and rebalance");
        let at = self.cluster.add().await?;
        println!("        n{} has joined", at + 1);
        let admin = self.cluster.client().admin();
        let operation = loop {
            let plan = moves::wait_for_plan(self.cluster.client()).await?;
            match admin.start_rebalance(&plan).await {
                Ok(operation) => break operation,
                // The shard map changed after planning.
                Err(error) if error.kind() == ErrorKind::Conflict => {
                    println!("        {error}");
                }
                Err(error) => return Err(format!("apply: {error}")),
            }
        };
        moves::done(self.cluster.client(), operation.id).await?;
        self.run_for(from, self.opts.phase_min()).await;
        Ok(())
    }

    async fn shrink(&mut self) -> Result<(), String> {
        let from = self.begin("drain");
        let at = self.oldest;
        self.oldest += 1;
        let node = self.cluster.status(at).await?.node.id;
        let admin = self.cluster.client().admin();
        admin.drain(node).await.map_err(|error| format!("drain: {error}"))?;
        loop {
            let groups = self.cluster.status(at).await?.groups;
            let led = groups.iter().filter(|group| group.role == "leader").count();
            if led == 0 {
                break;
            }
            if from.elapsed() >= TIMEOUT {
                return Err(format!("n{node} still leads {led} shards"));
            }
            tokio::time::sleep(POLL).await;
        }
        println!("        n{node} leads nothing after {:.1} s", from.elapsed().as_secs_f64());
        self.run_for(from, self.opts.phase_min()).await;
        let from = self.begin("decommission");
        let begun = admin.decommission(node).await;
        let (_, operation) = begun.map_err(|error| format!("decommission: {error}"))?;
        let operation = operation.ok_or("decommission: no operation")?;
        moves::done(self.cluster.client(), operation.id).await?;
        let map = admin.map().await.map_err(|error| error.to_string())?;
        let state = map.node(node).map(|node| node.state);
        if state != Some(NodeState::Decommissioned) {
            return Err(format!("n{node} is {state:?} after its decommission"));
        }
        let took = self.cluster.terminate(at).await?;
        println!("        n{node} is empty, and stopped in {:.1} s", took.as_secs_f64());
        self.run_for(from, self.opts.phase_min()).await;
        Ok(())
    }

    /// Splits every shard, one at a time, then merges the halves again.
    async fn split_and_merge(&mut self) -> Result<(), String> {
        let from = self.begin("split every shard");
        let client = self.cluster.client().clone();
        let before = moves::arcs(&client).await?;
        for shard in before.keys() {
            moves::halve(&client, *shard).await?;
        }
        self.run_for(from, self.opts.phase_min()).await;
        let from = self.begin("merge back");
        let halves = moves::arcs(&client).await?;
        if halves.len() != before.len() * 2 {
            return Err(format!("{} shards became {}", before.len(), halves.len()));
        }
        for shard in before.keys() {
            let behind = halves.get(shard).ok_or_else(|| format!("shard {shard} is gone"))?.1;
            let right = halves.iter().find(|(_, (start, _))| *start == behind);
            let (right, _) = right.ok_or_else(|| format!("shard {shard} has no successor"))?;
            moves::merge(&client, *shard, *right).await?;
        }
        let after = moves::arcs(&client).await?;
        if after != before {
            return Err(format!("shards changed from {before:?} to {after:?}"));
        }
        self.run_for(from, self.opts.phase_min()).await;
        Ok(())
    }

    async fn roll(&mut self) -> Result<(), String> {
        let from = self.begin("rolling restart");
        for at in self.oldest..self.cluster.len() {
            let took = self.cluster.terminate(at).await?;
            self.cluster.restart(at)?;
            moves::caught_up(&mut self.cluster, at).await?;
            println!("        n{} stopped in {:.1} s, and is back", at + 1, took.as_secs_f64());
        }
        self.run_for(from, self.opts.phase_min()).await;
        Ok(())
    }
}

/// Prints the phases and returns whether all guarantees held.
fn verdict(plan: &Options, report: &LoadReport) -> bool {
    let LoadReport { phases, lost, .. } = report;
    println!();
    report.print_phases(0);
    // A request may start before the first phase has a name.
    let checked = || phases.iter().filter(|phase| !["", "warm up"].contains(&&*phase.name));
    let base = checked().next().map(Phase::quantiles).unwrap_or_default().p99;
    let (failed, wrong, mut slow) = (report.failed(), report.wrong(), Vec::new());
    let mut all = Phase { name: "all".to_owned(), ..Phase::default() };
    for phase in phases {
        all.took.extend(&phase.took);
        all.lasted += phase.lasted;
        phase.attempts.iter().for_each(|(tries, n)| *all.attempts.entry(*tries).or_default() += n);
        phase
            .causes
            .iter()
            .for_each(|(cause, n)| *all.causes.entry(cause.clone()).or_default() += n);
    }
    for phase in checked().filter(|phase| phase.took.len() >= PHASE_REQUESTS_MIN) {
        let times = phase.quantiles().p99.as_secs_f64() / base.as_secs_f64().max(1e-6);
        if times > plan.p99_times {
            slow.push(format!("{}: p99 is {times:.1} times the baseline", phase.name));
        }
        if let Some(count) = plan.slowest.or((times > plan.p99_times).then_some(SLOWEST)) {
            slow.extend(phase.slowest(count).map(|line| format!("  {}: {line}", phase.name)));
        }
    }
    let rate = all.took.len() as f64 / all.lasted.as_secs_f64().max(1e-3);
    println!("\nrequests by number of attempts:");
    all.attempts.iter().for_each(|(tries, count)| println!("{tries:>8}: {count}"));
    println!("failed attempts by cause:");
    all.causes.iter().for_each(|(cause, count)| println!("{count:>8}: {cause}"));
    println!(
        "\n{} requests in {:.1} min ({rate:.0}/s): {failed} failed, {wrong} wrong answers, {} lost",
        all.took.len(),
        all.lasted.as_secs_f64() / 60.0,
        lost.len()
    );
    println!(
        "baseline p99 {:.1} ms, limit {} times that",
        base.as_secs_f64() * 1e3,
        plan.p99_times
    );
    report.problems().chain(lost.iter().take(20)).for_each(|line| println!("  {line}"));
    slow.iter().for_each(|line| println!("  {line}"));
    let is_slow = slow.iter().any(|line| !line.starts_with(' '));
    let enough = rate >= f64::from(plan.rate) * RATE_MIN;
    if !enough {
        println!("  reached {rate:.0} requests per second, below the requested {}", plan.rate);
    }
    report.is_clean() && !is_slow && enough
}
