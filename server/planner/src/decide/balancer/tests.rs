//! Tests which operations start automatically, given records and observed state.

mod failures;
mod regions;

use coracle_proto::peer;
use v1::ReplicaRole;

use super::*;
use crate::decide::operations;
use crate::placement::model::Disk;
use crate::testing;

const SHARDS: u64 = 6;
const NOW_MS: u64 = 1_000_000;

/// Builds the meta group and six shards on n1 to n3, all led by n1, plus `more` empty nodes. All
/// nodes are long reachable and have reported.
fn world(more: u64) -> (RecordSet, ObservedState, Instant) {
    let records = testing::records((0..=SHARDS).map(testing::shard), 3 + more);
    let start = Instant::now();
    let nodes: Vec<u64> = (1..=3 + more).collect();
    let observed = ObservedState {
        bytes: (0..=SHARDS).map(|shard| (shard, 1 << 20)).collect(),
        leaders: (0..=SHARDS).map(|shard| (shard, 1)).collect(),
        reported_at: nodes.iter().map(|node| (*node, start)).collect(),
        nodes: Some((nodes, start)),
        ..ObservedState::default()
    };
    (records, observed, start + Duration::from_secs(60))
}

fn only_active(records: &RecordSet) -> v1::ClusterOperation {
    let active: Vec<_> = records.operations.active().cloned().collect();
    let [one] = active.as_slice() else { panic!("expected one operation: {active:?}") };
    one.clone()
}

fn fail_all(records: &mut RecordSet, now_ms: u64) {
    for operation in records.operations.list.iter_mut().filter(|op| is_active(op)) {
        operation.state = OperationState::Failed.into();
        operation.ended_ms = now_ms;
    }
}

fn routes(operation: &v1::ClusterOperation) -> Vec<(u64, u64, u64)> {
    operation.moves.iter().map(|step| (step.shard, step.from_node, step.to_node)).collect()
}

#[test]
fn new_node_is_filled_once_the_cluster_is_stable() {
    let (mut records, mut observed, now) = world(1);
    let early = observed.nodes.as_ref().expect("set").1 + Duration::from_secs(9);
    assert!(!schedule(&mut records, &observed, early, NOW_MS), "more nodes may be joining");
    let reported_at = observed.reported_at.remove(&4);
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "n4 has not reported");
    observed.reported_at.extend(reported_at.map(|at| (4, at)));
    records.operations.balancing_off = true;
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "balancing is off");
    records.operations.balancing_off = false;
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    let balance = only_active(&records);
    // 21 voters on four nodes.
    assert_eq!((balance.kind(), balance.moves.len()), (OperationKind::Balance, 5));
    assert!(balance.moves.iter().all(|step| step.to_node == 4));
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "one at a time");
}

#[test]
fn every_planned_leader_gets_its_transfer() {
    let (mut records, observed, now) = world(3);
    let plan = make_plan(&records, 0, &observed, Goal::Balance, now);
    assert!(plan.moves().any(|it| it.successor.is_some()), "a leader's replica moves");
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    let mut leaders = observed.leaders.clone();
    leaders.extend(only_active(&records).transfers.iter().map(|it| (it.shard, it.to_node)));
    for (shard, planned) in &plan.placement {
        assert_eq!(planned.leader.map(|it| it.0), Some(leaders[&shard.0]), "{shard:?}");
    }
}

#[test]
fn full_disk_gets_no_replicas_and_is_reported() {
    let (mut records, mut observed, now) = world(1);
    observed.disks.insert(4, Disk { capacity: 100 << 20, used: 86 << 20, reserve: 0 });
    assert!(!schedule(&mut records, &observed, now, NOW_MS));
    let reasons = balancer_status(&records, &observed, now).reasons;
    assert!(reasons.iter().any(|why| why.contains("n4 is 86 % full")), "{reasons:?}");
    records.operations.disk_fill_max = 950;
    assert!(schedule(&mut records, &observed, now, NOW_MS), "the limit is configurable");
    // On a large disk, 10 GiB of free space is enough.
    let (mut records, mut observed, now) = world(1);
    observed.disks.insert(4, Disk { capacity: 1 << 40, used: (1 << 40) - (10 << 30), reserve: 0 });
    assert!(schedule(&mut records, &observed, now, NOW_MS));
}

