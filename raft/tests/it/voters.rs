//! Tests replacing voters. Catches an acknowledged write lost with the removed voter, a change that
//! stalls the group, and a joint configuration that never ends.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::time::Duration;

use coracle_raft::error::ChangeError;
use coracle_raft::lease::Timing;
use coracle_raft::raft_status::RaftRole;
use coracle_raft::types::{NodeId, Role};
use coracle_storage::ReplicaId;
use tokio::time::Instant;

use crate::cluster::{SHARD, TestCluster};
use crate::learners::{FOURTH, LEARNER, soon, until};

/// Returns the id of a node's replica.
fn on(node: NodeId) -> ReplicaId {
    ReplicaId(10 + node.0)
}

fn is_refused(result: &Result<u64, ChangeError>) -> bool {
    matches!(result, Err(ChangeError::Refused(_)))
}

impl TestCluster {
    /// Adds a read replica on the fourth node and waits for it to catch up.
    async fn with_learner(&mut self) {
        let _ = self.make_learner().await;
        self.add_learner().await;
        self.caught_up().await;
    }

    async fn epoch(&self) -> u64 {
        self.leading().await.descriptor().expect("described").epoch
    }

    /// Returns a voter that does not lead.
    async fn other_voter(&self) -> NodeId {
        self.follower().await.0
    }
}

#[tokio::test(start_paused = true)]
async fn replacing_a_voter_loses_no_write() {
    let mut cluster = TestCluster::new().await;
    for n in 0..20 {
        cluster.put(&format!("k{n}"), &format!("v{n}")).await;
    }
    cluster.with_learner().await;
    let (leader, epoch) = (cluster.leading().await, cluster.epoch().await);
    let (led, _) = cluster.leader().expect("a leader");
    let old = (1..=3).map(NodeId).find(|node| *node != led).expect("three nodes");
    let new_epoch = leader
        .change_voters(Some(LEARNER), Some(on(old)), epoch, soon())
        .await
        .expect("all nodes are healthy");
    assert!(new_epoch > epoch, "a membership change raises the epoch");
    let config = leader.members(soon()).await.expect("the replica leads");
    assert!(!config.joint);
    assert_eq!(config.members.get(&LEARNER.0), Some(&(FOURTH, Role::Voter)));
    assert!(!config.members.contains_key(&on(old).0), "the old voter does not become a learner");
    assert_eq!(config.members.len(), 3);
    let again = leader.change_voters(Some(LEARNER), Some(on(old)), epoch, soon()).await;
    assert_eq!(again, Ok(new_epoch), "done already");

    // The old voter no longer counts: with one more node down, the quorum needs the new voter.
    cluster.put("k20", "v20").await;
    let third = (1..=3).map(NodeId).find(|node| *node != led && *node != old).expect("a third");
    cluster.stop(third).await;
    cluster.put("k21", "v21").await;
    cluster.stop(led).await;
    cluster.restart(third, 2).await;
    cluster.put("k22", "v22").await;
    for n in 0..23 {
        let value = cluster.get(&format!("k{n}")).await;
        assert_eq!(value.as_deref(), Some(format!("v{n}").as_bytes()), "k{n}");
    }
    // The old voter does not know of its removal. It may campaign, but is never elected.
    let removed = cluster.nodes[&old].host.group(SHARD).expect("not yet destroyed");
    assert_ne!(removed.status().state, RaftRole::Leader);
    drop(removed);
    cluster.nodes[&old].host.destroy(SHARD, on(old)).await.expect("no longer a member");
    cluster.put("k23", "v23").await;
}

#[tokio::test(start_paused = true)]
async fn a_group_gains_a_voter() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    cluster.with_learner().await;
    let epoch = cluster.epoch().await;
    let new_epoch = cluster.leading().await.change_voters(Some(LEARNER), None, epoch, soon()).await;
    assert!(new_epoch.expect("all nodes are healthy") > epoch);
    let config = cluster.leading().await.members(soon()).await.expect("the replica leads");
    assert!(config.members.values().all(|(_, role)| *role == Role::Voter));
    assert_eq!(config.members.len(), 4);
    cluster.put("k1", "v1").await;

    // Remove a voter again: two of three are a quorum, two of four were not.
    let (old, epoch) = (cluster.other_voter().await, cluster.epoch().await);
    let new_epoch = cluster.leading().await.change_voters(None, Some(on(old)), epoch, soon()).await;
    assert!(new_epoch.expect("all nodes are healthy") > epoch);
    let config = cluster.leading().await.members(soon()).await.expect("the replica leads");
    assert!(config.members.len() == 3 && !config.members.contains_key(&on(old).0));
    cluster.stop(old).await;
    let third = cluster.other_voter().await;
    cluster.stop(third).await;
    cluster.put("k2", "v2").await;
}

#[tokio::test(start_paused = true)]
async fn learner_with_a_wrong_clock_is_not_promoted() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    cluster.with_learner().await;
    let (leader, epoch) = (cluster.leading().await, cluster.epoch().await);
    cluster.net.skewed.lock().insert(FOURTH);
    let refused = leader.change_voters(Some(LEARNER), None, epoch, soon()).await;
    assert!(is_refused(&refused), "{refused:?}");
    cluster.net.skewed.lock().clear();
    leader.change_voters(Some(LEARNER), None, epoch, soon()).await.expect("the clock is correct");
}

