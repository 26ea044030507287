//! Saturates a healthy cluster with writes and checks that no election occurs: followers must not
//! mistake a busy leader for a dead one.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::process::Setup;
use crate::testbed::load::WriteLoad;
use crate::testbed::servers::Servers;
use crate::testbed::{Testbed, moves};

/// Interval between progress lines.
const PROGRESS: Duration = Duration::from_secs(15);

/// Wait for the initial elections to finish.
const SETTLE: Duration = Duration::from_secs(3);

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Duration in minutes
    #[arg(long, value_name = "N", default_value_t = 10.0)]
    pub minutes: f64,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub nodes: usize,
    /// Number of writers, each with one write in flight
    #[arg(long, value_name = "N", default_value_t = 256)]
    pub writers: u32,
    /// The servers under test.
    #[command(flatten)]
    pub servers: Servers,
}

/// Runs the test and prints the results. Passes if no election occurs and no write is lost.
pub fn run(opts: &Options) -> Result<bool, String> {
    let setup = Setup { nodes: opts.nodes, ..Setup::default() };
    opts.servers.run("saturation", setup, async |testbed| steps(opts, testbed).await)
}

async fn steps(opts: &Options, testbed: &mut Testbed) -> Result<(), String> {
    let client = testbed.cluster.client().clone();
    // A transfer that balances the load would count as an election.
    moves::disable_balancer(&client).await?;
    let shards = moves::arcs(&client).await?.len().max(1);
    let per_shard = (opts.writers as usize).div_ceil(shards);
    let load = WriteLoad::start(&client, per_shard, Duration::ZERO).await?;
    sleep(SETTLE).await;
    let before = testbed.cluster.terms().await?;
    let end = Instant::now() + Duration::from_secs_f64(opts.minutes * 60.0);
    let (mut acknowledged, mut elections) = (0, 0);
    while Instant::now() < end {
        let from = Instant::now();
        load.ledger.forget_before(from);
        sleep_until(end.min(from + PROGRESS)).await;
        let written = load.ledger.acknowledged();
        let rate = written as f64 / from.elapsed().as_secs_f64();
        acknowledged += written;
        elections = testbed.cluster.terms().await?.saturating_sub(before);
        testbed.say(&format!("{rate:.0} writes/s, {elections} elections"));
    }
    let claim =
        format!("{acknowledged} writes by {} writers cause no election", per_shard * shards);
    testbed.require(&claim, acknowledged > 0 && elections == 0);
    testbed.stop_write_load(load).await
}
