//! Reads through near caches as fast as possible while another client writes: first undisturbed,
//! then while nodes are killed and paused in turn. `checker::caches` finds the oldest answer.
//!
//! A reader records only the first and last of a key's equal answers, which are the extremes of
//! every rule, so the history stays small at millions of reads.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_client::{Client, Keyspace};
use coracle_jepsen_check::checker::caches::{self, CacheOp};
use coracle_jepsen_check::history::calls::{Call, CallEnd, Calls};
use coracle_jepsen_check::workload::cached::{self, BOUND};
use coracle_storage_env::fs::faulty::SeededRng;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::cluster::process::{Cluster, Setup};
use crate::testbed::Testbed;
use crate::testbed::servers::Servers;

const NODES: usize = 3;
/// Reading clients, each with its own cache. They are numbered from 1; the writer is 0.
const READERS: u32 = 2;
/// Number of keys.
const KEYS: u64 = 1_000;
/// Capacity of a near cache; enough for all keys.
const CACHE_BYTES: usize = 16 << 20;
/// Pause between writes.
const WRITE_PAUSE: Duration = Duration::from_millis(10);
/// Duration of the phase without faults.
const UNDISTURBED: Duration = Duration::from_secs(10);
/// Duration of a fault, and of the pause after it. Several bounds, so that a cache which ignored
/// its silent node would give an old answer.
const FAULT: Duration = Duration::from_secs(4);
/// Lowest hit rate of a phase. Below it the bound would hold only because little is cached.
const HIT_PERCENT_MIN: f64 = 90.0;

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Number of faults; six kill and pause each node once
    #[arg(long, value_name = "N", default_value_t = 6)]
    pub faults: usize,
    /// The servers under test.
    #[command(flatten)]
    pub servers: Servers,
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(options: &Options) -> Result<bool, String> {
    let setup = Setup { nodes: NODES, shards: 6, ..Setup::default() };
    options.servers.run("near-cache", setup, async |testbed| {
        phase(testbed, "undisturbed", 0).await?;
        phase(testbed, "killed and paused", options.faults).await
    })
}

async fn phase(testbed: &mut Testbed, name: &str, faults: usize) -> Result<(), String> {
    let cluster = &mut testbed.cluster;
    let (stop, stopped) = watch::channel(false);
    let (began, calls) = (Instant::now(), Calls::since(Instant::now()));
    let (mut clients, mut readers) = (Vec::new(), Vec::new());
    for number in 1..=READERS {
        let builder = Client::builder().seeds(cluster.addresses()).near_cache(CACHE_BYTES);
        let client = builder.connect().await.map_err(|error| format!("a reader: {error}"))?;
        let reader = read(client.keyspace("default"), calls.clone(), number, stopped.clone());
        readers.push(tokio::spawn(reader));
        clients.push(client);
    }
    let writer = tokio::spawn(write(cluster.client().keyspace("default"), calls.clone(), stopped));
    let disturbed = disturb(cluster, faults).await;
    stop.send_replace(true);
    let seconds = began.elapsed().as_secs_f64();
    disturbed?;
    writer.await.map_err(|error| format!("the writer: {error}"))?;
    let (mut history, mut answered, mut failed) = (calls.all(), 0_u64, 0_u64);
    let writes = history.iter().filter(|call| call.is_ok()).count();
    for reader in readers {
        let reads = reader.await.map_err(|error| format!("a reader: {error}"))?;
        history.extend(reads.extremes);
        (answered, failed) = (answered + reads.answered, failed + reads.failed);
    }
    let hits: u64 = clients.iter().map(|client| client.cache_stats().hits).sum();
    let hit_percent = 100.0 * hits as f64 / answered.max(1) as f64;
    let verdict = caches::check(&history);
    let (rate, age_ms) = (answered as f64 / seconds, verdict.age_us_max / 1_000);
    testbed.say(&format!("{name}: {rate:.0} reads a second, {failed} failed, {writes} writes"));
    let claim = format!("{name}: {hit_percent:.3} % hits, at least {HIT_PERCENT_MIN}");
    testbed.require(&claim, hit_percent >= HIT_PERCENT_MIN && writes > 0);
    let claim = format!("{name}: the oldest answer was {age_ms} ms old, with a bound of {BOUND:?}");
    testbed.check(&claim, &Vec::from_iter(verdict.violations.iter().map(ToString::to_string)));
    Ok(())
}

/// Kills and pauses nodes alternately, one at a time.
async fn disturb(cluster: &mut Cluster, faults: usize) -> Result<(), String> {
    sleep(if faults == 0 { UNDISTURBED } else { FAULT }).await;
    for fault in 0..faults {
        let at = fault % NODES;
        if fault.is_multiple_of(2) {
            cluster.kill(at)?;
            sleep(FAULT).await;
            cluster.restart(at)?;
        } else {
            cluster.pause(at, true)?;
            sleep(FAULT).await;
            cluster.pause(at, false)?;
        }
        cluster.wait_ready(at).await?;
        sleep(FAULT).await;
    }
    Ok(())
}

async fn write(keyspace: Keyspace, calls: Calls<CacheOp>, stop: watch::Receiver<bool>) {
    let mut rng = SeededRng::new(0);
    while !*stop.borrow() {
        cached::write(&keyspace, &calls, 0, rng.below(KEYS), false).await;
        sleep(WRITE_PAUSE).await;
    }
}

/// The results of one reader.
#[derive(Default)]
struct Reads {
    /// The first and last read of each run of equal answers.
    extremes: Vec<Call<CacheOp>>,
    answered: u64,
    failed: u64,
}

async fn read(
    keyspace: Keyspace,
    clock: Calls<CacheOp>,
    client: u32,
    stop: watch::Receiver<bool>,
) -> Reads {
    let (mut reads, mut rng) = (Reads::default(), SeededRng::new(u64::from(client)));
    let mut last: BTreeMap<u64, Call<CacheOp>> = BTreeMap::new();
    while !*stop.borrow() {
        // A hit never waits, and would starve the client's own tasks.
        tokio::task::coop::consume_budget().await;
        let (began_us, key) = (clock.now_us(), rng.below(KEYS));
        let Ok(act) = cached::get(&keyspace, key).await else {
            reads.failed += 1;
            continue;
        };
        reads.answered += 1;
        let call = Call { client, began_us, ended_us: clock.now_us(), end: CallEnd::Ok, act };
        match last.insert(key, call.clone()) {
            Some(previous) if previous.act == act => {}
            previous => reads.extremes.extend(previous.into_iter().chain([call])),
        }
    }
    reads.extremes.extend(last.into_values());
    reads
}
