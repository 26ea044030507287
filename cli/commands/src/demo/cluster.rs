//! Manages a local cluster of server processes: data directories, startup and fault injection.

pub mod regions;
pub mod rings;

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_cli_base::failure::{Exit, Failure};
use coracle_client::admin::{ForRestore, GroupStatus, Init, NodeStatus};
use coracle_client::{Admin, Client, NodeId};
use coracle_server_base::net::QUIET_PORTS;
use futures_util::future::join_all;
use tempfile::TempDir;

use super::patience::{PATIENCE, patiently};
use super::ports::{self, Ports};
use super::process::{NodeProcess, NodeSpec};

/// Timeout of a graceful stop when data is kept. All nodes stop together, so the last ones have no
/// target for leadership transfers. Killing them loses nothing.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Polling interval.
const POLL: Duration = Duration::from_millis(50);

/// Timeout of a node status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout of a status request to a node that must answer before anything can go on.
const AWAITED_STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Time for a new node to join. The demo takes no other command meanwhile.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Most nodes, as for `--nodes`. More would overload a laptop.
const NODES_MAX: usize = 9;

/// Node settings. Budgets are small because many nodes share the machine with other programs.
const SETTINGS: &[&str] = &[
    "test.fault_injection=true",
    "storage.memory_budget=128MiB",
    "storage.log_segment_bytes=16MiB",
    "storage.log_bytes_target=128MiB",
    "storage.disk_reserve_bytes=64MiB",
    "limits.request_bytes_in_flight=64MiB",
    "observability.log_filter=info,openraft=error",
];

/// Configuration of a local cluster.
#[derive(Clone, Debug)]
pub struct ClusterSpec {
    /// Path of the `coracle` executable.
    pub program: PathBuf,
    /// Number of nodes.
    pub nodes: usize,
    /// Number of shards of a new cluster.
    pub shards: u32,
    /// Zones, assigned round-robin.
    pub zones: Vec<String>,
    /// Directory in which to keep data. `None` uses a temporary directory.
    pub data_dir: Option<PathBuf>,
    /// Whether nodes store data only in memory.
    pub in_memory: bool,
    /// Additional settings, as `key=value`.
    pub settings: Vec<String>,
    /// Port range to choose from. `None` uses the default ports if they are free.
    pub ports: Option<Range<u16>>,
}

/// A cluster of processes. Dropping it kills them.
pub struct LocalCluster {
    nodes: Vec<Node>,
    client: Client,
    /// Number of shards to initialize the cluster with.
    shards: u32,
    keep_data: bool,
    has_preferred_ports: bool,
    /// `None` without regions.
    relays: Option<regions::Relays>,
    // Declared last so that the processes are killed before their directory is removed.
    temp_dir: Option<TempDir>,
}

/// One node.
pub struct Node {
    /// The node id, or 0 until one is assigned.
    pub id: NodeId,
    process: NodeProcess,
    is_paused: bool,
    is_isolated: bool,
}

impl Node {
    fn new(spec: NodeSpec) -> Node {
        Node {
            id: NodeId(0),
            process: NodeProcess::new(spec),
            is_paused: false,
            is_isolated: false,
        }
    }

    /// Returns what was done to the node: killed, paused or isolated. `None` if it runs freely.
    pub fn fault(&self) -> Option<&'static str> {
        match self {
            _ if !self.is_started() => Some("killed"),
            Node { is_paused: true, .. } => Some("paused"),
            Node { is_isolated: true, .. } => Some("isolated"),
            _ => None,
        }
    }

    /// Returns the display name, such as `n3`.
    pub fn name(&self) -> String {
        format!("n{}", self.id)
    }

    /// Returns the client address.
    pub fn address(&self) -> String {
        self.process.spec().ports.client.to_string()
    }

    /// Returns the node's zone.
    pub fn zone(&self) -> &str {
        &self.process.spec().zone
    }

    /// Returns whether the node is expected to be running.
    pub fn is_started(&self) -> bool {
        self.process.is_started()
    }
}

