//! Tests replicas with full disks and slow followers: the others continue, and recovery is
//! automatic. `storage` tests the log itself on a full disk.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_raft::error::GroupError;
use coracle_raft::types::NodeId;
use coracle_storage_env::testing::until_within;
use coracle_storage_env::{Fs, OpenMode};
use tokio::time::Instant;

use crate::cluster::{SHARD, TestCluster};

/// The log size budget of these nodes; see `cluster`.
const LOG_BYTES: u64 = 8 << 20;
/// Long enough for the leader to give up on a follower, too short for a slow one to catch up.
const PURGED_MAX: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(20);

async fn write(cluster: &mut TestCluster, rounds: std::ops::Range<u32>, bytes: usize) {
    let filling = "x".repeat(bytes);
    for n in rounds {
        cluster.put(&format!("k{}", n % 20), &format!("{n}{filling}")).await;
    }
}

fn applied(cluster: &TestCluster, node: NodeId) -> u64 {
    let group = cluster.nodes[&node].host.group(SHARD).expect("the replica exists");
    group.status().applied.map_or(0, |position| position.index)
}

#[tokio::test(start_paused = true)]
async fn full_follower_blocks_no_writes_and_recovers() {
    let mut cluster = TestCluster::new().await;
    write(&mut cluster, 0..20, 1_000).await;
    let (full, _) = cluster.follower().await;
    let disk = cluster.disks[&full].clone();
    disk.set_capacity(disk.used_bytes());
    // Several times the space left in its segments.
    let began = Instant::now();
    write(&mut cluster, 20..420, 50_000).await;
    assert!(began.elapsed() < Duration::from_secs(20), "the majority is not slowed");
    let (leader, _) = cluster.leader().expect("a leader");
    assert_ne!(leader, full);
    assert!(applied(&cluster, full) < applied(&cluster, leader), "the follower lags");
    let host = cluster.nodes[&full].host.clone();
    assert!(host.log_stats().full);
    assert_eq!(host.failed(), [] as [String; 0]);
    // With free space again, the follower completes the majority while another node is down.
    disk.set_capacity(1 << 40);
    let all = applied(&cluster, leader);
    let has_all = || applied(&cluster, full) >= all;
    until_within("the node catches up", Duration::from_secs(20), POLL, has_all).await;
    let third = cluster.nodes.keys().find(|id| **id != full && **id != leader);
    let third = *third.expect("three nodes");
    cluster.stop(third).await;
    write(&mut cluster, 420..430, 1_000).await;
}

#[tokio::test(start_paused = true)]
async fn appends_to_a_full_follower_back_off() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    let (full, _) = cluster.follower().await;
    let disk = cluster.disks[&full].clone();
    disk.set_capacity(disk.used_bytes());
    write(&mut cluster, 0..100, 50_000).await;
    let sent = || cluster.net.appended.load(Ordering::SeqCst);
    let before = sent();
    tokio::time::sleep(Duration::from_secs(3)).await;
    // Without backoff the leader would resend several MiB per second.
    assert!(sent() - before < 6 << 20, "{} bytes", sent() - before);
}

#[tokio::test(start_paused = true)]
async fn full_leader_transfers_leadership() {
    let mut cluster = TestCluster::new().await;
    write(&mut cluster, 0..20, 1_000).await;
    let (full, _) = cluster.leader().expect("a leader");
    let disk = cluster.disks[&full].clone();
    disk.set_capacity(disk.used_bytes());
    let began = Instant::now();
    write(&mut cluster, 20..220, 50_000).await;
    assert!(began.elapsed() < Duration::from_secs(20), "the majority is not slowed");
    assert_ne!(cluster.leader().expect("a leader").0, full);
    let host = cluster.nodes[&full].host.clone();
    assert!(host.log_stats().full);
    assert_eq!(host.failed(), [] as [String; 0]);
}

#[tokio::test(start_paused = true)]
async fn write_that_expires_on_a_full_disk_is_not_applied() {
    let mut cluster = TestCluster::of(1).await;
    cluster.put("k", "v").await;
    let (node, group) = cluster.leader().expect("a leader");
    let disk = cluster.disks[&node].clone();
    disk.set_capacity(disk.used_bytes());
    let filling = "x".repeat(50_000);
    for _ in 0..400 {
        let request = cluster.request("k", &filling);
        let deadline = Instant::now() + Duration::from_secs(1);
        if let Err(error) = group.write(request, deadline).await {
            assert_eq!(error, GroupError::Expired);
            return;
        }
    }
    panic!("a full disk accepted all writes");
}

