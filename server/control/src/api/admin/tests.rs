//! Tests node state transitions, and pausing, resuming, cancelling and undoing operations.

use coracle_server_planner::testing;

use super::*;

const NOW_MS: u64 = 1_000;

fn fixture() -> RecordSet {
    testing::records([1].into_iter().map(testing::shard), 4)
}

fn set(records: &mut RecordSet, state: NodeState, is_reachable: bool) -> Result<(), Reason> {
    let request = v1::SetNodeStateRequest { node: 3, state: state.into() };
    set_node_state(records, &request, |id| id != 3 || is_reachable).map_err(|fault| fault.reason)
}

fn start(records: &mut RecordSet, kind: OperationKind, node: u64) -> u64 {
    let moves = vec![v1::PlannedMove { shard: 1, from_node: 3, to_node: 4, bytes: 1 }];
    let spec = OperationSpec { kind, node, moves, ..OperationSpec::default() };
    operations::begin(records, spec, NOW_MS).expect("no conflict")
}

fn run_control(records: &mut RecordSet, id: u64, control: OperationControl) -> Result<u64, Reason> {
    let request = v1::ControlOperationRequest { id, control: control.into() };
    super::control(records, &request, NOW_MS).map_err(|fault| fault.reason)
}

#[test]
fn node_state_transitions_are_checked_and_gone_is_final() {
    use NodeState::{Active, Decommissioned, Decommissioning, Draining, Gone, Joining};
    let mut records = fixture();
    let state = |records: &RecordSet| records.map.nodes[2].state();
    for wanted in [Draining, Active, Decommissioning, Draining, Decommissioning, Active] {
        assert_eq!(set(&mut records, wanted, true), Ok(()));
        assert_eq!(state(&records), wanted);
    }
    assert_eq!(set(&mut records, Gone, true), Err(Reason::Conflict), "reachable");
    assert_eq!(set(&mut records, Joining, true), Err(Reason::InvalidArgument));
    records.map.nodes[2].state = Decommissioned.into();
    assert_eq!(set(&mut records, Decommissioning, true), Ok(()));
    assert_eq!(state(&records), Decommissioned, "already empty");
    assert_eq!(set(&mut records, Gone, true), Ok(()), "an empty node may be reachable");
    for wanted in [Active, Draining, Decommissioning] {
        assert_eq!(set(&mut records, wanted, true), Err(Reason::Conflict));
    }
    assert_eq!(set(&mut records, Gone, false), Ok(()));
    let unknown = v1::SetNodeStateRequest { node: 9, state: Active.into() };
    let refused = set_node_state(&mut records, &unknown, |_| true).map_err(|fault| fault.reason);
    assert_eq!(refused, Err(Reason::UnknownNode));
}

#[test]
fn no_node_of_a_shard_without_a_majority_can_be_declared_gone() {
    let (mut records, _) = testing::two_rings();
    let mut gone = |node, silent: &[u64]| {
        let request = v1::SetNodeStateRequest { node, state: NodeState::Gone.into() };
        set_node_state(&mut records, &request, |id| !silent.contains(&id)).map_err(|it| it.message)
    };
    let refusal = gone(5, &[3, 5, 6]).unwrap_err();
    assert!(refusal.ends_with("coracle recover --ring us --lost n5,n6 --dry-run"), "{refusal}");
    assert_eq!(gone(3, &[3, 5, 6]), Ok(()), "its own ring has a majority");
    assert_eq!(gone(8, &[5, 6, 8]), Ok(()), "it has no replica");
    assert_eq!(gone(5, &[5]), Ok(()));
    assert_eq!(gone(5, &[5, 6]), Ok(()), "a retry");
    assert!(gone(6, &[6]).is_err(), "n5 runs again, but is gone");
}

#[test]
fn reactivating_a_node_cancels_its_decommission() {
    for state in [NodeState::Active, NodeState::Draining] {
        let mut records = fixture();
        set(&mut records, NodeState::Decommissioning, true).expect("allowed");
        let id = start(&mut records, OperationKind::Decommission, 3);
        set(&mut records, state, true).expect("allowed");
        assert!(records.operations.find(id).expect("known").cancelling);
    }
    let mut records = fixture();
    let id = start(&mut records, OperationKind::Move, 0);
    set(&mut records, NodeState::Draining, true).expect("allowed");
    assert!(!records.operations.find(id).expect("known").cancelling, "another's affair");
}

