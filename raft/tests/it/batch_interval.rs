//! Tests what waits for a node's batch interval, on one replica in virtual time. Unit tests cover
//! how the interval follows the load.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coracle_raft::group::Group;
use coracle_raft::raft_status::RaftRole;
use coracle_raft::testing::NoPeers;
use coracle_raft::types::NodeId;
use coracle_storage_env::testing::VirtualExec;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::virtual_host::{put_request, start_replica};

/// Upper bound of a request that waits for no interval.
const AT_ONCE: Duration = Duration::from_millis(5);
/// A timeout that is far from any interval.
const LONG: Duration = Duration::from_secs(10);

struct Harness {
    group: Arc<Group>,
    sequence: AtomicU64,
}

impl Harness {
    /// Starts a leader. On an overloaded node, an interval has just begun when this returns.
    async fn start(is_overloaded: bool) -> Harness {
        let exec = VirtualExec { is_overloaded, ..VirtualExec::default() };
        let (_host, group) = start_replica(NodeId(1), exec, Arc::new(NoPeers)).await;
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
        let request = put_request(self.sequence.fetch_add(1, Ordering::Relaxed));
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
