//! Tests removing replicas that are in use. Catches a removal that waits for a full compaction or
//! blocks other removals, and a snapshot that resurrects a removed replica.

#![allow(clippy::disallowed_methods, reason = "this host uses the real env")]

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::group::Group;
use coracle_raft::host::{Host, HostOptions, ReplicaCondition};
use coracle_raft::testing::host_options_with;
use coracle_raft::types::{NodeId, ShardId};
use coracle_storage::log::{Log, Recovery};
use coracle_storage::state::{
    Batch, Engine, Engines, Filter, MapEngines, OpenState, RowCache, View,
};
use coracle_storage::{Error, LogOptions, ReplicaId};
use coracle_storage_env::exec::{Exec, RealExec};
use coracle_storage_env::fs::Fs;
use coracle_storage_env::fs::faulty::{FaultyFs, FsOp};
use coracle_storage_env::testing::until;
use parking_lot::{Condvar, Mutex};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::cluster::{Env, SHARD, TestCluster};

/// Timeout that is ample for quick steps, yet ends a hung test soon.
const SOON: Duration = Duration::from_secs(20);

/// Stores whose compactions run until cancelled, and to which the test holds references.
struct EndlessEngines {
    below: MapEngines,
    compacting: Arc<AtomicBool>,
    held: StoreRefs,
}

type StoreRefs = Arc<Mutex<Vec<Arc<dyn Engine>>>>;

struct EndlessStore {
    below: Arc<dyn Engine>,
    compacting: Arc<AtomicBool>,
    ended: (Mutex<bool>, Condvar),
}

impl Engines for EndlessEngines {
    fn open(&self, dir: &Path, options: OpenState) -> Result<Arc<dyn Engine>, Error> {
        let (below, compacting) = (self.below.open(dir, options)?, self.compacting.clone());
        // Hold only the stores that the test creates, not those that the host inspects.
        if options.create {
            self.held.lock().push(below.clone());
        }
        let ended = (Mutex::new(false), Condvar::new());
        Ok(Arc::new(EndlessStore { below, compacting, ended }))
    }

    fn open_checkpoint(&self, dir: &Path) -> Result<Box<dyn View>, Error> {
        self.below.open_checkpoint(dir)
    }

    fn destroy(&self, dir: &Path) -> Result<(), Error> {
        self.below.destroy(dir)
    }

    fn fs(&self) -> Arc<dyn Fs> {
        self.below.fs()
    }

    fn rows(&self) -> &Arc<RowCache> {
        self.below.rows()
    }
}

impl Engine for EndlessStore {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.below.get(key)
    }

    fn first(&self, from: &[u8], prefix: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        self.below.first(from, prefix)
    }

    fn view(&self) -> Result<Box<dyn View>, Error> {
        self.below.view()
    }

    fn write(&self, batch: Batch) -> Result<(), Error> {
        self.below.write(batch)
    }

    fn flush(&self) -> Result<(), Error> {
        self.below.flush()
    }

    fn checkpoint(&self, dir: &Path) -> Result<(), Error> {
        self.below.checkpoint(dir)
    }

    fn compact(&self, _: Option<Range<Vec<u8>>>) -> Result<(), Error> {
        self.compacting.store(true, Ordering::SeqCst);
        let mut ended = self.ended.0.lock();
        // A failing test must not hang.
        let until = std::time::Instant::now() + 2 * SOON;
        while !*ended {
            if self.ended.1.wait_until(&mut ended, until).timed_out() {
                break;
            }
        }
        Err(Error::Stopped { why: "the store is about to be closed".to_owned() })
    }

    fn cancel_compactions(&self) {
        *self.ended.0.lock() = true;
        self.ended.1.notify_all();
    }

    fn approximate_bytes(&self) -> u64 {
        self.below.approximate_bytes()
    }

    fn unflushed_bytes(&self) -> u64 {
        self.below.unflushed_bytes()
    }

    fn health(&self) -> Result<(), Error> {
        self.below.health()
    }

    fn verify_checkpoint(&self, dir: &Path) -> Result<(), Error> {
        self.below.verify_checkpoint(dir)
    }

    fn filter(&self) -> &Arc<Filter> {
        self.below.filter()
    }

    fn open_marker(&self) -> Weak<()> {
        self.below.open_marker()
    }
}

/// One node with replicas of groups that have no members.
struct Harness {
    host: Arc<Host>,
    disk: FaultyFs,
    compacting: Arc<AtomicBool>,
    held: StoreRefs,
    log: Log,
    stop: CancellationToken,
}

impl Harness {
    async fn start() -> Harness {
        Harness::on(FaultyFs::new(1), "/log", false).await
    }

