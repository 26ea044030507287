//! Tests what waits for a node's batch interval, on one replica in virtual time. Unit tests cover
//! how the interval follows the load.

#![allow(clippy::disallowed_methods, reason = "this implements the env")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_raft::clock::Clock;
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{Change, Operation, RequestId, Write};
use coracle_raft::group::Group;
use coracle_raft::host::{Host, HostOptions, LogBudget};
use coracle_raft::lease::Timing;
use coracle_raft::network::transport::{Address, Lane, ResponseFuture, Transport, TransportError};
use coracle_raft::raft_status::RaftRole;
use coracle_raft::types::NodeId;
use coracle_storage::exec::{Exec, Job, NextStep, Task, Wake, WorkerStep};
use coracle_storage::fs::Fs;
use coracle_storage::fs::faulty::FaultyFs;
use coracle_storage::log::Log;
use coracle_storage::state::MapEngines;
use coracle_storage::{LogOptions, ReplicaId};
use futures_util::future::join_all;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::cluster::{NoopObserver, SHARD, WallClock};

/// Upper bound of a request that waits for no interval.
const AT_ONCE: Duration = Duration::from_millis(5);
/// A timeout that is far from any interval.
const LONG: Duration = Duration::from_secs(10);

/// An executor whose work takes no virtual time.
struct InlineExec {
    is_overloaded: bool,
}

impl Exec for InlineExec {
    fn worker(&self, _: &str, mut step: WorkerStep) -> Wake {
        let (sender, mut woken) = mpsc::channel::<()>(1);
        tokio::spawn(async move {
            let mut next = NextStep::AfterWake;
            while next == NextStep::Immediately
                || (next == NextStep::AfterWake && woken.recv().await.is_some())
            {
                next = step();
            }
        });
        Wake::new(move || {
            let _ = sender.try_send(());
        })
    }

    fn blocking(&self, job: Job) {
        tokio::spawn(async move { job() });
    }

    fn spawn(&self, _: &'static str, task: Task) {
        tokio::spawn(task);
    }

    fn simulates_overload(&self) -> bool {
        self.is_overloaded
    }
}

struct NoPeers;

impl Transport for NoPeers {
    fn ask(&self, _: Address, _: Lane, _: Bytes, _: Duration) -> ResponseFuture {
        let error = TransportError::Unreachable("a group of one replica".to_owned());
        Box::pin(std::future::ready(Err(error)))
    }
}

struct Harness {
    group: Arc<Group>,
    sequence: AtomicU64,
}

impl Harness {
    /// Starts a leader. On an overloaded node, an interval has just begun when this returns.
    async fn start(is_overloaded: bool) -> Harness {
        let exec: Arc<dyn Exec> = Arc::new(InlineExec { is_overloaded });
        let fs: Arc<dyn Fs> = Arc::new(FaultyFs::new(1));
        let options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
        let (log, recovery) =
            Log::open(fs.clone(), exec.clone(), Path::new("/log"), options).expect("a new log");
        let host = Host::new(HostOptions {
            shards: PathBuf::from("/shards"),
            timing: Timing::default(),
            log,
            log_budget: LogBudget { disk_bytes: 8 << 20, index_bytes: 8 << 20 },
            engines: Arc::new(MapEngines::new(fs)),
            exec,
            clock: Arc::new(WallClock),
            transport: Arc::new(NoPeers),
            observer: Arc::new(NoopObserver),
            incarnation: 1,
            stop: CancellationToken::new(),
            on_hang: Arc::new(|| panic!("the disk hangs")),
        });
        host.open_all(&recovery).await.expect("the host opens");
        let initial = Descriptor { shard: SHARD.0, arc: Some((0, 0)), epoch: 1 };
        let group = host.create(ReplicaId(1), initial).await.expect("a new replica");
        group.initialize(BTreeMap::from([(1, NodeId(1))])).await.expect("the only replica");
        let until = Instant::now() + LONG;
        while group.status().state != RaftRole::Leader || group.descriptor().is_none() {
            assert!(Instant::now() < until, "the only replica is not elected");
            sleep(Duration::from_millis(5)).await;
        }
        let harness = Harness { group, sequence: AtomicU64::new(1) };
        harness.put(LONG).await;
        harness
    }

    async fn put(&self, timeout: Duration) {
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
        let created_ms = WallClock.now_ms();
        let id = RequestId { client: 7, sequence, created_ms, lowest_unanswered: 1 };
        let change = Change::Put { value: Bytes::new(), ttl_ms: 0 };
        let operations = vec![Operation { key: Bytes::from("k"), condition: None, change }];
        let request = Write { id, keyspace: 1, position: 5, epoch: 0, operations };
        self.group.write(request, Instant::now() + timeout).await.expect("a healthy group");
    }

    /// Returns the latency of a request that arrives while a write waits for the interval.
    async fn behind_a_write(&self, request: impl Future) -> Duration {
        let later = async {
            sleep(Duration::from_millis(1)).await;
            latency(request).await
        };
        tokio::join!(self.put(LONG), later).1
    }
}

async fn latency(request: impl Future) -> Duration {
    let start = Instant::now();
    request.await;
    start.elapsed()
}

#[tokio::test(start_paused = true)]
async fn write_on_a_quiet_node_does_not_wait() {
    let node = Harness::start(false).await;
    for _ in 0..100 {
        assert!(latency(node.put(LONG)).await < AT_ONCE);
    }
}

#[tokio::test(start_paused = true)]
async fn writes_of_one_interval_share_an_entry() {
    let node = Harness::start(true).await;
    let node = &node;
    let puts = [0, 4, 8].map(|ms| async move {
        sleep(Duration::from_millis(ms)).await;
        node.put(LONG).await;
        Instant::now()
    });
    let start = Instant::now();
    let ends = join_all(puts).await;
    assert_eq!(ends, [ends[0]; 3]);
    assert!((15..=22).contains(&(ends[0] - start).as_millis()), "{:?}", ends[0] - start);
}

#[tokio::test(start_paused = true)]
async fn write_near_its_deadline_does_not_wait() {
    let node = Harness::start(true).await;
    assert!(node.behind_a_write(node.put(Duration::from_millis(50))).await < AT_ONCE);
}

#[tokio::test(start_paused = true)]
async fn internal_command_does_not_wait() {
    let node = Harness::start(true).await;
    let command = async { node.group.update_settings(Vec::new()).await.expect("it leads") };
    assert!(node.behind_a_write(command).await < AT_ONCE);
}

#[tokio::test(start_paused = true)]
async fn fixing_a_version_does_not_wait() {
    let node = Harness::start(true).await;
    let fix = async { node.group.fix_version(None).await.expect("it leads") };
    assert!(node.behind_a_write(fix).await < AT_ONCE);
}

#[tokio::test(start_paused = true)]
async fn large_entry_does_not_wait() {
    let node = Harness::start(true).await;
    assert!(node.behind_a_write(join_all((0..20).map(|_| node.put(LONG)))).await < AT_ONCE);
}
