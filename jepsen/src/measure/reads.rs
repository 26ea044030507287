//! Tests session and bounded reads on followers, one of which lags, and measures their throughput
//! gain. `reads_checker` checks the results, `reads_sessions` and `reads_bounded` run the readers,
//! and `reads_rate` measures throughput.

use std::path::PathBuf;
use std::time::Duration;

use super::reads_bounded::{self, Ticker};
use super::{Quantiles, block_on, reads_rate, reads_sessions};
use crate::cluster::process::{Cluster, Setup};
use crate::cluster::proxy::{FaultRates, Proxies};

/// Process indexes of the leader of all shards, an up-to-date follower, and a lagging follower.
pub(super) const LEADER: usize = 0;
pub(super) const FOLLOWER: usize = 1;
pub(super) const LAGGING: usize = 2;

/// Staleness bound of the bounded reads.
pub(super) const BOUND: Duration = Duration::from_millis(100);

/// Options of the test.
#[derive(Clone, Debug)]
pub struct Options {
    /// Server binary; `None` for the one next to the harness.
    pub program: Option<PathBuf>,
    /// Minimum number of session reads to check.
    pub checks: u64,
    /// Minimum number of bounded reads to check.
    pub bounded: u64,
    /// Delay of the lagging follower's incoming peer traffic.
    pub delay: Duration,
    /// Number of sessions, each with a writing and a reading client.
    pub sessions: u32,
    /// Minimum percentage of session reads served by followers.
    pub followers_min: f64,
    /// Minimum number of reads that waited at a follower and were then forwarded.
    pub moved_min: u64,
    /// Rounds of the throughput comparison; 0 skips it.
    pub rounds: u32,
    /// Minimum throughput of three replicas, as a multiple of the leader's alone; 0 only prints it.
    pub ratio_min: f64,
    /// Random seed.
    pub seed: u64,
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    block_on(measure(opts))
}

async fn measure(opts: &Options) -> Result<bool, String> {
    println!("seed {}", opts.seed);
    let mut passed = true;
    if opts.checks > 0 || opts.bounded > 0 {
        passed &= check_with_lag(opts).await?;
    }
    if opts.rounds > 0 {
        passed &= reads_rate::compare(opts).await?;
    }
    println!("{}", if passed { "PASS" } else { "FAIL" });
    Ok(passed)
}

/// Checks session and bounded reads with a lagging follower.
async fn check_with_lag(opts: &Options) -> Result<bool, String> {
    let cluster = Cluster::start_with(Setup {
        program: opts.program.clone(),
        nodes: 3,
        delayed: Some(LAGGING),
        ..Setup::default()
    });
    let cluster = cluster.await?;
    cluster.lead_all(LEADER).await?;
    let proxies = Proxies::start(&cluster.addresses(), FaultRates::default(), opts.seed).await?;
    let ticker = Ticker::start(&cluster).await?;
    cluster.delay_node(opts.delay).await?;
    // Wait until all traffic in flight has the full delay.
    tokio::time::sleep(2 * opts.delay).await;
    let terms = cluster.terms().await?;
    let mut passed = lag(opts, &cluster, &ticker).await?;
    passed &= reads_sessions::check(opts, &cluster, &proxies, &ticker).await?;
    passed &= reads_bounded::check(opts, &cluster, &proxies, &ticker).await?;
    passed &= lag(opts, &cluster, &ticker).await?;
    // With a lag close to the bound, the follower is only sometimes fresh enough.
    cluster.delay_node(BOUND / 2).await?;
    tokio::time::sleep(2 * opts.delay).await;
    println!("traffic to n{} is now delayed by {:?}", LAGGING + 1, BOUND / 2);
    passed &= reads_bounded::check(opts, &cluster, &proxies, &ticker).await?;
    let elections = cluster.terms().await?.saturating_sub(terms);
    println!("elections meanwhile: {elections}");
    ticker.stop().await;
    Ok(passed)
}

/// Measures the follower's lag with unbounded stale reads, and returns whether it is large enough
/// for a meaningful test.
async fn lag(opts: &Options, cluster: &Cluster, ticker: &Ticker) -> Result<bool, String> {
    let ages = reads_bounded::ages(cluster, ticker).await?;
    let lag = Quantiles::of(&ages);
    let old = ages.iter().filter(|age| **age > BOUND).count();
    println!(
        "n{} lags: {lag}; of {} unbounded reads, {old} were staler than {BOUND:?}",
        LAGGING + 1,
        ages.len()
    );
    // Expect slightly less than the delay, because acknowledging a write also takes time.
    let is_behind = lag.p50 >= opts.delay.mul_f64(0.9);
    if !is_behind {
        println!("FAIL: the follower does not lag by {:?}", opts.delay);
    }
    Ok(is_behind)
}
