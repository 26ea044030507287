//! Sets up all systems of a report on this machine, with the same keys: Coracle, etcd, Redis, an
//! echo server and plain RocksDB.
//!
//! All systems stay up and are measured in short turns, so that background noise affects them
//! equally. [`Rig::idle_cores`] measures their idle CPU use.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_client::Client;
use futures_util::TryStreamExt;

use crate::cluster::{Cluster, ClusterPlan, connect};
use crate::failure::Failure;
use crate::limit::alone::Alone;
use crate::load::{fill, read_all};
use crate::peer::etcd::Etcd;
use crate::peer::redis::Redis;
use crate::port::{Port, System};
use crate::process::{Process, START_DEADLINE, free_ports};
use crate::witness::Witness;
use crate::workload::Workload;

/// Connections for unary calls, to Coracle and to etcd.
const CONNECTIONS: usize = 64;

/// Number of smart clients. All callers share one pipeline per node.
const CLIENTS: usize = 1;

/// Shards of the compared cluster: one per node. Each shard costs CPU (see the shards axis), which
/// is scarce on two cores; etcd has a single Raft group.
pub const SHARDS: u32 = 3;

/// Options of a testbed.
#[derive(Clone, Debug)]
pub struct RigPlan {
    /// Path of the `coracle` binary.
    pub program: PathBuf,
    /// Parent of all data directories.
    pub dir: PathBuf,
    /// The data set to preload.
    pub workload: Workload,
}

/// All systems, preloaded and warm. Dropping it stops them and removes their data.
pub struct Rig {
    /// Three Coracle nodes.
    pub cluster: Cluster,
    /// Coracle through the smart client.
    pub coracle: System,
    /// Coracle through plain unary calls.
    pub unary: System,
    /// Three etcd nodes.
    pub etcd: Etcd,
    /// Bindings to etcd.
    pub etcd_callers: System,
    /// One Redis node.
    pub redis: Redis,
    /// Bindings to Redis.
    pub redis_callers: System,
    /// Address of the echo server.
    pub echo: SocketAddr,
    /// Unary bindings to the echo server.
    pub echo_callers: System,
    /// Plain RocksDB.
    pub alone: Alone,
    /// The preloaded data set.
    pub workload: Workload,
    clients: Vec<Client>,
    dir: PathBuf,
    _echo: Process,
}

impl Rig {
    /// Starts and preloads all systems. `said` receives progress messages.
    pub async fn start(plan: &RigPlan, said: &dyn Fn(&str)) -> Result<Rig, Failure> {
        let (dir, workload) = (&plan.dir, &plan.workload);
        let keys = workload.keys;
        said("starting three nodes");
        let cluster = Cluster::start(&cluster_plan(plan, 3, SHARDS)).await?;
        let witness = Arc::new(Witness::new(keys));
        let clients = connect(&cluster.addresses(), CLIENTS)?;
        let coracle = System::of_clients(&clients, "default", witness.clone());
        let unary = System::of_unary(&cluster.addresses(), CONNECTIONS, witness)?;
        let unary = System { callers: coracle.callers.clone(), ..unary };
        load(&coracle, workload, said).await?;
        scan(&clients[0]).await?;
        read_all(&coracle, workload).await?;

        said("starting three etcd nodes");
        let etcd = Etcd::start(dir).await?;
        let ports = etcd.connect(CONNECTIONS)?.into_iter().map(Port::Etcd).collect();
        let witness = Arc::new(Witness::new(keys));
        let etcd_callers = System::new("etcd", ports, witness);
        load(&etcd_callers, workload, said).await?;

        said("starting Redis");
        let redis = Redis::start(dir).await?;
        let ports = vec![Port::Redis(redis.port())];
        let redis_callers = System::new("Redis", ports, Arc::new(Witness::new(keys)));
        load(&redis_callers, workload, said).await?;

        let (_echo, echo) = start_echo(dir).await?;
        // The echo server has no keys to check.
        let none = Arc::new(Witness::new(0));
        let echo_callers = System::of_unary(&[echo.to_string()], CONNECTIONS, none)?;
        let echo_callers = System { name: "echo", ..echo_callers };
        said("loading RocksDB alone");
        let alone = Alone::load(dir, workload)?;
        Ok(Rig {
            cluster,
            coracle,
            unary,
            etcd,
            etcd_callers,
            redis,
            redis_callers,
            echo,
            echo_callers,
            alone,
            workload: workload.clone(),
            clients,
            dir: dir.clone(),
            _echo,
        })
    }

    /// Returns the parent of all data directories.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the smart clients.
    pub fn clients(&self) -> &[Client] {
        &self.clients
    }

    /// Measures the idle CPU use of Coracle, etcd and Redis, in cores.
    pub async fn idle_cores(&self, window: Duration) -> [f64; 3] {
        let used = || {
            let (cluster, etcd, redis) = (&self.cluster, &self.etcd, &self.redis);
            [cluster.processor_time(), etcd.processor_time(), redis.processor_time()]
        };
        let (began, before) = (Instant::now(), used());
        tokio::time::sleep(window).await;
        let (after, seconds) = (used(), began.elapsed().as_secs_f64());
        [0, 1, 2].map(|at| after[at].saturating_sub(before[at]).as_secs_f64() / seconds)
    }
}

/// Returns options for a cluster with the testbed's binary and directory.
pub fn cluster_plan(plan: &RigPlan, nodes: usize, shards: u32) -> ClusterPlan {
    let (program, dir) = (plan.program.clone(), plan.dir.clone());
    ClusterPlan { program, nodes, shards, dir, settings: Vec::new() }
}

/// Preloads every key and reports the rate.
pub async fn load(
    system: &System,
    workload: &Workload,
    said: &dyn Fn(&str),
) -> Result<(), Failure> {
    let began = Instant::now();
    fill(system, workload).await?;
    let seconds = began.elapsed().as_secs_f64();
    let per_second = workload.keys as f64 / seconds;
    let (name, keys) = (system.name, workload.keys);
    said(&format!("{name}: {keys} keys in {seconds:.0} s, {per_second:.0} per second"));
    Ok(())
}

/// Scans all keys, which also warms the caches. Returns the key count and the bytes of keys and
/// values.
pub async fn scan(client: &Client) -> Result<(u64, u64), Failure> {
    let mut pages = client.scan(..).pages();
    let (mut keys, mut bytes) = (0, 0);
    while let Some(page) = pages.try_next().await.map_err(Failure::of("scan"))? {
        keys += page.entries.len() as u64;
        bytes += page.entries.iter().map(|e| (e.key.len() + e.value.len()) as u64).sum::<u64>();
    }
    Ok((keys, bytes))
}

async fn start_echo(dir: &Path) -> Result<(Process, SocketAddr), Failure> {
    let address = free_ports(Ipv4Addr::LOCALHOST.into(), 1)?[0];
    let this = std::env::current_exe().map_err(Failure::of("locate the current executable"))?;
    let args = ["echo".to_owned(), address.to_string()];
    let log = dir.join(format!("coracle-bench-echo-{}.log", std::process::id()));
    let mut process = Process::start(&this, &args, log.clone())?;
    let answers = || async move { tokio::net::TcpStream::connect(address).await.is_ok() };
    process.wait_for(Instant::now() + START_DEADLINE, answers).await?;
    // The log is only needed to diagnose a failed start.
    let _ = std::fs::remove_file(log);
    Ok((process, address))
}
