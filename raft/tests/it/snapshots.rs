//! Tests snapshots that are slow to transfer or install. Catches needless resending.

#![allow(
    clippy::disallowed_methods,
    reason = "these hosts use the real env, and a slow disk blocks"
)]

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_storage::fs::faulty::FsOp;
use tokio::time::Instant;

use crate::cluster::{SHARD, TestCluster};

/// Timeout far above any step of these tests.
const SOON: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_a_slow_disk_takes_long_to_install_is_sent_once() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k", "v").await;
    let (leader, _) = cluster.leader().expect("a leader");
    let id = *cluster.nodes.keys().find(|id| **id != leader).expect("a follower");
    cluster.stop(id).await;
    let body = "x".repeat(200 << 10);
    for _ in 0..120 {
        cluster.put("body", &body).await;
    }
    let (_, group) = cluster.leader().expect("a leader");
    let until = Instant::now() + SOON;
    while group.status().purged.is_none_or(|purged| purged.index < 20) {
        assert!(Instant::now() < until, "the log was not purged: {:?}", group.status());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // Each chunk's write takes as long as the sender's timeout, and the swap ten times as long.
    let wait = Duration::from_millis(100);
    *cluster.net.snapshot_timeout.lock() = Some(wait);
    cluster.disks[&id].set_hook(Some(Arc::new(move |op, path| {
        let comes_in = path.to_string_lossy().contains(".incoming");
        let is_ready = path.extension().is_some_and(|extension| extension == "ready");
        match op {
            FsOp::Write if comes_in => std::thread::sleep(wait),
            FsOp::Name if is_ready => std::thread::sleep(10 * wait),
            _ => {}
        }
    })));
    cluster.restart(id, 2).await;
    let follower = cluster.nodes[&id].host.group(SHARD).expect("the replica exists");
    let target = group.status().applied.expect("applied").index;
    let until = Instant::now() + SOON;
    while follower.status().applied.is_none_or(|applied| applied.index < target) {
        assert!(Instant::now() < until, "no snapshot arrived: {:?}", follower.status());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(cluster.net.snapshots.load(Ordering::SeqCst), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn brief_disconnect_during_catch_up_needs_no_snapshot() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k", "v").await;
    let (slow, follower) = cluster.follower().await;
    cluster.net.slow.lock().insert(slow);
    let body = "x".repeat(200 << 10);
    for _ in 0..120 {
        cluster.put("body", &body).await;
    }
    // The log is far over its budget, which is checked once a second.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let (_, group) = cluster.leader().expect("a leader");
    let target = group.status().applied.expect("applied").index;
    assert!(follower.status().last_index < Some(target), "the follower caught up too early");
    // The follower receives one message per second; make a few fail.
    cluster.net.cut.lock().insert(slow);
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.net.cut.lock().clear();
    cluster.net.slow.lock().clear();
    let until = Instant::now() + SOON;
    while follower.status().applied.is_none_or(|applied| applied.index < target) {
        assert!(Instant::now() < until, "the follower does not catch up: {:?}", follower.status());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(cluster.net.snapshots.load(Ordering::SeqCst), 0);
}
