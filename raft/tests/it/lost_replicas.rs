//! Tests replicas of a rolled-back data directory. Catches one that keeps running or is recreated
//! under its id, and an overlooked child of a split in progress.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_raft::host::ReplicaCondition;
use coracle_raft::types::NodeId;
use coracle_storage::ReplicaId;
use coracle_storage_env::Failpoint;

use crate::cluster::{Env, SHARD};
use crate::learners::until;
use crate::ring_harness::{CHILD, Ring, child_of};
use crate::split::stop_at;

/// Returns a follower's node and replica id.
async fn follower(ring: &Ring) -> (NodeId, ReplicaId) {
    let led = ring.leading(SHARD).await.status().leader;
    let mut groups = ring.groups();
    let (node, group) = groups.find(|(node, _)| led != Some(*node)).expect("three nodes");
    (node, group.replica())
}

#[tokio::test(start_paused = true)]
async fn lost_replica_stops_and_its_id_is_not_reused() {
    let ring = Ring::new().await;
    ring.fill(0..10).await;
    let (node, replica) = follower(&ring).await;
    let host = &ring.cluster.nodes[&node].host;
    let initial = host.group(SHARD).and_then(|group| group.descriptor()).expect("described");
    host.quarantine(&[replica, ReplicaId(999)], "rolled back").await;
    assert!(host.group(SHARD).is_none());
    assert_eq!(host.condition(replica), ReplicaCondition::Damaged);
    assert_eq!(host.condition(ReplicaId(999)), ReplicaCondition::Absent, "an unknown replica");
    host.create(replica, initial).await.err().expect("the replica has lost its vote and log");
    ring.fill(10..20).await;
    ring.check(0..20).await;
}

#[tokio::test(start_paused = true)]
async fn child_of_a_split_in_progress_is_listed() {
    let ring = Ring::new().await;
    ring.fill(0..10).await;
    let (node, parent) = follower(&ring).await;
    let host = &ring.cluster.nodes[&node].host;
    assert_eq!(host.stores().await, [parent]);
    let (failpoint, reached) = stop_at(Failpoint::SplitMade);
    ring.cluster.nodes[&node].set_failpoint(failpoint);
    ring.split().await;
    until("the child is being created", || reached.load(Ordering::SeqCst)).await;
    assert!(host.stores().await.contains(&ReplicaId(child_of(parent.0))));
    // The parent stops even while it is blocked.
    let _ = tokio::time::timeout(Duration::from_secs(1), host.quarantine(&[parent], "rolled back"))
        .await;
    assert!(host.group(SHARD).is_none());
}

/// The caller that stops the parent does not know of the child, which may have existed before the
/// rollback and acknowledged more.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn child_never_runs_if_its_parent_is_lost_mid_split() {
    for (step, left) in [
        (Failpoint::SplitMade, ReplicaCondition::Absent),
        (Failpoint::SplitCreated, ReplicaCondition::Damaged),
        (Failpoint::SplitApplied, ReplicaCondition::Damaged),
    ] {
        let ring = Ring::on(Env::Real).await;
        ring.fill(0..10).await;
        let (node, parent) = follower(&ring).await;
        let (host, child) = (&ring.cluster.nodes[&node].host, ReplicaId(child_of(parent.0)));
        let (reached, seen) = (Arc::new(AtomicBool::new(false)), Arc::downgrade(host));
        let signal = reached.clone();
        ring.cluster.nodes[&node].set_failpoint(Arc::new(move |at| {
            let is_lost = || {
                seen.upgrade().is_none_or(|it| it.condition(parent) != ReplicaCondition::Running)
            };
            while at == step && !is_lost() {
                signal.store(true, Ordering::SeqCst);
                std::thread::sleep(Duration::from_millis(1));
            }
            true
        }));
        ring.split().await;
        until("the child is being created", || reached.load(Ordering::SeqCst)).await;
        host.quarantine(&[parent], "rolled back").await;
        until("the child has the expected condition", || host.condition(child) == left).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert!(host.group(CHILD).is_none(), "the child runs after {step:?}");
        ring.fill(10..20).await;
        ring.check(0..20).await;
    }
}
