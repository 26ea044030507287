//! Tests repairs with full disks, lost or returning nodes, shards without quorum and waiting
//! operations. None of these may block other repairs.

use std::collections::BTreeMap;

use super::*;
use crate::decide::operations::{Reachability, advance};
use crate::decide::{reshape, reshape_records, reshape_step};
use crate::operations_record::has_ended;

const GIB: u64 = 1 << 30;

/// Builds a disk report with a reserve of 1 GiB.
fn disk(free: u64, total: u64) -> peer::NodeReport {
    peer::NodeReport {
        disk_free_bytes: free,
        disk_total_bytes: total,
        disk_reserve_bytes: GIB,
        ..Default::default()
    }
}

fn end(records: &mut RecordSet, state: OperationState, now_ms: u64) {
    for operation in records.operations.list.iter_mut().filter(|op| is_active(op)) {
        (operation.state, operation.ended_ms) = (state.into(), now_ms);
    }
}

/// Builds a cluster with shards of 16 GiB. The disk of n2 has 100 GiB, of which `free` are left,
/// and its `stuck` replicas cannot catch up. Each has its shard and the GiB that a new one needs.
fn with_stuck(more: u64, free: u64, stuck: &[(u64, u64)]) -> (RecordSet, ObservedState, Instant) {
    use prost::Message;

    let (mut records, mut observed, now) = world(more);
    records.operations.balancing_off = true;
    let mut report = disk(free * GIB, 100 * GIB);
    for &(shard, needed) in stuck {
        let (replica, role) = (shard * 10 + 2, "follower".to_owned());
        let status = v1::GroupStatus { shard, replica, role, term: 1, ..Default::default() };
        report.replicas.push(status.encode_to_vec().into());
        let (needed_bytes, freed_bytes) = (needed * GIB, 16 * GIB);
        report.stuck.push(peer::StuckReplica { replica, needed_bytes, freed_bytes });
        observed.bytes.insert(shard, needed_bytes);
    }
    observed.apply_report(2, &report, now - Duration::from_secs(10));
    (records, observed, now)
}

#[test]
fn a_replica_that_cannot_catch_up_is_discarded_only_to_make_room() {
    let planned = |(mut records, observed, now): (RecordSet, ObservedState, Instant)| {
        schedule(&mut records, &observed, now, NOW_MS);
        records.operations.active().flat_map(routes).collect::<Vec<_>>()
    };
    let in_place = [(1, 2, 0), (1, 0, 2)];
    assert_eq!(planned(with_stuck(0, 3, &[(1, 18)])), in_place);
    assert_eq!(planned(with_stuck(0, 3, &[(1, 19)])), [], "it would enter the reserve");
    assert_eq!(planned(with_stuck(1, 3, &[(1, 19)])), [(1, 2, 4)]);
    assert_eq!(planned(with_stuck(0, 3, &[(1, 17), (2, 17)])), in_place, "one at a time");
    assert_eq!(planned(with_stuck(0, 3, &[(1, 17), (2, 18)])), [], "both would grow");
    let (records, mut observed, now) = with_stuck(0, 3, &[(1, 16)]);
    observed.unreachable.insert(3, now);
    assert_eq!(planned((records, observed, now)), [], "the others lack a quorum");
}

