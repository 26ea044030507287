//! Starts a cluster with the fault harness's launcher, on the disk under test and with a release's
//! settings, and sums what its processes use.

use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_client::Client;
use coracle_client::admin::Init;
use coracle_jepsen_cluster::process::{self, Setup, server_binary};
use coracle_jepsen_cluster::slow_io::SlowIo;
use tempfile::TempDir;

use crate::failure::Failure;
use crate::metrics::{self, Scrape};

/// Overrides for nodes that share one machine. Every node has a replica of every shard, so its
/// caches are sized for a million keys of 256 bytes, plus older versions.
const SETTINGS: [&str; 2] = ["storage.memory_budget=2GiB", "observability.log_filter=warn"];

/// Options for starting a cluster.
#[derive(Clone, Debug, Default)]
pub struct ClusterOptions {
    /// Path of the `coracle` binary.
    pub program: PathBuf,
    /// Number of nodes.
    pub nodes: usize,
    /// Number of shards; 0 for the default.
    pub shards: u32,
    /// Parent of the cluster's temporary directory.
    pub dir: PathBuf,
    /// Extra server settings, as `key=value`.
    pub settings: Vec<String>,
    /// Whether [`Cluster::slow_io`] can delay the nodes' reads.
    pub has_slow_io: bool,
}

/// A running cluster. Dropping it kills the nodes and removes their data.
pub struct Cluster {
    processes: process::Cluster,
    program: PathBuf,
    // Declared last, so that the processes are killed before their directory is removed.
    dir: TempDir,
}

impl ClusterOptions {
    /// Returns these options with one more setting, which overrides the earlier ones.
    pub fn with_setting(&self, setting: impl Into<String>) -> ClusterOptions {
        let mut opts = self.clone();
        opts.settings.push(setting.into());
        opts
    }
}

impl Cluster {
    /// Starts the nodes and bootstraps the cluster.
    pub async fn start(opts: &ClusterOptions) -> Result<Cluster, Failure> {
        let dir = temporary_dir(&opts.dir)?;
        let mut settings = Vec::from(SETTINGS.map(str::to_owned));
        settings.extend(opts.settings.iter().cloned());
        let setup = Setup {
            program: Some(opts.program.clone()),
            nodes: opts.nodes,
            settings,
            keeps_defaults: true,
            stays_empty: true,
            has_slow_io: opts.has_slow_io,
            dir: Some(dir.path().to_owned()),
            ..Setup::default()
        };
        let processes = process::Cluster::start_with(setup).await;
        let processes = processes.map_err(Failure::of("start the nodes"))?;
        // The launcher's own `init` would replace the default number of shards by 16.
        let init = Init { shards: opts.shards, replicas: 0, nodes: opts.nodes as u32 };
        let admin = processes.client().admin();
        admin.init(init).await.map_err(Failure::of("bootstrap the cluster"))?;
        Ok(Cluster { processes, program: opts.program.clone(), dir })
    }

    /// Returns the launcher's client.
    pub fn client(&self) -> &Client {
        self.processes.client()
    }

    /// Returns the binary that the nodes run.
    pub fn program(&self) -> &Path {
        &self.program
    }

    /// Returns the directory of the nodes' data and logs.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the nodes' client addresses.
    pub fn addresses(&self) -> Vec<String> {
        self.processes.addresses()
    }

    /// Returns the number of nodes.
    pub fn nodes(&self) -> usize {
        self.processes.len()
    }

    /// Returns the nodes' process ids.
    pub fn pids(&self) -> Vec<u32> {
        (0..self.nodes()).filter_map(|at| self.processes.pid(at)).collect()
    }

    /// Returns the control of the nodes' reads, if their options ask for one.
    pub fn slow_io(&self) -> Option<&SlowIo> {
        self.processes.slow_io().ok()
    }

    /// Returns the metrics summed over all nodes.
    pub async fn metrics(&self) -> Result<Scrape, Failure> {
        let mut all = Scrape::default();
        for at in 0..self.nodes() {
            all.add(&Scrape::read(self.processes.http(at)).await?);
        }
        Ok(all)
    }

    /// Returns the total CPU time of all nodes.
    pub fn cpu_time(&self) -> Duration {
        self.pids().into_iter().map(Some).map(metrics::cpu_time).sum()
    }

    /// Returns the total memory use of all nodes.
    pub fn memory_bytes(&self) -> u64 {
        self.total(metrics::memory_bytes)
    }

    /// Returns the nodes' total of a counter, such as [`metrics::written_bytes`].
    pub fn total(&self, counter: fn(u32) -> u64) -> u64 {
        self.pids().into_iter().map(counter).sum()
    }

    /// Fails with the end of its log if a node has ended by itself.
    pub fn check_running(&mut self) -> Result<(), Failure> {
        self.processes.unexpected_exit().map_or(Ok(()), |why| Err(Failure::new(why)))
    }

    /// Closes [`Cluster::client`], kills the nodes, and removes their data.
    pub async fn stop(self) {
        self.client().clone().close().await;
    }
}

/// Creates a directory below `parent`, which is removed on drop.
pub fn temporary_dir(parent: &Path) -> Result<TempDir, Failure> {
    let dir = tempfile::Builder::new().prefix("coracle-bench-").tempdir_in(parent);
    dir.map_err(Failure::of(format!("create a directory in {}", parent.display())))
}

/// Creates clients that do not share connections.
pub fn connect(seeds: &[String], connections: usize) -> Result<Vec<Client>, Failure> {
    (0..connections).map(|_| connect_one(seeds)).collect()
}

/// Creates one client.
pub fn connect_one(seeds: &[String]) -> Result<Client, Failure> {
    let builder = Client::builder().seeds(seeds).name("coracle-bench");
    builder.connect_lazy().map_err(Failure::of("make a client"))
}

/// Returns the given server binary, or else the `coracle` next to this binary. Fails if it does not
/// exist.
pub fn program(given: Option<PathBuf>) -> Result<PathBuf, Failure> {
    let program = server_binary(given).map_err(Failure::new)?;
    // A bare file name would be looked up in the PATH.
    std::path::absolute(program).map_err(Failure::of("locate a program"))
}
