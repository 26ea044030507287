//! Tests that unreadable versions leave the disk, with a group on RocksDB and a manual clock.
//! Covers the integration of `history`, flush and compaction.

#![allow(clippy::disallowed_methods, reason = "this host uses the real env")]

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_raft::apply::Outcome;
use coracle_raft::clock::Clock;
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{Change, Lifetime, Operation, RequestId, Settings, Write};
use coracle_raft::error::GroupError;
use coracle_raft::group::Group;
use coracle_raft::host::{Host, HostOptions, LogBudget};
use coracle_raft::raft_status::RaftRole;
use coracle_raft::testing::{WallClock, host_options};
use coracle_raft::types::NodeId;
use coracle_storage::ReplicaId;
use coracle_storage::log::Log;
use coracle_storage::state::{RocksEngines, StateOptions, key};
use coracle_storage_env::exec::{Exec, RealExec};
use coracle_storage_env::fs::RealFs;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::cluster::SHARD;

const KEYS: u64 = 300;
const ROUNDS: u64 = 6;
const VALUE_BYTES: usize = 4 << 10;

#[derive(Default)]
struct ManualClock(AtomicU64);

impl Clock for ManualClock {
    fn now_ms(&self) -> u64 {
        WallClock.now_ms() + self.0.load(Ordering::SeqCst)
    }

    fn check(&self) -> Result<(), GroupError> {
        Ok(())
    }
}

struct Harness {
    host: Arc<Host>,
    group: Arc<Group>,
    clock: Arc<ManualClock>,
    log: Log,
    stop: CancellationToken,
    sequence: u64,
}

