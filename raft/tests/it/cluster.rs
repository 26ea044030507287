//! Provides a cluster of hosts with one group, an in-memory transport and faulty disks. It
//! runs in virtual time, unless a test asks for real threads.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_raft::apply::{Outcome, Reply};
use coracle_raft::clock::Clock;
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{Change, Lifetime, Operation, RequestId, Write};
use coracle_raft::error::GroupError;
use coracle_raft::group::Group;
use coracle_raft::host::{Host, HostOptions};
use coracle_raft::network::transport::{
    Address, Lane, LinkTest, ResponseFuture, SlowLink, Transport, TransportError,
};
use coracle_raft::observer::{Observer, Stage};
use coracle_raft::raft_status::RaftRole;
use coracle_raft::testing::host_options_with;
use coracle_raft::types::{NodeId, ShardId};
use coracle_storage::log::Log;
use coracle_storage::{LogOptions, ReplicaId};
use coracle_storage_env::exec::RealExec;
use coracle_storage_env::failpoint::{FailAction, Failpoint};
use coracle_storage_env::fs::Fs;
use coracle_storage_env::fs::faulty::{FaultyFs, Loss};
use coracle_storage_env::testing::{self, HookedExec, VirtualExec};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub(crate) const SHARD: ShardId = ShardId(1);

/// The in-memory network, with its faults and counters.
#[derive(Default)]
pub(crate) struct TestNet {
    hosts: Mutex<BTreeMap<NodeId, Arc<Host>>>,
    /// Fully isolated nodes.
    pub(crate) cut: Mutex<BTreeSet<NodeId>>,
    /// Nodes that reach only each other.
    pub(crate) partitioned: Mutex<BTreeSet<NodeId>>,
    /// Nodes that receive no entries or heartbeats.
    pub(crate) held: Mutex<BTreeSet<NodeId>>,
    /// Nodes that can send everything but entries.
    pub(crate) without_appends: Mutex<BTreeSet<NodeId>>,
    /// Nodes that can receive everything but entries.
    pub(crate) refusing_appends: Mutex<BTreeSet<NodeId>>,
    /// Nodes that receive one append of at most 1 MiB per second.
    pub(crate) slow: Mutex<BTreeSet<NodeId>>,
    /// Nodes whose links are reported as slow, and fail their tests.
    pub(crate) slow_uplinks: Mutex<BTreeSet<NodeId>>,
    /// Number of tests of a link between such nodes.
    pub(crate) link_tests: AtomicUsize,
    /// If not empty, the results that tests of links get in turn.
    pub(crate) link_results: Mutex<Vec<Option<bool>>>,
    /// Delay of every response to an append.
    pub(crate) append_delay: Mutex<Option<Duration>>,
    /// Whether heartbeats get that delay too, as from followers with slow syncs.
    pub(crate) delays_heartbeats: AtomicBool,
    /// A node whose requests all take this much longer.
    pub(crate) saturated: Mutex<Option<(NodeId, Duration)>>,
    /// Nodes that respond without the append delay.
    pub(crate) near: Mutex<BTreeSet<NodeId>>,
    /// Nodes whose clocks are out of bounds.
    pub(crate) skewed: Mutex<BTreeSet<NodeId>>,
    /// Serializes appends to slow nodes.
    line: Arc<tokio::sync::Mutex<()>>,
    /// Nodes whose clocks are unknown to peers.
    pub(crate) unknown_clocks: Mutex<BTreeSet<NodeId>>,
    /// Number of read index requests.
    pub(crate) read_indexes: AtomicUsize,
    /// Number of leadership transfers sent to a node under the vote embargo.
    pub(crate) to_embargoed: AtomicUsize,
    /// Number of leaderships lost without a requested transfer.
    pub(crate) deposed: AtomicUsize,
    /// Bytes of appends delivered.
    pub(crate) appended: AtomicUsize,
    /// Whether a transfer's target is isolated before the request reaches it.
    pub(crate) lose_transfers: AtomicBool,
    /// The sender's timeout for each snapshot chunk and for the installation.
    pub(crate) snapshot_timeout: Mutex<Option<Duration>>,
    /// Whether snapshot transfers fail after their offer was accepted.
    pub(crate) fail_snapshots: AtomicBool,
    /// Number of snapshot transfers started.
    pub(crate) snapshots: AtomicUsize,
}

