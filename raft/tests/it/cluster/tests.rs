//! Tests one group on three hosts with an in-memory transport: writes, reads, failover, restart and
//! snapshots. Covers the integration of openraft, the log and apply; the server tests the real
//! network.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_raft::apply::Outcome;
use coracle_raft::error::GroupError;
use coracle_raft::lease::Timing;
use coracle_raft::types::NodeId;
use coracle_storage_env::fs::faulty::FsOp;
use coracle_storage_env::testing::block_for;
use tokio::time::Instant;

use super::{Env, SHARD, TestCluster};

async fn check(cluster: &TestCluster, count: u64) {
    for n in 0..count {
        let value = cluster.get(&format!("k{n}")).await;
        assert_eq!(value.as_deref(), Some(format!("v{n}").as_bytes()), "k{n}");
    }
}

#[tokio::test(start_paused = true)]
async fn acknowledged_writes_survive_the_loss_of_leaders_and_a_restart_of_all() {
    let mut cluster = TestCluster::new().await;
    let mut version = 0;
    for n in 0..40 {
        if n == 10 || n == 25 {
            let (id, _) = cluster.leader().expect("a leader");
            cluster.stop(id).await;
            for other in cluster.nodes.values() {
                other.host.peer_lost(id);
            }
            cluster.put(&format!("k{n}"), &format!("v{n}")).await;
            cluster.restart(id, n).await;
        }
        let reply = cluster.put(&format!("k{n}"), &format!("v{n}")).await;
        let Outcome::Applied { version: this, .. } = reply.outcome else { unreachable!() };
        assert!(this > version, "versions rise with the log");
        version = this;
    }
    check(&cluster, 40).await;
    let (id, leader) = cluster.leader().expect("a leader");
    let (full, brief) = (leader.status(), leader.brief_status());
    assert_eq!((full.members.len(), brief.members.len(), brief.leader), (3, 0, Some(id)));
    for id in (1..=3).map(NodeId) {
        cluster.stop(id).await;
    }
    for id in (1..=3).map(NodeId) {
        cluster.restart(id, 100).await;
    }
    check(&cluster, 40).await;
}

#[tokio::test(start_paused = true)]
async fn a_late_close_of_the_leaders_connection_does_not_delay_the_election() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    let (id, _) = cluster.leader().expect("a leader");
    cluster.stop(id).await;
    let (stopped, lease) = (Instant::now(), Timing::default().lease());
    tokio::time::sleep(lease * 3 / 4).await;
    cluster.nodes.values().for_each(|other| other.host.peer_lost(id));
    cluster.put("k1", "v1").await;
    assert!(stopped.elapsed() < lease * 5 / 4, "{:?}", stopped.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_cut_off_serves_no_read_after_another_was_elected() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "old").await;
    let (id, old) = cluster.leader().expect("a leader");
    cluster.net.cut.lock().insert(id);
    cluster.await_new_leader(id).await;
    let deadline = Instant::now() + Duration::from_millis(700);
    let stale = old.read(deadline, |state| state.position).await;
    assert!(stale.is_err(), "a deposed leader read at {stale:?}");
    cluster.net.cut.lock().clear();
    cluster.put("k0", "new").await;
    assert_eq!(cluster.get("k0").await.as_deref(), Some(&b"new"[..]));
}

/// Writers should retry at the next leader instead of waiting.
/// Such waits add up over the shards that the isolated node leads.
#[tokio::test(start_paused = true)]
async fn isolated_leader_fails_its_in_flight_writes() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "old").await;
    let (id, old) = cluster.leader().expect("a leader");
    assert!(!old.leads_without_quorum());
    cluster.net.cut.lock().insert(id);
    let (request, timeout) = (cluster.request("k0", "new"), Duration::from_secs(20));
    let began = Instant::now();
    let written = old.write(request.clone(), began + timeout).await;
    assert!(written.is_err() && began.elapsed() < timeout, "{written:?}");
    assert!(old.leads_without_quorum());
    let again = old.write(request, Instant::now() + timeout).await;
    assert_eq!(again.err(), Some(GroupError::NotLeader { leader: None }), "writes do not queue");
    cluster.net.cut.lock().clear();
    cluster.put("k0", "newer").await;
    assert_eq!(cluster.get("k0").await.as_deref(), Some(&b"newer"[..]));
}

