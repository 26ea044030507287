//! Tests operations against a map that changes as if groups and nodes executed them.

use coracle_proto::{peer, v1};
use v1::{NodeState, OperationKind, OperationState, ReplicaRole};

use super::*;
use crate::testing;

const NOW: u64 = 1_000;

/// Shards 1 and 2 on n1 to n3, of five nodes.
fn fixture() -> RecordSet {
    let mut records = testing::records([1, 2].into_iter().map(testing::shard), 5);
    records.ids.next_replica = 100;
    records
}

fn planned(shard: u64, from_node: u64, to_node: u64) -> v1::PlannedMove {
    v1::PlannedMove { shard, from_node, to_node, bytes: 7 }
}

fn spec(kind: OperationKind, moves: &[v1::PlannedMove]) -> OperationSpec {
    OperationSpec { kind, moves: moves.to_vec(), ..OperationSpec::default() }
}

fn joining(records: &RecordSet) -> Vec<v1::Replica> {
    let replicas = records.map.shards.iter().flat_map(|shard| &shard.replicas);
    replicas.filter(|replica| replica.joining).copied().collect()
}

fn voters(records: &RecordSet, shard: usize) -> Vec<u64> {
    let replicas = records.map.shards[shard - 1].replicas.iter();
    let voters = replicas.filter(|replica| replica.role() == ReplicaRole::Voter);
    let mut nodes: Vec<u64> = voters.map(|replica| replica.node).collect();
    nodes.sort_unstable();
    nodes
}

/// Updates the map as if all pending promotions and removals had completed.
fn settle(records: &mut RecordSet) {
    for shard in &mut records.map.shards {
        let gone: Vec<u64> =
            shard.replicas.iter().map(|r| r.replaces).filter(|r| *r != 0).collect();
        let outgoing = |replica: &v1::Replica| gone.contains(&replica.id) || replica.goes;
        shard.replicas.retain(|replica| !outgoing(replica));
        for replica in shard.replicas.iter_mut().filter(|replica| replica.becomes_voter) {
            let role = ReplicaRole::Voter.into();
            *replica =
                v1::Replica { id: replica.id, node: replica.node, role, ..Default::default() };
        }
    }
}

/// Abandons all joining replicas.
fn abandon_joining(records: &mut RecordSet) {
    for shard in &mut records.map.shards {
        shard.replicas.retain(|replica| !replica.joining);
    }
}

fn state(records: &RecordSet, id: u64) -> OperationState {
    records.operations.find(id).expect("operation exists").state()
}

fn start(records: &mut RecordSet, new: OperationSpec) -> u64 {
    let id = begin(records, new, NOW).expect("no conflict");
    assert!(advance(records, &Reachability::default(), NOW));
    id
}

#[test]
fn move_adds_a_replacement_and_ends_with_the_map() {
    let mut records = fixture();
    let id = start(&mut records, spec(OperationKind::Move, &[planned(1, 2, 4)]));
    let incoming = joining(&records);
    let [incoming] = incoming.as_slice() else { panic!("expected one joining: {incoming:?}") };
    assert_eq!((incoming.id, incoming.node, incoming.replaces), (100, 4, 12));
    assert!(incoming.becomes_voter && incoming.role() == ReplicaRole::Learner);
    assert!(!advance(&mut records, &Reachability::default(), NOW), "nothing has changed");
    settle(&mut records);
    assert!(advance(&mut records, &Reachability::default(), NOW + 5));
    assert_eq!(voters(&records, 1), [1, 3, 4]);
    let ended = records.operations.find(id).expect("operation exists");
    assert_eq!(
        (ended.state(), ended.moves_done, ended.ended_ms),
        (OperationState::Done, 1, NOW + 5)
    );
}

