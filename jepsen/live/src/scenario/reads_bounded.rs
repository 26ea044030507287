//! Checks bounded-staleness reads of steadily increasing counters. Staleness is computed from the
//! harness's ledger, never from the age that a response claims.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coracle_client::{Client, Consistency, Entry};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::reads_checker::Ticks;
use super::reads_setup::{BOUND, FOLLOWER, LAGGING, LEADER, Options, reader};
use crate::cluster::process::Cluster;
use crate::cluster::proxy::{FaultRates, Proxies};
use crate::testbed::Quantiles;

/// Number of counters, each with its own writer.
pub(super) const COUNTERS: usize = 4;

/// Interval between writes of a counter.
const TICK: Duration = Duration::from_millis(5);

const TIMEOUT: Duration = Duration::from_secs(30);

/// Number of readers, each with one read in flight. Half can reach all nodes, half only the
/// followers.
const READERS: usize = 16;

/// Number of reads for measuring the follower's lag.
const SAMPLES: usize = 400;

pub(super) fn tick_key(counter: usize) -> String {
    format!("tick-{counter}")
}

/// Parses a counter's value; 0 for an absent key.
pub(super) fn value_of(entry: Option<&Entry>) -> u64 {
    let text = entry.map(|entry| String::from_utf8_lossy(&entry.value).into_owned());
    text.and_then(|text| text.parse().ok()).unwrap_or_default()
}

/// The counter writers and the acknowledgement time of each value.
pub(super) struct Ticker {
    ledgers: Vec<Arc<Mutex<Ticks>>>,
    written: Arc<AtomicU64>,
    stop: watch::Sender<bool>,
    writers: JoinSet<()>,
}

impl Ticker {
    pub(super) async fn start(cluster: &Cluster) -> Result<Ticker, String> {
        let (stop, stopped) = watch::channel(false);
        let written = Arc::new(AtomicU64::new(0));
        let ledgers: Vec<Arc<Mutex<Ticks>>> = (0..COUNTERS).map(|_| Arc::default()).collect();
        let mut writers = JoinSet::new();
        for (counter, ledger) in ledgers.iter().enumerate() {
            let (client, ledger) = (cluster.client().clone(), ledger.clone());
            let (stopped, written) = (stopped.clone(), written.clone());
            writers.spawn(async move {
                let mut value = 1_u64;
                while !*stopped.borrow() {
                    let put = client.put(tick_key(counter), value.to_string()).timeout(TIMEOUT);
                    // A failed write is repeated with the same value.
                    if put.await.is_ok() {
                        ledger.lock().push(Instant::now());
                        written.fetch_add(1, Ordering::Relaxed);
                        value += 1;
                    }
                    tokio::time::sleep(TICK).await;
                }
            });
        }
        Ok(Ticker { ledgers, written, stop, writers })
    }

    pub(super) fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    pub(super) async fn stop(mut self) {
        self.stop.send_replace(true);
        while self.writers.join_next().await.is_some() {}
    }
}

/// Samples the staleness of the lagging follower.
pub(super) async fn ages(cluster: &Cluster, ticker: &Ticker) -> Result<Vec<Duration>, String> {
    // Use separate proxies, so that these reads do not affect other counts.
    let proxies = Proxies::start(&cluster.addresses(), FaultRates::default(), 0).await?;
    let client = reader(cluster, &proxies, &[LAGGING])?;
    let mut ages = Vec::with_capacity(SAMPLES);
    for sample in 0..SAMPLES {
        let (counter, begun) = (sample % COUNTERS, Instant::now());
        let get = client.get(tick_key(counter)).consistency(Consistency::Any).timeout(TIMEOUT);
        let read = get.read().await.map_err(|error| format!("n{}: {error}", LAGGING + 1))?;
        let value = value_of(read.entry.as_ref());
        ages.push(ticker.ledgers[counter].lock().age(begun, value));
    }
    Ok(ages)
}

/// Statistics of all readers.
#[derive(Default)]
struct ReadStats {
    reads: AtomicU64,
    by_leader: AtomicU64,
    by_late: AtomicU64,
    ages: Mutex<Vec<Duration>>,
    wrong: Mutex<Vec<String>>,
    failed: Mutex<Vec<String>>,
}

/// Checks the required number of reads and returns whether all met their bound.
pub(super) async fn check(
    opts: &Options,
    cluster: &Cluster,
    proxies: &Proxies,
    ticker: &Ticker,
) -> Result<bool, String> {
    let (counts, began) = (Arc::new(ReadStats::default()), Instant::now());
    let late = cluster.status(LAGGING).await?.node.id;
    let mut readers = JoinSet::new();
    for number in 0..READERS {
        let reached: &[usize] =
            if number % 2 == 0 { &[LEADER, FOLLOWER, LAGGING] } else { &[FOLLOWER, LAGGING] };
        let client = reader(cluster, proxies, reached)?;
        let (counts, ledgers) = (counts.clone(), ticker.ledgers.clone());
        let wanted = opts.bounded;
        readers.spawn(async move {
            while counts.reads.load(Ordering::Relaxed) < wanted {
                for (counter, ledger) in ledgers.iter().enumerate() {
                    let node = read_one(&client, counter, ledger, &counts).await;
                    let is_late = node == Some(late);
                    counts.by_late.fetch_add(u64::from(is_late), Ordering::Relaxed);
                }
            }
        });
    }
    while let Some(ended) = readers.join_next().await {
        ended.map_err(|error| format!("a reader: {error}"))?;
    }
    Ok(summary(opts, &counts, began.elapsed()))
}

async fn read_one(
    client: &Client,
    counter: usize,
    ledger: &Mutex<Ticks>,
    counts: &ReadStats,
) -> Option<coracle_client::NodeId> {
    let begun = Instant::now();
    let get = client.get(tick_key(counter)).consistency(Consistency::Bounded(BOUND));
    let read = match get.timeout(TIMEOUT).read().await {
        Ok(read) => read,
        Err(error) => {
            counts.failed.lock().push(error.to_string());
            return None;
        }
    };
    let value = value_of(read.entry.as_ref());
    let (age, too_old) = {
        let ticks = ledger.lock();
        (ticks.age(begun, value), ticks.too_old(begun, value, BOUND))
    };
    counts.reads.fetch_add(1, Ordering::Relaxed);
    counts.by_leader.fetch_add(u64::from(read.served.leader), Ordering::Relaxed);
    counts.ages.lock().push(age);
    counts.wrong.lock().extend(too_old.map(|over| {
        let node = read.served.node;
        format!("{}: n{node} returned {value}, {over:?} older than allowed", tick_key(counter))
    }));
    Some(read.served.node)
}

fn summary(opts: &Options, counts: &ReadStats, took: Duration) -> bool {
    let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let reads = load(&counts.reads);
    let (wrong, failed) = (counts.wrong.lock(), counts.failed.lock());
    println!(
        "reads bounded to {BOUND:?}: {reads} checked (required {}) in {:.0} s, {} by \
         leaders, {} by n{}",
        opts.bounded,
        took.as_secs_f64(),
        load(&counts.by_leader),
        load(&counts.by_late),
        LAGGING + 1
    );
    println!("  staleness according to the ledger: {}", Quantiles::of(&counts.ages.lock()));
    println!("  older than allowed: {}; failed: {}", wrong.len(), failed.len());
    wrong.iter().chain(failed.iter()).take(10).for_each(|line| println!("  {line}"));
    reads >= opts.bounded && wrong.is_empty() && failed.is_empty()
}
