//! Searches the files of idle nodes, with RocksDB and a real log, for values that were deleted,
//! overwritten or have expired. Also tests reclaiming one keyspace.

#![allow(clippy::disallowed_methods, reason = "these hosts use the real env")]

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::index::hidden_keyspace;
use coracle_raft::apply::Outcome;
use coracle_raft::clock::Clock;
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{Change, Lifetime, Operation, RequestId, Write};
use coracle_raft::error::GroupError;
use coracle_raft::group::Group;
use coracle_raft::host::{Host, HostOptions, LogBudget};
use coracle_raft::network::transport::{Address, Lane, ResponseFuture, Transport, TransportError};
use coracle_raft::state_machine::ReadView;
use coracle_raft::testing::{WallClock, host_options_with};
use coracle_raft::types::NodeId;
use coracle_storage::log::Log;
use coracle_storage::state::{Engines, Kind, OpenState, RocksEngines, StateOptions, key};
use coracle_storage::{LogOptions, ReplicaId};
use coracle_storage_env::exec::RealExec;
use coracle_storage_env::fs::RealFs;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::cluster::SHARD;
use crate::indexes::{definition, settings, step_to_the_end};
use crate::learners::{soon, until};

const FORGET_AFTER: Duration = Duration::from_secs(2);
/// Twice the default retention.
const PAST_HISTORY_MS: u64 = 120_000;
const KEYSPACE: u32 = 1;
const VALUE_BYTES: usize = 16 << 10;
/// A value's marker lies at this offset, and starts with `MARKER_START` to speed up the search.
const MARKER_AT: usize = 64;
const MARKER_BYTES: usize = 16;
const MARKER_START: u8 = 0xc5;
/// The seeds of the values that `Cluster::discard` deletes, overwrites and lets expire.
const DISCARDED: [u64; 3] = [1, 2, 3];

/// The network and the clock of all nodes.
#[derive(Default)]
struct World {
    hosts: Mutex<BTreeMap<NodeId, Arc<Host>>>,
    clock_ahead_ms: AtomicU64,
}

impl Clock for World {
    fn now_ms(&self) -> u64 {
        WallClock.now_ms() + self.clock_ahead_ms.load(Ordering::SeqCst)
    }

    fn check(&self) -> Result<(), GroupError> {
        Ok(())
    }
}

struct Link(NodeId, Arc<World>);

impl Transport for Link {
    fn ask(&self, to: Address, _: Lane, question: Bytes, timeout: Duration) -> ResponseFuture {
        let Some(host) = self.1.hosts.lock().get(&to.node).cloned() else {
            let error = TransportError::Unreachable("down".to_owned());
            return Box::pin(std::future::ready(Err(error)));
        };
        let answer = host.handle_request(self.0, to.shard, to.replica, question);
        Box::pin(async move {
            let answer = tokio::time::timeout(timeout, answer).await;
            answer.unwrap_or(Err(TransportError::Timeout(timeout)))
        })
    }
}

/// Nodes with one replica each, whose id is the node's.
struct Cluster {
    dir: tempfile::TempDir,
    world: Arc<World>,
    running: BTreeMap<u64, (Log, Arc<RealExec>, CancellationToken)>,
    /// Counter for incarnations and request ids.
    sequence: u64,
}

impl Cluster {
    async fn of(count: u64) -> Cluster {
        let dir = tempfile::tempdir().expect("a scratch directory");
        let mut cluster =
            Cluster { dir, world: Arc::default(), running: BTreeMap::new(), sequence: 0 };
        for node in 1..=count {
            cluster.start(node).await;
            let initial = Descriptor { shard: SHARD.0, ring: 0, arc: Some((0, 0)), epoch: 1 };
            cluster.host(node).create(ReplicaId(node), initial).await.expect("a new replica");
        }
        let members = (1..=count).map(|node| (node, NodeId(node))).collect();
        cluster.group(1).initialize(members).await.expect("a new group");
        cluster
    }

    fn path(&self, node: u64) -> PathBuf {
        self.dir.path().join(node.to_string())
    }

    fn host(&self, node: u64) -> Arc<Host> {
        self.world.hosts.lock()[&NodeId(node)].clone()
    }

    fn group(&self, node: u64) -> Arc<Group> {
        self.host(node).group(SHARD).expect("the replica runs")
    }