/// The encoding of a read index request.
pub(crate) const READ_INDEX: &[u8] = &[1, 8];
/// The prefix of a leadership transfer request.
const TRANSFER: &[u8] = &[1, 4];
/// The prefixes of the requests that begin, continue and end a snapshot transfer.
const SNAPSHOT: [&[u8]; 3] = [&[1, 5], &[1, 6], &[1, 7]];

struct TestTransport {
    from: NodeId,
    net: Arc<TestNet>,
}

impl Transport for TestTransport {
    fn slow_links(&self) -> Vec<SlowLink> {
        let is_slow = self.net.slow_uplinks.lock().contains(&self.from);
        let others = (1..=3).map(NodeId).filter(|node| is_slow && *node != self.from);
        others.map(|node| SlowLink { node, bytes_per_second: 62_500 }).collect()
    }

    fn test_link(&self, test: LinkTest) -> futures_util::future::BoxFuture<'static, Option<bool>> {
        let mut results = self.net.link_results.lock();
        if let Some(result) = results.first().copied() {
            results.rotate_left(1);
            return Box::pin(std::future::ready(result));
        }
        let is_slow = self.net.slow_uplinks.lock().contains(&test.from);
        self.net.link_tests.fetch_add(usize::from(is_slow), Ordering::SeqCst);
        Box::pin(std::future::ready(Some(!is_slow)))
    }

    fn ask(&self, to: Address, lane: Lane, question: Bytes, timeout: Duration) -> ResponseFuture {
        if question == READ_INDEX {
            self.net.read_indexes.fetch_add(1, Ordering::SeqCst);
        }
        if question.starts_with(TRANSFER) && self.net.lose_transfers.load(Ordering::SeqCst) {
            self.net.cut.lock().insert(to.node);
        }
        let lacks_connection = self.net.without_appends.lock().contains(&self.from)
            || self.net.refusing_appends.lock().contains(&to.node);
        if lane == Lane::Appends && lacks_connection {
            let error = TransportError::NotSent("no connection".to_owned());
            return Box::pin(std::future::ready(Err(error)));
        }
        let (cut, partitioned) = (self.net.cut.lock(), self.net.partitioned.lock());
        let host = self.net.hosts.lock().get(&to.node).cloned();
        let held = matches!(lane, Lane::Appends | Lane::Heartbeat)
            && self.net.held.lock().contains(&to.node);
        let reachable = !cut.contains(&to.node)
            && !cut.contains(&self.from)
            && !held
            && partitioned.contains(&to.node) == partitioned.contains(&self.from);
        let Some(host) = host.filter(|_| reachable) else {
            let error = TransportError::Unreachable("down".to_owned());
            return Box::pin(std::future::ready(Err(error)));
        };
        let appended = if lane == Lane::Appends { question.len() } else { 0 };
        self.net.appended.fetch_add(appended, Ordering::SeqCst);
        let embargoed = host.group(to.shard).is_some_and(|group| group.is_under_embargo());
        if question.starts_with(TRANSFER) && embargoed {
            self.net.to_embargoed.fetch_add(1, Ordering::SeqCst);
        }
        let is_slow = lane == Lane::Appends && self.net.slow.lock().contains(&to.node);
        if is_slow {
            let (from, line) = (self.from, self.net.line.clone());
            return Box::pin(async move {
                let _one = line.lock().await;
                tokio::time::sleep(Duration::from_secs(1)).await;
                host.handle_request(from, to.shard, to.replica, question).await
            });
        }
        let [begins, brings, ends] = SNAPSHOT.map(|kind| question.starts_with(kind));
        self.net.snapshots.fetch_add(usize::from(begins), Ordering::SeqCst);
        if begins && self.net.fail_snapshots.load(Ordering::SeqCst) {
            let error = TransportError::Unreachable("reset".to_owned());
            return Box::pin(std::future::ready(Err(error)));
        }
        let shorter = self.net.snapshot_timeout.lock().filter(|_| brings || ends);
        let timeout = shorter.unwrap_or(timeout);
        let answer = host.handle_request(self.from, to.shard, to.replica, question);
        let is_late = lane == Lane::Heartbeat && self.net.delays_heartbeats.load(Ordering::SeqCst);
        let is_delayed =
            (lane == Lane::Appends || is_late) && !self.net.near.lock().contains(&to.node);
        let delay = self.net.append_delay.lock().filter(|_| is_delayed);
        let saturated = self.net.saturated.lock().filter(|(node, _)| *node == self.from);
        let delay = saturated.map(|(_, delay)| delay).or(delay);
        Box::pin(async move {
            let answer = async move {
                if let Some(delay) = delay {
                    tokio::time::sleep(delay).await;
                }
                answer.await
            };
            tokio::time::timeout(timeout, answer)
                .await
                .unwrap_or(Err(TransportError::Timeout(timeout)))
        })
    }
}

