//! Tests merges of shards that are too large, hold out-of-range keys or lose replicas.

use coracle_server_planner::decide::merge_step::{has_absorbed, is_committed, needed_by};
use v1::MergeStep;

use super::*;

const TOO_LARGE: u64 = coracle_proto::limits::MERGE_BYTES_MAX + 1;

fn is_free(world: &World) -> bool {
    [L, R].iter().all(|shard| {
        let group = &world.groups[shard];
        (group.merging, group.frozen_for) == (0, 0)
    })
}

#[test]
fn oversized_merge_fails_before_the_freeze() {
    let mut world = world();
    world.group(R).bytes = TOO_LARGE;
    let id = world.merge();
    let ended = world.run(id);
    assert_eq!(ended.state(), OperationState::Failed);
    assert!(ended.message.contains("256 MiB"), "{}", ended.message);
    assert!(!world.steps.contains("Prepare"), "no group was prepared: {:?}", world.steps);
    // The size is checked only after out-of-range keys are gone.
    let mut world = super::failures::world();
    let all: BTreeSet<u64> = world.groups[&R].replicas.iter().map(|it| it.id).collect();
    (world.group(R).bytes, world.group(R).uncleaned) = (TOO_LARGE, all);
    let id = world.merge();
    world.run_until(id, MergeStep::Prepare);
    world.group(R).uncleaned.clear();
    let ended = world.run(id);
    assert_eq!(ended.state(), OperationState::Failed, "still too large after cleanup");
    assert!(ended.message.contains("256 MiB"), "{}", ended.message);
    assert!(!world.steps.contains("Freeze") && is_free(&world), "{:?}", world.steps);
    let mut world = super::failures::world();
    world.group(R).bytes = TOO_LARGE - 1;
    let id = world.merge();
    assert_eq!(world.run(id).state(), OperationState::Done);
}

#[test]
fn merge_fails_on_a_full_disk() {
    let mut world = world();
    let id = world.merge();
    world.run_until(id, MergeStep::Prepare);
    let node = world.groups[&L].replicas[1].node;
    world.full.insert(node);
    let ended = world.run(id);
    assert_eq!(ended.state(), OperationState::Failed);
    assert!(ended.message.contains("under its reserve"), "{}", ended.message);
    assert!(!world.steps.contains("Freeze") && is_free(&world), "{:?}", world.steps);
}

#[test]
fn freeze_waits_for_cleanup_and_catch_up() {
    for (shard, why) in [(L, "s1 drops"), (R, "s2 drops")] {
        let mut world = world();
        let id = world.merge();
        world.run_until(id, MergeStep::Prepare);
        let last = world.groups[&shard].replicas[2].id;
        world.group(shard).uncleaned.insert(last);
        for _ in 0..10 {
            world.step(id);
        }
        let next = world.step(id);
        assert!(matches!(&next, Action::Wait(report) if report.contains(why)), "{next:?}");
        world.group(shard).uncleaned.clear();
        assert_eq!(world.run(id).state(), OperationState::Done);
    }
    // A replica reports from an earlier epoch, or lags far behind.
    for shard in [L, R] {
        for by_epoch in [false, true] {
            let mut world = world();
            let id = world.merge();
            world.run_until(id, MergeStep::Prepare);
            let last = world.groups[&shard].replicas[2].id;
            match by_epoch {
                true => drop(world.group(shard).stalled.insert(last)),
                false => drop(world.group(shard).lag.insert(last, LAG_MAX + 1)),
            }
            for _ in 0..10 {
                world.step(id);
            }
            let next = world.step(id);
            assert!(matches!(&next, Action::Wait(report) if report.contains("behind")), "{next:?}");
            let group = world.group(shard);
            (group.stalled, group.lag) = (BTreeSet::new(), BTreeMap::new());
            assert_eq!(world.run(id).state(), OperationState::Done);
        }
    }
}

