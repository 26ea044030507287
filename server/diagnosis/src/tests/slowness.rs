//! Tests that each kind of slowness is blamed on its cause, and settings that differ.

use super::*;

/// Lets shard 1 have no leader.
fn depose(snapshot: &mut Snapshot) {
    for node in 1..=3 {
        let group = &mut status(snapshot, node).groups[1];
        (group.role, group.leader_node) = ("candidate".to_owned(), 0);
    }
}

#[test]
fn a_wait_for_space_explains_a_lag() {
    let mut snapshot = cluster(3);
    lag(&mut snapshot, 3, 20_000);
    let wait = node_problem("waiting_for_space", "shard 1 cannot receive a copy");
    status(&mut snapshot, 3).warnings.push(wait);
    assert_eq!(found(&snapshot), ["waiting_for_space n3: replica_lagging n3"]);
    assert!(first(&snapshot).advice.starts_with("free or add disk space on n3"));
}

#[test]
fn a_starved_node_is_the_cause_of_its_symptoms() {
    let mut snapshot = cluster(3);
    let vitals = vitals_of(&mut snapshot, 3);
    (vitals.late_permille, vitals.cpu_pressure_permille, vitals.leaderships_lost) = (700, 810, 4);
    lag(&mut snapshot, 3, 20_000);
    report(&mut snapshot, 3, "network_slow");
    let expected = "cpu_starved n3: network_slow n3, replica_lagging n3, leader_flapping n3";
    assert_eq!(found(&snapshot), [expected]);
    assert_eq!(alerts(&snapshot), ["cpu_starved/n3=1"]);
    assert_eq!(
        first(&snapshot).evidence,
        "its timers were overdue 70 % of the time; its cgroup waited for a processor 81 % of the \
         time"
    );
}

#[test]
fn throttling_counts_only_for_a_node_that_uses_its_limit() {
    for (used, expected) in [(95, "cpu_starved n2"), (20, "")] {
        let mut snapshot = cluster(3);
        let vitals = vitals_of(&mut snapshot, 2);
        (vitals.cpu_millicores, vitals.cpu_limit_millicores) = (used, 100);
        vitals.cpu_throttled_permille = 900;
        assert_eq!(found(&snapshot).concat(), expected);
    }
}

#[test]
fn a_busy_machine_is_named_only_if_a_shard_suffers() {
    let mut snapshot = cluster(3);
    for node in 1..=3 {
        let vitals = vitals_of(&mut snapshot, node);
        (vitals.late_permille, vitals.cpu_pressure_permille) = (200 + node * 50, 1_000);
    }
    assert_eq!(found(&snapshot), NOTHING);
    depose(&mut snapshot);
    assert_eq!(found(&snapshot), ["cpu_starved n3: no_leader"]);
    let evidence = &first(&snapshot).consequences[0].evidence;
    assert_eq!(evidence, "1 shard has no leader (shard 1 on n1, n2, n3)");
}

#[test]
fn equally_slow_disks_explain_a_missing_leader() {
    let mut snapshot = cluster(3);
    (1..=3).for_each(|node| vitals_of(&mut snapshot, node).sync_p99_us = 300_000 - node);
    depose(&mut snapshot);
    assert_eq!(found(&snapshot), ["disk_slow n1: no_leader", "disk_slow n2", "disk_slow n3"]);
    assert_eq!(first(&snapshot).severity(), Severity::Warning);
    assert_eq!(alerts(&snapshot), ["no_leader/=1"]);
}

#[test]
fn refused_writes_name_the_shard_and_its_silent_voters() {
    let mut snapshot = cluster(3);
    report(&mut snapshot, 1, "writes_refused").shards = vec![2];
    let members = &mut status(&mut snapshot, 1).groups[2].members;
    (members[1].heard_ms, members[2].heard_ms) = (900, u64::MAX);
    let expected = "1 shard refuses writes: the node's detail (shard 2, led by n1, does not hear \
                    n2, n3)";
    assert_eq!(first(&snapshot).evidence, expected);
    vitals_of(&mut snapshot, 2).late_permille = 150;
    assert_eq!(found(&snapshot), ["cpu_starved n2: writes_refused"]);
}

#[test]
fn a_replica_that_cannot_apply_adds_no_fault_tolerance() {
    let mut snapshot = cluster(3);
    report(&mut snapshot, 1, "replica_stalled").shards = vec![1, 2];
    assert_eq!(alerts(&snapshot), ["replica_stalled/n1=2"]);
    assert_eq!(Health::of(&snapshot).nodes_to_lose, 0);
    report(&mut snapshot, 1, "disk_full");
    assert_eq!(found(&snapshot), ["disk_full n1: replica_stalled n1"]);
}

#[test]
fn a_slow_link_is_blamed_on_the_end_that_has_more_of_them() {
    let mut snapshot = cluster(3);
    let link = |node| v1::SlowLink { node, bytes_per_second: 125_000 };
    vitals_of(&mut snapshot, 1).slow_links = vec![link(3)];
    assert_eq!(found(&snapshot), ["network_slow n3"]);
    assert_eq!(first(&snapshot).evidence, "entries from n1 to n3 queue on a link of 1000 kbit/s");
    vitals_of(&mut snapshot, 1).slow_links.push(link(2));
    assert_eq!(found(&snapshot), ["network_slow n1"]);
    kill(&mut snapshot, 2, 60_000);
    vitals_of(&mut snapshot, 3).late_permille = 900;
    let expected = ["node_down n2: under_replicated", "cpu_starved n3: network_slow n3"];
    assert_eq!(found(&snapshot), expected);
}

#[test]
fn long_round_trips_are_information_until_a_shard_suffers() {
    let mut snapshot = cluster(3);
    let detail = "round trips take at least 200 ms to n3";
    status(&mut snapshot, 2).warnings.push(node_problem("network_slow", detail));
    assert_eq!(found(&snapshot), ["network_slow n2"]);
    assert_eq!(first(&snapshot).evidence, detail);
    assert_eq!(first(&snapshot).severity(), Severity::Info);
    assert_eq!(alerts(&snapshot), NOTHING);
    depose(&mut snapshot);
    assert_eq!(found(&snapshot), ["network_slow n2: no_leader"]);
    assert_eq!(first(&snapshot).severity(), Severity::Warning);
}

#[test]
fn differing_settings_warn_once_no_rollout_goes_on() {
    let mut snapshot = cluster(4);
    let set = |snapshot: &mut Snapshot, node, value: &str| {
        let (name, value) = ("raft.election_timeout_max".to_owned(), value.to_owned());
        vitals_of(snapshot, node).shared_settings = vec![v1::SharedSetting { name, value }];
    };
    (1..=3).for_each(|node| set(&mut snapshot, node, "500ms"));
    assert_eq!(found(&snapshot), NOTHING, "n4 reports no settings");
    set(&mut snapshot, 3, "2s");
    assert_eq!(alerts(&snapshot), ["settings_differ/=1"]);
    assert_eq!(
        first(&snapshot).evidence,
        "raft.election_timeout_max is 2s on n3 and 500ms on n1, n2"
    );
    let restarted = status(&mut snapshot, 3);
    (restarted.start_count, restarted.uptime_ms) = (2, 60_000);
    assert_eq!(first(&snapshot).severity(), Severity::Info);
    assert_eq!(alerts(&snapshot), NOTHING);
}
