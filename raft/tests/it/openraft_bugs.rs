//! Reproduces past and present openraft bugs with our log, transport and settings. Catches
//! regressions from an upgrade or a changed setting.
//!
//! | issue | bug | covered by |
//! |---|---|---|
//! | #1802 | two of five acknowledgements commit | `entries_that_two_of_five_have_are_not_committed`; in simulation `committed_is_on_a_majority` |
//! | #1795 | a leader that cannot read its log corrupts its followers' logs | `unreadable_leader_log_does_not_corrupt_followers` |
//! | #1747 | a transfer with reads in flight stops all writes | `reads_and_writes_continue_during_transfers` |
//! | #2088 | a transfer to a dead voter leaves no leader | `transfer_to_a_dead_voter_or_learner_is_refused`, `transfers::leader_steps_down_after_a_lost_transfer` |
//! | #1805 | a transfer to a learner panics | the same |
//! | in part | a restart forgets a lease | `a_voter_that_restarts_keeps_the_lease_that_it_gave`; in simulation `no_deposed_reads` |
//! | fixed | an old append response counts for later empty appends, and confirms a deposed leader | `network::tests::late_response_keeps_its_stream_and_counts_from_its_request`; in simulation `old_response_does_not_confirm_a_deposed_leader` |
//! | #1828 | a learner behind a fully purged log gets no snapshot | `learners::learner_catches_up_by_snapshot_and_survives_a_restart`, `split::child_starts_with_a_purged_log` |
//! | #1871 | a joint configuration stays when its leader dies | `voters::leader_finishes_an_abandoned_joint_configuration` |
//! | by design | a follower that lost acknowledged entries stops its leader | `rolled_back_follower_does_not_stop_the_leader` |
//! | by design | apply reads ahead without a limit in bytes | `safety::entries_that_wait_to_be_applied_take_little_memory` |
//! | by design | a leader campaigns against the target of its transfer | `slow_nodes::leader_does_not_campaign_against_a_slow_target` |
//! | by design | a follower with a stalled disk answers heartbeats | `slow_nodes::leader_hears_from_a_slow_follower_but_not_from_a_stalled_one` |
//! | by design | a follower's server metrics change with every append | `wake_ups`, `voters::leader_that_finishes_its_own_removal_hands_over` |
//! | #2118 | a new leader counts its unsynced entries | impossible: a vote is durable only after the entries before it (the storage crate's `log_crash`) |
//! | #1960 | out-of-order completions stall a leader | impossible: the log completes in order (the storage crate's `log_calls`, `log_crash`) |
//! | #2080 | a leader that receives nothing blocks a healthy majority | in simulation: `check_degraded`, with a node that can send but not receive |
//! | #1810 | an unresponsive follower freezes its leader | in simulation: disk stalls |

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use coracle_raft::command::{Change, Lifetime, Operation, RequestId, Write};
use coracle_raft::group::Group;
use coracle_raft::lease::Timing;
use coracle_raft::raft_status::RaftRole;
use coracle_raft::types::NodeId;
use coracle_storage_env::fs::Fs;
use coracle_storage_env::fs::faulty::{Loss, SeededRng};
use coracle_storage_env::testing;
use tokio::time::Instant;

use crate::cluster::{Env, SHARD, TestCluster};
use crate::learners::{FOURTH, soon, until};

/// Builds a write with the given id.
fn request(client: u64, sequence: u64) -> Write {
    let value = Bytes::from(sequence.to_string());
    let change = Change::Put { value, lifetime: Lifetime::FOREVER };
    Write {
        id: RequestId {
            client,
            sequence,
            created_ms: testing::now_ms(),
            lowest_unanswered: sequence,
        },
        keyspace: 1,
        position: 5,
        epoch: 0,
        operations: vec![Operation { key: "written".into(), condition: None, change }],
    }
}

async fn read(group: &Group, within: Duration) -> Option<u64> {
    let read = group.read(Instant::now() + within, |state| {
        state.reader.get_at(1, b"written", u64::MAX).expect("readable")
    });
    let found = read.await.ok()??;
    String::from_utf8_lossy(&found.value).parse().ok()
}

