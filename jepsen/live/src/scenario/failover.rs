//! Measures a shard's write downtime when its leader is killed, paused or partitioned. Each round
//! waits until the previous victim has caught up and is past its vote embargo. A light checked load
//! runs beside the writers that measure the gaps. A second cluster then fails over with cold data.

use std::time::Duration;

use coracle_client::ShardId;
use tokio::time::{Instant, sleep};

use super::failover_cold;
use super::failover_seldom::SeldomClients;
use crate::cluster::process::{Cluster, Setup};
use crate::testbed::checked_load::{CheckedLoad, LoadShape};
use crate::testbed::load::{Ledger, WriteLoad};
use crate::testbed::servers::Servers;
use crate::testbed::{Quantiles, Testbed, moves, until};

/// Two writers per shard with 5 ms pauses resolve a gap to a few milliseconds, and leave five nodes
/// on a small machine enough CPU for heartbeats.
const WRITERS_PER_SHARD: usize = 2;
const WRITE_PAUSE: Duration = Duration::from_millis(5);

/// Time over which a shard's writes are counted, before a fault and after it.
const RECENT: Duration = Duration::from_millis(500);

/// Number of recent writes that shows that a shard has recovered.
const RECOVERED_WRITES: usize = 20;

/// The pause with `--coarse`, with which one write shows that.
const COARSE_PAUSE: Duration = Duration::from_millis(200);

/// Deadline for writes to resume, and for the victim to catch up; missing it ends the measurement.
const RECOVERY_DEADLINE: Duration = Duration::from_secs(20);

/// The checked load. Few keys make a read of a recent write likely.
const SHAPE: LoadShape =
    LoadShape { keys: 300, scans: 0, deadline: RECOVERY_DEADLINE, ..LoadShape::LIGHT };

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
    /// Number of failovers; 0 leaves only the one with cold data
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
    /// Write rarely, for slow servers or a busy machine; gaps then read up to 200 ms too long
    #[arg(long)]
    pub coarse: bool,
    /// Seconds of load before a last failover, with cold data on slow disks; 0 or --coarse skips it
    #[arg(long, value_name = "S", default_value_t = 20)]
    pub cold_seconds: u64,
    /// The servers under test.
    #[command(flatten)]
    pub servers: Servers,
}

/// Runs the measurement and prints the results. Passes if every answer is right, no write is lost,
/// the gaps are within their limits, and no write of a client that seldom calls fails.
pub fn run(opts: &Options) -> Result<bool, String> {
    let has_cold = opts.cold_seconds > 0 && !opts.coarse;
    if opts.kills == 0 && !has_cold {
        return Err("these options skip every failover: pass --kills 1 or more".to_owned());
    }
    let lasts = Duration::from_secs(opts.cold_seconds);
    Ok((opts.kills == 0 || run_warm(opts)?)
        && (!has_cold || failover_cold::run(&opts.servers, lasts)?))
}

fn run_warm(opts: &Options) -> Result<bool, String> {
    let setup = Setup { nodes: opts.nodes, ..Setup::default() };
    opts.servers.run("failover", setup, async |testbed| {
        let client = testbed.cluster.client().clone();
        let pause = if opts.coarse { COARSE_PAUSE } else { WRITE_PAUSE };
        let writers = WriteLoad::start(&client, WRITERS_PER_SHARD, pause).await?;
        let seldom = SeldomClients::start(testbed, opts.seldom_clients, opts.seldom_ms_max).await?;
        let steps = async |testbed: &mut Testbed, load: &CheckedLoad| {
            load.enter("failovers");
            rounds(opts, testbed, &writers.ledger).await
        };
        testbed.beside_checked_load(client, SHAPE, steps).await?;
        seldom.finish(testbed).await;
        testbed.stop_write_load(writers).await
    })
}

