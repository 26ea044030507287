//! Tests that replica changes are idempotent and never undo a concurrent controller's change.

use super::*;

fn replica(id: u64, node: u64, role: v1::ReplicaRole, joining: bool) -> v1::Replica {
    v1::Replica { id, node, role: role.into(), joining, ..Default::default() }
}

/// Five nodes in zones a, b, c, a, b; the meta group and two shards on the first three.
fn fixture() -> RecordSet {
    let shard = |id: u64, start, end| v1::Shard {
        id,
        start,
        end,
        epoch: 1,
        replicas: (1..=3)
            .map(|node| replica(id * 3 + node, node, v1::ReplicaRole::Voter, false))
            .collect(),
        ..Default::default()
    };
    let node = |(id, zone): (u64, &str)| v1::Node {
        id,
        zone: zone.to_owned(),
        state: v1::NodeState::Active.into(),
        ..Default::default()
    };
    RecordSet {
        map: v1::ShardMap {
            cluster_id: "c".to_owned(),
            epoch: 1,
            shards: vec![shard(0, 0, 0), shard(1, 0, 9), shard(2, 9, 0)],
            nodes: (1..).zip(["a", "b", "c", "a", "b"]).map(node).collect(),
            read_replicas: vec![v1::ReadReplicas { zone: "a".to_owned(), learners: 1 }],
            ..Default::default()
        },
        ids: peer::IdCounters { next_replica: 10, ..Default::default() },
        leaving: Vec::new(),
        operations: Default::default(),
        version: 1,
    }
}

fn with_unreachable(node: u64) -> Constraints {
    Constraints { unreachable: BTreeMap::from([(node, Instant::now())]), ..Constraints::default() }
}

fn learners(records: &RecordSet) -> Vec<(u64, u64, u64, bool)> {
    let of = |shard: &v1::Shard| {
        let learners = shard.replicas.iter().filter(|replica| !is_voter(replica));
        learners.map(|r| (shard.id, r.id, r.node, r.joining)).collect::<Vec<_>>()
    };
    records.map.shards.iter().flat_map(of).collect()
}

#[test]
fn plan_is_recorded_once_under_fresh_ids() {
    let mut records = fixture();
    let none = Constraints::default();
    assert!(apply_plan(&mut records, &none));
    assert_eq!(learners(&records), [(1, 10, 4, true), (2, 11, 4, true)], "and none of shard 0");
    assert_eq!(records.ids.next_replica, 12);
    assert!(!apply_plan(&mut records, &none));
    assert!(apply_change(&mut records, &ReplicaChange::Settle { shard: 1, replica: 10 }));
    assert!(!apply_change(&mut records, &ReplicaChange::Settle { shard: 1, replica: 10 }));
    assert_eq!(learners(&records), [(1, 10, 4, false), (2, 11, 4, true)]);
}

#[test]
fn full_node_sheds_read_replicas_once_replaced() {
    let mut records = fixture();
    records.map.read_replicas[0].zone.clear();
    records.map.shards.truncate(2);
    records.map.shards[1].replicas.push(replica(8, 4, v1::ReplicaRole::Learner, false));
    let avoided = Avoided { nodes: [4].into(), ..Avoided::default() };
    let full = Constraints { avoided, shedding: [4].into(), ..Constraints::default() };
    assert!(apply_plan(&mut records, &full));
    assert_eq!(learners(&records), [(1, 8, 4, false), (1, 10, 5, true)]);
    assert!(!apply_plan(&mut records, &full), "it has yet to catch up");
    assert!(apply_change(&mut records, &ReplicaChange::Settle { shard: 1, replica: 10 }));
    assert!(apply_plan(&mut records, &full));
    assert_eq!(learners(&records), [(1, 10, 5, false)]);
    assert!(!apply_plan(&mut records, &full) && !apply_plan(&mut records, &Constraints::default()));
}

#[test]
fn read_replicas_of_a_lost_node_are_replaced() {
    let mut records = fixture();
    records.map.shards.truncate(2);
    records.map.shards[1].replicas.push(replica(8, 4, v1::ReplicaRole::Learner, false));
    let lost = Constraints { shedding: [4].into(), ..with_unreachable(4) };
    assert!(!apply_plan(&mut records, &lost), "no other node is in its zone");
    records.map.read_replicas[0].zone.clear();
    assert!(!apply_plan(&mut records, &with_unreachable(4)), "the node may return");
    assert!(apply_plan(&mut records, &lost));
    assert_eq!(learners(&records), [(1, 8, 4, false), (1, 10, 5, true)]);
}

