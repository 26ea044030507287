//! Tests when a node's strict readiness probe lets another node stop.

use super::*;
use crate::stop_obstacle;

/// Lists the running nodes whose probe fails.
fn failing(snapshot: &Snapshot) -> Vec<u64> {
    let nodes = snapshot.nodes.keys().copied();
    nodes.filter(|node| stop_obstacle(&local(snapshot, *node), 0).is_some()).collect()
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

#[test]
fn one_end_of_a_broken_link_fails_if_a_shard_needs_the_link() {
    let failing_after = |mut snapshot: Snapshot, links: &[(u64, u64)]| {
        links.iter().for_each(|(one, other)| cut(&mut snapshot, *one, *other));
        failing(&snapshot)
    };
    assert_eq!(failing_after(cluster(3), &[(2, 3)]), [3]);
    assert_eq!(failing_after(cluster(5), &[(2, 3), (2, 4)]), [2], "it has more broken links");
    assert_eq!(failing_after(cluster(5), &[(3, 4), (4, 5)]), NONE, "they share no shard");
    let led_by_n3 = cluster_with(3, 2, |_| vec![3, 1, 2]);
    assert_eq!(failing_after(led_by_n3, &[(1, 3)]), [1], "the leader's end serves every shard");
    let five = || cluster_with(5, 2, |_| (1..=5).collect());
    assert_eq!(failing_after(five(), &[(2, 3)]), NONE, "any one node may still stop");
    assert_eq!(failing_after(five(), &[(2, 3), (4, 5)]), [3, 5]);
    let mut one_way = cluster(3);
    fail_dial(&mut one_way, 2, 3);
    status(&mut one_way, 3).peers[1].dials_in = false;
    assert_eq!(failing(&one_way), [3]);
}

#[test]
fn whichever_links_break_the_probes_agree_with_the_status() {
    for nodes in [3, 5] {
        let pairs = (1..=nodes).flat_map(|one| (1..one).map(move |other| (one, other)));
        let pairs: Vec<(u64, u64)> = pairs.collect();
        for broken in 0..1_u32 << pairs.len() {
            let mut snapshot = cluster_with(nodes, 0, |_| (1..=nodes).collect());
            let links = pairs.iter().enumerate().filter(|(at, _)| broken & (1 << at) != 0);
            links.for_each(|(_, (one, other))| cut(&mut snapshot, *one, *other));
            for node in 1..=nodes {
                let reached = status(&mut snapshot, node).peers.iter().filter(|it| it.connected);
                if 2 * (reached.count() as u64 + 1) <= nodes {
                    report(&mut snapshot, node, "isolated");
                }
            }
            let may_stop = Health::of(&snapshot).nodes_to_lose > 0;
            assert!(may_stop || !failing(&snapshot).is_empty(), "{nodes} nodes, links {broken:b}");
        }
    }
}

#[test]
fn peers_that_list_no_links_prove_nothing() {
    let mut snapshot = cluster(3);
    kill(&mut snapshot, 2, 60_000);
    let mut seen = local(&snapshot, 3);
    let leader = &mut status(&mut seen, 3).peers[0];
    (leader.unreached, leader.lists_unreached) = (Vec::new(), false);
    assert_eq!(stop_obstacle(&seen, 0), None);
}

#[test]
fn a_node_fails_until_it_is_the_third_voter() {
    for (voters, expected) in [(2, vec![4]), (3, vec![])] {
        let mut snapshot = cluster_with(4, 1, |_| (1..=voters).collect());
        add_learner(&mut snapshot, 4).becomes_voter = true;
        assert_eq!(failing(&snapshot), expected);
    }
}

/// Builds a cluster whose shard 1 has voters only on n2 and n3.
fn with_vacancy(nodes: u64) -> Snapshot {
    cluster_with(nodes, 2, |shard| if shard == 1 { vec![2, 3] } else { vec![2, 3, 1] })
}

#[test]
fn a_node_fails_between_the_removal_of_its_voter_and_the_next_one() {
    let mut snapshot = with_vacancy(3);
    assert_eq!(failing(&snapshot), [1]);
    set_state(&mut snapshot, 1, NodeState::Draining);
    assert_eq!(failing(&snapshot), [1]);
    map(&mut snapshot).replicas = 1;
    assert_eq!(failing(&snapshot), NONE, "the operator wants no more voters");
}

#[test]
fn one_running_node_answers_for_a_missing_voter() {
    let mut snapshot = with_vacancy(6);
    assert_eq!(failing(&snapshot), [6]);
    kill(&mut snapshot, 6, 60_000);
    set_state(&mut snapshot, 5, NodeState::Decommissioning);
    assert_eq!(failing(&snapshot), [4]);
    kill(&mut snapshot, 3, 60_000);
    assert_eq!(failing(&snapshot), NONE, "the shard waits for n3, which fails itself");

    let mut snapshot = cluster(4);
    kill(&mut snapshot, 3, 60_000);
    set_state(&mut snapshot, 3, NodeState::Gone);
    assert_eq!(failing(&snapshot), [4], "nobody probes n3");
}

#[test]
fn at_most_two_nodes_answer_for_the_missing_voters_of_all_shards() {
    let mut snapshot = cluster_with(4, 3, |shard| match shard {
        1 => vec![1, 2, 4],
        2 => vec![1, 3, 4],
        3 => vec![2, 3, 4],
        _ => vec![1, 2, 3],
    });
    kill(&mut snapshot, 4, 60_000);
    set_state(&mut snapshot, 4, NodeState::Gone);
    assert_eq!(failing(&snapshot), [2, 3], "a shard needs the vote of n3");

    let snapshot = cluster_with(3, 2, |shard| match shard {
        1 => vec![2, 3],
        2 => vec![1, 3],
        _ => vec![1, 2, 3],
    });
    assert_eq!(failing(&snapshot), [1, 2], "n3 could fill no vacancy");
}

#[test]
fn a_missing_voter_fails_a_node_of_its_region() {
    let mut snapshot = with_vacancy(5);
    let map = map(&mut snapshot);
    map.nodes.iter_mut().zip("abcbd".chars()).for_each(|(node, name)| node.region = name.into());
    let share =
        |name: char| v1::RegionReplicas { region: name.into(), voters: 1, read_replicas: 0 };
    coracle_proto::layout::set(map, 0, "abc".chars().map(share).collect());
    assert_eq!(failing(&snapshot), [1]);
}

#[test]
fn a_read_replica_passes_without_its_home() {
    let mut snapshot = cluster(5);
    add_learner(&mut snapshot, 4);
    assert!(stop_obstacle(&local(&snapshot, 4), 1).is_some(), "it can catch up");
    (1..=3).for_each(|node| kill(&mut snapshot, node, 60_000));
    report(&mut snapshot, 4, "isolated");
    report(&mut snapshot, 5, "isolated");
    assert_eq!(failing(&snapshot), [5], "n5 has nothing to serve");
    assert_eq!(stop_obstacle(&local(&snapshot, 4), 1), None, "it has restarted");
    map(&mut snapshot).shards[1].replicas[3].becomes_voter = true;
    assert_eq!(failing(&snapshot), [4, 5]);
}
