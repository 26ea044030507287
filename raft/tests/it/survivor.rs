//! Tests rebuilding a group from one replica. Catches the loss of an acknowledged write that the
//! survivor has logged but not applied, a retry that is applied again, and a rebuild that cannot be
//! repeated after a power loss.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_raft::apply::Outcome;
use coracle_raft::clock::Clock;
use coracle_raft::command::Write;
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::entity_rules::EntityRules;
use coracle_raft::group::{Group, SplitPlan};
use coracle_raft::host::{Host, Rebuild};
use coracle_raft::testing::{NoPeers, WallClock};
use coracle_raft::types::{NodeId, ShardId};
use coracle_storage::ReplicaId;
use coracle_storage_env::fs::faulty::{FaultyFs, FsOp, Loss};
use coracle_storage_env::testing::VirtualExec;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::cluster::SHARD;
use crate::commit_notices::Harness;
use crate::learners::{soon, until};
use crate::lock_waits::prepare;
use crate::virtual_host::{new_host, put_request};

const REBUILT: ShardId = ShardId(1_000);

/// Starts a host as a node does, with these replicas stopped.
pub(crate) async fn boot(disk: &FaultyFs, stopped: &[ReplicaId]) -> Arc<Host> {
    let (host, recovery) = new_host(disk.clone(), VirtualExec::default(), Arc::new(NoPeers));
    host.quarantine(stopped, "a recovery replaces its group").await;
    host.open_all(&recovery).await.expect("the host opens");
    host
}

/// Plans the rebuild of a survivor, as of now.
pub(crate) fn rebuild_of(survivor: ReplicaId, node: NodeId) -> Rebuild {
    let descriptor = Descriptor { shard: REBUILT.0, ring: 0, arc: Some((0, 0)), epoch: 1_000 };
    let lost_until_ms = WallClock.now_ms();
    let (survivor, rules) = (Some(survivor), EntityRules::default());
    let (intact, replica) = (Vec::new(), ReplicaId(2_000));
    Rebuild { survivor, intact, replica, node, descriptor, rules, lost_until_ms }
}

/// Returns the version of a write, unless it is refused.
async fn write(group: &Group, request: &Write) -> Option<u64> {
    match group.write(request.clone(), soon()).await.ok()?.reply.outcome {
        Outcome::Applied { version, .. } => Some(version),
        _ => None,
    }
}

/// Returns the version of the key `k` that a replica has applied.
async fn applied_version(group: &Group) -> Option<u64> {
    let read = group.read_local(0, soon(), |view| {
        view.reader.get_at(1, b"k", u64::MAX).expect("readable").map(|found| found.version)
    });
    read.await.expect("the replica runs")
}

#[tokio::test(start_paused = true)]
async fn acknowledged_write_that_the_survivor_has_only_logged_is_kept() {
    let harness = Harness::start().await;
    let (acknowledged, lost) = (put_request(2), put_request(3));
    let version = write(&harness.leader, &acknowledged).await;
    assert!(version.is_some(), "a healthy group");
    sleep(Duration::from_millis(5)).await;
    assert!(applied_version(&harness.follower).await < version, "the commit notice waits");

    let (host, survivor) = (harness.follower_host(), harness.follower.replica());
    host.quarantine(&[survivor], "a recovery replaces its group").await;
    let rebuild = rebuild_of(survivor, NodeId(survivor.0));
    host.rebuild(rebuild.clone()).await.expect("an intact survivor");
    host.rebuild(rebuild).await.expect("it can be repeated");

    let group = host.group(REBUILT).expect("the new group runs");
    until("the new group has a leader", || group.leads()).await;
    assert_eq!(applied_version(&group).await, version);
    assert_eq!(write(&group, &acknowledged).await, version, "a retry gets its stored result");
    assert_eq!(write(&group, &lost).await, None, "the lost nodes may have applied it");
    assert_eq!(applied_version(&group).await, version);
}

#[tokio::test(start_paused = true)]
async fn both_halves_of_a_logged_split_come_from_one_survivor() {
    let (harness, at) = (Harness::start().await, 4);
    let version = write(&harness.leader, &put_request(2)).await;
    let locks = [prepare(&harness.leader, at - 1).await, prepare(&harness.leader, at).await];
    let replicas = (1..=3).map(|id| (ReplicaId(id), ReplicaId(10 + id))).collect();
    let epoch = harness.leader.descriptor().expect("the group runs").epoch;
    let plan = SplitPlan { epoch, at, child: ShardId(77), replicas, rules: EntityRules::default() };
    harness.cut_follower_off_after_an_entry().await;
    harness.leader.split(plan, soon()).await.expect("a healthy group");
    sleep(Duration::from_millis(5)).await;

    let (host, survivor) = (harness.follower_host(), harness.follower.replica());
    let survey = host.survey(&harness.follower).await.expect("a healthy disk");
    assert_eq!(survey.splits_at, [at], "it has logged the split, and not applied it");
    host.quarantine(&[survivor], "a recovery replaces its group").await;
    for (id, arc) in [(1_000, (0, at)), (1_001, (at, 0))] {
        let descriptor = Descriptor { shard: id, ring: 0, arc: Some(arc), epoch: 1_000 };
        let whole = rebuild_of(survivor, NodeId(survivor.0));
        let half = Rebuild { replica: ReplicaId(id), descriptor, ..whole };
        host.rebuild(half).await.expect("the survivor holds both halves");
    }
    let upper = host.group(ShardId(1_001)).expect("the new group runs");
    assert_eq!(applied_version(&upper).await, version);
    for (id, lock) in [1_000, 1_001].into_iter().zip(&locks) {
        let held = host.group(ShardId(id)).expect("the new group runs").locks();
        assert_eq!(held.iter().collect::<Vec<_>>(), [lock], "each half has only its own lock");
    }
}

#[tokio::test(start_paused = true)]
async fn rebuild_can_be_repeated_after_a_power_loss_at_any_step() {
    let (disk, survivor, node) = (FaultyFs::new(1), ReplicaId(1), NodeId(1));
    let host = boot(&disk, &[]).await;
    let initial = Descriptor { shard: SHARD.0, ring: 0, arc: Some((0, 0)), epoch: 1 };
    let group = host.create(survivor, initial).await.expect("a new replica");
    group.initialize(BTreeMap::from([(survivor.0, node)])).await.expect("a new group");
    until("the group starts", || group.leads() && group.descriptor().is_some()).await;
    let version = write(&group, &put_request(1)).await;
    assert!(version.is_some(), "a healthy group");
    host.quarantine(&[survivor], "a recovery replaces its group").await;

    let (forks, watched) = (Arc::new(Mutex::new(Vec::new())), disk.clone());
    let seen = forks.clone();
    disk.set_hook(Some(Arc::new(move |op, _| {
        if op != FsOp::Read {
            seen.lock().push(watched.fork());
        }
    })));
    let rebuild = rebuild_of(survivor, node);
    host.rebuild(rebuild.clone()).await.expect("an intact survivor");
    disk.set_hook(None);
    let mut forks = std::mem::take(&mut *forks.lock());
    forks.push(disk.fork());

    for (step, fork) in forks.iter().enumerate() {
        let host = boot(&fork.crash(Loss::All), &[survivor]).await;
        let rebuilt = host.rebuild(rebuild.clone()).await;
        assert!(rebuilt.is_ok(), "step {step}: {rebuilt:?}, {:?}", host.failed());
        let group = host.group(REBUILT).expect("the new group runs");
        assert_eq!(applied_version(&group).await, version, "step {step}");
        host.shutdown().await;
    }
}