#[test]
fn moves_are_serial_per_shard_and_limited_per_node() {
    let mut records = fixture();
    let moves = [planned(1, 1, 4), planned(1, 2, 5), planned(2, 1, 4)];
    let id = start(&mut records, spec(OperationKind::Rebalance, &moves));
    let targets = |records: &RecordSet| {
        joining(records).iter().map(|r| (r.replaces, r.node)).collect::<Vec<_>>()
    };
    assert_eq!(targets(&records), [(11, 4), (21, 4)]);
    settle(&mut records);
    advance(&mut records, &Reachability::default(), NOW);
    assert_eq!(targets(&records), [(12, 5)]);
    settle(&mut records);
    advance(&mut records, &Reachability::default(), NOW);
    assert_eq!(state(&records, id), OperationState::Done);
    assert_eq!((voters(&records, 1), voters(&records, 2)), (vec![3, 4, 5], vec![2, 3, 4]));

    let mut records = fixture();
    records.operations.moves_at_a_time = 1;
    start(&mut records, spec(OperationKind::Rebalance, &moves));
    assert_eq!(targets(&records), [(11, 4)], "the configured limit");
}

#[test]
fn a_shard_with_two_voters_gets_its_third_before_others_get_their_second() {
    let mut records = fixture();
    records.map.shards.iter_mut().for_each(|shard| shard.replicas.truncate(1));
    records.operations.moves_at_a_time = 1;
    let moves = [planned(1, 0, 2), planned(2, 0, 2), planned(1, 0, 3), planned(2, 0, 3)];
    start(&mut records, spec(OperationKind::Rebalance, &moves));
    for wanted in [(vec![1, 2], vec![1]), (vec![1, 2, 3], vec![1]), (vec![1, 2, 3], vec![1, 2])] {
        settle(&mut records);
        assert_eq!((voters(&records, 1), voters(&records, 2)), wanted);
        advance(&mut records, &Reachability::default(), NOW);
    }
}

#[test]
fn refused_move_is_retried_then_fails() {
    let mut records = fixture();
    let id = start(&mut records, spec(OperationKind::Move, &[planned(1, 2, 4)]));
    for attempt in 1..=3 {
        assert_eq!(joining(&records).len(), 1, "attempt {attempt}");
        abandon_joining(&mut records);
        advance(&mut records, &Reachability::default(), NOW);
    }
    assert_eq!(state(&records, id), OperationState::Failed);
    let failed = records.operations.find(id).expect("operation exists");
    assert!(failed.message.contains("n4"), "{}", failed.message);
    assert_eq!(voters(&records, 1), [1, 2, 3]);
    assert!(records.ids.next_replica > 102, "under a fresh id each time");
}

#[test]
fn cancel_rolls_back_unpromoted_replicas() {
    let mut records = fixture();
    records.operations.moves_at_a_time = 1;
    let moves = [planned(1, 2, 4), planned(2, 2, 4)];
    let id = start(&mut records, spec(OperationKind::Rebalance, &moves));
    records.operations.list[0].cancelling = true;
    advance(&mut records, &Reachability::default(), NOW);
    assert_eq!(joining(&records), [], "the joining replica is withdrawn");
    let withdrawn = peer::LeavingReplica { shard: 1, replica: 100, node: 4, ..Default::default() };
    assert_eq!(records.leaving, [withdrawn], "it awaits deletion");
    assert_eq!(state(&records, id), OperationState::Cancelled);
    assert_eq!((voters(&records, 1), voters(&records, 2)), (vec![1, 2, 3], vec![1, 2, 3]));

    records.leaving.clear();

    // Cancelling an operation's only move must be recorded too.
    start(&mut records, spec(OperationKind::Move, &[planned(1, 2, 4)]));
    records.operations.list[1].cancelling = true;
    assert!(advance(&mut records, &Reachability::default(), NOW), "the records changed");
    assert_eq!(joining(&records), []);
    records.leaving.clear();

    // A move whose replica was already promoted counts as done.
    let id = start(&mut records, spec(OperationKind::Move, &[planned(1, 2, 4)]));
    settle(&mut records);
    records.operations.list[2].cancelling = true;
    advance(&mut records, &Reachability::default(), NOW);
    assert_eq!(voters(&records, 1), [1, 3, 4]);
    let moved = records.operations.find(id).expect("operation exists");
    assert_eq!((moved.state(), moved.moves_done), (OperationState::Cancelled, 1));
}

