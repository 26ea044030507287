//! Tests operations against a map that changes as if groups and nodes executed them.

use coracle_proto::{peer, v1};
use v1::{NodeState, OperationKind, OperationState, ReplicaRole};

use super::*;
use crate::control::testing;

const NOW: u64 = 1_000;

/// Shards 1 and 2 on n1 to n3, of five nodes.
fn records() -> RecordSet {
    let mut snapshot = testing::records([1, 2].into_iter().map(testing::shard), 5);
    snapshot.ids.next_replica = 100;
    snapshot
}

fn planned(shard: u64, from_node: u64, to_node: u64) -> v1::PlannedMove {
    v1::PlannedMove { shard, from_node, to_node, bytes: 7 }
}

fn work(kind: OperationKind, moves: &[v1::PlannedMove]) -> OperationSpec {
    OperationSpec { kind, moves: moves.to_vec(), ..OperationSpec::default() }
}

fn joining(snapshot: &RecordSet) -> Vec<v1::Replica> {
    let replicas = snapshot.map.shards.iter().flat_map(|shard| &shard.replicas);
    replicas.filter(|replica| replica.joining).copied().collect()
}

fn voters(snapshot: &RecordSet, shard: usize) -> Vec<u64> {
    let replicas = snapshot.map.shards[shard - 1].replicas.iter();
    let voters = replicas.filter(|replica| replica.role() == ReplicaRole::Voter);
    let mut nodes: Vec<u64> = voters.map(|replica| replica.node).collect();
    nodes.sort_unstable();
    nodes
}

/// Updates the map as if all pending promotions and removals had completed.
fn settle(snapshot: &mut RecordSet) {
    for shard in &mut snapshot.map.shards {
        let gone: Vec<u64> =
            shard.replicas.iter().map(|r| r.replaces).filter(|r| *r != 0).collect();
        let goes = |replica: &v1::Replica| gone.contains(&replica.id) || replica.goes;
        shard.replicas.retain(|replica| !goes(replica));
        for replica in shard.replicas.iter_mut().filter(|replica| replica.becomes_voter) {
            let role = ReplicaRole::Voter.into();
            *replica =
                v1::Replica { id: replica.id, node: replica.node, role, ..Default::default() };
        }
    }
}

/// Abandons all joining replicas.
fn give_up(snapshot: &mut RecordSet) {
    for shard in &mut snapshot.map.shards {
        shard.replicas.retain(|replica| !replica.joining);
    }
}

fn state(snapshot: &RecordSet, id: u64) -> OperationState {
    snapshot.operations.find(id).expect("operation exists").state()
}

fn begun(snapshot: &mut RecordSet, work: OperationSpec) -> u64 {
    let id = begin(snapshot, work, NOW).expect("no conflict");
    assert!(advance(snapshot, &Reachability::default(), NOW));
    id
}

#[test]
fn move_adds_a_replacement_and_ends_with_the_map() {
    let mut snapshot = records();
    let id = begun(&mut snapshot, work(OperationKind::Move, &[planned(1, 2, 4)]));
    let comes = joining(&snapshot);
    let [comes] = comes.as_slice() else { panic!("expected one joining: {comes:?}") };
    assert_eq!((comes.id, comes.node, comes.replaces), (100, 4, 12));
    assert!(comes.becomes_voter && comes.role() == ReplicaRole::Learner);
    assert!(!advance(&mut snapshot, &Reachability::default(), NOW), "nothing has changed");
    settle(&mut snapshot);
    assert!(advance(&mut snapshot, &Reachability::default(), NOW + 5));
    assert_eq!(voters(&snapshot, 1), [1, 3, 4]);
    let ended = snapshot.operations.find(id).expect("operation exists");
    assert_eq!(
        (ended.state(), ended.moves_done, ended.ended_ms),
        (OperationState::Done, 1, NOW + 5)
    );
}