#[tokio::test(start_paused = true)]
async fn slow_follower_does_not_block_log_purging() {
    let mut cluster = TestCluster::new().await;
    write(&mut cluster, 0..20, 1_000).await;
    let (slow, _) = cluster.follower().await;
    cluster.net.slow.lock().insert(slow);
    write(&mut cluster, 20..620, 100_000).await;
    let (leader, _) = cluster.leader().expect("a leader");
    let host = cluster.nodes[&leader].host.clone();
    // With less than a quarter of the disk free, the log must keep to its budget.
    let disk = &cluster.disks[&leader];
    let other = disk.open(Path::new("/other"), OpenMode::CreateNew).expect("a healthy disk");
    other.allocate(1 << 30).expect("a healthy disk");
    disk.set_capacity(disk.used_bytes() + (256 << 20));
    // At 1 MiB per second, the follower would need these entries for a minute.
    let (group, end) =
        (host.group(SHARD).expect("the replica exists"), Instant::now() + PURGED_MAX);
    while host.log_stats().bytes_on_disk > 2 * LOG_BYTES {
        let (log, status, lags) = (host.log_stats(), group.status(), group.lags());
        assert!(Instant::now() < end, "the log is not purged: {log:?}, {status:?}, {lags:?}");
        tokio::time::sleep(POLL).await;
    }
    disk.set_capacity(1 << 40);
    let all = applied(&cluster, leader);
    until_within("the follower catches up by snapshot", Duration::from_secs(30), POLL, || {
        applied(&cluster, slow) >= all
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn reads_work_after_a_restart_with_all_disks_full() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k", "old").await;
    for disk in cluster.disks.values() {
        disk.set_capacity(disk.used_bytes());
    }
    // Leaders with full disks transfer leadership, until all are full.
    let (filling, mut refused) = ("x".repeat(50_000), 0);
    while refused < 10 {
        let request = cluster.request("filling", &filling);
        let deadline = Instant::now() + Duration::from_millis(300);
        let written = match cluster.leader() {
            Some((_, group)) => group.write(request, deadline).await.is_ok(),
            None => false,
        };
        refused = if written { 0 } else { refused + 1 };
        tokio::time::sleep(POLL).await;
    }
    let nodes: Vec<NodeId> = cluster.nodes.keys().copied().collect();
    for node in &nodes {
        cluster.stop(*node).await;
        // Enough space to start, but not for another log segment.
        let disk = &cluster.disks[node];
        disk.set_capacity(disk.used_bytes() + (512 << 10));
    }
    for node in nodes {
        cluster.restart(node, 100).await;
    }
    assert_eq!(cluster.get("k").await.as_deref(), Some(&b"old"[..]));
}

#[tokio::test(start_paused = true)]
async fn uncommitted_entries_do_not_block_reads_on_full_disks() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k", "old").await;
    let (leader, group) = cluster.leader().expect("a leader");
    let followers: Vec<NodeId> = cluster.nodes.keys().copied().filter(|id| *id != leader).collect();
    for node in &followers {
        let disk = &cluster.disks[node];
        disk.set_capacity(disk.used_bytes());
    }
    // The leader has free space, so it appends until its in-flight limit.
    let (filling, mut refused) = ("x".repeat(20_000), 0);
    while refused < 10 {
        let request = cluster.request("filling", &filling);
        let deadline = Instant::now() + Duration::from_millis(300);
        let written = group.write(request, deadline).await.is_ok();
        refused = if written { 0 } else { refused + 1 };
    }
    let [other, _] = followers[..] else { unreachable!("three nodes") };
    for node in followers.iter().chain([&leader]) {
        cluster.stop(*node).await;
    }
    // Only the node with the longer log can win.
    for node in [leader, other] {
        let disk = &cluster.disks[&node];
        disk.set_capacity(disk.used_bytes() + (512 << 10));
        cluster.restart(node, 100).await;
    }
    assert_eq!(cluster.get("k").await.as_deref(), Some(&b"old"[..]));
}