#[tokio::test(start_paused = true)]
async fn entries_that_two_of_five_have_are_not_committed() {
    let mut cluster = TestCluster::of(5).await;
    cluster.put("k0", "v0").await;
    let mut rng = SeededRng::new(1802);
    let mut refused = 0;
    for round in 1..=60 {
        let (led, leader) = {
            until("a leader is elected", || cluster.leader().is_some()).await;
            cluster.leader().expect("just checked")
        };
        // Vary which followers get entries, so that they progress in every order.
        let followers = (1..=5).map(NodeId).filter(|node| *node != led);
        let held = followers.filter(|_| rng.one_in(2)).collect();
        *cluster.net.held.lock() = held;
        let soon = Instant::now() + Duration::from_millis(60);
        refused += u64::from(leader.write(request(8, round), soon).await.is_err());
        let committed = leader.status().committed.map_or(0, |at| at.index);
        // Reading the logs after the commit index is safe: they only grow.
        let has = |node: &NodeId| {
            let group = cluster.nodes[node].host.group(SHARD).expect("the replica runs");
            group.status().last_index >= Some(committed)
        };
        let holders: Vec<NodeId> = (1..=5).map(NodeId).filter(has).collect();
        assert!(holders.len() >= 3, "round {round}: {committed} is committed on {holders:?} only");
        cluster.net.held.lock().clear();
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
    assert!(refused > 5, "too few entries reached only a minority");
    cluster.put("k1", "v1").await;
}

#[tokio::test(start_paused = true)]
async fn unreadable_leader_log_does_not_corrupt_followers() {
    let mut cluster = TestCluster::new().await;
    // More than one append in all: openraft reads the next append before it backs off, so that one
    // may escape the read error.
    let body = "x".repeat(24 << 10);
    cluster.put("k0", "v0").await;
    let (away, _) = cluster.follower().await;
    cluster.stop(away).await;
    for n in 1..60 {
        cluster.put(&format!("k{n}"), &format!("v{n}{body}")).await;
    }
    let (led, leader) = cluster.leader().expect("a leader");
    let disk = cluster.disks[&led].clone();
    for file in disk.read_dir(Path::new("/log")).expect("a directory") {
        disk.fail_reads(&Path::new("/log").join(file), 0..u64::MAX);
    }
    // The follower needs entries that the leader has only on disk.
    cluster.restart(away, 2).await;
    until("the leader hits the read error", || leader.status().state != RaftRole::Leader).await;
    drop(leader);
    cluster.put("k60", "v60").await;
    disk.heal_reads();
    cluster.stop(led).await;
    cluster.restart(led, 3).await;
    for n in 1..60 {
        let value = cluster.get(&format!("k{n}")).await;
        assert_eq!(value.as_deref(), Some(format!("v{n}{body}").as_bytes()), "k{n}");
    }
    let last = cluster.leading().await.status().applied;
    for node in (1..=3).map(NodeId) {
        let group = cluster.nodes[&node].host.group(SHARD).expect("the replica runs");
        until(&format!("{node} catches up"), || group.status().applied >= last).await;
    }
}

/// Runs on threads, so that the reads race with every step of a transfer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_and_writes_continue_during_transfers() {
    let mut cluster = TestCluster::on(Env::Real).await;
    cluster.put("k0", "v0").await;
    for round in 1..=12 {
        let (_, leader) = cluster.leader().expect("a leader");
        let reads = async {
            let until = Instant::now() + Duration::from_millis(100);
            while Instant::now() < until {
                let _ = read(&leader, Duration::from_millis(50)).await;
            }
        };
        let (handed, ()) = tokio::join!(leader.transfer_leadership(None, soon()), reads);
        handed.expect("both followers are healthy");
        let began = Instant::now();
        cluster.put("k0", &format!("v{round}")).await;
        assert!(began.elapsed() < Duration::from_secs(5), "round {round}: {:?}", began.elapsed());
    }
    assert_eq!(cluster.get("k0").await.as_deref(), Some(&b"v12"[..]));
}

