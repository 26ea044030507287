//! Measures the memory that idle clients take on three nodes, and a failover with and without them.

use std::time::{Duration, Instant};

use coracle_client::Client;
use futures_util::future::try_join_all;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::verdict;
use crate::cluster::{Cluster, ClusterOptions, connect_as};
use crate::failure::Failure;

/// Clients that connect at a time; below the listeners' backlog.
const CONNECTING_MAX: usize = 100;
/// Keys that the probe writes: enough to reach every shard.
const PROBE_KEYS: usize = 128;
/// Time for connections and memory to settle.
const SETTLE: Duration = Duration::from_secs(3);
/// Most memory of a node for one client.
const KIB_MAX: f64 = 100.0;
/// Difference between failovers that chance explains: the range of the election timeout.
const FAILOVER_SLACK: Duration = Duration::from_millis(250);

/// The figures of one cluster.
struct Measured {
    kib_per_connection: f64,
    failover: Duration,
}

/// Measures and prints the figures. Returns whether the aims are met.
pub(super) async fn run(
    opts: &ClusterOptions,
    is_quick: bool,
    progress: &dyn Fn(&str),
) -> Result<bool, Failure> {
    let (clients, rounds) = if is_quick { (1_000, 1) } else { (10_000, 3) };
    let limit = getrlimit(Resource::Nofile);
    let raised = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    raised.map_err(Failure::of("raise the limit on file handles"))?;
    let (mut without, mut with) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        without.push(measure(opts, 0, progress).await?.failover);
        with.push(measure(opts, clients, progress).await?);
    }
    let kib = with.iter().map(|it| it.kib_per_connection).fold(0.0, f64::max);
    let (without, with) = (median(without), median(with.iter().map(|it| it.failover).collect()));
    let memory = format!("{clients} idle clients: {kib:.0} KiB each on a node");
    let failover = format!("failover: {with:.0?} with them, {without:.0?} without");
    Ok(verdict(&memory, &format!("at most {KIB_MAX}"), kib <= KIB_MAX)
        & verdict(&failover, "as without", with <= without + FAILOVER_SLACK))
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}

/// Connects `count` clients to a new cluster, and kills a node.
async fn measure(
    opts: &ClusterOptions,
    count: usize,
    progress: &dyn Fn(&str),
) -> Result<Measured, Failure> {
    let mut cluster = Cluster::start(opts).await?;
    let seeds = cluster.addresses();
    let probe = connect_as(&seeds, None)?;
    write_everywhere(&probe).await?;
    tokio::time::sleep(SETTLE).await;
    let before = (cluster.memory_bytes(), open_files(&cluster));
    let mut idle = Vec::new();
    while idle.len() < count {
        let batch = (idle.len()..count).take(CONNECTING_MAX).map(|at| idle_client(&seeds, at));
        idle.extend(try_join_all(batch).await?);
    }
    tokio::time::sleep(SETTLE).await;
    // A client has at most one connection to a node, but need not have one to each.
    let connections = open_files(&cluster).saturating_sub(before.1).max(1);
    let kib = cluster.memory_bytes().saturating_sub(before.0) as f64 / 1024.0;
    let began = Instant::now();
    cluster.kill(1).await;
    write_everywhere(&probe).await?;
    let failover = began.elapsed();
    progress(&format!("{count} clients, {connections} connections: failover in {failover:.0?}"));
    drop(idle);
    cluster.stop().await;
    Ok(Measured { kib_per_connection: kib / connections as f64, failover })
}

/// Returns a client that has made one call, and from then on only watches the shard map.
async fn idle_client(seeds: &[String], number: usize) -> Result<Client, Failure> {
    let client = connect_as(seeds, None)?;
    let read = client.get(format!("idle/{number}")).await;
    read.map_err(Failure::of(format!("connect client {number} (is `ulimit -Hn` high enough?)")))?;
    Ok(client)
}

/// Returns once every shard has taken a write.
async fn write_everywhere(client: &Client) -> Result<(), Failure> {
    let puts = (0..PROBE_KEYS).map(|key| client.put(format!("probe/{key}"), "v").into_future());
    try_join_all(puts).await.map(drop).map_err(Failure::of("write to every shard"))
}

/// Counts the file handles of all nodes.
fn open_files(cluster: &Cluster) -> usize {
    let count = |pid: u32| std::fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count);
    cluster.pids().into_iter().map(count).sum()
}
