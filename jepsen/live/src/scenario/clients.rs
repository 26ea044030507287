//! Checks the clients of all languages at once, through a driver program in each.
//!
//! 1. The conformance checks pass against the in-memory cluster and against real processes.
//! 2. Increments count once, registers are linearizable, and a read includes the write of its mark:
//!    in memory with lagging followers, and on real processes whose leaders are killed. Both lose
//!    answers. A run without lost answers or without reads on followers fails as vacuous.
//! 3. The negative control breaks the clients. Each of the three checks must then find violations.
//! 4. While the leaders are killed, watches, queue workers and subscriptions miss nothing.
//! 5. Each client follows the rules of a client. Only this part has the Rust client too.

mod consumers;
mod memory;
mod control;
mod workloads;
mod drivers;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use coracle_client::Client;
use coracle_client::testing::conformance;
use futures_util::FutureExt;
use futures_util::future::join_all;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::time::Instant;

use crate::cluster::process::{Cluster, Setup};
use crate::testbed::driver::{self, Driver, Mode};
use crate::testbed::leaders::kill;
use crate::testbed::servers::Servers;
use crate::testbed::{Testbed, block_on};
use consumers::Consumers;
use drivers::{Counts, Drivers, Load, Report};
use memory::MemoryCluster;

/// Lag of the in-memory followers: longer than a mark takes to reach the other process, and shorter
/// than a follower waits to catch up.
const LAG: Duration = Duration::from_millis(100);

/// Successful calls of each workload and language before and after each kill.
const CALLS_PER_STEP: u64 = 20;

/// Successful calls of each workload and language in a round of the negative control.
const CONTROL_CALLS: u64 = 3 * CALLS_PER_STEP;

/// Rounds in which the negative control must show every violation. One is usually enough.
const CONTROL_ROUNDS_MAX: u64 = 10;

/// The negative control begins with [`LAG`] and doubles it each round up to this, because on a busy
/// machine a read may arrive too late to be stale.
const CONTROL_LAG_MAX: Duration = Duration::from_secs(3);

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Test only this language
    #[arg(long, value_name = "LANGUAGE")]
    pub only: Option<Language>,
    /// Check only the rules of a client in proto/README.md: all, or these
    #[arg(long, value_name = "RULE", num_args = 0.., value_delimiter = ',')]
    pub rules: Option<Vec<String>>,
    /// Serve as the driver of the Rust client
    #[arg(long, value_name = "SETTINGS", hide = true)]
    pub driver: Option<String>,
    /// Kill 2 leaders instead of 30
    #[arg(long)]
    pub quick: bool,
    /// Random seed for calls, faults and victims
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// The servers under test.
    #[command(flatten)]
    pub servers: Servers,
}

/// The languages that have a client.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub enum Language {
    /// Rust, of which only the rules are checked here.
    Rust,
    /// Python, with asyncio and with blocking threads.
    Python,
    /// Node.js.
    Node,
    /// Go.
    Go,
}

impl Options {
    fn modes(&self) -> &'static [Mode] {
        match self.only {
            None => &[Mode::PythonAsyncio, Mode::PythonThreads, Mode::Node, Mode::Go],
            Some(Language::Rust) => &[Mode::Rust],
            Some(Language::Python) => &[Mode::PythonAsyncio, Mode::PythonThreads],
            Some(Language::Node) => &[Mode::Node],
            Some(Language::Go) => &[Mode::Go],
        }
    }

    /// Returns one mode of each language.
    fn rule_modes(&self) -> &'static [Mode] {
        match self.only {
            None => &[Mode::Rust, Mode::PythonAsyncio, Mode::Node, Mode::Go],
            Some(_) => &self.modes()[..1],
        }
    }
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    if let Some(settings) = &opts.driver {
        return block_on(driver::rust::serve(settings)).map(|()| true);
    }
    let chosen = rules::choose(opts.rules.as_deref().unwrap_or_default())?;
    let has_all_parts = opts.rules.is_none() && opts.only != Some(Language::Rust);
    let setup = Setup { nodes: 3, shards: 4, ..Setup::default() };
    opts.servers.run("clients", setup, async |testbed| {
        rules::check(testbed, opts.rule_modes(), &chosen).await?;
        if has_all_parts {
            on_processes(testbed, opts).await?;
            in_memory(testbed, opts).await?;
        }
        Ok(())
    })
}

async fn on_processes(testbed: &mut Testbed, opts: &Options) -> Result<(), String> {
    let admin = testbed.cluster.client().clone();
    let nodes: BTreeMap<_, _> =
        testbed.cluster.addresses().into_iter().map(|node| (node.clone(), node)).collect();
    conform(testbed, opts, "on processes", &admin, &nodes).await?;
    with_kills(testbed, opts, &nodes).await
}

async fn in_memory(testbed: &mut Testbed, opts: &Options) -> Result<(), String> {
    let memory = MemoryCluster::start().await?;
    let admin = memory.fake.client().await;
    // In turn, because both clusters run on this thread, and would delay each other.
    conform(testbed, opts, "in memory", &admin, &memory.address_map).await?;
    with_lag(testbed, opts).await
}

