//! Starts and stops a cluster of local server processes. It runs the shipped binary and uses only
//! public interfaces.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_client::admin::Init;
use coracle_client::{Client, Credentials};
use tempfile::TempDir;

use crate::failure::Failure;
use crate::metrics::Scrape;
use crate::process::{Process, START_DEADLINE, free_ports};

/// Overrides for nodes that share one machine. Every node has a replica of every shard, so its
/// caches are sized for a million keys of 256 bytes, plus older versions.
const SETTINGS: &[&str] = &["storage.memory_budget=2GiB", "observability.log_filter=warn"];

/// Options for starting a cluster.
#[derive(Clone, Debug)]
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
    /// The nodes' credentials file; `None` for plain text.
    pub credentials: Option<PathBuf>,
}

/// A running cluster. Dropping it kills the nodes and removes their data.
pub struct Cluster {
    nodes: Vec<Node>,
    // Declared last, so that the processes are killed before their directory is removed.
    _dir: TempDir,
}

struct Node {
    process: Process,
    client: SocketAddr,
    http: SocketAddr,
}

impl Cluster {
    /// Starts the nodes and bootstraps the cluster.
    pub async fn start(opts: &ClusterOptions) -> Result<Cluster, Failure> {
        let cluster = Cluster::start_empty(opts).await?;
        let client = connect_as(&cluster.addresses(), opts.credentials.as_deref())?;
        let init = Init { shards: opts.shards, replicas: 0, nodes: opts.nodes as u32 };
        client.admin().init(init).await.map_err(Failure::of("bootstrap the cluster"))?;
        client.close().await;
        Ok(cluster)
    }

    /// Starts the nodes, and leaves them without a cluster.
    pub async fn start_empty(opts: &ClusterOptions) -> Result<Cluster, Failure> {
        let dir = tempfile::Builder::new().prefix("coracle-bench-").tempdir_in(&opts.dir);
        let dir =
            dir.map_err(Failure::of(format!("create a directory in {}", opts.dir.display())))?;
        let ports = free_ports(Ipv4Addr::LOCALHOST.into(), opts.nodes * 3)?;
        let peers: Vec<SocketAddr> = (0..opts.nodes).map(|node| ports[node * 3 + 1]).collect();
        let nodes = ports.chunks(3).enumerate();
        let nodes = nodes.map(|(at, ports)| Node::start(opts, dir.path(), at, ports, &peers));
        let mut cluster = Cluster { nodes: nodes.collect::<Result<_, _>>()?, _dir: dir };
        let client = connect_as(&cluster.addresses(), opts.credentials.as_deref())?;
        let deadline = Instant::now() + START_DEADLINE;
        for node in &mut cluster.nodes {
            let address = node.client.to_string();
            let answers = || async { client.admin().node_status(&address).await.is_ok() };
            node.process.wait_for(deadline, answers).await?;
        }
        client.close().await;
        Ok(cluster)
    }

    /// Returns the nodes' client addresses.
    pub fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.client.to_string()).collect()
    }

    /// Returns the number of nodes.
    pub fn nodes(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the nodes' process ids.
    pub fn pids(&self) -> Vec<u32> {
        self.nodes.iter().filter_map(|node| node.process.id()).collect()
    }

    /// Returns the metrics summed over all nodes.
    pub async fn metrics(&self) -> Result<Scrape, Failure> {
        let mut all = Scrape::default();
        for node in &self.nodes {
            all.add(&Scrape::read(node.http).await?);
        }
        Ok(all)
    }

    /// Returns the total CPU time of all nodes.
    pub fn cpu_time(&self) -> Duration {
        self.nodes.iter().map(|node| node.process.cpu_time()).sum()
    }

    /// Returns the total memory use of all nodes.
    pub fn memory_bytes(&self) -> u64 {
        self.nodes.iter().map(|node| node.process.memory_bytes()).sum()
    }

    /// Returns the total bytes that the nodes have written to disk.
    pub fn written_bytes(&self) -> u64 {
        self.nodes.iter().map(|node| node.process.written_bytes()).sum()
    }

    /// Returns the nodes' total of [`Process::output_bytes`].
    pub fn output_bytes(&self) -> u64 {
        self.nodes.iter().map(|node| node.process.output_bytes()).sum()
    }

    /// Returns the total bytes that the nodes have read from disk.
    pub fn disk_read_bytes(&self) -> u64 {
        self.nodes.iter().map(|node| node.process.disk_read_bytes()).sum()
    }

    /// Kills one node, and waits for it to exit.
    pub async fn kill(&mut self, at: usize) {
        self.nodes[at].process.stop().await;
    }

    /// Kills the nodes, waits for them to exit, and removes their data.
    pub async fn stop(mut self) {
        for node in &mut self.nodes {
            node.process.stop().await;
        }
    }
}

impl Node {
    fn start(
        opts: &ClusterOptions,
        dir: &Path,
        at: usize,
        ports: &[SocketAddr],
        peers: &[SocketAddr],
    ) -> Result<Node, Failure> {
        let [client, peer, http] = [ports[0], ports[1], ports[2]];
        let join: Vec<String> = peers.iter().map(SocketAddr::to_string).collect();
        let data_dir = dir.join(format!("node{}", at + 1));
        let mut args = vec![
            "server".to_owned(),
            format!("--data-dir={}", data_dir.display()),
            format!("--listen={client}"),
            format!("--peer-listen={peer}"),
            format!("--http-listen={http}"),
            format!("--join={}", join.join(",")),
            format!("--zone=z{at}"),
            format!("--exit-with-parent={}", std::process::id()),
        ];
        args.extend(
            opts.credentials.iter().map(|file| format!("--credentials={}", file.display())),
        );
        let settings = SETTINGS.iter().copied().chain(opts.settings.iter().map(String::as_str));
        args.extend(settings.map(|setting| format!("--set={setting}")));
        let process = Process::start(&opts.program, &args, data_dir.with_extension("log"))?;
        Ok(Node { process, client, http })
    }
}

/// Creates clients that do not share connections.
pub fn connect(seeds: &[String], connections: usize) -> Result<Vec<Client>, Failure> {
    (0..connections).map(|_| connect_as(seeds, None)).collect()
}

/// Creates a client that uses a credentials file, or else plain text.
pub fn connect_as(seeds: &[String], credentials: Option<&Path>) -> Result<Client, Failure> {
    let mut builder = Client::builder().seeds(seeds).name("coracle-bench");
    if let Some(file) = credentials {
        builder = builder.credentials(Credentials::file(file));
    }
    builder.connect_lazy().map_err(Failure::of("make a client"))
}

/// Returns the given server binary, or else the `coracle` next to this binary.
pub fn program(given: Option<PathBuf>) -> Result<PathBuf, Failure> {
    given.map_or_else(default_program, Ok)
}

fn default_program() -> Result<PathBuf, Failure> {
    let this = std::env::current_exe().map_err(Failure::of("locate the current executable"))?;
    let program = this.with_file_name("coracle");
    match program.exists() {
        true => Ok(program),
        false => {
            let text = format!("{} not found: build it, or pass --program", program.display());
            Err(Failure::new(text))
        }
    }
}
