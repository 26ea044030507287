//! Simulates a cluster: whole nodes run the real code, from gRPC to the log, on an env that one
//! seed determines. Boots, crashes and restarts nodes; a crash can lose unsynced writes. `nemesis`
//! decides when.
//!
//! The disk is the storage crate's faulty file system: a crash drops unsynced writes entirely or in
//! part, or tears them. Stores use the map engine, which passes the same tests as RocksDB. A crash
//! aborts all tasks of a node and invalidates its streams and file handles; the next boot starts
//! from what the disk kept.

mod buckets;
mod channel;
pub mod clock;
pub mod cpu;
mod encryption;
pub mod failpoints;
mod http;
mod long_jobs;
pub mod exec;
pub mod net;
mod stores;
pub(crate) mod operator;
mod crash_coverage;
#[cfg(test)]
mod rollback_tests;
#[cfg(test)]
mod init_tests;
#[cfg(test)]
mod disk_move_tests;
#[cfg(test)]
mod partition_tests;
#[cfg(test)]
mod backup_tests;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_backup::MemoryBuckets;
use coracle_client::admin::Init;
use coracle_client::{Builder, Client};
use coracle_jepsen_check::rng;
use coracle_jepsen_check::trace::Trace;
use coracle_raft::gate;
use coracle_server::node::{AtRest, Node, NodeParts};
use coracle_server_base::config::{Config, Sources};
use coracle_server_base::identity::Locking;
use coracle_storage::encryption::Encryption;
use coracle_storage::state::MapEngines;
use coracle_storage_env::exec::Exec;
use coracle_storage_env::fs::faulty::{FaultyFs, Loss, SeededRng};
use coracle_storage_env::{Fs, Mutant};
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::time::Instant;

use buckets::BucketAccess;
use clock::SimClock;
use cpu::SimCpu;
use exec::{DiskSpeed, Machine, SimDisk, SimExec};
use failpoints::Failpoints;
use net::{CLIENT_PORT, Down, LinkSpeed, PEER_PORT, SimNet};
use stores::SlowStores;

use crate::observer::{ObservedFs, Observer};

/// Timeout for cleaning up a crashed node. Anything left stays in memory, without disk or network.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// One in this many node processes acts as if its CPUs were saturated, and so delays proposals.
const OVERLOADED_ONE_IN: u64 = 8;

/// Client connection limit of a node; higher than all clients of a run need.
pub const CONNECTIONS_MAX: usize = 128;

/// The default heartbeat interval, minimum and maximum election timeout, in milliseconds.
pub const DEFAULT_RAFT_MS: [u64; 3] = [100, 250, 500];

/// The timeouts among which a node chooses if they are mixed. The longest lease outlasts a failover
/// of the others.
const MIXED_RAFT_MS: [[u64; 3]; 3] = [DEFAULT_RAFT_MS, [200, 500, 1_000], [100, 250, 2_000]];

/// Configuration of a simulated cluster.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Number of nodes.
    pub nodes: usize,
    /// Number of shards, excluding the meta group.
    pub shards: u32,
    /// Heartbeat interval, minimum and maximum election timeout, in milliseconds.
    pub raft_ms: [u64; 3],
    /// Network latency.
    pub link: LinkSpeed,
    /// Disk latency.
    pub disk: DiskSpeed,
    /// Maximum initial clock offset.
    pub clock_offset_ms_max: u64,
    /// Maximum clock drift.
    pub clock_drift_ppm_max: u64,
    /// Whether syncs succeed without making anything durable. The checkers must detect this fault.
    pub lying_disks: bool,
}

impl Settings {
    /// Returns the default timeouts, fast links, fast and honest disks, and exact clocks.
    pub const fn healthy(nodes: usize, shards: u32) -> Settings {
        Settings {
            nodes,
            shards,
            raft_ms: DEFAULT_RAFT_MS,
            link: LinkSpeed { latency_ms_min: 1, latency_ms_max: 2, slow_one_in: 500 },
            disk: DiskSpeed { sync_ms_max: 1, slow_one_in: 500 },
            clock_offset_ms_max: 0,
            clock_drift_ppm_max: 0,
            lying_disks: false,
        }
    }
}