#[tokio::test(start_paused = true)]
async fn transfer_to_a_dead_voter_or_learner_is_refused() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    let _ = cluster.make_learner().await;
    cluster.add_learner().await;
    cluster.caught_up().await;
    let (dead, _) = cluster.follower().await;
    cluster.stop(dead).await;
    let leader = cluster.leading().await;
    let term = leader.status().term;
    for to in [dead, FOURTH] {
        let within = Instant::now() + Duration::from_millis(500);
        leader.transfer_leadership(Some(to), within).await.expect_err("the target cannot lead");
    }
    cluster.put("k1", "v1").await;
    let status = leader.status();
    assert_eq!((status.state, status.term), (RaftRole::Leader, term), "the leader is unchanged");
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_restarts_keeps_the_lease_that_it_gave() {
    let mut elected = 0;
    for round in 0..3 {
        let mut cluster = TestCluster::new().await;
        cluster.put("k0", "v0").await;
        let (led, old) = cluster.leader().expect("a leader");
        let others: Vec<NodeId> = (1..=3).map(NodeId).filter(|node| *node != led).collect();
        let [kept, lost] = others[..] else { unreachable!("three nodes") };
        // This node gets no heartbeats and campaigns; the other two refuse.
        cluster.net.held.lock().insert(lost);
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        cluster.stop(kept).await;
        *cluster.net.partitioned.lock() = [kept, lost].into();
        cluster.net.held.lock().clear();
        cluster.restart(kept, 2).await;
        let until = Instant::now() + Duration::from_secs(3);
        let mut sequence = 0;
        while Instant::now() < until && sequence < 20 {
            let groups = [kept, lost].map(|node| cluster.nodes[&node].host.group(SHARD));
            let new = groups.into_iter().flatten().find(|group| group.leads());
            let Some(new) = new else {
                tokio::time::sleep(Duration::from_millis(2)).await;
                continue;
            };
            sequence += 1;
            let soon = Instant::now() + Duration::from_millis(200);
            if new.write(request(9, sequence), soon).await.is_ok() {
                let stale = read(&old, Duration::from_millis(20)).await;
                assert_eq!(stale, None, "round {round}: {led} reads after {sequence} was written");
            }
        }
        elected += u32::from(sequence > 0);
        cluster.net.partitioned.lock().clear();
    }
    assert!(elected > 0, "no new leader was elected");
}

#[tokio::test(start_paused = true)]
async fn restarted_followers_elect_soon_after_their_embargo() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    let (led, _) = cluster.leader().expect("a leader");
    for node in (1..=3).map(NodeId) {
        cluster.stop(node).await;
    }
    for node in (1..=3).map(NodeId).filter(|node| *node != led) {
        cluster.restart(node, 2).await;
    }
    let (since, timing) = (Instant::now(), Timing::default());
    cluster.await_new_leader(led).await;
    assert!(since.elapsed() < timing.lease() + timing.election_min, "{:?}", since.elapsed());
}

#[tokio::test(start_paused = true)]
async fn rolled_back_follower_does_not_stop_the_leader() {
    let mut cluster = TestCluster::new().await;
    for n in 0..5 {
        cluster.put(&format!("k{n}"), &format!("v{n}")).await;
    }
    await_catch_up(&cluster).await;
    let (back, _) = cluster.follower().await;
    let copy = cluster.disks[&back].fork();
    for n in 5..40 {
        cluster.put(&format!("k{n}"), &format!("v{n}")).await;
    }
    await_catch_up(&cluster).await;
    let (led, leader) = cluster.leader().expect("a leader");
    let term = leader.status().term;
    cluster.stop(back).await;
    cluster.disks.insert(back, copy.crash(Loss::All));
    cluster.restart(back, 2).await;
    for n in 40..45 {
        cluster.put(&format!("k{n}"), &format!("v{n}")).await;
    }
    await_catch_up(&cluster).await;
    let status = leader.status();
    assert_eq!((status.state, status.term), (RaftRole::Leader, term), "{led} still leads");
}

async fn await_catch_up(cluster: &TestCluster) {
    let last = cluster.leading().await.status().applied;
    for (node, has) in &cluster.nodes {
        let group = has.host.group(SHARD).expect("the replica runs");
        until(&format!("{node} catches up"), || group.status().applied >= last).await;
    }
}
