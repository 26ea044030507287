//! Tests splits and merges against model groups that apply, refuse or delay commands, with a new
//! controller at every step.

mod world;
mod stale_controller;
mod failures;
mod shard_count;

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::{peer, v1};
use coracle_server_planner::decide::operations;
use coracle_server_planner::decide::reshape::*;
use coracle_server_planner::decide::reshape_records::{
    SplitSpec, apply_change, begin_merge, begin_split,
};
use coracle_server_planner::decide::reshape_step::next;
use coracle_server_planner::operations_record::has_ended;
use coracle_server_planner::record_set::RecordSet;
use v1::{MergeStep, OperationControl, OperationState, ReplicaRole, SplitStep};

use crate::failpoints::Failpoint;
use world::{HALF, L, R, World, replica, world};

#[test]
fn split_records_a_colocated_child() {
    for delay in 0..4 {
        let mut world = world();
        world.delay_every = if delay == 1 { 0 } else { delay };
        let id = world.split();
        let ended = world.run(id);
        assert_eq!(ended.state(), OperationState::Done);
        let (left, child) =
            (world.shard(L).expect("parent exists"), world.shard(3).expect("child exists"));
        assert_eq!((left.start, left.end), (0, HALF / 2));
        assert_eq!((child.start, child.end), (HALF / 2, HALF));
        let nodes: Vec<u64> = child.replicas.iter().map(|replica| replica.node).collect();
        assert_eq!(nodes, [1, 2, 3]);
        assert!(child.replicas.iter().all(|it| it.id >= 100 && it.replaces == 0 && !it.joining));
        assert_eq!((left.epoch, child.epoch), (6, 6));
        world.deliver();
        assert_eq!(world.steps, ["Plan", "Split"].map(str::to_owned).into());
    }
}

#[test]
fn a_split_waits_for_moves_and_is_planned_again_when_members_have_changed() {
    let mut world = world();
    let id = world.split();
    world.records.map.shards[1]
        .replicas
        .push(v1::Replica { joining: true, ..replica(50, 5, ReplicaRole::Learner) });
    assert!(matches!(world.step(id), Action::Wait(_)));
    world.records.map.shards[1].replicas.pop();
    world.step(id);
    let first = world.operation(id).split.expect("a split");
    assert_eq!((first.step(), first.child, first.epoch), (SplitStep::Split, 3, 5));
    // The group's epoch rises, which fences the planned command.
    let group = world.groups.get_mut(&L).expect("group exists");
    group.epoch += 1;
    assert_eq!(world.step(id), Action::Record(ReshapeChange::SplitAgain { epoch: 6 }));
    world.records.map.shards[1].epoch = 6;
    let ended = world.run(id);
    let split = ended.split.expect("a split");
    assert_eq!((ended.state, split.child, split.attempts), (OperationState::Done.into(), 4, 1));
    assert!(split.replicas.iter().all(|replica| replica.id >= 103), "fresh ids each time");
}

#[test]
fn a_split_waits_for_no_node_that_has_only_files_to_remove() {
    let mut world = world();
    let id = world.split();
    let (shard, replica, node) = (L, 19, 9);
    let left = peer::LeavingReplica { shard, replica, node, ..Default::default() };
    world.records.leaving.push(left);
    let operation = world.operation(id);
    let action = next(&world.records, &operation, &world.facts());
    assert!(matches!(action, Action::Wait(_)), "it may still be a member: {action:?}");
    let facts = ReshapeFacts { stranded: BTreeSet::from([replica]), ..world.facts() };
    let Action::Record(change) = next(&world.records, &operation, &facts) else {
        panic!("it waits")
    };
    assert!(apply_change(
        &mut world.records,
        id,
        (Precondition::of(&operation), &change),
        world.now_ms
    ));
    assert_eq!(world.operation(id).split.expect("a split").step(), SplitStep::Split);
}