#[test]
fn a_rebuild_resumes_on_a_disk_that_no_plan_would_fill_further() {
    let (mut records, mut observed, now) = with_stuck(0, 1, &[(1, 16)]);
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    let reach = |observed: &ObservedState| {
        let (disks, bytes) = (observed.disks.clone(), observed.copy_sizes());
        Reachability { disks, bytes, ..Reachability::default() }
    };
    let joins = |records: &RecordSet| {
        records.map.shards[1].replicas.iter().any(|it| it.node == 2 && it.joining)
    };
    advance(&mut records, &reach(&observed), NOW_MS);
    // The replica is gone, but its node has yet to report the freed space.
    records.map.shards[1].replicas.retain(|replica| replica.node != 2);
    observed.apply_report(2, &disk(GIB, 100 * GIB), now);
    let mut undisturbed = records.clone();
    advance(&mut undisturbed, &reach(&observed), NOW_MS);
    assert!(joins(&undisturbed), "the addition needs no newer report");
    let ineligible = [(2, "does not answer")].into();
    advance(&mut records, &Reachability { ineligible, ..reach(&observed) }, NOW_MS);
    assert_eq!(records.operations.list[0].state(), OperationState::Failed);
    assert!(!schedule(&mut records, &observed, now, NOW_MS + 60_000));
    observed.apply_report(2, &disk(17 * GIB, 100 * GIB), now);
    assert!(schedule(&mut records, &observed, now, NOW_MS + 60_000));
    advance(&mut records, &reach(&observed), NOW_MS);
    assert!(joins(&records));
}

#[test]
fn other_shards_are_balanced_while_a_replica_is_stuck() {
    let (mut records, mut observed, now) = with_stuck(1, 3, &[(1, 19)]);
    records.operations.balancing_off = false;
    // The new node has room for all shards but the stuck one.
    observed.apply_report(4, &disk(10 * GIB, 10 * GIB), now);
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    let balance = only_active(&records);
    assert_eq!(balance.kind(), OperationKind::Balance);
    let moves = routes(&balance);
    assert!(!moves.is_empty() && moves.iter().all(|it| it.0 != 1 && it.2 == 4), "{moves:?}");
    assert!(!observed.is_stable(&records, 0, now), "merges wait");
}

#[test]
fn a_node_under_its_reserve_gets_no_replicas() {
    let (mut records, mut observed, now) = world(1);
    observed.apply_report(4, &disk(390 << 20, 400 << 20), now);
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "{:?}", records.operations.list);
    let reasons = balancer_status(&records, &observed, now).reasons;
    assert!(reasons.iter().any(|why| why.contains("n4 is under its reserve")), "{reasons:?}");
    // Not even to replace a missing voter.
    observed.unreachable.insert(3, now - Duration::from_secs(301));
    schedule(&mut records, &observed, now, NOW_MS);
    assert!(records.operations.list.is_empty(), "{:?}", records.operations.list);
    // With free space it takes replicas.
    observed.apply_report(4, &disk(90 * GIB, 100 * GIB), now);
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    assert!(only_active(&records).moves.iter().all(|step| step.to_node == 4));
}

#[test]
fn full_disk_of_a_removed_node_does_not_stall_the_balancer() {
    let (mut records, mut observed, now) = world(1);
    observed.apply_report(4, &disk(GIB / 2, 20 * GIB), now);
    assert_eq!(balancer_status(&records, &observed, now).state(), v1::BalancerState::Stalled);
    for state in [NodeState::Decommissioned, NodeState::Gone] {
        records.map.nodes[3].state = state.into();
        let status = balancer_status(&records, &observed, now);
        assert_eq!(status.state(), v1::BalancerState::Ready, "{state:?}: {:?}", status.reasons);
    }
}

#[test]
fn full_node_sheds_just_enough_replicas() {
    let (mut records, mut observed, now) = world(1);
    records.operations.balancing_off = true;
    observed.bytes.values_mut().for_each(|bytes| *bytes = 600 << 20);
    observed.apply_report(3, &disk(GIB - 1, 20 * GIB), now);
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    let repair = only_active(&records);
    assert_eq!((repair.kind(), repair.node), (OperationKind::Repair, 3));
    assert_eq!(repair.moves.len(), 2, "1 GiB must be freed: {:?}", routes(&repair));
    assert!(routes(&repair).iter().all(|(_, from, to)| (*from, *to) == (3, 4)));
    // The node needs time to delete the replicas and report it.
    end(&mut records, OperationState::Done, NOW_MS);
    assert!(!schedule(&mut records, &observed, now, NOW_MS + 9_999));
    assert!(schedule(&mut records, &observed, now, NOW_MS + 10_000));
    // Hysteresis keeps the full state from flapping.
    observed.apply_report(3, &disk(GIB + 1, 20 * GIB), now);
    assert!(observed.full.contains(&3));
    observed.apply_report(3, &disk(2 * GIB, 20 * GIB), now);
    assert!(schedule(&mut records, &observed, now, NOW_MS + 10_000));
    assert!(only_active(&records).cancelling, "remaining replicas stay");
    // If all disks are full, nothing moves and nothing is recorded.
    let (mut records, mut observed, now) = world(0);
    (1..=3).for_each(|node| drop(observed.apply_report(node, &disk(GIB / 2, 20 * GIB), now)));
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "{:?}", records.operations.list);
}

