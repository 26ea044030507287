//! Tests which leaders resign when the transport reports slow links.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_raft::types::NodeId;

use crate::cluster::TestCluster;
use crate::learners::until;

fn has_resigned(cluster: &TestCluster, node: NodeId) -> bool {
    cluster.nodes[&node].host.has_resigned()
}

#[tokio::test(start_paused = true)]
async fn leader_on_the_only_slow_uplink_resigns() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    let (slow, _) = cluster.leader().expect("a leader");
    cluster.net.slow_uplinks.lock().insert(slow);
    until("another node leads", || cluster.leader().is_some_and(|(node, _)| node != slow)).await;
    cluster.put("k0", "v1").await;
}

#[tokio::test(start_paused = true)]
async fn overloaded_leader_resigns_only_if_its_uplink_stays_slow() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    let starve = async |seconds: u64| {
        let end = tokio::time::Instant::now() + Duration::from_secs(seconds);
        while tokio::time::Instant::now() < end {
            tokio::time::sleep(Duration::from_millis(1)).await;
            tokio::time::advance(Duration::from_millis(160)).await;
        }
    };
    starve(5).await;
    let (slow, _) = cluster.leader().expect("a leader");
    cluster.net.slow_uplinks.lock().insert(slow);
    starve(10).await;
    assert!(!has_resigned(&cluster, slow));
    starve(20).await;
    assert!(has_resigned(&cluster, slow));
}

/// The next leader would have to send the same entries again, and no faster.
#[tokio::test(start_paused = true)]
async fn leader_waits_for_its_entry_when_all_uplinks_are_slow() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    cluster.net.slow_uplinks.lock().extend((1..=3).map(NodeId));
    cluster.net.without_appends.lock().extend((1..=3).map(NodeId));
    let (leader, request) = (cluster.leading().await, cluster.request("k0", "v1"));
    let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
    tokio::spawn(async move { leader.write(request, deadline).await });
    // The second test comes after more than ten leases without a commit.
    until("two links are tested", || cluster.net.link_tests.load(Ordering::SeqCst) >= 2).await;
    assert!(!(1..=3).any(|node| has_resigned(&cluster, NodeId(node))));
    cluster.net.without_appends.lock().clear();
    cluster.put("k0", "v2").await;
}