#[test]
fn reshapes_on_a_node_are_paced() {
    let mut world = world();
    let pause_ms = world.records.operations.split_pause_ms();
    let begin = |world: &mut World, shard, at| {
        let spec = SplitSpec { shard, at, ..SplitSpec::default() };
        begin_split(&mut world.records, spec, world.now_ms).expect("no conflict")
    };
    let step = |world: &World, id| world.operation(id).split.expect("a split").step();
    // Both splits are requested together and share two of three nodes.
    let (first, second) = (begin(&mut world, L, HALF / 2), begin(&mut world, R, HALF + HALF / 2));
    let expected = Precondition::of(&world.operation(second));
    world.step(first);
    assert_eq!(step(&world, first), SplitStep::Split, "the first split does not wait");
    let plan = ReshapeChange::PlanSplit { left_behind: BTreeSet::new() };
    let planned = apply_change(&mut world.records, second, (expected, &plan), world.now_ms);
    assert!(!planned, "a decision from before the first split is stale");
    let ended_ms = world.run(first).ended_ms;
    while step(&world, second) == SplitStep::Plan {
        world.step(second);
    }
    assert!((ended_ms + pause_ms..ended_ms + pause_ms + 50).contains(&world.now_ms));
    // On nodes without a recent reshape, a split starts immediately.
    let ended_ms = world.run(second).ended_ms;
    world.records.map.shards[1].replicas.iter_mut().for_each(|replica| replica.node += 10);
    let third = begin(&mut world, L, HALF / 4);
    world.step(third);
    assert_eq!(step(&world, third), SplitStep::Split);
    assert!(world.now_ms < ended_ms + 50);
}

#[test]
fn merges_and_splits_pace_each_other() {
    let mut world = world();
    let split = world.split();
    let ended_ms = world.run(split).ended_ms;
    let pause_ms = world.records.operations.split_pause_ms();
    let merge = begin_merge(&mut world.records, (L, 3), 0, world.now_ms).expect("neighbours");
    world.run_until(merge, MergeStep::Freeze);
    assert!(world.now_ms >= ended_ms + pause_ms, "the shard serves during the pause");
    let spec = SplitSpec { shard: R, at: HALF + HALF / 2, ..SplitSpec::default() };
    let other = begin_split(&mut world.records, spec, world.now_ms).expect("no conflict");
    assert_eq!(world.step(other), Action::Wait(PACING_MESSAGE.to_owned()));
    let ended_ms = world.run(merge).ended_ms;
    let began_ms = world.run(other).ended_ms;
    assert!(began_ms >= ended_ms + pause_ms, "{began_ms}, {ended_ms}");
}

#[test]
fn a_split_that_is_cancelled_never_happens_afterwards() {
    let mut world = world();
    let id = world.split();
    world.step(id);
    world.delay_every = 1;
    assert!(matches!(world.step(id), Action::Send(_)));
    world.delay_every = 0;
    let mut list = world.records.operations.list.iter_mut();
    list.next().expect("operation exists").cancelling = true;
    let ended = world.run(id);
    assert_eq!(ended.state(), OperationState::Cancelled);
    let epoch = world.shard(L).expect("shard exists").epoch;
    assert_eq!(epoch, world.groups[&L].epoch, "later plans need the current epoch");
    world.deliver();
    assert_eq!(world.groups[&L].end, HALF, "the delayed command is fenced");
    assert!(world.shard(3).is_none());
    let id = world.split();
    let ended = world.run(id);
    assert_eq!((ended.state(), ended.split.expect("a split").attempts), (OperationState::Done, 0));
}