async fn start(dir: &Path) -> Harness {
    let exec: Arc<dyn Exec> = Arc::new(RealExec::new(tokio::runtime::Handle::current(), 4));
    let (options, recovery) = host_options(Arc::new(RealFs), exec, dir);
    let on_fatal = Arc::new(|error: &coracle_storage::Error| panic!("background error: {error}"));
    let engines =
        RocksEngines::on_disk(&StateOptions::test_min(), on_fatal).expect("valid options");
    let clock = Arc::new(ManualClock::default());
    let (log, stop) = (options.log.clone(), options.stop.clone());
    let host = Host::new(HostOptions {
        log_budget: LogBudget { disk_bytes: 64 << 20, index_bytes: 8 << 20 },
        engines: Arc::new(engines),
        clock: clock.clone(),
        ..options
    });
    host.open_all(&recovery).await.expect("the host opens");
    let initial = Descriptor { shard: SHARD.0, ring: 0, arc: Some((0, 0)), epoch: 1 };
    let group = host.create(ReplicaId(1), initial).await.expect("a new replica");
    group.initialize(BTreeMap::from([(1, NodeId(1))])).await.expect("the only replica");
    let until = Instant::now() + Duration::from_secs(20);
    while group.status().state != RaftRole::Leader || group.descriptor().is_none() {
        assert!(Instant::now() < until, "the only replica is not elected");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Harness { host, group, clock, log, stop, sequence: 0 }
}

impl Harness {
    fn advance(&self, by: Duration) {
        self.clock.0.fetch_add(by.as_millis() as u64, Ordering::SeqCst);
    }

    async fn write(&mut self, keyspace: u32, number: u64, change: Change) {
        self.sequence += 1;
        let id = RequestId {
            client: 7,
            sequence: self.sequence,
            created_ms: self.clock.now_ms(),
            lowest_unanswered: self.sequence,
        };
        let key = Bytes::from(format!("k{number:04}"));
        let operations = vec![Operation { key, condition: None, change }];
        let request = Write { id, keyspace, position: 5, epoch: 0, operations };
        let deadline = Instant::now() + Duration::from_secs(20);
        let written = self.group.write(request, deadline).await.expect("a healthy group");
        assert!(matches!(written.reply.outcome, Outcome::Applied { .. }), "{written:?}");
    }

    /// Overwrites every key of a keyspace repeatedly; then a third is deleted and a third expires.
    async fn fill(&mut self, keyspace: u32) {
        for round in 0..ROUNDS {
            for number in 0..KEYS {
                // Incompressible values.
                let mut seed = keyspace as u64 * 1_000_003 + round * 997 + number + 1;
                let byte = |_| {
                    seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                    (seed >> 33) as u8
                };
                let value: Bytes = (0..VALUE_BYTES).map(byte).collect::<Vec<u8>>().into();
                let expires = round + 1 == ROUNDS && number % 3 == 1;
                let ttl_ms = if expires { 1_000 } else { 0 };
                self.write(
                    keyspace,
                    number,
                    Change::Put { value, lifetime: Lifetime::Ttl(ttl_ms) },
                )
                .await;
            }
        }
        for number in (0..KEYS).filter(|number| number % 3 == 2) {
            self.write(keyspace, number, Change::Delete).await;
        }
    }

    /// Counts a keyspace's stored versions, including tombstones.
    async fn versions(&self, keyspace: u32) -> usize {
        self.stored(keyspace).await.len()
    }

    /// Counts those that have a value.
    async fn values(&self, keyspace: u32) -> usize {
        self.stored(keyspace).await.iter().filter(|bytes| **bytes >= VALUE_BYTES).count()
    }

    /// Returns the size of each stored version of a keyspace.
    async fn stored(&self, keyspace: u32) -> Vec<usize> {
        let deadline = Instant::now() + Duration::from_secs(20);
        let sizes = self.group.read(deadline, move |state| {
            let range = key::data_range(keyspace, b"", None);
            let view = state.reader.view();
            let mut cursor = view.seek(range, false).expect("readable");
            let entries = std::iter::from_fn(|| cursor.next().expect("readable"));
            entries.map(|(_, stored)| stored.len()).collect()
        });
        sizes.await.expect("a healthy group")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reclaim_drops_unreadable_versions() {
    let dir = tempfile::tempdir().expect("a scratch directory");
    let mut harness = start(dir.path()).await;
    let settings = Settings {
        keyspace: 2,
        history_ms: 3_600_000,
        revision: 1,
        change_log_off: false,
        indexes: None,
    };
    harness.group.update_settings(vec![settings]).await.expect("a healthy group");
    harness.fill(1).await;
    harness.fill(2).await;
    let all = (ROUNDS * KEYS + KEYS / 3) as usize;

    // Within the retention, compaction drops nothing.
    let first = harness.host.reclaim(harness.group.clone()).await.expect("a healthy group");
    assert_eq!((harness.versions(1).await, harness.versions(2).await), (all, all), "{first:?}");

    // Past the first keyspace's retention, a third of its keys remain, with one version each. There
    // were no writes, so the reclaim itself must advance the group clock.
    harness.advance(Duration::from_secs(120));
    let second = harness.host.reclaim(harness.group.clone()).await.expect("a healthy group");
    assert_eq!((harness.versions(1).await, harness.versions(2).await), ((KEYS / 3) as usize, all));
    println!("after one keyspace's retention: {second:?}");
    let value = VALUE_BYTES as u64;
    assert!(second.before >= 2 * ROUNDS * KEYS * value, "{second:?}");
    let gone = (ROUNDS * KEYS - KEYS / 3) * value;
    assert!(second.after + gone <= second.before, "{second:?}");

    harness.advance(Duration::from_secs(3_600));
    let third = harness.host.reclaim(harness.group.clone()).await.expect("a healthy group");
    let left = (KEYS / 3) as usize;
    assert_eq!((harness.versions(1).await, harness.versions(2).await), (left, left));
    println!("after both retentions: {third:?}");
    assert!(third.after < second.after / 3, "{third:?}");
    assert!(third.after < 3 * left as u64 * value, "{third:?}");
    harness.stop.cancel();
    harness.host.shutdown().await;
    harness.log.close();
}

/// The log is within its budget, and the periodic work would take a quarter of an hour.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_gets_back_the_log_and_the_garbage_of_an_idle_group() {
    let dir = tempfile::tempdir().expect("a scratch directory");
    let mut harness = start(dir.path()).await;
    harness.fill(1).await;
    assert!(harness.host.log_stats().segments > 4);
    harness.advance(Duration::from_secs(120));
    let (host, until) = (&harness.host, Instant::now() + Duration::from_secs(30));
    // Tombstones may stay: an automatic compaction keeps them, and they are not worth another.
    while host.log_stats().segments > 1 || harness.values(1).await > (KEYS / 3) as usize {
        assert!(Instant::now() < until, "{:?}", (harness.values(1).await, host.log_stats()));
        host.age_history().await;
        host.free_disk_space().await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    println!("versions left: {}", harness.versions(1).await);
    // Further calls must not use up the space that is left.
    harness.advance(Duration::from_secs(120));
    host.age_history().await;
    let before = harness.group.state_bytes();
    host.free_disk_space().await;
    assert_eq!(harness.group.state_bytes(), before, "a flush without a reason");
    harness.stop.cancel();
    harness.host.shutdown().await;
    harness.log.close();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_reclaims_one_replica_at_a_time() {
    let dir = tempfile::tempdir().expect("a scratch directory");
    let mut harness = start(dir.path()).await;
    harness.fill(1).await;
    let reclaim = || harness.host.reclaim(harness.group.clone());
    let (first, second) = tokio::join!(reclaim(), reclaim());
    first.expect("the first reclaim runs");
    assert!(matches!(second, Err(GroupError::Overloaded { .. })), "{second:?}");
    reclaim().await.expect("the permit was released");
    harness.stop.cancel();
    harness.host.shutdown().await;
    harness.log.close();
}
