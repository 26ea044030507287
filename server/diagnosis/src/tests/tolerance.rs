//! Tests the fault tolerance, sick nodes and notices that `coracle status` shows.

use super::*;

/// Returns the notices if the controller cannot replace `stuck_voters` of n2.
fn notices(snapshot: &Snapshot, stuck_voters: u32) -> Vec<String> {
    let repairs = vec![v1::NodeRepair { node: 2, stuck_voters, obstacle: "Add nodes".to_owned() }];
    let balancing = v1::Balancing { down_after_ms: 300_000, ..Default::default() };
    replacement_notices(&Snapshot { balancing: Some(balancing), repairs, ..snapshot.clone() })
}

fn without(mut snapshot: Snapshot, down: &[u64]) -> Snapshot {
    down.iter().for_each(|node| kill(&mut snapshot, *node, 40_000));
    snapshot
}

fn sick(snapshot: &Snapshot) -> Vec<String> {
    let sick = Health::of(snapshot).sick_nodes.into_iter();
    sick.map(|sick| format!("{} n{}", sick.problem, sick.node)).collect()
}

#[test]
fn healthy_cluster_has_no_problems() {
    let health = Health::of(&cluster(5));
    assert!(health.is_healthy() && health.verdict().is_none(), "{health:?}");
    assert_eq!(
        health.summary(),
        "Fault tolerance: can lose any 1 node, or any 1 zone, without losing data or availability"
    );
    assert_eq!(health.problems(), NOTHING);
}

#[test]
fn a_client_has_asked_every_node() {
    let Snapshot { map, nodes, .. } = without(cluster(3), &[2]);
    assert_eq!(Vec::from_iter(Snapshot::from_client(map, nodes).unanswered), [2]);
}

#[test]
fn only_a_lost_voter_lowers_fault_tolerance() {
    let health = Health::of(&without(cluster(5), &[5]));
    assert_eq!((health.nodes_to_lose, health.zone_to_lose), (1, true));
    assert_eq!(health.problems(), ["unreachable: n5"]);
    let health = Health::of(&without(cluster(5), &[3]));
    assert!(health.is_available() && !health.is_healthy() && !health.zone_to_lose);
    assert!(health.summary().contains("none"), "{}", health.summary());
    assert_eq!(health.problems(), ["unreachable: n3", "under-replicated: shards 0, 1, 2"]);
}

#[test]
fn remedy_suggests_node_gone_last() {
    let mut snapshot = without(cluster(3), &[3]);
    let next = |snapshot: &Snapshot| Health::of(snapshot).verdict().expect("a voter is missing").1;
    let unreachable = next(&snapshot);
    let offsets = ["start n3 with", "--join", "node gone n3"].map(|words| unreachable.find(words));
    assert!(offsets[0].is_some() && offsets.is_sorted(), "{unreachable}");
    set_state(&mut snapshot, 3, NodeState::Gone);
    assert!(next(&snapshot).contains("another node with --join"), "{}", next(&snapshot));
}

#[test]
fn the_remedy_is_that_of_doctor() {
    let mut snapshot = cluster(5);
    kill(&mut snapshot, 5, HOUR_MS);
    let doctor = first(&snapshot);
    assert_eq!(doctor.command, "coracle node gone n5", "its replicas have been replaced");
    let expected = format!("{}; {}", doctor.command, doctor.advice);
    status(&mut snapshot, 2).warnings.push(node_problem("insecure", "plain text"));
    assert_eq!(Health::of(&snapshot).verdict().expect("n5 is silent").1, expected);
}

#[test]
fn no_leader_differs_from_no_quorum() {
    let leaderless = Health::of(&without(cluster(5), &[1]));
    assert_eq!((leaderless.without_leader, leaderless.without_quorum), (vec![0, 1, 2], vec![]));
    let lost = Health::of(&without(cluster(5), &[1, 2]));
    assert_eq!((lost.without_leader, lost.without_quorum), (vec![], vec![0, 1, 2]));
}

#[test]
fn meta_group_is_not_counted_as_a_shard() {
    for (without_quorum, expected) in [
        (vec![0], "lost. The meta group has no quorum"),
        (vec![0, 1, 2], "lost. 2 shards and the meta group have no quorum"),
        (vec![1], "lost. 1 shard has no quorum"),
        (vec![1, 2], "lost. 2 shards have no quorum"),
    ] {
        let summary = Health { without_quorum, ..Health::default() }.summary();
        assert!(summary.contains(expected), "{summary}");
    }
}

#[test]
fn two_voters_in_one_zone_lose_zone_tolerance() {
    let health = Health::of(&cluster_with(5, 2, |_| vec![1, 2, 4]));
    assert_eq!((health.nodes_to_lose, health.zone_to_lose), (1, false));
}

