//! Tests that a leader assigns timestamps only when it knows the clocks of a majority.

#![allow(clippy::disallowed_methods, reason = "these hosts use the real env")]

use std::time::Duration;

use coracle_raft::error::GroupError;
use coracle_raft::types::NodeId;
use tokio::time::Instant;

use crate::cluster::Cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn behind_a_restart_of_all_the_first_leader_stamps_nothing_before_it_knows_a_majoritys_clocks()
 {
    let mut cluster = Cluster::new().await;
    cluster.put("k", "before").await;
    for id in (1..=3).map(NodeId) {
        cluster.stop(id).await;
    }
    cluster.wires.unheard.lock().extend((1..=3).map(NodeId));
    for id in (1..=3).map(NodeId) {
        cluster.restart(id, 100).await;
    }
    cluster.another_leads(NodeId(0)).await;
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
    cluster.wires.unheard.lock().retain(|id| id.0 == 1 + led.0 % 3);
    cluster.put("k", "after").await;
    assert_eq!(cluster.get("k").await.as_deref(), Some(&b"after"[..]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_hears_no_other_clock_any_more_stamps_nothing() {
    let mut cluster = Cluster::new().await;
    cluster.put("k", "before").await;
    let (_, group) = cluster.leader().expect("a leader");
    cluster.wires.unheard.lock().extend((1..=3).map(NodeId));
    let request = cluster.request("k", "alone");
    let until = Instant::now() + Duration::from_secs(20);
    let refused = group.write(request, until).await.expect_err("no peer clock is known");
    assert_eq!(refused, GroupError::NotLeader { leader: None });
    cluster.wires.unheard.lock().clear();
    cluster.put("k", "after").await;
}