#[test]
fn pause_finishes_running_moves_only() {
    let mut records = fixture();
    records.operations.moves_at_a_time = 1;
    let moves = [planned(1, 2, 4), planned(2, 2, 4)];
    let id = start(&mut records, spec(OperationKind::Rebalance, &moves));
    records.operations.list[0].state = OperationState::Paused.into();
    settle(&mut records);
    advance(&mut records, &Reachability::default(), NOW);
    assert_eq!((voters(&records, 1), joining(&records).len()), (vec![1, 3, 4], 0));
    assert_eq!(state(&records, id), OperationState::Paused);
    records.operations.list[0].state = OperationState::Running.into();
    advance(&mut records, &Reachability::default(), NOW);
    assert_eq!(joining(&records).len(), 1);
}

#[test]
fn undo_restores_the_placement() {
    let mut records = fixture();
    let moves = [planned(1, 1, 4), planned(1, 2, 5), planned(2, 3, 5)];
    let id = start(&mut records, spec(OperationKind::Rebalance, &moves));
    for _ in 0..3 {
        settle(&mut records);
        advance(&mut records, &Reachability::default(), NOW);
    }
    assert_eq!(state(&records, id), OperationState::Done);
    let back = reversed(records.operations.find(id).expect("with its moves"));
    let undo = start(&mut records, back);
    for _ in 0..3 {
        settle(&mut records);
        advance(&mut records, &Reachability::default(), NOW);
    }
    assert_eq!(state(&records, undo), OperationState::Done);
    assert_eq!((voters(&records, 1), voters(&records, 2)), (vec![1, 2, 3], vec![1, 2, 3]));
}

#[test]
fn voter_can_be_added_or_removed_alone() {
    let mut records = fixture();
    start(&mut records, spec(OperationKind::Repair, &[planned(1, 0, 4)]));
    settle(&mut records);
    advance(&mut records, &Reachability::default(), NOW);
    assert_eq!(voters(&records, 1), [1, 2, 3, 4]);
    let id = start(&mut records, spec(OperationKind::Move, &[planned(1, 2, 0)]));
    let outgoing = records.map.shards[0].replicas.iter().filter(|replica| replica.goes);
    assert_eq!(outgoing.map(|replica| replica.node).collect::<Vec<_>>(), [2]);
    settle(&mut records);
    advance(&mut records, &Reachability::default(), NOW);
    assert_eq!((voters(&records, 1), state(&records, id)), (vec![1, 3, 4], OperationState::Done));
}

#[test]
fn decommission_ends_only_when_the_node_is_empty() {
    let mut records = fixture();
    records.map.nodes[2].state = NodeState::Decommissioning.into();
    let moves = [planned(1, 3, 4)];
    let id =
        start(&mut records, OperationSpec { node: 3, ..spec(OperationKind::Decommission, &moves) });
    settle(&mut records);
    advance(&mut records, &Reachability::default(), NOW);
    assert_eq!(state(&records, id), OperationState::Running, "s2 is still on n3");
    assert!(extend(&mut records, id, &[planned(2, 3, 5)]));
    advance(&mut records, &Reachability::default(), NOW);
    settle(&mut records);
    records.leaving.push(peer::LeavingReplica {
        shard: 2,
        replica: 23,
        node: 3,
        ..Default::default()
    });
    advance(&mut records, &Reachability::default(), NOW);
    assert_eq!(state(&records, id), OperationState::Running, "a replica awaits deletion");
    records.leaving.clear();
    let uploads = Reachability { uploading: BTreeSet::from([3]), ..Reachability::default() };
    advance(&mut records, &uploads, NOW);
    assert_eq!(state(&records, id), OperationState::Running, "a base needs its checkpoint");
    advance(&mut records, &Reachability::default(), NOW);
    assert_eq!(state(&records, id), OperationState::Done);
    assert_eq!(records.map.nodes[2].state(), NodeState::Decommissioned);
    let ended = records.operations.find(id).expect("operation exists");
    assert_eq!((ended.moves_done, ended.moves_all), (2, 2));
}

