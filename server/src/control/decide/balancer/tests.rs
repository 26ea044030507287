//! Tests which operations start automatically, given records and observed state.

mod failures;

use coracle_proto::peer;
use v1::ReplicaRole;

use super::*;
use crate::control::decide::operations;
use crate::control::testing;
use crate::placement::model::Disk;

const SHARDS: u64 = 6;
const NOW_MS: u64 = 1_000_000;

/// Builds the meta group and six shards on n1 to n3, all led by n1, plus `more` empty nodes. All
/// nodes are long reachable and have reported.
fn world(more: u64) -> (RecordSet, ObservedState, Instant) {
    let snapshot = testing::records((0..=SHARDS).map(testing::shard), 3 + more);
    let begun = Instant::now();
    let nodes: Vec<u64> = (1..=3 + more).collect();
    let known = ObservedState {
        bytes: (0..=SHARDS).map(|shard| (shard, 1 << 20)).collect(),
        leaders: (0..=SHARDS).map(|shard| (shard, 1)).collect(),
        reported: nodes.iter().map(|node| (*node, begun)).collect(),
        nodes: Some((nodes, begun)),
        ..ObservedState::default()
    };
    (snapshot, known, begun + Duration::from_secs(60))
}

fn only(snapshot: &RecordSet) -> v1::ClusterOperation {
    let active: Vec<_> = snapshot.operations.active().cloned().collect();
    let [one] = active.as_slice() else { panic!("expected one operation: {active:?}") };
    one.clone()
}

fn fail_all(snapshot: &mut RecordSet, now_ms: u64) {
    for operation in snapshot.operations.list.iter_mut().filter(|known| is_active(known)) {
        operation.state = OperationState::Failed.into();
        operation.ended_ms = now_ms;
    }
}

fn routes(operation: &v1::ClusterOperation) -> Vec<(u64, u64, u64)> {
    operation.moves.iter().map(|step| (step.shard, step.from_node, step.to_node)).collect()
}

#[test]
fn new_node_is_filled_once_the_cluster_is_stable() {
    let (mut snapshot, mut known, now) = world(1);
    let early = known.nodes.as_ref().expect("set").1 + Duration::from_secs(9);
    assert!(!schedule(&mut snapshot, &known, early, NOW_MS), "more nodes may be joining");
    let reported_at = known.reported.remove(&4);
    assert!(!schedule(&mut snapshot, &known, now, NOW_MS), "n4 has not reported");
    known.reported.extend(reported_at.map(|at| (4, at)));
    snapshot.operations.manual = true;
    assert!(!schedule(&mut snapshot, &known, now, NOW_MS), "balancing is off");
    snapshot.operations.manual = false;
    assert!(schedule(&mut snapshot, &known, now, NOW_MS));
    let balance = only(&snapshot);
    // 21 voters on four nodes.
    assert_eq!((balance.kind(), balance.moves.len()), (OperationKind::Balance, 5));
    assert!(balance.moves.iter().all(|step| step.to_node == 4));
    assert!(!schedule(&mut snapshot, &known, now, NOW_MS), "one at a time");
}

#[test]
fn full_disk_gets_no_replicas_and_is_reported() {
    let (mut snapshot, mut known, now) = world(1);
    known.disks.insert(4, Disk { capacity: 100 << 20, used: 86 << 20, reserve: 0 });
    assert!(!schedule(&mut snapshot, &known, now, NOW_MS));
    let reasons = balancing(&snapshot, &known, now).reasons;
    assert!(reasons.iter().any(|why| why.contains("n4 is 86 % full")), "{reasons:?}");
    snapshot.operations.disk_fill_max = 950;
    assert!(schedule(&mut snapshot, &known, now, NOW_MS), "the limit is configurable");
    // On a large disk, 10 GiB of free space is enough.
    let (mut snapshot, mut known, now) = world(1);
    known.disks.insert(4, Disk { capacity: 1 << 40, used: (1 << 40) - (10 << 30), reserve: 0 });
    assert!(schedule(&mut snapshot, &known, now, NOW_MS));
}

#[test]
fn balancing_respects_weights_and_threshold() {
    let (mut snapshot, known, now) = world(1);
    snapshot.map.nodes[3].weight = 3_000;
    let heavy = planned(&snapshot, &known, Goal::Balance, now);
    assert_eq!(heavy.copies(), 7, "one replica of each of the seven shards");
    snapshot.map.nodes[3].weight = 0;
    snapshot.operations.threshold = 400;
    assert!(!schedule(&mut snapshot, &known, now, NOW_MS), "a third above its share at most");
    snapshot.operations.threshold = 300;
    assert!(schedule(&mut snapshot, &known, now, NOW_MS));
}

