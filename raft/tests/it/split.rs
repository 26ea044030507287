//! Tests splits on three hosts. Catches writes that are lost, duplicated or served by the wrong
//! half; a missing or duplicate child after a crash; a resurrected child; and a replica that never
//! gets its child.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::entity::EntityRule;
use coracle_raft::apply::{CHILD_START, Outcome};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{Change, Lifetime};
use coracle_raft::error::ChangeError;
use coracle_raft::group::{Group, SplitPlan};
use coracle_raft::host::ReplicaCondition;
use coracle_raft::types::{NodeId, Position, Role, ShardId};
use coracle_storage::ReplicaId;
use coracle_storage_env::Failpoint;
use tokio::time::Instant;

use crate::cluster::{Env, FailpointHook, SHARD};
use crate::learners::{FOURTH, LEARNER, soon, until};
use crate::ring_harness::{AT, CHILD, Ring, child_of, position};

/// Partitions keys into the lower and upper half.
fn sides(keys: std::ops::Range<u32>) -> (Vec<u32>, Vec<u32>) {
    keys.partition(|n| position(&format!("k{n}")) < AT)
}

/// Runs on threads, so that the writes race with the jobs that prepare and create the child.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_during_a_split_apply_once() {
    let ring = Ring::on(Env::Real).await;
    ring.fill(0..40).await;
    let over = AtomicBool::new(false);
    let counting = async {
        let mut count = 0;
        // Write to both halves, and continue for a while after the split.
        let mut more = 20;
        while more > 0 {
            count += 1;
            for counter in ["a", "b", "c", "d", "e", "f"] {
                assert_eq!(ring.count(counter).await, count, "{counter}: lost, or applied twice");
            }
            more -= i32::from(over.load(Ordering::SeqCst));
        }
        count
    };
    let splitting = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        ring.prepare_children().await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        let split = ring.split().await;
        over.store(true, Ordering::SeqCst);
        split
    };
    let (count, split) = tokio::join!(counting, splitting);
    let split = split.expect("no node crashed");
    assert_eq!(
        split.parent,
        Descriptor { shard: 1, ring: 0, arc: Some((0, AT)), epoch: split.child.epoch }
    );
    assert_eq!(split.child.arc, Some((AT, 0)));
    ring.check(0..40).await;
    let holders: BTreeSet<_> = {
        let mut holders = BTreeSet::new();
        for counter in ["a", "b", "c", "d", "e", "f"] {
            holders.insert(ring.put(&format!("{counter}-holder"), "x").await.0);
            assert_eq!(ring.get(counter).await, Some(count.to_string()));
        }
        holders
    };
    assert_eq!(holders, BTreeSet::from([SHARD, CHILD]));
    ring.agree((1..=3).map(NodeId)).await;
    // Each half serves only its own keys.
    let (lower, upper) = sides(0..40);
    assert!(!lower.is_empty() && !upper.is_empty());
    for n in lower {
        assert_eq!(ring.put(&format!("k{n}"), &format!("v{n}")).await.0, SHARD);
    }
    for n in upper {
        assert_eq!(ring.put(&format!("k{n}"), &format!("v{n}")).await.0, CHILD);
    }
}

/// Returns a hook that halts at a failpoint, and a flag that is set when it is reached.
pub(crate) fn stop_at(step: Failpoint) -> (FailpointHook, Arc<AtomicBool>) {
    let reached = Arc::new(AtomicBool::new(false));
    let seen = reached.clone();
    let failpoint: FailpointHook = Arc::new(move |at| {
        if at == step {
            seen.store(true, Ordering::SeqCst);
        }
        at != step
    });
    (failpoint, reached)
}

/// Starts a split and waits for a condition. `ahead` prepares the child stores first.
async fn split_until(ring: &Ring, ahead: bool, what: &str, come: impl Fn() -> bool) {
    let group = ring.leading(SHARD).await;
    let splitting = async {
        if ahead {
            // A node halted at the failpoint never returns.
            let _ = tokio::time::timeout(Duration::from_millis(500), ring.prepare_children()).await;
        }
        let _ = group.split(Ring::plan(&group), Instant::now() + Duration::from_secs(1)).await;
    };
    tokio::join!(splitting, until(what, come));
}