#[test]
fn balancing_respects_weights_and_threshold() {
    let (mut records, observed, now) = world(1);
    records.map.nodes[3].weight = 3_000;
    let heavy = make_plan(&records, 0, &observed, Goal::Balance, now);
    assert_eq!(heavy.copies(), 7, "one replica of each of the seven shards");
    records.map.nodes[3].weight = 0;
    records.operations.threshold = 400;
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "a third above its share at most");
    records.operations.threshold = 300;
    assert!(schedule(&mut records, &observed, now, NOW_MS));
}

#[test]
fn hot_leaders_are_spread_at_a_limited_rate() {
    let (mut records, mut observed, now) = world(0);
    for shard in 0..=SHARDS {
        // Two replicas report load because leadership moved recently.
        observed.loads.extend([((shard, 1), 300), ((shard, 2), 100)]);
    }
    assert_eq!(observed.load(3), 400);
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    let balance = only_active(&records);
    assert!(balance.moves.is_empty() && balance.transfers.len() >= 3, "{:?}", balance.transfers);
    let end = |records: &mut RecordSet, at: u64| {
        let last = records.operations.list.last_mut().expect("operation exists");
        (last.state, last.ended_ms) = (OperationState::Done.into(), at);
        last.transfers.clear();
    };
    end(&mut records, NOW_MS);
    assert!(!schedule(&mut records, &observed, now, NOW_MS + 29_000), "reported load lags");
    assert!(schedule(&mut records, &observed, now, NOW_MS + 30_000));
    assert_eq!(records.operations.list.len(), 1, "the previous one has nothing to undo");
    end(&mut records, NOW_MS + 31_000);
    observed.loads.values_mut().for_each(|load| *load = 1);
    assert!(!schedule(&mut records, &observed, now, NOW_MS + 99_000), "idle leaders stay");
    observed.loads.values_mut().for_each(|load| *load = 125 / (SHARDS + 1));
    assert!(!schedule(&mut records, &observed, now, NOW_MS + 99_000), "so do lightly loaded ones");
}

#[test]
fn failed_operation_is_retried_with_backoff() {
    let (mut records, mut observed, now) = world(1);
    observed.unreachable.insert(3, now - Duration::from_secs(301));
    let mut at = NOW_MS;
    assert!(schedule(&mut records, &observed, now, at));
    let first = only_active(&records);
    assert_eq!((first.kind(), first.node, first.failures), (OperationKind::Repair, 3, 0));
    for (failures, wait) in [(1, 5_000), (2, 10_000), (3, 20_000)] {
        fail_all(&mut records, at);
        assert!(!schedule(&mut records, &observed, now, at + wait - 1), "{failures}");
        at += wait;
        assert!(schedule(&mut records, &observed, now, at), "{failures}");
        assert_eq!(only_active(&records).failures, failures);
        assert_eq!(records.operations.list.len(), 1, "a retry replaces the failed operation");
    }
    for _ in 0..20 {
        fail_all(&mut records, at);
        at += 600_000;
        assert!(schedule(&mut records, &observed, now, at), "at least every ten minutes");
    }
    let mut list = records.operations.list.iter_mut();
    let last = list.next_back().expect("operation exists");
    (last.state, last.ended_ms) = (OperationState::Done.into(), at);
    assert!(schedule(&mut records, &observed, now, at), "success resets the backoff");
    assert_eq!(only_active(&records).failures, 0);
}

#[test]
fn lost_voter_is_replaced() {
    let (mut records, mut observed, now) = world(1);
    records.operations.balancing_off = true;
    let lost_since = |seconds| now - Duration::from_secs(seconds);
    observed.damaged.insert(22, lost_since(9));
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "maps may differ for a moment");
    observed.damaged.insert(22, lost_since(10));
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    let repair = only_active(&records);
    assert_eq!(repair.kind(), OperationKind::Repair);
    assert_eq!(routes(&repair), [(2, 2, 4)], "add first, then remove");
    // Even if its own node has the fewest replicas.
    let (mut records, mut observed, now) = world(1);
    for shard in records.map.shards.iter_mut().filter(|shard| [1, 3, 4, 5].contains(&shard.id)) {
        shard.replicas[1].node = 4;
    }
    observed.damaged.insert(22, now - Duration::from_secs(10));
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    assert_eq!(routes(&only_active(&records)), [(2, 2, 4)]);
    // Nothing changes if the other voters are not a quorum.
    for fault in [
        |observed: &mut ObservedState, since| observed.unreachable.extend([(1, since)]),
        |observed: &mut ObservedState, since| observed.damaged.extend([(23, since)]),
    ] {
        let (mut records, mut observed, now) = world(0);
        observed.damaged.insert(22, now - Duration::from_secs(10));
        fault(&mut observed, now);
        assert!(!schedule(&mut records, &observed, now, NOW_MS), "{:?}", records.operations.list);
    }
    // Two damaged replicas are replaced in turn, the non-voting one first.
    let (mut records, mut observed, now) = world(0);
    observed.damaged.extend([22, 23].map(|replica| (replica, now - Duration::from_secs(10))));
    observed.damaged_voting.insert(22);
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    assert_eq!(routes(&only_active(&records)), [(2, 3, 0), (2, 0, 3)]);
    // A damaged replica that still votes stays if no replacement can be placed.
    let (mut records, mut observed, now) = world(0);
    observed.damaged.insert(22, now - Duration::from_secs(10));
    observed.damaged_voting.insert(22);
    observed.avoided_nodes.insert(2);
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "{:?}", records.operations.list);
    // With three nodes it is recreated on the same node.
    let (mut records, mut observed, now) = world(0);
    observed.damaged.insert(22, now - Duration::from_secs(10));
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    assert_eq!(routes(&only_active(&records)), [(2, 2, 0), (2, 0, 2)]);
}

