//! Tests merges on three hosts. Catches lost or duplicated writes, a frozen group that serves,
//! resurrected out-of-range keys, and a crash or cancellation that leaves a key in no group or in
//! two.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_raft::apply::{GroupState, Outcome};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{Change, Lifetime, Settings, Write};
use coracle_raft::error::ChangeError;
use coracle_raft::group::{MergePlan, PrepareMerge, SplitPlan};
use coracle_raft::host::{Rebuild, ReplicaCondition};
use coracle_raft::raft_status::RaftRole;
use coracle_raft::state_machine::ReadView;
use coracle_raft::types::{NodeId, ShardId};
use coracle_storage::ReplicaId;
use coracle_storage::state::{IndexedBatch, MapEngines, OpenState, ReplicaState};
use coracle_storage_env::Failpoint;
use coracle_storage_env::fs::Fs;
use coracle_storage_env::testing;
use tokio::time::{Instant, timeout};

use crate::cluster::{Env, SHARD};
use crate::learners::{FOURTH, LEARNER, soon, until};
use crate::ring_harness::{AT, CHILD, KEYSPACE, Ring, child_of, position, rules};
use crate::split::stop_at;
use crate::survivor::{boot, rebuild_of};

const MERGE: u64 = 77;

fn nodes() -> impl Iterator<Item = NodeId> + Clone {
    (1..=3).map(NodeId)
}

/// Returns a key in the upper half.
fn upper() -> String {
    (0..).map(|n| format!("k{n}")).find(|key| position(key) >= AT).expect("half")
}

