//! Runs and controls a cluster of local server processes in a scratch directory, with the real
//! binary, sockets and syncs.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use coracle_client::admin::{BalancingChange, Init, NodeStatus};
use coracle_client::topology::NodeState;
use coracle_client::{Client, Credentials, ErrorKind, NodeId, ShardId};
use coracle_server_base::net::{self, QUIET_PORTS, free_addresses};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::time::Instant;

use super::node_process::Process;
use super::relay::Relay;
use super::slow_io::SlowIo;

pub use super::node_process::coracle_command;

/// Startup timeout, sized for a slow machine with slow disks.
const START_DEADLINE: Duration = Duration::from_secs(60);

/// Shutdown timeout; longer than a server needs to drain and exit.
const STOP_DEADLINE: Duration = Duration::from_secs(30);

/// HTTP timeout. A paused process accepts connections but never responds.
const HTTP_DEADLINE: Duration = Duration::from_secs(10);

/// Polling interval.
const POLL: Duration = Duration::from_millis(25);

/// Number of steps in which a link delay rises, each smaller than an election timeout.
const DELAY_STEPS: u32 = 20;
const DELAY_STEP_PAUSE: Duration = Duration::from_millis(300);

/// The default ports for clients, peers and HTTP.
const PORTS: [u16; 3] = [7400, 7500, 7600];

/// Small budgets: all nodes share this machine.
const SETTINGS: &[&str] = &[
    "test.fault_injection=true",
    "storage.memory_budget=128MiB",
    "storage.log_segment_bytes=16MiB",
    "storage.log_bytes_target=128MiB",
    "storage.disk_reserve_bytes=64MiB",
    "limits.request_bytes_in_flight=64MiB",
    "observability.log_filter=warn",
];

/// Options for starting a cluster.
#[derive(Clone, Debug, Default)]
pub struct Setup {
    /// Server binary; `None` for the one next to the harness.
    pub program: Option<PathBuf>,
    /// Number of nodes.
    pub nodes: usize,
    /// Number of shards; 0 means 16, whatever the release and the cores of the machine.
    pub shards: u32,
    /// Voters per shard; 0 for the default.
    pub replicas: u32,
    /// Extra server settings, as `key=value`.
    pub settings: Vec<String>,
    /// Whether the nodes keep the program's defaults, instead of the small budgets of fault tests.
    pub keeps_defaults: bool,
    /// The nodes whose incoming peer traffic can be slowed; see [`Cluster::limit_links`].
    pub relayed: Vec<usize>,
    /// Whether the reads and syncs of the initial nodes can be slowed; see [`Cluster::slow_io`].
    pub has_slow_io: bool,
    /// Environment of each node; empty for loopback and a scratch directory.
    pub envs: Vec<NodeEnv>,
    /// The addresses through which the initial nodes find each other; empty for those on which they
    /// listen.
    pub join: Vec<String>,
    /// Whether the data directories already hold a cluster.
    pub exists: bool,
    /// Whether to leave the nodes without a cluster, for the scenario's own `init`.
    pub stays_empty: bool,
    /// Extra flags of each node, until [`Cluster::set_command`] replaces them.
    pub flags: Vec<Vec<String>>,
    /// Environment variables of the initial nodes.
    pub variables: Vec<(String, String)>,
    /// Credentials of [`Cluster::client`]; `None` for plain text.
    pub credentials: Option<Credentials>,
    /// Directory for the nodes' data and logs, which is kept; `None` for a scratch directory.
    pub dir: Option<PathBuf>,
}

/// A node's environment, if it differs from the default.
#[derive(Clone, Debug)]
pub struct NodeEnv {
    /// IP address. The node listens on the default ports.
    pub address: Ipv4Addr,
    /// Data directory.
    pub dir: PathBuf,
    /// File that receives the node's standard error.
    pub log: PathBuf,
    /// Command prefix that execs the server, keeping the process id.
    pub wrapper: Vec<String>,
}

/// A cluster of processes. Dropping it kills them and removes their files.
pub struct Cluster {
    nodes: Vec<Process>,
    client: Client,
    relays: BTreeMap<usize, Relay>,
    slow_io: Option<SlowIo>,
    program: PathBuf,
    /// Arguments common to all nodes.
    common: Vec<String>,
    envs: Vec<NodeEnv>,
    dir: Option<PathBuf>,
    // Declared last, so that the processes are killed before their directory is removed.
    scratch: TempDir,
}