#[test]
fn merge_runs_all_steps_and_cleans_up() {
    for delay in [0, 2, 3, 4] {
        let mut world = world();
        world.delay_every = delay;
        let id = world.merge();
        let mut frozen_ms = 0;
        let mut frozen_since = None;
        let ended = loop {
            if has_ended(world.operation(id).state()) {
                break world.operation(id);
            }
            world.step(id);
            match world.groups[&R].frozen_for != 0 && world.shard(R).is_some() {
                true => {
                    let since = *frozen_since.get_or_insert(world.now_ms);
                    frozen_ms = frozen_ms.max(world.now_ms - since);
                }
                false => frozen_since = None,
            }
        };
        assert_eq!(ended.state(), OperationState::Done, "{}", ended.message);
        assert!(frozen_ms <= FREEZE_MAX_MS + 50, "{frozen_ms} ms");
        assert_eq!(ended.moves.len(), 1, "one move from n4 to n1");
        let left = world.shard(L).expect("shard exists");
        assert_eq!((left.start, left.end), (0, 0));
        assert!(world.shard(R).is_none());
        let group = &world.groups[&L];
        assert_eq!((left.epoch, group.merging), (group.epoch, 0));
        world.deliver();
        let all = ["Gather", "Prepare", "Freeze", "Absorb", "Flush", "End"];
        assert!(all.iter().all(|step| world.steps.contains(*step)), "{:?}", world.steps);
    }
}

#[test]
fn absorbed_replicas_are_recorded_as_leaving() {
    let mut world = world();
    let id = world.merge();
    while world.operation(id).merge.expect("a merge").step() != MergeStep::Flush {
        world.step(id);
    }
    let right: Vec<u64> = world.groups[&R].replicas.iter().map(|replica| replica.id).collect();
    let behind = world.groups[&L].replicas[0].id;
    world.groups.get_mut(&L).expect("group exists").stalled.insert(behind);
    assert!(matches!(world.step(id), Action::Wait(_)), "a replica may still need the files");
    world.groups.get_mut(&L).expect("group exists").stalled.clear();
    let change = next(&world.records, &world.operation(id), &world.facts());
    assert_eq!(change, Action::Record(ReshapeChange::Flushed));
    let expected = Precondition::of(&world.operation(id));
    apply_change(&mut world.records, id, (expected, &ReshapeChange::Flushed), world.now_ms);
    let leaving: Vec<u64> = world.records.leaving.iter().map(|it| it.replica).collect();
    assert_eq!(leaving, right);
}

#[test]
fn incomplete_freeze_is_cancelled_and_retried() {
    let mut world = world();
    let id = world.merge();
    while world.operation(id).merge.expect("a merge").step() != MergeStep::Freeze {
        world.step(id);
    }
    let slow = world.groups[&R].replicas[0].id;
    world.groups.get_mut(&R).expect("group exists").stalled.insert(slow);
    let began = world.now_ms;
    while world.operation(id).merge.expect("a merge").step() == MergeStep::Freeze {
        world.step(id);
    }
    assert!(world.now_ms - began <= FREEZE_MAX_MS + 50);
    while world.operation(id).merge.expect("a merge").step() == MergeStep::Cancel {
        world.step(id);
    }
    assert_eq!(world.groups[&R].frozen_for, 0, "the shard is thawed");
    assert!(world.operation(id).message.contains("half a second"));
    world.groups.get_mut(&R).expect("group exists").stalled.clear();
    let ended = world.run(id);
    assert_eq!((ended.state(), ended.merge.expect("a merge").attempts), (OperationState::Done, 1));
    // If a replica never freezes, the merge fails and both shards are unchanged.
    let mut world = crate::reshape_tests::world();
    let id = world.merge();
    while world.operation(id).merge.expect("a merge").step() != MergeStep::Freeze {
        world.step(id);
    }
    let slow = world.groups[&R].replicas[0].id;
    let mut rounds = 0;
    while !has_ended(world.operation(id).state()) {
        let frozen = world.operation(id).merge.expect("a merge").step() == MergeStep::Freeze;
        let behind = &mut world.groups.get_mut(&R).expect("group exists").stalled;
        *behind = if frozen { [slow].into() } else { BTreeSet::new() };
        world.step(id);
        rounds += 1;
        assert!(rounds < 20_000, "the merge retries forever");
    }
    assert_eq!(world.operation(id).state(), OperationState::Failed);
    let (left, right) = (&world.groups[&L], &world.groups[&R]);
    assert_eq!((left.merging, right.merging, right.frozen_for), (0, 0, 0));
    assert_eq!((left.end, right.start), (HALF, HALF));
}

