//! Tests that a leader assigns timestamps only when it knows the clocks of a majority.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::time::Duration;

use coracle_raft::error::GroupError;
use coracle_raft::types::NodeId;
use tokio::time::Instant;

use crate::cluster::TestCluster;

#[tokio::test(start_paused = true)]
async fn restarted_leader_waits_for_a_majority_of_clocks() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k", "before").await;
    for id in (1..=3).map(NodeId) {
        cluster.stop(id).await;
    }
    cluster.net.unknown_clocks.lock().extend((1..=3).map(NodeId));
    for id in (1..=3).map(NodeId) {
        cluster.restart(id, 100).await;
    }
    cluster.await_new_leader(NodeId(0)).await;
    let (led, group) = cluster.leader().expect("a leader");
    let until = Instant::now() + Duration::from_secs(20);
    // Until then the leader refuses writes anyway.
    while group.status().applied.map(|at| at.term) != Some(group.status().term) {
        assert!(Instant::now() < until, "the leader's first entry is not applied");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let before = group.clock();
    let request = cluster.request("k", "too early");
    let refused = group.write(request, until).await.expect_err("no peer clock is known");
    assert_eq!(refused, GroupError::NotLeader { leader: None });
    group.fix_version(None).await.expect_err("no version can be fixed");
    assert_eq!(group.clock(), before);
    // One peer's clock is enough.
    cluster.net.unknown_clocks.lock().retain(|id| id.0 == 1 + led.0 % 3);
    cluster.put("k", "after").await;
    assert_eq!(cluster.get("k").await.as_deref(), Some(&b"after"[..]));
}

#[tokio::test(start_paused = true)]
async fn leader_without_peer_clocks_refuses_writes() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k", "before").await;
    let (_, group) = cluster.leader().expect("a leader");
    cluster.net.unknown_clocks.lock().extend((1..=3).map(NodeId));
    let request = cluster.request("k", "alone");
    let until = Instant::now() + Duration::from_secs(20);
    let refused = group.write(request, until).await.expect_err("no peer clock is known");
    assert_eq!(refused, GroupError::NotLeader { leader: None });
    cluster.net.unknown_clocks.lock().clear();
    cluster.put("k", "after").await;
}