/// A node's clock, which follows the runtime's and which a test can put out of bounds.
struct NodeClock {
    node: NodeId,
    net: Arc<TestNet>,
}

impl Clock for NodeClock {
    fn now_ms(&self) -> u64 {
        testing::now_ms()
    }

    fn check(&self) -> Result<(), GroupError> {
        match self.net.skewed.lock().contains(&self.node) {
            true => Err(GroupError::ClockOutOfBound),
            false => Ok(()),
        }
    }

    fn has_reading(&self, node: NodeId) -> bool {
        !self.net.unknown_clocks.lock().contains(&node)
    }

    fn may_vote(&self, node: NodeId) -> bool {
        !self.net.skewed.lock().contains(&node)
    }
}

impl Observer for TestNet {
    fn stage(&self, _: Stage, _: Duration) {}

    fn elected(&self) {}

    fn deposed(&self) {
        self.deposed.fetch_add(1, Ordering::Relaxed);
    }
}

/// A hook called at every failpoint. Returning false halts the caller, as if the node had crashed.
pub(crate) type FailpointHook = Arc<dyn Fn(Failpoint) -> bool + Send + Sync>;

/// The way in which a cluster's nodes run their work.
#[derive(Clone, Copy)]
pub(crate) enum Env {
    /// On the test's paused clock.
    Virtual,
    /// Like `Virtual`, and the hook of a disk may call [`testing::block_for`].
    VirtualBlocking,
    /// On threads and in real time, for races between threads.
    Real,
}

impl Env {
    fn exec(self) -> HookedExec {
        let fast = VirtualExec::with_fast_disk();
        match self {
            Env::Virtual => HookedExec::new(fast),
            Env::VirtualBlocking => HookedExec::new(VirtualExec { may_block: true, ..fast }),
            Env::Real => HookedExec::new(RealExec::new(tokio::runtime::Handle::current(), 8)),
        }
    }
}

fn set_failpoint(exec: &HookedExec, goes_on: FailpointHook) {
    exec.set_hook(move |point| if goes_on(point) { FailAction::GoOn } else { FailAction::End });
}

pub(crate) struct Node {
    pub(crate) host: Arc<Host>,
    exec: Arc<HookedExec>,
    log: Log,
    stop: CancellationToken,
}