impl Ring {
    /// Waits for the GC threshold to pass the present, then compacts every replica, which drops
    /// tombstones and the versions below them.
    async fn compact_history(&self, shard: ShardId) {
        let group = self.leading(shard).await;
        let short = Settings {
            keyspace: KEYSPACE,
            history_ms: 0,
            revision: 1,
            change_log_off: false,
            indexes: None,
        };
        group.update_settings(vec![short]).await.expect("the replica leads");
        let now = group.fix_version(None).await.expect("the replica leads").version;
        let until = Instant::now() + Duration::from_secs(30);
        while nodes().any(|node| {
            let group = self.cluster.nodes[&node].host.group(shard);
            group.is_none_or(|group| group.threshold(KEYSPACE) <= now)
        }) {
            assert!(Instant::now() < until, "the GC threshold does not advance");
            let _ = self.leading(shard).await.update_settings(Vec::new()).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        for node in nodes() {
            let host = &self.cluster.nodes[&node].host;
            let group = host.group(shard).expect("the replica exists");
            while host.reclaim(group.clone()).await.is_err() {
                assert!(Instant::now() < until, "reclaim keeps failing");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }

    /// Opens a replica's store on a stopped node.
    fn on_disk(&self, node: NodeId, replica: u64) -> IndexedBatch {
        let engines = MapEngines::new(Arc::new(self.cluster.disks[&node].clone()));
        let dir = format!("/shards/{replica:016x}");
        let store = ReplicaState::open(&engines, dir.as_ref(), OpenState { create: false });
        store.expect("the store exists").indexed_batch()
    }

    /// Runs a merge and crashes a follower of the lower half once it has found its neighbour. Its
    /// log durably records the absorb entry as committed.
    async fn crash_in_absorb(&mut self) -> NodeId {
        let led = self.leading(SHARD).await.status().leader;
        let node = nodes().find(|node| led != Some(*node)).expect("three nodes");
        let (failpoint, reached) = stop_at(Failpoint::NeighbourFound);
        self.cluster.nodes[&node].set_failpoint(failpoint);
        tokio::select! {
            () = self.merge() => {}
            () = until("the neighbour is found", || reached.load(Ordering::SeqCst)) => {}
        }
        let whole = |known: Descriptor| known.arc == Some((0, 0));
        until("the others have merged", || {
            self.leader(SHARD).and_then(|group| group.descriptor()).is_some_and(whole)
        })
        .await;
        // As clients do, these writes name the merged epoch.
        let epoch = self.leading(SHARD).await.descriptor().expect("it has merged").epoch;
        for n in 20..30 {
            let put = Change::Put { value: format!("v{n}").into(), lifetime: Lifetime::FOREVER };
            let request = Write { epoch, ..self.request(&format!("k{n}"), put) };
            let (_, reply) = self.write(&request).await;
            assert!(matches!(reply.outcome, Outcome::Applied { .. }), "{reply:?}");
        }
        self.cluster.stop(node).await;
        node
    }

    fn prepare(&self, shard: ShardId, epoch: u64) -> PrepareMerge {
        let other = if shard == SHARD { CHILD } else { SHARD };
        let absorbs = shard == SHARD;
        let members = self.leader(shard).map(|group| group.status().members.into_keys());
        let replicas = members.into_iter().flatten().map(ReplicaId).collect();
        PrepareMerge { merge: MERGE, epoch, other, absorbs, replicas, rules: rules() }
    }

    fn epoch_of(&self, shard: ShardId) -> u64 {
        let group = self.leader(shard);
        group.and_then(|group| group.descriptor()).map_or(0, |descriptor| descriptor.epoch)
    }

    /// Returns whether every node has a replica of the shard that satisfies `holds`.
    fn all(
        &self,
        shard: ShardId,
        holds: impl Fn(&coracle_raft::group::MergeStatus) -> bool,
    ) -> bool {
        nodes().all(|node| {
            let group = self.cluster.nodes.get(&node).and_then(|node| node.host.group(shard));
            group.is_some_and(|group| holds(&group.merge_status()))
        })
    }

    /// Freezes the upper half, retrying as needed.
    async fn freeze(&self) {
        let until = Instant::now() + Duration::from_secs(30);
        while !self.all(CHILD, |status| status.frozen.is_some()) {
            assert!(Instant::now() < until, "not all replicas froze");
            for shard in [SHARD, CHILD] {
                if let Some(group) = self.leader(shard) {
                    let plan = self.prepare(shard, self.epoch_of(shard));
                    let _ = group.prepare_merge(plan, soon()).await;
                }
            }
            if let Some(group) = self.leader(CHILD) {
                let _ = group.freeze(MERGE, self.epoch_of(CHILD), soon()).await;
            }
            // A freeze waits up to a second for the cleanup, and each attempt costs entries.
            let is_clean = self.all(CHILD, |status| status.clean_epoch.is_some());
            tokio::time::sleep(Duration::from_millis(if is_clean { 10 } else { 200 })).await;
        }
    }

    fn plan_to_absorb(&self) -> Option<MergePlan> {
        let (into, from) = (self.leader(SHARD)?, self.leader(CHILD)?);
        let members = into.status().members.into_keys();
        Some(MergePlan {
            merge: MERGE,
            epoch: into.descriptor()?.epoch,
            other: from.descriptor()?,
            frozen_at: from.merge_status().frozen?.index,
            replicas: members.map(|id| (ReplicaId(id), ReplicaId(child_of(id)))).collect(),
            rules: rules(),
        })
    }

    /// Completes the merge from any intermediate state.
    pub(crate) async fn merge(&self) {
        let until = Instant::now() + Duration::from_secs(60);
        let whole = |ring: &Ring| {
            let group = ring.leader(SHARD).and_then(|group| group.descriptor());
            group.is_some_and(|known| known.arc == Some((0, 0)))
        };
        while !whole(self) {
            assert!(Instant::now() < until, "the neighbour was not absorbed");
            self.freeze().await;
            if let (Some(group), Some(plan)) = (self.leader(SHARD), self.plan_to_absorb()) {
                let _ = group.absorb(plan, Instant::now() + Duration::from_secs(2)).await;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let durable = |status: &coracle_raft::group::MergeStatus| {
            status.absorbed.is_some_and(|absorbed| absorbed.merge == MERGE && absorbed.flushed)
        };
        while !self.all(SHARD, durable) {
            assert!(Instant::now() < until, "not all replicas absorbed the neighbour");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        for node in nodes() {
            let host = self.cluster.nodes[&node].host.clone();
            let replica = ReplicaId(20 + node.0);
            host.destroy(CHILD, replica).await.expect("the absorbed replica is destroyed");
        }
        let end = Instant::now() + Duration::from_secs(20);
        loop {
            let group = self.leading(SHARD).await;
            if group.end_merge(MERGE, self.epoch_of(SHARD), soon()).await.is_ok() {
                break;
            }
            assert!(Instant::now() < end, "the merge does not end");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

pub(crate) async fn halves(keys: u32) -> Ring {
    halves_on(Env::Virtual, keys).await
}

async fn halves_on(env: Env, keys: u32) -> Ring {
    let ring = Ring::on(env).await;
    ring.fill(0..keys).await;
    ring.split().await;
    ring.leading(CHILD).await;
    ring
}

/// Runs on threads, so that the writes race with the jobs that freeze and absorb the neighbour.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_during_a_merge_apply_once() {
    let ring = halves_on(Env::Real, 20).await;
    let over = AtomicBool::new(false);
    let counting = async {
        let (mut count, mut more) = (0, 10);
        while more > 0 {
            count += 1;
            for counter in ["a", "b", "c", "d", "e", "f"] {
                assert_eq!(ring.count(counter).await, count, "{counter}: lost, or applied twice");
            }
            more -= i32::from(over.load(Ordering::SeqCst));
        }
    };
    let merging = async {
        ring.merge().await;
        over.store(true, Ordering::SeqCst);
    };
    tokio::join!(counting, merging);
    ring.check(0..20).await;
    ring.agree_on(&[SHARD], nodes()).await;
    let group = ring.leading(SHARD).await;
    let status = group.merge_status();
    assert_eq!((status.merging, status.frozen), (None, None));
    assert!(nodes().all(|node| ring.cluster.nodes[&node].host.group(CHILD).is_none()));
}

/// A frozen group must not fix a version either: its next leader would not know that version.
#[tokio::test(start_paused = true)]
async fn frozen_group_serves_nothing_until_thawed_even_after_a_crash() {
    let mut ring = halves(10).await;
    let key = upper();
    ring.freeze().await;
    for round in 0..2 {
        for node in nodes() {
            let group = ring.cluster.nodes[&node].host.group(CHILD).expect("the replica exists");
            let look = |state: &ReadView| state.descriptor.clone();
            let held = group.read_local(0, soon(), look).await.expect("the replica runs");
            assert_eq!(held, None, "round {round}: n{} serves", node.0);
        }
        let group = ring.leading(CHILD).await;
        let look = |state: &ReadView| (state.descriptor.clone(), state.reader.is_cache_only());
        let cached = group.read_cached_first(soon(), look).await.expect("the replica leads");
        assert_eq!(cached, (None, true), "round {round}: cached reads see the freeze");
        let request = ring.request(&key, Change::Increment { by: 1 });
        let written = group.write(request, soon()).await.expect("a reply");
        assert!(matches!(written.reply.outcome, Outcome::StaleRoute { .. }), "{written:?}");
        let ahead = (testing::now_ms() + 450) << 16;
        let fixed = group.fix_version(Some(ahead)).await;
        assert!(fixed.is_err(), "{fixed:?} would be unknown to the next leader");
        if round == 0 {
            for node in nodes() {
                ring.cluster.stop(node).await;
                // A reported freeze is durable in the store, without log replay.
                let state = GroupState::load(&mut ring.on_disk(node, 20 + node.0));
                assert!(state.expect("readable").merge.frozen.is_some(), "n{}", node.0);
            }
            for node in nodes() {
                ring.cluster.restart(node, 2).await;
            }
        }
    }
    let before = ring.epoch_of(CHILD);
    let child = ring.leading(CHILD).await;
    let after = child.thaw(MERGE, before, soon()).await.expect("thawed");
    assert_eq!(after, before + 1);
    ring.check(0..10).await;
    let late = child.freeze(MERGE, before, soon()).await;
    assert!(matches!(late, Err(ChangeError::StaleEpoch { .. })), "{late:?}");
    ring.put(&key, "again").await;
}

#[tokio::test(start_paused = true)]
async fn commands_after_a_cancel_fail() {
    let ring = halves(5).await;
    let (into, from) = (ring.leading(SHARD).await, ring.leading(CHILD).await);
    let (left, right) = (ring.epoch_of(SHARD), ring.epoch_of(CHILD));
    // Cancel before the first step, so that all commands arrive late.
    from.thaw(MERGE, right, soon()).await.expect("a thaw needs no freeze");
    into.end_merge(MERGE, left, soon()).await.expect("an end needs no announcement");
    let passed = |error: ChangeError| matches!(error, ChangeError::StaleEpoch { .. });
    assert!(passed(into.prepare_merge(ring.prepare(SHARD, left), soon()).await.expect_err("late")));
    assert!(passed(
        from.prepare_merge(ring.prepare(CHILD, right), soon()).await.expect_err("late")
    ));
    assert!(passed(from.freeze(MERGE, right, soon()).await.expect_err("late")));
    // Cancel after the freeze.
    ring.freeze().await;
    let plan = ring.plan_to_absorb().expect("both groups have leaders");
    from.thaw(MERGE, ring.epoch_of(CHILD), soon()).await.expect("thawed");
    let epoch = ring.epoch_of(SHARD);
    into.end_merge(MERGE, epoch, soon()).await.expect("ended");
    assert!(passed(into.absorb(plan.clone(), soon()).await.expect_err("late")));
    let newer = MergePlan { epoch: ring.epoch_of(SHARD), ..plan };
    let refused = into.absorb(newer, soon()).await;
    assert_eq!(refused, Err(ChangeError::InProgress), "no such merge is in progress");
    ring.fill(5..10).await;
    ring.check(0..10).await;
    // A new merge can start.
    ring.merge().await;
    ring.check(0..10).await;
}

#[tokio::test(start_paused = true)]
async fn merge_blocks_membership_changes_and_splits() {
    let mut ring = halves(5).await;
    drop(ring.cluster.make_learner().await);
    let into = ring.leading(SHARD).await;
    let epoch = ring.epoch_of(SHARD);
    into.prepare_merge(ring.prepare(SHARD, epoch), soon()).await.expect("announced");
    into.prepare_merge(ring.prepare(SHARD, epoch), soon()).await.expect("idempotent");
    let refused = into.add_learner(LEARNER, FOURTH, epoch, soon()).await;
    assert_eq!(refused, Err(ChangeError::InProgress));
    let plan = SplitPlan { at: 1 << 62, child: ShardId(3), ..Ring::plan(&into) };
    assert_eq!(into.split(plan, soon()).await, Err(ChangeError::InProgress));
    let other = PrepareMerge { merge: MERGE + 1, ..ring.prepare(SHARD, epoch) };
    assert_eq!(into.prepare_merge(other, soon()).await, Err(ChangeError::InProgress));
    assert!(into.end_merge(MERGE + 1, epoch, soon()).await.is_err(), "another merge's id");
    let now = into.end_merge(MERGE, epoch, soon()).await.expect("ended");
    into.add_learner(LEARNER, FOURTH, now, soon()).await.expect("no merge is in progress");
}

#[tokio::test(start_paused = true)]
async fn a_key_that_was_deleted_in_the_neighbour_does_not_come_back() {
    let ring = Ring::new().await;
    let key = upper();
    ring.put(&key, "old").await;
    ring.split().await;
    let request = ring.request(&key, Change::Delete);
    assert_eq!(ring.write(&request).await.0, CHILD);
    ring.compact_history(CHILD).await;
    ring.merge().await;
    assert_eq!(ring.get(&key).await, None, "an out-of-range key was resurrected");
    // A retry of the delete finds the merged result, with a position in this log.
    let (shard, again) = ring.write(&request).await;
    assert_eq!((shard, again.duplicate), (SHARD, true));
    let (_, next) = ring.put(&key, "new").await;
    assert!(again.index < next.index && !next.duplicate);
    assert_eq!(ring.get(&key).await.as_deref(), Some("new"));
}

/// The event that follows a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum After {
    Nothing,
    AnotherLeads,
    AllDie,
}

#[tokio::test(start_paused = true)]
async fn learner_added_after_a_merge_gets_all_data() {
    for after in [After::Nothing, After::AnotherLeads, After::AllDie] {
        let mut ring = halves(20).await;
        ring.merge().await;
        match after {
            After::Nothing => {}
            After::AnotherLeads => {
                let before = ring.leading(SHARD).await;
                before.transfer_leadership(None, soon()).await.expect("the followers are healthy");
                until("the leader changes", || {
                    ring.leader(SHARD).is_some_and(|now| now.replica() != before.replica())
                })
                .await;
            }
            After::AllDie => {
                for node in nodes() {
                    ring.cluster.stop(node).await;
                }
                for node in nodes() {
                    ring.cluster.restart(node, 2).await;
                }
            }
        }
        drop(ring.cluster.make_learner().await);
        ring.cluster.add_learner().await;
        ring.fill(20..25).await;
        let learner = ring.caught_up(FOURTH, SHARD).await;
        assert_eq!(learner.status().failed, None, "{after:?}");
        ring.agree_on(&[SHARD], nodes().chain([FOURTH])).await;
        ring.check(0..25).await;
    }
}

#[tokio::test(start_paused = true)]
async fn no_version_is_fixed_below_what_the_neighbour_has_acknowledged() {
    let ring = halves(10).await;
    let tidy = || ring.all(CHILD, |it| it.clean_epoch.is_some());
    until("out-of-range keys are dropped", tidy).await;
    let (into, from) = (ring.leading(SHARD).await, ring.leading(CHILD).await);
    // Advance the neighbour's clock, as a leader or reader with a fast clock could.
    let ahead = (testing::now_ms() + 450) << 16;
    from.fix_version(Some(ahead)).await.expect("within the bound");
    let lower = (0..).map(|n| format!("l{n}")).find(|key| position(key) < AT).expect("half");
    let (_, written) = ring.put(&upper(), "ahead").await;
    let Outcome::Applied { version, .. } = written.outcome else { panic!("{written:?}") };
    assert!(version > ahead);
    ring.freeze().await;
    // The followers absorb the neighbour, but the leader does not.
    let led = into.status().leader.expect("the replica leads");
    let (failpoint, reached) = stop_at(Failpoint::NeighbourFound);
    ring.cluster.nodes[&led].set_failpoint(failpoint);
    ring.put(&lower, "v").await;
    let plan = ring.plan_to_absorb().expect("both groups have leaders");
    tokio::select! {
        done = into.absorb(plan, soon()) => panic!("{done:?}"),
        () = until("the neighbour is found", || reached.load(Ordering::SeqCst)) => {}
    }
    // The call may wait for the absorb to apply; a version fixed earlier must still cover the
    // write.
    let fixed = timeout(Duration::from_millis(300), into.fix_version(None)).await;
    if let Ok(fixed) = fixed {
        let fixed = fixed.expect("the replica leads").version;
        assert!(fixed >= version, "{fixed} is below {version}, which was acknowledged");
    }
}

/// Crashes one node at each step of a merge, losing unsynced writes, and restarts it.
async fn crash_at_each_step(leads: bool) {
    for (round, step) in Failpoint::MERGE.into_iter().enumerate() {
        let mut ring = halves(20).await;
        let shard = if step <= Failpoint::FreezeSealed { CHILD } else { SHARD };
        let led = ring.leading(shard).await.status().leader;
        let node = nodes().find(|node| (led == Some(*node)) == leads).expect("three nodes");
        let (failpoint, reached) = stop_at(step);
        ring.cluster.nodes[&node].set_failpoint(failpoint);
        let name = format!("{step:?} is reached");
        tokio::select! {
            () = ring.merge() => {}
            () = until(&name, || reached.load(Ordering::SeqCst)) => {}
        }
        assert!(reached.load(Ordering::SeqCst), "{step:?}");
        ring.cluster.stop(node).await;
        ring.cluster.restart(node, 2 + round as u64).await;
        ring.merge().await;
        ring.fill(20..30).await;
        ring.check(0..30).await;
        assert_eq!(ring.cluster.nodes[&node].host.failed(), Vec::<String>::new(), "{step:?}");
        ring.agree_on(&[SHARD], nodes()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn merge_survives_a_follower_crash_at_any_step() {
    crash_at_each_step(false).await;
}

#[tokio::test(start_paused = true)]
async fn merge_survives_a_leader_crash_at_any_step() {
    crash_at_each_step(true).await;
}

#[tokio::test(start_paused = true)]
async fn cancelled_merge_leaves_both_shards_intact() {
    for step in [Failpoint::FreezeWritten, Failpoint::FreezeSealed] {
        let mut ring = halves(10).await;
        let led = ring.leading(CHILD).await.status().leader;
        let node = nodes().find(|node| led != Some(*node)).expect("three nodes");
        let (failpoint, reached) = stop_at(step);
        ring.cluster.nodes[&node].set_failpoint(failpoint);
        let name = format!("{step:?} is reached");
        tokio::select! {
            () = ring.freeze() => {}
            () = until(&name, || reached.load(Ordering::SeqCst)) => {}
        }
        let child = ring.leading(CHILD).await;
        child.thaw(MERGE, ring.epoch_of(CHILD), soon()).await.expect("thawed");
        let into = ring.leading(SHARD).await;
        into.end_merge(MERGE, ring.epoch_of(SHARD), soon()).await.expect("ended");
        drop((child, into));
        ring.check(0..10).await;
        ring.cluster.stop(node).await;
        ring.cluster.restart(node, 2).await;
        ring.fill(10..20).await;
        ring.check(0..20).await;
        ring.agree(nodes()).await;
        let status =
            ring.cluster.nodes[&node].host.group(CHILD).expect("the replica runs").merge_status();
        assert_eq!(status.frozen, None, "{step:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn freeze_requires_dropped_out_of_range_keys() {
    let ring = Ring::new().await;
    // The first leader writes the descriptor before it accepts writes.
    ring.put("k1", "v1").await;
    let group = ring.leading(SHARD).await;
    let refused = group.freeze(MERGE, ring.epoch_of(SHARD), soon()).await;
    let Err(ChangeError::Refused(why)) = &refused else { panic!("{refused:?}") };
    assert!(why.contains("left behind"), "{why}");
    ring.put("k0", "v0").await;
}

#[tokio::test(start_paused = true)]
async fn node_starts_during_an_absorb() {
    let mut ring = halves(20).await;
    let node = ring.crash_in_absorb().await;
    let (failpoint, again) = stop_at(Failpoint::NeighbourFound);
    let started = ring.cluster.restart_with(node, 2, failpoint);
    timeout(Duration::from_secs(20), started).await.expect("the start waits for no replica");
    until("the neighbour is found again", || again.load(Ordering::SeqCst)).await;
    let host = ring.cluster.nodes[&node].host.clone();
    let waiting = host.group(SHARD).expect("the replica exists").merge_status();
    assert_eq!(waiting.absorbed, None);
    assert!(host.group(CHILD).expect("the replica exists").merge_status().frozen.is_some());
    drop(host);
    ring.cluster.stop(node).await;
    ring.cluster.restart(node, 3).await;
    ring.merge().await;
    ring.check(0..30).await;
    ring.agree_on(&[SHARD], nodes()).await;
}

#[tokio::test(start_paused = true)]
async fn recovery_completes_a_merge_that_the_survivor_has_only_logged() {
    let mut ring = halves(20).await;
    let node = ring.crash_in_absorb().await;
    let (own, other) = (ReplicaId(10 + node.0), ReplicaId(20 + node.0));
    let right = (20..30).filter(|n| position(&format!("k{n}")) >= AT).count();
    assert!((1..10).contains(&right), "later writes go to both halves");
    let written = ring.leading(SHARD).await.status().applied.expect("it has applied the writes");
    ring.cluster.restart_with(node, 2, stop_at(Failpoint::NeighbourFound).0).await;
    let host = ring.cluster.nodes[&node].host.clone();
    let last = || host.log().state(own).expect("the log exists").last.map_or(0, |it| it.0);
    until("the survivor has logged all writes", || last() >= written.index).await;
    let left = host.group(SHARD).expect("the replica exists");
    assert_eq!(left.descriptor().and_then(|it| it.arc), Some((0, AT)), "nothing is absorbed");
    let survey = host.survey(&left).await.expect("a healthy disk");
    let merged = survey.descriptor.expect("the replica has keys");
    assert_eq!((survey.absorbs, merged.arc), (Some(CHILD), Some((0, 0))));
    let frozen = host.group(CHILD).and_then(|it| it.descriptor()).expect("the replica exists");
    assert!(merged.epoch > frozen.epoch, "a plan prefers the higher epoch");
    drop((left, host));
    ring.cluster.stop(node).await;

    let host = boot(&ring.cluster.disks[&node], &[own, other]).await;
    let half = |id: u64, arc, intact| {
        let descriptor = Descriptor { shard: id, ring: 0, arc: Some(arc), epoch: 1_000 };
        let replica = ReplicaId(id);
        Rebuild { replica, descriptor, intact, rules: rules(), ..rebuild_of(own, node) }
    };
    let refused = host.rebuild(half(1_003, (AT, 0), vec![own])).await;
    assert!(refused.is_err(), "the right half needs the frozen replica");
    let both = || vec![own, other];
    for (id, arc, intact) in
        [(1_000, (0, AT), both()), (1_001, (AT, 0), both()), (1_002, (0, AT), vec![own])]
    {
        host.rebuild(half(id, arc, intact)).await.expect("the survivor holds this half");
        let group = host.group(ShardId(id)).expect("the new group runs");
        for n in (0..30).filter(|n| (position(&format!("k{n}")) >= AT) == (arc.0 == AT)) {
            let read = group.read_local(0, soon(), move |view| {
                let found = view.reader.get_at(KEYSPACE, format!("k{n}").as_bytes(), u64::MAX);
                found.expect("readable").map(|it| it.value.to_vec())
            });
            let value = read.await.expect("the replica runs");
            assert_eq!(value, Some(format!("v{n}").into_bytes()), "k{n} in shard {id}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lost_neighbour_stops_the_replica_but_not_the_node() {
    let mut ring = halves(20).await;
    let node = ring.crash_in_absorb().await;
    let (own, other) = (ReplicaId(10 + node.0), ReplicaId(20 + node.0));
    let lost = format!("/shards/{:016x}", other.0);
    ring.cluster.disks[&node].remove_dir_all(lost.as_ref()).expect("the store exists");
    let started = ring.cluster.restart(node, 2);
    timeout(Duration::from_secs(20), started).await.expect("the start waits for no replica");
    let host = ring.cluster.nodes[&node].host.clone();
    assert_eq!(host.condition(other), ReplicaCondition::Damaged);
    until("the replica stops", || host.condition(own) == ReplicaCondition::Damaged).await;
    let group = host.group(SHARD).expect("the replica exists");
    let status = group.status();
    assert_eq!(status.state, RaftRole::Stopped);
    assert!(status.failed.is_some_and(|why| why.contains("to be absorbed")));
    assert_eq!(group.merge_status().absorbed, None);
    until("the embargo ends", || !group.is_under_embargo()).await;
    drop(group);
    // Offer a snapshot with an arbitrary vote and size: the stopped replica cannot install it.
    let mut offer = vec![1, 11];
    offer.extend([0; 25]);
    let answer =
        host.handle_request(NodeId(1), SHARD, own, offer.into()).await.expect("a response");
    assert!(String::from_utf8_lossy(&answer).contains("has failed"));
    // Ask whether it may lead. A leader would otherwise resign in favour of it.
    let answer = host.handle_request(NodeId(1), SHARD, own, vec![1_u8, 10].into()).await;
    assert_eq!(answer.expect("a response").to_vec(), [1_u8, 5, 0]);
    // The other nodes continue, and the replica can be removed for a rebuild.
    ring.fill(30..40).await;
    for (shard, replica) in [(SHARD, own), (CHILD, other)] {
        let removed = timeout(Duration::from_secs(20), host.destroy(shard, replica)).await;
        removed.expect("does not block").expect("destroyed");
        assert_eq!(host.condition(replica), ReplicaCondition::Absent);
    }
}
