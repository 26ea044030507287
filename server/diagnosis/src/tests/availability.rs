//! Tests findings about absent nodes, partitions, restarts and shards.

use super::*;

fn announce_stop(snapshot: &mut Snapshot, node: u64) {
    let peers = snapshot.nodes.values_mut().flat_map(|status| &mut status.peers);
    peers.filter(|peer| peer.node == node).for_each(|peer| peer.stopping = true);
}

#[test]
fn a_killed_node_is_the_cause_of_its_symptoms() {
    let mut snapshot = cluster(3);
    kill(&mut snapshot, 3, 20_000);
    lag(&mut snapshot, 3, 20_000);
    for snapshot in [local(&snapshot, 1), snapshot] {
        assert_eq!(found(&snapshot), ["node_down n3: under_replicated, replica_lagging n3"]);
        assert_eq!(alerts(&snapshot), ["node_down/n3=3"]);
        let finding = first(&snapshot);
        assert!(
            finding.command.is_empty() && finding.advice.starts_with("start n3"),
            "{finding:?}"
        );
    }
}

#[test]
fn a_node_that_was_not_asked_is_down_only_after_a_long_silence() {
    let mut snapshot = cluster(3);
    kill(&mut snapshot, 3, 500);
    assert_eq!(found(&snapshot), ["node_down n3: under_replicated"]);
    assert_eq!(alerts(&snapshot), NOTHING);
    assert_eq!(found(&local(&snapshot, 1)), NOTHING);
    // A node that has just started has heard nobody for long.
    silence(&mut snapshot, 1, 3, u64::MAX);
    status(&mut snapshot, 1).uptime_ms = 2_000;
    assert_eq!(found(&local(&snapshot, 1)), NOTHING);
    status(&mut snapshot, 1).uptime_ms = 12_000;
    assert_eq!(found(&local(&snapshot, 1)), ["node_down n3: under_replicated"]);
}

#[test]
fn an_announced_stop_fails_the_gate_at_once_but_alerts_after_five_minutes() {
    for (silent_ms, expected) in [(299_000, &[][..]), (300_000, &["node_down/n3=3"][..])] {
        let mut snapshot = cluster(3);
        kill(&mut snapshot, 3, silent_ms);
        announce_stop(&mut snapshot, 3);
        assert_eq!(first(&snapshot).severity(), Severity::Warning);
        assert_eq!(alerts(&snapshot), expected);
        assert_eq!(alerts(&local(&snapshot, 2)), expected);
    }
}

#[test]
fn every_other_phase_of_a_restart_fails_the_gate_without_an_alert() {
    let check = |snapshot: &Snapshot, expected: &str| {
        assert_eq!(found(snapshot), [expected]);
        assert_eq!(alerts(snapshot), NOTHING, "{expected}");
        assert!(first(snapshot).severity() >= Severity::Warning, "{expected}");
    };
    let mut stopping = cluster(3);
    status(&mut stopping, 3).draining = true;
    check(&stopping, "node_down n3");

    let mut restarted = cluster(3);
    let node = status(&mut restarted, 3);
    (node.start_count, node.uptime_ms) = (2, 1_500);
    let mut replaying = restarted.clone();
    status(&mut replaying, 3).groups.clear();
    check(&replaying, "replica_lagging n3: under_replicated");
    check(&Snapshot { map: None, ..local(&replaying, 3) }, "replica_lagging n3");
    report(&mut replaying, 3, "isolated");
    check(&local(&replaying, 3), "isolated n3");

    lag(&mut restarted, 3, 4_000);
    check(&restarted, "replica_lagging n3");
    lag(&mut restarted, 3, 1_000);
    assert_eq!(found(&restarted), NOTHING, "it has all entries from before its start");
}

#[test]
fn a_planned_stop_does_not_excuse_a_lost_quorum() {
    let mut snapshot = cluster(3);
    kill(&mut snapshot, 3, 20_000);
    announce_stop(&mut snapshot, 3);
    status(&mut snapshot, 2).groups[1].role = "stopped".to_owned();
    assert_eq!(alerts(&snapshot), ["quorum_lost/=1"]);
}