#[test]
fn hot_leaders_are_spread_at_a_limited_rate() {
    let (mut snapshot, mut known, now) = world(0);
    for shard in 0..=SHARDS {
        // Two replicas report load because leadership moved recently.
        known.loads.extend([((shard, 1), 300), ((shard, 2), 100)]);
    }
    assert_eq!(known.load(3), 400);
    assert!(schedule(&mut snapshot, &known, now, NOW_MS));
    let balance = only(&snapshot);
    assert!(balance.moves.is_empty() && balance.transfers.len() >= 3, "{:?}", balance.transfers);
    let end = |snapshot: &mut RecordSet, at: u64| {
        let last = snapshot.operations.list.last_mut().expect("operation exists");
        (last.state, last.ended_ms) = (OperationState::Done.into(), at);
        last.transfers.clear();
    };
    end(&mut snapshot, NOW_MS);
    assert!(!schedule(&mut snapshot, &known, now, NOW_MS + 29_000), "reported load lags");
    assert!(schedule(&mut snapshot, &known, now, NOW_MS + 30_000));
    assert_eq!(snapshot.operations.list.len(), 1, "the previous one has nothing to undo");
    end(&mut snapshot, NOW_MS + 31_000);
    known.loads.values_mut().for_each(|load| *load = 1);
    assert!(!schedule(&mut snapshot, &known, now, NOW_MS + 99_000), "idle leaders stay");
}

#[test]
fn failed_operation_is_retried_with_backoff() {
    let (mut snapshot, mut known, now) = world(1);
    known.silent.insert(3, now - Duration::from_secs(301));
    let mut at = NOW_MS;
    assert!(schedule(&mut snapshot, &known, now, at));
    let first = only(&snapshot);
    assert_eq!((first.kind(), first.node, first.failures), (OperationKind::Repair, 3, 0));
    for (failures, wait) in [(1, 5_000), (2, 10_000), (3, 20_000)] {
        fail_all(&mut snapshot, at);
        assert!(!schedule(&mut snapshot, &known, now, at + wait - 1), "{failures}");
        at += wait;
        assert!(schedule(&mut snapshot, &known, now, at), "{failures}");
        assert_eq!(only(&snapshot).failures, failures);
        assert_eq!(snapshot.operations.list.len(), 1, "a retry replaces the failed operation");
    }
    for _ in 0..20 {
        fail_all(&mut snapshot, at);
        at += 600_000;
        assert!(schedule(&mut snapshot, &known, now, at), "at least every ten minutes");
    }
    let mut list = snapshot.operations.list.iter_mut();
    let last = list.next_back().expect("operation exists");
    (last.state, last.ended_ms) = (OperationState::Done.into(), at);
    assert!(schedule(&mut snapshot, &known, now, at), "success resets the backoff");
    assert_eq!(only(&snapshot).failures, 0);
}

#[test]
fn lost_voter_is_replaced() {
    let (mut snapshot, mut known, now) = world(1);
    snapshot.operations.manual = true;
    let lost_since = |seconds| now - Duration::from_secs(seconds);
    known.damaged.insert(22, lost_since(9));
    assert!(!schedule(&mut snapshot, &known, now, NOW_MS), "maps may differ for a moment");
    known.damaged.insert(22, lost_since(10));
    assert!(schedule(&mut snapshot, &known, now, NOW_MS));
    let repair = only(&snapshot);
    assert_eq!(repair.kind(), OperationKind::Repair);
    assert_eq!(routes(&repair), [(2, 2, 4)], "add first, then remove");
    // Even if its own node has the fewest replicas.
    let (mut snapshot, mut known, now) = world(1);
    for shard in snapshot.map.shards.iter_mut().filter(|shard| [1, 3, 4, 5].contains(&shard.id)) {
        shard.replicas[1].node = 4;
    }
    known.damaged.insert(22, now - Duration::from_secs(10));
    assert!(schedule(&mut snapshot, &known, now, NOW_MS));
    assert_eq!(routes(&only(&snapshot)), [(2, 2, 4)]);
    // Nothing changes if the other voters are not a quorum.
    for trouble in [
        |known: &mut ObservedState, since| known.silent.extend([(1, since)]),
        |known: &mut ObservedState, since| known.damaged.extend([(23, since)]),
    ] {
        let (mut snapshot, mut known, now) = world(0);
        known.damaged.insert(22, now - Duration::from_secs(10));
        trouble(&mut known, now);
        assert!(!schedule(&mut snapshot, &known, now, NOW_MS), "{:?}", snapshot.operations.list);
    }
    // Two damaged replicas are replaced in turn, the non-voting one first.
    let (mut snapshot, mut known, now) = world(0);
    known.damaged.extend([22, 23].map(|replica| (replica, now - Duration::from_secs(10))));
    known.damaged_voting.insert(22);
    assert!(schedule(&mut snapshot, &known, now, NOW_MS));
    assert_eq!(routes(&only(&snapshot)), [(2, 3, 0), (2, 0, 3)]);
    // A damaged replica that still votes stays if no replacement can be placed.
    let (mut snapshot, mut known, now) = world(0);
    known.damaged.insert(22, now - Duration::from_secs(10));
    known.damaged_voting.insert(22);
    known.avoided_nodes.insert(2);
    assert!(!schedule(&mut snapshot, &known, now, NOW_MS), "{:?}", snapshot.operations.list);
    // With three nodes it is recreated on the same node.
    let (mut snapshot, mut known, now) = world(0);
    known.damaged.insert(22, now - Duration::from_secs(10));
    assert!(schedule(&mut snapshot, &known, now, NOW_MS));
    assert_eq!(routes(&only(&snapshot)), [(2, 2, 0), (2, 0, 2)]);
}