#[test]
fn cancel_before_commit_fences_delayed_commands() {
    for stop in [MergeStep::Gather, MergeStep::Prepare, MergeStep::Freeze] {
        let mut world = world();
        let id = world.merge();
        while world.operation(id).merge.expect("a merge").step() != stop {
            world.step(id);
        }
        // This step's commands are delayed until the operation has ended.
        world.delay_every = 1;
        world.step(id);
        world.delay_every = 0;
        let request = v1::ControlOperationRequest { id, control: OperationControl::Cancel.into() };
        crate::api::admin::control(&mut world.records, &request, world.now_ms).expect("allowed");
        let ended = world.run(id);
        assert_eq!(ended.state(), OperationState::Cancelled, "{stop:?}");
        world.deliver();
        assert_eq!(world.groups[&R].frozen_for, 0, "{stop:?}: still frozen");
        assert_eq!(world.groups[&L].end, HALF, "{stop:?}");
    }
    for late in [MergeStep::Absorb, MergeStep::Flush, MergeStep::End] {
        let mut world = world();
        let id = world.merge();
        while world.operation(id).merge.expect("a merge").step() != late {
            world.step(id);
        }
        let request = v1::ControlOperationRequest { id, control: OperationControl::Cancel.into() };
        let refused = crate::api::admin::control(&mut world.records, &request, world.now_ms);
        assert!(refused.is_err(), "{late:?}: the merge is committed");
        assert_eq!(world.run(id).state(), OperationState::Done);
    }
}

#[test]
fn two_controllers_record_each_step_once() {
    let mut world = world();
    let id = world.merge();
    for _ in 0..200 {
        let operation = world.operation(id);
        if has_ended(operation.state()) {
            break;
        }
        // A paused controller makes the same decision and records it after the other has moved on.
        let stale = next(&world.records, &operation, &world.facts());
        world.step(id);
        world.step(id);
        if let Action::Record(change) = &stale {
            let before = world.operation(id).merge.expect("a merge").step();
            let ended = has_ended(world.operation(id).state());
            apply_change(
                &mut world.records,
                id,
                (Precondition::of(&operation), change),
                world.now_ms,
            );
            world.check();
            let after = world.operation(id).merge.expect("a merge").step();
            assert!(
                ended || before == after || matches!(change, ReshapeChange::Gather { .. }),
                "{change:?}"
            );
        }
    }
    assert_eq!(world.operation(id).state(), OperationState::Done);
}

#[test]
fn dead_node_aborts_only_uncommitted_merges() {
    let mut world = world();
    let id = world.merge();
    while world.operation(id).merge.expect("a merge").step() != MergeStep::Prepare {
        world.step(id);
    }
    world.unreachable.insert(2);
    while world.operation(id).merge.expect("a merge").step() != MergeStep::Gather {
        world.step(id);
    }
    assert!(matches!(world.step(id), Action::Wait(why) if why.contains("n2")));
    world.lost.insert(2);
    assert_eq!(world.run(id).state(), OperationState::Failed, "repair comes first");
    let mut world = crate::reshape_tests::world();
    let id = world.merge();
    while world.operation(id).merge.expect("a merge").step() != MergeStep::Absorb {
        world.step(id);
    }
    world.unreachable.insert(2);
    for _ in 0..20 {
        world.step(id);
    }
    assert_eq!(world.operation(id).merge.expect("a merge").step(), MergeStep::Flush);
    world.lost.insert(2);
    assert_eq!(world.run(id).state(), OperationState::Done, "a lost node does not block it");
}