#[test]
fn a_lost_quorum_never_suggests_giving_up_a_node() {
    let mut snapshot = cluster(3);
    kill(&mut snapshot, 2, 60_000);
    kill(&mut snapshot, 3, 60_000);
    report(&mut snapshot, 1, "isolated");
    assert_eq!(found(&snapshot), ["node_down n2: quorum_lost, isolated n1", "node_down n3"]);
    assert!(!first(&snapshot).advice.contains("gone"));
    assert_eq!(alerts(&snapshot), ["quorum_lost/=3", "node_down/n3=3"]);
}

#[test]
fn a_lost_quorum_leads_to_a_dry_run_of_the_recovery() {
    for observer in [None, Some(1)] {
        let mut snapshot = Snapshot { observer, ..cluster(3) };
        kill(&mut snapshot, 2, 60_000);
        kill(&mut snapshot, 3, 60_000);
        let cause = first(&snapshot);
        assert!(cause.advice.ends_with("coracle recover --lost n2,n3 --dry-run"), "{cause:?}");
        assert_eq!(cause.command, "");
    }
}

#[test]
fn an_observer_without_a_majority_reports_only_its_isolation() {
    let mut snapshot = Snapshot { observer: Some(1), ..cluster(3) };
    kill(&mut snapshot, 2, 60_000);
    kill(&mut snapshot, 3, 60_000);
    report(&mut snapshot, 1, "clock_skew");
    assert_eq!(found(&local(&snapshot, 1)), ["isolated n1"]);
    assert_eq!(found(&snapshot), ["isolated n1: quorum_lost"]);
    assert_eq!(first(&snapshot).evidence, "reaches 1 of 3 nodes, and not n2, n3");
    assert_eq!(alerts(&snapshot), ["isolated/n1=1"]);
    report(&mut snapshot, 1, "old_copy");
    assert_eq!(found(&local(&snapshot, 1)), ["old_copy n1"]);
}

#[test]
fn dead_nodes_without_replicas_do_not_isolate_and_can_be_removed() {
    let mut snapshot = cluster(7);
    (4..=7).for_each(|node| kill(&mut snapshot, node, HOUR_MS));
    let snapshot = local(&snapshot, 1);
    assert_eq!(found(&snapshot), ["node_down n4", "node_down n5", "node_down n6", "node_down n7"]);
    assert_eq!(first(&snapshot).command, "coracle node gone n4");
}

#[test]
fn a_cut_off_leader_is_one_finding() {
    let mut snapshot = cluster(3);
    cut(&mut snapshot, 1, 2);
    cut(&mut snapshot, 1, 3);
    assert_eq!(found(&snapshot), ["isolated n1"]);
    report(&mut snapshot, 1, "isolated");
    report(&mut snapshot, 1, "writes_refused").shards = vec![1];
    lag(&mut snapshot, 2, 60_000);
    assert_eq!(found(&snapshot), ["isolated n1: writes_refused"]);
    let successor = &mut status(&mut snapshot, 2).groups[1];
    (successor.role, successor.term) = ("leader".to_owned(), 2);
    assert_eq!(found(&snapshot), ["isolated n1"]);
}

#[test]
fn one_broken_link_is_listed_once() {
    let mut snapshot = cluster(3);
    cut(&mut snapshot, 2, 3);
    assert_eq!(found(&snapshot), ["network_slow n3"]);
    assert_eq!(first(&snapshot).advice, "repair the network between n3 and n2");
}

#[test]
fn a_broken_link_is_listed_ten_seconds_after_a_start_and_raises_its_alert_later() {
    for restarted in [2, 3] {
        for (uptime_ms, is_listed, has_alert) in
            [(9_000, false, false), (10_000, true, false), (30_000, true, true)]
        {
            let mut snapshot = cluster(3);
            cut(&mut snapshot, 2, 3);
            status(&mut snapshot, restarted).uptime_ms = uptime_ms;
            assert_eq!(found(&snapshot) == ["network_slow n3"], is_listed, "{uptime_ms}");
            assert_eq!(alerts(&snapshot) == ["network_slow/n3=1"], has_alert, "{uptime_ms}");
        }
    }
}