#[tokio::test(start_paused = true)]
async fn leader_with_a_stalled_disk_steps_down() {
    let mut cluster = TestCluster::on(Env::VirtualBlocking).await;
    cluster.put("k0", "old").await;
    let (id, old) = cluster.leader().expect("a leader");
    let stalled = Arc::new(AtomicBool::new(true));
    let stall = stalled.clone();
    // Unlike RocksDB, the map engine is locked during a flush, whose stall would stop the runtime.
    cluster.disks[&id].set_hook(Some(Arc::new(move |op, path| {
        while op != FsOp::Read && path.starts_with("/log") && stall.load(Ordering::SeqCst) {
            block_for(Duration::from_millis(5));
        }
    })));
    let until = Instant::now() + Duration::from_secs(20);
    while cluster.nodes[&id].host.healthy() {
        assert!(Instant::now() < until, "a stalled disk went unnoticed");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(old.index_under_lease(), None);
    let deadline = Instant::now() + Duration::from_millis(500);
    old.read(deadline, |state| state.position).await.expect_err("a read on a stalled leader");
    cluster.await_new_leader(id).await;
    let far = Instant::now() + Duration::from_secs(2);
    old.read(far, |state| state.position).await.expect_err("a read on a deposed leader");
    stalled.store(false, Ordering::SeqCst);
    cluster.put("k0", "new").await;
    assert_eq!(cluster.get("k0").await.as_deref(), Some(&b"new"[..]));
    let until = Instant::now() + Duration::from_secs(20);
    while !cluster.nodes[&id].host.healthy() || old.status().applied != old.status().committed {
        assert!(Instant::now() < until, "the node does not recover: {:?}", old.status());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Such a leader refuses every write, so its shard would be unwritable until the clock is
/// corrected.
#[tokio::test(start_paused = true)]
async fn leader_with_a_wrong_clock_transfers_leadership() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "old").await;
    let (id, _) = cluster.leader().expect("a leader");
    let follower = *cluster.nodes.keys().find(|node| **node != id).expect("a follower");
    cluster.net.skewed.lock().extend([id, follower]);
    cluster.await_new_leader(id).await;
    let (now, _) = cluster.leader().expect("a leader");
    assert!(now != follower, "that node's clock is wrong too");
    cluster.put("k0", "new").await;
    // With no correct clock left, the leader stays and serves reads.
    cluster.net.skewed.lock().insert(now);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(cluster.leader().map(|(leader, _)| leader), Some(now));
    assert_eq!(cluster.get("k0").await.as_deref(), Some(&b"new"[..]));
}

#[tokio::test(start_paused = true)]
async fn a_follower_behind_the_purged_log_takes_a_snapshot() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    let (leader, _) = cluster.leader().expect("a leader");
    let id = *cluster.nodes.keys().find(|id| **id != leader).expect("a follower");
    cluster.stop(id).await;
    let body = "x".repeat(200 << 10);
    for n in 1..120 {
        cluster.put(&format!("k{n}"), &format!("v{n}")).await;
        cluster.put("body", &body).await;
    }
    let (_, group) = cluster.leader().expect("a leader");
    let until = Instant::now() + Duration::from_secs(30);
    while group.status().purged.is_none_or(|purged| purged.index < 20) {
        assert!(Instant::now() < until, "the log was not purged: {:?}", group.status());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.restart(id, 2).await;
    let follower = cluster.nodes[&id].host.group(SHARD).expect("the replica exists");
    let target = group.status().applied.expect("applied").index;
    let until = Instant::now() + Duration::from_secs(30);
    while follower.status().applied.is_none_or(|applied| applied.index < target) {
        assert!(Instant::now() < until, "no snapshot arrived: {:?}", follower.status());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let far = Instant::now() + Duration::from_secs(5);
    let found = follower.read_local(target, far, |state| {
        state.reader.get_at(1, b"k119", u64::MAX).expect("readable").map(|found| found.value)
    });
    assert_eq!(found.await.expect("served").as_deref(), Some(&b"v119"[..]));
}