/// Seeds Raft on this thread, and returns a runtime with a paused clock for a fixed scenario.
pub fn seeded_runtime(seed: u64) -> Runtime {
    coracle_raft::runtime::seed_thread(Some(seed));
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build();
    runtime.expect("a runtime without sockets needs nothing from the system")
}

/// The simulated nodes and their network. Single-threaded.
pub struct SimCluster {
    settings: Settings,
    /// The network.
    pub net: SimNet,
    /// The failpoints of all nodes.
    pub failpoints: Failpoints,
    /// The observer of all connections, logs and stores. It is idle until it is started.
    pub observer: Observer,
    /// The object storage that all nodes share. With an odd seed, it refuses to replace objects.
    pub buckets: Arc<MemoryBuckets>,
    /// A clock that is always right.
    exact_clock: SimClock,
    /// Time of each machine's last power loss.
    power_losses: RefCell<BTreeMap<usize, Instant>>,
    /// Whether each boot draws its own Raft timeouts.
    mixes_timeouts: Cell<bool>,
    /// Whether any machine gets a storage key.
    encrypts: Cell<bool>,
    trace: Trace,
    seed: u64,
    machines: Vec<RefCell<MachineState>>,
}

/// A machine's state that outlives its node's process.
struct MachineState {
    name: String,
    files: FaultyFs,
    disk: SimDisk,
    cpu: SimCpu,
    clock: SimClock,
    bucket_access: BucketAccess,
    /// The Raft timeouts of the next boot.
    raft_ms: [u64; 3],
    /// Settings that replace or add to the usual ones.
    settings: BTreeMap<&'static str, String>,
    /// The leases of the last two boots that completed, the latest last.
    leases_ms: [u64; 2],
    boots: u64,
    /// When the latest boot began.
    booted_at: Instant,
    /// Number of the first boot after the last disk replacement; 0 for the original disk.
    boot_after_swap: u64,
    running: Option<Running>,
}

struct Running {
    node: Arc<Node>,
    exec: Arc<SimExec>,
    stop_reason: Arc<Mutex<Option<String>>>,
}

impl SimCluster {
    /// Creates the machines without starting nodes.
    pub fn new(settings: Settings, seed: u64, trace: Trace) -> SimCluster {
        let mut rng = SeededRng::new(seed);
        let net = SimNet::new(rng.next_u64(), settings.link, trace.clone());
        let observer = net.observer();
        let machines =
            (0..settings.nodes).map(|at| RefCell::new(MachineState::new(at, &settings, &mut rng)));
        let machines = machines.collect();
        let (failpoints, power_losses) = (Failpoints::default(), RefCell::default());
        let (buckets, mixes_timeouts) = (Arc::<MemoryBuckets>::default(), Cell::new(false));
        buckets.deny_replacing(seed % 2 == 1);
        SimCluster {
            settings,
            net,
            failpoints,
            observer,
            buckets,
            exact_clock: SimClock::new(0, 0),
            power_losses,
            mixes_timeouts,
            encrypts: Cell::new(true),
            trace,
            machines,
            seed,
        }
    }

    /// Adds a machine without starting its node, and returns its index.
    pub fn add_machine(&mut self) -> usize {
        let at = self.len();
        let mut rng = rng::of(self.seed, &format!("machine {at}"));
        // A new clock would begin at the start of the run.
        let clock = self.exact_clock.clone();
        let machine = MachineState { clock, ..MachineState::new(at, &self.settings, &mut rng) };
        self.machines.push(RefCell::new(machine));
        at
    }

    /// Gives a new machine the region, the settings and the bucket of another.
    pub fn configure_like(&self, at: usize, model: usize) {
        let (mut machine, model) = (self.machines[at].borrow_mut(), self.machines[model].borrow());
        machine.settings = model.settings.clone();
        machine.bucket_access.only = model.bucket_access.only;
        self.net.place_beside(&machine.name, &model.name);
    }

    /// Returns the number of machines, without those that were added.
    pub fn initial_len(&self) -> usize {
        self.settings.nodes
    }

