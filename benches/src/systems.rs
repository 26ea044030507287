//! Sets up all systems of a report on this machine, with the same keys: Coracle, etcd, Valkey, an
//! echo server and plain RocksDB.
//!
//! All systems stay up and are measured in short turns, so that background noise affects them
//! equally. [`ComparedSystems::idle_cores`] measures their idle CPU use.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_client::Client;
use futures_util::TryStreamExt;

use crate::answer_check::AnswerChecker;
use crate::binding::{Binding, System};
use crate::cluster::{Cluster, ClusterOptions, connect};
use crate::failure::Failure;
use crate::limit::rocksdb::PlainRocksDb;
use crate::load::{fill, overwrite, read_all};
use crate::peer::etcd::Etcd;
use crate::peer::redis::Redis;
use crate::process::{Process, START_DEADLINE, free_ports};
use crate::workload::Workload;

/// Connections for unary calls, to Coracle and to etcd.
pub const CONNECTIONS: usize = 64;

/// Number of smart clients. All callers share one pipeline per node.
const CLIENTS: usize = 1;

/// Shards of a cluster that must be alike on any machine and release: the default of three nodes
/// with fewer than eight cores.
pub const SHARDS: u32 = 3;

/// Options for starting the systems.
#[derive(Clone, Debug)]
pub struct SystemsOptions {
    /// Path of the `coracle` binary.
    pub program: PathBuf,
    /// Parent of all data directories.
    pub dir: PathBuf,
    /// The data set to preload.
    pub workload: Workload,
}

/// All systems, preloaded and warm. In Coracle and plain RocksDB, every key has been overwritten
/// once. Dropping it stops the systems and removes their data.
pub struct ComparedSystems {
    /// Three Coracle nodes with the default number of shards.
    pub cluster: Cluster,
    /// Coracle through the smart client.
    pub coracle: System,
    /// Coracle through plain unary calls.
    pub unary: System,
    /// Three etcd nodes.
    pub etcd: Etcd,
    /// Bindings to etcd.
    pub etcd_callers: System,
    /// One Valkey node.
    pub redis: Redis,
    /// Bindings to Valkey.
    pub redis_callers: System,
    /// Address of the echo server.
    pub echo: SocketAddr,
    /// Unary bindings to the echo server.
    pub echo_callers: System,
    /// Plain RocksDB.
    pub plain: PlainRocksDb,
    /// The preloaded data set.
    pub workload: Workload,
    clients: Vec<Client>,
    dir: PathBuf,
    _echo: Process,
}

impl ComparedSystems {
    /// Starts and preloads all systems. `progress` receives progress messages.
    pub async fn start(
        opts: &SystemsOptions,
        progress: &dyn Fn(&str),
    ) -> Result<ComparedSystems, Failure> {
        let (dir, workload) = (&opts.dir, &opts.workload);
        let keys = workload.keys;
        progress("starting three nodes");
        let cluster = Cluster::start(&cluster_options(opts, 3, 0)).await?;
        let checker = Arc::new(AnswerChecker::new(keys));
        let clients = connect(&cluster.addresses(), CLIENTS)?;
        let coracle = System::from_clients(&clients, "default", checker.clone());
        let unary = System::from_unary(&cluster.addresses(), CONNECTIONS, checker)?;
        let unary = System { callers: coracle.callers.clone(), ..unary };
        preload(&coracle, workload, progress).await?;
        progress("overwriting every key once");
        overwrite(&coracle, workload).await?;
        // Early, so that the compactions of both end while the other systems load.
        progress("loading RocksDB alone");
        let plain = PlainRocksDb::load(dir, workload)?;

        progress("starting three etcd nodes");
        let etcd = Etcd::start(dir).await?;
        let bindings = etcd.connect(CONNECTIONS)?.into_iter().map(Binding::Etcd).collect();
        let checker = Arc::new(AnswerChecker::new(keys));
        let etcd_callers = System::new("etcd", bindings, checker);
        preload(&etcd_callers, workload, progress).await?;

        progress("starting Valkey");
        let redis = Redis::start(dir).await?;
        let bindings = vec![Binding::Redis(redis.connection())];
        let redis_callers = System::new("Valkey", bindings, Arc::new(AnswerChecker::new(keys)));
        preload(&redis_callers, workload, progress).await?;

        let (_echo, echo) = start_echo(dir, workload.value_bytes()).await?;
        // The echo server has no keys to check.
        let none = Arc::new(AnswerChecker::new(0));
        let echo_callers = System::from_unary(&[echo.to_string()], CONNECTIONS, none)?;
        let echo_callers = System { name: "echo", ..echo_callers };
        progress("warming the caches");
        plain.scan()?;
        scan(&clients[0]).await?;
        for system in [&redis_callers, &etcd_callers, &coracle] {
            read_all(system, workload).await?;
        }
        Ok(ComparedSystems {
            cluster,
            coracle,
            unary,
            etcd,
            etcd_callers,
            redis,
            redis_callers,
            echo,
            echo_callers,
            plain,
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

    /// Measures the idle CPU use of Coracle, etcd and Valkey, in cores.
    pub async fn idle_cores(&self, window: Duration) -> [f64; 3] {
        let used = || {
            let (cluster, etcd, redis) = (&self.cluster, &self.etcd, &self.redis);
            [cluster.cpu_time(), etcd.cpu_time(), redis.cpu_time()]
        };
        let (began, before) = (Instant::now(), used());
        tokio::time::sleep(window).await;
        let (after, seconds) = (used(), began.elapsed().as_secs_f64());
        [0, 1, 2].map(|at| after[at].saturating_sub(before[at]).as_secs_f64() / seconds)
    }
}

/// Returns options for a cluster with the binary and directory of `opts`.
pub fn cluster_options(opts: &SystemsOptions, nodes: usize, shards: u32) -> ClusterOptions {
    let (program, dir) = (opts.program.clone(), opts.dir.clone());
    ClusterOptions { program, nodes, shards, dir, ..ClusterOptions::default() }
}

/// Preloads every key and reports the rate.
pub async fn preload(
    system: &System,
    workload: &Workload,
    progress: &dyn Fn(&str),
) -> Result<(), Failure> {
    let began = Instant::now();
    fill(system, workload).await?;
    let seconds = began.elapsed().as_secs_f64();
    let per_second = workload.keys as f64 / seconds;
    let (name, keys) = (system.name, workload.keys);
    progress(&format!("{name}: {keys} keys in {seconds:.0} s, {per_second:.0} per second"));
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

async fn start_echo(dir: &Path, value_bytes: usize) -> Result<(Process, SocketAddr), Failure> {
    let address = free_ports(Ipv4Addr::LOCALHOST.into(), 1)?[0];
    let this = std::env::current_exe().map_err(Failure::of("locate the current executable"))?;
    let args = ["echo".to_owned(), address.to_string(), value_bytes.to_string()];
    let log = dir.join(format!("coracle-bench-echo-{}.log", std::process::id()));
    let mut process = Process::start(&this, &args, log.clone())?;
    let answers = || async move { tokio::net::TcpStream::connect(address).await.is_ok() };
    process.wait_for(Instant::now() + START_DEADLINE, answers).await?;
    // The log is only needed to diagnose a failed start.
    let _ = std::fs::remove_file(log);
    Ok((process, address))
}
