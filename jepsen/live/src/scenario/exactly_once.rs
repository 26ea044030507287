//! Checks that each counter equals its number of acknowledged increments, despite leader changes,
//! lost responses and duplicated requests. `cluster::proxy` injects the last two.
//!
//! The negative control uses a new request id for every attempt. Retries of applied increments then
//! count twice, so the sum must drift. This shows that the faults exercise deduplication.
//!
//! The n increments of a counter must also return the values 1 to n, each once. Leaders change at
//! even intervals of the load's progress, and the load does not finish before the last change.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coracle_client::{Client, Outcome, ShardId};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster::process::{Cluster, Leader, Setup};
use crate::cluster::proxy::{FaultCounts, FaultRates, Proxies};
use crate::testbed::block_on;
use crate::testbed::counters::{Acked, INCREMENT_TIMEOUT, Verdict, check, key, read_back};
use crate::testbed::leaders::kill;

/// Interval between progress lines.
const PROGRESS: Duration = Duration::from_secs(10);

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
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

impl Options {
    fn increments(&self) -> u64 {
        self.increments.unwrap_or(if self.fresh_ids { 50_000 } else { 1_000_000 })
    }
}

/// All outcomes that the clients received.
#[derive(Debug, Default)]
struct Ledger {
    counters: Vec<Mutex<Acked>>,
    acknowledged: AtomicU64,
    /// Increments reported as not applied, and then reissued.
    refused: AtomicU64,
    unknown: Mutex<Vec<String>>,
}

/// Runs the test, prints the results, and returns whether it passed: every increment counted once
/// or, for the negative control, the sum drifted in every run.
pub fn run(opts: &Options) -> Result<bool, String> {
    let (runs, mut good) = (opts.runs.unwrap_or(if opts.fresh_ids { 3 } else { 1 }), 0);
    for number in 0..runs {
        let opts = Options { seed: opts.seed + number, ..opts.clone() };
        good += u64::from(block_on(one_run(&opts))?);
    }
    if opts.fresh_ids {
        println!("the control drifted in {good} of {runs} runs");
    }
    Ok(good == runs)
}

async fn one_run(opts: &Options) -> Result<bool, String> {
    let ids = if opts.fresh_ids { "a fresh request id on every attempt" } else { "request ids" };
    println!("seed {}: {} increments with {ids}", opts.seed, opts.increments());
    let setup = Setup { program: opts.program.clone(), nodes: opts.nodes, ..Setup::default() };
    let mut cluster = Cluster::start_with(setup).await?;
    let share = |count: u64| (MARGIN * count as f64 / opts.increments() as f64).min(0.5);
    let (drop, duplicate) = (share(opts.drops), share(opts.duplicates));
    let mix = FaultRates { drop, duplicate };
    let proxies = Proxies::start(&cluster.addresses(), mix, opts.seed).await?;
    let ledger = Arc::new(Ledger {
        counters: (0..opts.counters).map(|_| Mutex::default()).collect(),
        ..Ledger::default()
    });
    let began = Instant::now();
    let gate = watch::Sender::new(0);
    let mut load = load(opts, &cluster, &proxies, &ledger, gate.subscribe())?;
    let progress = tokio::spawn(print_progress(ledger.clone(), began));
    let changes = change_leaders(opts, &mut cluster, &ledger, &gate).await?;
    while let Some(worker) = load.join_next().await {
        worker.map_err(|error| format!("a worker: {error}"))?;
    }
    progress.abort();
    let took = began.elapsed();
    let found = read_back(&cluster.client().keyspace("default"), opts.counters).await?;
    let acked: Vec<Acked> = ledger.counters.iter().map(|acked| acked.lock().clone()).collect();
    let verdict = check(&acked, &found);
    Ok(summary(opts, &ledger, proxies.counts(), &changes, &verdict, took))
}

/// Starts the clients and their workers. Each increment takes a ticket and waits until `gate`
/// exceeds it.
fn load(
    opts: &Options,
    cluster: &Cluster,
    proxies: &Proxies,
    ledger: &Arc<Ledger>,
    gate: watch::Receiver<u64>,
) -> Result<JoinSet<()>, String> {
    let tickets = Arc::new(AtomicU64::new(0));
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
            workers.spawn(increment(
                client.clone(),
                ledger.clone(),
                tickets.clone(),
                opts.increments(),
                gate.clone(),
                StdRng::seed_from_u64(seed),
            ));
        }
    }
    Ok(workers)
}