#[test]
fn leadership_moves_if_the_leader_cannot_absorb() {
    let mut world = world();
    let id = world.merge();
    world.run_until(id, MergeStep::Absorb);
    let leader = world.groups[&L].leader();
    let broken = world.groups[&R].replica_on(leader);
    world.group(R).lost.insert(broken);
    let action = world.step(id);
    let Action::Transfer { shard: L, from, to } = action else { panic!("{action:?}") };
    assert!(from == leader && to != leader);
    world.step(id);
    assert_ne!(world.groups[&L].absorbed, 0, "the new leader absorbs");
    assert_eq!(world.run(id).state(), OperationState::Done);
    // The leader refuses although its node reports no damage.
    let mut world = super::failures::world();
    let id = world.merge();
    world.run_until(id, MergeStep::Absorb);
    world.refused_by = Some(world.groups[&L].leader());
    assert!(matches!(world.step(id), Action::Transfer { shard: L, .. }));
    assert!(matches!(world.step(id), Action::Send(_)), "the new leader has not refused");
    assert_eq!(world.run(id).state(), OperationState::Done);
    // No other voter could absorb either.
    let mut world = super::failures::world();
    let id = world.merge();
    world.run_until(id, MergeStep::Absorb);
    let all = world.groups[&R].replicas.iter().map(|it| it.id).collect();
    world.group(R).lost = all;
    assert!(matches!(world.step(id), Action::Send(_)), "the command is retried");
}

#[test]
fn committed_merge_is_never_abandoned() {
    for (step, gives_up) in
        [(MergeStep::Prepare, true), (MergeStep::Absorb, false), (MergeStep::Flush, false)]
    {
        let mut world = world();
        let id = world.merge();
        world.run_until(id, step);
        let expected = Precondition::of(&world.operation(id));
        let change = ReshapeChange::GiveUp { why: "it is refused".to_owned() };
        let applied = apply_change(&mut world.records, id, (expected, &change), world.now_ms);
        assert_eq!((applied, world.operation(id).cancelling), (gives_up, gives_up), "{step:?}");
        assert_eq!(is_committed(&world.operation(id)), !gives_up);
    }
}

#[test]
fn lost_replica_does_not_block_a_flushed_majority() {
    let mut world = world();
    let id = world.merge();
    world.run_until(id, MergeStep::Flush);
    let replicas: Vec<u64> = world.groups[&L].replicas.iter().map(|it| it.id).collect();
    world.group(L).lost.insert(replicas[2]);
    world.group(L).stalled.insert(replicas[1]);
    assert!(matches!(world.step(id), Action::Wait(_)), "durable on only one of three");
    world.lost.insert(world.groups[&L].replicas[1].node);
    assert!(matches!(world.step(id), Action::Wait(_)), "a majority is always required");
    world.lost.clear();
    world.group(L).stalled.clear();
    assert_eq!(world.step(id), Action::Record(ReshapeChange::Flushed));
    assert_eq!(world.run(id).state(), OperationState::Done);
}

#[test]
fn absorbed_files_stay_while_a_replica_needs_them() {
    let mut world = world();
    let id = world.merge();
    world.run_until(id, MergeStep::Flush);
    let merge = attempt_id(&world.operation(id));
    // A lost node returns without having flushed the absorbed data.
    let late = world.groups[&L].replicas[2];
    world.group(L).stalled.insert(late.id);
    world.lost.insert(late.node);
    let change = ReshapeChange::Flushed;
    assert_eq!(next(&world.records, &world.operation(id), &world.facts()), Action::Record(change));
    let expected = Precondition::of(&world.operation(id));
    assert!(apply_change(
        &mut world.records,
        id,
        (expected, &ReshapeChange::Flushed),
        world.now_ms
    ));
    let leaving = world.records.leaving.clone();
    assert_eq!(leaving.len(), 3);
    for leaving in &leaving {
        assert_eq!((leaving.shard, leaving.taken_by, leaving.merge), (R, L, merge));
        let needed = needed_by(&world.records, leaving).expect("L exists").id;
        let status = &world.facts().replicas[&needed];
        assert_eq!(has_absorbed(leaving, status), leaving.node != late.node);
    }
    let orphan = leaving.iter().find(|it| it.node == late.node).expect("leaving replica");
    let report = |absorbed, absorbed_durable| {
        has_absorbed(orphan, &v1::GroupStatus { absorbed, absorbed_durable, ..Default::default() })
    };
    assert!(report(merge, true) && report(merge + 1, true), "this merge or a later one");
    assert!(!report(merge - 1, true) && !report(merge, false) && !report(0, false));
    // The absorbing replica is replaced, or L is itself absorbed.
    let mut replaced = world.records.clone();
    replaced.map.shards[1].replicas.retain(|replica| replica.node != late.node);
    assert_eq!(needed_by(&replaced, orphan), None);
    world.records.map.shards.remove(1);
    assert_eq!(needed_by(&world.records, orphan), None);
    let other = peer::LeavingReplica { shard: 9, replica: 1, node: 1, ..Default::default() };
    assert_eq!(needed_by(&world.records, &other), None, "not from a merge");
}