    /// Makes every later boot draw its own Raft timeouts, as during a rolling change.
    pub fn mix_timeouts(&self) {
        self.mixes_timeouts.set(true);
    }

    /// Sets a machine's Raft timeouts from its next boot on; see [`Settings::raft_ms`].
    pub fn set_timeouts(&self, at: usize, raft_ms: [u64; 3]) {
        self.machines[at].borrow_mut().raft_ms = raft_ms;
    }

    /// Changes a setting of a machine from its next boot on.
    pub fn set(&self, at: usize, key: &'static str, value: String) {
        self.machines[at].borrow_mut().settings.insert(key, value);
    }

    /// Makes the buckets deny or allow the puts of one machine.
    pub fn deny_puts(&self, at: usize, denied: bool) {
        self.machines[at].borrow().bucket_access.deny_puts(denied);
    }

    /// Lets a machine use only one bucket from its next boot on, by its settings and its rights.
    pub fn confine_to_bucket(&self, at: usize, url: &'static str) {
        self.set(at, "backup.allow", url.to_owned());
        self.machines[at].borrow_mut().bucket_access.only = url;
    }

    /// Ends the slowness of all links, logs, stores and processors.
    pub fn restore_speed(&self) {
        self.net.lift_limits();
        for at in 0..self.len() {
            self.disk(at).set_sync_time(None);
            self.disk(at).set_read_time(Duration::ZERO);
            self.disk(at).hang_stores(false);
            self.cpu(at).resume();
        }
    }

    /// Boots all nodes and bootstraps the cluster.
    pub async fn bootstrap(&self) -> Result<(), String> {
        for at in 0..self.len() {
            self.boot(at).await?;
        }
        let client = self.client("init").connect_lazy().map_err(|error| error.to_string())?;
        let nodes = self.len() as u32;
        let init = Init { shards: self.settings.shards, replicas: nodes.min(3), nodes };
        let result = client.admin().init(init).await;
        client.close().await;
        result.map(drop).map_err(|error| format!("init: {error}"))
    }

    /// Returns the number of machines.
    pub fn len(&self) -> usize {
        self.machines.len()
    }

    /// Returns whether there are no machines.
    pub fn is_empty(&self) -> bool {
        self.machines.is_empty()
    }

    /// Returns a machine's host name.
    pub fn name(&self, at: usize) -> String {
        self.machines[at].borrow().name.clone()
    }

    /// Returns a machine's client address.
    pub fn client_address(&self, at: usize) -> String {
        listen_address(at, CLIENT_PORT)
    }

    /// Returns a machine's peer address.
    pub fn peer_address(&self, at: usize) -> String {
        listen_address(at, PEER_PORT)
    }

    /// Returns the node on a machine, if it is running.
    pub fn node(&self, at: usize) -> Option<Arc<Node>> {
        self.machines[at].borrow().running.as_ref().map(|running| running.node.clone())
    }

    /// Returns whether the node on a machine acts as if its CPUs were saturated.
    pub fn is_overloaded(&self, at: usize) -> bool {
        let machine = self.machines[at].borrow();
        machine.running.as_ref().is_some_and(|running| running.exec.simulates_overload())
    }

    /// Returns a machine's boot count.
    pub fn boots(&self, at: usize) -> u64 {
        self.machines[at].borrow().boots
    }

    /// Returns whether a machine's latest boot began less than one lease ago. That is the lease of
    /// the boot before, on which a leader may still rely.
    pub fn is_in_first_lease(&self, at: usize) -> bool {
        let machine = self.machines[at].borrow();
        machine.booted_at.elapsed() < Duration::from_millis(machine.leases_ms[0])
    }

    /// Returns the number of a machine's first boot on its current disk; 0 for the original disk.
    pub fn disk_since_boot(&self, at: usize) -> u64 {
        self.machines[at].borrow().boot_after_swap
    }

    /// Returns the reason if the node on a machine has stopped itself.
    pub fn stop_reason(&self, at: usize) -> Option<String> {
        self.machines[at].borrow().running.as_ref()?.stop_reason.lock().clone()
    }

