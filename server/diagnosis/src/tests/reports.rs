//! Tests findings from the nodes' own reports, their versions and the controller's records.

use coracle_proto::v1::{BalancerState, OperationKind, OperationState, ProblemCause, StallCause};

use super::*;

#[test]
fn a_reported_problem_keeps_its_evidence_but_not_its_remedy() {
    for name in [
        "old_copy",
        "network_slow",
        "disk_full",
        "disk_slow",
        "clock_skew",
        "file_handles_low",
        "credentials_rejected",
        "insecure",
        "audit_lost",
    ] {
        let mut snapshot = cluster(3);
        report(&mut snapshot, 2, name);
        assert_eq!(found(&snapshot), [format!("{name} n2")]);
        assert_eq!(alerts(&local(&snapshot, 2)), [format!("{name}/n2=1")]);
        let finding = first(&snapshot);
        assert_eq!(finding.evidence, "the node's detail");
        assert!(finding.advice.contains("n2"), "{finding:?}");
    }
}

#[test]
fn the_cause_chooses_the_advice_whatever_the_words() {
    let misleading = "the standby is outdated, and has backups in tls.client_ca";
    for (name, cause, detail, advice) in [
        ("insecure", ProblemCause::SharedCa, "reworded", "tls.credentials"),
        ("insecure", ProblemCause::PlainText, misleading, "--insecure"),
        ("not_encrypted", ProblemCause::PlainBackups, "reworded", "backup.keys"),
        ("not_encrypted", ProblemCause::PlainData, misleading, "storage.keys"),
        ("standby_behind", ProblemCause::StandbyOutdated, "reworded", "no more writes"),
        ("standby_behind", ProblemCause::StandbyLagging, misleading, "follow running"),
    ] {
        let mut snapshot = cluster(3);
        let problem = report(&mut snapshot, 2, name);
        (problem.cause, problem.detail) = (cause.into(), detail.to_owned());
        assert!(first(&snapshot).advice.contains(advice), "{cause:?}: {:?}", first(&snapshot));
    }
}

#[test]
fn the_advice_on_lost_audit_events_covers_the_log_filter() {
    let mut snapshot = cluster(3);
    let hidden = node_problem("audit_lost", "observability.log_filter hides them");
    status(&mut snapshot, 2).warnings.push(hidden);
    assert!(first(&snapshot).advice.contains("observability.log_filter"));
}

#[test]
fn an_unknown_name_shows_as_a_warning_without_a_command() {
    let mut snapshot = cluster(3);
    status(&mut snapshot, 2).warnings.push(node_problem("disk_on_fire", "90 degrees"));
    assert_eq!(found(&snapshot), ["disk_on_fire n2"]);
    let finding = first(&snapshot);
    assert_eq!(finding.severity(), Severity::Warning);
    assert_eq!((finding.advice.as_str(), finding.command.as_str()), ("the node's remedy", ""));
    assert_eq!(alerts(&snapshot), NOTHING);
}

#[test]
fn a_shared_certificate_is_one_finding() {
    let mut snapshot = cluster(3);
    for status in snapshot.nodes.values_mut() {
        status.warnings.push(node_problem("credential_expiring", "CA x expires in 9 days"));
    }
    assert_eq!(found(&snapshot), ["credential_expiring"]);
    assert_eq!(first(&snapshot).evidence, "CA x expires in 9 days (seen by n1, n2, n3)");
}

#[test]
fn an_unreachable_issuer_raises_the_same_alert_under_any_controller() {
    for controller in [1, 2] {
        let mut snapshot = cluster(3);
        let warning = node_problem("issuer_unreachable", "keeps the previous keys of issuer k8s");
        status(&mut snapshot, controller).warnings.push(warning);
        assert_eq!(found(&snapshot), ["issuer_unreachable"]);
        assert_eq!(alerts(&snapshot), ["issuer_unreachable/=1"]);
    }
}