#[test]
fn files_of_an_absorbed_shard_do_not_delay_relief() {
    let (mut records, mut observed, now) = world(1);
    records.operations.balancing_off = true;
    observed.apply_report(3, &disk(0, 20 * GIB), now);
    let removed = peer::LeavingReplica { shard: 2, replica: 93, node: 3, ..Default::default() };
    records.leaving = vec![removed];
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "n3 is about to free space");
    // The replica of s2 on n3 cannot flush what it absorbed from s9.
    records.leaving = vec![peer::LeavingReplica { shard: 9, taken_by: 2, merge: 256, ..removed }];
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    let repair = only_active(&records);
    assert_eq!((repair.kind(), repair.node), (OperationKind::Repair, 3));
}

#[test]
fn returning_node_keeps_its_replicas() {
    let (mut records, mut observed, now) = world(1);
    records.operations.balancing_off = true;
    observed.unreachable.insert(3, now - Duration::from_secs(301));
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    assert_eq!(only_active(&records).moves.len(), 7);
    // A new controller has no reports yet.
    let early = ObservedState { reported_at: BTreeMap::new(), ..observed.clone() };
    let no_reports = ObservedState { unreachable: BTreeMap::new(), ..early };
    schedule(&mut records, &no_reports, now, NOW_MS);
    assert!(!only_active(&records).cancelling);
    observed.unreachable.clear();
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    advance(&mut records, &Reachability::default(), NOW_MS);
    let ended = records.operations.list.last().expect("operation exists");
    assert_eq!((ended.state(), ended.moves_done), (OperationState::Cancelled, 0));
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "nothing to repair");
}

#[test]
fn returning_full_node_sheds_just_enough_replicas() {
    let (mut records, mut observed, now) = world(1);
    records.operations.balancing_off = true;
    observed.bytes.values_mut().for_each(|bytes| *bytes = 600 << 20);
    observed.unreachable.insert(3, now - Duration::from_secs(301));
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    assert_eq!(only_active(&records).moves.len(), 7);
    observed.unreachable.clear();
    observed.apply_report(3, &disk(GIB - 1, 20 * GIB), now);
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    let is_open = |step: &&v1::OperationMove| !has_ended(step.state());
    assert_eq!(
        only_active(&records).moves.iter().filter(is_open).count(),
        2,
        "1 GiB must be freed"
    );
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "no change");
}

#[test]
fn pending_split_does_not_block_repair() {
    let (mut records, mut observed, now) = world(1);
    (records.map.shards[2].start, records.map.shards[2].end) = (0, 100);
    let spec = reshape_records::SplitSpec { shard: 2, at: 50, ..Default::default() };
    let split = reshape_records::begin_split(&mut records, spec, NOW_MS).expect("no conflict");
    observed.unreachable.insert(3, now - Duration::from_secs(301));
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    let repair = records.operations.list.last().expect("repair started").clone();
    assert!(routes(&repair).contains(&(2, 3, 4)), "{:?}", routes(&repair));
    // The split waits for the repair, even a pending one.
    let operation = records.operations.find(split).expect("split exists").clone();
    let next = reshape_step::next(&records, &operation, &reshape::ReshapeFacts::default());
    assert!(matches!(next, reshape::Action::Wait(_)), "{next:?}");
    // If the split started first, only its shard's repair waits.
    let recorded = records.operations.list[0].split.as_mut().expect("a split");
    recorded.set_step(v1::SplitStep::Split);
    records.operations.list[1].moves.retain(|step| [2, 5].contains(&step.shard));
    advance(&mut records, &Reachability::default(), NOW_MS);
    let joins = |shard: &v1::Shard| shard.replicas.iter().any(|replica| replica.joining);
    assert!(!joins(&records.map.shards[2]) && joins(&records.map.shards[5]));
}

