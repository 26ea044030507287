//! Tests leadership transfers. Catches a leader that stops serving for a successor that cannot be
//! elected yet.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::sync::atomic::Ordering;

use coracle_raft::apply::Outcome;
use coracle_raft::clock::HybridTime;
use coracle_raft::lease::Timing;
use coracle_raft::raft_status::RaftRole;
use coracle_raft::types::NodeId;
use coracle_storage_env::testing;

use crate::cluster::{SHARD, TestCluster};
use crate::learners::{soon, until};

/// Number of transfers. Each would advance the clock by 250 ms if the version ceiling were based on
/// the leader's first timestamp instead of its clock.
const QUICK_CHANGES: u32 = 12;

/// Maximum restarts to catch a replica under the embargo, which a slow machine may miss.
const RESTARTS: u64 = 20;

#[tokio::test(start_paused = true)]
async fn transfer_waits_for_the_targets_embargo() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    let mut caught = 0;
    for start in 2..2 + RESTARTS {
        let leader = cluster.leading().await;
        let (led, term) = (cluster.leader().expect("a leader").0, leader.status().term);
        let to = (1..=3).map(NodeId).find(|node| *node != led).expect("another");
        cluster.stop(to).await;
        cluster.restart(to, start).await;
        let target = cluster.nodes[&to].host.group(SHARD).expect("the replica exists");
        let last = leader.status().last_index;
        until("the restarted replica has the log", || target.status().last_index >= last).await;
        until("the leader has contact with the replica", || {
            let contact =
                leader.status().members.get(&target.replica().0).and_then(|m| m.last_contact);
            contact.is_some_and(|contact| contact < std::time::Duration::from_millis(100))
                || !target.is_under_embargo()
        })
        .await;
        caught += u32::from(target.is_under_embargo());
        let handed = leader.transfer_leadership(Some(to), soon()).await;
        assert_eq!(handed, Ok(to), "the transfer waits for its target");
        assert!(!target.is_under_embargo(), "the embargo has ended");
        if leader.status().term == term + 1 && caught >= 3 {
            break;
        }
        cluster.put("k0", "v1").await;
    }
    assert!(caught > 0, "no restart was quick enough to be caught in the embargo");
    let sent = cluster.net.to_embargoed.load(Ordering::SeqCst);
    assert_eq!(sent, 0, "transfers were sent to nodes under the embargo");
}

/// A successor starts above the version ceiling. A group whose versions run far ahead of the clocks
/// could not be read together with others.
/// The ceiling must follow the clock, not the leader timestamp, or every leader change adds to the
/// lead and scans wait after splits.
#[tokio::test(start_paused = true)]
async fn rapid_transfers_keep_the_clock_within_bounds() {
    let mut cluster = TestCluster::new().await;
    let (mut changes, mut turns) = (0, 0);
    while changes < QUICK_CHANGES {
        turns += 1;
        assert!(turns <= 10 * QUICK_CHANGES, "{changes} transfers in {turns} attempts");
        cluster.put("k0", "v0").await;
        // Fails if an election intervenes.
        changes +=
            u32::from(cluster.leading().await.transfer_leadership(None, soon()).await.is_ok());
    }
    let Outcome::Applied { version, .. } = cluster.put("k0", "v1").await.outcome else {
        panic!("a put is applied")
    };
    let ahead = version.saturating_sub(HybridTime::at_ms(testing::now_ms()).0);
    assert!(ahead <= HybridTime::BOUND, "{} ms ahead", ahead >> 16);
}

#[tokio::test(start_paused = true)]
async fn transfer_avoids_a_stopping_node() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    let leader = cluster.leading().await;
    let (led, _) = cluster.leader().expect("a leader");
    let mut others = (1..=3).map(NodeId).filter(|node| *node != led);
    let (goes, stays) = (others.next().expect("another"), others.next().expect("a third"));
    cluster.nodes[&goes].host.decline_transfers();
    let short = tokio::time::Instant::now() + std::time::Duration::from_secs(1);
    leader.transfer_leadership(Some(goes), short).await.expect_err("the target declines");
    assert_eq!(leader.transfer_leadership(None, soon()).await, Ok(stays));
}

#[tokio::test(start_paused = true)]
async fn leader_steps_down_after_a_lost_transfer() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    let leader = cluster.leading().await;
    cluster.net.lose_transfers.store(true, Ordering::SeqCst);
    leader.transfer_leadership(None, soon()).await.expect_err("the request was lost");
    // Otherwise it would accept no writes in this term, and could not be elected for another.
    until("the leader steps down", || leader.status().state != RaftRole::Leader).await;
    cluster.net.lose_transfers.store(false, Ordering::SeqCst);
    cluster.net.cut.lock().clear();
    cluster.put("k0", "v1").await;
}

/// Its heartbeats would otherwise keep the healthy majority from electing another leader.
#[tokio::test(start_paused = true)]
async fn leader_that_cannot_send_entries_resigns() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    let (sick, _) = cluster.leader().expect("a leader");
    cluster.net.without_appends.lock().insert(sick);
    cluster.put("k0", "v1").await;
    let leader = cluster.leading().await;
    let short = tokio::time::Instant::now() + std::time::Duration::from_secs(1);
    leader.transfer_leadership(Some(sick), short).await.expect_err("the former leader declines");
    assert_eq!(cluster.get("k0").await.as_deref(), Some(&b"v1"[..]));
}