    async fn start(&mut self, node: u64) {
        let (dir, stop) = (self.path(node), CancellationToken::new());
        let exec = Arc::new(RealExec::new(tokio::runtime::Handle::current(), 8));
        // Large enough that only `Host::start_forgetting` rolls the log.
        let options = LogOptions { segment_bytes: 2 << 20, ..LogOptions::default() };
        let opened = Log::open(Arc::new(RealFs), exec.clone(), &dir.join("log"), options);
        let (log, recovery) = opened.expect("the log opens");
        assert_eq!(recovery.recovering, []);
        let engines = RocksEngines::on_disk(&StateOptions::test_min(), Arc::new(|_| {}));
        let engines = Arc::new(engines.expect("valid options"));
        if !recovery.replicas.is_empty() {
            // An exiting process releases its files immediately; here the last tasks do.
            let store = dir.join(format!("shards/{node:016x}"));
            let is_free = || engines.open(&store, OpenState { create: false }).is_ok();
            until("the store is released", is_free).await;
        }
        self.sequence += 1;
        let host = Host::new(HostOptions {
            log_budget: LogBudget { disk_bytes: 64 << 20, index_bytes: 8 << 20 },
            engines,
            clock: self.world.clone(),
            transport: Arc::new(Link(NodeId(node), self.world.clone())),
            incarnation: self.sequence,
            stop: stop.clone(),
            ..host_options_with(log.clone(), Arc::new(RealFs), exec.clone(), &dir)
        });
        host.open_all(&recovery).await.expect("all replicas open");
        self.world.hosts.lock().insert(NodeId(node), host);
        self.running.insert(node, (log, exec, stop));
    }

    fn start_forgetting(&self, node: u64) {
        self.host(node).start_forgetting(FORGET_AFTER, self.path(node).join("FORGOTTEN"));
    }

    async fn stop(&mut self, node: u64) {
        let (log, exec, stop) = self.running.remove(&node).expect("the node runs");
        let host = self.world.hosts.lock().remove(&NodeId(node)).expect("the node runs");
        stop.cancel();
        host.shutdown().await;
        log.close();
        // Joins the log's writer, which must have ended before the log is opened again.
        exec.shutdown().await;
    }

    async fn stop_all(&mut self) {
        for node in Vec::from_iter(self.running.keys().copied()) {
            self.stop(node).await;
        }
    }

    async fn leader(&self) -> Arc<Group> {
        let leader = || {
            let mut groups = self.running.keys().map(|node| self.group(*node));
            groups.find(|group| group.leads() && group.descriptor().is_some())
        };
        let mut found = None;
        until("a leader is elected", || {
            found = leader();
            found.is_some()
        })
        .await;
        found.expect("just checked")
    }

