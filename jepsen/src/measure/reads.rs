//! Tests session and bounded reads on followers, one of which lags, and measures their throughput
//! gain. `reads_judge` checks the results, `reads_sessions` and `reads_bounded` run the readers,
//! and `reads_rate` measures throughput.

use std::path::PathBuf;
use std::time::Duration;

use super::reads_bounded::{self, Ticking};
use super::{Quantiles, block_on, reads_rate, reads_sessions};
use crate::cluster::process::{Cluster, Setup};
use crate::cluster::proxy::{Mix, Proxies};

/// Process indexes of the leader of all shards, an up-to-date follower, and a lagging follower.
pub(super) const LEADER: usize = 0;
pub(super) const FOLLOWER: usize = 1;
pub(super) const LATE: usize = 2;

/// Staleness bound of the bounded reads.
pub(super) const BOUND: Duration = Duration::from_millis(100);

/// Options of the test.
#[derive(Clone, Debug)]
pub struct Plan {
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
pub fn run(plan: &Plan) -> Result<bool, String> {
    block_on(measure(plan))
}

async fn measure(plan: &Plan) -> Result<bool, String> {
    println!("seed {}", plan.seed);
    let mut held = true;
    if plan.checks > 0 || plan.bounded > 0 {
        held &= behind(plan).await?;
    }
    if plan.rounds > 0 {
        held &= reads_rate::compare(plan).await?;
    }
    println!("{}", if held { "PASS" } else { "FAIL" });
    Ok(held)
}

/// Checks session and bounded reads with a lagging follower.
async fn behind(plan: &Plan) -> Result<bool, String> {
    let cluster = Cluster::start_as(Setup {
        program: plan.program.clone(),
        nodes: 3,
        late: Some(LATE),
        ..Setup::default()
    });
    let cluster = cluster.await?;
    cluster.lead_all(LEADER).await?;
    let proxies = Proxies::start(&cluster.addresses(), Mix::default(), plan.seed).await?;
    let ticking = Ticking::start(&cluster).await?;
    cluster.hold_back(plan.delay).await?;
    // Wait until all traffic in flight has the full delay.
    tokio::time::sleep(2 * plan.delay).await;
    let terms = cluster.terms().await?;
    let mut held = lag(plan, &cluster, &ticking).await?;
    held &= reads_sessions::check(plan, &cluster, &proxies, &ticking).await?;
    held &= reads_bounded::check(plan, &cluster, &proxies, &ticking).await?;
    held &= lag(plan, &cluster, &ticking).await?;
    // With a lag close to the bound, the follower is only sometimes fresh enough.
    cluster.hold_back(BOUND / 2).await?;
    tokio::time::sleep(2 * plan.delay).await;
    println!("traffic to n{} is now delayed by {:?}", LATE + 1, BOUND / 2);
    held &= reads_bounded::check(plan, &cluster, &proxies, &ticking).await?;
    let elections = cluster.terms().await?.saturating_sub(terms);
    println!("elections meanwhile: {elections}");
    ticking.stop().await;
    Ok(held)
}

/// Measures the follower's lag with unbounded stale reads, and returns whether it is large enough
/// for a meaningful test.
async fn lag(plan: &Plan, cluster: &Cluster, ticking: &Ticking) -> Result<bool, String> {
    let ages = reads_bounded::ages(cluster, ticking).await?;
    let lag = Quantiles::of(&ages);
    let old = ages.iter().filter(|age| **age > BOUND).count();
    println!(
        "n{} lags: {lag}; of {} unbounded reads, {old} were staler than {BOUND:?}",
        LATE + 1,
        ages.len()
    );
    // Expect slightly less than the delay, because acknowledging a write also takes time.
    let is_behind = lag.p50 >= plan.delay.mul_f64(0.9);
    if !is_behind {
        println!("FAIL: the follower does not lag by {:?}", plan.delay);
    }
    Ok(is_behind)
}