    /// Returns a machine's file system.
    pub fn files(&self, at: usize) -> FaultyFs {
        self.machines[at].borrow().files.clone()
    }

    /// Returns a machine's disk latency model.
    pub fn disk(&self, at: usize) -> SimDisk {
        self.machines[at].borrow().disk.clone()
    }

    /// Returns a machine's processor.
    pub fn cpu(&self, at: usize) -> SimCpu {
        self.machines[at].borrow().cpu.clone()
    }

    /// Returns a machine's wall clock.
    pub fn clock(&self, at: usize) -> SimClock {
        self.machines[at].borrow().clock.clone()
    }

    /// Returns a builder for a client with its own host and random seed.
    pub fn client(&self, name: &str) -> Builder {
        self.client_of(name, (0..self.len()).map(|at| self.client_address(at)).collect())
    }

    /// Like [`SimCluster::client`], for a client that begins with only these addresses.
    pub fn client_of(&self, name: &str, seeds: Vec<String>) -> Builder {
        let builder = Client::builder()
            .seeds(seeds)
            .name(name)
            .net(self.net.host(name))
            .seed(rng::of(self.seed, name).next_u64());
        if Mutant::RetriesUnderNewIds.enabled() {
            builder.unsafe_fresh_request_ids_for_tests()
        } else if Mutant::KeepsChanged.enabled() {
            builder.unsafe_keep_changed_for_tests()
        } else {
            builder
        }
    }

    /// Starts a node from its machine's disk.
    pub async fn boot(&self, at: usize) -> Result<(), String> {
        let name = self.name(at);
        let encryption =
            self.encryption(at).map_err(|why| format!("{name} failed to start: {why}"))?;
        let (parts, exec, stop_reason) = self.prepare(at, encryption);
        self.net.bring_up(&name);
        self.trace.event(format_args!("{name} boots"));
        // Cancelling the boot crashes the node.
        let mut guard = BootGuard(Some(exec.clone()));
        let started = tokio::select! {
            biased;
            () = exec.killed() => Err("the node was killed".to_owned()),
            started = gate::behind(self.cpu(at).gate(), Node::start(parts)) => started,
        };
        match started {
            Ok(node) => {
                guard.0 = None;
                let node = Arc::new(node);
                let running = Running { node, exec, stop_reason };
                let mut machine = self.machines[at].borrow_mut();
                machine.leases_ms = [machine.leases_ms[1], machine.raft_ms[2]];
                let before = machine.running.replace(running);
                assert!(before.is_none(), "a machine runs one node at a time");
                Ok(())
            }
            Err(why) => {
                self.net.take_down(&name, Down::Process);
                Err(format!("{name} failed to start: {why}"))
            }
        }
    }