#[test]
fn what_several_leaders_report_of_the_feed_is_one_finding() {
    for name in
        ["subscription_not_held", "dead_letters", "queue_late", "dead_tasks", "quota_exceeded"]
    {
        let mut snapshot = cluster(3);
        for node in [1, 2] {
            status(&mut snapshot, node).warnings.push(node_problem(name, "the same"));
        }
        assert_eq!(found(&snapshot), [name]);
        assert_eq!(alerts(&local(&snapshot, 2)), [format!("{name}/=1")]);
    }
}

#[test]
fn the_commands_for_a_queue_or_subscription_have_their_arguments() {
    for (name, detail, command) in [
        ("dead_tasks", "queue mail has dead tasks: 2", "coracle queue retry mail --all;"),
        ("dead_tasks", "queue $(id) has dead tasks: 2", "coracle queue retry NAME --all;"),
        ("dead_letters", "subscription a has dead letters: 1", "subscription redeliver a;"),
        ("subscription_gap", "subscription a of keyspace b", "subscription seek a --now,"),
    ] {
        let mut snapshot = cluster(3);
        status(&mut snapshot, 1).warnings.push(node_problem(name, detail));
        let advice = first(&snapshot).advice;
        assert!(advice.contains(command), "{advice}");
    }
}

#[test]
fn a_subscription_raises_the_same_alert_under_any_leader() {
    let names = ["subscription_late", "subscription_gap", "subscription_stalled"];
    for (leader, name) in (1..).zip(names) {
        let mut snapshot = cluster(3);
        status(&mut snapshot, leader).warnings.push(node_problem(name, "subscription mailer"));
        assert_eq!(found(&snapshot), [name]);
        assert_eq!(alerts(&local(&snapshot, leader)), [format!("{name}/=1")]);
        let finding = first(&snapshot);
        assert!(finding.command.is_empty() && finding.advice.contains("members"), "{finding:?}");
    }
}

#[test]
fn an_unfinished_restore_leaves_the_choice_to_the_operator() {
    for name in ["backup_partial", "restore_paused"] {
        let mut snapshot = cluster(3);
        report(&mut snapshot, 1, name).next = "coracle next".to_owned();
        assert_eq!(found(&snapshot), [name]);
        let finding = first(&snapshot);
        assert!(finding.command.is_empty() && finding.advice.ends_with("next"), "{finding:?}");
    }
}

#[test]
fn a_backup_url_becomes_a_command_only_if_a_shell_leaves_it_alone() {
    let plain = "coracle backup verify s3://bucket/prod/main";
    for (next, command) in [(plain, plain), ("coracle backup verify /mnt/my backups", "")] {
        let mut snapshot = cluster(3);
        report(&mut snapshot, 1, "backup_unverified").next = next.to_owned();
        report(&mut snapshot, 1, "backup_late");
        assert_eq!(found(&snapshot), ["backup_late", "backup_unverified"]);
        assert_eq!(diagnose(&snapshot).findings()[1].command, command);
    }
}

#[test]
fn an_upgrade_by_one_minor_version_is_only_information() {
    for (version, severity) in
        [("0.1.0", Severity::Info), ("0.2.1", Severity::Info), ("0.4.0", Severity::Warning)]
    {
        let mut snapshot = cluster(3);
        status(&mut snapshot, 1).peers[1].version = version.to_owned();
        assert_eq!(found(&snapshot), NOTHING, "the node's own report wins");
        assert_eq!(first(&local(&snapshot, 1)).severity(), severity);
        status(&mut snapshot, 3).node.as_mut().unwrap().version = version.to_owned();
        assert_eq!(found(&snapshot), ["version_mismatch"]);
        assert!(first(&snapshot).evidence.contains(&format!("{version} on n3")));
    }
}

fn begin(snapshot: &mut Snapshot, kind: OperationKind, age_ms: u64) -> &mut v1::ClusterOperation {
    snapshot.operations = vec![v1::ClusterOperation {
        id: 7,
        kind: kind.into(),
        state: OperationState::Running.into(),
        began_ms: snapshot.now_ms - age_ms,
        ..Default::default()
    }];
    &mut snapshot.operations[0]
}

