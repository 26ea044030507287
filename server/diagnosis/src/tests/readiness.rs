//! Tests when a node's strict readiness probe lets another node stop.

use super::*;
use crate::stop_obstacle;

/// Lists the running nodes whose probe fails.
fn failing(snapshot: &Snapshot) -> Vec<u64> {
    let nodes = snapshot.nodes.keys().copied();
    nodes.filter(|node| stop_obstacle(&local(snapshot, *node)).is_some()).collect()
}

const NONE: [u64; 0] = [];

#[test]
fn healthy_nodes_pass_once_they_have_a_map() {
    for nodes in 1..=5 {
        assert_eq!(failing(&cluster(nodes)), NONE, "{nodes} nodes");
    }
    assert_eq!(failing(&Snapshot { map: None, ..cluster(1) }), [1]);
}

#[test]
fn an_empty_successor_fails_until_the_voters_are_replaced() {
    let replace = |mut snapshot: Snapshot| {
        kill(&mut snapshot, 3, 20_000);
        take_address(&mut snapshot, 4, 3);
        status(&mut snapshot, 4).start_count = 2;
        snapshot
    };
    let half = cluster_with(4, 2, |shard| vec![1, 2, if shard == 2 { 3 } else { 4 }]);
    assert_eq!(failing(&replace(cluster(4))), [4]);
    assert_eq!(failing(&replace(half)), [4]);
    assert_eq!(failing(&replace(cluster_with(4, 2, |_| vec![1, 2, 4]))), NONE);
}

#[test]
fn a_successor_at_another_address_fails_but_a_restarted_member_passes() {
    let mut snapshot = cluster(4);
    kill(&mut snapshot, 3, 20_000);
    silence(&mut snapshot, 4, 3, u64::MAX);
    assert_eq!(failing(&snapshot), [4]);
    status(&mut snapshot, 4).start_count = 2;
    assert_eq!(failing(&snapshot), NONE, "a cluster can restart without one of its nodes");
}

#[test]
fn a_node_fails_whenever_its_own_voters_do_not_work() {
    let faults: [fn(&mut Snapshot); 5] = [
        |snapshot| report(snapshot, 2, "isolated").shards.clear(),
        |snapshot| report(snapshot, 2, "replica_stalled").shards.push(1),
        |snapshot| status(snapshot, 2).groups[1].role = "recovering".to_owned(),
        |snapshot| silence(snapshot, 2, 1, 60_000),
        |snapshot| status(snapshot, 2).peers.iter_mut().for_each(|peer| peer.dials_in = false),
    ];
    for (at, fault) in faults.into_iter().enumerate() {
        let mut snapshot = cluster(3);
        fault(&mut snapshot);
        assert_eq!(failing(&snapshot), [2], "fault {at}");
    }
}

#[test]
fn a_full_disk_or_the_loss_of_other_nodes_fails_no_probe() {
    let mut snapshot = cluster(5);
    report(&mut snapshot, 3, "disk_full");
    kill(&mut snapshot, 1, 20_000);
    kill(&mut snapshot, 2, 20_000);
    assert_eq!(failing(&snapshot), NONE);
}