/// Every write would otherwise take most of a lease, for as long as the link is saturated.
#[tokio::test(start_paused = true)]
async fn leader_on_a_saturated_link_resigns() {
    let mut cluster = TestCluster::new().await;
    let deadline = tokio::time::Instant::now() + std::time::Duration::from_secs(30);
    let sick = loop {
        cluster.put("k0", "v0").await;
        if let Some(node) = resigned(&cluster) {
            break node;
        }
        assert!(tokio::time::Instant::now() < deadline, "no leader has resigned");
        let leader = cluster.leader().map(|(node, _)| node);
        *cluster.net.saturated.lock() = leader.map(|node| (node, slow_round_trip()));
    };
    let is_healthy = |(node, _)| node != sick;
    until("another node leads", || cluster.leader().is_some_and(is_healthy)).await;
    cluster.put("k0", "v1").await;
}

/// An election would not help: the next leader would wait for such disks too.
#[tokio::test(start_paused = true)]
async fn leader_whose_followers_sync_slowly_stays() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    *cluster.net.append_delay.lock() = Some(slow_round_trip());
    cluster.net.delays_heartbeats.store(true, Ordering::SeqCst);
    // More than four seconds, in which three consecutive checks find the round trips slow.
    for _ in 0..14 {
        cluster.put("k0", "v1").await;
        assert_eq!(resigned(&cluster), None);
    }
}

#[tokio::test(start_paused = true)]
async fn leader_whose_followers_are_quick_only_by_chance_stays() {
    let cluster = TestCluster::new().await;
    *cluster.net.link_results.lock() = vec![Some(true), Some(false)];
    expect_no_resignation_despite_delays(cluster).await;
}

/// On one busy machine, the next leader would be as slow.
#[tokio::test(start_paused = true)]
async fn leader_among_starved_nodes_stays() {
    let cluster = TestCluster::new().await;
    *cluster.net.link_results.lock() = vec![None];
    let starve = async {
        loop {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            tokio::time::advance(std::time::Duration::from_millis(160)).await;
        }
    };
    tokio::select! {
        () = starve => {}
        () = expect_no_resignation_despite_delays(cluster) => {}
    }
}

async fn expect_no_resignation_despite_delays(mut cluster: TestCluster) {
    cluster.put("k0", "v0").await;
    let end = tokio::time::Instant::now() + std::time::Duration::from_secs(30);
    while tokio::time::Instant::now() < end {
        let leader = cluster.leader().map(|(node, _)| node);
        *cluster.net.saturated.lock() = leader.map(|node| (node, slow_round_trip()));
        tokio::time::sleep(slow_round_trip()).await;
        assert_eq!(resigned(&cluster), None);
    }
}

fn slow_round_trip() -> std::time::Duration {
    Timing::default().lease() * 13 / 20
}

/// Returns a node on which a leader has resigned.
fn resigned(cluster: &TestCluster) -> Option<NodeId> {
    cluster.nodes.iter().find(|(_, node)| node.host.has_resigned()).map(|(id, _)| *id)
}

#[tokio::test(start_paused = true)]
async fn transfer_to_a_distant_voter_succeeds_under_steady_writes() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    let (led, _) = cluster.leader().expect("a leader");
    let to = (1..=3).map(NodeId).find(|node| *node != led).expect("another");
    transfer_under_steady_writes(&mut cluster, Some(to), to).await;
}

#[tokio::test(start_paused = true)]
async fn transfer_passes_over_a_nearer_voter_that_declines() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    let (led, _) = cluster.leader().expect("a leader");
    let mut others = (1..=3).map(NodeId).filter(|node| *node != led);
    let (near, distant) = (others.next().expect("another"), others.next().expect("a third"));
    cluster.net.near.lock().insert(near);
    cluster.net.skewed.lock().insert(near);
    transfer_under_steady_writes(&mut cluster, None, distant).await;
}

/// Checks that a transfer elects `expected` while an entry is always in flight, so that no distant
/// follower ever has the leader's last one.
async fn transfer_under_steady_writes(
    cluster: &mut TestCluster,
    to: Option<NodeId>,
    expected: NodeId,
) {
    let leader = cluster.leading().await;
    *cluster.net.append_delay.lock() = Some(std::time::Duration::from_millis(50));
    let busy_from = leader.status().last_index.map(|index| index + 3);
    let writes = async {
        loop {
            let (group, request) = (leader.clone(), cluster.request("k0", "v1"));
            tokio::spawn(async move { group.write(request, soon()).await });
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };
    let transfer = async {
        until("entries are in flight", || leader.status().last_index >= busy_from).await;
        leader.transfer_leadership(to, soon()).await
    };
    tokio::select! {
        () = writes => {}
        transferred = transfer => assert_eq!(transferred, Ok(expected)),
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_unrequested_change_of_leader_counts_as_a_loss() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k", "v").await;
    let net = cluster.net.clone();
    let deposed = || net.deposed.load(Ordering::Relaxed);
    let (_, first) = cluster.leader().expect("a leader");
    let (term, before) = (first.status().term, deposed());
    first.transfer_leadership(None, soon()).await.expect("the followers are healthy");
    cluster.put("k", "w").await;
    // A starved machine may hold further elections.
    assert!(deposed() == before || first.status().term > term + 1);

    let ((second, _), before) = (cluster.leader().expect("a leader"), deposed());
    net.cut.lock().insert(second);
    cluster.await_new_leader(second).await;
    net.cut.lock().clear();
    until("the loss is counted", || deposed() > before).await;
}