fn stall(snapshot: &mut Snapshot, reason: &str) {
    let (state, reasons) = (BalancerState::Stalled.into(), vec![reason.to_owned()]);
    snapshot.balancing = Some(v1::Balancing { state, reasons, ..Default::default() });
}

#[test]
fn a_small_cluster_stalls_the_balancer_harmlessly() {
    let mut snapshot = cluster(1);
    stall(&mut snapshot, "3 shards get fewer than 3 replicas: only 1 nodes may hold them");
    assert_eq!(first(&snapshot).severity(), Severity::Info);
    assert_eq!(alerts(&snapshot), NOTHING);
    stall(&mut snapshot, "3 shards wait for disk space");
    snapshot.balancing.as_mut().unwrap().push_causes(StallCause::DiskSpace);
    assert_eq!(alerts(&snapshot), ["rebalance_stalled/=1"]);
}

#[test]
fn a_large_entity_calls_for_no_further_node() {
    let mut snapshot = cluster(3);
    stall(&mut snapshot, "s4 holds too few keys to find its middle, or only one entity");
    snapshot.balancing.as_mut().unwrap().push_causes(StallCause::OneEntity);
    assert!(first(&snapshot).advice.contains("more nodes do not help"));
}

#[test]
fn the_cause_weighs_a_stall_whatever_the_words() {
    for (cause, reason, severity, advice) in [
        (StallCause::DiskSpace, "reworded", Severity::Warning, "adding a node"),
        (StallCause::OneEntity, "reworded", Severity::Info, "more nodes do not help"),
        (StallCause::NoGain, "reworded", Severity::Info, "more cores"),
        (StallCause::Other, "no voters in region disko", Severity::Info, "adding a node"),
    ] {
        let mut snapshot = cluster(3);
        stall(&mut snapshot, reason);
        snapshot.balancing.as_mut().unwrap().push_causes(cause);
        let finding = first(&snapshot);
        assert!(finding.severity() == severity && finding.advice.contains(advice), "{finding:?}");
    }
    for (cause, message, expected) in [
        (StallCause::Wait, "reworded", ""),
        (StallCause::Other, "waiting for x", "operation_stuck"),
    ] {
        let mut snapshot = cluster(3);
        let operation = begin(&mut snapshot, OperationKind::Move, HOUR_MS);
        (operation.cause, operation.message) = (cause.into(), message.to_owned());
        assert_eq!(found(&snapshot).concat(), expected);
    }
}

#[test]
fn a_decommission_without_a_spare_node_can_be_withdrawn() {
    let mut snapshot = cluster(3);
    set_state(&mut snapshot, 3, NodeState::Decommissioning);
    stall(&mut snapshot, "n3 still holds 3 replicas");
    let operation = begin(&mut snapshot, OperationKind::Decommission, 60_000);
    (operation.node, operation.message) = (3, "n3 still holds 3 replicas".to_owned());
    assert_eq!(found(&snapshot), ["rebalance_stalled: operation_stuck"]);
    assert_eq!(first(&snapshot).command, "coracle node undrain n3");
}

#[test]
fn an_ordinary_wait_is_no_problem() {
    let mut snapshot = cluster(3);
    let message = "waiting for n3 to upload its part of a backup".to_owned();
    let operation = begin(&mut snapshot, OperationKind::Decommission, HOUR_MS);
    (operation.cause, operation.message) = (StallCause::Wait.into(), message);
    assert_eq!(found(&snapshot), NOTHING);
}

#[test]
fn a_long_move_is_stuck_only_with_an_obstacle() {
    let mut snapshot = cluster(4);
    let state = OperationState::Running.into();
    let step = v1::OperationMove { shard: 1, to_node: 4, state, attempts: 1, ..Default::default() };
    begin(&mut snapshot, OperationKind::Move, HOUR_MS).moves.push(step);
    assert_eq!(found(&snapshot), NOTHING);
    let mut failing = snapshot.clone();
    failing.operations[0].moves[0].attempts = 3;
    assert_eq!(found(&failing), ["operation_stuck"]);
    assert_eq!(first(&failing).command, "coracle operation cancel 7");
    failing.operations[0].state = OperationState::Failed.into();
    assert_eq!(found(&failing), NOTHING);
    kill(&mut snapshot, 4, 60_000);
    assert_eq!(found(&snapshot), ["node_down n4: operation_stuck"]);
}