#[test]
fn decommission_ends_if_the_node_is_switched_off_early() {
    let mut records = fixture();
    records.map.nodes[2].state = NodeState::Decommissioning.into();
    let moves = [planned(1, 3, 4), planned(2, 3, 5)];
    let id =
        start(&mut records, OperationSpec { node: 3, ..spec(OperationKind::Decommission, &moves) });
    let (shard, replica, node) = (1, 13, 3);
    records.leaving.push(peer::LeavingReplica { shard, replica, node, ..Default::default() });
    let off = Reachability { lost: BTreeSet::from([3]), ..Reachability::default() };
    advance(&mut records, &off, NOW);
    assert_eq!(state(&records, id), OperationState::Running, "its replicas are replaced first");
    settle(&mut records);
    advance(&mut records, &Reachability::default(), NOW);
    assert_eq!(state(&records, id), OperationState::Running, "the node may return");
    advance(&mut records, &off, NOW);
    assert_eq!(state(&records, id), OperationState::Done);
    assert_eq!(records.map.nodes[2].state(), NodeState::Decommissioned);
}

#[test]
fn operations_that_would_undo_each_other_are_refused() {
    let mut records = fixture();
    let id = start(&mut records, spec(OperationKind::Rebalance, &[planned(1, 2, 4)]));
    for kind in [OperationKind::Rebalance, OperationKind::Move, OperationKind::Balance] {
        let why = begin(&mut records, spec(kind, &[planned(2, 2, 4)]), NOW);
        assert!(why.expect_err("one at a time").contains(&id.to_string()));
    }
    // A repair runs concurrently, but skips shards that are already moving.
    let moves = [planned(1, 1, 5), planned(2, 1, 5)];
    let repair = start(&mut records, spec(OperationKind::Repair, &moves));
    let repair = records.operations.find(repair).expect("operation exists");
    assert_eq!(repair.moves.iter().map(|step| step.shard).collect::<Vec<_>>(), [2]);

    // A repair preempts pending moves, even of an older, paused operation.
    let mut records = fixture();
    records.operations.moves_at_a_time = 1;
    let moves = [planned(1, 2, 4), planned(2, 2, 4)];
    let id = start(&mut records, spec(OperationKind::Rebalance, &moves));
    records.operations.list[0].state = OperationState::Paused.into();
    begin(&mut records, spec(OperationKind::Repair, &[planned(2, 1, 5)]), NOW).expect("a repair");
    settle(&mut records);
    advance(&mut records, &Reachability::default(), NOW);
    assert_eq!(joining(&records).iter().map(|r| r.node).collect::<Vec<_>>(), [5]);
    let paused = records.operations.find(id).expect("operation exists");
    assert_eq!(paused.moves[1].state(), OperationState::Cancelled);

    let mut records = fixture();
    for (wrong, why) in
        [(planned(1, 4, 5), "n4"), (planned(9, 1, 4), "s9"), (planned(1, 0, 0), "s1")]
    {
        let refused = begin(&mut records, spec(OperationKind::Move, &[wrong]), NOW);
        assert!(refused.expect_err("invalid move").contains(why));
    }
    assert!(records.operations.list.is_empty());
}

#[test]
fn move_to_an_ineligible_node_fails() {
    for (to, state) in [(4, NodeState::Draining), (4, NodeState::Gone), (3, NodeState::Active)] {
        let mut records = fixture();
        records.map.nodes[to as usize - 1].state = state.into();
        let id = start(&mut records, spec(OperationKind::Move, &[planned(1, 2, to)]));
        assert_eq!(super::tests::state(&records, id), OperationState::Failed, "n{to} {state:?}");
        assert_eq!(joining(&records), []);
    }
}