#[test]
fn blocked_repair_cancels_a_colocating_merge() {
    let (mut records, mut observed, now) = world(1);
    records.map.shards.truncate(3);
    let bounds = [(0, 0), (0, 50), (50, 0)];
    for (shard, (start, end)) in records.map.shards.iter_mut().zip(bounds) {
        (shard.start, shard.end) = (start, end);
    }
    records.map.shards.remove(0);
    let merge = reshape_records::begin_merge(&mut records, (1, 2), 0, NOW_MS).expect("neighbours");
    observed.unreachable.insert(3, now - Duration::from_secs(301));
    assert!(schedule(&mut records, &observed, now, NOW_MS), "the merge is cancelled");
    assert!(only_active(&records).cancelling && only_active(&records).id == merge);
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "no change on later rounds");
    end(&mut records, OperationState::Cancelled, NOW_MS);
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    assert_eq!(only_active(&records).moves.len(), 2);
}

#[test]
fn shard_without_quorum_is_not_planned() {
    let (mut records, mut observed, now) = world(3);
    observed.unreachable.extend([(1, now - Duration::from_secs(301)), (2, now)]);
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "{:?}", records.operations.list);
    observed.unreachable.remove(&2);
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    assert_eq!(only_active(&records).moves.len(), 7);
}

#[test]
fn damaged_voter_counts_for_the_quorum_that_replaces_a_lost_node() {
    let (mut records, mut observed, now) = world(1);
    records.operations.balancing_off = true;
    observed.unreachable.insert(3, now - Duration::from_secs(301));
    observed.damaged.extend([22, 32].map(|replica| (replica, now - Duration::from_secs(10))));
    observed.damaged_voting.insert(22);
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    let planned = routes(&only_active(&records));
    assert!(planned.contains(&(2, 3, 4)), "{planned:?}");
    assert!(planned.iter().all(|route| route.0 != 3), "s3 has no quorum: {planned:?}");
}

#[test]
fn damaged_voter_of_two_is_swapped_but_not_removed() {
    let (mut records, mut observed, now) = world(0);
    records.operations.balancing_off = true;
    records.map.shards[2].replicas.truncate(2);
    observed.damaged.insert(22, now - Duration::from_secs(10));
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "s2 has no quorum");
    observed.damaged_voting.insert(22);
    observed.avoided_nodes.insert(3);
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "only n2 could take the replacement");
    observed.avoided_nodes.clear();
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    assert_eq!(routes(&only_active(&records)), [(2, 2, 3)]);
}

#[test]
fn dead_node_without_voters_does_not_block_balancing() {
    let (mut records, mut observed, now) = world(2);
    observed.unreachable.insert(5, now - Duration::from_secs(299));
    observed.reported_at.remove(&5);
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "the node may return");
    observed.unreachable.insert(5, now - Duration::from_secs(300));
    let learner = v1::Replica { id: 99, node: 5, role: 2, ..Default::default() };
    records.map.shards[1].replicas.push(learner);
    assert!(schedule(&mut records, &observed, now, NOW_MS), "it need not be marked gone");
    assert!(only_active(&records).moves.iter().all(|step| step.to_node == 4));
}

#[test]
fn only_empty_unreachable_nodes_are_pruned() {
    let (mut records, mut observed, now) = world(100);
    records.operations.balancing_off = true;
    let ids = |records: &RecordSet| -> Vec<u64> {
        records.map.nodes.iter().map(|node| node.id).collect()
    };
    observed.unreachable = (3..=103).map(|node| (node, now - Duration::from_secs(400))).collect();
    observed.unreachable.remove(&4);
    assert!(!prune_nodes::prune(&mut records, &observed, now), "the nodes may return");
    records.map.nodes.iter_mut().for_each(|node| node.state = NodeState::Gone.into());
    assert!(prune_nodes::prune(&mut records, &observed, now));
    assert_eq!(ids(&records), [vec![1, 2, 3, 4], (54..=103).collect()].concat());
    assert!(!prune_nodes::prune(&mut records, &observed, now));
}

