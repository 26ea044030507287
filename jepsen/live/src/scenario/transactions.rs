//! Runs transactions from every language on the same lists, beside transfers, counted
//! insertions and a guarded counter, while nodes are killed and shards split.

mod languages;

use std::path::PathBuf;
use std::time::Duration;

use coracle_client::{Client, ShardId};
use coracle_jepsen_check::checker::cycles::Step;
use coracle_jepsen_check::history::calls::Calls;
use coracle_jepsen_check::rng;
use coracle_jepsen_check::workload::Actor;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::chaos::workloads::{self, DynWorkload, StartContext};
use crate::cluster::process::Setup;
use crate::testbed::{Testbed, in_directory, until};
use languages::LANGUAGES;

const NODES: usize = 3;
/// Factor on the workloads' pauses: light enough for debug servers.
const PAUSE_TIMES: u32 = 2;
/// Mean pause between the transactions of each driver.
const LANGUAGE_PAUSE: Duration = Duration::from_millis(50);
/// Commits of each language between two faults.
const COMMITS_PER_STEP: usize = 10;
/// Deadline of each step; many elections on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Number of kills
    #[arg(long, value_name = "N", default_value_t = 30)]
    pub kills: usize,
    /// Random seed of the load
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// Keep logs, data and histories in this new or empty directory, even if the test passes
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Binary of the servers and the commands (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

/// The clients and their histories.
struct Load {
    /// The history of the append workload, which all languages share.
    appends: Calls<Vec<Step>>,
    workloads: Vec<Box<dyn DynWorkload>>,
    tasks: JoinSet<()>,
    drivers: JoinSet<Result<(), String>>,
    stop: watch::Sender<bool>,
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    in_directory("transactions", opts.program.clone(), opts.dir.as_deref(), async |mut operator| {
        operator.timeout = Some(TIMEOUT);
        let setup = Setup { nodes: NODES, shards: 4, ..Setup::default() };
        let mut testbed: Testbed = Testbed::start(operator, setup, ()).await?;
        let mut load = Load::start(&testbed, opts.seed).await?;
        let faults = disturb(&mut testbed, &mut load, opts.kills).await;
        let checked = load.check(&mut testbed).await;
        Ok(testbed.finish(faults.and(checked)).await)
    })
}

/// Kills the nodes in turn, each of which coordinates some commits. A split begins before the
/// first kills.
async fn disturb(testbed: &mut Testbed, load: &mut Load, kills: usize) -> Result<(), String> {
    for kill in 0..kills {
        load.advance().await?;
        if kill < NODES {
            let (shard, at) = (ShardId(kill as u64 + 1), coracle_client::admin::SplitAt::Size);
            let started = testbed.cluster.client().admin().split_shard(shard, at, false).await;
            testbed.say(&format!("split {shard}: {:?}", started.map(drop)));
        }
        testbed.crash(kill % NODES).await?;
        testbed.say(&format!("killed and restarted n{}", kill % NODES + 1));
    }
    load.advance().await
}

impl Load {
    async fn start(testbed: &Testbed, seed: u64) -> Result<Load, String> {
        let (began, seeds) = (Instant::now(), testbed.cluster.addresses());
        let appends = Calls::since(began);
        let workloads = workloads::of_transactions(began, appends.clone());
        let ((stop, stopped), mut tasks) = (watch::channel(false), JoinSet::new());
        let mut random = rng::of(seed, "workloads");
        for workload in &workloads {
            let made = workload.set_up(testbed.cluster.client().clone()).await;
            made.map_err(|error| format!("set up {}: {error}", workload.name()))?;
            workload.start(StartContext {
                builder: &|name, _| Client::builder().seeds(seeds.clone()).name(name),
                pause_times: PAUSE_TIMES,
                rng: &mut random,
                stop: &stopped,
                tasks: &mut tasks,
            })?;
        }
        let mut drivers = JoinSet::new();
        for (number, mode) in LANGUAGES {
            let (client, rng) = (testbed.cluster.client().clone(), rng::of(seed, mode.name()));
            let actor = Actor { number, client, rng, stop: stopped.clone(), pause: LANGUAGE_PAUSE };
            drivers.spawn(languages::drive(mode, seeds.join(","), actor, appends.clone()));
        }
        Ok(Load { appends, workloads, tasks, drivers, stop })
    }

    /// Waits until each language has committed more appends, or the run would be vacuous.
    async fn advance(&mut self) -> Result<(), String> {
        let known = self.appends.all().len();
        // The first client of the workload stands for Rust.
        let clients = LANGUAGES.map(|(number, mode)| (number, mode.name()));
        until("every language commits", TIMEOUT, async || {
            if let Some(ended) = self.drivers.try_join_next() {
                return Ok(Err(format!("a driver has ended: {ended:?}")));
            }
            let mut calls = self.appends.all().split_off(known);
            let appends = |step: &Step| matches!(step, Step::Append { .. });
            calls.retain(|call| call.is_ok() && call.act.iter().any(appends));
            for (number, name) in clients.into_iter().chain([(1, "rust")]) {
                let commits = calls.iter().filter(|call| call.client == number).count();
                if commits < COMMITS_PER_STEP {
                    return Err(format!("{name} has {commits} commits"));
                }
            }
            Ok(Ok(()))
        })
        .await?
    }

    /// Stops the clients, and checks their histories.
    async fn check(self, testbed: &mut Testbed) -> Result<(), String> {
        self.stop.send_replace(true);
        let stopped = async { (self.tasks.join_all().await, self.drivers.join_all().await) };
        let stopped = tokio::time::timeout(TIMEOUT, stopped).await;
        let (_, drivers) = stopped.map_err(|_| format!("calls still hang after {TIMEOUT:?}"))?;
        drivers.into_iter().collect::<Result<(), String>>()?;
        let client = testbed.new_client()?;
        workloads::judge(&self.workloads, testbed, &client, TIMEOUT).await
    }
}
