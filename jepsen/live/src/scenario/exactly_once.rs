//! Checks that each counter equals its number of acknowledged increments, despite leader changes,
//! lost responses and duplicated requests. `cluster::proxy` injects the last two.
//!
//! The negative control uses a new request id for every attempt. Retries of applied increments then
//! count twice, so the sum must drift. This shows that the faults exercise deduplication.
//!
//! The n increments of a counter must also return the values 1 to n, each once. Leaders change at
//! even intervals of the load's progress, and the load does not finish before the last change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coracle_client::{Client, Keyspace, Outcome, ShardId};
use coracle_jepsen_check::ledger::{Change, Ledger};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster::process::{Cluster, Leader, Setup};
use crate::cluster::proxy::{FaultCounts, FaultRates, Proxies};
use crate::testbed::Testbed;
use crate::testbed::counters::{self, INCREMENT_TIMEOUT};
use crate::testbed::leaders::kill;
use crate::testbed::servers::{Servers, with_progress};

/// Factor on the fault probabilities, so that random faults reach the required counts.
const MARGIN: f64 = 1.3;

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Number of increments (default: 1,000,000; with --fresh-ids 50,000)
    #[arg(long, value_name = "N")]
    pub increments: Option<u64>,
    /// Number of clients, each with its own id and connections
    #[arg(long, value_name = "N", default_value_t = 64)]
    pub clients: u64,
    /// Increments in flight per client
    #[arg(long, value_name = "N", default_value_t = 16)]
    pub in_flight: u64,
    /// Number of counters
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub counters: usize,
    /// Minimum number of leader changes, alternating kills and transfers
    #[arg(long, value_name = "N", default_value_t = 12)]
    pub changes: u64,
    /// Minimum number of dropped responses
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    pub drops: u64,
    /// Minimum number of duplicated requests
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    pub duplicates: u64,
    /// Negative control: use a new request id per attempt; passes if the sum drifts in every run
    #[arg(long)]
    pub fresh_ids: bool,
    /// Number of runs (default: 1; with --fresh-ids 3)
    #[arg(long, value_name = "N")]
    pub runs: Option<u64>,
    /// Random seed for faults, counters and victims
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub nodes: usize,
    /// The servers under test.
    #[command(flatten)]
    pub servers: Servers,
}

impl Options {
    fn increments(&self) -> u64 {
        self.increments.unwrap_or(if self.fresh_ids { 50_000 } else { 1_000_000 })
    }
}

/// What the workers share.
#[derive(Default)]
struct Work {
    ledger: Ledger,
    /// Increments that workers have taken on.
    tickets: AtomicU64,
    /// Those among them that are acknowledged or have an unknown outcome. Counting them in the
    /// ledger would block the workers.
    ended: AtomicU64,
}

/// Runs the test, prints the results, and returns whether it passed: every increment counted once
/// or, for the negative control, the sum drifted in every run.
pub fn run(opts: &Options) -> Result<bool, String> {
    for number in 0..opts.runs.unwrap_or(if opts.fresh_ids { 3 } else { 1 }) {
        let opts = Options { seed: opts.seed + number, ..opts.clone() };
        let setup = Setup { nodes: opts.nodes, ..Setup::default() };
        if !opts.servers.run("exactly-once", setup, async |testbed| steps(&opts, testbed).await)? {
            return Ok(false);
        }
    }
    Ok(true)
}

async fn steps(opts: &Options, testbed: &mut Testbed) -> Result<(), String> {
    let ids = if opts.fresh_ids { "a fresh request id on every attempt" } else { "request ids" };
    testbed.say(&format!("seed {}: {} increments with {ids}", opts.seed, opts.increments()));
    let share = |count: u64| (MARGIN * count as f64 / opts.increments() as f64).min(0.5);
    let rates = FaultRates { drop: share(opts.drops), duplicate: share(opts.duplicates) };
    let proxies = Proxies::start(&testbed.cluster.addresses(), rates, opts.seed).await?;
    let (began, gate, work) = (Instant::now(), watch::Sender::new(0), Arc::new(Work::default()));
    let workers = load(opts, &testbed.cluster, &proxies, &work, &gate)?;
    let line = || format!("{} increments", work.ended.load(Ordering::Relaxed));
    with_progress(change_leaders(opts, &mut testbed.cluster, &work, &gate), line).await?;
    with_progress(workers.join_all(), line).await;
    let rate = opts.increments() as f64 / began.elapsed().as_secs_f64();
    let refused = work.ledger.record().values().flatten().filter(|it| it.is_refused()).count();
    testbed.say(&format!("{}, {rate:.0}/s; {refused} were refused and reissued", line()));
    judge_faults(opts, testbed, proxies.counts());

    let keyspace = testbed.cluster.client().keyspace("default");
    let (sum, wrong) = counters::check(&keyspace, opts.counters, &work.ledger).await?;
    if opts.fresh_ids {
        let expected = work.ledger.acknowledged() as u64;
        testbed.require(&format!("the control drifts: {sum} for {expected}"), sum != expected);
    } else {
        let all = opts.increments();
        testbed.require(&format!("the sum of {all} increments is {sum}"), sum == all);
        testbed.check("every increment has a known outcome, and counts once", &wrong);
    }
    Ok(())
}