#[test]
fn moves_are_serial_per_shard_and_limited_per_node() {
    let mut snapshot = records();
    let moves = [planned(1, 1, 4), planned(1, 2, 5), planned(2, 1, 4)];
    let id = begun(&mut snapshot, work(OperationKind::Rebalance, &moves));
    let at = |snapshot: &RecordSet| {
        joining(snapshot).iter().map(|r| (r.replaces, r.node)).collect::<Vec<_>>()
    };
    assert_eq!(at(&snapshot), [(11, 4), (21, 4)]);
    settle(&mut snapshot);
    advance(&mut snapshot, &Reachability::default(), NOW);
    assert_eq!(at(&snapshot), [(12, 5)]);
    settle(&mut snapshot);
    advance(&mut snapshot, &Reachability::default(), NOW);
    assert_eq!(state(&snapshot, id), OperationState::Done);
    assert_eq!((voters(&snapshot, 1), voters(&snapshot, 2)), (vec![3, 4, 5], vec![2, 3, 4]));

    let mut snapshot = records();
    snapshot.operations.moves_at_a_time = 1;
    begun(&mut snapshot, work(OperationKind::Rebalance, &moves));
    assert_eq!(at(&snapshot), [(11, 4)], "the configured limit");
}

#[test]
fn a_shard_with_two_voters_gets_its_third_before_others_get_their_second() {
    let mut snapshot = records();
    snapshot.map.shards.iter_mut().for_each(|shard| shard.replicas.truncate(1));
    snapshot.operations.moves_at_a_time = 1;
    let moves = [planned(1, 0, 2), planned(2, 0, 2), planned(1, 0, 3), planned(2, 0, 3)];
    begun(&mut snapshot, work(OperationKind::Rebalance, &moves));
    for wanted in [(vec![1, 2], vec![1]), (vec![1, 2, 3], vec![1]), (vec![1, 2, 3], vec![1, 2])] {
        settle(&mut snapshot);
        assert_eq!((voters(&snapshot, 1), voters(&snapshot, 2)), wanted);
        advance(&mut snapshot, &Reachability::default(), NOW);
    }
}

#[test]
fn refused_move_is_retried_then_fails() {
    let mut snapshot = records();
    let id = begun(&mut snapshot, work(OperationKind::Move, &[planned(1, 2, 4)]));
    for attempt in 1..=3 {
        assert_eq!(joining(&snapshot).len(), 1, "attempt {attempt}");
        give_up(&mut snapshot);
        advance(&mut snapshot, &Reachability::default(), NOW);
    }
    assert_eq!(state(&snapshot, id), OperationState::Failed);
    let failed = snapshot.operations.find(id).expect("operation exists");
    assert!(failed.message.contains("n4"), "{}", failed.message);
    assert_eq!(voters(&snapshot, 1), [1, 2, 3]);
    assert!(snapshot.ids.next_replica > 102, "under a fresh id each time");
}

#[test]
fn cancel_rolls_back_unpromoted_replicas() {
    let mut snapshot = records();
    snapshot.operations.moves_at_a_time = 1;
    let moves = [planned(1, 2, 4), planned(2, 2, 4)];
    let id = begun(&mut snapshot, work(OperationKind::Rebalance, &moves));
    snapshot.operations.list[0].cancelling = true;
    advance(&mut snapshot, &Reachability::default(), NOW);
    assert_eq!(joining(&snapshot), [], "the joining replica is withdrawn");
    let left = peer::LeavingReplica { shard: 1, replica: 100, node: 4, ..Default::default() };
    assert_eq!(snapshot.leaving, [left], "it awaits deletion");
    assert_eq!(state(&snapshot, id), OperationState::Cancelled);
    assert_eq!((voters(&snapshot, 1), voters(&snapshot, 2)), (vec![1, 2, 3], vec![1, 2, 3]));

    snapshot.leaving.clear();

    // Cancelling an operation's only move must be recorded too.
    begun(&mut snapshot, work(OperationKind::Move, &[planned(1, 2, 4)]));
    snapshot.operations.list[1].cancelling = true;
    assert!(advance(&mut snapshot, &Reachability::default(), NOW), "the records changed");
    assert_eq!(joining(&snapshot), []);
    snapshot.leaving.clear();

    // A move whose replica was already promoted counts as done.
    let id = begun(&mut snapshot, work(OperationKind::Move, &[planned(1, 2, 4)]));
    settle(&mut snapshot);
    snapshot.operations.list[2].cancelling = true;
    advance(&mut snapshot, &Reachability::default(), NOW);
    assert_eq!(voters(&snapshot, 1), [1, 3, 4]);
    let moved = snapshot.operations.find(id).expect("operation exists");
    assert_eq!((moved.state(), moved.moves_done), (OperationState::Cancelled, 1));
}

