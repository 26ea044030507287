//! Tests snapshots under failures and over time. The conformance suite tests what they read.

use std::time::Duration;

use coracle_client::ErrorKind;
use coracle_client::testing::FakeCluster;

use crate::harness::{N1, N2, N3, start};

#[tokio::test(start_paused = true)]
async fn any_node_fixes_a_snapshot() {
    let cluster = FakeCluster::start();
    let kv = cluster.client().await;
    let version = kv.put("a", "1").await.expect("a put").version;
    cluster.fail_over(N1);
    cluster.fail_over(N2);
    assert!(kv.snapshot().await.expect("node 3 is left").version() >= version);
    cluster.stop(N3);
    assert_eq!(kv.snapshot().await.expect_err("no node is left").kind(), ErrorKind::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_needs_a_quorum_on_every_shard() {
    let cluster = start(3, 4);
    let (kv, shard) = (cluster.client().await, cluster.shards()[2]);
    cluster.silence(shard);
    let error = kv.snapshot().await.expect_err("one shard is silent");
    assert_eq!((error.reason(), error.shard()), (Some("NO_QUORUM"), Some(shard)));
    assert!(error.is_retryable());
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_lasts_for_the_history_and_nothing_expires_in_it() {
    let cluster = start(3, 4);
    let kv = cluster.client().await;
    kv.put("a", "1").ttl(Duration::from_secs(5)).await.expect("a put");
    let snapshot = kv.snapshot().await.expect("a snapshot");
    cluster.advance(Duration::from_secs(59));
    assert!(snapshot.get("a").await.expect("a get").is_some());
    cluster.advance(Duration::from_secs(2));
    let error = snapshot.get("a").await.expect_err("beyond the history");
    assert_eq!(error.kind(), ErrorKind::VersionGone);
    assert!(error.oldest_version() > Some(snapshot.version()));
}