/// Crashes one node at each step of a split, losing unsynced writes, and restarts it.
async fn crash_at_each_step(leads: bool) {
    for (round, step) in Failpoint::SPLIT.into_iter().enumerate() {
        let mut ring = Ring::new().await;
        ring.fill(0..20).await;
        let led = ring.leading(SHARD).await.status().leader;
        let nodes = (1..=3).map(NodeId);
        let node = nodes.clone().find(|node| (led == Some(*node)) == leads).expect("three nodes");
        let (failpoint, reached) = stop_at(step);
        ring.cluster.nodes[&node].set_failpoint(failpoint);
        // Prepared and unprepared children both pass all these steps.
        let ahead = leads || step == Failpoint::SplitExpected;
        let is_there = || reached.load(Ordering::SeqCst);
        split_until(&ring, ahead, &format!("{step:?} is reached"), is_there).await;
        ring.cluster.stop(node).await;
        ring.split().await;
        ring.fill(20..30).await;
        ring.cluster.restart(node, 2 + round as u64).await;
        let child = ring.caught_up(node, CHILD).await;
        let parent = ring.caught_up(node, SHARD).await;
        assert_eq!(child.replica().0, child_of(parent.replica().0), "{step:?}");
        assert_eq!(child.descriptor().and_then(|known| known.arc), Some((AT, 0)), "{step:?}");
        assert_eq!(parent.descriptor().and_then(|known| known.arc), Some((0, AT)), "{step:?}");
        assert_eq!(ring.cluster.nodes[&node].host.failed(), Vec::<String>::new(), "{step:?}");
        ring.check(0..30).await;
        ring.agree(nodes).await;
    }
}

#[tokio::test(start_paused = true)]
async fn split_survives_a_follower_crash_at_any_step() {
    crash_at_each_step(false).await;
}

#[tokio::test(start_paused = true)]
async fn split_survives_a_leader_crash_at_any_step() {
    crash_at_each_step(true).await;
}

