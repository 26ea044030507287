//! Tests snapshots that are slow to transfer or install. Catches needless resending.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use coracle_proto::formats;
use coracle_raft::types::NodeId;
use coracle_storage_env::Failpoint;
use coracle_storage_env::fs::Fs;
use coracle_storage_env::fs::faulty::FsOp;
use coracle_storage_env::testing::block_for;
use tokio::time::Instant;

use crate::cluster::{Env, SHARD, TestCluster};
use crate::learners::until;

/// Timeout far above any step of these tests.
const SOON: Duration = Duration::from_secs(30);

/// Stops a follower and returns its node once it needs a snapshot.
async fn stop_follower_until_purge(cluster: &mut TestCluster) -> NodeId {
    cluster.put("k", "v").await;
    let (leader, _) = cluster.leader().expect("a leader");
    let id = *cluster.nodes.keys().find(|id| **id != leader).expect("a follower");
    cluster.stop(id).await;
    let body = "x".repeat(200 << 10);
    for _ in 0..120 {
        cluster.put("body", &body).await;
    }
    let (_, group) = cluster.leader().expect("a leader");
    let deadline = Instant::now() + SOON;
    while group.status().purged.is_none_or(|purged| purged.index < 20) {
        assert!(Instant::now() < deadline, "the log was not purged: {:?}", group.status());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    id
}

/// Restarts a follower that needs a snapshot, and returns once it is syncing the received files.
/// That lasts until the returned flag is cleared.
async fn restart_and_hold_snapshot(cluster: &mut TestCluster, id: NodeId) -> Arc<AtomicBool> {
    let (holds, syncs) = (Arc::new(AtomicBool::new(true)), Arc::new(AtomicBool::new(false)));
    let (is_held, is_syncing) = (holds.clone(), syncs.clone());
    cluster.disks[&id].set_hook(Some(Arc::new(move |op, path| {
        let is_incoming = op == FsOp::Sync && path.to_string_lossy().contains(".incoming");
        if is_incoming && !is_syncing.swap(true, Ordering::SeqCst) {
            // Bounded, so that a failed test ends.
            let deadline = Instant::now() + SOON;
            while is_held.load(Ordering::SeqCst) && Instant::now() < deadline {
                block_for(Duration::from_millis(5));
            }
        }
    })));
    cluster.restart(id, 2).await;
    until("the files have arrived", || syncs.load(Ordering::SeqCst)).await;
    holds
}

/// Lets no entries reach the other follower, and checks that a write commits without an election
/// once `lagging` has caught up.
async fn commit_with(cluster: &mut TestCluster, lagging: NodeId) {
    let (led, leader) = cluster.leader().expect("a leader");
    let term = leader.status().term;
    let other = cluster.nodes.keys().copied().find(|id| *id != led && *id != lagging);
    cluster.net.refusing_appends.lock().insert(other.expect("three nodes"));
    let written = leader.write(cluster.request("k", "new"), Instant::now() + SOON).await;
    written.expect("the leader and the lagging follower are a majority");
    assert_eq!(leader.status().term, term, "the leader resigned");
}

/// Waits until the replica on `id` has applied what the leader has applied now.
async fn catch_up(cluster: &TestCluster, id: NodeId) {
    let follower = cluster.nodes[&id].host.group(SHARD).expect("the replica exists");
    let target = cluster.leader().expect("a leader").1.status().applied.expect("applied").index;
    let deadline = Instant::now() + SOON;
    while follower.status().applied.is_none_or(|applied| applied.index < target) {
        assert!(
            Instant::now() < deadline,
            "the follower does not catch up: {:?}",
            follower.status()
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_a_slow_disk_takes_long_to_install_is_sent_once() {
    let mut cluster = TestCluster::on(Env::VirtualBlocking).await;
    let id = stop_follower_until_purge(&mut cluster).await;
    // The first writes take twice as long as the sender's timeout, and the swap ten times as long.
    let (wait, writes) = (Duration::from_millis(100), AtomicUsize::new(0));
    *cluster.net.snapshot_timeout.lock() = Some(wait);
    cluster.disks[&id].set_hook(Some(Arc::new(move |op, path| {
        let comes_in = path.to_string_lossy().contains(".incoming");
        let is_ready = path.extension().is_some_and(|extension| extension == "ready");
        match op {
            FsOp::Write if comes_in && writes.fetch_add(1, Ordering::SeqCst) < 10 => {
                block_for(2 * wait)
            }
            FsOp::Name if is_ready => block_for(10 * wait),
            _ => {}
        }
    })));
    cluster.restart(id, 2).await;
    catch_up(&cluster, id).await;
    assert_eq!(cluster.net.snapshots.load(Ordering::SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn staged_files_outlast_a_restart_and_leave_with_the_installation() {
    let mut cluster = TestCluster::new().await;
    let id = stop_follower_until_purge(&mut cluster).await;
    for node in cluster.nodes.values() {
        node.host.raise_active_version(formats::RESUMED_SNAPSHOTS);
    }
    let has_staged = |cluster: &TestCluster| {
        let names = cluster.disks[&id].read_dir(Path::new("/shards")).expect("a listing");
        names.iter().any(|name| name.ends_with(".staged"))
    };
    let has_arrived = Arc::new(AtomicBool::new(false));
    let noted = has_arrived.clone();
    let halt = move |point| {
        noted.fetch_or(point == Failpoint::SnapshotReceived, Ordering::SeqCst);
        point != Failpoint::SnapshotReceived
    };
    cluster.restart_with(id, 2, Arc::new(halt)).await;
    until("the files have arrived", || has_arrived.load(Ordering::SeqCst)).await;
    cluster.stop(id).await;
    cluster.net.cut.lock().insert(id);
    cluster.restart(id, 3).await;
    assert!(has_staged(&cluster));
    cluster.net.cut.lock().clear();
    catch_up(&cluster, id).await;
    assert!(!has_staged(&cluster));
}

#[tokio::test(start_paused = true)]
async fn restart_replays_more_entries_than_it_holds_at_once() {
    let mut cluster = TestCluster::of(1).await;
    let body = |n: u32| n.to_string().repeat(400 << 10);
    for n in 0..10 {
        cluster.put(&format!("k{n}"), &body(n)).await;
    }
    // The next entry makes the commit index durable.
    cluster.put("k", "v").await;
    cluster.stop(NodeId(1)).await;
    cluster.restart(NodeId(1), 2).await;
    let group = cluster.nodes[&NodeId(1)].host.group(SHARD).expect("the replica runs");
    assert!(group.state_bytes() > 3 << 20, "the start has replayed nothing");
    for n in 0..10 {
        assert!(cluster.get(&format!("k{n}")).await == Some(body(n).into()), "k{n}");
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_waits_for_room_above_the_reserve_and_keeps_its_rate() {
    let mut cluster = TestCluster::new().await;
    let id = stop_follower_until_purge(&mut cluster).await;
    cluster.nodes.values().for_each(|node| node.host.set_snapshot_rate(4 << 20));
    cluster.net.cut.lock().insert(id);
    cluster.restart(id, 2).await;
    // The snapshot has 24 MiB.
    let disk = &cluster.disks[&id];
    cluster.nodes[&id].host.set_disk_reserve(64 << 20);
    disk.set_capacity(disk.used_bytes() + (80 << 20));
    cluster.net.cut.lock().clear();
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(cluster.net.snapshots.load(Ordering::SeqCst), 0);
    disk.set_capacity(1 << 40);
    let began = Instant::now();
    catch_up(&cluster, id).await;
    assert!(began.elapsed() > Duration::from_secs(4), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_waiting_snapshot_is_reported_and_starts_once_its_leader_has_dropped_old_values() {
    let mut cluster = TestCluster::new().await;
    let id = stop_follower_until_purge(&mut cluster).await;
    cluster.net.cut.lock().insert(id);
    cluster.restart(id, 2).await;
    let (disk, host) = (&cluster.disks[&id], &cluster.nodes[&id].host);
    host.set_disk_reserve(64 << 20);
    disk.set_capacity(disk.used_bytes() + (80 << 20));
    cluster.net.cut.lock().clear();
    // The first sweeps find the old values still in the history.
    tokio::time::sleep(Duration::from_secs(30)).await;
    let waits = host.space_waits();
    assert!(matches!(&waits[..], [wait] if wait.why.contains("MiB are needed")), "{waits:?}");
    let stuck = host.stuck_replicas();
    assert!(matches!(stuck[..], [it] if it.needed_bytes > 16 << 20), "{stuck:?}");
    tokio::time::sleep(Duration::from_secs(90)).await;
    catch_up(&cluster, id).await;
    assert_eq!(host.space_waits(), []);
}

/// Its garbage is not collected meanwhile, which a dead follower must not bring about.
#[tokio::test(start_paused = true)]
async fn a_leader_sends_a_snapshot_only_while_its_receiver_answers() {
    let mut cluster = TestCluster::new().await;
    let id = stop_follower_until_purge(&mut cluster).await;
    let (led, leader) = cluster.leader().expect("a leader");
    let seconds_sending = async || {
        let mut seconds = 0;
        for _ in 0..60 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            seconds += u32::from(leader.sends_snapshot());
        }
        seconds
    };
    assert_eq!(seconds_sending().await, 0);
    // The 24 MiB then take 96 s.
    cluster.nodes[&led].host.set_snapshot_rate(256 << 10);
    cluster.restart(id, 2).await;
    until("the transfer has begun", || cluster.nodes[&led].host.snapshot_bytes_sent() > 0).await;
    assert_eq!(seconds_sending().await, 60);
    assert_eq!(seconds_sending().await, 60, "another pass could still follow");
    assert!(seconds_sending().await < 60);
    catch_up(&cluster, id).await;
    assert_eq!(seconds_sending().await, 0);
}

#[tokio::test(start_paused = true)]
async fn failing_snapshots_are_retried_with_backoff() {
    let mut cluster = TestCluster::new().await;
    let id = stop_follower_until_purge(&mut cluster).await;
    cluster.net.fail_snapshots.store(true, Ordering::SeqCst);
    let restarted = Instant::now();
    cluster.restart(id, 2).await;
    until("four transfers have begun", || cluster.net.snapshots.load(Ordering::SeqCst) >= 4).await;
    // The pauses are 0, 1 and 2 s.
    assert!(restarted.elapsed() >= Duration::from_secs(3), "{:?}", restarted.elapsed());
    cluster.net.fail_snapshots.store(false, Ordering::SeqCst);
    catch_up(&cluster, id).await;
}

#[tokio::test(start_paused = true)]
async fn brief_disconnect_during_catch_up_needs_no_snapshot() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k", "v").await;
    let (slow, follower) = cluster.follower().await;
    cluster.net.slow.lock().insert(slow);
    let body = "x".repeat(200 << 10);
    for _ in 0..120 {
        cluster.put("body", &body).await;
    }
    // The log is far over its budget, which is checked once a second.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let (_, group) = cluster.leader().expect("a leader");
    let target = group.status().applied.expect("applied").index;
    assert!(follower.status().last_index < Some(target), "the follower caught up too early");
    // The follower receives one message per second; make a few fail.
    cluster.net.cut.lock().insert(slow);
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.net.cut.lock().clear();
    cluster.net.slow.lock().clear();
    catch_up(&cluster, slow).await;
    assert_eq!(cluster.net.snapshots.load(Ordering::SeqCst), 0);
}

/// Each election would restart the snapshot, so a large one would never arrive.
#[tokio::test(start_paused = true)]
async fn leader_stays_while_its_majority_needs_a_snapshot() {
    let mut cluster = TestCluster::on(Env::VirtualBlocking).await;
    let id = stop_follower_until_purge(&mut cluster).await;
    let holds = restart_and_hold_snapshot(&mut cluster, id).await;
    let release = async {
        // Longer than a leader without commits takes to resign and step down.
        tokio::time::sleep(Duration::from_secs(10)).await;
        holds.store(false, Ordering::SeqCst);
    };
    tokio::join!(release, commit_with(&mut cluster, id));
}

#[tokio::test(start_paused = true)]
async fn leader_stays_while_its_majority_catches_up() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k", "v").await;
    let (slow, _) = cluster.follower().await;
    cluster.net.slow.lock().insert(slow);
    // About ten seconds of appends.
    let body = "x".repeat(200 << 10);
    for _ in 0..50 {
        cluster.put("body", &body).await;
    }
    commit_with(&mut cluster, slow).await;
}

#[tokio::test(start_paused = true)]
async fn leader_that_cannot_send_entries_resigns_despite_a_snapshot() {
    let mut cluster = TestCluster::on(Env::VirtualBlocking).await;
    let id = stop_follower_until_purge(&mut cluster).await;
    let holds = restart_and_hold_snapshot(&mut cluster, id).await;
    let (sick, _) = cluster.leader().expect("a leader");
    cluster.net.without_appends.lock().insert(sick);
    cluster.put("k", "new").await;
    holds.store(false, Ordering::SeqCst);
}