#[test]
fn stopped_replica_is_lost_unless_its_node_shuts_down() {
    use prost::Message;

    let (mut records, mut observed, now) = world(1);
    let report = |role: &str| {
        let (shard, replica, role) = (2, 22, role.to_owned());
        let status = v1::GroupStatus { shard, replica, role, ..Default::default() };
        let replicas = vec![status.encode_to_vec().into()];
        peer::NodeReport { replicas, ..Default::default() }
    };
    let later = now + Duration::from_secs(10);
    observed.apply_report(2, &report("stopped"), now);
    observed.prune(&records.map);
    assert!(observed.is_replica_lost(22, later) && !observed.is_replica_lost(22, now));
    assert!(schedule(&mut records, &observed, later, NOW_MS));
    assert_eq!(routes(&only_active(&records)), [(2, 2, 4)], "the replica is replaced");
    let (records, ..) = world(1);
    // On shutdown a node's groups stop, then it becomes unreachable.
    observed.unreachable.insert(2, now + Duration::from_secs(6));
    observed.prune(&records.map);
    assert!(!observed.is_replica_lost(22, later));
    observed.unreachable.clear();
    observed.apply_report(2, &report("stopped"), now);
    observed.apply_report(2, &report("follower"), now);
    assert!(!observed.is_replica_lost(22, later), "the node restarted");
}

#[test]
fn read_replica_is_promoted_if_no_node_is_free() {
    let (mut records, mut observed, now) = world(1);
    records.operations.balancing_off = true;
    let learner =
        v1::Replica { id: 500, node: 4, role: ReplicaRole::Learner.into(), ..Default::default() };
    records.map.shards[2].replicas.push(learner);
    observed.unreachable.insert(3, now - Duration::from_secs(301));
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    let repair = only_active(&records);
    assert!(routes(&repair).contains(&(2, 3, 4)), "{:?}", routes(&repair));
    let none = operations::Reachability::default();
    records.operations.moves_at_a_time = 20;
    for _ in 0..SHARDS {
        operations::advance(&mut records, &none, NOW_MS);
        // Complete the moves of all other shards.
        for shard in records.map.shards.iter_mut().filter(|shard| shard.id != 2) {
            shard.replicas.retain(|replica| replica.node != 3);
            for replica in shard.replicas.iter_mut().filter(|replica| replica.joining) {
                replica.role = ReplicaRole::Voter.into();
                (replica.joining, replica.becomes_voter, replica.replaces) = (false, false, 0);
            }
        }
    }
    let promoted = records.map.shards[2].replicas.iter().find(|replica| replica.node == 4);
    let promoted = promoted.expect("replica on n4");
    assert_eq!((promoted.id, promoted.replaces), (500, 23), "the read replica is promoted");
    assert!(promoted.joining && promoted.becomes_voter);
}

#[test]
fn decommission_reports_why_it_waits() {
    let (mut records, observed, now) = world(0);
    records.map.nodes[2].state = NodeState::Decommissioning.into();
    assert!(schedule(&mut records, &observed, now, NOW_MS), "the waiting operation is recorded");
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    let waiting = only_active(&records);
    assert_eq!((waiting.kind(), waiting.node), (OperationKind::Decommission, 3));
    assert!(waiting.message.contains("n3 still holds 7 replicas"), "{}", waiting.message);
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "no change");
    let more = v1::Node { id: 4, state: NodeState::Active.into(), ..Default::default() };
    records.map.nodes.push(more);
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    assert_eq!(only_active(&records).moves.len(), 7);
}