    /// Starts on an existing disk; `lossy` makes log recovery report lost records.
    async fn on(disk: FaultyFs, log: &str, lossy: bool) -> Harness {
        let exec: Arc<dyn Exec> = Arc::new(RealExec::new(tokio::runtime::Handle::current(), 8));
        let fs: Arc<dyn Fs> = Arc::new(disk.clone());
        let options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
        let (log, recovery) =
            Log::open(fs.clone(), exec.clone(), Path::new(log), options).expect("a new log");
        let recovery = Recovery { lossy, ..recovery };
        let (stop, compacting) = (CancellationToken::new(), Arc::new(AtomicBool::new(false)));
        let held = StoreRefs::default();
        let below = MapEngines::new(fs.clone());
        let engines = EndlessEngines { below, compacting: compacting.clone(), held: held.clone() };
        let host = Host::new(HostOptions {
            engines: Arc::new(engines),
            stop: stop.clone(),
            ..host_options_with(log.clone(), fs, exec, Path::new("/"))
        });
        host.open_all(&recovery).await.expect("the host opens");
        Harness { host, disk, compacting, held, log, stop }
    }

    async fn create(&self, shard: u64, replica: u64) -> Arc<Group> {
        let initial = Descriptor { shard, ring: 0, arc: Some((0, 0)), epoch: 1 };
        let created = timeout(SOON, self.host.create(ReplicaId(replica), initial)).await;
        created.expect("does not block").expect("a new replica")
    }

    /// Like [`Harness::create`], without holding a reference to the store.
    async fn create_free(&self, shard: u64, replica: u64) -> Arc<Group> {
        let before = self.held.lock().len();
        let group = self.create(shard, replica).await;
        self.held.lock().truncate(before);
        group
    }

    async fn destroy(&self, shard: u64, replica: u64) {
        let destroyed = timeout(SOON, self.host.destroy(ShardId(shard), ReplicaId(replica))).await;
        destroyed.expect("does not block").expect("destroyed");
        assert!(self.host.group(ShardId(shard)).is_none());
        assert!(!self.disk.exists(&dir(replica)), "its directory is gone");
    }

    async fn end(self) {
        self.stop.cancel();
        self.host.shutdown().await;
        self.log.close();
    }
}

