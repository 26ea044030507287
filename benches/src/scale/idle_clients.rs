//! Measures the memory that idle clients take on three nodes, and a failover with and without them.

use std::path::Path;
use std::time::{Duration, Instant};

use coracle_client::Client;
use futures_util::future::try_join_all;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::cluster::{Cluster, ClusterOptions, connect_as};
use crate::failure::Failure;
use crate::page::{self, NONE};
use crate::process::{Process, START_DEADLINE};
use crate::report;

/// Clients in one process, so that their connections fit a usual limit on file handles.
const PER_PROCESS: usize = 2_500;
/// What such a process prints once its clients are connected.
const CONNECTED: &str = "connected";
/// Clients that connect at a time; below the listeners' backlog.
const CONNECTING_MAX: usize = 100;
/// Keys that the probe writes: enough to reach every shard.
const PROBE_KEYS: usize = 128;
/// Time for connections and memory to settle.
const SETTLE: Duration = Duration::from_secs(3);
/// Time from the last call of the idle clients to the kill. A client counts as idle after 2 s, and
/// only then waits before it reconnects. Each client pings once in this time.
const IDLE_TIME: Duration = Duration::from_secs(10);

/// Options of a process that holds idle clients.
#[derive(Clone, Debug, clap::Args)]
pub struct IdleOptions {
    /// Number of clients
    count: usize,
    /// Client addresses of the nodes
    seeds: Vec<String>,
}

impl IdleOptions {
    /// Connects the clients, and keeps them until the process is killed.
    pub async fn run(self) -> Result<(), Failure> {
        let limit = getrlimit(Resource::Nofile);
        let raised = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
        raised.map_err(Failure::of("raise the limit on file handles"))?;
        let mut idle = Vec::new();
        while idle.len() < self.count {
            let batch = (idle.len()..self.count).take(CONNECTING_MAX);
            idle.extend(try_join_all(batch.map(|at| idle_client(&self.seeds, at))).await?);
        }
        println!("{CONNECTED}");
        std::future::pending().await
    }
}

/// The figures of one cluster.
struct Measured {
    kib_per_connection: f64,
    /// Cores that a node uses on average.
    cores: f64,
    /// Cores that all idle clients use together.
    client_cores: f64,
    failover: Duration,
    /// Writes that failed during the failover.
    failed: usize,
}

/// Measures clusters with and without idle clients in turn, and returns their table.
pub(super) async fn run(
    opts: &ClusterOptions,
    clients: usize,
    rounds: usize,
    progress: &dyn Fn(&str),
) -> Result<String, Failure> {
    let (mut without, mut with) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        without.push(measure(opts, 0, progress).await?);
        with.push(measure(opts, clients, progress).await?);
    }
    let rows = [(0, without), (clients, with)].map(|(count, all)| {
        let most = |of: fn(&Measured) -> f64| all.iter().map(of).fold(0.0, f64::max);
        let of_clients =
            |figure: f64| if count == 0 { NONE.to_owned() } else { format!("{figure:.0}") };
        vec![
            count.to_string(),
            format!("{:.0}", 100.0 * most(|it| it.cores)),
            of_clients(100.0 * most(|it| it.client_cores)),
            of_clients(most(|it| it.kib_per_connection)),
            report::duration(median(all.iter().map(|it| it.failover).collect())),
            all.iter().map(|it| it.failed).sum::<usize>().to_string(),
        ]
    });
    let heading =
        ["clients", "node, %", "clients, %", "KiB per connection", "failover", "failed writes"];
    Ok(page::table(&heading, 0, &rows))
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
    let logs = tempfile::tempdir().map_err(Failure::of("create a directory for logs"))?;
    let mut idle = Vec::new();
    for first in (0..count).step_by(PER_PROCESS) {
        let log = logs.path().join(format!("{first}.log"));
        idle.push(start_idle(&seeds, PER_PROCESS.min(count - first), &log).await?);
    }
    let cpu_times = || [cluster.cpu_time(), idle.iter().map(Process::cpu_time).sum()];
    let cpu_before = cpu_times();
    tokio::time::sleep(IDLE_TIME).await;
    let [cores, client_cores] =
        [0, 1].map(|at| cpu_times()[at].saturating_sub(cpu_before[at]).div_duration_f64(IDLE_TIME));
    // A client has at most one connection to a node, but need not have one to each.
    let connections = open_files(&cluster).saturating_sub(before.1).max(1);
    let kib = cluster.memory_bytes().saturating_sub(before.0) as f64 / 1024.0;
    let began = Instant::now();
    cluster.kill(1)?;
    let failed = write_everywhere(&probe).await?;
    let failover = began.elapsed();
    progress(&format!("{count} clients, {connections} connections: failover in {failover:.2?}"));
    for process in &mut idle {
        process.stop().await;
    }
    cluster.stop().await;
    let (kib_per_connection, cores) = (kib / connections as f64, cores / opts.nodes as f64);
    Ok(Measured { kib_per_connection, cores, client_cores, failover, failed })
}

/// Starts a process with `count` idle clients, and waits until they are connected. In this
/// process, they would delay the probe.
async fn start_idle(seeds: &[String], count: usize, log: &Path) -> Result<Process, Failure> {
    let this = std::env::current_exe().map_err(Failure::of("locate the current executable"))?;
    let command = ["idle".to_owned(), count.to_string()];
    let args = [command.as_slice(), seeds].concat();
    let mut process = Process::start(&this, &args, log.to_owned())?;
    let is_connected = || {
        let text = std::fs::read_to_string(log).unwrap_or_default();
        std::future::ready(text.lines().any(|line| line == CONNECTED))
    };
    process.wait_for(Instant::now() + START_DEADLINE, is_connected).await?;
    Ok(process)
}

/// Returns a client that has made one call, and from then on only watches the shard map.
async fn idle_client(seeds: &[String], number: usize) -> Result<Client, Failure> {
    let client = connect_as(seeds, None)?;
    let read = client.get(format!("idle/{number}")).await;
    read.map_err(Failure::of(format!("connect client {number} (is `ulimit -Hn` high enough?)")))?;
    Ok(client)
}

/// Waits until every shard has taken a write, and returns how many writes failed before that.
async fn write_everywhere(client: &Client) -> Result<usize, Failure> {
    let deadline = Instant::now() + START_DEADLINE;
    let write = |key| async move {
        let mut failed = 0;
        loop {
            match client.put(format!("probe/{key}"), "v").await {
                Err(_) if Instant::now() < deadline => failed += 1,
                written => return written.map(|_| failed),
            }
        }
    };
    let failed = try_join_all((0..PROBE_KEYS).map(write)).await;
    Ok(failed.map_err(Failure::of("write to every shard"))?.into_iter().sum())
}

/// Counts the file handles of all nodes.
fn open_files(cluster: &Cluster) -> usize {
    let count = |pid: u32| std::fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count);
    cluster.pids().into_iter().map(count).sum()
}