/// The leader of a shard. Ordered by term.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Leader {
    /// The leader's term.
    pub term: u64,
    /// Process index.
    pub at: usize,
}

impl Cluster {
    /// Starts and bootstraps a cluster; returns when every shard has a leader, unless the nodes
    /// are to stay empty.
    pub async fn start_with(setup: Setup) -> Result<Cluster, String> {
        let Setup { program, nodes, shards, replicas, settings, relayed, envs, dir, .. } = setup;
        let program = server_binary(program)?;
        let scratch = tempfile::Builder::new().prefix("coracle-jepsen-").tempdir();
        let scratch = scratch.map_err(|error| format!("create a scratch directory: {error}"))?;
        let ports = match envs.is_empty() {
            true => free_ports(nodes * 3).map_err(|error| format!("free ports: {error}"))?,
            false => default_ports(&envs),
        };
        let (clients, rest) = ports.split_at(nodes);
        let (peers, https) = rest.split_at(nodes);
        let mut join = setup.join;
        if join.is_empty() {
            join.extend(peers.iter().map(ToString::to_string));
        }
        let mut relays = BTreeMap::new();
        for at in relayed {
            relays.insert(at, Relay::start(peers[at]).await.map_err(|error| error.to_string())?);
        }
        let mut common = vec![
            "--log-format=text".to_owned(),
            format!("--exit-with-parent={}", std::process::id()),
        ];
        if !setup.keeps_defaults {
            common.extend(SETTINGS.iter().map(|setting| format!("--set={setting}")));
        }
        common.extend(settings.iter().map(|setting| format!("--set={setting}")));
        let client = connect(clients.iter().map(ToString::to_string).collect(), setup.credentials)?;
        let root = dir.as_deref().unwrap_or(scratch.path());
        let slow_io = setup.has_slow_io.then(|| SlowIo::build(root)).transpose()?;
        let (nodes, mut variables) = (Vec::new(), setup.variables);
        variables.extend(slow_io.iter().flat_map(SlowIo::variables));
        let mut cluster =
            Cluster { nodes, client, relays, slow_io, program, common, envs, dir, scratch };
        for (at, client) in clients.iter().enumerate() {
            cluster.push(*client, peers[at], https[at], &join);
            cluster.nodes[at].flags = setup.flags.get(at).cloned().unwrap_or_default();
            cluster.nodes[at].variables.clone_from(&variables);
            if let Some(relay) = cluster.relays.get(&at) {
                let advertise = format!("--set=listen.advertise_peer={}", relay.address());
                cluster.nodes[at].args.push(advertise);
            }
        }
        cluster.start_all().await?;
        if !setup.stays_empty {
            cluster.form((!setup.exists).then_some((shards, replicas))).await?;
        }
        Ok(cluster)
    }

    /// Adds a process without starting it.
    fn push(&mut self, client: SocketAddr, peer: SocketAddr, http: SocketAddr, join: &[String]) {
        let at = self.nodes.len();
        let root = self.dir.as_deref().unwrap_or(self.scratch.path());
        let (mut dir, mut program) = (root.join(format!("n{}", at + 1)), None);
        let (mut log, mut args) = (dir.with_extension("log"), Vec::new());
        if let Some(node_env) = self.envs.get(at) {
            (dir, log) = (node_env.dir.clone(), node_env.log.clone());
            let own = self.program.display().to_string();
            let mut words = node_env.wrapper.iter().cloned().chain([own]);
            program = words.next().map(PathBuf::from);
            args.extend(words);
        }
        args.extend([
            "server".to_owned(),
            format!("--data-dir={}", dir.display()),
            format!("--zone=z{}", at % 3),
            format!("--join={}", join.join(",")),
        ]);
        args.extend(self.common.iter().cloned());
        self.nodes.push(Process {
            program: program.unwrap_or_else(|| self.program.clone()),
            args,
            flags: Vec::new(),
            variables: Vec::new(),
            log,
            dir,
            address: client.to_string(),
            peer: peer.to_string(),
            http: http.to_string(),
            child: None,
        });
    }

    /// Starts a new, empty node and waits until it has joined the shard map.
    pub async fn add(&mut self) -> Result<usize, String> {
        self.add_as(&self.program.clone(), Vec::new()).await
    }