async fn rounds(opts: &Options, testbed: &mut Testbed, ledger: &Ledger) -> Result<(), String> {
    let shards = Vec::from_iter(moves::arcs(testbed.cluster.client()).await?.into_keys());
    let (mut gaps, mut others, mut acknowledged) = (Vec::new(), Vec::new(), 0);
    for round in 0..opts.kills {
        sleep(EMBARGO).await;
        let shard = shards[round as usize % shards.len()];
        let (victim, led) = leader(&testbed.cluster, shard).await?;
        let recent_writes = || ledger.since(shard.0, Instant::now() - RECENT);
        let (before, began) = (recent_writes(), Instant::now());
        inject(&mut testbed.cluster, victim, opts.how).await?;
        let ended = recovered(opts, ledger, shard, &led, began).await;
        let rates = format!("{before} writes in {RECENT:?} before, and {} after", recent_writes());
        let ended = ended.map_err(|why| format!("round {}, with {rates}: {why}", round + 1))?;
        let gap = ledger.longest_gap(shard.0, began, ended);
        let untouched = shards.iter().filter(|shard| !led.contains(shard));
        let untouched = untouched.map(|shard| ledger.longest_gap(shard.0, began, ended)).max();
        testbed.say(&format!(
            "round {:>3}: n{} led shard {shard}; no write for {} ms, elsewhere for {} ms; {rates}",
            round + 1,
            victim + 1,
            gap.as_millis(),
            untouched.unwrap_or_default().as_millis()
        ));
        gaps.push(gap);
        others.extend(untouched);
        heal(&mut testbed.cluster, victim, opts.how).await?;
        testbed.wait_applied(victim, RECOVERY_DEADLINE).await?;
        acknowledged += ledger.acknowledged();
        ledger.forget_before(Instant::now());
    }
    let (gaps, others) = (Quantiles::of(&gaps), Quantiles::of(&others));
    println!("{:?}, {} rounds, {} nodes, {acknowledged} writes", opts.how, opts.kills, opts.nodes);
    println!("longest write gap, affected shard: {gaps}");
    println!("on shards led by other nodes:      {others}");
    if let Some(max) = opts.p99_ms_max.map(Duration::from_millis) {
        testbed.require(&format!("the p99 of the gaps is at most {max:?}"), gaps.p99 <= max);
    }
    Ok(())
}

/// Finds the process that leads `shard`, and all data shards that it leads.
async fn leader(cluster: &Cluster, shard: ShardId) -> Result<(usize, Vec<ShardId>), String> {
    until(&format!("shard {shard} has a leader"), RECOVERY_DEADLINE, async || {
        let mut leaders = cluster.leaders().await;
        let at = leaders.get(&shard).ok_or_else(|| format!("{leaders:?}"))?.at;
        leaders.retain(|shard, leader| shard.0 != 0 && leader.at == at);
        Ok((at, leaders.into_keys().collect()))
    })
    .await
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
    cluster.wait_restarted(at).await
}

/// Waits until `shard` is back at its rate, and each shard in `led` has taken a write.
async fn recovered(
    opts: &Options,
    ledger: &Ledger,
    shard: ShardId,
    led: &[ShardId],
    began: Instant,
) -> Result<Instant, String> {
    let writes = if opts.coarse { 1 } else { RECOVERED_WRITES };
    sleep(WINDOW.saturating_sub(began.elapsed())).await;
    let what =
        format!("shard {shard} takes {writes} writes in {RECENT:?}, and each of {led:?} one");
    until(&what, RECOVERY_DEADLINE - WINDOW, async || {
        let now = Instant::now();
        // The first answers after the fault may still be the old leader's.
        let counts: Vec<usize> = led.iter().map(|it| ledger.since(it.0, began + RECENT)).collect();
        if ledger.since(shard.0, now - RECENT) >= writes && !counts.contains(&0) {
            return Ok(now);
        }
        Err(format!(
            "they took {counts:?}, with a gap of {:.0?} on shard {shard}. If that is short, the \
             machine is busy: stop other work, or pass --coarse",
            ledger.longest_gap(shard.0, began, now),
        ))
    })
    .await
}
