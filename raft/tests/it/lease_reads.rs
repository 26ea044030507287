//! Tests each rule of reads under a lease, and shows that its mutant fails the test.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_raft::group::Group;
use coracle_raft::types::NodeId;
use coracle_storage_env::{Failpoint, Mutant};
use futures_util::FutureExt;
use tokio::time::{Instant, sleep};

use crate::cluster::TestCluster;
use crate::transaction_world::{assert_mutants_fail, enable_mutant};

/// Time for a few messages, well within a lease.
const MOMENT: Duration = Duration::from_millis(150);

/// Returns the index of a linearizable read that needs no other task.
fn read_in_place(group: &Group) -> Option<u64> {
    let read = group.read_cached_first(Instant::now() + MOMENT, |view| view.position.index);
    read.now_or_never()?.ok()
}

/// Starts a cluster whose leader reads in place.
async fn start() -> (TestCluster, NodeId, Arc<Group>) {
    enable_mutant();
    let mut cluster = TestCluster::new().await;
    let written = cluster.put("k0", "old").await;
    sleep(MOMENT).await;
    let (id, leader) = cluster.leader().expect("a leader");
    assert!(read_in_place(&leader) >= Some(written.index));
    (cluster, id, leader)
}

#[tokio::test(start_paused = true)]
async fn follower_serves_only_local_reads_in_place() {
    let (cluster, ..) = start().await;
    let (_, follower) = cluster.follower().await;
    assert_eq!(read_in_place(&follower), None);
    let local = follower.read_local_cached_first(Instant::now() + MOMENT, |_| ());
    assert_eq!(local.now_or_never(), Some(Ok(())));
}

#[tokio::test(start_paused = true)]
async fn isolated_leader_loses_its_lease() {
    let (cluster, id, leader) = start().await;
    cluster.net.cut.lock().insert(id);
    sleep(leader.timing().lease() * 3 / 4).await;
    assert!(leader.leads());
    assert_eq!(read_in_place(&leader), None);
}

#[tokio::test(start_paused = true)]
async fn new_leader_awaits_its_first_entry() {
    let (cluster, _, leader) = start().await;
    let (id, next) = cluster.follower().await;
    cluster.net.without_appends.lock().insert(id);
    let _ = leader.transfer_leadership(Some(id), Instant::now() + MOMENT).await;
    sleep(MOMENT).await;
    assert!(next.leads());
    assert_eq!(read_in_place(&next), None);
    cluster.net.without_appends.lock().clear();
    sleep(2 * MOMENT).await;
    assert!(read_in_place(&next).is_some());
}

#[tokio::test(start_paused = true)]
async fn leader_awaits_what_a_follower_has_applied() {
    let (mut cluster, id, leader) = start().await;
    let (_, follower) = cluster.follower().await;
    cluster.nodes[&id].set_failpoint(Arc::new(|point| point != Failpoint::Apply));
    let write = leader.write(cluster.request("k0", "new"), Instant::now() + MOMENT);
    let _ = tokio::time::timeout(MOMENT, write).await;
    let applied = |group: &Group| group.status().applied.map(|at| at.index);
    assert!(applied(&follower) > applied(&leader));
    assert_eq!(read_in_place(&leader), None);
}

#[tokio::test(start_paused = true)]
async fn transfer_ends_the_lease() {
    let (cluster, _, leader) = start().await;
    cluster.net.lose_transfers.store(true, Ordering::SeqCst);
    let transfer = leader.transfer_leadership(None, Instant::now() + MOMENT / 3).await;
    assert!(transfer.is_err() && leader.leads(), "the leader hears of no successor");
    assert_eq!(read_in_place(&leader), None);
}

#[tokio::test(start_paused = true)]
async fn leader_chooses_no_version_during_a_transfer() {
    let (cluster, _, leader) = start().await;
    let fixed = leader.fix_version(None).await.expect("the replica leads");
    cluster.net.lose_transfers.store(true, Ordering::SeqCst);
    let _ = leader.transfer_leadership(None, Instant::now() + MOMENT / 3).await;
    // The committed ceiling covers this version, so only the check of leadership can refuse it.
    let chosen = leader.fix_version_from(fixed.version).await;
    assert!(leader.leads() && chosen.is_err(), "{chosen:?}");
}

#[test]
fn each_mutant_fails_its_test() {
    let cases = [
        (Mutant::LeaseTooLong, "isolated_leader_loses_its_lease"),
        (Mutant::LeaseSkipsFirstEntry, "new_leader_awaits_its_first_entry"),
        (Mutant::LeaseIgnoresCommits, "leader_awaits_what_a_follower_has_applied"),
        (Mutant::LeaseOutlivesTransfer, "transfer_ends_the_lease"),
        (Mutant::ChoosesWithoutLease, "leader_chooses_no_version_during_a_transfer"),
    ];
    assert_mutants_fail(&cases);
}