#[test]
fn pause_finishes_running_moves_only() {
    let mut snapshot = records();
    snapshot.operations.moves_at_a_time = 1;
    let moves = [planned(1, 2, 4), planned(2, 2, 4)];
    let id = begun(&mut snapshot, work(OperationKind::Rebalance, &moves));
    snapshot.operations.list[0].state = OperationState::Paused.into();
    settle(&mut snapshot);
    advance(&mut snapshot, &Reachability::default(), NOW);
    assert_eq!((voters(&snapshot, 1), joining(&snapshot).len()), (vec![1, 3, 4], 0));
    assert_eq!(state(&snapshot, id), OperationState::Paused);
    snapshot.operations.list[0].state = OperationState::Running.into();
    advance(&mut snapshot, &Reachability::default(), NOW);
    assert_eq!(joining(&snapshot).len(), 1);
}

#[test]
fn undo_restores_the_placement() {
    let mut snapshot = records();
    let moves = [planned(1, 1, 4), planned(1, 2, 5), planned(2, 3, 5)];
    let id = begun(&mut snapshot, work(OperationKind::Rebalance, &moves));
    for _ in 0..3 {
        settle(&mut snapshot);
        advance(&mut snapshot, &Reachability::default(), NOW);
    }
    assert_eq!(state(&snapshot, id), OperationState::Done);
    let back = reversed(snapshot.operations.find(id).expect("with its moves"));
    let undo = begun(&mut snapshot, back);
    for _ in 0..3 {
        settle(&mut snapshot);
        advance(&mut snapshot, &Reachability::default(), NOW);
    }
    assert_eq!(state(&snapshot, undo), OperationState::Done);
    assert_eq!((voters(&snapshot, 1), voters(&snapshot, 2)), (vec![1, 2, 3], vec![1, 2, 3]));
}

#[test]
fn voter_can_be_added_or_removed_alone() {
    let mut snapshot = records();
    begun(&mut snapshot, work(OperationKind::Repair, &[planned(1, 0, 4)]));
    settle(&mut snapshot);
    advance(&mut snapshot, &Reachability::default(), NOW);
    assert_eq!(voters(&snapshot, 1), [1, 2, 3, 4]);
    let id = begun(&mut snapshot, work(OperationKind::Move, &[planned(1, 2, 0)]));
    let goes = snapshot.map.shards[0].replicas.iter().filter(|replica| replica.goes);
    assert_eq!(goes.map(|replica| replica.node).collect::<Vec<_>>(), [2]);
    settle(&mut snapshot);
    advance(&mut snapshot, &Reachability::default(), NOW);
    assert_eq!((voters(&snapshot, 1), state(&snapshot, id)), (vec![1, 3, 4], OperationState::Done));
}