#[test]
fn oldest_lost_nodes_are_pruned() {
    let (mut records, mut observed, now) = world(900);
    observed.unreachable = (4..=903).map(|node| (node, now - Duration::from_secs(400))).collect();
    assert!(prune_nodes::prune(&mut records, &observed, now));
    assert_eq!(records.map.nodes.len(), 503);
    assert_eq!(records.map.nodes[3].id, 404, "the oldest are pruned");
}

#[test]
fn running_relief_move_survives_a_little_free_space() {
    let (mut records, mut observed, now) = world(2);
    records.operations.balancing_off = true;
    observed.bytes.values_mut().for_each(|bytes| *bytes = 600 << 20);
    for node in [2, 3] {
        observed.apply_report(node, &disk(GIB - 1, 20 * GIB), now);
    }
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    let nodes: Vec<u64> = records.operations.active().map(|it| it.node).collect();
    assert_eq!(nodes, [2, 3], "both nodes shed replicas");
    records.operations.moves_at_a_time = 2;
    advance(&mut records, &Reachability::default(), NOW_MS);
    // A compaction frees some space.
    observed.apply_report(2, &disk(GIB + GIB / 4, 20 * GIB), now);
    assert!(!observed.full.contains(&2));
    schedule(&mut records, &observed, now, NOW_MS);
    let repair = records.operations.list[0].clone();
    assert!(!repair.cancelling);
    assert!(repair.moves.iter().all(|step| step.state() == OperationState::Running), "{repair:?}");
    observed.apply_report(2, &disk(2 * GIB, 20 * GIB), now);
    schedule(&mut records, &observed, now, NOW_MS);
    assert!(records.operations.list[0].cancelling);
}

#[test]
fn unblocked_shard_is_added_to_a_running_repair() {
    let (mut records, mut observed, now) = world(1);
    (records.map.shards[2].start, records.map.shards[2].end) = (0, 100);
    let spec = reshape_records::SplitSpec { shard: 2, at: 50, ..Default::default() };
    reshape_records::begin_split(&mut records, spec, NOW_MS).expect("no conflict");
    let split = records.operations.list[0].split.as_mut().expect("a split");
    split.set_step(v1::SplitStep::Split);
    observed.unreachable.insert(3, now - Duration::from_secs(301));
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    let shards = |records: &RecordSet| -> Vec<u64> {
        let repair = records.operations.list.last().expect("repair started");
        repair.moves.iter().map(|step| step.shard).collect()
    };
    assert_eq!((shards(&records).len(), shards(&records).contains(&2)), (6, false));
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "no change");
    let split = &mut records.operations.list[0];
    (split.state, split.ended_ms) = (OperationState::Done.into(), NOW_MS);
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    assert_eq!((shards(&records).len(), shards(&records).contains(&2)), (7, true));
    // A failed move waits until this operation ends.
    let moves = &mut records.operations.list[1].moves;
    moves.iter_mut().for_each(|step| match step.shard {
        2 => step.state = OperationState::Failed.into(),
        _ => step.state = OperationState::Running.into(),
    });
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "{:?}", records.operations.list);
}