#[test]
fn operations_can_be_paused_resumed_cancelled_and_undone() {
    use OperationControl::{Cancel, Pause, Resume, Undo};
    let mut records = fixture();
    assert_eq!(run_control(&mut records, 0, Pause), Err(Reason::Conflict), "no operation");
    let id = start(&mut records, OperationKind::Move, 0);
    let state = |records: &RecordSet| records.operations.find(id).expect("known").state();
    assert_eq!(run_control(&mut records, 0, Pause), Ok(id), "0 selects the only operation");
    assert_eq!(state(&records), OperationState::Paused);
    assert_eq!(run_control(&mut records, id, Resume), Ok(id));
    assert_eq!(state(&records), OperationState::Running);
    assert_eq!(run_control(&mut records, id, Undo), Err(Reason::Conflict), "still running");
    assert_eq!(run_control(&mut records, id + 1, Cancel), Err(Reason::Conflict), "bad id");
    let unspecified = OperationControl::Unspecified;
    assert_eq!(run_control(&mut records, id, unspecified), Err(Reason::InvalidArgument));
    run_control(&mut records, id, Pause).expect("again");
    assert_eq!(run_control(&mut records, id, Cancel), Ok(id));
    let op = records.operations.find(id).expect("known");
    assert!(op.cancelling && op.state() == OperationState::Running, "it runs to its end");
    let op = records.operations.list.iter_mut().find(|op| op.id == id).expect("known");
    op.state = OperationState::Done.into();
    for refused in [Pause, Resume, Cancel] {
        assert_eq!(run_control(&mut records, id, refused), Err(Reason::Conflict), "{refused:?}");
    }
    assert_eq!(run_control(&mut records, id, Undo), Err(Reason::Conflict), "it moved nothing");
    assert!(!records.operations.balancing_off);
    let op = records.operations.list.iter_mut().find(|op| op.id == id).expect("known");
    op.moves[0].state = OperationState::Done.into();
    let back = v1::Replica { id: 20, node: 4, ..records.map.shards[0].replicas[2] };
    records.map.shards[0].replicas[2] = back;
    let undo = run_control(&mut records, 0, Undo).expect("the last finished operation");
    let undo = records.operations.find(undo).expect("known");
    assert_eq!((undo.kind(), undo.undoes), (OperationKind::Undo, id));
    assert_eq!((undo.moves[0].from_node, undo.moves[0].to_node), (4, 3));
    assert!(records.operations.balancing_off, "otherwise the balancer would redo the moves");
}

#[test]
fn cancelled_operation_does_not_restart() {
    let mut records = fixture();
    let id = start(&mut records, OperationKind::Balance, 0);
    run_control(&mut records, id, OperationControl::Cancel).expect("allowed");
    assert!(records.operations.balancing_off);
    let mut records = fixture();
    set(&mut records, NodeState::Decommissioning, true).expect("allowed");
    let id = start(&mut records, OperationKind::Decommission, 3);
    run_control(&mut records, id, OperationControl::Cancel).expect("allowed");
    assert_eq!(records.map.nodes[2].state(), NodeState::Active);
    assert!(!records.operations.balancing_off);
}

#[test]
fn a_decommission_needs_a_node_that_takes_the_replicas() {
    let verdict = |nodes: u64, node: u64| {
        let mut records = testing::records([1].into_iter().map(testing::shard), nodes);
        let checked = decommission(&mut records, node, &ObservedState::default(), Instant::now());
        checked.map_err(|fault| fault.reason)
    };
    assert_eq!(verdict(4, 3), Ok(()));
    assert_eq!(verdict(3, 3), Err(Reason::Conflict));
    assert_eq!(verdict(4, 9), Err(Reason::UnknownNode));
}

/// Builds a cluster of two nodes, whose only shard has a voter on the first `voters` of them.
fn pair(voters: usize) -> RecordSet {
    let mut records = testing::records([1].into_iter().map(testing::shard), 2);
    records.map.shards[0].replicas.truncate(voters);
    records
}

/// Decommissions a node, and returns the sources and targets of the moves that are planned then.
fn moves_after(records: &mut RecordSet, node: u64) -> Result<Vec<(u64, u64)>, Reason> {
    let (observed, now) = (ObservedState::default(), Instant::now());
    decommission(records, node, &observed, now).map_err(|fault| fault.reason)?;
    let plan = make_plan(records, 0, &observed, Goal::Repair, now);
    let ends = plan.moves().map(|it| (it.from.map_or(0, |from| from.node.0), it.to));
    Ok(ends.map(|(from, to)| (from, to.map_or(0, |to| to.0))).collect())
}

#[test]
fn a_single_node_is_replaced_before_during_and_after_the_copy() {
    assert_eq!(moves_after(&mut pair(1), 1), Ok(vec![(1, 2)]));
    let mut copying = pair(2);
    let newcomer = &mut copying.map.shards[0].replicas[1];
    newcomer.set_role(v1::ReplicaRole::Learner);
    (newcomer.joining, newcomer.becomes_voter) = (true, true);
    assert_eq!(moves_after(&mut copying, 1), Ok(Vec::new()), "n1 keeps the only voter");
    for node in [1, 2] {
        let mut records = pair(2);
        assert_eq!(moves_after(&mut records, node), Ok(vec![(node, 0)]));
        assert_eq!(
            planning::settings(&records, 0, &ObservedState::default(), Goal::Repair).voters(),
            3
        );
        assert_eq!(moves_after(&mut records, 3 - node), Err(Reason::Conflict), "the last node");
    }
}

#[test]
fn no_other_decommission_leaves_a_single_voter() {
    let mut three = testing::records([1].into_iter().map(testing::shard), 3);
    three.map.nodes[2].set_state(NodeState::Gone);
    assert_eq!(moves_after(&mut three, 1), Err(Reason::Conflict));
    let mut growing = testing::records(pair(2).map.shards.into_iter(), 3);
    assert_eq!(moves_after(&mut growing, 1), Ok(vec![(1, 3)]));
    let mut widowed = pair(2);
    widowed.map.nodes[1].set_state(NodeState::Gone);
    assert_eq!(moves_after(&mut widowed, 1), Err(Reason::Conflict));
}
