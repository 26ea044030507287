//! Measures a shard's write downtime when its leader is killed, paused or partitioned. Each round
//! waits until the previous victim is back and past its vote embargo.
//!
//! Write gaps measured on two cores: p50 594 ms, p99 833 ms, max 855 ms with `--kills 100`; over 30
//! faults, p50 1,007 ms, max 1,019 ms with `--how stop`, and p50 1,012 ms, max 1,041 ms with `--how
//! cut`.

use std::path::PathBuf;
use std::time::Duration;

use coracle_client::{Client, ShardId};
use tokio::time::Instant;

use super::failover_seldom::SeldomClients;
use crate::cluster::process::Cluster;
use crate::testbed::load::{Ledger, WriteLoad};
use crate::testbed::{Quantiles, block_on};

/// Two writers per shard with 5 ms pauses resolve a gap to a few milliseconds, and leave five nodes
/// on a small machine enough CPU for heartbeats.
const WRITERS_PER_SHARD: usize = 2;
const WRITE_PAUSE: Duration = Duration::from_millis(5);

/// Deadline for writes to resume; missing it aborts the measurement.
const RECOVERY_DEADLINE: Duration = Duration::from_secs(30);

/// Number of recent writes that shows that a shard has recovered.
const RECOVERED_WRITES: usize = 20;

/// Minimum observation time after a fault.
const WINDOW: Duration = Duration::from_secs(2);

/// Wait for the vote embargo of a restarted node: twice the default lease.
const EMBARGO: Duration = Duration::from_secs(1);

/// A fault injected into a leader.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub enum LeaderFault {
    /// SIGKILL.
    Kill,
    /// SIGSTOP, and SIGCONT later.
    Stop,
    /// A partition from all other nodes.
    Cut,
}

/// Options of the measurement.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Number of failovers
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub kills: u32,
    /// Fault to inject into the leader
    #[arg(long, value_enum, default_value_t = LeaderFault::Kill)]
    pub how: LeaderFault,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub nodes: usize,
    /// Fail if the p99 write gap exceeds this, in milliseconds
    #[arg(long, value_name = "MS")]
    pub p99_ms_max: Option<u64>,
    /// Number of further clients that seldom write; none of their writes may fail
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub seldom_clients: usize,
    /// Longest random pause of such a client between two writes, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 10_000)]
    pub seldom_ms_max: u64,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

/// Runs the measurement and prints the results. Passes if no write is lost, the p99 is within its
/// limit, and no write of a client that seldom calls fails.
pub fn run(opts: &Options) -> Result<bool, String> {
    block_on(measure(opts))
}