#[test]
fn failed_replacement_does_not_block_others() {
    let (mut records, mut observed, now) = world(1);
    records.operations.balancing_off = true;
    let lost = now - Duration::from_secs(10);
    observed.damaged.insert(22, lost);
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    observed.damaged.insert(32, lost);
    assert!(schedule(&mut records, &observed, now, NOW_MS), "while the first repair runs");
    assert_eq!(routes(&only_active(&records)), [(2, 2, 4), (3, 2, 4)]);
    // The first move fails, the second succeeds.
    let moves = &mut records.operations.list[0].moves;
    moves[0].state = OperationState::Failed.into();
    moves[1].state = OperationState::Done.into();
    observed.damaged.remove(&32);
    advance(&mut records, &Reachability::default(), NOW_MS);
    assert_eq!(records.operations.list[0].state(), OperationState::Failed);
    assert!(!schedule(&mut records, &observed, now, NOW_MS + 1), "the retry backs off");
    let (id, state) = (9, OperationState::Done.into());
    records.operations.list.push(v1::ClusterOperation { id, state, ..Default::default() });
    records.operations.prune_history();
    observed.damaged.insert(42, lost);
    assert!(schedule(&mut records, &observed, now, NOW_MS + 1));
    assert_eq!(routes(&only_active(&records)), [(4, 2, 4)]);
}

#[test]
fn retry_does_not_wait_for_a_shard_without_quorum() {
    let (mut records, mut observed, now) = world(3);
    records.operations.balancing_off = true;
    // One shard is on n5, n2 and n6.
    let elsewhere = &mut records.map.shards[3].replicas;
    (elsewhere[0].node, elsewhere[2].node) = (5, 6);
    let lost = now - Duration::from_secs(10);
    observed.damaged.extend([(22, lost), (32, lost)]);
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    let moves = &mut records.operations.list[0].moves;
    assert_eq!(moves.iter().map(|step| step.shard).collect::<Vec<_>>(), [2, 3]);
    (moves[0].state, moves[1].state) =
        (OperationState::Failed.into(), OperationState::Running.into());
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "the other move ends soon");
    observed.unreachable.extend([(5, now), (6, now)]);
    assert!(schedule(&mut records, &observed, now, NOW_MS), "the other move may never end");
    let again: Vec<_> =
        routes(&only_active(&records)).into_iter().filter(|route| route.0 == 2).collect();
    assert_eq!(again, [(2, 2, 4)]);
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "no change");
}

#[test]
fn repair_preempts_decommission_without_churn() {
    let (mut records, mut observed, now) = world(3);
    records.map.nodes[2].state = NodeState::Decommissioning.into();
    records.operations.moves_at_a_time = 1;
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    advance(&mut records, &Reachability::default(), NOW_MS);
    assert_eq!(only_active(&records).moves.len(), 7);
    observed.unreachable.insert(2, now - Duration::from_secs(301));
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    let repair = records.operations.list.last().expect("repair started").clone();
    assert_eq!((repair.kind(), repair.node), (OperationKind::Repair, 2));
    assert_eq!(repair.moves.len(), 6, "all but the shard that is already moving");
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "no change");
    // The decommission resumes after the repair.
    end(&mut records, OperationState::Done, NOW_MS);
    observed.unreachable.clear();
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    assert_eq!(only_active(&records).kind(), OperationKind::Decommission);
}

#[test]
fn lost_node_is_repaired_while_its_decommission_is_paused() {
    let (mut records, mut observed, now) = world(1);
    records.operations.balancing_off = true;
    records.map.nodes[2].state = NodeState::Decommissioning.into();
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    records.operations.list[0].state = OperationState::Paused.into();
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "the pause holds while n3 runs");
    observed.unreachable.insert(3, now - Duration::from_secs(301));
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "no change");
    let reach = Reachability { unreachable: [3].into(), lost: [3].into(), ..Default::default() };
    advance(&mut records, &reach, NOW_MS);
    let repair = &records.operations.list[1];
    assert_eq!((repair.kind(), repair.node, repair.moves.len()), (OperationKind::Repair, 3, 7));
    assert!(records.operations.running_moves().next().is_some());
    // The paused decommission ends once the node is empty.
    records.map.shards.iter_mut().for_each(|it| it.replicas.retain(|replica| replica.node != 3));
    advance(&mut records, &reach, NOW_MS);
    assert_eq!(records.map.nodes[2].state(), NodeState::Decommissioned);
}