#[test]
fn move_to_a_timed_out_node_fails_immediately() {
    let mut records = fixture();
    let id = start(&mut records, spec(OperationKind::Repair, &[planned(1, 2, 4)]));
    abandon_joining(&mut records);
    // The unreachable node cannot delete the replica.
    records.leaving.push(peer::LeavingReplica {
        shard: 1,
        replica: 100,
        node: 4,
        ..Default::default()
    });
    let reach = Reachability {
        ineligible: BTreeMap::from([(4, "does not answer")]),
        ..Reachability::default()
    };
    advance(&mut records, &reach, NOW);
    assert_eq!(state(&records, id), OperationState::Failed);
    assert!(!records.operations.is_busy(1), "another node can take it");
}

#[test]
fn sole_voter_leaves_last_and_a_vanished_source_fails_the_move() {
    let mut records = fixture();
    records.map.shards[0].replicas.truncate(1);
    let id = start(&mut records, spec(OperationKind::Move, &[planned(1, 1, 4)]));
    // The group promotes the new replica and keeps the old one, which leads.
    let incoming = records.map.shards[0].replicas[1];
    let role = ReplicaRole::Voter.into();
    records.map.shards[0].replicas[1] =
        v1::Replica { id: incoming.id, node: incoming.node, role, ..Default::default() };
    assert!(advance(&mut records, &Reachability::default(), NOW), "the records changed");
    assert!(records.map.shards[0].replicas[0].goes);
    settle(&mut records);
    advance(&mut records, &Reachability::default(), NOW);
    assert_eq!((voters(&records, 1), state(&records, id)), (vec![4], OperationState::Done));

    let mut records = fixture();
    let id = start(&mut records, spec(OperationKind::Move, &[planned(1, 2, 4)]));
    records.map.shards[0].replicas.retain(|replica| replica.node != 2);
    advance(&mut records, &Reachability::default(), NOW);
    assert_eq!((joining(&records), state(&records, id)), (vec![], OperationState::Failed));
}

#[test]
fn history_is_bounded_and_keeps_the_newest_moves() {
    let mut records = fixture();
    for round in 0..20 {
        let (from, to) = if round % 2 == 0 { (2, 4) } else { (4, 2) };
        start(&mut records, spec(OperationKind::Move, &[planned(1, from, to)]));
        settle(&mut records);
        advance(&mut records, &Reachability::default(), NOW);
    }
    let list = &records.operations.list;
    assert_eq!((list.len(), list[0].id, records.operations.last_id), (16, 5, 20));
    assert!(list[..15].iter().all(|ended| ended.moves.is_empty() && ended.moves_all == 1));
    assert_eq!(list[15].moves.len(), 1);
    let record = records.operations.to_proto();
    assert_eq!(Operations::from_proto(record), Ok(records.operations));
}

#[test]
fn shard_without_quorum_uses_no_move_slot() {
    let mut records = fixture();
    records.operations.moves_at_a_time = 1;
    (records.map.shards[1].replicas[1].node, records.map.shards[1].replicas[2].node) = (4, 5);
    let moves = [planned(1, 1, 4), planned(2, 1, 3)];
    let id = start(&mut records, spec(OperationKind::Repair, &moves));
    let targets = |records: &RecordSet| joining(records).iter().map(|r| r.node).collect::<Vec<_>>();
    assert_eq!(targets(&records), [4], "one at a time");
    // n2 dies too, which blocks s1 indefinitely.
    let reach = Reachability { unreachable: BTreeSet::from([1, 2]), ..Reachability::default() };
    assert!(advance(&mut records, &reach, NOW));
    assert_eq!(targets(&records), [4, 3]);
    assert_eq!(state(&records, id), OperationState::Running);

    // A pending repair move is cancelled for replanning; a pending rebalance move waits.
    for (kind, expected) in [
        (OperationKind::Repair, OperationState::Cancelled),
        (OperationKind::Rebalance, OperationState::Pending),
    ] {
        let mut records = fixture();
        begin(&mut records, spec(kind, &[planned(1, 1, 4)]), NOW).expect("no conflict");
        advance(&mut records, &reach, NOW);
        assert_eq!(records.operations.list[0].moves[0].state(), expected);
        assert_eq!(targets(&records), [0_u64; 0], "the group could not add a learner");
    }
}