#[test]
fn decommission_ends_only_when_the_node_is_empty() {
    let mut snapshot = records();
    snapshot.map.nodes[2].state = NodeState::Decommissioning.into();
    let moves = [planned(1, 3, 4)];
    let id = begun(
        &mut snapshot,
        OperationSpec { node: 3, ..work(OperationKind::Decommission, &moves) },
    );
    settle(&mut snapshot);
    advance(&mut snapshot, &Reachability::default(), NOW);
    assert_eq!(state(&snapshot, id), OperationState::Running, "s2 is still on n3");
    assert!(extend(&mut snapshot, id, &[planned(2, 3, 5)]));
    advance(&mut snapshot, &Reachability::default(), NOW);
    settle(&mut snapshot);
    snapshot.leaving.push(peer::LeavingReplica {
        shard: 2,
        replica: 23,
        node: 3,
        ..Default::default()
    });
    advance(&mut snapshot, &Reachability::default(), NOW);
    assert_eq!(state(&snapshot, id), OperationState::Running, "a replica awaits deletion");
    snapshot.leaving.clear();
    advance(&mut snapshot, &Reachability::default(), NOW);
    assert_eq!(state(&snapshot, id), OperationState::Done);
    assert_eq!(snapshot.map.nodes[2].state(), NodeState::Decommissioned);
    let ended = snapshot.operations.find(id).expect("operation exists");
    assert_eq!((ended.moves_done, ended.moves_all), (2, 2));
}

#[test]
fn decommission_ends_if_the_node_is_switched_off_early() {
    let mut snapshot = records();
    snapshot.map.nodes[2].state = NodeState::Decommissioning.into();
    let moves = [planned(1, 3, 4), planned(2, 3, 5)];
    let id = begun(
        &mut snapshot,
        OperationSpec { node: 3, ..work(OperationKind::Decommission, &moves) },
    );
    let (shard, replica, node) = (1, 13, 3);
    snapshot.leaving.push(peer::LeavingReplica { shard, replica, node, ..Default::default() });
    let off = Reachability { lost: BTreeSet::from([3]), ..Reachability::default() };
    advance(&mut snapshot, &off, NOW);
    assert_eq!(state(&snapshot, id), OperationState::Running, "its replicas are replaced first");
    settle(&mut snapshot);
    advance(&mut snapshot, &Reachability::default(), NOW);
    assert_eq!(state(&snapshot, id), OperationState::Running, "the node may return");
    advance(&mut snapshot, &off, NOW);
    assert_eq!(state(&snapshot, id), OperationState::Done);
    assert_eq!(snapshot.map.nodes[2].state(), NodeState::Decommissioned);
}

#[test]
fn operations_that_would_undo_each_other_are_refused() {
    let mut snapshot = records();
    let id = begun(&mut snapshot, work(OperationKind::Rebalance, &[planned(1, 2, 4)]));
    for kind in [OperationKind::Rebalance, OperationKind::Move, OperationKind::Balance] {
        let why = begin(&mut snapshot, work(kind, &[planned(2, 2, 4)]), NOW);
        assert!(why.expect_err("one at a time").contains(&id.to_string()));
    }
    // A repair runs concurrently, but skips shards that are already moving.
    let moves = [planned(1, 1, 5), planned(2, 1, 5)];
    let repair = begun(&mut snapshot, work(OperationKind::Repair, &moves));
    let repair = snapshot.operations.find(repair).expect("operation exists");
    assert_eq!(repair.moves.iter().map(|step| step.shard).collect::<Vec<_>>(), [2]);

    // A repair preempts pending moves, even of an older, paused operation.
    let mut snapshot = records();
    snapshot.operations.moves_at_a_time = 1;
    let moves = [planned(1, 2, 4), planned(2, 2, 4)];
    let id = begun(&mut snapshot, work(OperationKind::Rebalance, &moves));
    snapshot.operations.list[0].state = OperationState::Paused.into();
    begin(&mut snapshot, work(OperationKind::Repair, &[planned(2, 1, 5)]), NOW).expect("a repair");
    settle(&mut snapshot);
    advance(&mut snapshot, &Reachability::default(), NOW);
    assert_eq!(joining(&snapshot).iter().map(|r| r.node).collect::<Vec<_>>(), [5]);
    let waits = snapshot.operations.find(id).expect("operation exists");
    assert_eq!(waits.moves[1].state(), OperationState::Cancelled);

    let mut snapshot = records();
    for (wrong, why) in
        [(planned(1, 4, 5), "n4"), (planned(9, 1, 4), "s9"), (planned(1, 0, 0), "s1")]
    {
        let refused = begin(&mut snapshot, work(OperationKind::Move, &[wrong]), NOW);
        assert!(refused.expect_err("invalid move").contains(why));
    }
    assert!(snapshot.operations.list.is_empty());
}

