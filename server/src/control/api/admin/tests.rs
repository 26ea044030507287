//! Tests node state transitions, and pausing, resuming, cancelling and undoing operations.

use super::*;
use crate::control::testing;

const NOW_MS: u64 = 1_000;

fn records() -> RecordSet {
    testing::records([1].into_iter().map(testing::shard), 4)
}

fn set(snapshot: &mut RecordSet, state: NodeState, is_reachable: bool) -> Result<(), Reason> {
    let request = v1::SetNodeStateRequest { node: 3, state: state.into() };
    set_node_state(snapshot, &request, is_reachable).map_err(|(reason, _)| reason)
}

fn begun(snapshot: &mut RecordSet, kind: OperationKind, node: u64) -> u64 {
    let moves = vec![v1::PlannedMove { shard: 1, from_node: 3, to_node: 4, bytes: 1 }];
    let work = OperationSpec { kind, node, moves, ..OperationSpec::default() };
    operations::begin(snapshot, work, NOW_MS).expect("no conflict")
}

fn controlled(snapshot: &mut RecordSet, id: u64, control: OperationControl) -> Result<u64, Reason> {
    let request = v1::ControlOperationRequest { id, control: control.into() };
    super::control(snapshot, &request, NOW_MS).map_err(|(reason, _)| reason)
}

#[test]
fn node_state_transitions_are_checked_and_gone_is_final() {
    use NodeState::{Active, Decommissioned, Decommissioning, Draining, Gone, Joining};
    let mut snapshot = records();
    let state = |snapshot: &RecordSet| snapshot.map.nodes[2].state();
    for wanted in [Draining, Active, Decommissioning, Draining, Decommissioning, Active] {
        assert_eq!(set(&mut snapshot, wanted, true), Ok(()));
        assert_eq!(state(&snapshot), wanted);
    }
    assert_eq!(set(&mut snapshot, Gone, true), Err(Reason::Conflict), "reachable");
    assert_eq!(set(&mut snapshot, Joining, true), Err(Reason::InvalidArgument));
    snapshot.map.nodes[2].state = Decommissioned.into();
    assert_eq!(set(&mut snapshot, Decommissioning, true), Ok(()));
    assert_eq!(state(&snapshot), Decommissioned, "already empty");
    assert_eq!(set(&mut snapshot, Gone, true), Ok(()), "an empty node may be reachable");
    for wanted in [Active, Draining, Decommissioning] {
        assert_eq!(set(&mut snapshot, wanted, true), Err(Reason::Conflict));
    }
    assert_eq!(set(&mut snapshot, Gone, false), Ok(()));
    let nobody = v1::SetNodeStateRequest { node: 9, state: Active.into() };
    let refused = set_node_state(&mut snapshot, &nobody, true).map_err(|(reason, _)| reason);
    assert_eq!(refused, Err(Reason::UnknownNode));
}

#[test]
fn reactivating_a_node_cancels_its_decommission() {
    for stays in [NodeState::Active, NodeState::Draining] {
        let mut snapshot = records();
        set(&mut snapshot, NodeState::Decommissioning, true).expect("allowed");
        let id = begun(&mut snapshot, OperationKind::Decommission, 3);
        set(&mut snapshot, stays, true).expect("allowed");
        assert!(snapshot.operations.find(id).expect("known").cancelling);
    }
    let mut snapshot = records();
    let id = begun(&mut snapshot, OperationKind::Move, 0);
    set(&mut snapshot, NodeState::Draining, true).expect("allowed");
    assert!(!snapshot.operations.find(id).expect("known").cancelling, "another's affair");
}

#[test]
fn operations_can_be_paused_resumed_cancelled_and_undone() {
    use OperationControl::{Cancel, Pause, Resume, Undo};
    let mut snapshot = records();
    assert_eq!(controlled(&mut snapshot, 0, Pause), Err(Reason::Conflict), "no operation");
    let id = begun(&mut snapshot, OperationKind::Move, 0);
    let state = |snapshot: &RecordSet| snapshot.operations.find(id).expect("known").state();
    assert_eq!(controlled(&mut snapshot, 0, Pause), Ok(id), "0 selects the only operation");
    assert_eq!(state(&snapshot), OperationState::Paused);
    assert_eq!(controlled(&mut snapshot, id, Resume), Ok(id));
    assert_eq!(state(&snapshot), OperationState::Running);
    assert_eq!(controlled(&mut snapshot, id, Undo), Err(Reason::Conflict), "still running");
    assert_eq!(controlled(&mut snapshot, id + 1, Cancel), Err(Reason::Conflict), "bad id");
    let unspecified = OperationControl::Unspecified;
    assert_eq!(controlled(&mut snapshot, id, unspecified), Err(Reason::InvalidArgument));
    controlled(&mut snapshot, id, Pause).expect("again");
    assert_eq!(controlled(&mut snapshot, id, Cancel), Ok(id));
    let known = snapshot.operations.find(id).expect("known");
    assert!(known.cancelling && known.state() == OperationState::Running, "it runs to its end");
    let known = snapshot.operations.list.iter_mut().find(|known| known.id == id).expect("known");
    known.state = OperationState::Done.into();
    for refused in [Pause, Resume, Cancel] {
        assert_eq!(controlled(&mut snapshot, id, refused), Err(Reason::Conflict), "{refused:?}");
    }
    assert_eq!(controlled(&mut snapshot, id, Undo), Err(Reason::Conflict), "it moved nothing");
    assert!(!snapshot.operations.manual);
    let known = snapshot.operations.list.iter_mut().find(|known| known.id == id).expect("known");
    known.moves[0].state = OperationState::Done.into();
    let back = v1::Replica { id: 20, node: 4, ..snapshot.map.shards[0].replicas[2] };
    snapshot.map.shards[0].replicas[2] = back;
    let undo = controlled(&mut snapshot, 0, Undo).expect("the last finished operation");
    let undo = snapshot.operations.find(undo).expect("known");
    assert_eq!((undo.kind(), undo.undoes), (OperationKind::Undo, id));
    assert_eq!((undo.moves[0].from_node, undo.moves[0].to_node), (4, 3));
    assert!(snapshot.operations.manual, "otherwise the balancer would redo the moves");
}

#[test]
fn cancelled_operation_does_not_restart() {
    let mut snapshot = records();
    let id = begun(&mut snapshot, OperationKind::Balance, 0);
    controlled(&mut snapshot, id, OperationControl::Cancel).expect("allowed");
    assert!(snapshot.operations.manual);
    let mut snapshot = records();
    set(&mut snapshot, NodeState::Decommissioning, true).expect("allowed");
    let id = begun(&mut snapshot, OperationKind::Decommission, 3);
    controlled(&mut snapshot, id, OperationControl::Cancel).expect("allowed");
    assert_eq!(snapshot.map.nodes[2].state(), NodeState::Active);
    assert!(!snapshot.operations.manual);
}