#[test]
fn lost_replica_fails_an_uncommitted_merge() {
    for shard in [L, R] {
        for step in [MergeStep::Gather, MergeStep::Prepare] {
            let mut world = world();
            let id = world.merge();
            world.run_until(id, step);
            let lost = world.groups[&shard].replica_on(3);
            world.group(shard).lost.insert(lost);
            let ended = world.run(id);
            assert_eq!(ended.state(), OperationState::Failed, "s{shard} in {step:?}");
            assert!(ended.message.contains("n3 has lost its replica"), "{}", ended.message);
            assert!(!world.steps.contains("Freeze") && is_free(&world), "{:?}", world.steps);
            assert!(!world.records.operations.is_busy(shard), "free for repair");
        }
    }
}

#[test]
fn prepare_times_out_and_eventually_fails() {
    let mut world = world();
    let id = world.merge();
    world.run_until(id, MergeStep::Prepare);
    let first = world.groups[&L].replicas[0].id;
    world.group(L).uncleaned.insert(first);
    let began = world.now_ms;
    for attempts in 1..=ATTEMPTS_MAX {
        // Skip the backoff between attempts.
        world.now_ms += BACKOFF_MS << attempts;
        world.run_until(id, MergeStep::Prepare);
        let until = world.operation(id).merge.expect("a merge").freeze_until_ms;
        assert!(until > world.now_ms + PREPARE_MAX_MS / 2, "each attempt has a fresh deadline");
        for _ in 0..10 {
            assert!(!matches!(world.step(id), Action::Record(_)), "not before the deadline");
        }
        world.now_ms = until;
        let next = world.step(id);
        assert!(matches!(&next, Action::Record(ReshapeChange::Cancel { .. })), "{next:?}");
        while world.operation(id).merge.expect("a merge").step() == MergeStep::Cancel {
            world.step(id);
        }
        assert!(is_free(&world), "attempt {attempts}");
    }
    let ended = world.run(id);
    assert_eq!(ended.state(), OperationState::Failed);
    assert!(ended.message.contains("not ready"), "{}", ended.message);
    assert!(world.now_ms - began < 2 * u64::from(ATTEMPTS_MAX) * PREPARE_MAX_MS);
    // A merge that gets ready just in time succeeds.
    let mut world = super::failures::world();
    let id = world.merge();
    world.run_until(id, MergeStep::Prepare);
    world.now_ms += PREPARE_MAX_MS - 1_000;
    assert_eq!(world.run(id).state(), OperationState::Done);
}

#[test]
fn merge_times_out_behind_other_work() {
    let mut world = world();
    let id = world.merge();
    // A leaving replica on a node that neither returns nor counts as lost.
    let left = peer::LeavingReplica { shard: L, replica: 90, node: 5, ..Default::default() };
    world.records.leaving.push(left);
    let operation = world.operation(id);
    let merge = next(&world.records, &operation, &world.facts());
    assert!(matches!(merge, Action::Wait(_)), "{merge:?}");
    world.now_ms += GATHER_MAX_MS;
    assert_eq!(world.step(id), failed("the shards' replicas kept changing for an hour"));
    assert!(has_ended(world.operation(id).state()));
}

#[test]
fn full_disk_does_not_block_a_merge_once_a_majority_has_flushed() {
    let mut world = world();
    let id = world.merge();
    world.run_until(id, MergeStep::Flush);
    let (second, third) = (world.groups[&L].replicas[1], world.groups[&L].replicas[2]);
    world.group(L).stalled.extend([second.id, third.id]);
    world.full.extend([second.node, third.node]);
    let decide = |world: &World| next(&world.records, &world.operation(id), &world.facts());
    assert!(matches!(decide(&world), Action::Wait(_)), "only one of three has flushed");
    world.group(L).stalled.remove(&second.id);
    assert_eq!(decide(&world), Action::Record(ReshapeChange::Flushed));
}