impl LocalCluster {
    /// Chooses directories and ports without starting any node.
    pub fn prepare(spec: &ClusterSpec) -> Result<LocalCluster, Failure> {
        let (dir, temp_dir) = match &spec.data_dir {
            Some(dir) => (prepare_data_dir(dir, spec.nodes)?, None),
            None => {
                let temp_dir = tempfile::Builder::new().prefix("coracle-demo-").tempdir();
                let temp_dir = temp_dir.map_err(|error| {
                    Failure::io("create a directory in", std::env::temp_dir(), &error)
                })?;
                (temp_dir.path().to_owned(), Some(temp_dir))
            }
        };
        let mut rng = rand::rng();
        let chosen = match spec.ports.clone() {
            Some(range) => ports::free(spec.nodes, range, &mut rng).map(|ports| (ports, true)),
            None => ports::preferred_or_free(spec.nodes, &mut rng),
        };
        let (ports, has_preferred_ports) =
            chosen.map_err(|error| Failure::failed(format!("cannot choose ports: {error}")))?;
        let nodes = node_specs(spec, &dir, &ports).into_iter();
        let nodes = nodes.map(Node::new);
        let client = Client::builder()
            .seeds(ports.iter().map(|ports| ports.client.to_string()))
            .name("coracle-demo")
            .connect_lazy()
            .map_err(|error| Failure::call("create a client", &error))?;
        let keep_data = spec.data_dir.is_some();
        Ok(LocalCluster {
            nodes: nodes.collect(),
            client,
            shards: spec.shards,
            keep_data,
            has_preferred_ports,
            relays: None,
            temp_dir,
        })
    }

    /// Returns whether the cluster got its preferred ports.
    pub fn has_preferred_ports(&self) -> bool {
        self.has_preferred_ports
    }

    /// Returns the directory that contains the nodes' data and logs.
    pub fn dir(&self) -> &Path {
        let data_dir = &self.nodes[0].process.spec().data_dir;
        data_dir.parent().unwrap_or(data_dir)
    }

    /// Returns a client seeded with all nodes.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the nodes, ordered by id.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Starts all nodes, bootstraps the cluster if needed, and waits until every shard has a
    /// leader. Calls `on_ready` with each node and its startup time.
    pub async fn start(
        &mut self,
        mut on_ready: impl FnMut(&Node, Duration),
    ) -> Result<Duration, Failure> {
        let started = Instant::now();
        let deadline = started + PATIENCE;
        for node in &mut self.nodes {
            node.process.start()?;
        }
        let mut initialized = true;
        for index in 0..self.nodes.len() {
            let status = self.wait_for_status(index, deadline).await?;
            initialized &= !status.cluster_id.is_empty();
            self.nodes[index].id = match status.node.id {
                // Bootstrap assigns ids in address order, which matches this order.
                NodeId(0) => NodeId(index as u64 + 1),
                id => id,
            };
            on_ready(&self.nodes[index], started.elapsed());
        }
        if !initialized {
            patiently(async || self.init().await).await?;
        }
        let deadline = Instant::now() + PATIENCE;
        self.wait_for_leaders(deadline).await?;
        for index in 0..self.nodes.len() {
            self.nodes[index].id = self.wait_for_status(index, deadline).await?.node.id;
        }
        self.nodes.sort_by_key(|node| node.id);
        Ok(started.elapsed())
    }

    async fn init(&self) -> Result<(), Failure> {
        let nodes = self.nodes.len() as u32;
        let init = Init { nodes, shards: self.shards, replicas: self.voters() };
        let (admin, layout) = (self.client.admin(), self.layout());
        let made = admin.init_with_layout(init, ForRestore::default(), &layout).await;
        let Err(error) = made else { return Ok(()) };
        let failure = self.call_failure("initialize the cluster", &error);
        match error.reason() {
            // An earlier attempt succeeded after its timeout.
            Some("ALREADY_INITIALIZED") => Ok(()),
            // A node answered too late. The next attempt continues the same plan.
            Some("CONFLICT") => Err(Failure { exit: Exit::Unreachable, ..failure }),
            _ => Err(failure),
        }
    }

    /// Returns a node's index in [`LocalCluster::nodes`].
    pub fn find(&self, id: NodeId) -> Result<usize, Failure> {
        self.nodes.iter().position(|node| node.id == id).ok_or_else(|| {
            let names: Vec<String> = self.nodes.iter().map(Node::name).collect();
            Failure::usage(format!("unknown node n{id}; the nodes are {}", names.join(", ")))
        })
    }

    /// Sends SIGKILL to a node and returns the time of the signal.
    pub fn kill(&mut self, index: usize) -> Instant {
        let node = &mut self.nodes[index];
        node.process.kill();
        (node.is_paused, node.is_isolated) = (false, false);
        Instant::now()
    }