async fn start(
    id: NodeId,
    disk: &FaultyFs,
    net: &Arc<TestNet>,
    start: u64,
    exec: HookedExec,
) -> Node {
    let exec = Arc::new(exec);
    let fs: Arc<dyn Fs> = Arc::new(disk.clone());
    let dir = PathBuf::from("/log");
    // A small cache makes lagging followers read from files. The cleaner's threshold stays at 1/64
    // of a segment, as by default; otherwise it would copy every record forward immediately.
    let options = LogOptions {
        segment_bytes: 1 << 20,
        rewrite_small_bytes: 16 << 10,
        cache_bytes: 64 << 10,
        ..LogOptions::default()
    };
    let (log, recovery) =
        Log::open(fs.clone(), exec.clone(), &dir, options).expect("the log opens");
    let stop = CancellationToken::new();
    let host = Host::new(HostOptions {
        clock: Arc::new(NodeClock { node: id, net: net.clone() }),
        transport: Arc::new(TestTransport { from: id, net: net.clone() }),
        observer: net.clone(),
        incarnation: start,
        stop: stop.clone(),
        ..host_options_with(log.clone(), fs, exec.clone(), Path::new("/"))
    });
    host.open_all(&recovery).await.expect("all replicas open");
    net.hosts.lock().insert(id, host.clone());
    Node { host, exec, log, stop }
}

impl Node {
    pub(crate) fn set_failpoint(&self, failpoint: FailpointHook) {
        set_failpoint(&self.exec, failpoint);
    }

    async fn stop(self, id: NodeId, net: &TestNet) {
        net.hosts.lock().remove(&id);
        self.stop.cancel();
        self.host.shutdown().await;
        self.log.close();
    }
}

pub(crate) struct TestCluster {
    pub(crate) disks: BTreeMap<NodeId, FaultyFs>,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    pub(crate) net: Arc<TestNet>,
    env: Env,
    sequence: u64,
}

impl TestCluster {
    pub(crate) async fn new() -> Self {
        Self::of(3).await
    }

    pub(crate) async fn of(count: u64) -> Self {
        Self::start(count, Env::Virtual).await
    }

    pub(crate) async fn on(env: Env) -> Self {
        Self::start(3, env).await
    }

    async fn start(count: u64, env: Env) -> Self {
        let net = Arc::new(TestNet::default());
        let (mut disks, mut nodes) = (BTreeMap::new(), BTreeMap::new());
        for id in (1..=count).map(NodeId) {
            let disk = FaultyFs::new(id.0);
            nodes.insert(id, start(id, &disk, &net, 1, env.exec()).await);
            disks.insert(id, disk);
        }
        let members: BTreeMap<u64, NodeId> = (1..=count).map(|n| (10 + n, NodeId(n))).collect();
        for (replica, node) in members.iter().rev() {
            let initial = Descriptor { shard: SHARD.0, ring: 0, arc: Some((0, 0)), epoch: 1 };
            let made = nodes[node].host.create(ReplicaId(*replica), initial).await;
            let group = made.expect("a new replica");
            if node.0 == 1 {
                group.initialize(members.clone()).await.expect("a new group");
            }
        }
        Self { disks, nodes, net, env, sequence: 0 }
    }

    /// Stops a node and discards its unsynced writes.
    pub(crate) async fn stop(&mut self, id: NodeId) {
        let node = self.nodes.remove(&id).expect("the node is running");
        node.stop(id, &self.net).await;
        let after = self.disks[&id].crash(Loss::All);
        self.disks.insert(id, after);
    }

    pub(crate) async fn restart(&mut self, id: NodeId, count: u64) {
        let node = start(id, &self.disks[&id], &self.net, count, self.env.exec()).await;
        self.nodes.insert(id, node);
    }

    /// Like [`TestCluster::restart`], with a failpoint hook that is active while the replicas open.
    pub(crate) async fn restart_with(&mut self, id: NodeId, count: u64, failpoint: FailpointHook) {
        let exec = self.env.exec();
        set_failpoint(&exec, failpoint);
        let node = start(id, &self.disks[&id], &self.net, count, exec).await;
        self.nodes.insert(id, node);
    }

    /// Adds a node without replicas.
    pub(crate) async fn add(&mut self, id: NodeId) {
        let disk = FaultyFs::new(id.0);
        self.nodes.insert(id, start(id, &disk, &self.net, 1, self.env.exec()).await);
        self.disks.insert(id, disk);
    }