    /// Retries a write under one request id until it is acknowledged.
    async fn write(&mut self, key: &str, change: Change) {
        self.sequence += 1;
        let (sequence, created_ms) = (self.sequence, self.world.now_ms());
        let id = RequestId { client: 7, sequence, created_ms, lowest_unanswered: sequence };
        let operations = vec![Operation { key: key.to_owned().into(), condition: None, change }];
        let request = Write { id, keyspace: KEYSPACE, position: 5, epoch: 0, operations };
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            if let Ok(written) = self.leader().await.write(request.clone(), soon()).await {
                assert!(matches!(written.reply.outcome, Outcome::Applied { .. }), "{written:?}");
                return;
            }
            assert!(Instant::now() < deadline, "{key} was not acknowledged");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Writes four values and waits until every node has applied them.
    async fn fill(&mut self) {
        self.write("kept", put(0, 0)).await;
        self.write("deleted", put(1, 0)).await;
        self.write("overwritten", put(2, 0)).await;
        self.write("expiring", put(3, 1_000)).await;
        let clock = self.leader().await.clock();
        let has_all = || self.running.keys().all(|node| self.group(*node).clock() >= clock);
        until("all replicas have the values", has_all).await;
    }

    async fn discard(&mut self) {
        self.write("deleted", Change::Delete).await;
        self.write("overwritten", put(4, 0)).await;
    }

    fn pass_history(&self) {
        self.world.clock_ahead_ms.fetch_add(PAST_HISTORY_MS, Ordering::SeqCst);
    }

    async fn record_count(&self, node: u64, range: Range<Vec<u8>>) -> usize {
        let count = move |state: &ReadView| {
            let view = state.reader.view();
            let mut cursor = view.seek(range, false).expect("readable");
            std::iter::from_fn(|| cursor.next().expect("readable")).count()
        };
        self.group(node).read_local(0, soon(), count).await.expect("it runs")
    }

    async fn expect_live_values(&self, node: u64) {
        for (key, seed) in [("kept", 0), ("overwritten", 4)] {
            let get = move |state: &ReadView| {
                state.reader.get_at(KEYSPACE, key.as_bytes(), u64::MAX).expect("readable")
            };
            let found = self.group(node).read_local(0, soon(), get).await.expect("it runs");
            assert!(found.is_some_and(|found| found.value == value(seed)), "{key} on node {node}");
        }
    }
}

/// Returns an incompressible value.
fn value(seed: u64) -> Bytes {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut value: Vec<u8> = (0..VALUE_BYTES).map(|_| rng.random()).collect();
    value[MARKER_AT] = MARKER_START;
    value.into()
}

fn put(seed: u64, ttl_ms: u64) -> Change {
    Change::Put { value: value(seed), lifetime: Lifetime::Ttl(ttl_ms) }
}

/// Returns the discarded values found in the files below `path`; `None` if a file vanished, since
/// its content may have moved. Values move from `log` to `shards` and to higher file numbers, so a
/// search in the order of names misses none.
fn discarded_in(path: &Path) -> Option<BTreeSet<u64>> {
    let mut found = BTreeSet::new();
    if path.is_dir() {
        let paths = std::fs::read_dir(path).ok()?.map(|entry| Some(entry.ok()?.path()));
        for path in paths.collect::<Option<BTreeSet<PathBuf>>>()? {
            found.extend(discarded_in(&path)?);
        }
        return Some(found);
    }
    let content = std::fs::read(path).ok()?;
    let markers = DISCARDED.map(|seed| (seed, value(seed).slice(MARKER_AT..)));
    for window in content.windows(MARKER_BYTES).filter(|window| window[0] == MARKER_START) {
        let matching = markers.iter().filter(|(_, marker)| marker.starts_with(window));
        found.extend(matching.map(|(seed, _)| *seed));
    }
    Some(found)
}

async fn until_found(path: &Path, expected: &[u64]) {
    let (deadline, expected) = (Instant::now() + Duration::from_secs(30), expected.to_vec());
    loop {
        let found = discarded_in(path).map(Vec::from_iter);
        if found.as_ref() == Some(&expected) {
            return;
        }
        assert!(Instant::now() < deadline, "{}: {found:?}, not {expected:?}", path.display());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_cluster_forgets_what_has_left_the_history() {
    let mut cluster = Cluster::of(3).await;
    cluster.fill().await;
    cluster.discard().await;
    for node in 1..=3 {
        until_found(&cluster.path(node).join("log"), &DISCARDED).await;
        cluster.start_forgetting(node);
    }
    for node in 1..=3 {
        until_found(&cluster.path(node).join("log"), &[]).await;
        // They are still in the history.
        until_found(&cluster.path(node).join("shards"), &DISCARDED).await;
    }
    cluster.pass_history();
    for node in 1..=3 {
        until_found(&cluster.path(node), &[]).await;
    }
    cluster.stop_all().await;
    for node in 1..=3 {
        cluster.start(node).await;
        cluster.expect_live_values(node).await;
    }
    cluster.write("after the restart", put(5, 0)).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offline_voter_delays_only_its_own_files() {
    let mut cluster = Cluster::of(3).await;
    cluster.fill().await;
    cluster.stop(3).await;
    cluster.discard().await;
    cluster.pass_history();
    (1..=2).for_each(|node| cluster.start_forgetting(node));
    for node in 1..=2 {
        until_found(&cluster.path(node), &[]).await;
    }
    until_found(&cluster.path(3), &DISCARDED).await;
    cluster.start(3).await;
    cluster.start_forgetting(3);
    until_found(&cluster.path(3), &[]).await;
    let clock = cluster.leader().await.clock();
    until("the voter has caught up", || cluster.group(3).clock() >= clock).await;
    cluster.expect_live_values(3).await;
    cluster.stop_all().await;
}

/// Change records list keys, which may be personal data too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_node_forgets_its_change_records() {
    let mut cluster = Cluster::of(1).await;
    cluster.leader().await.start_change_log().await.expect("the replica leads");
    cluster.fill().await;
    cluster.discard().await;
    // This moves them to the bottom level, which no automatic compaction rewrites.
    cluster.host(1).reclaim(cluster.group(1)).await.expect("a healthy group");
    assert_eq!(
        cluster.record_count(1, Kind::Change.range()).await,
        6,
        "they are still in the history"
    );
    cluster.pass_history();
    cluster.start_forgetting(1);
    let deadline = Instant::now() + Duration::from_secs(30);
    while cluster.record_count(1, Kind::Change.range()).await > 0 {
        assert!(Instant::now() < deadline, "the change records stay");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.expect_live_values(1).await;
    cluster.stop_all().await;
}

/// Index entries hold keys and parts of values.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_node_forgets_the_entries_of_discarded_keys_and_dropped_indexes() {
    let mut cluster = Cluster::of(1).await;
    let (leader, by_key) = (cluster.leader().await, |id| definition(id, &["key[0]"]));
    let both = settings(1, &[by_key(1), by_key(2)]);
    leader.update_settings(vec![both]).await.expect("the replica leads");
    step_to_the_end(&leader).await;
    cluster.fill().await;
    let entries = || key::data_range(hidden_keyspace(KEYSPACE), b"", None);
    assert_eq!(cluster.record_count(1, entries()).await, 8);
    cluster.discard().await;
    leader.update_settings(vec![settings(2, &[by_key(1)])]).await.expect("the replica leads");
    step_to_the_end(&leader).await;
    drop(leader);
    cluster.pass_history();
    cluster.start_forgetting(1);
    let deadline = Instant::now() + Duration::from_secs(30);
    while cluster.record_count(1, entries()).await > 2 {
        assert!(Instant::now() < deadline, "the entries stay");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(cluster.record_count(1, entries()).await, 2, "those of the live keys");
    cluster.stop_all().await;
}

/// The control: the search finds the values, even after a full compaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_forgetting_the_values_stay() {
    let mut cluster = Cluster::of(1).await;
    cluster.fill().await;
    cluster.discard().await;
    cluster.pass_history();
    cluster.host(1).reclaim(cluster.group(1)).await.expect("a healthy group");
    cluster.stop_all().await;
    until_found(&cluster.path(1), &DISCARDED).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_keys_that_a_scan_reports_go_with_their_history() {
    let mut cluster = Cluster::of(1).await;
    for number in 0..10 {
        cluster.write(&format!("k{number}"), put(100 + number, 0)).await;
        cluster.write(&format!("k{number}"), Change::Delete).await;
    }
    let (group, range) = (cluster.group(1), key::data_range(KEYSPACE, b"k", Some(b"l")));
    group.report_dead_keys(KEYSPACE, range.clone(), group.clock());
    cluster.pass_history();
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let range = range.clone();
        let is_empty = group.read_local(0, deadline, move |state| {
            let mut cursor = state.reader.view().seek(range, false).expect("a healthy store");
            cursor.entry().expect("a healthy store").is_none()
        });
        if is_empty.await.expect("the replica runs") {
            break;
        }
        assert!(Instant::now() < deadline, "scans still walk the dead keys");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    drop(group);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reclaiming_a_keyspace_frees_even_few_deleted_or_expired_values() {
    const KEYS: u64 = 40;
    let mut cluster = Cluster::of(1).await;
    for number in 0..KEYS {
        cluster.write(&format!("k{number:02}"), put(100 + number, 0)).await;
    }
    let (host, group) = (cluster.host(1), cluster.group(1));
    host.reclaim(group.clone()).await.expect("a healthy group");
    let value_bytes = VALUE_BYTES as u64;
    assert!(group.keyspace_bytes(KEYSPACE).await > (KEYS - 2) * value_bytes);
    assert!(group.keyspace_bytes(KEYSPACE + 1).await < 2 * value_bytes);
    // Each series is too small for the garbage scans. The second is known exactly, and the third
    // deletes nothing.
    for deleted in [0..5, 5..10, 10..15] {
        let (bytes_max, expires) = ((KEYS - deleted.end + 2) * value_bytes, deleted.start == 10);
        for number in deleted {
            let change = if expires { put(200 + number, 1_000) } else { Change::Delete };
            cluster.write(&format!("k{number:02}"), change).await;
        }
        cluster.pass_history();
        let deadline = Instant::now() + Duration::from_secs(30);
        // Unflushed tombstones only add to the estimate.
        while group.keyspace_bytes(KEYSPACE).await > bytes_max {
            assert!(Instant::now() < deadline, "the deleted values still count");
            host.reclaim_keyspace(KEYSPACE);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    cluster.stop_all().await;
}