#[test]
fn removed_nodes_are_ignored_but_decommissioning_nodes_count() {
    let mut snapshot = without(cluster(5), &[4, 5]);
    set_state(&mut snapshot, 4, NodeState::Gone);
    set_state(&mut snapshot, 5, NodeState::Decommissioned);
    set_state(&mut snapshot, 3, NodeState::Decommissioning);
    let health = Health::of(&snapshot);
    assert!(health.is_healthy(), "{health:?}");
    assert_eq!((health.nodes_to_lose, health.decommissioning_nodes), (1, vec![3]));
    assert_eq!(notices(&snapshot, 0), NOTHING);
    assert_eq!(running_gone_nodes(&snapshot), NOTHING);
}

#[test]
fn stopped_replica_on_a_live_node_does_not_count() {
    for (role, term, nodes_to_lose) in
        [("absent", 0, 0), ("stopped", 1, 0), ("recovering", 0, 0), ("recovering", 1, 1)]
    {
        let mut snapshot = cluster(5);
        let group = &mut status(&mut snapshot, 2).groups[1];
        (group.role, group.term) = (role.to_owned(), term);
        let health = Health::of(&snapshot);
        assert_eq!(health.nodes_to_lose, nodes_to_lose, "{role} in term {term}");
        assert_eq!(health.under_replicated.is_empty(), nodes_to_lose > 0);
    }
}

#[test]
fn too_few_voters_matter_only_if_a_node_could_hold_more() {
    let health = Health::of(&cluster_with(5, 1, |_| vec![1, 2]));
    assert_eq!((health.under_replicated, health.nodes_to_lose), (vec![0, 1], 0));
    assert!(Health::of(&cluster(2)).is_healthy());
}

#[test]
fn a_blocked_node_is_listed_once_and_does_not_count() {
    for name in ["disk_full", "old_copy"] {
        let mut snapshot = cluster(5);
        let detail = report(&mut snapshot, 2, name).detail.clone();
        status(&mut snapshot, 2).recovering = vec![detail];
        lag(&mut snapshot, 2, 90_000);
        let health = Health::of(&snapshot);
        assert_eq!(health.nodes_to_lose, 0);
        let (what, next) = health.verdict().expect("the cluster is degraded");
        assert!(what.starts_with("all keys are available"));
        assert!(next.ends_with(&first(&snapshot).advice), "{next}");
        assert_eq!(health.problems(), [format!("n2: the node's detail. next: {next}")]);
    }
}

#[test]
fn rejected_writes_take_priority_until_the_leader_is_deposed() {
    let mut snapshot =
        cluster_with(3, 1, |shard| if shard == 0 { vec![2, 1, 3] } else { vec![1, 2, 3] });
    report(&mut snapshot, 1, "writes_refused").shards = vec![1];
    lag(&mut snapshot, 3, 90_000);
    let health = Health::of(&snapshot);
    assert!(health.summary().contains("1 shard rejects writes"), "{}", health.summary());
    assert_eq!(health.verdict().expect("writes fail").0, "some shards reject writes");
    let successor = &mut status(&mut snapshot, 2).groups[1];
    (successor.role, successor.term) = ("leader".to_owned(), 2);
    assert_eq!(Health::of(&snapshot).problems(), NOTHING);
}

#[test]
fn node_is_isolated_if_dialling_fails_in_one_direction() {
    // The peers cannot dial n3, or n3 cannot dial them.
    for failing in [[(1, 3), (2, 3), (4, 3)], [(3, 1), (3, 2), (3, 4)]] {
        let mut snapshot = cluster(5);
        failing.into_iter().for_each(|(from, to)| silence(&mut snapshot, from, to, 0));
        assert_eq!(sick(&snapshot), ["isolated n3"], "{failing:?}");
        let health = Health::of(&snapshot);
        assert!(health.sick_nodes[0].detail.ends_with("from n1, n2, n4"), "{health:?}");
        assert_eq!(health.nodes_to_lose, 0);
    }
}

#[test]
fn node_reachable_only_by_its_peers_still_leads_and_is_not_replaced() {
    let mut snapshot = cluster(5);
    snapshot.nodes.remove(&1);
    snapshot.unanswered.insert(1);
    assert_eq!(sick(&snapshot), ["refusing_clients n1"]);
    let health = Health::of(&snapshot);
    assert!(health.is_available(), "{health:?}");
    let (_, next) = health.verdict().expect("the cluster is degraded");
    assert!(next.starts_with("wait if n1 is starting") && next.contains("ulimit -Hn"), "{next}");
    assert_eq!(notices(&snapshot, 0), NOTHING);
}

