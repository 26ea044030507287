//! Tests a split and a merge while one node's disk is full. Catches a replica that stops, misses
//! data, or fills its memory instead.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_raft::types::NodeId;
use coracle_storage_env::fs::faulty::FaultyFs;
use coracle_storage_env::{Failpoint, Fs};

use crate::cluster::{FailpointHook, SHARD};
use crate::learners::until;
use crate::merge::halves;
use crate::ring_harness::{AT, CHILD, Ring, child_of};

/// Fills one follower's disk at a failpoint. Returns the node and its disk.
async fn full_from(ring: &Ring, step: Failpoint) -> (NodeId, FaultyFs) {
    let led = ring.leading(SHARD).await.status().leader;
    let node = (1..=3).map(NodeId).find(|node| led != Some(*node)).expect("three nodes");
    let disk = ring.cluster.disks[&node].clone();
    let full = disk.clone();
    let failpoint: FailpointHook = Arc::new(move |at| {
        if at == step {
            full.set_capacity(full.used_bytes());
        }
        true
    });
    ring.cluster.nodes[&node].set_failpoint(failpoint);
    (node, disk)
}

fn is_full(disk: &FaultyFs) -> bool {
    disk.capacity() < 1 << 30
}

#[tokio::test(start_paused = true)]
async fn split_waits_for_disk_space() {
    let ring = Ring::new().await;
    ring.fill(0..20).await;
    let (node, disk) = full_from(&ring, Failpoint::SplitJudged).await;
    ring.split().await;
    let child = child_of(ring.cluster.nodes[&node].host.group(SHARD).expect("here").replica().0);
    let begun = PathBuf::from(format!("/shards/{child:016x}.making"));
    until("the child is being created", || is_full(&disk) && disk.exists(&begun)).await;
    ring.fill(20..30).await;
    assert_eq!(ring.cluster.nodes[&node].host.failed(), Vec::<String>::new());
    disk.set_capacity(1 << 40);
    ring.caught_up(node, CHILD).await;
    ring.check(0..30).await;
    ring.agree((1..=3).map(NodeId)).await;
}

#[tokio::test(start_paused = true)]
async fn merge_waits_for_disk_space() {
    let ring = halves(20).await;
    let (node, disk) = full_from(&ring, Failpoint::NeighbourFound).await;
    let host = ring.cluster.nodes[&node].host.clone();
    let arc_of = |group: Option<Arc<coracle_raft::group::Group>>| {
        group.and_then(|group| group.descriptor()).and_then(|descriptor| descriptor.arc)
    };
    let room = async {
        until("the disk is full", || is_full(&disk)).await;
        until("the others have merged", || arc_of(ring.leader(SHARD)) == Some((0, 0))).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert_eq!(arc_of(host.group(SHARD)), Some((0, AT)));
        assert_eq!(host.failed(), Vec::<String>::new());
        disk.set_capacity(1 << 40);
    };
    tokio::join!(ring.merge(), room);
    ring.check(0..20).await;
    ring.agree_on(&[SHARD], (1..=3).map(NodeId)).await;
}