#[test]
fn outage_of_a_node_that_nobody_has_heard_begins_with_its_join() {
    let (mut records, mut observed, long_ago) = world(1);
    let joined = long_ago + Duration::from_secs(3_600);
    let newcomer = records.map.nodes.pop().unwrap();
    observed.note_nodes(&records.map, long_ago);
    records.map.nodes.push(newcomer);
    observed.reported_at.extend((1..=3).map(|node| (node, joined)));
    observed.last_contact.insert(4, long_ago);
    let noticed = [(4, joined)].into();
    assert_eq!(observed.unreachable_since(&records.map, &noticed)[&4], long_ago);
    observed.note_nodes(&records.map, joined);
    assert_eq!(observed.unreachable_since(&records.map, &noticed)[&4], joined);
}

#[test]
fn replaced_node_is_repaired_at_once_and_gone_once_it_has_no_replicas() {
    let (mut records, mut observed, now) = world(1);
    records.operations.balancing_off = true;
    records.map.nodes.iter_mut().for_each(|node| node.peer_address = format!("n{}:1", node.id));
    records.map.nodes[3].join_nonce = 7;
    observed.unreachable.insert(3, now);
    observed.note_replaced(&records.map, |_| true, now);
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "n3 may return");
    records.map.nodes[3].peer_address = "n3:1".to_owned();
    observed.last_contact.insert(3, now);
    observed.note_replaced(&records.map, |_| true, now);
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "another node still hears n3");
    observed.last_contact.clear();
    observed.note_replaced(&records.map, |_| false, now);
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "n4 has only changed its address");
    observed.note_replaced(&records.map, |_| true, now);
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    let repair = only_active(&records);
    assert_eq!((repair.kind(), repair.node, repair.moves.len()), (OperationKind::Repair, 3, 7));

    let later = now + Duration::from_secs(300);
    assert!(!prune_nodes::mark_replaced_gone(&mut records, &observed, later), "it has voters");
    let replicas = records.map.shards.iter_mut().flat_map(|shard| &mut shard.replicas);
    replicas.filter(|replica| replica.node == 3).for_each(|replica| replica.node = 4);
    end(&mut records, OperationState::Done, NOW_MS);
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    assert_eq!(records.map.nodes[2].state(), NodeState::Gone);

    // The successor has restarted during the repair.
    records.map.nodes[2].state = NodeState::Active.into();
    observed.note_replaced(&records.map, |_| false, now);
    assert!(!prune_nodes::mark_replaced_gone(&mut records, &observed, now), "n3 may return");
    assert!(prune_nodes::mark_replaced_gone(&mut records, &observed, later));
    assert!(!schedule(&mut records, &observed, later, NOW_MS), "no change");
}

#[test]
fn decommission_of_a_dead_node_names_the_way_out() {
    let (mut records, mut observed, now) = world(1);
    records.map.nodes[2].state = NodeState::Decommissioning.into();
    let replicas = records.map.shards.iter_mut().flat_map(|shard| &mut shard.replicas);
    replicas.filter(|replica| replica.node == 3).for_each(|replica| replica.node = 4);
    records.leaving.push(peer::LeavingReplica { shard: 1, node: 3, ..Default::default() });
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    observed.unreachable.insert(3, now);
    let none = Reachability::default();
    for (reach, awaited) in [
        (none.clone(), "waiting for n3 to delete its files"),
        (Reachability { uploading: [3].into(), ..none.clone() }, "its part of a backup"),
        (Reachability { unreachable: [3].into(), ..none.clone() }, "coracle node gone n3"),
    ] {
        assert!(advance(&mut records, &reach, NOW_MS));
        assert!(!schedule(&mut records, &observed, now, NOW_MS), "the message stays");
        let status = balancer_status(&records, &observed, now);
        assert!(status.reasons.concat().ends_with(awaited), "{:?}", status.reasons);
        assert_eq!(status.state(), v1::BalancerState::InProgress);
    }
    advance(&mut records, &Reachability { lost: [3].into(), ..none }, NOW_MS);
    let ended = &records.operations.list[0];
    assert_eq!((ended.state(), ended.message.as_str()), (OperationState::Done, ""));
}