    fn prepare(
        &self,
        at: usize,
        encryption: Encryption,
    ) -> (NodeParts, Arc<SimExec>, Arc<Mutex<Option<String>>>) {
        let mut machine = self.machines[at].borrow_mut();
        machine.boots += 1;
        machine.booted_at = Instant::now();
        if self.mixes_timeouts.get() {
            let mut rng = rng::of(self.seed, &format!("timeouts {at} {}", machine.boots));
            machine.raft_ms = MIXED_RAFT_MS[rng.below(MIXED_RAFT_MS.len() as u64) as usize];
            self.trace.event(format_args!("{} has timeouts {:?}", machine.name, machine.raft_ms));
        }
        if Mutant::ForgetsLease.enabled() {
            // The file exists only once the node has had another lease than the default.
            let _ = machine.files.remove_file(Path::new("/data/LEASE"));
        }
        machine.files.lie_about_sync(self.settings.lying_disks);
        let (files, observer) = (machine.files.clone(), self.observer.clone());
        let key = encryption.data_key();
        let fs = ObservedFs { files, machine: at, key, observer: observer.clone() };
        let fs = encryption.wrap(Arc::new(fs));
        self.failpoints.clear_injected_errors(at);
        let stop_reason: Arc<Mutex<Option<String>>> = Arc::default();
        let (fatal, ended) = (stop_reason.clone(), stop_reason.clone());
        let (net, files, name) = (self.net.clone(), machine.files.clone(), machine.name.clone());
        let overload = format!("overload {} {}", machine.name, machine.boots);
        let exec = Arc::new(SimExec::new(Machine {
            index: at,
            name: machine.name.clone(),
            disk: machine.disk.clone(),
            gate: machine.cpu.gate(),
            is_overloaded: rng::of(self.seed, &overload).one_in(OVERLOADED_ONE_IN),
            failpoints: self.failpoints.clone(),
            unplug: Box::new(move |failpoint| {
                files.halt();
                net.take_down(&name, Down::Power);
                ended.lock().get_or_insert(format!("killed at failpoint {}", failpoint.name()));
            }),
        }));
        let on_fatal: Arc<dyn Fn(String) + Send + Sync> = Arc::new(move |why| {
            fatal.lock().get_or_insert(why);
        });
        let store_fatal = on_fatal.clone();
        let engines = MapEngines::new(fs.clone())
            .with_on_fatal(Arc::new(move |error| store_fatal(error.to_string())));
        let (coverage, disk) = (self.failpoints.coverage.clone(), machine.disk.clone());
        let engines = SlowStores { engines: Arc::new(engines), coverage, disk, observer };
        let parts = NodeParts {
            config: config(at, self.settings.nodes, &machine),
            net: self.net.host(&machine.name),
            fs: fs.clone(),
            engines: Arc::new(engines),
            at_rest: AtRest { encryption, warnings: Vec::new() },
            buckets: machine.bucket_access.guard(self.buckets.clone()),
            exec: exec.clone(),
            clock: Arc::new(machine.clock.clone()),
            locking: Locking::None,
            seed: rng::of(self.seed, &format!("{} {}", machine.name, machine.boots)).next_u64(),
            on_fatal,
        };
        (parts, exec, stop_reason)
    }

    /// Kills the node on a machine, even if it is starting or already down. `loss` decides which
    /// unsynced writes are lost.
    pub fn crash(&self, at: usize, how: Down, loss: Loss) {
        self.record_crash(at, loss);
        let mut machine = self.machines[at].borrow_mut();
        self.trace.event(format_args!("{} crashes: {how:?}, lost {loss:?}", machine.name));
        self.net.take_down(&machine.name, how);
        machine.files = machine.files.crash(loss);
        let Some(running) = machine.running.take() else {
            return;
        };
        running.exec.kill();
        drop(machine);
        // The node has no disk or network now. Stop openraft's own tasks gracefully, or their
        // timers would tick for the rest of the run.
        let node = running.node;
        tokio::spawn(async move {
            let _ = tokio::time::timeout(CLEANUP_TIMEOUT, node.stop()).await;
        });
    }

    /// Replaces the disk of a machine whose node is down, for example with an earlier copy.
    pub fn replace_files(&self, at: usize, files: FaultyFs) {
        let mut machine = self.machines[at].borrow_mut();
        assert!(machine.running.is_none(), "{} runs", machine.name);
        machine.files = files;
        machine.boot_after_swap = machine.boots + 1;
    }

    /// Returns whether the machine's latest boot is the first on a replaced disk.
    pub fn has_replaced_disk(&self, at: usize) -> bool {
        let machine = self.machines[at].borrow();
        machine.boots == machine.boot_after_swap
    }

    /// Stops a node gracefully: transfers leaderships and finishes requests.
    pub async fn stop(&self, at: usize, timeout: Duration) {
        let Some(node) = self.node(at) else { return };
        self.trace.event(format_args!("{} is stopped", self.name(at)));
        let deadline = Instant::now() + timeout;
        let _ = tokio::time::timeout(timeout * 2, node.drain_and_stop(deadline)).await;
        self.crash(at, Down::Process, Loss::Nothing);
    }
}

/// Guard that kills a node whose boot did not complete.
struct BootGuard(Option<Arc<SimExec>>);

impl Drop for BootGuard {
    fn drop(&mut self) {
        if let Some(exec) = &self.0 {
            exec.kill();
        }
    }
}