async fn increment(
    client: Client,
    ledger: Arc<Ledger>,
    tickets: Arc<AtomicU64>,
    increments: u64,
    mut gate: watch::Receiver<u64>,
    mut random: StdRng,
) {
    loop {
        let ticket = tickets.fetch_add(1, Ordering::Relaxed);
        if ticket >= increments || gate.wait_for(|open| ticket < *open).await.is_err() {
            return;
        }
        let counter = random.random_range(0..ledger.counters.len());
        loop {
            let call = client.increment(key(counter), 1).timeout(INCREMENT_TIMEOUT);
            match call.await {
                Ok(done) => {
                    ledger.counters[counter].lock().values.push(done.value);
                    ledger.acknowledged.fetch_add(1, Ordering::Relaxed);
                    break;
                }
                Err(error) if error.outcome() == Outcome::NotApplied => {
                    ledger.refused.fetch_add(1, Ordering::Relaxed);
                }
                Err(error) => {
                    ledger.unknown.lock().push(format!("{}: {error}", key(counter)));
                    break;
                }
            }
        }
    }
}

async fn print_progress(ledger: Arc<Ledger>, began: Instant) {
    let mut before = 0;
    loop {
        tokio::time::sleep(PROGRESS).await;
        let acknowledged = ledger.acknowledged.load(Ordering::Relaxed);
        let rate = (acknowledged - before) as f64 / PROGRESS.as_secs_f64();
        before = acknowledged;
        let at = began.elapsed().as_secs_f64();
        println!("{at:>5.0} s: {acknowledged} increments, {rate:.0}/s");
    }
}

/// Counts of forced leader changes.
#[derive(Clone, Copy, Debug, Default)]
struct Changes {
    kills: u64,
    transfers: u64,
    /// Number of shard leaderships that moved as a result.
    leaderships: u64,
}

/// Spreads leader changes evenly over the increments. Each change happens under full load, and the
/// load cannot finish before the last one.
async fn change_leaders(
    opts: &Options,
    cluster: &mut Cluster,
    ledger: &Ledger,
    gate: &watch::Sender<u64>,
) -> Result<Changes, String> {
    let mut random = StdRng::seed_from_u64(opts.seed);
    let mut changes = Changes::default();
    let steps = opts.changes + 1;
    for step in 1..steps {
        gate.send_replace(opts.increments() * (step + 1) / steps);
        let due = opts.increments() * step / steps;
        let stuck = Instant::now() + 2 * INCREMENT_TIMEOUT;
        // Allow for the few increments with an unknown outcome, which are never acknowledged.
        while ledger.acknowledged.load(Ordering::Relaxed) + ledger.unknown.lock().len() as u64 * 2
            < due
        {
            if Instant::now() > stuck {
                return Err("the increments have stalled".to_owned());
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let before = cluster.leaders().await;
        match step % 2 {
            1 => changes.leaderships += kill(cluster, &before, &mut random).await?,
            _ => changes.leaderships += transfer(cluster, &before, &mut random).await?,
        }
        changes.kills += step % 2;
        changes.transfers += 1 - step % 2;
    }
    gate.send_replace(opts.increments());
    Ok(changes)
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

fn summary(
    opts: &Options,
    ledger: &Ledger,
    counts: FaultCounts,
    changes: &Changes,
    verdict: &Verdict,
    took: Duration,
) -> bool {
    let unknown = ledger.unknown.lock();
    println!(
        "{} increments by {} clients on {} counters in {:.0} s ({:.0}/s)",
        verdict.expected,
        opts.clients,
        opts.counters,
        took.as_secs_f64(),
        verdict.expected as f64 / took.as_secs_f64()
    );
    println!(
        "leader changes {} (required {}): {} kills, {} transfers; {} leaderships moved",
        changes.kills + changes.transfers,
        opts.changes,
        changes.kills,
        changes.transfers,
        changes.leaderships
    );
    println!("dropped responses: {} (required {})", counts.dropped, opts.drops);
    println!(
        "duplicated requests: {} (required {}): {} answered as applied, {} refused",
        counts.duplicated, opts.duplicates, counts.duplicates_applied, counts.duplicates_refused
    );
    println!(
        "increments refused and reissued: {}; with an unknown outcome: {}",
        ledger.refused.load(Ordering::Relaxed),
        unknown.len()
    );
    unknown.iter().take(5).for_each(|line| println!("  {line}"));
    let drift = verdict.sum - verdict.expected;
    println!("the sum is {}, expected {}: drift {drift}", verdict.sum, verdict.expected);
    if !opts.fresh_ids {
        verdict.wrong.iter().take(10).for_each(|line| println!("  {line}"));
    }
    let did_enough = counts.dropped >= opts.drops
        && counts.duplicated >= opts.duplicates
        && changes.kills + changes.transfers >= opts.changes;
    let passed = match opts.fresh_ids {
        true => drift != 0,
        false => {
            let all = verdict.sum == opts.increments() as i64;
            all && verdict.wrong.is_empty() && unknown.is_empty()
        }
    };
    let verdict = match (opts.fresh_ids, passed) {
        (false, true) if did_enough => "PASS: every increment counts once",
        (true, true) if did_enough => "PASS: the control drifts",
        (_, true) => "FAIL: too few faults were injected",
        (false, false) => "FAIL: an increment did not count exactly once",
        (true, false) => "FAIL: the control does not drift",
    };
    println!("{verdict}");
    passed && did_enough
}
