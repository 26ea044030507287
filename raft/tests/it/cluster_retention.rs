//! Tests that retention settings and pins survive failover, a full restart and a snapshot.
//! `apply_retention` tests their meaning.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::time::Duration;

use bytes::Bytes;
use coracle_raft::apply::history::{PinOutcome, REVISION_DELETED};
use coracle_raft::clock::HybridTime;
use coracle_raft::command::{Change, DeleteRange, NO_FENCE, Pin, Settings};
use coracle_raft::error::GroupError;
use coracle_raft::group::Group;
use coracle_raft::types::NodeId;
use coracle_storage_env::testing;
use tokio::time::Instant;

use crate::cluster::{SHARD, TestCluster};

const KEYSPACE: u32 = 1;

impl TestCluster {
    /// Proposes the settings at the current leader until it succeeds.
    async fn adopt(&self, history_ms: u64, revision: u64) {
        let settings = Settings {
            keyspace: KEYSPACE,
            history_ms,
            revision,
            change_log_off: false,
            indexes: None,
        };
        let until = Instant::now() + Duration::from_secs(20);
        loop {
            assert!(Instant::now() < until, "the settings were not adopted");
            if let Some((_, group)) = self.leader()
                && group.update_settings(vec![settings.clone()]).await.is_ok()
            {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    async fn pin(&self, version: u64, until_ms: u64) -> PinOutcome {
        let until = Instant::now() + Duration::from_secs(20);
        loop {
            assert!(Instant::now() < until, "the version was not pinned");
            if let Some((_, group)) = self.leader() {
                let pin = Pin { keyspace: KEYSPACE, version, until_ms };
                if let Ok(pinned) = group.pin(pin).await {
                    return pinned;
                }
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits until every replica has this revision and GC threshold.
    async fn all_have(&self, revision: u64, threshold: u64) {
        let until = Instant::now() + Duration::from_secs(20);
        let has = |group: &Group| {
            group.settings_revision(KEYSPACE) == revision && group.threshold(KEYSPACE) == threshold
        };
        for (id, node) in &self.nodes {
            let group = node.host.group(SHARD).expect("the replica exists");
            while !has(&group) {
                assert!(Instant::now() < until, "node {id} lacks the settings or the pin");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn settings_and_pins_survive_failover_restart_and_snapshot() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k", "v").await;
    cluster.adopt(3_600_000, 1).await;
    cluster.adopt(6_000, 2).await;
    let now_ms = testing::now_ms();
    let version = HybridTime::at_ms(now_ms).0;
    let until_ms = now_ms + 500_000;
    assert_eq!(cluster.pin(version, until_ms).await, PinOutcome::Held { until_ms });
    // The pin keeps the version beyond the six-second retention.
    let until = Instant::now() + Duration::from_secs(30);
    while testing::now_ms() < now_ms + 6_500 {
        assert!(Instant::now() < until, "the clock does not advance");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.put("k", "w").await;
    cluster.all_have(2, version).await;

    let (leader, _) = cluster.leader().expect("a leader");
    cluster.stop(leader).await;
    cluster.await_new_leader(leader).await;
    cluster.put("k", "x").await;
    cluster.restart(leader, 2).await;
    cluster.all_have(2, version).await;

    // A follower that is down while the log is purged gets both by snapshot.
    let (leader, _) = cluster.leader().expect("a leader");
    let away = *cluster.nodes.keys().find(|id| **id != leader).expect("a follower");
    cluster.stop(away).await;
    let body = "x".repeat(200 << 10);
    let until = Instant::now() + Duration::from_secs(60);
    let applied = |cluster: &TestCluster| {
        let (_, group) = cluster.leader()?;
        group.status().applied.map(|at| at.index)
    };
    let before = applied(&cluster).expect("entries were applied");
    while cluster
        .leader()
        .is_none_or(|(_, group)| group.status().purged.is_none_or(|purged| purged.index <= before))
    {
        assert!(Instant::now() < until, "the log was not purged");
        cluster.put("body", &body).await;
        // The purge follows a timer. Unpaced writes would grow the snapshot to hundreds of MiB.
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.restart(away, 3).await;
    cluster.all_have(2, version).await;

    for id in (1..=3).map(NodeId) {
        cluster.stop(id).await;
    }
    for id in (1..=3).map(NodeId) {
        cluster.restart(id, 100).await;
    }
    cluster.put("k", "y").await;
    cluster.all_have(2, version).await;
}

#[tokio::test(start_paused = true)]
async fn a_write_for_a_deleted_keyspace_is_not_proposed() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k", "v").await;
    let (leader, write) = (cluster.leading().await, cluster.request("k", "late"));
    let deleted = Settings {
        keyspace: write.keyspace,
        history_ms: 0,
        revision: REVISION_DELETED,
        change_log_off: false,
        indexes: None,
    };
    leader.update_settings(vec![deleted]).await.expect("the replica leads");
    let written = leader.write(write, Instant::now() + Duration::from_secs(20)).await;
    assert_eq!(written.expect_err("the keyspace is deleted"), GroupError::TooStale);
}

#[tokio::test(start_paused = true)]
async fn only_a_stepwise_delete_range_is_proposed_for_a_deleted_keyspace() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k", "v").await;
    let leader = cluster.leading().await;
    let deleted = Settings {
        keyspace: KEYSPACE,
        history_ms: 0,
        revision: REVISION_DELETED,
        change_log_off: false,
        indexes: None,
    };
    leader.update_settings(vec![deleted]).await.expect("the replica leads");
    for (atomic, refusal) in [(true, Some(GroupError::TooStale)), (false, None)] {
        let range =
            DeleteRange { end: Bytes::new(), limit: 1, fence: NO_FENCE, atomic, hashing: None };
        let mut write = cluster.request("k", "");
        write.operations[0].change = Change::DeleteRange(range);
        let written = leader.write(write, Instant::now() + Duration::from_secs(20)).await;
        assert_eq!(written.err(), refusal, "atomic: {atomic}");
    }
}