    /// Freezes a node's process, or lets it go on.
    pub fn set_paused(&mut self, index: usize, is_paused: bool) {
        self.nodes[index].process.set_paused(is_paused);
        self.nodes[index].is_paused = is_paused;
    }

    /// Starts one more node in the zone that has fewest, adds it, and returns its index.
    pub async fn add(&mut self) -> Result<usize, Failure> {
        let index = self.nodes.len();
        if index >= NODES_MAX {
            return Err(Failure::usage(format!("the demo runs at most {NODES_MAX} nodes")));
        }
        let ports = self.unused_ports()?;
        let in_zone = |zone: &str| self.nodes.iter().filter(|node| node.zone() == zone).count();
        let like = self.nodes.iter().min_by_key(|node| in_zone(node.zone()));
        let like = like.unwrap_or(&self.nodes[0]).process.spec().clone();
        let data_dir = self.dir().join(format!("node{}", index + 1));
        self.nodes.push(Node::new(NodeSpec { data_dir: data_dir.clone(), ports, ..like }));
        let joined = self.join(index).await;
        if joined.is_err() {
            self.kill(index);
            self.reap(index).await;
            self.nodes.pop();
            // A later start would take the directory for a member's.
            let _ = fs::remove_dir_all(data_dir);
        }
        joined.map(|()| index)
    }

    /// Chooses free ports that no killed node needs for its restart.
    fn unused_ports(&self) -> Result<Ports, Failure> {
        let all = |ports: &Ports| [ports.client, ports.peer, ports.http];
        let used: Vec<_> = self.nodes.iter().flat_map(|it| all(&it.process.spec().ports)).collect();
        let free = ports::free(NODES_MAX * 3, QUIET_PORTS, &mut rand::rng());
        let free =
            free.map_err(|error| Failure::failed(format!("cannot choose ports: {error}")))?;
        let unused = free.into_iter().find(|it| all(it).iter().all(|port| !used.contains(port)));
        unused.ok_or_else(|| Failure::failed("cannot choose ports: all are in use"))
    }

    /// Starts a new node, which joins through its seeds, and waits for its id.
    async fn join(&mut self, index: usize) -> Result<(), Failure> {
        let deadline = Instant::now() + JOIN_TIMEOUT;
        self.add_relay(index).await?;
        self.nodes[index].process.start()?;
        loop {
            let status = self.wait_for_status(index, deadline).await?;
            if !status.cluster_id.is_empty() && status.node.id != NodeId(0) {
                self.nodes[index].id = status.node.id;
                return Ok(());
            }
            self.pause(deadline, || "the new node did not join; that needs a quorum".to_owned())
                .await?;
        }
    }

    /// Waits for a killed node to exit.
    pub async fn reap(&mut self, index: usize) {
        self.nodes[index].process.reap().await;
    }

    /// Restarts killed nodes concurrently and waits until each responds.
    pub async fn restart(&mut self, indexes: &[usize]) -> Result<(), Failure> {
        let deadline = Instant::now() + PATIENCE;
        for index in indexes {
            self.nodes[*index].process.start()?;
        }
        for index in indexes {
            self.wait_for_status(*index, deadline).await?;
        }
        Ok(())
    }

    /// Adds a `key=value` setting that applies from the node's next start.
    pub fn set(&mut self, index: usize, setting: &str) {
        self.nodes[index].process.set(setting);
    }

    /// Returns a node's process, to stop or inspect it.
    pub fn process(&mut self, index: usize) -> &mut NodeProcess {
        &mut self.nodes[index].process
    }

    /// Isolates a node from all its peers.
    pub async fn partition(&mut self, index: usize) -> Result<(), Failure> {
        let node = &self.nodes[index];
        let others = self.nodes.iter().map(|node| node.id).filter(|id| *id != node.id);
        let cut_from: Vec<NodeId> = others.collect();
        let cut = self.client.admin().inject_fault(&node.address(), &cut_from).await;
        cut.map_err(|error| Failure::call(format!("isolate {}", node.name()), &error))?;
        self.nodes[index].is_isolated = true;
        Ok(())
    }

    /// Heals all partitions, except those of paused nodes.
    pub async fn heal(&mut self) -> Result<(), Failure> {
        for index in 0..self.nodes.len() {
            self.reconnect(index).await?;
        }
        Ok(())
    }

    /// Ends a node's isolation, unless it is paused and so cannot be told.
    pub async fn reconnect(&mut self, index: usize) -> Result<(), Failure> {
        let node = &mut self.nodes[index];
        if node.is_started() && !node.is_paused {
            let healed = self.client.admin().inject_fault(&node.address(), &[]).await;
            healed.map_err(|error| Failure::call(format!("heal {}", node.name()), &error))?;
            node.is_isolated = false;
        }
        Ok(())
    }