#[test]
fn node_receives_one_replacement_at_a_time() {
    let mut records = fixture();
    records.map.read_replicas[0].zone.clear();
    for (shard, id) in [(1, 10), (2, 11)] {
        records.map.shards[shard].replicas.push(replica(id, 4, v1::ReplicaRole::Learner, false));
    }
    records.ids.next_replica = 12;
    let avoided = Avoided { nodes: [4].into(), ..Avoided::default() };
    let full = Constraints { avoided, shedding: [4].into(), ..Constraints::default() };
    assert!(apply_plan(&mut records, &full));
    assert_eq!(learners(&records), [(1, 10, 4, false), (1, 12, 5, true), (2, 11, 4, false)]);
    assert!(!apply_plan(&mut records, &full), "only one may fit on the disk");
    assert!(apply_change(&mut records, &ReplicaChange::Settle { shard: 1, replica: 12 }));
    assert!(apply_plan(&mut records, &full));
    assert_eq!(learners(&records), [(1, 12, 5, false), (2, 11, 4, false), (2, 13, 5, true)]);
}

#[test]
fn only_a_few_join_at_a_time() {
    let mut records = fixture();
    let shard = records.map.shards[2].clone();
    for id in 3..20 {
        let mut more = v1::Shard { id, ..shard.clone() };
        more.replicas.iter_mut().for_each(|replica| replica.id += 100 * id);
        records.map.shards.push(more);
    }
    assert!(apply_plan(&mut records, &Constraints::default()));
    assert_eq!(learners(&records).len(), JOINING_MAX);
    assert!(!apply_plan(&mut records, &Constraints::default()));
    let waiting = with_unreachable(4);
    records.map.read_replicas[0].zone = String::new();
    assert!(apply_plan(&mut records.clone(), &waiting), "an unreachable node blocks no others");
    let stalled = learners(&records).iter().map(|(_, replica, _, _)| *replica).collect();
    let stalled = Constraints { stalled, ..Constraints::default() };
    assert!(apply_plan(&mut records.clone(), &stalled), "nor do stalled replicas");
    records.map.read_replicas[0].zone = "a".to_owned();
    let (shard, replica, _, _) = learners(&records)[0];
    apply_change(&mut records, &ReplicaChange::Settle { shard, replica });
    assert!(apply_plan(&mut records, &Constraints::default()));
    assert_eq!(learners(&records).len(), JOINING_MAX + 1);
}

#[test]
fn leaving_replica_blocks_its_node_until_destroyed() {
    let mut records = fixture();
    apply_plan(&mut records, &Constraints::default());
    records.map.read_replicas.clear();
    assert!(apply_plan(&mut records, &Constraints::default()));
    assert_eq!(learners(&records), []);
    let leaving: Vec<_> = records.leaving.iter().map(|l| (l.shard, l.replica, l.node)).collect();
    assert_eq!(leaving, [(1, 10, 4), (2, 11, 4)]);
    assert!(!apply_plan(&mut records, &Constraints::default()));
    // A new replica waits until the node has destroyed the previous one.
    records.map.read_replicas.push(v1::ReadReplicas { zone: "a".to_owned(), learners: 1 });
    assert!(!apply_plan(&mut records, &Constraints::default()));
    assert!(apply_change(&mut records, &ReplicaChange::Forget { replica: 10 }));
    assert!(!apply_change(&mut records, &ReplicaChange::Forget { replica: 10 }));
    assert!(apply_plan(&mut records, &Constraints::default()));
    assert_eq!(learners(&records), [(1, 12, 4, true)], "never the old id");
}

#[test]
fn unreachable_node_gets_no_replicas() {
    let mut records = fixture();
    let unreachable = with_unreachable(4);
    assert!(!apply_plan(&mut records, &unreachable));
    records.map.read_replicas[0].zone = String::new();
    assert!(apply_plan(&mut records, &unreachable));
    assert_eq!(learners(&records), [(1, 10, 5, true), (2, 11, 5, true)]);
}

