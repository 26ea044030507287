//! Tests checkpoints of a running group at a fixed version: on a follower, and around a split.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use coracle_raft::arc_reader::{ArcAtVersion, ArcReader, CheckpointError, ResumeKey};
use coracle_raft::error::GroupError;
use coracle_raft::types::NodeId;
use coracle_storage::state::MapEngines;
use tokio::time::Instant;

use crate::cluster::SHARD;
use crate::learners::soon;
use crate::ring_harness::{AT, Ring, position, rules};

/// Fixes the newest version, as a backup does.
async fn fix(ring: &Ring, arc: (u64, u64)) -> ArcAtVersion {
    let leader = ring.leading(SHARD).await;
    let fixed = leader.fix_version(None).await.expect("the replica leads");
    let applied = leader.wait_for_version(fixed, soon()).await.expect("the replica leads");
    ArcAtVersion { arc, version: fixed.version, index: applied.index, rules: rules() }
}

async fn checkpoint(ring: &Ring, node: NodeId, dir: &str) {
    let group = ring.caught_up(node, SHARD).await;
    group.checkpoint(dir.into()).await.expect("a healthy disk");
}

/// Returns `key=value` for each key, in slices of a few keys.
fn read(
    ring: &Ring,
    node: NodeId,
    dir: &str,
    wanted: &ArcAtVersion,
) -> Result<Vec<String>, CheckpointError> {
    let engines = MapEngines::new(Arc::new(ring.cluster.disks[&node].clone()));
    let reader = ArcReader::open(&engines, Path::new(dir), wanted.clone())?;
    let (mut found, mut next) = (Vec::new(), Some(ResumeKey::default()));
    while let Some(from) = next {
        let slice = reader.read(&from, 100, |live| {
            found.push(format!("{}={}", live.key.escape_ascii(), live.value.escape_ascii()));
            ControlFlow::Continue(())
        })?;
        next = slice.next;
    }
    Ok(found)
}

/// Returns the keys of `Ring::fill(0..10)` whose positions pass the test.
fn filled(is_inside: impl Fn(u64) -> bool) -> Vec<String> {
    let inside = (0..10).filter(|n| is_inside(position(&format!("k{n}"))));
    inside.map(|n| format!("k{n}=v{n}")).collect()
}

#[tokio::test(start_paused = true)]
async fn followers_checkpoint_holds_exactly_the_writes_up_to_the_version() {
    let ring = Ring::new().await;
    ring.fill(0..9).await;
    let (node, follower) = ring.cluster.follower().await;
    checkpoint(&ring, node, "/early").await;
    ring.fill(9..10).await;
    let wanted = fix(&ring, (0, 0)).await;
    follower.wait_for_index(wanted.index, soon()).await.expect("the follower is healthy");
    follower.checkpoint("/idle".into()).await.expect("a healthy disk");
    ring.put("k0", "later").await;
    ring.put("new", "later").await;
    checkpoint(&ring, node, "/late").await;
    for dir in ["/idle", "/late"] {
        assert_eq!(read(&ring, node, dir, &wanted).expect("complete"), filled(|_| true), "{dir}");
    }
    let early = read(&ring, node, "/early", &wanted);
    assert!(matches!(early, Err(CheckpointError::Behind { .. })), "{early:?}");
    assert_eq!(follower.wait_for_index(u64::MAX, Instant::now()).await, Err(GroupError::TooStale));
}

#[tokio::test(start_paused = true)]
async fn checkpoint_after_a_split_supplies_only_the_parents_arc() {
    let ring = Ring::new().await;
    ring.fill(0..10).await;
    let before = fix(&ring, (0, 0)).await;
    ring.split().await;
    let after = fix(&ring, (0, AT)).await;
    checkpoint(&ring, NodeId(1), "/copy").await;
    let whole = read(&ring, NodeId(1), "/copy", &before);
    assert!(matches!(whole, Err(CheckpointError::OtherArc)), "{whole:?}");
    let lower = filled(|position| position < AT);
    assert!((1..10).contains(&lower.len()), "both arcs have keys");
    assert_eq!(read(&ring, NodeId(1), "/copy", &after).expect("complete"), lower);
}