#[test]
fn a_split_may_wait_for_its_turn() {
    for (age_ms, expected) in [(300_000, ""), (600_000, "operation_stuck")] {
        let mut snapshot = cluster(3);
        begin(&mut snapshot, OperationKind::Split, age_ms).message = "waits".to_owned();
        assert_eq!(found(&snapshot).concat(), expected);
    }
}

#[test]
fn a_pause_becomes_a_warning_after_an_hour() {
    for (age_ms, severity) in [(60_000, Severity::Info), (HOUR_MS, Severity::Warning)] {
        let mut snapshot = cluster(3);
        stall(&mut snapshot, "an operation is paused");
        begin(&mut snapshot, OperationKind::Rebalance, age_ms).state =
            OperationState::Paused.into();
        assert_eq!(found(&snapshot), ["operation_stuck"]);
        let finding = first(&snapshot);
        assert_eq!(finding.severity(), severity);
        assert_eq!(finding.command, "coracle rebalance resume 7");
    }
}

#[test]
fn a_plain_node_among_encrypted_ones_is_found_once() {
    let mut snapshot = cluster(3);
    status(&mut snapshot, 1).storage_key_id = "one".to_owned();
    status(&mut snapshot, 3).warnings.push(node_problem("not_encrypted", "it has a key"));
    assert_eq!(alerts(&snapshot), ["not_encrypted/n2=1", "not_encrypted/n3=1"]);
    status(&mut snapshot, 2).storage_key_id = "another".to_owned();
    assert_eq!(found(&snapshot), ["not_encrypted n3"]);
}

#[test]
fn an_unfilled_index_is_mentioned_and_a_stuck_one_raises_an_alert() {
    let mut snapshot = cluster(3);
    let indexes = vec![v1::Index { id: 4, name: "by-age".to_owned(), ..Default::default() }];
    let users = v1::Keyspace { id: 2, name: "users".to_owned(), indexes, ..Default::default() };
    map(&mut snapshot).keyspaces.push(users);
    let fill = |snapshot: &mut Snapshot, node, (index, filled), stalled_ms| {
        let waits_for = "a reason".to_owned();
        let fill =
            v1::IndexFill { keyspace: 2, index, filled, keys_read: 9, stalled_ms, waits_for };
        status(snapshot, node).groups[2].indexes = vec![fill];
    };
    fill(&mut snapshot, 2, (4, false), 0);
    for dropped_or_filled in [(3, false), (4, true)] {
        fill(&mut snapshot, 1, dropped_or_filled, 0);
        assert_eq!(found(&snapshot), NOTHING, "only the leader counts");
    }
    fill(&mut snapshot, 1, (4, false), 59_000);
    assert_eq!(found(&snapshot), ["index_filling"]);
    assert_eq!((first(&snapshot).severity(), first(&snapshot).shards), (Severity::Info, vec![2]));

    fill(&mut snapshot, 1, (4, false), 60_000);
    assert_eq!(alerts(&snapshot), ["index_stuck/=1"]);
    let evidence = first(&snapshot).evidence;
    assert!(evidence.starts_with("index by-age of keyspace users "), "{evidence}");
    assert!(evidence.ends_with("in 1 shard: a reason"), "{evidence}");
    map(&mut snapshot).keyspaces[0].fence = 5;
    assert_eq!(found(&snapshot), ["index_filling"], "a restore may take hours");

    map(&mut snapshot).keyspaces[0].fence = 0;
    report(&mut snapshot, 3, "disk_full");
    assert_eq!(found(&snapshot), ["disk_full n3: index_stuck"]);
}