impl MachineState {
    fn new(at: usize, settings: &Settings, rng: &mut SeededRng) -> MachineState {
        let mut draw_signed = |max: u64| rng.below(2 * max + 1) as i64 - max as i64;
        let offset_ms = draw_signed(settings.clock_offset_ms_max);
        let drift_ppm = draw_signed(settings.clock_drift_ppm_max);
        MachineState {
            name: format!("n{}", at + 1),
            files: FaultyFs::new(rng.next_u64()),
            disk: SimDisk::new(settings.disk, rng.next_u64()),
            clock: SimClock::new(offset_ms, drift_ppm),
            cpu: SimCpu::default(),
            bucket_access: BucketAccess::default(),
            raft_ms: settings.raft_ms,
            settings: BTreeMap::new(),
            leases_ms: [settings.raft_ms[2]; 2],
            boots: 0,
            booted_at: Instant::now(),
            boot_after_swap: 0,
            running: None,
        }
    }
}

/// Returns a machine's listen address. Uses loopback because the config refuses other addresses
/// without encryption.
fn listen_address(at: usize, port: u16) -> String {
    format!("{}:{port}", Ipv4Addr::new(127, 0, 0, at as u8 + 1))
}

fn config(at: usize, nodes: usize, machine: &MachineState) -> Config {
    let [heartbeat, election_min, election_max] = machine.raft_ms;
    let join: Vec<String> = (0..nodes).map(|at| listen_address(at, PEER_PORT)).collect();
    let set = [
        ("node.data_dir", "/data".to_owned()),
        ("node.zone", format!("z{}", at % 3)),
        ("listen.client", listen_address(at, CLIENT_PORT)),
        ("listen.peer", listen_address(at, PEER_PORT)),
        ("listen.http", listen_address(at, 7600)),
        ("cluster.join", join.join(",")),
        ("raft.heartbeat_interval", format!("{heartbeat}ms")),
        ("raft.election_timeout_min", format!("{election_min}ms")),
        ("raft.election_timeout_max", format!("{election_max}ms")),
        // The minimum, because segments occupy real memory here.
        ("storage.log_segment_bytes", "1MiB".to_owned()),
        ("storage.log_bytes_target", "4MiB".to_owned()),
        ("storage.disk_reserve_bytes", "64MiB".to_owned()),
        // Only half of the machines have a key.
        ("storage.allow_unencrypted", "true".to_owned()),
        ("limits.connections", CONNECTIONS_MAX.to_string()),
        ("backup.allow", "s3://simulated".to_owned()),
    ];
    let usual = set.into_iter().filter(|(key, _)| !machine.settings.contains_key(key));
    let set = usual.chain(machine.settings.clone());
    let set = set.map(|(key, value)| (key.to_owned(), value)).collect();
    let loaded = Config::load(&Sources { set, ..Sources::default() });
    loaded.unwrap_or_else(|problems| panic!("invalid config for a simulated node: {problems:?}"))
}

#[cfg(test)]
mod tests {
    use coracle_jepsen_check::trace::Detail;
    use futures_util::FutureExt;

    use super::*;

    pub(super) const SETTINGS: Settings = Settings::healthy(3, 4);

    #[test]
    fn restarted_node_is_ready_after_embargo_with_known_leaders() {
        seeded_runtime(7).block_on(async {
            let cluster = SimCluster::new(SETTINGS, 7, Trace::begin(Detail::Silent));
            cluster.bootstrap().await.expect("a cluster");
            let client = cluster.client("load").connect().await.expect("a client");
            client.put("k", "v").await.expect("a put");
            cluster.crash(1, Down::Process, Loss::All);
            tokio::time::sleep(Duration::from_secs(5)).await;
            cluster.boot(1).await.expect("the node restarts");
            let node = cluster.node(1).expect("the node is running");
            let groups = node.host().expect("the node is a member").groups();
            assert_eq!(groups.len(), 5, "the meta group, and four shards");
            assert!(node.ready().now_or_never().is_none(), "the node has not contacted a peer yet");
            node.ready().await;
            for group in groups {
                assert!(!group.is_under_embargo(), "shard {}", group.shard());
                assert!(group.status().leader.is_some(), "shard {}", group.shard());
            }
        });
    }
}
