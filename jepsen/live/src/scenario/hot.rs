//! Concentrates load on one shard and checks that the cluster splits and spreads it without an
//! operator's request.
//!
//! The test sets only the rate above which a shard splits; the cluster chooses the split point and
//! moves the leaders. The load has no scans, because a scan reads every shard.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use coracle_client::admin::BalancingChange;
use coracle_client::{Client, ShardId};
use tokio::time::Instant;

use crate::cluster::process::{Cluster, Setup};
use crate::testbed::checked_load::{CheckedLoad, LoadShape, Phase};
use crate::testbed::moves::{self, MapWatch};
use crate::testbed::{block_on, conclude};

/// Interval between checks and progress lines.
const POLL: Duration = Duration::from_secs(5);

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub nodes: usize,
    /// Number of shards
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub shards: u32,
    /// Requests per second
    #[arg(long, value_name = "N", default_value_t = 500)]
    pub rate: u32,
    /// Deadline for splitting and spreading the hot shard, in seconds
    #[arg(long, value_name = "N", default_value_t = 300)]
    pub within: u64,
    /// Maximum share of the load that one node may serve afterwards
    #[arg(long, value_name = "PERCENT", default_value_t = 60.0)]
    pub share_max: f64,
    /// Keys per second that trigger an automatic split (default: a third of the hot shard's load)
    #[arg(long, value_name = "N")]
    pub split_load: Option<u64>,
    /// Extra server setting, as `key=value`; repeatable
    #[arg(long, value_name = "SETTING")]
    pub set: Vec<String>,
    /// Run a short smoke test
    #[arg(long)]
    pub quick: bool,
    /// Random seed
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

impl Options {
    fn within(&self) -> Duration {
        Duration::from_secs(self.within)
    }
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    block_on(measure(opts))
}

async fn measure(opts: &Options) -> Result<bool, String> {
    // Scans touch every shard and would mask the hot one.
    let shape = LoadShape { scans: 0, ..LoadShape::during_moves(opts.rate, 4_000, opts.seed) };
    // A third of the hot shard's load: its halves exceed this, its quarters do not.
    let split_load = opts.split_load.unwrap_or(u64::from(opts.rate) * 8 / 10 / 3);
    // The load's distribution is measured for this long, before and after.
    let window = Duration::from_secs(if opts.quick { 10 } else { 60 });
    let cluster = Cluster::start_with(Setup {
        program: opts.program.clone(),
        nodes: opts.nodes,
        shards: opts.shards,
        settings: opts.set.clone(),
        ..Setup::default()
    });
    let cluster = cluster.await?;
    let client = cluster.client().clone();
    let change = BalancingChange {
        automatic: Some(true),
        split_load: Some(split_load),
        ..BalancingChange::default()
    };
    moves::set_balancing(&client, change).await?;
    let load = CheckedLoad::start(&client, shape).await?;
    let watch = MapWatch::start(&cluster)?;
    let map = client.admin().map().await.map_err(|error| error.to_string())?;
    let hot = map.shards.iter().map(|shard| shard.id).find(|id| id.0 != 0).ok_or("no shard")?;
    let first: BTreeSet<ShardId> = map.shards.iter().map(|shard| shard.id).collect();
    let keys = load.keys_of(hot.0).await?;
    println!(
        "shard {hot} is hot: {} of {} keys; automatic split at {} keys per second",
        keys.len(),
        shape.keys,
        split_load
    );
    load.set_hot_keys(keys.clone());
    load.enter("hot");
    tokio::time::sleep(window).await;
    let before = load.phase();
    print_shares("before", &before);
    let took = wait_spread(opts, &client, &load, &first).await?;
    load.enter("spread");
    tokio::time::sleep(window).await;
    let after = load.phase();
    print_shares("after", &after);
    let report = load.stop().await?;
    report.print_phases(0);
    report.problems().for_each(|line| println!("  {line}"));
    moves::settle(&client).await?;
    let healthy = watch.check(&cluster).await?;
    report.lost.iter().for_each(|line| println!("  {line}"));
    let (_, share) = busiest(&after.nodes);
    match took {
        Some(took) => println!("split and spread automatically in {:.0} s", took.as_secs_f64()),
        None => println!("WRONG: not split and spread within {:?}", opts.within()),
    }
    Ok(conclude(took.is_some() && share <= opts.share_max && report.is_clean() && healthy))
}

/// Waits until new shards exist and no node exceeds its share. Returns the time taken, or `None` on
/// timeout.
async fn wait_spread(
    opts: &Options,
    client: &Client,
    load: &CheckedLoad,
    first: &BTreeSet<ShardId>,
) -> Result<Option<Duration>, String> {
    let began = Instant::now();
    loop {
        load.reset_counts();
        tokio::time::sleep(POLL).await;
        let (phase, map) = (load.phase(), client.admin().map().await);
        let map = map.map_err(|error| error.to_string())?;
        let new = map.shards.iter().filter(|shard| !first.contains(&shard.id)).count();
        let (_, share) = busiest(&phase.nodes);
        println!(
            "{:>5.0} s: {new} new shards; the busiest node serves {share:.0} %",
            began.elapsed().as_secs_f64()
        );
        if new > 0 && share <= opts.share_max {
            return Ok(Some(began.elapsed()));
        }
        if began.elapsed() >= opts.within() {
            return Ok(None);
        }
    }
}

/// Returns the id with the highest count and its percentage of the total.
fn busiest(counts: &BTreeMap<u64, u64>) -> (u64, f64) {
    let all: u64 = counts.values().sum();
    let busiest = counts.iter().max_by_key(|(_, count)| **count);
    busiest.map_or((0, 0.0), |(id, count)| (*id, *count as f64 * 100.0 / all.max(1) as f64))
}

fn print_shares(when: &str, phase: &Phase) {
    let shares = |letter: char, counts: &BTreeMap<u64, u64>| {
        let all = counts.values().sum::<u64>().max(1);
        let share = |(id, count): (&u64, &u64)| {
            format!("{letter}{id} {:.0} %", *count as f64 * 100.0 / all as f64)
        };
        counts.iter().map(share).collect::<Vec<_>>().join(", ")
    };
    println!("{when}: load by node: {}", shares('n', &phase.nodes));
    println!("{:>w$}  by shard: {}", "", shares('s', &phase.shards), w = when.len());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_busiest_and_its_share() {
        let counts = BTreeMap::from([(1, 10), (2, 80), (3, 10)]);
        assert_eq!(busiest(&counts), (2, 80.0));
        assert_eq!(busiest(&BTreeMap::new()), (0, 0.0));
    }
}