#[tokio::test(start_paused = true)]
async fn unsafe_voter_change_is_refused() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    cluster.with_learner().await;
    let (leader, epoch) = (cluster.leading().await, cluster.epoch().await);
    let (led, other) = (cluster.leader().expect("a leader").0, cluster.other_voter().await);
    let before = leader.members(soon()).await.expect("the replica leads");

    let passed = leader.change_voters(Some(LEARNER), Some(on(other)), epoch - 1, soon()).await;
    assert_eq!(passed, Err(ChangeError::StaleEpoch { epoch }));
    for (replica, instead_of, why) in [
        (LEARNER, Some(on(led)), "the leader itself"),
        (LEARNER, Some(ReplicaId(99)), "nobody"),
        (ReplicaId(99), Some(on(other)), "not a member"),
        (on(other), Some(on(led)), "a voter already"),
    ] {
        let refused = leader.change_voters(Some(replica), instead_of, epoch, soon()).await;
        assert!(is_refused(&refused), "{why}: {refused:?}");
    }

    // Make the learner lag by more than a few entries.
    cluster.stop(FOURTH).await;
    for n in 0..1_100 {
        cluster.put("k0", &format!("v{n}")).await;
    }
    let refused = leader.change_voters(Some(LEARNER), Some(on(other)), epoch, soon()).await;
    assert!(is_refused(&refused), "the learner lags too far: {refused:?}");
    cluster.restart(FOURTH, 2).await;
    cluster.caught_up().await;

    // Two voters of the new configuration are unreachable, so the change would stall the group.
    let third = (1..=3).map(NodeId).find(|node| *node != led && *node != other).expect("a third");
    cluster.stop(FOURTH).await;
    cluster.stop(third).await;
    until("both nodes are unreachable", || {
        let status = leader.status();
        let silent = |id: u64| {
            status.members.get(&id).and_then(|member| member.last_contact)
                > Some(Duration::from_secs(1))
        };
        silent(LEARNER.0) && silent(on(third).0)
    })
    .await;
    let refused = leader.change_voters(Some(LEARNER), Some(on(other)), epoch, soon()).await;
    assert!(is_refused(&refused), "the new voters have no quorum: {refused:?}");
    assert_eq!(leader.members(soon()).await.expect("the replica leads"), before);
    cluster.put("k1", "v1").await;
}

#[tokio::test(start_paused = true)]
async fn leader_finishes_an_abandoned_joint_configuration() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    cluster.with_learner().await;
    let (leader, epoch) = (cluster.leading().await, cluster.epoch().await);
    let old = cluster.other_voter().await;
    // Block replication until the caller times out, so that the second step is never proposed.
    let (led, _) = cluster.leader().expect("a leader");
    cluster.net.held.lock().extend((1..=4).map(NodeId).filter(|node| *node != led));
    let brief = Instant::now() + Duration::from_millis(300);
    let gone = leader.change_voters(Some(LEARNER), Some(on(old)), epoch, brief).await;
    assert!(matches!(gone, Err(ChangeError::Unknown(_))), "{gone:?}");
    cluster.net.held.lock().clear();
    until("the joint configuration is committed", || {
        cluster.leader().is_some_and(|(_, group)| {
            let status = group.status();
            status.joint && status.committed.map(|at| at.index) == status.last_index
        })
    })
    .await;
    cluster.put("k1", "v1").await;

    let leader = cluster.leading().await;
    let config = leader.members(soon()).await.expect("the replica leads");
    assert!(config.joint);
    let other = leader.change_voters(Some(LEARNER), Some(on(old)), config.epoch, soon()).await;
    assert_eq!(other, Err(ChangeError::InProgress), "no change starts in a joint configuration");
    let ended = leader.finish_change(soon()).await.expect("all nodes are healthy");
    assert!(ended > config.epoch);
    let config = leader.members(soon()).await.expect("the replica leads");
    assert!(!config.joint);
    assert_eq!(config.members.get(&LEARNER.0), Some(&(FOURTH, Role::Voter)));
    assert!(!config.members.contains_key(&on(old).0));
    assert_eq!(leader.finish_change(soon()).await, Ok(ended), "finishing is idempotent");
    for (key, value) in [("k0", "v0"), ("k1", "v1")] {
        assert_eq!(cluster.get(key).await.as_deref(), Some(value.as_bytes()));
    }
}

#[tokio::test(start_paused = true)]
async fn leader_that_finishes_its_own_removal_hands_over() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    cluster.with_learner().await;
    let (first, epoch) = (cluster.leading().await, cluster.epoch().await);
    let old = cluster.other_voter().await;
    // The caller gives up before the first step is committed, so the second is never proposed.
    *cluster.net.append_delay.lock() = Some(Duration::from_millis(100));
    let brief = Instant::now() + Duration::from_millis(50);
    let gone = first.change_voters(Some(LEARNER), Some(on(old)), epoch, brief).await;
    assert!(matches!(gone, Err(ChangeError::Unknown(_))), "{gone:?}");
    *cluster.net.append_delay.lock() = None;
    cluster.put("k1", "v1").await;
    assert_eq!(first.transfer_leadership(Some(old), soon()).await, Ok(old));
    cluster.put("k2", "v2").await;

    let removed = cluster.leading().await;
    assert!(removed.status().joint);
    removed.finish_change(soon()).await.expect("all nodes are healthy");
    let since = Instant::now();
    cluster.await_new_leader(old).await;
    assert!(since.elapsed() < Timing::default().election_min, "{:?}", since.elapsed());
    until("the removed leader steps down", || !removed.leads()).await;
    cluster.put("k3", "v3").await;
}