/// Requires that the proxies have injected enough faults.
fn judge_faults(opts: &Options, testbed: &mut Testbed, counts: FaultCounts) {
    let FaultCounts { dropped, duplicated, duplicates_applied, .. } = counts;
    let claim = format!("{dropped} responses were dropped, at least {}", opts.drops);
    testbed.require(&claim, dropped >= opts.drops);
    let claim = format!(
        "{duplicated} requests were duplicated, at least {}; {duplicates_applied} of them were \
         answered as applied",
        opts.duplicates
    );
    testbed.require(&claim, duplicated >= opts.duplicates);
}

/// Starts the clients and their workers. Each increment takes a ticket and waits until `gate`
/// exceeds it.
fn load(
    opts: &Options,
    cluster: &Cluster,
    proxies: &Proxies,
    work: &Arc<Work>,
    gate: &watch::Sender<u64>,
) -> Result<JoinSet<()>, String> {
    let mut workers = JoinSet::new();
    for number in 0..opts.clients {
        let mut builder = Client::builder()
            .seeds(cluster.addresses())
            .address_map(proxies.table())
            .name(format!("coracle-jepsen-{number}"));
        if opts.fresh_ids {
            builder = builder.unsafe_fresh_request_ids_for_tests();
        }
        let client = builder.connect_lazy().map_err(|error| error.to_string())?;
        for worker in 0..opts.in_flight {
            let seed = opts.seed ^ (number * opts.in_flight + worker + 1) << 20;
            let (keyspace, work) = (client.keyspace("default"), work.clone());
            workers.spawn(increment(opts.clone(), keyspace, work, gate.subscribe(), seed));
        }
    }
    Ok(workers)
}

async fn increment(
    opts: Options,
    keyspace: Keyspace,
    work: Arc<Work>,
    mut gate: watch::Receiver<u64>,
    seed: u64,
) {
    let (mut random, timeout) = (StdRng::seed_from_u64(seed), Some(INCREMENT_TIMEOUT));
    loop {
        let ticket = work.tickets.fetch_add(1, Ordering::Relaxed);
        if ticket >= opts.increments() || gate.wait_for(|open| ticket < *open).await.is_err() {
            return;
        }
        let key = counters::key(random.random_range(0..opts.counters));
        // A refused increment is reissued.
        loop {
            let result = work.ledger.write(&keyspace, &key, Change::Increment(1), timeout).await;
            if !result.is_err_and(|error| error.outcome() == Outcome::NotApplied) {
                break;
            }
        }
        work.ended.fetch_add(1, Ordering::Relaxed);
    }
}

/// Spreads leader changes evenly over the increments. Each change happens under full load, and the
/// load cannot finish before the last one.
async fn change_leaders(
    opts: &Options,
    cluster: &mut Cluster,
    work: &Work,
    gate: &watch::Sender<u64>,
) -> Result<(), String> {
    let (mut random, mut moved) = (StdRng::seed_from_u64(opts.seed), 0);
    let steps = opts.changes + 1;
    for step in 1..steps {
        gate.send_replace(opts.increments() * (step + 1) / steps);
        let due = opts.increments() * step / steps;
        let stuck = Instant::now() + 2 * INCREMENT_TIMEOUT;
        while work.ended.load(Ordering::Relaxed) < due {
            if Instant::now() > stuck {
                return Err("the increments have stalled".to_owned());
            }
            // A longer wait would let a small load reach its gate before the change.
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let before = cluster.leaders().await;
        moved += match step % 2 {
            1 => kill(cluster, &before, &mut random).await?,
            _ => transfer(cluster, &before, &mut random).await?,
        };
    }
    gate.send_replace(opts.increments());
    println!("{} kills and transfers have moved {moved} leaderships", opts.changes);
    Ok(())
}

/// Transfers the leadership of a random shard.
async fn transfer(
    cluster: &Cluster,
    before: &BTreeMap<ShardId, Leader>,
    random: &mut StdRng,
) -> Result<u64, String> {
    let shards: Vec<(&ShardId, &Leader)> = before.iter().filter(|(id, _)| id.0 != 0).collect();
    let at = random.random_range(0..shards.len().max(1));
    let (shard, leads) = shards.get(at).ok_or("no leader")?;
    let to = cluster.client().admin().transfer_leader(**shard, None).await;
    let to = to.map_err(|error| format!("transfer shard {shard}: {error}"))?;
    cluster.wait_new_leaders(&BTreeMap::from([(**shard, **leads)])).await?;
    println!("shard {shard}: leadership transferred from n{} to n{to}", leads.at + 1);
    Ok(1)
}