#[test]
fn stale_stray_report_changes_nothing() {
    let mut records = fixture();
    apply_plan(&mut records, &Constraints::default());
    let stray = |replica| ReplicaChange::Withdraw { shard: 1, replica, node: 4, stray: true };
    assert!(!apply_change(&mut records, &stray(10)), "it was recorded meanwhile");
    assert!(!apply_change(&mut records, &stray(4)), "it votes");
    assert!(!apply_change(&mut records, &stray(12)), "unassigned id");
    records.ids.next_replica = 13;
    assert!(apply_change(&mut records, &stray(12)));
    assert!(!apply_change(&mut records, &stray(12)), "already leaving");
    let withdraw = ReplicaChange::Withdraw { shard: 1, replica: 10, node: 4, stray: false };
    assert!(apply_change(&mut records, &withdraw));
    assert!(!apply_change(&mut records, &withdraw));
    let voter = ReplicaChange::Withdraw { shard: 1, replica: 4, node: 1, stray: false };
    assert!(!apply_change(&mut records, &voter));
    assert!(apply_change(&mut records, &ReplicaChange::Epoch { shard: 1, epoch: 3 }));
    assert!(
        !apply_change(&mut records, &ReplicaChange::Epoch { shard: 1, epoch: 2 }),
        "epochs never fall"
    );
}

#[test]
fn late_withdrawal_waits_for_the_end_of_a_merge() {
    let mut records = fixture();
    records.map.shards[1].replicas.push(replica(10, 4, v1::ReplicaRole::Learner, false));
    records.ids.next_replica = 11;
    let step = v1::MergeStep::Prepare.into();
    let merge = Some(v1::ShardMerge { left: 1, right: 2, step, ..Default::default() });
    let state = v1::OperationState::Running.into();
    let operation = v1::ClusterOperation { id: 1, state, merge, ..Default::default() };
    records.operations.list.push(operation);
    let withdraw = ReplicaChange::Withdraw { shard: 1, replica: 10, node: 4, stray: false };
    assert!(!apply_change(&mut records, &withdraw), "the merge must list every member");
    records.operations.list.clear();
    assert!(apply_change(&mut records, &withdraw));
}

#[test]
fn failed_targets_are_avoided() {
    let records = fixture();
    let applied = |zone: &str, avoided| {
        let mut records = records.clone();
        records.map.read_replicas[0].zone = zone.to_owned();
        apply_plan(&mut records, &Constraints { avoided, ..Constraints::default() });
        learners(&records).iter().map(|(shard, _, node, _)| (*shard, *node)).collect::<Vec<_>>()
    };
    let target = Avoided { targets: [(1, 4)].into(), ..Avoided::default() };
    assert_eq!(applied("a", target.clone()), [(2, 4)], "only s1 avoids n4");
    assert_eq!(applied("", target), [(1, 5), (2, 4)]);
    let node = Avoided { nodes: [4].into(), ..Avoided::default() };
    assert_eq!(applied("a", node.clone()), []);
    assert_eq!(applied("", node), [(1, 5), (2, 5)]);
}

#[test]
fn map_copies_the_voters_of_the_group() {
    let mut records = fixture();
    let voters = |records: &RecordSet| {
        let replicas = records.map.shards[1].replicas.iter();
        replicas.filter(|r| is_voter(r)).map(|r| (r.id, r.node)).collect::<Vec<_>>()
    };
    let before = voters(&records);
    assert_eq!(before, [(4, 1), (5, 2), (6, 3)]);
    let change = |epoch, voters: &[(u64, u64)]| ReplicaChange::Voters {
        shard: 1,
        epoch,
        voters: voters.to_vec(),
    };
    let role = v1::ReplicaRole::Learner;
    let incoming = v1::Replica { becomes_voter: true, replaces: 5, ..replica(70, 4, role, true) };
    records.map.shards[1].replicas.push(incoming);
    let moved = [(4, 1), (6, 3), (70, 4)];
    records.map.shards[1].epoch = 3;
    assert!(!apply_change(&mut records, &change(2, &moved)), "the group has changed since");
    assert_eq!(voters(&records), before);
    assert!(apply_change(&mut records, &change(4, &moved)));
    assert_eq!((voters(&records), records.map.shards[1].epoch), (moved.to_vec(), 4));
    let settled = records.map.shards[1].replicas[2];
    assert_eq!(settled, replica(70, 4, v1::ReplicaRole::Voter, false));
    let leaving =
        |shard, replica, node| peer::LeavingReplica { shard, replica, node, ..Default::default() };
    assert_eq!(records.leaving, [leaving(1, 5, 2)], "it awaits deletion");
    assert!(!apply_change(&mut records, &change(4, &moved)), "the map is current");

    // A replica that was abandoned just as its group promoted it stays.
    records.leaving.push(leaving(1, 71, 5));
    assert!(apply_change(&mut records, &change(6, &[(4, 1), (70, 4), (71, 5)])));
    assert_eq!(voters(&records), [(4, 1), (70, 4), (71, 5)]);
    assert_eq!(records.leaving, [leaving(1, 5, 2), leaving(1, 6, 3)]);
}