fn dir(replica: u64) -> PathBuf {
    PathBuf::from(format!("/shards/{replica:016x}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_cancels_a_compaction() {
    let harness = Harness::start().await;
    let group = harness.create_free(1, 11).await;
    let (host, compacting) = (harness.host.clone(), harness.compacting.clone());
    let reclaim = tokio::spawn(async move { host.reclaim(group).await });
    until("the compaction starts", || compacting.load(Ordering::SeqCst)).await;
    harness.destroy(1, 11).await;
    let reclaimed = timeout(SOON, reclaim).await.expect("cancelled").expect("no panic");
    assert!(reclaimed.is_err(), "{reclaimed:?}");

    // Shutdown does not wait for the compaction either.
    let group = harness.create_free(2, 12).await;
    harness.compacting.store(false, Ordering::SeqCst);
    let (host, compacting) = (harness.host.clone(), harness.compacting.clone());
    let reclaim = tokio::spawn(async move { host.reclaim(group).await });
    until("the compaction starts", || compacting.load(Ordering::SeqCst)).await;
    timeout(SOON, harness.end()).await.expect("does not block");
    let _ = timeout(SOON, reclaim).await.expect("cancelled");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_removal_is_shared_and_blocks_no_other() {
    let harness = Harness::start().await;
    let group = harness.create(1, 11).await;
    let removal = |host: Arc<Host>| {
        tokio::spawn(async move { host.destroy(ShardId(1), ReplicaId(11)).await })
    };
    let first = removal(harness.host.clone());
    until("the replica stops", || harness.host.group(SHARD).is_none()).await;
    let rest: Vec<_> = (0..50).map(|_| removal(harness.host.clone())).collect();

    // Other replicas are created and destroyed meanwhile.
    for replica in 21..24 {
        harness.create_free(2, replica).await;
        harness.destroy(2, replica).await;
    }
    assert!(!first.is_finished() && rest.iter().all(|removal| !removal.is_finished()));
    assert!(harness.disk.exists(&dir(11)), "the store is still referenced");
    let wrong = timeout(SOON, harness.host.destroy(ShardId(2), ReplicaId(31))).await;
    wrong.expect("does not block").expect("an unused id can be destroyed");

    harness.held.lock().clear();
    for removal in std::iter::once(first).chain(rest) {
        let removed =
            timeout(SOON, removal).await.expect("the store is released").expect("no panic");
        removed.expect("destroyed");
    }
    assert!(!harness.disk.exists(&dir(11)));
    drop(group);
    harness.destroy(1, 11).await;
    harness.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_is_not_removed_under_the_name_of_another_shard() {
    let harness = Harness::start().await;
    let group = harness.create_free(1, 11).await;
    let refused = harness.host.destroy(ShardId(2), ReplicaId(11)).await;
    assert!(refused.is_err(), "the replica belongs to another shard");
    assert!(harness.disk.exists(&dir(11)));
    group.read_local(0, Instant::now() + SOON, |_| ()).await.expect("the replica still serves");
    drop(group);
    harness.destroy(1, 11).await;
    harness.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_waits_for_a_snapshot_installation() {
    let mut cluster = TestCluster::on(Env::Real).await;
    let body = "x".repeat(200 << 10);
    for n in 0..120 {
        cluster.put(&format!("k{n}"), "v").await;
        cluster.put("body", &body).await;
    }
    let purged = |cluster: &TestCluster| {
        let leader = cluster.leader().map(|(_, group)| group.status());
        leader.is_some_and(|status| status.purged.is_some_and(|at| at.index >= 20))
    };
    until("the log is purged", || purged(&cluster)).await;
    let (node, learner) = (NodeId(4), ReplicaId(14));
    cluster.add(node).await;
    let host = cluster.nodes[&node].host.clone();
    let initial = Descriptor { shard: SHARD.0, ring: 0, arc: Some((0, 0)), epoch: 1 };
    drop(host.create(learner, initial).await.expect("a new replica"));
    let disk = cluster.disks[&node].clone();
    let gate = Arc::new((Mutex::new(false), Condvar::new()));
    let (reached, swaps) = std::sync::mpsc::channel();
    let hook_gate = gate.clone();
    disk.set_hook(Some(Arc::new(move |op, path| {
        // The old store is gone, and the new one is about to be renamed.
        if op == FsOp::Name && path.extension().is_some_and(|extension| extension == "ready") {
            let _ = reached.send(());
            let mut open = hook_gate.0.lock();
            let until = std::time::Instant::now() + 2 * SOON;
            while !*open && !hook_gate.1.wait_until(&mut open, until).timed_out() {}
        }
    })));
    let deadline = Instant::now() + SOON;
    loop {
        assert!(Instant::now() < deadline, "the learner was not added");
        let soon = Instant::now() + Duration::from_secs(5);
        if let Some((_, group)) = cluster.leader() {
            let epoch = group.descriptor().map_or(0, |descriptor| descriptor.epoch);
            if group.add_learner(learner, node, epoch, soon).await.is_ok() {
                break;
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    until("a snapshot is being installed", || swaps.try_recv().is_ok()).await;
    let removing = host.clone();
    let removal = tokio::spawn(async move { removing.destroy(SHARD, learner).await });
    until("the replica stops", || host.group(SHARD).is_none()).await;
    // Long enough for a removal that does not wait.
    let early = Instant::now() + Duration::from_millis(500);
    while Instant::now() < early && !removal.is_finished() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(!removal.is_finished(), "removed during a snapshot installation");
    *gate.0.lock() = true;
    gate.1.notify_all();
    timeout(SOON, removal).await.expect("finished").expect("no panic").expect("destroyed");
    let gone = Instant::now() + Duration::from_millis(300);
    while Instant::now() < gone {
        assert!(!disk.exists(&dir(learner.0)), "the directory reappeared");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_store_is_kept_after_lossy_log_recovery() {
    let harness = Harness::start().await;
    harness.create_free(1, 11).await;
    let disk = harness.disk.clone();
    harness.end().await;
    // The replica applied nothing, but may have voted.
    let harness = Harness::on(disk.clone(), "/log2", true).await;
    assert!(harness.disk.exists(&dir(11)), "the replica was deleted as never used");
    assert_eq!(harness.host.condition(ReplicaId(11)), ReplicaCondition::Damaged);
    let initial = Descriptor { shard: 1, ring: 0, arc: Some((0, 0)), epoch: 1 };
    let again = timeout(SOON, harness.host.create(ReplicaId(11), initial)).await;
    assert!(again.expect("does not block").is_err(), "the replica would lose its vote");
    harness.create_free(1, 12).await;
    harness.destroy(1, 12).await;
    harness.end().await;
    // With an intact log, an unknown store means an interrupted creation.
    let harness = Harness::on(disk, "/log3", false).await;
    assert!(!harness.disk.exists(&dir(11)));
    harness.create_free(1, 11).await;
    harness.end().await;
}