    /// Adds a node like [`Cluster::add`], with its own binary and extra flags.
    pub async fn add_as(&mut self, program: &Path, flags: Vec<String>) -> Result<usize, String> {
        let ports = free_ports(3).map_err(|error| format!("free ports: {error}"))?;
        let running = self.nodes.iter().filter(|node| node.child.is_some());
        let join: Vec<String> = running.map(|node| node.peer.clone()).collect();
        self.push(ports[0], ports[1], ports[2], &join);
        let (at, deadline) = (self.nodes.len() - 1, Instant::now() + START_DEADLINE);
        if self.envs.get(at).is_none() {
            self.set_command(at, program, flags);
        }
        self.nodes[at].start()?;
        self.wait_for(at, deadline, |status| status.node.id.0 != 0).await?;
        let id = self.status(at).await?.node.id;
        loop {
            let map = self.client.admin().map().await.map_err(|error| error.to_string())?;
            if map.node(id).is_some_and(|node| node.state == NodeState::Active) {
                return Ok(at);
            }
            if Instant::now() >= deadline {
                return Err(format!("timed out waiting for n{} to join", at + 1));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Starts an empty node in `zone`, on the machine and with the command of a running one. That is
    /// one of the same zone if there is any, because its flags may name a region.
    pub async fn add_twin(&mut self, zone: &str) -> Result<usize, String> {
        let (at, zone) = (self.nodes.len(), format!("--zone={zone}"));
        let running = || self.nodes.iter().filter(|node| node.child.is_some());
        let model = running().max_by_key(|node| node.args.contains(&zone)).ok_or("no node runs")?;
        let join: Vec<&str> = running().map(|node| node.peer.as_str()).collect();
        let dir = self.dir.as_deref().unwrap_or(self.scratch.path()).join(format!("twin-{at}"));
        let own =
            [format!("--data-dir={}", dir.display()), zone, format!("--join={}", join.join(","))];
        let ports = free_ports(3).map_err(|error| format!("free ports: {error}"))?;
        let twin = model.twin(own, dir, [0, 1, 2].map(|number| ports[number].port()));
        self.nodes.push(twin);
        self.nodes[at].start()?;
        self.wait_listening(at).await.map(|()| at)
    }

    /// Adds a process with its own environment, configured to join the existing nodes.
    /// [`Cluster::restart`] starts it; the caller checks whether it joins.
    pub fn add_with_env(&mut self, node_env: NodeEnv) -> usize {
        let join: Vec<String> = self.nodes.iter().map(|node| node.peer.clone()).collect();
        let ports = default_ports(std::slice::from_ref(&node_env));
        self.envs.push(node_env);
        self.push(ports[0], ports[1], ports[2], &join);
        self.nodes.len() - 1
    }

    /// Starts all nodes, and waits until they respond.
    async fn start_all(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + START_DEADLINE;
        for at in 0..self.nodes.len() {
            self.nodes[at].start()?;
        }
        for at in 0..self.nodes.len() {
            self.wait_for(at, deadline, |_| true).await?;
        }
        Ok(())
    }

    /// Waits for the cluster. If `new` is set, bootstraps it with those shard and replica counts.
    async fn form(&mut self, new: Option<(u32, u32)>) -> Result<(), String> {
        if let Some((shards, replicas)) = new {
            let shards = if shards == 0 { 16 } else { shards };
            let nodes = self.nodes.len() as u32;
            let replicas = if replicas == 0 { nodes.min(3) } else { replicas };
            bootstrap(&self.client, Init { nodes, shards, replicas }).await?;
        }
        let deadline = Instant::now() + START_DEADLINE;
        for at in 0..self.nodes.len() {
            self.wait_for(at, deadline, is_healthy).await?;
        }
        Ok(())
    }

    /// Returns a client seeded with all nodes.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Replaces the client by one with other credentials; `None` for plain text.
    pub fn set_credentials(&mut self, credentials: Option<Credentials>) -> Result<(), String> {
        self.client = connect(self.addresses(), credentials)?;
        Ok(())
    }

    /// Sets the binary and the extra flags for the next start of a node that has no wrapper.
    pub fn set_command(&mut self, at: usize, program: &Path, flags: Vec<String>) {
        (self.nodes[at].program, self.nodes[at].flags) = (program.to_owned(), flags);
    }

    /// Sets the IP address for the next start of a stopped node. The client keeps its seeds.
    pub fn set_address(&mut self, at: usize, address: Ipv4Addr) {
        let node = &mut self.nodes[at];
        [node.address, node.peer, node.http] = PORTS.map(|port| format!("{address}:{port}"));
    }

    /// Returns the number of nodes.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns whether there are no nodes.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Returns a node's client address.
    pub fn address(&self, at: usize) -> &str {
        &self.nodes[at].address
    }

    /// Returns the client addresses of all nodes.
    pub fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.address.clone()).collect()
    }

    /// Returns the address on which a node listens for peers.
    pub fn peer(&self, at: usize) -> &str {
        &self.nodes[at].peer
    }

    /// Returns a node's HTTP address.
    pub fn http(&self, at: usize) -> &str {
        &self.nodes[at].http
    }

    /// Returns a node's data directory.
    pub fn dir(&self, at: usize) -> &Path {
        &self.nodes[at].dir
    }

    /// Returns a node's process id while it runs.
    pub fn pid(&self, at: usize) -> Option<u32> {
        self.nodes[at].child.as_ref().map(Child::id)
    }

    /// Returns each shard's leader and term, as reported by the running nodes.
    pub async fn leaders(&self) -> BTreeMap<ShardId, Leader> {
        let mut leaders = BTreeMap::new();
        for at in (0..self.nodes.len()).filter(|at| self.nodes[*at].child.is_some()) {
            // Treat an unreachable node as leading nothing.
            let groups = self.status(at).await.map(|status| status.groups).unwrap_or_default();
            for group in groups.iter().filter(|group| group.role == "leader") {
                let leads = Leader { term: group.term, at };
                let known = leaders.entry(group.shard).or_insert(leads);
                *known = leads.max(*known);
            }
        }
        leaders
    }

    /// Transfers all leaderships to one node. Disables automatic balancing, which would spread them
    /// again by load.
    pub async fn lead_all(&self, at: usize) -> Result<(), String> {
        let manual = BalancingChange { automatic: Some(false), ..BalancingChange::default() };
        let set = self.client.admin().set_balancing(manual).await;
        set.map_err(|error| format!("disable balancing: {error}"))?;
        let (deadline, to) = (Instant::now() + START_DEADLINE, self.status(at).await?.node.id);
        loop {
            let leaders = self.leaders().await;
            let others =
                leaders.iter().filter(|(_, leads)| leads.at != at).map(|(shard, _)| *shard);
            let others: Vec<ShardId> = others.collect();
            if !leaders.is_empty() && others.is_empty() {
                return Ok(());
            }
            let mut last = None;
            for shard in others {
                last = self.client.admin().transfer_leader(shard, Some(to)).await.err().or(last);
            }
            if Instant::now() >= deadline {
                return Err(format!("n{} does not lead all shards: {last:?}", at + 1));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Waits until each shard in `before` has a leader in a later term.
    pub async fn wait_new_leaders(&self, before: &BTreeMap<ShardId, Leader>) -> Result<(), String> {
        let deadline = Instant::now() + START_DEADLINE;
        loop {
            let now = self.leaders().await;
            let succeeded = |shard: &ShardId, then: &Leader| {
                now.get(shard).is_some_and(|leads| leads.term > then.term)
            };
            if before.iter().all(|(shard, then)| succeeded(shard, then)) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(format!("some shard has no new leader: {before:?}, now {now:?}"));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Returns the status that a node reports.
    pub async fn status(&self, at: usize) -> Result<NodeStatus, String> {
        let admin = self.client.admin();
        let status = admin.node_status(&self.nodes[at].address);
        status.await.map_err(|error| format!("n{}: {error}", at + 1))
    }

    /// Returns the index of the process with this node id.
    pub async fn find(&self, node: NodeId) -> Result<usize, String> {
        for at in 0..self.nodes.len() {
            if self.status(at).await.is_ok_and(|status| status.node.id == node) {
                return Ok(at);
            }
        }
        Err(format!("no process responds as n{node}"))
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, at: usize) -> Result<(), String> {
        self.nodes[at].kill();
        Ok(())
    }

    /// Pauses a node with SIGSTOP, or resumes it with SIGCONT.
    pub fn pause(&self, at: usize, paused: bool) -> Result<(), String> {
        self.nodes[at].signal(if paused { Signal::STOP } else { Signal::CONT })
    }

    /// Sends SIGTERM and returns the time until the process exits. Fails on timeout or an unclean
    /// exit.
    pub async fn terminate(&mut self, at: usize) -> Result<Duration, String> {
        let (began, node) = (Instant::now(), &mut self.nodes[at]);
        node.signal(Signal::TERM)?;
        loop {
            let child = node.child.as_mut().ok_or("the node is not running")?;
            match child.try_wait().map_err(|error| error.to_string())? {
                Some(status) if status.success() => {
                    node.child = None;
                    return Ok(began.elapsed());
                }
                Some(status) => return Err(format!("n{} ended: {status}", at + 1)),
                None if began.elapsed() >= STOP_DEADLINE => {
                    return Err(format!("n{} did not exit within {STOP_DEADLINE:?}", at + 1));
                }
                None => tokio::time::sleep(POLL).await,
            }
        }
    }

    /// Kills a node and deletes its data directory, so that it is lost permanently.
    pub fn destroy(&mut self, at: usize) -> Result<(), String> {
        self.nodes[at].kill();
        let dir = &self.nodes[at].dir;
        fs::remove_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))
    }

    /// Returns whether a node was started and has not been stopped since.
    pub fn is_running(&self, at: usize) -> bool {
        self.nodes[at].child.is_some()
    }

    /// Returns the path of a node's log, which spans all its starts.
    pub fn log(&self, at: usize) -> &Path {
        &self.nodes[at].log
    }

    /// Describes the first process that exited unexpectedly, if any.
    pub fn unexpected_exit(&mut self) -> Option<String> {
        self.nodes.iter_mut().find_map(Process::exit_reason)
    }

    /// Partitions a node from all others, or heals the partition.
    pub async fn cut(&self, at: usize, is_cut: bool) -> Result<(), String> {
        let own = self.status(at).await?.node.id;
        let others = (1..=self.nodes.len() as u64).map(NodeId).filter(|node| *node != own);
        let cut_from: Vec<NodeId> = if is_cut { others.collect() } else { Vec::new() };
        let admin = self.client.admin();
        let cut = admin.inject_fault(&self.nodes[at].address, &cut_from).await;
        cut.map_err(|error| format!("partition n{own}: {error}"))
    }

    /// Returns the control of the nodes' reads and syncs. Fails without [`Setup::has_slow_io`].
    pub fn slow_io(&self) -> Result<&SlowIo, String> {
        self.slow_io.as_ref().ok_or_else(|| "the nodes were not set up for slow I/O".to_owned())
    }

    /// Sets the delay and the bandwidth of the incoming peer traffic of each relayed node.
    pub fn limit_links(&self, delay: Duration, bytes_per_second: Option<u64>) {
        self.relays.values().for_each(|relay| relay.limit(delay, bytes_per_second));
    }

    /// Delays incoming peer traffic of the node relayed at setup. That node lags, but loses no
    /// message and still serves clients. The delay rises gradually, so that no heartbeat times out.
    pub async fn delay_node(&self, delay: Duration) -> Result<(), String> {
        let relay = self.relays.values().next().ok_or("no node was set up with a relay")?;
        for step in 1..=DELAY_STEPS {
            relay.limit(delay * step / DELAY_STEPS, None);
            tokio::time::sleep(DELAY_STEP_PAUSE).await;
        }
        Ok(())
    }

    /// Describes why a node exited on its own; `None` if it runs or the harness stopped it.
    pub fn exit_reason(&mut self, at: usize) -> Option<String> {
        self.nodes[at].exit_reason()
    }

    /// Starts a node that was killed.
    pub fn restart(&mut self, at: usize) -> Result<(), String> {
        self.nodes[at].start()
    }

    /// Waits until a node responds, which it does even without a cluster.
    pub async fn wait_listening(&mut self, at: usize) -> Result<(), String> {
        self.wait_for(at, Instant::now() + START_DEADLINE, |_| true).await
    }

    /// Waits until a restarted node has opened its log and all its replicas know a leader. It may
    /// have no replicas, if all were moved away.
    pub async fn wait_restarted(&mut self, at: usize) -> Result<(), String> {
        let is_back = |status: &NodeStatus| status.log_bytes > 0 && all_led(status);
        self.wait_for(at, Instant::now() + START_DEADLINE, is_back).await
    }

    /// Waits until a node reports readiness: it is electable, knows its leaders, and has their
    /// committed entries.
    pub async fn wait_ready(&mut self, at: usize) -> Result<(), String> {
        let deadline = Instant::now() + START_DEADLINE;
        loop {
            let reply = http_get(&self.nodes[at].http, "/readyz").await;
            if reply.is_ok() {
                return Ok(());
            }
            if let Some(why) = self.nodes[at].exit_reason() {
                return Err(why);
            }
            if Instant::now() >= deadline {
                return Err(format!("n{} is not ready in time: {reply:?}", at + 1));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn wait_for(
        &mut self,
        at: usize,
        deadline: Instant,
        holds: impl Fn(&NodeStatus) -> bool,
    ) -> Result<(), String> {
        loop {
            let status = self.status(at).await;
            if status.as_ref().is_ok_and(&holds) {
                return Ok(());
            }
            if let Some(why) = self.nodes[at].exit_reason() {
                return Err(why);
            }
            if Instant::now() >= deadline {
                let last = status.map_or_else(|why| why, |status| format!("{status:?}"));
                return Err(format!("n{} is not ready in time: {last}", at + 1));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Returns the sum of all groups' terms, as a count of elections.
    pub async fn terms(&self) -> Result<u64, String> {
        let mut terms = BTreeMap::new();
        for at in 0..self.nodes.len() {
            for group in self.status(at).await?.groups {
                let term = terms.entry(group.shard).or_insert(0);
                *term = group.term.max(*term);
            }
        }
        Ok(terms.values().sum())
    }
}

fn connect(seeds: Vec<String>, credentials: Option<Credentials>) -> Result<Client, String> {
    let mut builder = Client::builder().seeds(seeds).name("coracle-jepsen");
    if let Some(credentials) = credentials {
        builder = builder.credentials(credentials);
    }
    builder.connect_lazy().map_err(|error| error.to_string())
}

/// Bootstraps a cluster. On a busy machine a node may answer too late; the next attempt then
/// continues the same plan.
pub async fn bootstrap(client: &Client, init: Init) -> Result<(), String> {
    let (deadline, mut is_retry) = (Instant::now() + START_DEADLINE, false);
    loop {
        let Err(error) = client.admin().init(init).await else { return Ok(()) };
        let is_transient = match (error.reason(), error.kind()) {
            // An earlier attempt succeeded after its timeout.
            (Some("ALREADY_INITIALIZED"), _) if is_retry => return Ok(()),
            (Some("CONFLICT"), _) => true,
            (_, ErrorKind::Unavailable | ErrorKind::Overloaded | ErrorKind::TimedOut) => true,
            _ => false,
        };
        if !is_transient || Instant::now() >= deadline {
            return Err(format!("init: {error}"));
        }
        is_retry = true;
        tokio::time::sleep(POLL).await;
    }
}

fn is_healthy(status: &NodeStatus) -> bool {
    !status.groups.is_empty() && all_led(status)
}

fn all_led(status: &NodeStatus) -> bool {
    status.groups.iter().all(|group| group.leader.is_some())
}

/// Sends an HTTP GET with a timeout. Returns the body, or an error unless the status is 200.
pub async fn http_get(address: &str, path: &str) -> Result<String, String> {
    let response = tokio::time::timeout(HTTP_DEADLINE, net::http_get(address, path)).await;
    let response = response.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    match response.map_err(|error| format!("{path} of {address}: {error}"))? {
        page if page.status() == 200 => Ok(page.into_body()),
        page => Err(format!("{path} of {address}: {}: {}", page.status(), page.body())),
    }
}

/// Returns the server binary: `named`, or the one next to the harness. Fails if it does not exist.
pub fn server_binary(named: Option<PathBuf>) -> Result<PathBuf, String> {
    let own = std::env::current_exe().map_err(|error| format!("current executable: {error}"))?;
    let program = named.unwrap_or_else(|| own.with_file_name("coracle"));
    match program.exists() {
        true => Ok(program),
        false => Err(format!(
            "{} not found: build it (./x jepsen does), or pass --program",
            program.display()
        )),
    }
}

/// Returns the default ports grouped by listener, the order in which [`free_ports`] are assigned.
fn default_ports(envs: &[NodeEnv]) -> Vec<SocketAddr> {
    let of =
        |port: u16| envs.iter().map(move |node_env| SocketAddr::from((node_env.address, port)));
    PORTS.into_iter().flat_map(of).collect()
}

fn free_ports(count: usize) -> io::Result<Vec<SocketAddr>> {
    // Node ids follow the order of peer addresses, which is the order of the processes.
    free_addresses(Ipv4Addr::LOCALHOST.into(), QUIET_PORTS, count, &mut rand::rng())
}