/// Runs the conformance checks from every language.
async fn conform(
    testbed: &mut Testbed,
    opts: &Options,
    place: &str,
    admin: &Client,
    nodes: &BTreeMap<String, String>,
) -> Result<(), String> {
    let runs = opts.modes().iter().map(|mode| async move {
        let (driver, name, began) = (Driver::start(*mode, nodes)?, mode.name(), Instant::now());
        let mut checks = Vec::new();
        let started = |check: &str| checks.push(check.to_owned());
        let run = conformance::run_subject(admin.admin(), driver.subject(), name, started);
        // A failed check panics, which prints its assertion.
        let passed = AssertUnwindSafe(run).catch_unwind().await.is_ok();
        let result = match passed {
            true => format!("{} checks in {:.0} s", checks.len(), began.elapsed().as_secs_f64()),
            false => checks.pop().unwrap_or_default(),
        };
        let claim = format!("{name} conforms {place}: {result}");
        Ok::<_, String>((claim, passed, driver.finish().await))
    });
    for run in join_all(runs).await {
        let (claim, passed, finished) = run?;
        testbed.require(&claim, passed);
        finished?;
    }
    Ok(())
}

/// Runs the workloads and the negative control in memory, where every follower lags.
async fn with_lag(testbed: &mut Testbed, opts: &Options) -> Result<(), String> {
    let memory = MemoryCluster::start().await?;
    memory.set_lag(LAG);
    let admin = memory.fake.client().await;
    let drivers = Drivers::start(opts.modes(), admin, &memory.address_map, opts.seed).await?;
    let steps = async {
        let calls = CALLS_PER_STEP * if opts.quick { 2 } else { 10 };
        check_at_lag(testbed, opts, &drivers, LAG, calls).await?;
        let Some(lag) = control(testbed, opts, &memory, &drivers).await? else { return Ok(()) };
        // Only this lag is known to expose a defective client. It cannot replace the short one,
        // because a follower that lags so far may refuse every read with a mark.
        if lag > LAG {
            check_at_lag(testbed, opts, &drivers, lag, CONTROL_CALLS).await?;
        }
        Ok::<_, String>(())
    };
    let done = steps.await;
    // A failed driver explains any other error.
    drivers.finish().await.and(done)
}

/// Checks the intact clients. The followers must already lag by `lag`.
async fn check_at_lag(
    testbed: &mut Testbed,
    opts: &Options,
    drivers: &Drivers,
    lag: Duration,
    calls: u64,
) -> Result<(), String> {
    let load = drivers.load(&format!("lag{}", lag.as_millis()), false).await?;
    let reports = load.run(opts.seed, load.advance(calls)).await?;
    judge(testbed, &format!("followers lag by {lag:?}"), &reports);
    Ok(())
}

/// Raises the lag until each check has found violations in each language's defective client.
/// Returns that lag, which stays set, or `None` if a check finds nothing, which is a violation.
async fn control(
    testbed: &mut Testbed,
    opts: &Options,
    memory: &MemoryCluster,
    drivers: &Drivers,
) -> Result<Option<Duration>, String> {
    let (mut expected, mut found) = (BTreeSet::new(), BTreeSet::new());
    let mut lag = LAG;
    for round in 0..CONTROL_ROUNDS_MAX {
        let load = drivers.load(&format!("control{round}"), true).await?;
        for report in load.run(opts.seed + round, load.advance(CONTROL_CALLS)).await? {
            for (rule, violations) in &report.violations {
                let case = (report.mode.name(), *rule);
                expected.insert(case);
                found.extend(violations.first().map(|_| case));
            }
        }
        if found == expected {
            testbed.say(&format!("the negative control violates every rule at a lag of {lag:?}"));
            return Ok(Some(lag));
        }
        lag = CONTROL_LAG_MAX.min(lag * 2);
        memory.set_lag(lag);
    }
    for (name, rule) in expected.difference(&found) {
        testbed.violation(format!("{name}, the negative control does not violate: {rule}"));
    }
    Ok(None)
}

/// Runs the workloads on real processes while leaders are killed.
async fn with_kills(
    testbed: &mut Testbed,
    opts: &Options,
    nodes: &BTreeMap<String, String>,
) -> Result<(), String> {
    let cluster = &mut testbed.cluster;
    let drivers = Drivers::start(opts.modes(), cluster.client().clone(), nodes, opts.seed).await?;
    let seeds = cluster.addresses().join(",");
    let mut consumers = Consumers::start(opts.modes(), cluster.client().clone(), &seeds).await?;
    let kills = if opts.quick { 2 } else { 30 };
    let reports = async {
        let load = drivers.load("kills", false).await?;
        let script = consumers.feed_during(kill_leaders(cluster, &load, kills, opts.seed));
        load.run(opts.seed, script).await
    };
    let reports = reports.await;
    let reports = drivers.finish().await.and(reports)?;
    let faults = format!("{kills} leaders killed");
    judge(testbed, &faults, &reports);
    consumers.check(testbed, &faults).await;
    Ok(())
}

/// Kills leaders one after the other. Every language makes progress before and after each kill.
async fn kill_leaders(
    cluster: &mut Cluster,
    load: &Load<'_>,
    kills: u32,
    seed: u64,
) -> Result<(), String> {
    let mut random = StdRng::seed_from_u64(seed);
    for _ in 0..kills {
        load.advance(CALLS_PER_STEP).await?;
        let leaders = cluster.leaders().await;
        kill(cluster, &leaders, &mut random).await?;
    }
    load.advance(CALLS_PER_STEP).await
}

/// Prints the reports, and records their violations.
fn judge(testbed: &mut Testbed, faults: &str, reports: &[Report]) {
    for report in reports {
        let name = report.mode.name();
        let Counts { calls, lost_answers, follower_reads } = report.counts;
        testbed.say(&format!(
            "{name}, {faults}, {lost_answers} answers lost: {} increments, {} register calls, {} \
             reads with a mark ({follower_reads} answers from followers)",
            calls.increments, calls.register_calls, calls.marked_reads,
        ));
        for (rule, found) in &report.violations {
            testbed.check(&format!("{name}, {faults}: {rule}"), found);
        }
    }
}