#[test]
fn move_to_an_ineligible_node_fails() {
    for (to, state) in [(4, NodeState::Draining), (4, NodeState::Gone), (3, NodeState::Active)] {
        let mut snapshot = records();
        snapshot.map.nodes[to as usize - 1].state = state.into();
        let id = begun(&mut snapshot, work(OperationKind::Move, &[planned(1, 2, to)]));
        assert_eq!(super::tests::state(&snapshot, id), OperationState::Failed, "n{to} {state:?}");
        assert_eq!(joining(&snapshot), []);
    }
}

#[test]
fn move_to_a_timed_out_node_fails_immediately() {
    let mut snapshot = records();
    let id = begun(&mut snapshot, work(OperationKind::Repair, &[planned(1, 2, 4)]));
    give_up(&mut snapshot);
    // The unreachable node cannot delete the replica.
    snapshot.leaving.push(peer::LeavingReplica {
        shard: 1,
        replica: 100,
        node: 4,
        ..Default::default()
    });
    let reach = Reachability {
        closed: BTreeMap::from([(4, "does not answer")]),
        ..Reachability::default()
    };
    advance(&mut snapshot, &reach, NOW);
    assert_eq!(state(&snapshot, id), OperationState::Failed);
    assert!(!snapshot.operations.is_busy(1), "another node can take it");
}

#[test]
fn sole_voter_leaves_last_and_a_vanished_source_fails_the_move() {
    let mut snapshot = records();
    snapshot.map.shards[0].replicas.truncate(1);
    let id = begun(&mut snapshot, work(OperationKind::Move, &[planned(1, 1, 4)]));
    // The group promotes the new replica and keeps the old one, which leads.
    let comes = snapshot.map.shards[0].replicas[1];
    let role = ReplicaRole::Voter.into();
    snapshot.map.shards[0].replicas[1] =
        v1::Replica { id: comes.id, node: comes.node, role, ..Default::default() };
    assert!(advance(&mut snapshot, &Reachability::default(), NOW), "the records changed");
    assert!(snapshot.map.shards[0].replicas[0].goes);
    settle(&mut snapshot);
    advance(&mut snapshot, &Reachability::default(), NOW);
    assert_eq!((voters(&snapshot, 1), state(&snapshot, id)), (vec![4], OperationState::Done));

    let mut snapshot = records();
    let id = begun(&mut snapshot, work(OperationKind::Move, &[planned(1, 2, 4)]));
    snapshot.map.shards[0].replicas.retain(|replica| replica.node != 2);
    advance(&mut snapshot, &Reachability::default(), NOW);
    assert_eq!((joining(&snapshot), state(&snapshot, id)), (vec![], OperationState::Failed));
}

#[test]
fn history_is_bounded_and_keeps_the_newest_moves() {
    let mut snapshot = records();
    for round in 0..20 {
        let (from, to) = if round % 2 == 0 { (2, 4) } else { (4, 2) };
        begun(&mut snapshot, work(OperationKind::Move, &[planned(1, from, to)]));
        settle(&mut snapshot);
        advance(&mut snapshot, &Reachability::default(), NOW);
    }
    let list = &snapshot.operations.list;
    assert_eq!((list.len(), list[0].id, snapshot.operations.last_id), (16, 5, 20));
    assert!(list[..15].iter().all(|ended| ended.moves.is_empty() && ended.moves_all == 1));
    assert_eq!(list[15].moves.len(), 1);
    let record = snapshot.operations.to_proto();
    assert_eq!(Operations::from_proto(record), Ok(snapshot.operations));
}

