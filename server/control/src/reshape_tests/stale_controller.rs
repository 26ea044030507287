//! Tests paused controllers that act on stale records.

use v1::MergeStep;

use super::*;

/// Runs a merge until a slow freeze cancels its first attempt. Also returns all records and
/// observations that a controller could have loaded so far.
fn second_attempt() -> (World, u64, Vec<(RecordSet, ReshapeFacts)>) {
    let mut world = world();
    let id = world.merge();
    let mut before = Vec::new();
    while world.operation(id).merge.expect("a merge").attempts == 0 {
        let slow = world.groups[&R].replicas[0].id;
        let freezes = world.operation(id).merge.expect("a merge").step() == MergeStep::Freeze;
        world.group(R).stalled = if freezes { [slow].into() } else { BTreeSet::new() };
        before.push((world.records.clone(), world.facts()));
        world.step(id);
    }
    (world, id, before)
}

impl World {
    /// Executes a decision made from stale records and asserts that it has no effect.
    fn assert_no_effect(&mut self, id: u64, stale: &v1::ClusterOperation, next: Action) {
        let step = stale.merge.as_ref().map(v1::ShardMerge::step);
        match next {
            Action::Wait(_) | Action::Poll => {}
            Action::Transfer { .. } => panic!("transfer before the commit, in {step:?}"),
            Action::Record(change) => {
                let (records, expected) = (self.records.clone(), Precondition::of(stale));
                let applied = apply_change(&mut self.records, id, (expected, &change), self.now_ms);
                assert!(!applied, "{change:?}, of {step:?}");
                assert_eq!(self.records.operations, records.operations);
                assert_eq!(self.records.map, records.map);
            }
            Action::Send(command) => {
                let groups = self.groups.clone();
                self.dispatch(&command);
                for (shard, group) in groups {
                    let now = self.groups[&shard].state();
                    assert_eq!(now, group.state(), "s{shard} by {command:?}, of {step:?}");
                }
                self.refused_by = None;
            }
        }
    }
}

#[test]
fn stale_controller_cannot_affect_the_next_attempt() {
    let (mut world, id, before) = second_attempt();
    let mut sent = 0;
    while !has_ended(world.operation(id).state()) {
        for (old, old_facts) in &before {
            let stale = old.operations.find(id).expect("operation exists").clone();
            for facts in [old_facts.clone(), world.facts()] {
                let next = next(old, &stale, &facts);
                sent += usize::from(matches!(next, Action::Send(_)));
                world.assert_no_effect(id, &stale, next);
            }
        }
        world.step(id);
    }
    assert!(sent > 0, "no stale command was tested");
    assert_eq!(world.operation(id).state(), OperationState::Done);
}

#[test]
fn stale_rollback_sends_no_commands() {
    let (mut world, id, before) = second_attempt();
    let is_cancelling = |(old, _): &&(RecordSet, ReshapeFacts)| {
        let merge = old.operations.find(id).and_then(|stale| stale.merge.clone());
        merge.is_some_and(|merge| merge.step() == MergeStep::Cancel)
    };
    let (old, _) = before.iter().find(is_cancelling).expect("it was cancelled").clone();
    let stale = old.operations.find(id).expect("operation exists").clone();
    world.run_until(id, MergeStep::Absorb);
    assert_ne!(world.groups[&R].frozen_for, 0);
    let next = next(&old, &stale, &world.facts());
    assert!(matches!(next, Action::Record(ReshapeChange::Back { .. })), "{next:?}");
}

#[test]
fn stale_end_is_ignored() {
    let mut world = world();
    let id = world.merge();
    world.lost.insert(2);
    let stale = world.operation(id);
    let Action::Record(end) = next(&world.records, &stale, &world.facts()) else {
        panic!("expected the merge to fail")
    };
    // Only that controller considered the node lost.
    world.lost.clear();
    world.run_until(id, MergeStep::Freeze);
    assert!(!apply_change(&mut world.records, id, (Precondition::of(&stale), &end), world.now_ms));
    assert_eq!(world.run(id).state(), OperationState::Done);
}

#[test]
fn duplicate_colocation_is_recorded_once() {
    let mut world = world();
    let id = world.merge();
    let stale = world.operation(id);
    let Action::Record(gather) = next(&world.records, &stale, &world.facts()) else {
        panic!("expected colocation moves")
    };
    for applied in [true, false] {
        let expected = (Precondition::of(&stale), &gather);
        assert_eq!(apply_change(&mut world.records, id, expected, world.now_ms), applied);
    }
    assert_eq!(world.run(id).moves.len(), 1);
}

#[test]
fn stale_prepare_is_ignored_once_a_read_replica_is_unpaired() {
    let mut world = world();
    world.records.map.shards[1].replicas.push(replica(60, 5, ReplicaRole::Learner));
    world.records.map.shards[2].replicas.push(replica(61, 5, ReplicaRole::Learner));
    world.settle();
    let id = world.merge();
    let prepare = ReshapeChange::Prepare;
    let decision = Action::Record(prepare.clone());
    while next(&world.records, &world.operation(id), &world.facts()) != decision {
        world.step(id);
    }
    let expected = Precondition::of(&world.operation(id));
    world.records.map.shards[2].replicas.retain(|it| it.id != 61);
    world.settle();
    assert!(!apply_change(&mut world.records, id, (expected, &prepare), world.now_ms));
    assert_eq!(world.run(id).state(), OperationState::Done);
}

#[test]
fn stale_commit_is_ignored_after_a_cancel() {
    let mut world = world();
    let id = world.merge();
    world.run_until(id, MergeStep::Freeze);
    assert!(matches!(world.step(id), Action::Send(_)));
    let stale = world.operation(id);
    let commit = next(&world.records, &stale, &world.facts());
    assert!(matches!(commit, Action::Record(ReshapeChange::Absorb { .. })), "{commit:?}");
    let request = v1::ControlOperationRequest { id, control: OperationControl::Cancel.into() };
    crate::api::admin::control(&mut world.records, &request, world.now_ms)
        .expect("not yet committed");
    world.assert_no_effect(id, &stale, commit);
    assert_eq!(world.run(id).state(), OperationState::Cancelled);
    assert_eq!((world.groups[&R].frozen_for, world.groups[&L].end), (0, HALF));
}

#[test]
fn attempt_ids_are_unique_and_increasing() {
    let operation = |id, attempts| v1::ClusterOperation {
        id,
        merge: Some(v1::ShardMerge { attempts, ..Default::default() }),
        ..Default::default()
    };
    let ids: Vec<u64> = [(1, 0), (1, 1), (1, ATTEMPTS_MAX), (2, 0), (2, 3)]
        .map(|(id, attempts)| attempt_id(&operation(id, attempts)))
        .to_vec();
    assert!(ids.is_sorted_by(|a, b| a < b) && ids[0] > 0, "{ids:?}");
}