#[test]
fn lag_is_reported_for_voters_only() {
    let mut snapshot = cluster(5);
    lag(&mut snapshot, 3, 90_000);
    let role = ReplicaRole::Learner.into();
    let learner = v1::MemberStatus { node: 5, role, lag_ms: 90_000, ..Default::default() };
    status(&mut snapshot, 1).groups[1].members.push(learner);
    assert_eq!(sick(&snapshot), ["replica_lagging n3"]);
    let health = Health::of(&snapshot);
    assert!(health.problems()[0].starts_with("n3: 3 of its replicas are up to 90 s behind"));
    assert_eq!(health.nodes_to_lose, 0);
}

#[test]
fn unreachable_node_shows_time_until_replacement() {
    let notice = |silent_ms| {
        let mut snapshot = cluster(5);
        kill(&mut snapshot, 2, silent_ms);
        notices(&snapshot, 0).concat()
    };
    let expected = "n2 has been unreachable for 40 s; its replicas will be replaced in 4 min 20 s. \
                    To replace them now: coracle node gone n2";
    assert_eq!(notice(40_000), expected);
    assert!(notice(301_000).contains("are due to be replaced"));
    assert!(notice(u64::MAX).starts_with("n2 is unreachable; its replicas"));
}

#[test]
fn a_notice_follows_the_plan_and_the_operations() {
    let mut snapshot = without(cluster(6), &[2, 3, 4]);
    let said = notices(&snapshot, 3);
    assert!(said[0].ends_with("no other node can take 3 of its replicas. Add nodes"), "{said:?}");
    assert!(said[1].ends_with("40 s; restart it"), "the controller says nothing: {said:?}");
    assert!(said[2].contains("it holds no replicas"), "{said:?}");
    let state = v1::OperationState::Running.into();
    let moves = vec![v1::OperationMove { from_node: 2, state, ..Default::default() }];
    snapshot.operations.push(v1::ClusterOperation { state, moves, ..Default::default() });
    assert!(notices(&snapshot, 0)[0].ends_with("are being replaced: coracle operation ls"));
}

#[test]
fn a_broken_link_between_followers_ends_the_tolerance() {
    let faults: [fn(&mut Snapshot, u64, u64); 2] = [cut, fail_dial];
    for (fault, remedy) in faults.into_iter().zip(["network between n3 and n2", "coracle doctor"]) {
        let mut snapshot = cluster(5);
        fault(&mut snapshot, 3, 4);
        assert_eq!(Health::of(&snapshot), Health::of(&cluster(5)), "they share no shard");
        fault(&mut snapshot, 2, 3);
        let health = Health::of(&snapshot);
        assert_eq!((health.survives(), health.zone_to_lose), ("nothing", false));
        assert_eq!(health.problems(), ["no contact between: n2 and n3"]);
        let next = health.verdict().expect("degraded").1;
        assert!(next.contains(remedy), "{next}");
    }
}

#[test]
fn a_voter_that_is_starting_or_stopping_does_not_count() {
    let faults: [fn(&mut v1::NodeStatusResponse); 2] =
        [|status| status.draining = true, |status| status.groups.clear()];
    for fault in faults {
        let mut snapshot = cluster(3);
        fault(status(&mut snapshot, 2));
        assert_eq!(Health::of(&snapshot).survives(), "nothing");
    }
}

#[test]
fn tolerance_holds_before_and_after_a_change_of_voters() {
    let moving = |from: u64| {
        let mut snapshot = cluster(4);
        let joining = add_learner(&mut snapshot, 4);
        (joining.becomes_voter, joining.replaces) = (true, from);
        snapshot
    };
    assert_eq!(Health::of(&moving(1)).survives(), "zone");
    assert_eq!(Health::of(&moving(3)).survives(), "node", "n1 and n4 share a zone");
    let mut snapshot = without(moving(3), &[4]);
    assert_eq!(Health::of(&snapshot).survives(), "zone", "n4 is not promoted while it is down");
    status(&mut snapshot, 1).groups[1].members[2].node = 4;
    assert_eq!(Health::of(&snapshot).survives(), "nothing", "the map trails the leader");
    let mut snapshot = cluster(3);
    map(&mut snapshot).shards[1].replicas[2].goes = true;
    assert_eq!(Health::of(&snapshot).survives(), "nothing");
}

#[test]
fn running_gone_node_is_reported() {
    let mut snapshot = cluster(5);
    set_state(&mut snapshot, 3, NodeState::Gone);
    set_state(&mut snapshot, 5, NodeState::Gone);
    let notices = running_gone_nodes(&snapshot);
    assert!(notices[0].contains("It votes until its replicas are replaced"), "{notices:?}");
    assert!(notices[1].starts_with("n5 was marked as gone but is running: it cannot rejoin. Stop"));
}