#[test]
fn a_disk_does_not_explain_a_broken_link() {
    for name in ["disk_slow", "disk_full", "replica_stalled"] {
        let mut snapshot = cluster(3);
        cut(&mut snapshot, 2, 3);
        report(&mut snapshot, 3, name);
        let listed = found(&snapshot);
        assert!(listed.contains(&format!("{name} n3")), "{listed:?}");
        assert!(listed.contains(&"network_slow n3".to_owned()), "{listed:?}");
        assert!(alerts(&snapshot).contains(&"network_slow/n3=1".to_owned()), "{name}");
    }
}

#[test]
fn a_controller_at_either_end_of_a_broken_link_raises_the_same_alert() {
    for (observer, far_end) in [(2, 3), (3, 2)] {
        let mut snapshot = cluster(3);
        cut(&mut snapshot, 2, 3);
        snapshot.observer = Some(observer);
        snapshot.nodes.remove(&far_end);
        snapshot.unanswered.insert(far_end);
        assert_eq!(alerts(&snapshot), ["network_slow/n3=1"], "seen by n{observer}");
    }
}

#[test]
fn a_node_that_is_heard_but_answers_too_late_does_not_excuse_its_lag() {
    let mut snapshot = Snapshot { observer: Some(1), ..cluster(3) };
    snapshot.nodes.remove(&3);
    snapshot.unanswered.insert(3);
    assert_eq!(alerts(&snapshot), NOTHING);
    lag(&mut snapshot, 3, 60_000);
    assert_eq!(alerts(&snapshot), ["replica_lagging/n3=3"]);
    announce_stop(&mut snapshot, 3);
    assert_eq!(alerts(&snapshot), NOTHING);
}

#[test]
fn a_node_that_only_its_peers_reach_still_votes() {
    let mut snapshot = cluster(3);
    snapshot.nodes.remove(&1);
    assert_eq!(found(&snapshot), NOTHING, "it was not asked");
    snapshot.unanswered.insert(1);
    assert_eq!(found(&snapshot), ["node_down n1"]);
    assert!(first(&snapshot).advice.contains("ulimit -Hn"));
}

#[test]
fn no_leader_needs_proof() {
    let mut snapshot = cluster(3);
    status(&mut snapshot, 1).groups[1].role = "follower".to_owned();
    assert_eq!(found(&snapshot), NOTHING, "a follower still names a leader");
    for node in 1..=3 {
        status(&mut snapshot, node).groups[1].leader_node = 0;
    }
    assert_eq!(alerts(&snapshot), ["no_leader/=1"]);
    assert_eq!(found(&local(&snapshot, 2)), NOTHING, "another voter may lead");
    status(&mut snapshot, 2).groups[0].leader_node = 0;
    assert_eq!(first(&local(&snapshot, 2)).shards, [0], "nobody else speaks for the meta group");

    let mut snapshot = cluster(3);
    kill(&mut snapshot, 1, 500);
    assert_eq!(found(&snapshot), ["node_down n1: no_leader, under_replicated"]);
}

#[test]
fn a_recovered_cluster_is_under_replicated_until_it_has_all_voters_again() {
    let recovered = |voters: &[u64]| {
        let mut snapshot = cluster_with(voters.len() as u64 + 2, 2, |_| voters.to_vec());
        for lost in [1, 2] {
            kill(&mut snapshot, lost, HOUR_MS);
            set_state(&mut snapshot, lost, NodeState::Gone);
        }
        map(&mut snapshot).losses = Some(v1::Losses { nodes: vec![1, 2], ..Default::default() });
        snapshot
    };
    for snapshot in [recovered(&[3]), recovered(&[3, 4])] {
        assert_eq!(found(&snapshot), ["under_replicated"]);
        assert!(first(&snapshot).advice.contains("--join"));
        let (_, next) = Health::of(&snapshot).verdict().expect("voters are missing");
        assert!(next.contains("--join"), "{next}");
    }
    assert_eq!(found(&recovered(&[3, 4, 5])), NOTHING);
}