    /// Returns each node's status, in the order of [`LocalCluster::nodes`].
    pub async fn statuses(&self) -> Vec<Option<NodeStatus>> {
        self.statuses_within(STATUS_TIMEOUT).await
    }

    async fn statuses_within(&self, timeout: Duration) -> Vec<Option<NodeStatus>> {
        let admin = self.client.admin();
        join_all(self.nodes.iter().map(|node| status(&admin, node.address(), timeout))).await
    }

    /// Waits until each of a node's replicas reaches the index that its leader had applied at the
    /// time of the call.
    pub async fn wait_caught_up(&self, index: usize, deadline: Instant) -> Result<(), Failure> {
        let others = self.statuses_within(AWAITED_STATUS_TIMEOUT).await;
        let target = |replica: &GroupStatus| {
            let groups = others.iter().flatten().flat_map(|status| &status.groups);
            let applied =
                groups.filter(|group| group.shard == replica.shard && group.role == "leader");
            applied.map(|group| group.applied_index).max()
        };
        let admin = self.client.admin();
        loop {
            let status = status(&admin, self.nodes[index].address(), AWAITED_STATUS_TIMEOUT).await;
            // A leaderless group has no target index, so wait until it has a leader.
            let caught_up = status.is_some_and(|status| {
                !status.groups.is_empty()
                    && status.groups.iter().all(|group| {
                        target(group).is_none_or(|target| group.applied_index >= target)
                            && (group.role == "leader" || group.leader.is_some())
                    })
            });
            if caught_up {
                return Ok(());
            }
            let what = || format!("{} did not catch up in time", self.nodes[index].name());
            self.pause(deadline, what).await?;
        }
    }

    /// Keeps the temporary directory so that its logs can be inspected.
    pub fn keep_logs(&mut self) {
        if let Some(temp_dir) = self.temp_dir.take() {
            // The nodes' configurations already hold the path.
            let _ = temp_dir.keep();
        }
    }

    /// Stops all nodes: gracefully if their data is kept, otherwise with SIGKILL.
    pub async fn stop(mut self) {
        let stops = self.nodes.iter_mut().map(|node| async {
            if self.keep_data && !node.is_paused {
                node.process.stop(STOP_TIMEOUT).await;
            } else {
                node.process.kill();
                node.process.reap().await;
            }
        });
        join_all(stops).await;
        self.client.close().await;
        if let Some(temp_dir) = self.temp_dir {
            // Any leftovers are in the system's temporary directory, which the system cleans.
            let _ = temp_dir.close();
        }
    }

    /// Waits until a node responds. Fails immediately if its process exits.
    async fn wait_for_status(
        &mut self,
        index: usize,
        deadline: Instant,
    ) -> Result<NodeStatus, Failure> {
        let admin = self.client.admin();
        loop {
            let node = &mut self.nodes[index];
            if let Some(status) = status(&admin, node.address(), AWAITED_STATUS_TIMEOUT).await {
                return Ok(status);
            }
            if let Some(why) = node.process.exit_report() {
                let text = format!("node {} failed to start: {why}", node.address());
                return Err(Failure::failed(text));
            }
            let address = node.address();
            let log = node.process.spec().log();
            let what =
                || format!("{address} did not respond in time; see its log: {}", log.display());
            self.pause(deadline, what).await?;
        }
    }

    /// Waits until every shard has a replica that reports itself as leader.
    async fn wait_for_leaders(&self, deadline: Instant) -> Result<(), Failure> {
        loop {
            if let Ok(map) = self.client.admin().map().await {
                let nodes =
                    self.statuses_within(AWAITED_STATUS_TIMEOUT).await.into_iter().flatten();
                let nodes = nodes.map(|status| (status.node.id, status)).collect();
                let has_leader =
                    |shard| coracle_cli_base::cluster_state::leader(shard, &nodes).is_some();
                if map.shards.len() > 1 && map.shards.iter().all(has_leader) {
                    return Ok(());
                }
            }
            self.pause(deadline, || "some shards did not elect a leader in time".to_owned())
                .await?;
        }
    }

    async fn pause(&self, deadline: Instant, what: impl FnOnce() -> String) -> Result<(), Failure> {
        if Instant::now() >= deadline {
            let logs = self.dir().display();
            return Err(
                Failure::new(Exit::Unhealthy, what()).next(format!("the logs are in {logs}"))
            );
        }
        tokio::time::sleep(POLL).await;
        Ok(())
    }