async fn measure(opts: &Options) -> Result<bool, String> {
    let mut cluster = Cluster::start(opts.program.as_deref(), opts.nodes).await?;
    let client = cluster.client().clone();
    let load = WriteLoad::start(&client, WRITERS_PER_SHARD, WRITE_PAUSE).await?;
    let map = client.admin().map().await.map_err(|error| error.to_string())?;
    let shards: Vec<ShardId> =
        map.shards.iter().map(|shard| shard.id).filter(|shard| shard.0 != 0).collect();
    let seeds = cluster.addresses();
    let seldom = SeldomClients::start(&seeds, opts.seldom_clients, opts.seldom_ms_max).await?;
    tokio::time::sleep(WINDOW).await;
    let (mut gaps, mut others, mut acknowledged) = (Vec::new(), Vec::new(), 0);
    for round in 0..opts.kills {
        let shard = shards[round as usize % shards.len()];
        let (led, victim) = leader(&cluster, &client, shard).await?;
        let began = Instant::now();
        inject(&mut cluster, victim, opts.how).await?;
        let ended = recovered(&load.ledger, shard, &shards, began).await?;
        let gap = load.ledger.longest_gap(shard.0, began, ended);
        let untouched = shards.iter().filter(|shard| !led.contains(shard));
        let untouched = untouched.map(|shard| load.ledger.longest_gap(shard.0, began, ended)).max();
        println!(
            "round {:>3}: n{} led shard {shard}; no write for {:.0} ms, elsewhere for {:.0} ms",
            round + 1,
            victim + 1,
            gap.as_secs_f64() * 1e3,
            untouched.unwrap_or_default().as_secs_f64() * 1e3
        );
        gaps.push(gap);
        others.extend(untouched);
        heal(&mut cluster, victim, opts.how).await?;
        acknowledged += load.ledger.acknowledged();
        load.ledger.forget_before(Instant::now());
    }
    let ledger = load.stop().await;
    let lost = ledger.lost(&client).await?;
    let (gaps, others) = (Quantiles::of(&gaps), Quantiles::of(&others));
    println!("{:?}, {} rounds, {} nodes", opts.how, opts.kills, opts.nodes);
    println!("longest write gap, affected shard: {gaps}");
    println!("on shards led by other nodes:      {others}");
    println!(
        "{acknowledged} writes acknowledged, {} failed, {} lost",
        ledger.failed().len(),
        lost.len()
    );
    lost.iter().chain(ledger.failed().iter().take(10)).for_each(|line| println!("  {line}"));
    let serves_seldom = seldom.finish().await;
    let is_late = opts.p99_ms_max.is_some_and(|max| gaps.p99 > Duration::from_millis(max));
    Ok(lost.is_empty() && !is_late && serves_seldom)
}

/// Finds the process that leads `shard`, and all shards that it leads.
async fn leader(
    cluster: &Cluster,
    client: &Client,
    shard: ShardId,
) -> Result<(Vec<ShardId>, usize), String> {
    let deadline = Instant::now() + RECOVERY_DEADLINE;
    loop {
        for at in 0..cluster.len() {
            let groups = cluster.status(at).await?.groups;
            let leads = groups.iter().filter(|group| group.role == "leader");
            let led: Vec<ShardId> = leads.map(|group| group.shard).collect();
            if led.contains(&shard) {
                return Ok((led, at));
            }
        }
        if Instant::now() >= deadline {
            let map = client.admin().cached_map();
            return Err(format!("shard {shard} has no leader: {map:?}"));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn inject(cluster: &mut Cluster, at: usize, how: LeaderFault) -> Result<(), String> {
    match how {
        LeaderFault::Kill => cluster.kill(at),
        LeaderFault::Stop => cluster.pause(at, true),
        LeaderFault::Cut => cluster.cut(at, true).await,
    }
}

async fn heal(cluster: &mut Cluster, at: usize, how: LeaderFault) -> Result<(), String> {
    match how {
        LeaderFault::Kill => cluster.restart(at)?,
        LeaderFault::Stop => cluster.pause(at, false)?,
        LeaderFault::Cut => cluster.cut(at, false).await?,
    }
    cluster.wait_restarted(at).await?;
    tokio::time::sleep(EMBARGO).await;
    Ok(())
}

async fn recovered(
    ledger: &Ledger,
    shard: ShardId,
    shards: &[ShardId],
    began: Instant,
) -> Result<Instant, String> {
    loop {
        tokio::time::sleep(Duration::from_millis(20)).await;
        let now = Instant::now();
        if now - began >= WINDOW && ledger.since(shard.0, now - WINDOW / 4) >= RECOVERED_WRITES {
            return Ok(now);
        }
        if now - began >= RECOVERY_DEADLINE {
            let counts: Vec<usize> = shards.iter().map(|it| ledger.since(it.0, began)).collect();
            return Err(format!(
                "shard {shard} did not return to {RECOVERED_WRITES} writes in {:?} within \
                 {RECOVERY_DEADLINE:?}: it acknowledged {} in all, and none for {:.0?} at most. \
                 The shards acknowledged {counts:?}. If all are as slow and the gap is short, the \
                 machine is busy: stop other work and run again",
                WINDOW / 4,
                ledger.since(shard.0, began),
                ledger.longest_gap(shard.0, began, now),
            ));
        }
    }
}