#[test]
fn gone_nodes_that_intact_shards_still_list_isolate_nobody() {
    let voters = |shard: u64| [vec![1, 2, 3], vec![1, 2, 4], vec![1]][shard as usize].clone();
    let mut snapshot = cluster_with(5, 2, voters);
    for lost in [3, 4, 5] {
        kill(&mut snapshot, lost, HOUR_MS);
        set_state(&mut snapshot, lost, NodeState::Gone);
    }
    map(&mut snapshot).losses = Some(v1::Losses { nodes: vec![3, 4, 5], ..Default::default() });
    snapshot.observer = Some(1);
    assert_eq!(found(&snapshot), ["under_replicated"]);
}

#[test]
fn a_retired_cluster_is_not_healthy_and_raises_an_alert_unless_it_was_switched_over() {
    let mut snapshot = cluster(3);
    map(&mut snapshot).set_role(v1::ClusterRole::Standby);
    assert_eq!(found(&snapshot), NOTHING);
    map(&mut snapshot).set_role(v1::ClusterRole::Retired);
    assert_eq!(found(&snapshot), ["writes_refused"]);
    assert_eq!(first(&snapshot).severity(), Severity::Warning);
    assert_eq!(alerts(&snapshot), NOTHING);
    let (name, detail) = ("writes_refused".to_owned(), "a recovery has superseded it".to_owned());
    status(&mut snapshot, 1).warnings.push(v1::NodeProblem { name, detail, ..Default::default() });
    assert_eq!(found(&snapshot), ["writes_refused"]);
    assert_eq!(alerts(&snapshot).len(), 1);
}

#[test]
fn a_replica_that_awaits_its_rebuild_is_not_healthy_but_raises_no_alert() {
    let mut snapshot = cluster(3);
    status(&mut snapshot, 2).groups[1].role = "recovering".to_owned();
    assert_eq!(found(&snapshot), ["replica_damaged n2"]);
    assert_eq!(first(&snapshot).shards, [1]);
    assert_eq!(alerts(&snapshot), NOTHING);
}

#[test]
fn missing_voters_count_only_if_a_node_could_hold_them() {
    assert_eq!(found(&cluster_with(3, 2, |_| vec![1, 2])), ["under_replicated"]);
    assert_eq!(found(&cluster_with(2, 2, |_| vec![1, 2])), NOTHING);
    let mut snapshot = cluster(3);
    kill(&mut snapshot, 3, HOUR_MS);
    set_state(&mut snapshot, 3, NodeState::Gone);
    assert_eq!(found(&snapshot), ["under_replicated"]);
    assert!(first(&snapshot).advice.contains("--join"));
}

#[test]
fn damage_is_reported_without_quoting_the_storage_engine() {
    let mut snapshot = cluster(3);
    let node = status(&mut snapshot, 2);
    node.recovering = vec!["replica 5: corruption at key secret".to_owned()];
    (node.groups[1].role, node.groups[1].term) = ("recovering".to_owned(), 0);
    assert_eq!(found(&snapshot), ["replica_damaged n2: under_replicated"]);
    assert!(!format!("{:?}", first(&snapshot)).contains("secret"));
    assert_eq!(first(&snapshot).shards, [1]);
}

#[test]
fn lag_counts_from_ten_seconds() {
    let mut snapshot = cluster(3);
    lag(&mut snapshot, 3, 10_000);
    assert_eq!(found(&snapshot), NOTHING);
    lag(&mut snapshot, 3, 11_000);
    assert_eq!(alerts(&local(&snapshot, 1)), ["replica_lagging/n3=3"]);
}

#[test]
fn init_is_suggested_only_to_a_node_that_knows_no_cluster() {
    let mut snapshot = Snapshot { observer: Some(0), ..Snapshot::default() };
    snapshot.nodes.insert(0, v1::NodeStatusResponse::default());
    assert_eq!(found(&snapshot), ["not_initialized"]);
    assert_eq!(first(&snapshot).command, "coracle init");
    for (is_joining, command) in [(true, ""), (false, "coracle node add a:2 --endpoints b:1")] {
        let (peer_address, member_address) = ("a:2".to_owned(), "b:1".to_owned());
        let claim = v1::Claim { peer_address, member_address, is_joining, ..Default::default() };
        status(&mut snapshot, 0).claim = Some(claim);
        assert_eq!(first(&snapshot).command, command);
    }
}
