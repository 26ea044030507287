//! Tests a single-replica split on RocksDB and real files. Catches a child store that does not open
//! or lacks the write buffer's data, out-of-range keys that are never dropped, and a wrong median.

#![allow(clippy::disallowed_methods, reason = "this host uses the real env")]

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_raft::apply::Outcome;
use coracle_raft::clock::Clock;
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{Change, Lifetime, Operation, RequestId, Write};
use coracle_raft::group::{Group, SplitPlan};
use coracle_raft::host::{Host, HostOptions, LogBudget};
use coracle_raft::state_machine::ReadView;
use coracle_raft::testing::{WallClock, host_options};
use coracle_raft::types::{NodeId, ShardId};
use coracle_storage::ReplicaId;
use coracle_storage::log::Log;
use coracle_storage::state::{Engines, Kind, OpenState, RocksEngines, StateOptions};
use coracle_storage_env::exec::{Exec, RealExec};
use coracle_storage_env::fs::RealFs;
use tokio_util::sync::CancellationToken;

use crate::learners::{soon, until};
use crate::ring_harness::{AT, CHILD, KEYSPACE, position, rules};

struct Node {
    host: Arc<Host>,
    log: Log,
    stop: CancellationToken,
}

async fn start(dir: &Path, engines: Arc<dyn Engines>, count: u64) -> Node {
    let exec: Arc<dyn Exec> = Arc::new(RealExec::new(tokio::runtime::Handle::current(), 8));
    let (options, recovery) = host_options(Arc::new(RealFs), exec, dir);
    let (log, stop) = (options.log.clone(), options.stop.clone());
    let log_budget = LogBudget { disk_bytes: 64 << 20, index_bytes: 8 << 20 };
    let host = Host::new(HostOptions { log_budget, engines, incarnation: count, ..options });
    host.open_all(&recovery).await.expect("all replicas open");
    Node { host, log, stop }
}

impl Node {
    async fn end(self) {
        self.stop.cancel();
        self.host.shutdown().await;
        for group in self.host.groups() {
            drop(group);
        }
        self.log.close();
    }

    async fn leading(&self, shard: ShardId) -> Arc<Group> {
        until("the replica leads", || self.host.group(shard).is_some_and(|group| group.leads()))
            .await;
        self.host.group(shard).expect("just checked")
    }
}

fn key(n: u32) -> String {
    format!("k{n:04}")
}

async fn put(group: &Group, n: u32) {
    let value = Bytes::from(format!("{n:0>200}"));
    let operation = Operation {
        key: key(n).into(),
        condition: None,
        change: Change::Put { value, lifetime: Lifetime::FOREVER },
    };
    let sequence = u64::from(n) + 1;
    let request = Write {
        id: RequestId { client: 7, sequence, created_ms: WallClock.now_ms(), lowest_unanswered: 1 },
        keyspace: KEYSPACE,
        position: position(&key(n)),
        epoch: 0,
        operations: vec![operation],
    };
    let written = group.write(request, soon()).await.expect("the replica leads");
    assert!(matches!(written.reply.outcome, Outcome::Applied { .. }), "{written:?}");
}

/// Returns all keys in a store, including out-of-range keys.
async fn stored(group: &Group) -> Vec<String> {
    let look = |state: &ReadView| {
        let view = state.reader.view();
        let mut cursor = view.seek(Kind::Data.range(), false).expect("readable");
        let mut keys = Vec::new();
        while let Some((physical, _)) = cursor.next().expect("readable") {
            let found = coracle_storage::state::Key::decode(&physical);
            let Some(coracle_storage::state::Key::Data { key, .. }) = found else { panic!("data") };
            keys.push(String::from_utf8(key).expect("UTF-8 keys"));
        }
        keys
    };
    group.read_local(0, soon(), look).await.expect("the replica runs")
}

/// Runs a split. `ahead` prepares the child's store first; `survives` adds a restart from disk.
async fn split_and_restart(engines: impl Fn() -> Arc<dyn Engines>, ahead: bool, survives: bool) {
    let dir = tempfile::tempdir().expect("a scratch directory");
    let mut node = start(dir.path(), engines(), 1).await;
    let initial = Descriptor { shard: 1, ring: 0, arc: Some((0, 0)), epoch: 1 };
    let group = node.host.create(ReplicaId(11), initial).await.expect("a new replica");
    group.initialize(BTreeMap::from([(11, NodeId(1))])).await.expect("a new group");
    drop(group);
    let group = node.leading(ShardId(1)).await;
    until("the group has a descriptor", || group.descriptor().is_some()).await;
    for n in 0..300 {
        put(&group, n).await;
    }
    let points = group.split_points(rules()).await.expect("the store is readable");
    let by_size = points.by_size.expect("many entities");
    let below = (0..300).filter(|n| position(&key(*n)) < by_size).count();
    assert!((100..200).contains(&below), "{below} of 300 below the median");
    assert_eq!(points.load.iter().map(|bucket| bucket.writes).sum::<u64>(), 300);
    if ahead {
        node.host.prepare_child(ShardId(1), ReplicaId(21)).await.expect("a healthy disk");
    }
    for n in 300..320 {
        put(&group, n).await;
    }
    let plan = SplitPlan {
        epoch: group.descriptor().expect("described").epoch,
        at: AT,
        child: CHILD,
        replicas: BTreeMap::from([(ReplicaId(11), ReplicaId(21))]),
        rules: rules(),
    };
    group.split(plan, soon()).await.expect("a valid plan");
    drop(group);
    let all: Vec<String> = (0..320).map(key).collect();
    let (lower, upper): (Vec<_>, Vec<_>) = all.into_iter().partition(|key| position(key) < AT);
    if survives {
        node.leading(CHILD).await;
        node.end().await;
        // An exiting process releases its files immediately; here the last tasks release them
        // later.
        let again = engines();
        for replica in [11, 21] {
            let store = dir.path().join(format!("shards/{replica:016x}"));
            let free = || again.open(&store, OpenState { create: false }).is_ok();
            until("the store is released", free).await;
        }
        node = start(dir.path(), again, 2).await;
    }
    for (shard, own) in [(ShardId(1), &lower), (CHILD, &upper)] {
        let group = node.leading(shard).await;
        let all = stored(&group).await;
        assert!(own.iter().all(|key| all.contains(key)), "{shard} lacks keys");
        // Out-of-range keys are never read, so they are dropped lazily.
        let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
        loop {
            let found = stored(&group).await;
            if found == *own {
                break;
            }
            assert!(tokio::time::Instant::now() < deadline, "{shard} keeps {}", found.len());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    assert_eq!(node.host.failed(), Vec::<String>::new());
    node.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_disk() {
    let engines = || -> Arc<dyn Engines> {
        let engines = RocksEngines::on_disk(&StateOptions::test_min(), Arc::new(|_| {}));
        Arc::new(engines.expect("valid options"))
    };
    for ahead in [true, false] {
        split_and_restart(engines, ahead, true).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_memory() {
    let engines = || -> Arc<dyn Engines> {
        let options = StateOptions::test_min();
        let engines = RocksEngines::in_memory(&options, Arc::new(RealFs), Arc::new(|_| {}));
        Arc::new(engines.expect("valid options"))
    };
    for ahead in [true, false] {
        split_and_restart(engines, ahead, false).await;
    }
}