#[test]
fn stopped_replica_is_lost_unless_its_node_shuts_down() {
    use prost::Message;

    let (mut snapshot, mut known, now) = world(1);
    let report = |role: &str| {
        let (shard, replica, role) = (2, 22, role.to_owned());
        let status = v1::GroupStatus { shard, replica, role, ..Default::default() };
        let replicas = vec![status.encode_to_vec().into()];
        peer::NodeReport { replicas, ..Default::default() }
    };
    let later = now + Duration::from_secs(10);
    known.apply_report(2, &report("stopped"), now);
    known.prune(&snapshot.map);
    assert!(known.is_lost(22, later) && !known.is_lost(22, now));
    assert!(schedule(&mut snapshot, &known, later, NOW_MS));
    assert_eq!(routes(&only(&snapshot)), [(2, 2, 4)], "the replica is replaced");
    let (snapshot, ..) = world(1);
    // On shutdown a node's groups stop, then it becomes unreachable.
    known.silent.insert(2, now + Duration::from_secs(6));
    known.prune(&snapshot.map);
    assert!(!known.is_lost(22, later));
    known.silent.clear();
    known.apply_report(2, &report("stopped"), now);
    known.apply_report(2, &report("follower"), now);
    assert!(!known.is_lost(22, later), "the node restarted");
}

#[test]
fn read_replica_is_promoted_if_no_node_is_free() {
    let (mut snapshot, mut known, now) = world(1);
    snapshot.operations.manual = true;
    let learner =
        v1::Replica { id: 500, node: 4, role: ReplicaRole::Learner.into(), ..Default::default() };
    snapshot.map.shards[2].replicas.push(learner);
    known.silent.insert(3, now - Duration::from_secs(301));
    assert!(schedule(&mut snapshot, &known, now, NOW_MS));
    let repair = only(&snapshot);
    assert!(routes(&repair).contains(&(2, 3, 4)), "{:?}", routes(&repair));
    let none = operations::Reachability::default();
    snapshot.operations.moves_at_a_time = 20;
    for _ in 0..SHARDS {
        operations::advance(&mut snapshot, &none, NOW_MS);
        // Complete the moves of all other shards.
        for shard in snapshot.map.shards.iter_mut().filter(|shard| shard.id != 2) {
            shard.replicas.retain(|replica| replica.node != 3);
            for replica in shard.replicas.iter_mut().filter(|replica| replica.joining) {
                replica.role = ReplicaRole::Voter.into();
                (replica.joining, replica.becomes_voter, replica.replaces) = (false, false, 0);
            }
        }
    }
    let raised = snapshot.map.shards[2].replicas.iter().find(|replica| replica.node == 4);
    let raised = raised.expect("replica on n4");
    assert_eq!((raised.id, raised.replaces), (500, 23), "the read replica is promoted");
    assert!(raised.joining && raised.becomes_voter);
}

#[test]
fn decommission_reports_why_it_waits() {
    let (mut snapshot, known, now) = world(0);
    snapshot.map.nodes[2].state = NodeState::Decommissioning.into();
    assert!(schedule(&mut snapshot, &known, now, NOW_MS), "the waiting operation is recorded");
    assert!(schedule(&mut snapshot, &known, now, NOW_MS));
    let waits = only(&snapshot);
    assert_eq!((waits.kind(), waits.node), (OperationKind::Decommission, 3));
    assert!(waits.message.contains("n3 still holds 7 replicas"), "{}", waits.message);
    assert!(!schedule(&mut snapshot, &known, now, NOW_MS), "no change");
    let more = v1::Node { id: 4, state: NodeState::Active.into(), ..Default::default() };
    snapshot.map.nodes.push(more);
    assert!(schedule(&mut snapshot, &known, now, NOW_MS));
    assert_eq!(only(&snapshot).moves.len(), 7);
}
