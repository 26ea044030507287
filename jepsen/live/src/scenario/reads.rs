//! Tests session and bounded reads on followers, one of which lags, and measures their throughput
//! gain. `reads_checker` checks the results, `reads_sessions` and `reads_bounded` run the readers,
//! and `reads_rate` measures throughput.

use super::reads_bounded::{self, Ticker};
use super::reads_setup::{BOUND, LAGGING, LEADER};
use super::{reads_rate, reads_sessions};
use crate::cluster::process::{Cluster, Setup};
use crate::cluster::proxy::{FaultRates, Proxies};
use crate::testbed::{Quantiles, block_on, conclude};

pub use super::reads_setup::Options;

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
    Ok(conclude(passed))
}

/// Checks session and bounded reads with a lagging follower.
async fn check_with_lag(opts: &Options) -> Result<bool, String> {
    let cluster = Cluster::start_with(Setup {
        program: opts.program.clone(),
        nodes: 3,
        relayed: vec![LAGGING],
        ..Setup::default()
    });
    let cluster = cluster.await?;
    cluster.lead_all(LEADER).await?;
    let proxies = Proxies::start(&cluster.addresses(), FaultRates::default(), opts.seed).await?;
    let ticker = Ticker::start(&cluster).await?;
    cluster.delay_node(opts.delay()).await?;
    // Wait until all traffic in flight has the full delay.
    tokio::time::sleep(2 * opts.delay()).await;
    await_steady_lag(opts, &cluster, &ticker).await?;
    let terms = cluster.terms().await?;
    let mut passed = lag(opts, &cluster, &ticker).await?;
    passed &= reads_sessions::check(opts, &cluster, &proxies, &ticker).await?;
    passed &= reads_bounded::check(opts, &cluster, &proxies, &ticker).await?;
    passed &= lag(opts, &cluster, &ticker).await?;
    // With a lag close to the bound, the follower is only sometimes fresh enough.
    cluster.delay_node(BOUND / 2).await?;
    tokio::time::sleep(2 * opts.delay()).await;
    println!("traffic to n{} is now delayed by {:?}", LAGGING + 1, BOUND / 2);
    passed &= reads_bounded::check(opts, &cluster, &proxies, &ticker).await?;
    let elections = cluster.terms().await?.saturating_sub(terms);
    println!("elections meanwhile: {elections}");
    ticker.stop().await;
    Ok(passed)
}

/// Waits until the leader's window fits the longer route, which takes some round trips. The lag is
/// then little more than the delay.
async fn await_steady_lag(
    opts: &Options,
    cluster: &Cluster,
    ticker: &Ticker,
) -> Result<(), String> {
    let deadline = tokio::time::Instant::now() + 40 * opts.delay();
    loop {
        let lag = Quantiles::of(&reads_bounded::ages(cluster, ticker).await?);
        if lag.p50 <= 2 * opts.delay() {
            return Ok(());
        }
        if tokio::time::Instant::now() >= deadline {
            return Err(format!("n{} does not keep up over the delayed link: {lag}", LAGGING + 1));
        }
        tokio::time::sleep(opts.delay()).await;
    }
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
    let is_behind = lag.p50 >= opts.delay().mul_f64(0.9);
    if !is_behind {
        println!("FAIL: the follower does not lag by {:?}", opts.delay());
    }
    Ok(is_behind)
}
