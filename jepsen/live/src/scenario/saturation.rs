//! Saturates a healthy cluster with writes and checks that no election occurs: followers must not
//! mistake a busy leader for a dead one.
//!
//! Measured on two cores: ten minutes at 10,000 writes per second caused no election and lost no
//! write.

use std::path::PathBuf;
use std::time::Duration;

use tokio::time::Instant;

use crate::cluster::process::Cluster;
use crate::testbed::load::WriteLoad;
use crate::testbed::{block_on, moves};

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
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

/// Runs the test and prints the results. Passes if no election occurs and no write is lost.
pub fn run(opts: &Options) -> Result<bool, String> {
    block_on(measure(opts))
}

async fn measure(opts: &Options) -> Result<bool, String> {
    let duration = Duration::from_secs_f64(opts.minutes * 60.0);
    let cluster = Cluster::start(opts.program.as_deref(), opts.nodes).await?;
    let client = cluster.client().clone();
    // A transfer that balances the load would count as an election.
    moves::disable_balancer(&client).await?;
    let map = client.admin().map().await.map_err(|error| error.to_string())?;
    let shards = map.shards.len().saturating_sub(1).max(1);
    let per_shard = (opts.writers as usize).div_ceil(shards);
    let load = WriteLoad::start(&client, per_shard, Duration::ZERO).await?;
    tokio::time::sleep(SETTLE).await;
    let (before, began) = (cluster.terms().await?, Instant::now());
    let end = began + duration;
    let mut acknowledged = 0;
    while Instant::now() < end {
        let from = Instant::now();
        tokio::time::sleep_until(end.min(from + PROGRESS)).await;
        let now = Instant::now();
        let written = load.ledger.acknowledged();
        load.ledger.forget_before(now);
        acknowledged += written;
        println!(
            "{:>5.0} s: {:.0} writes/s, {} elections",
            (now - began).as_secs_f64(),
            written as f64 / (now - from).as_secs_f64(),
            cluster.terms().await?.saturating_sub(before)
        );
    }
    let elections = cluster.terms().await?.saturating_sub(before);
    let ledger = load.stop().await;
    let lost = ledger.lost(&client).await?;
    println!(
        "{acknowledged} writes by {} writers in {:.0} s, {} failed, {} lost; {elections} elections",
        per_shard * shards,
        duration.as_secs_f64(),
        ledger.failed().len(),
        lost.len()
    );
    lost.iter().chain(ledger.failed().iter().take(10)).for_each(|line| println!("  {line}"));
    Ok(elections == 0 && lost.is_empty())
}
