//! Provides the fixture of end-to-end tests, which use real server processes, sockets, disks, time
//! and SIGKILL.

mod backup;
mod bad_input;
mod commands;
mod contract;
mod demo;
mod dev;
mod doctor;
mod feed_commands;
mod bootstrap;
mod kv_commands;
mod fd_limit;
mod golden_clusters;
mod index_commands;
mod join;
mod kill_all;
mod lock;
mod log_reader;
mod memory;
mod moves;
mod python;
mod ranges;
mod read_replicas;
mod restarts;
mod reshape;
mod rings;
mod scale;
mod scenarios;
mod security;
mod stop;
pub(crate) mod tools;
mod top;

use std::future::Future;
use std::ops::Range;
use std::path::Path;
use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use coracle_cli_commands::demo::cluster::{ClusterSpec, LocalCluster, Node};
use coracle_cli_commands::demo::ledger::Ledger;
use coracle_cli_commands::demo::load::{Load, verify};
use coracle_cli_commands::demo::ports::{self, Ports};
use coracle_client::Client;
use coracle_server_base::net::QUIET_PORTS;
use tokio::sync::{Mutex, MutexGuard};

use crate::offline::{coracle, text};

/// Shards of most clusters: the default for three nodes.
const FEW_SHARDS: u32 = 3;

/// Shards of the clusters that move, reshape or fail over, so that each node has several.
const MANY_SHARDS: u32 = 16;

/// Allows one cluster at a time, as `.config/nextest.toml` does where each test is a process.
/// Concurrent clusters would compete for CPU and time out.
static CLUSTER_LOCK: Mutex<()> = Mutex::const_new(());

/// A test's cluster, with the lock that excludes other tests.
struct Fixture {
    cluster: LocalCluster,
    home: tempfile::TempDir,
    _alone: MutexGuard<'static, ()>,
}

impl Fixture {
    /// Starts and bootstraps a cluster.
    async fn start(nodes: usize) -> Fixture {
        Fixture::start_with_shards(nodes, FEW_SHARDS).await
    }

    async fn start_with_shards(nodes: usize, shards: u32) -> Fixture {
        let mut bench = Fixture::prepare_with_shards(nodes, shards, &[]).await;
        bench.cluster.start(|_, _| {}).await.unwrap_or_else(|failure| panic!("{failure:?}"));
        bench
    }

    /// Prepares a cluster without starting it.
    async fn prepare(nodes: usize, settings: &[&str]) -> Fixture {
        Fixture::prepare_with_shards(nodes, FEW_SHARDS, settings).await
    }

    async fn prepare_with_shards(nodes: usize, shards: u32, settings: &[&str]) -> Fixture {
        let alone = CLUSTER_LOCK.lock().await;
        let cluster = LocalCluster::prepare(&ClusterSpec { shards, ..plan(nodes, None, settings) });
        let cluster = cluster.unwrap_or_else(|failure| panic!("{failure:?}"));
        Fixture { cluster, home: tempfile::tempdir().unwrap(), _alone: alone }
    }

    fn endpoints(&self) -> String {
        let addresses: Vec<String> = self.cluster.nodes().iter().map(Node::address).collect();
        addresses.join(",")
    }

    /// Runs a command against the cluster; `input` is its standard input.
    async fn run_with(&self, args: &[&str], input: &[u8]) -> Output {
        let endpoints = self.endpoints();
        let mut args = args.to_vec();
        args.extend(["--endpoints", &endpoints]);
        run(self.home.path(), &args, input).await
    }

    /// Runs a command and asserts its exit code. Returns standard output and standard error.
    #[track_caller]
    fn expect(&self, args: &[&str], code: i32) -> impl Future<Output = (String, String)> {
        let caller = std::panic::Location::caller();
        async move {
            let output = self.run_with(args, b"").await;
            let (out, err) = (text(&output.stdout), text(&output.stderr));
            let found = output.status.code();
            assert_eq!(found, Some(code), "{caller}: {args:?}\nstdout: {out}\nstderr: {err}");
            (out, err)
        }
    }