#[test]
fn shard_with_a_cut_off_leader_uses_no_move_slot() {
    let mut records = testing::records((1..=3).map(testing::shard), 5);
    records.operations.moves_at_a_time = 1;
    let moves = [planned(1, 1, 4), planned(2, 1, 4), planned(3, 1, 4)];
    start(&mut records, spec(OperationKind::Repair, &moves));
    let replaced =
        |records: &RecordSet| joining(records).iter().map(|r| r.replaces).collect::<Vec<_>>();
    assert_eq!(replaced(&records), [11], "one at a time");
    let reach = Reachability { cut_off: BTreeSet::from([1, 2]), ..Reachability::default() };
    assert!(advance(&mut records, &reach, NOW));
    assert_eq!(replaced(&records), [11, 31], "the move of s2 waits for its leader");
}

#[test]
fn no_moves_pile_up_for_a_restarting_node() {
    let mut records = testing::records((1..=8).map(testing::shard), 5);
    let moves: Vec<_> = (1..=8).map(|shard| planned(shard, 1, 4)).collect();
    let id = start(&mut records, spec(OperationKind::Rebalance, &moves));
    assert_eq!(joining(&records).len(), MOVES_PER_NODE);
    let down = Reachability { unreachable: BTreeSet::from([4]), ..Reachability::default() };
    for _ in 0..10 {
        advance(&mut records, &down, NOW);
    }
    assert_eq!(joining(&records).len(), MOVES_PER_NODE, "n4 would get all snapshots at once");
    // Moves stop waiting once the node has timed out or is marked gone.
    let gone = Reachability { lost: BTreeSet::from([4]), ..down.clone() };
    let timed_out = Reachability { ineligible: BTreeMap::from([(4, "does not answer")]), ..down };
    for reach in [timed_out, gone] {
        let mut records = records.clone();
        if reach.ineligible.is_empty() {
            records.map.nodes[3].state = NodeState::Gone.into();
        }
        advance(&mut records, &reach, NOW);
        let moves = &records.operations.find(id).expect("operation exists").moves;
        let failed = moves.iter().filter(|step| step.state() == OperationState::Failed);
        assert_eq!(failed.count(), 8 - MOVES_PER_NODE);
    }
}

#[test]
fn repair_outranks_any_number_of_decommissions() {
    let mut records = fixture();
    records.operations.moves_at_a_time = 1;
    let moves = [planned(1, 3, 4), planned(2, 3, 4)];
    let decommission = OperationSpec { node: 3, ..spec(OperationKind::Decommission, &moves) };
    start(&mut records, decommission);
    let limit = ACTIVE_MAX + REPAIRS_MAX;
    for node in 10..9 + limit as u64 {
        let decommission = OperationSpec { node, ..spec(OperationKind::Decommission, &[]) };
        begin(&mut records, decommission, NOW).expect("within the limit");
    }
    let one_more = begin(&mut records, spec(OperationKind::Decommission, &[]), NOW);
    assert!(one_more.expect_err("over the limit").contains("20 operations"));
    let lost = OperationSpec { node: 2, ..spec(OperationKind::Repair, &[planned(2, 2, 5)]) };
    begin(&mut records, lost, NOW).expect("decommissions do not block repairs");
    settle(&mut records);
    advance(&mut records, &Reachability::default(), NOW);
    let incoming: Vec<_> = joining(&records).iter().map(|it| (it.replaces, it.node)).collect();
    assert_eq!(incoming, [(22, 5)]);
}

