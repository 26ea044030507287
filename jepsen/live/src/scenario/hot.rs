//! Concentrates load on one shard and checks that the cluster splits and spreads it without an
//! operator's request.
//!
//! The test sets only the rate above which a shard splits; the cluster chooses the split point and
//! moves the leaders. The load has no scans, because a scan reads every shard.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_client::admin::BalancingChange;
use tokio::time::{Instant, sleep};

use crate::cluster::process::Setup;
use crate::testbed::Testbed;
use crate::testbed::checked_load::{CheckedLoad, LoadShape, Phase};
use crate::testbed::moves::{self, Arcs, MapWatch};
use crate::testbed::servers::Servers;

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
    /// Run a short smoke test
    #[arg(long)]
    pub quick: bool,
    /// Random seed
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// The servers under test.
    #[command(flatten)]
    pub servers: Servers,
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    // Scans touch every shard and would mask the hot one.
    let shape = LoadShape { scans: 0, ..LoadShape::during_moves(opts.rate, 4_000, opts.seed) };
    // A third of the hot shard's load: its halves exceed this, its quarters do not.
    let split_load = opts.split_load.or(Some(u64::from(opts.rate) * 8 / 10 / 3));
    let setup = Setup { nodes: opts.nodes, shards: opts.shards, ..Setup::default() };
    opts.servers.run("hot", setup, async |testbed| {
        let (client, automatic) = (testbed.cluster.client().clone(), Some(true));
        let change = BalancingChange { automatic, split_load, ..BalancingChange::default() };
        moves::set_balancing(&client, change).await?;
        let watch = MapWatch::start(&testbed.cluster)?;
        let steps =
            async |testbed: &mut Testbed, load: &CheckedLoad| heat(opts, testbed, load).await;
        let report = testbed.beside_checked_load(client.clone(), shape, steps).await?;
        testbed.require("no request fails", report.failed() == 0);
        moves::settle(&client).await?;
        testbed.stop_map_watch(watch).await
    })
}

async fn heat(opts: &Options, testbed: &mut Testbed, load: &CheckedLoad) -> Result<(), String> {
    // The load's distribution is measured for this long, before and after.
    let window = Duration::from_secs(if opts.quick { 10 } else { 60 });
    let first = moves::arcs(testbed.cluster.client()).await?;
    let hot = *first.keys().next().ok_or("no shard")?;
    let keys = load.keys_of(hot.0).await?;
    testbed.say(&format!("shard {hot} is hot, with {} keys", keys.len()));
    load.set_hot_keys(keys);
    load.enter("hot");
    sleep(window).await;
    print_shares("before", &load.phase());
    let took = wait_spread(opts, testbed, load, &first).await?;
    testbed.say(&format!("ok: split and spread automatically in {took:.0?}"));
    load.enter("spread");
    sleep(window).await;
    let after = load.phase();
    print_shares("after", &after);
    let (node, share) = busiest(&after.nodes);
    let claim = format!("n{node} serves {share:.0} %, at most {}", opts.share_max);
    testbed.require(&claim, share <= opts.share_max);
    Ok(())
}

/// Waits until new shards exist and no node exceeds its share. Returns the time taken.
async fn wait_spread(
    opts: &Options,
    testbed: &Testbed,
    load: &CheckedLoad,
    first: &Arcs,
) -> Result<Duration, String> {
    let began = Instant::now();
    loop {
        load.reset_counts();
        sleep(POLL).await;
        let (_, share) = busiest(&load.phase().nodes);
        let arcs = moves::arcs(testbed.cluster.client()).await?;
        let new = arcs.keys().filter(|shard| !first.contains_key(shard)).count();
        testbed.say(&format!("{new} new shards; the busiest node serves {share:.0} %"));
        if new > 0 && share <= opts.share_max {
            return Ok(began.elapsed());
        }
        if began.elapsed().as_secs() >= opts.within {
            return Err(format!("not split and spread within {} s", opts.within));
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