#[test]
fn unpaired_read_replicas_are_withdrawn() {
    let mut world = world();
    let learner = |id, node| replica(id, node, ReplicaRole::Learner);
    world.records.map.shards[1].replicas.push(learner(60, 5));
    world.settle();
    let id = world.merge();
    let ended = world.run(id);
    assert_eq!(ended.state(), OperationState::Done, "{}", ended.message);
    let left = world.shard(L).expect("shard exists");
    assert!(left.replicas.iter().all(|replica| replica.node != 5));
    // A read replica may stay on a node where the other shard has a voter.
    let mut world = crate::reshape_tests::world();
    world.records.map.shards[1].replicas.push(learner(60, 4));
    world.records.map.shards[2].replicas.push(learner(61, 1));
    world.settle();
    let id = world.merge();
    assert_eq!(world.run(id).state(), OperationState::Done);
}

#[test]
fn split_and_merge_undo_each_other() {
    let mut world = world();
    let id = world.split();
    world.run(id);
    let request = v1::ControlOperationRequest { id, control: OperationControl::Undo.into() };
    let undo = crate::api::admin::control(&mut world.records, &request, world.now_ms);
    let undo = undo.expect("allowed");
    let ended = world.run(undo);
    assert_eq!((ended.state(), ended.undoes), (OperationState::Done, id), "{}", ended.message);
    assert_eq!(world.shard(L).expect("shard exists").end, HALF);
    let request = v1::ControlOperationRequest { id: undo, control: OperationControl::Undo.into() };
    let again = crate::api::admin::control(&mut world.records, &request, world.now_ms);
    world.run(again.expect("allowed"));
    assert_eq!(world.shard(L).expect("shard exists").end, HALF / 2);
}

#[test]
fn invalid_requests_are_refused() {
    let mut world = world();
    let split = |world: &mut World, shard, at| {
        let spec = SplitSpec { shard, at, ..SplitSpec::default() };
        begin_split(&mut world.records, spec, 1).is_ok()
    };
    for (shard, at) in [(0, 5), (9, 5), (L, 0), (L, HALF), (R, HALF), (R, 5)] {
        assert!(!split(&mut world, shard, at), "{shard} at {at}");
    }
    for (left, right) in [(R, L), (L, L), (0, L), (L, 9)] {
        assert!(begin_merge(&mut world.records, (left, right), 0, 1).is_err(), "{left} {right}");
    }
    assert!(split(&mut world, L, 5));
    assert!(!split(&mut world, L, 6), "one operation per shard");
    assert!(begin_merge(&mut world.records, (L, R), 0, 1).is_err());
    let moves = vec![v1::PlannedMove { shard: L, from_node: 1, to_node: 5, bytes: 0 }];
    let spec =
        operations::OperationSpec { kind: v1::OperationKind::Move, moves, ..Default::default() };
    assert!(operations::begin(&mut world.records, spec, 1).is_err(), "no moves meanwhile");
}

#[test]
fn every_reshape_failpoint_is_reached() {
    let cancel = |world: &mut World, id: u64| {
        let request = v1::ControlOperationRequest { id, control: OperationControl::Cancel.into() };
        crate::api::admin::control(&mut world.records, &request, world.now_ms).expect("allowed");
    };
    let mut reached = BTreeSet::new();
    let mut world = world();
    let id = world.split();
    world.run(id);
    reached.append(&mut world.failpoints);
    let mut world = crate::reshape_tests::world();
    let id = world.split();
    world.step(id);
    cancel(&mut world, id);
    world.run(id);
    reached.append(&mut world.failpoints);
    let mut world = crate::reshape_tests::world();
    let id = world.merge();
    world.run(id);
    reached.append(&mut world.failpoints);
    let mut world = crate::reshape_tests::world();
    let id = world.merge();
    world.run_until(id, MergeStep::Freeze);
    cancel(&mut world, id);
    world.run(id);
    reached.append(&mut world.failpoints);
    let all = Failpoint::SplitPlanned..=Failpoint::MergeTakenBack;
    let all: BTreeSet<Failpoint> =
        Failpoint::CONTROLLER.into_iter().filter(|it| all.contains(it)).collect();
    assert_eq!(reached, all);
}