    fn call_failure(&self, what: &str, error: &coracle_client::Error) -> Failure {
        Failure::call(what, error).next(format!("the nodes' logs are in {}", self.dir().display()))
    }
}

async fn status(admin: &Admin, address: String, timeout: Duration) -> Option<NodeStatus> {
    tokio::time::timeout(timeout, admin.node_status(&address)).await.ok()?.ok()
}

fn node_specs(spec: &ClusterSpec, dir: &Path, ports: &[Ports]) -> Vec<NodeSpec> {
    let join: Vec<String> = ports.iter().map(|ports| ports.peer.to_string()).collect();
    let mut settings: Vec<String> = SETTINGS.iter().map(|text| (*text).to_owned()).collect();
    settings.push(format!("test.in_memory={}", spec.in_memory));
    settings.extend(spec.settings.iter().cloned());
    let node = |(index, ports): (usize, &Ports)| NodeSpec {
        program: spec.program.clone(),
        data_dir: dir.join(format!("node{}", index + 1)),
        ports: *ports,
        zone: spec.zones[index % spec.zones.len()].clone(),
        join: join.clone(),
        settings: settings.clone(),
    };
    ports.iter().enumerate().map(node).collect()
}

/// Creates the data directory and returns its absolute path. Fails if it holds a cluster with a
/// different number of nodes.
fn prepare_data_dir(dir: &Path, nodes: usize) -> Result<PathBuf, Failure> {
    let failed = |error: std::io::Error| Failure::io("use", dir, &error);
    fs::create_dir_all(dir).map_err(failed)?;
    let dir = dir.canonicalize().map_err(failed)?;
    let found = (1..).take_while(|index| dir.join(format!("node{index}")).is_dir()).count();
    if found != 0 && found != nodes {
        let text = format!("{} holds a cluster of {found} nodes, not {nodes}", dir.display());
        return Err(
            Failure::usage(text).next(format!("pass --nodes {found} or another --data-dir"))
        );
    }
    Ok(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(nodes: usize, data_dir: Option<PathBuf>) -> ClusterSpec {
        ClusterSpec {
            program: "coracle".into(),
            nodes,
            shards: 3,
            zones: vec!["a".to_owned(), "b".to_owned()],
            data_dir,
            in_memory: false,
            settings: vec!["raft.heartbeat_interval=50ms".to_owned()],
            // Disjoint from the ranges of tests that start real nodes.
            ports: Some(31_000..32_000),
        }
    }

    #[test]
    fn each_node_gets_all_seeds_and_its_own_directory() {
        let ports = ports::free(3, 31_000..32_000, &mut rand::rng()).unwrap();
        let specs = node_specs(&spec(3, None), Path::new("/d"), &ports);
        let args = specs[2].args();
        let join: Vec<String> = ports.iter().map(|ports| ports.peer.to_string()).collect();
        for wanted in [
            "--data-dir=/d/node3".to_owned(),
            "--zone=a".to_owned(),
            format!("--join={}", join.join(",")),
            format!("--listen={}", ports[2].client),
            "--set=raft.heartbeat_interval=50ms".to_owned(),
            "--set=test.in_memory=false".to_owned(),
        ] {
            assert!(args.contains(&wanted), "{wanted} in {args:?}");
        }
        assert_eq!(specs[1].zone, "b");
    }

    #[tokio::test]
    async fn existing_data_dir_requires_the_same_node_count() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["node1", "node2"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        assert!(LocalCluster::prepare(&spec(2, Some(dir.path().to_owned()))).is_ok());
        let Err(failure) = LocalCluster::prepare(&spec(3, Some(dir.path().to_owned()))) else {
            panic!("a directory of two nodes was accepted for three");
        };
        assert!(failure.what.contains("2 nodes"), "{failure:?}");
    }

    #[tokio::test]
    async fn a_node_that_does_not_start_says_why() {
        let dir = tempfile::tempdir().unwrap();
        let mut wrong = spec(1, Some(dir.path().to_owned()));
        wrong.program = "/bin/false".into();
        let mut cluster = LocalCluster::prepare(&wrong).unwrap();
        let failure = cluster.start(|_, _| {}).await.unwrap_err();
        assert!(failure.what.contains("process exited"), "{failure:?}");
        cluster.stop().await;
    }
}