#[test]
fn shard_without_quorum_uses_no_move_slot() {
    let mut snapshot = records();
    snapshot.operations.moves_at_a_time = 1;
    (snapshot.map.shards[1].replicas[1].node, snapshot.map.shards[1].replicas[2].node) = (4, 5);
    let moves = [planned(1, 1, 4), planned(2, 1, 3)];
    let id = begun(&mut snapshot, work(OperationKind::Repair, &moves));
    let at = |snapshot: &RecordSet| joining(snapshot).iter().map(|r| r.node).collect::<Vec<_>>();
    assert_eq!(at(&snapshot), [4], "one at a time");
    // n2 dies too, which blocks s1 indefinitely.
    let reach = Reachability { silent: BTreeSet::from([1, 2]), ..Reachability::default() };
    assert!(advance(&mut snapshot, &reach, NOW));
    assert_eq!(at(&snapshot), [4, 3]);
    assert_eq!(state(&snapshot, id), OperationState::Running);

    // A pending repair move is cancelled for replanning; a pending rebalance move waits.
    for (kind, is) in [
        (OperationKind::Repair, OperationState::Cancelled),
        (OperationKind::Rebalance, OperationState::Pending),
    ] {
        let mut snapshot = records();
        begin(&mut snapshot, work(kind, &[planned(1, 1, 4)]), NOW).expect("no conflict");
        advance(&mut snapshot, &reach, NOW);
        assert_eq!(snapshot.operations.list[0].moves[0].state(), is);
        assert_eq!(at(&snapshot), [], "the group could not add a learner");
    }
}

#[test]
fn no_moves_pile_up_for_a_restarting_node() {
    let mut snapshot = testing::records((1..=8).map(testing::shard), 5);
    let moves: Vec<_> = (1..=8).map(|shard| planned(shard, 1, 4)).collect();
    let id = begun(&mut snapshot, work(OperationKind::Rebalance, &moves));
    assert_eq!(joining(&snapshot).len(), MOVES_PER_NODE);
    let away = Reachability { silent: BTreeSet::from([4]), ..Reachability::default() };
    for _ in 0..10 {
        advance(&mut snapshot, &away, NOW);
    }
    assert_eq!(joining(&snapshot).len(), MOVES_PER_NODE, "n4 would get all snapshots at once");
    // Moves stop waiting once the node has timed out or is marked gone.
    let gone = Reachability { lost: BTreeSet::from([4]), ..away.clone() };
    let closed = Reachability { closed: BTreeMap::from([(4, "does not answer")]), ..away };
    for reach in [closed, gone] {
        let mut snapshot = snapshot.clone();
        if reach.closed.is_empty() {
            snapshot.map.nodes[3].state = NodeState::Gone.into();
        }
        advance(&mut snapshot, &reach, NOW);
        let moves = &snapshot.operations.find(id).expect("operation exists").moves;
        let failed = moves.iter().filter(|step| step.state() == OperationState::Failed);
        assert_eq!(failed.count(), 8 - MOVES_PER_NODE);
    }
}

#[test]
fn repair_outranks_any_number_of_decommissions() {
    let mut snapshot = records();
    snapshot.operations.moves_at_a_time = 1;
    let moves = [planned(1, 3, 4), planned(2, 3, 4)];
    let leaves = OperationSpec { node: 3, ..work(OperationKind::Decommission, &moves) };
    begun(&mut snapshot, leaves);
    let limit = ACTIVE_MAX + REPAIRS_MAX;
    for node in 10..9 + limit as u64 {
        let leaves = OperationSpec { node, ..work(OperationKind::Decommission, &[]) };
        begin(&mut snapshot, leaves, NOW).expect("within the limit");
    }
    let one_more = begin(&mut snapshot, work(OperationKind::Decommission, &[]), NOW);
    assert!(one_more.expect_err("over the limit").contains("20 operations"));
    let lost = OperationSpec { node: 2, ..work(OperationKind::Repair, &[planned(2, 2, 5)]) };
    begin(&mut snapshot, lost, NOW).expect("decommissions do not block repairs");
    settle(&mut snapshot);
    advance(&mut snapshot, &Reachability::default(), NOW);
    let comes: Vec<_> = joining(&snapshot).iter().map(|it| (it.replaces, it.node)).collect();
    assert_eq!(comes, [(22, 5)]);
}