fn message(records: &mut RecordSet, id: u64, reach: &Reachability) -> String {
    advance(records, reach, NOW);
    assert!(!advance(records, reach, NOW), "a wait is recorded once");
    records.operations.find(id).expect("operation exists").message.clone()
}

#[test]
fn a_move_says_what_it_waits_for_until_it_proceeds() {
    let none = Reachability::default();
    let down = |nodes: &[u64]| Reachability {
        unreachable: nodes.iter().copied().collect(),
        ..none.clone()
    };
    for (reach, awaited) in [
        (down(&[4]), "n4, which does not answer"),
        (down(&[1, 3]), "a majority of the voters of s1"),
        (Reachability { cut_off: [1].into(), ..none.clone() }, "the leader of s1"),
    ] {
        let mut records = fixture();
        let id = begin(&mut records, spec(OperationKind::Move, &[planned(1, 2, 4)]), NOW).unwrap();
        for state in ["pending", "running"] {
            let said = message(&mut records, id, &reach);
            assert!(said.contains(awaited), "{state}: {said}");
            assert_eq!(message(&mut records, id, &none), "");
        }
    }
    let mut records = fixture();
    records.operations.moves_at_a_time = 1;
    start(&mut records, spec(OperationKind::Move, &[planned(1, 2, 4)]));
    let id = start(&mut records, spec(OperationKind::Move, &[planned(2, 2, 4)]));
    assert_eq!(message(&mut records, id, &none), "waiting for other moves to end");
    records.operations.list[1].cause = 0;
    message(&mut records, id, &none);
    assert_eq!(records.operations.list[1].cause(), v1::StallCause::Wait, "as 0.5.0 recorded it");
    records.operations.list[1].message = "the words of another release".to_owned();
    records.operations.list[1].cancelling = true;
    assert_eq!(message(&mut records, id, &none), "", "it has ended");
}

/// Gives both shards 30 bytes, and n4 a disk of 100 with a reserve of 10.
fn with_disk(used: u64) -> Reachability {
    let disks = [(4, Disk { capacity: 100, used, reserve: 10 })].into();
    Reachability { disks, bytes: [(1, 30), (2, 30)].into(), ..Reachability::default() }
}

#[test]
fn an_operators_move_waits_for_space_above_the_reserve() {
    let mut records = fixture();
    let [first, second] = [1, 2].map(|shard| {
        begin(&mut records, spec(OperationKind::Move, &[planned(shard, 2, 4)]), NOW).unwrap()
    });
    let said = message(&mut records, first, &with_disk(61));
    assert_eq!(said, "no disk space for s1 above the reserve of n4");
    assert_eq!(records.operations.list[0].cause(), v1::StallCause::DiskSpace);
    records.operations.list[0].message = "the words of another release".to_owned();
    assert_eq!(message(&mut records, first, &with_disk(31)), "");
    assert_eq!(joining(&records).len(), 1, "either fits, but not both");
    let said = message(&mut records, second, &with_disk(31));
    assert!(said.starts_with("waiting for disk space on n4"), "{said}");
    settle(&mut records);
    assert_eq!(message(&mut records, second, &with_disk(60)), "");
    assert_eq!(joining(&records).len(), 1);
}

#[test]
fn a_repair_that_no_longer_fits_is_planned_anew() {
    let mut records = fixture();
    let moves = [planned(1, 2, 4), planned(2, 2, 4)];
    let id = begin(&mut records, spec(OperationKind::Repair, &moves), NOW).unwrap();
    advance(&mut records, &with_disk(21), NOW);
    assert_eq!(records.operations.list[0].moves[1].state(), OperationState::Pending);
    settle(&mut records);
    let said = message(&mut records, id, &with_disk(51));
    assert_eq!(said, "1 moves failed: n4 lacks the disk space for s2");
    assert!(!records.operations.is_busy(2), "another node can take it");
}