    pub(crate) fn leader(&self) -> Option<(NodeId, Arc<Group>)> {
        let led = self.nodes.iter().filter_map(|(id, node)| {
            let group = node.host.group(SHARD)?;
            (group.status().state == RaftRole::Leader).then_some((*id, group))
        });
        // A deposed leader may not have stepped down yet.
        led.max_by_key(|(_, group)| group.status().term)
    }

    /// Builds a put with a new request id.
    pub(crate) fn request(&mut self, key: &str, value: &str) -> Write {
        self.sequence += 1;
        let operation = Operation {
            key: Bytes::copy_from_slice(key.as_bytes()),
            condition: None,
            change: Change::Put {
                value: Bytes::copy_from_slice(value.as_bytes()),
                lifetime: Lifetime::FOREVER,
            },
        };
        Write {
            id: RequestId {
                client: 7,
                sequence: self.sequence,
                created_ms: testing::now_ms(),
                lowest_unanswered: self.sequence,
            },
            keyspace: 1,
            position: 5,
            epoch: 0,
            operations: vec![operation],
        }
    }

    /// Retries a put with the same request id until it is acknowledged.
    pub(crate) async fn put(&mut self, key: &str, value: &str) -> Reply {
        let request = self.request(key, value);
        let until = Instant::now() + Duration::from_secs(20);
        loop {
            assert!(Instant::now() < until, "{key} was not acknowledged");
            if let Some((_, group)) = self.leader() {
                let deadline = Instant::now() + Duration::from_secs(2);
                if let Ok(written) = group.write(request.clone(), deadline).await
                    && matches!(written.reply.outcome, Outcome::Applied { .. })
                {
                    return written.reply;
                }
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub(crate) async fn get(&self, key: &str) -> Option<Bytes> {
        let until = Instant::now() + Duration::from_secs(20);
        loop {
            assert!(Instant::now() < until, "{key} could not be read: {:#?}", self.statuses());
            if let Some((_, group)) = self.leader() {
                let name = key.to_owned();
                let deadline = Instant::now() + Duration::from_secs(2);
                let read = group.read(deadline, move |state| {
                    state.reader.get_at(1, name.as_bytes(), u64::MAX).expect("readable")
                });
                if let Ok(found) = read.await {
                    return found.map(|versioned| versioned.value);
                }
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Returns each node's status, for failure messages.
    fn statuses(&self) -> Vec<String> {
        let statuses = self.nodes.iter().map(|(id, Node { host, .. })| {
            let status = host.group(SHARD).map(|group| group.status());
            let (healthy, failed, log) = (host.healthy(), host.failed(), host.log_stats());
            format!("{id}: healthy: {healthy}, failed: {failed:?}, {log:?}, {status:?}")
        });
        statuses.collect()
    }

    /// Waits for a follower that knows the leader.
    pub(crate) async fn follower(&self) -> (NodeId, Arc<Group>) {
        let until = Instant::now() + Duration::from_secs(20);
        loop {
            assert!(Instant::now() < until, "no follower knows the leader");
            let (led, _) = self.leader().expect("a leader");
            let groups = self.nodes.iter().filter_map(|(id, n)| Some((*id, n.host.group(SHARD)?)));
            let follows = |(id, group): &(NodeId, Arc<Group>)| {
                *id != led && group.status().leader == Some(led)
            };
            if let Some(found) = groups.into_iter().find(follows) {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    pub(crate) async fn await_new_leader(&self, than: NodeId) {
        let until = Instant::now() + Duration::from_secs(20);
        loop {
            assert!(Instant::now() < until, "no other node was elected");
            let others = self.nodes.iter().filter(|(node, _)| **node != than);
            let mut groups = others.filter_map(|(_, node)| node.host.group(SHARD));
            if groups.any(|group| group.status().state == RaftRole::Leader) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}