#[tokio::test(start_paused = true)]
async fn split_survives_a_full_crash_at_any_step() {
    for (round, step) in Failpoint::SPLIT.into_iter().enumerate() {
        let mut ring = Ring::new().await;
        ring.fill(0..10).await;
        let mut all = Vec::new();
        for node in ring.cluster.nodes.values() {
            let (failpoint, reached) = stop_at(step);
            node.set_failpoint(failpoint);
            all.push(reached);
        }
        let reached = || all.iter().all(|reached| reached.load(Ordering::SeqCst));
        split_until(&ring, round % 2 == 0, "all nodes reach the failpoint", reached).await;
        for node in (1..=3).map(NodeId) {
            ring.cluster.stop(node).await;
        }
        for node in (1..=3).map(NodeId) {
            ring.cluster.restart(node, 2).await;
        }
        ring.split().await;
        ring.fill(10..20).await;
        ring.check(0..20).await;
        ring.agree((1..=3).map(NodeId)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn unused_prepared_child_is_discarded() {
    let mut ring = Ring::new().await;
    ring.fill(0..10).await;
    ring.prepare_children().await;
    let node = NodeId(1);
    let parent = ring.cluster.nodes[&node].host.group(SHARD).expect("the replica runs").replica();
    let child = ReplicaId(child_of(parent.0));
    let host = ring.cluster.nodes[&node].host.clone();
    assert_eq!(host.condition(child), ReplicaCondition::Absent);
    assert!(ring.cluster.disks[&node].exists_under_shards(child.0));
    host.destroy(CHILD, child).await.expect("a prepared child can be destroyed");
    assert!(!ring.cluster.disks[&node].exists_under_shards(child.0));
    drop(host);
    for node in [NodeId(1), NodeId(2)] {
        ring.cluster.stop(node).await;
        ring.cluster.restart(node, 2).await;
        ring.caught_up(node, SHARD).await;
    }
    assert!(!ring.cluster.disks[&NodeId(2)].exists_under_shards(child_of(12)));
    assert_eq!(ring.cluster.nodes[&NodeId(2)].host.failed(), Vec::<String>::new());
    ring.check(0..10).await;
}

#[tokio::test(start_paused = true)]
async fn mismatched_split_plan_is_refused() {
    let ring = Ring::new().await;
    ring.fill(0..3).await;
    let group = ring.leading(SHARD).await;
    let plan = Ring::plan(&group);
    let before = group.descriptor();
    let refused = async |plan: SplitPlan| {
        let refused = group.split(plan, soon()).await.expect_err("an invalid plan");
        assert_eq!(group.descriptor(), before);
        refused
    };
    let late = SplitPlan { epoch: plan.epoch + 1, ..plan.clone() };
    assert_eq!(refused(late).await, ChangeError::StaleEpoch { epoch: plan.epoch });
    for at in [0, u64::MAX] {
        // The last position is inside the arc, the first is not.
        if at == 0 {
            let why = refused(SplitPlan { at, ..plan.clone() }).await;
            assert!(matches!(why, ChangeError::Refused(_)), "{why:?}");
        }
    }
    let mut few = plan.clone();
    few.replicas.pop_first();
    let mut same = plan.clone();
    same.replicas.insert(ReplicaId(11), ReplicaId(child_of(12)));
    let mut own = plan.clone();
    own.replicas.insert(ReplicaId(11), ReplicaId(12));
    for plan in [few, same, own, SplitPlan { child: SHARD, ..plan.clone() }] {
        let why = refused(plan).await;
        assert!(matches!(why, ChangeError::Refused(_)), "{why:?}");
    }
    let follower = ring.groups().map(|(_, group)| group).find(|group| !group.leads());
    let elsewhere = follower.expect("a follower").split(plan.clone(), soon()).await;
    assert!(matches!(elsewhere, Err(ChangeError::NotLeader { .. })), "{elsewhere:?}");
    group.split(plan.clone(), soon()).await.expect("a valid plan");
    let again = group.split(plan, soon()).await;
    assert!(matches!(again, Err(ChangeError::StaleEpoch { .. })), "{again:?}");
}

#[tokio::test(start_paused = true)]
async fn retry_after_a_split_finds_its_result_in_the_child() {
    let ring = Ring::new().await;
    let upper = (0..).map(|n| format!("k{n}")).find(|key| position(key) >= AT).expect("half");
    let request = ring.request(&upper, Change::Increment { by: 5 });
    let (shard, first) = ring.write(&request).await;
    assert_eq!((shard, first.duplicate), (SHARD, false));
    ring.split().await;
    let (shard, again) = ring.write(&request).await;
    assert_eq!((shard, again.duplicate), (CHILD, true));
    assert_eq!(again.outcome, first.outcome);
    assert_eq!(
        (again.term, again.index),
        (CHILD_START.term, CHILD_START.index),
        "the child's position"
    );
    assert_eq!(ring.get(&upper).await, Some("5".to_owned()));
    let next = ring.count(&upper).await;
    assert_eq!(next, 6);
    // A write that the parent refused after the split is new to the child.
    let parent = ring.leading(SHARD).await;
    let request = ring.request(&upper, Change::Increment { by: 1 });
    let sent = parent.write(request.clone(), soon()).await.expect("a reply");
    assert!(matches!(sent.reply.outcome, Outcome::StaleRoute { .. }), "{sent:?}");
    let (shard, applied) = ring.write(&request).await;
    assert_eq!((shard, applied.duplicate), (CHILD, false));
}

#[tokio::test(start_paused = true)]
async fn child_versions_exceed_all_served_versions() {
    let ring = Ring::new().await;
    ring.fill(0..5).await;
    let parent = ring.leading(SHARD).await;
    let fixed = parent.fix_version(None).await.expect("the replica leads");
    let split = ring.split().await.expect("no node crashed");
    assert!(split.version > fixed.version, "a served version is not reused");
    let upper = (0..).map(|n| format!("k{n}")).find(|key| position(key) >= AT).expect("half");
    let (_, reply) = ring.put(&upper, "new").await;
    let Outcome::Applied { version, .. } = reply.outcome else { unreachable!() };
    assert!(version > split.version);
    let child = ring.leading(CHILD).await;
    let old = child.fix_version(Some(fixed.version)).await.expect("the replica leads");
    let name = upper.clone();
    let look = move |state: &coracle_raft::state_machine::ReadView| {
        let found = state.reader.get_at(1, name.as_bytes(), fixed.version).expect("readable");
        found.map(|found| found.value)
    };
    let read = child.read_at(old, soon(), look).await.expect("as before the split");
    assert_ne!(read.as_deref(), Some(&b"new"[..]));
}

#[tokio::test(start_paused = true)]
async fn a_read_replica_gets_its_child_as_the_voters_do() {
    let mut ring = Ring::new().await;
    ring.fill(0..10).await;
    drop(ring.cluster.make_learner().await);
    ring.cluster.add_learner().await;
    ring.caught_up(FOURTH, SHARD).await;
    ring.split().await;
    ring.fill(10..20).await;
    let child = ring.caught_up(FOURTH, CHILD).await;
    assert_eq!(child.replica(), ReplicaId(child_of(LEARNER.0)));
    let role = |id: u64| child.status().members[&id].role;
    assert_eq!(role(child_of(LEARNER.0)), Role::Learner);
    assert_eq!(role(child_of(11)), Role::Voter);
    ring.agree((1..=4).map(NodeId)).await;
}

/// Stops a follower, splits, purges the parent's log past the follower, and restarts it. Returns
/// its node.
async fn left_behind(ring: &mut Ring) -> NodeId {
    ring.fill(0..10).await;
    let led = ring.leading(SHARD).await.status().leader;
    let node = (1..=3).map(NodeId).find(|node| led != Some(*node)).expect("three nodes");
    ring.cluster.stop(node).await;
    ring.split().await;
    let body = "x".repeat(200 << 10);
    let lower = (0..).map(|n| format!("b{n}")).find(|key| position(key) < AT).expect("half");
    let purged = |ring: &Ring| {
        let status = ring.leader(SHARD).map(|group| group.status());
        status.is_some_and(|status| status.purged.is_some_and(|at| at.index >= 25))
    };
    let deadline = Instant::now() + Duration::from_secs(60);
    while !purged(ring) {
        assert!(Instant::now() < deadline, "the log was not purged");
        ring.put(&lower, &body).await;
        // The purge follows a timer. Unpaced writes would grow the snapshot to hundreds of MiB.
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    ring.cluster.restart(node, 2).await;
    node
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_takes_the_split_by_snapshot_gets_its_child_by_snapshot() {
    let mut ring = Ring::new().await;
    let node = left_behind(&mut ring).await;
    let parent = ring.caught_up(node, SHARD).await;
    assert_eq!(parent.descriptor().and_then(|known| known.arc), Some((0, AT)));
    let host = ring.cluster.nodes[&node].host.clone();
    assert!(host.group(CHILD).is_none(), "the snapshot skipped the split");
    // Act as the controller, which creates replicas that are in the map but missing on their node.
    let replica = ReplicaId(child_of(parent.replica().0));
    assert_eq!(host.condition(replica), ReplicaCondition::Absent);
    let initial = ring.leading(CHILD).await.descriptor().expect("described");
    host.create(replica, initial).await.expect("a new replica");
    ring.caught_up(node, CHILD).await;
    ring.fill(10..20).await;
    ring.agree((1..=3).map(NodeId)).await;
}

#[tokio::test(start_paused = true)]
async fn late_split_creates_its_child_unless_destroyed() {
    for destroyed in [false, true] {
        let mut ring = Ring::new().await;
        ring.fill(0..10).await;
        let led = ring.leading(SHARD).await.status().leader;
        let node = (1..=3).map(NodeId).find(|node| led != Some(*node)).expect("three nodes");
        let host = ring.cluster.nodes[&node].host.clone();
        let (failpoint, reached) = stop_at(Failpoint::SplitJudged);
        ring.cluster.nodes[&node].set_failpoint(failpoint);
        ring.split().await;
        until("the node reaches the split", || reached.load(Ordering::SeqCst)).await;
        let parent = host.group(SHARD).expect("the replica runs").replica();
        let replica = ReplicaId(child_of(parent.0));
        let initial = ring.leading(CHILD).await.descriptor().expect("described");
        if destroyed {
            host.destroy(CHILD, replica).await.expect("an unused id can be destroyed");
        } else {
            // An empty child would stop the parent from creating the real one, and the parent would
            // still drop the keys.
            let early = host.create(replica, initial).await.err().expect("refused").to_string();
            assert!(early.contains("still holds keys of"), "{early}");
        }
        drop(host);
        ring.cluster.stop(node).await;
        ring.fill(10..20).await;
        ring.cluster.restart(node, 2).await;
        let parent = ring.caught_up(node, SHARD).await;
        assert_eq!(parent.descriptor().and_then(|known| known.arc), Some((0, AT)));
        let host = ring.cluster.nodes[&node].host.clone();
        if destroyed {
            assert!(host.group(CHILD).is_none(), "the child was resurrected");
            assert_eq!(host.failed(), Vec::<String>::new());
            assert!(!ring.cluster.disks[&node].exists_under_shards(replica.0));
        } else {
            ring.agree((1..=3).map(NodeId)).await;
        }
        ring.check(0..20).await;
    }
}

#[tokio::test(start_paused = true)]
async fn views_are_whole_at_once_after_a_second_split() {
    let ring = Ring::new().await;
    ring.fill(0..20).await;
    ring.split().await.expect("no node crashed");
    let tidied = |group: &Group| group.merge_status().clean_epoch.is_some();
    let group = ring.leading(SHARD).await;
    until("the first split is flushed", || tidied(&group)).await;
    let plan = Ring::plan(&group);
    let third = |replica: ReplicaId| ReplicaId(replica.0 + 1_000);
    let plan = SplitPlan {
        at: AT / 2,
        child: ShardId(77),
        replicas: plan.replicas.keys().map(|replica| (*replica, third(*replica))).collect(),
        ..plan
    };
    group.split(plan, soon()).await.expect("no node crashed");
    let whole = group.read(soon(), |state| state.is_complete(1)).await.expect("the replica leads");
    assert!(whole, "the arc kept at the first split covers the current arc");
}

#[tokio::test(start_paused = true)]
async fn command_above_the_limit_of_the_log_is_refused_and_the_leader_goes_on() {
    let ring = Ring::new().await;
    let group = ring.leading(SHARD).await;
    let mut plan = Ring::plan(&group);
    plan.rules.keyspaces = (1..1_000_000).map(|id| (id, EntityRule::Whole)).collect();
    let refused = group.split(plan, soon()).await;
    let is_too_large = |why: &str| why.contains("a log entry may have 8388608");
    assert!(matches!(&refused, Err(ChangeError::Refused(why)) if is_too_large(why)), "{refused:?}");
    group.split(Ring::plan(&group), soon()).await.expect("it still leads");
}

trait ShardDirs {
    fn exists_under_shards(&self, replica: u64) -> bool;
}

impl ShardDirs for coracle_storage_env::fs::faulty::FaultyFs {
    fn exists_under_shards(&self, replica: u64) -> bool {
        use coracle_storage_env::fs::Fs as _;
        self.exists(std::path::Path::new(&format!("/shards/{replica:016x}")))
    }
}

#[tokio::test(start_paused = true)]
async fn child_starts_with_a_purged_log() {
    let ring = Ring::new().await;
    ring.put("k0", "v0").await;
    ring.split().await;
    let child: Arc<Group> = ring.leading(CHILD).await;
    let status = child.status();
    assert_eq!(status.purged, Some(CHILD_START));
    assert_eq!(status.members.keys().copied().collect::<Vec<_>>(), [21, 22, 23]);
    until("the child applies its leader's first entry", || {
        child.status().applied.is_some_and(|at| at > Position { term: 0, index: 1 })
    })
    .await;
    let value = Bytes::from_static(b"x");
    let request = ring.request("k0", Change::Put { value, lifetime: Lifetime::FOREVER });
    ring.write(&request).await;
}

/// With their parent's size, the halves would be due for another split.
#[tokio::test(start_paused = true)]
async fn halves_report_their_own_bytes_at_once() {
    let ring = Ring::new().await;
    for n in 0..100 {
        ring.put(&format!("k{n}"), &"x".repeat(2_000)).await;
    }
    let whole = ring.leading(SHARD).await.state_bytes();
    ring.split().await;
    for node in (1..=3).map(NodeId) {
        for shard in [SHARD, CHILD] {
            let group = ring.caught_up(node, shard).await;
            assert_eq!(group.merge_status().clean_epoch, None, "the cleanup has run");
            let bytes = group.state_bytes();
            assert!(bytes.abs_diff(whole / 2) < whole / 10, "{shard} has {bytes} of {whole}");
        }
    }
}