    /// Returns the index of the node that leads the meta group.
    async fn meta_leader(&self) -> usize {
        loop {
            let statuses = self.cluster.statuses().await;
            let leads = |status: &Option<coracle_client::admin::NodeStatus>| {
                let groups = status.iter().flat_map(|status| &status.groups);
                groups.into_iter().any(|group| group.shard.0 == 0 && group.role == "leader")
            };
            if let Some(at) = statuses.iter().position(leads) {
                return at;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Creates a client that knows nothing but the nodes' addresses.
    fn new_client(&self) -> Client {
        let seeds = self.cluster.nodes().iter().map(Node::address);
        Client::builder().seeds(seeds).connect_lazy().unwrap()
    }

    /// Sends SIGKILL to a node, and waits for its exit.
    async fn kill(&mut self, at: usize) {
        self.cluster.kill(at);
        self.cluster.reap(at).await;
    }

    /// Kills the controller's node, and starts it again.
    async fn restart_controller(&mut self) {
        let controller = self.meta_leader().await;
        self.kill(controller).await;
        self.cluster.restart(&[controller]).await.unwrap_or_else(|failure| panic!("{failure:?}"));
    }

    /// Counts a node's replica directories.
    fn directories_of(&mut self, at: usize) -> usize {
        let dir = self.cluster.process(at).spec().data_dir.join("shards");
        std::fs::read_dir(dir).expect("the directory exists").count()
    }

    /// Counts the replica directories of all nodes.
    fn directories(&mut self) -> usize {
        (0..self.cluster.nodes().len()).map(|at| self.directories_of(at)).sum()
    }

    async fn stop(self) {
        self.cluster.stop().await;
    }
}

/// The demo's load, with its client and its ledger.
struct Writers {
    load: Load,
    client: Client,
    ledger: Arc<Ledger>,
}

impl Writers {
    /// Starts `count` writers, which together make `rate` requests a second.
    fn start(client: &Client, count: usize, rate: u32) -> Writers {
        let ledger = Arc::new(Ledger::new("load"));
        let load = Load::start(vec![client.keyspace("default"); count], ledger.clone(), rate);
        Writers { load, client: client.clone(), ledger }
    }

    /// Stops the load, asserts that no acknowledged write was lost, and closes the client.
    async fn assert_no_loss(self) {
        let window = self.load.take_stats();
        self.load.finish().await;
        println!("{} answered, {} failed: {:?}", window.ok, window.failed, window.last_failure);
        assert_eq!(window.lost, 0);
        let verified = verify(&self.client, "default", &self.ledger).await;
        let verified = verified.unwrap_or_else(|failure| panic!("{failure:?}"));
        assert_eq!(verified.lost, Vec::<String>::new());
        self.client.close().await;
    }
}

/// Returns free ports for one node.
pub(crate) fn free_ports() -> Ports {
    ports::free(1, port_range(), &mut rand::rng()).unwrap()[0]
}

/// Returns a separate port range per cluster, so that no other test takes a port that is chosen but
/// not yet bound. The ranges lie below the ports from which other crates' tests choose.
fn port_range() -> Range<u16> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    const EACH: u16 = 50;
    const RANGES: u16 = 40;
    const RANGES_PER_PROCESS: u16 = 8;
    // nextest numbers the processes that run at the same time.
    let slot = std::env::var("NEXTEST_TEST_GLOBAL_SLOT").map_or(0, |slot| slot.parse().unwrap());
    let index = slot * RANGES_PER_PROCESS + NEXT.fetch_add(1, Ordering::Relaxed);
    let end = QUIET_PORTS.start - index % RANGES * EACH;
    end - EACH..end
}

fn plan(nodes: usize, data_dir: Option<&Path>, settings: &[&str]) -> ClusterSpec {
    ClusterSpec {
        program: env!("CARGO_BIN_EXE_coracle").into(),
        nodes,
        shards: MANY_SHARDS,
        zones: vec!["a".to_owned(), "b".to_owned(), "c".to_owned()],
        data_dir: data_dir.map(Path::to_owned),
        in_memory: false,
        settings: settings.iter().map(|text| (*text).to_owned()).collect(),
        ports: Some(port_range()),
    }
}

/// Runs the binary to completion.
async fn run(home: &Path, args: &[&str], input: &[u8]) -> Output {
    finish(coracle(home, args), input).await
}

/// Runs a command to completion; `input` is its standard input.
async fn finish(command: std::process::Command, input: &[u8]) -> Output {
    use tokio::io::AsyncWriteExt;
    let name = format!("{command:?}");
    let mut command = tokio::process::Command::from(command);
    command.stdin(std::process::Stdio::piped()).kill_on_drop(true);
    command.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::piped());
    let mut child = command.spawn().unwrap_or_else(|error| panic!("cannot run {name}: {error}"));
    let mut stdin = child.stdin.take().unwrap();
    let write = async {
        // A command that ignores its input may exit before this write.
        let _ = stdin.write_all(input).await;
        drop(stdin);
    };
    let ended = tokio::time::timeout(Duration::from_secs(180), async {
        tokio::join!(write, child.wait_with_output()).1
    });
    ended.await.unwrap_or_else(|_| panic!("{name} did not exit in 3 minutes")).unwrap()
}

/// Polls until `done`. Panics after `limit`.
async fn until(what: &str, limit: Duration, mut done: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + limit;
    while !done().await {
        assert!(Instant::now() < deadline, "timed out after {limit:?}: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
