//! Tests findings about addresses, zones, nodes that have left, and failing rounds.

use coracle_proto::v1::{OperationKind, OperationState};

use super::*;
use crate::zone_warning;

/// Adds the controller's records to a snapshot.
fn with_records(snapshot: Snapshot) -> Snapshot {
    Snapshot { balancing: Some(v1::Balancing::default()), ..snapshot }
}

#[test]
fn an_address_that_nobody_can_dial_is_named_from_every_side() {
    let mut snapshot = cluster(3);
    fail_dial(&mut snapshot, 1, 3);
    assert_eq!(found(&snapshot), NOTHING, "n2 can dial it");
    fail_dial(&mut snapshot, 2, 3);
    assert_eq!(found(&snapshot), ["address_unreachable n3: isolated n3"]);
    assert_eq!(first(&snapshot).evidence, "advertises n3:7500, which n1, n2 cannot dial");
    assert_eq!(alerts(&local(&snapshot, 1)), ["address_unreachable/n3=1"]);
    snapshot.observer = Some(1);
    snapshot.nodes.remove(&3);
    snapshot.unanswered.insert(3);
    assert_eq!(found(&snapshot), ["address_unreachable n3: node_down n3, under_replicated"]);
}

#[test]
fn a_node_that_can_dial_nobody_blames_no_address() {
    let mut snapshot = cluster(3);
    fail_dial(&mut snapshot, 3, 1);
    fail_dial(&mut snapshot, 3, 2);
    assert_eq!(found(&snapshot), ["isolated n3"]);
    assert_eq!(found(&local(&snapshot, 3)), NOTHING);
}

#[test]
fn findings_about_the_network_quote_the_failed_dials() {
    let explain = |snapshot: &mut Snapshot, from: u64| {
        let failed = status(snapshot, from).peers.iter_mut().filter(|peer| !peer.connected);
        failed.for_each(|peer| peer.dial_error = "why".to_owned());
    };
    let mut snapshot = cluster(3);
    fail_dial(&mut snapshot, 3, 1);
    fail_dial(&mut snapshot, 3, 2);
    explain(&mut snapshot, 3);
    let expected = "is cut off from n1, n2; n3 dials n1: why; n3 dials n2: why";
    assert_eq!(first(&snapshot).evidence, expected);

    let mut snapshot = cluster(3);
    kill(&mut snapshot, 3, 20_000);
    explain(&mut snapshot, 1);
    explain(&mut snapshot, 2);
    assert!(
        first(&snapshot).evidence.ends_with(" ago; n1 dials n3: why"),
        "{:?}",
        first(&snapshot)
    );
}

#[test]
fn a_replaced_node_names_its_successor() {
    let mut snapshot = cluster(4);
    kill(&mut snapshot, 3, 20_000);
    take_address(&mut snapshot, 4, 3);
    let finding = first(&snapshot);
    assert!(finding.evidence.ends_with("the new node n4 has its address"), "{finding:?}");
    assert!(finding.advice.starts_with("wait"), "{finding:?}");
    status(&mut snapshot, 4).start_count = 2;
    assert!(first(&snapshot).advice.starts_with("start n3"), "n4 has only changed its address");
}

#[test]
fn a_lost_zone_tolerance_warns_until_the_zone_is_given_up() {
    assert_eq!(found(&with_records(cluster(4))), NOTHING);
    let mut snapshot = with_records(cluster_with(4, 2, |_| vec![1, 2, 4]));
    assert_eq!(alerts(&snapshot), ["zone_tolerance_lost/=3"]);
    assert_eq!(first(&snapshot).evidence, "2 shards and the meta group need zone a for a quorum");
    assert!(first(&snapshot).advice.contains("rebalance plan"));
    kill(&mut snapshot, 3, HOUR_MS);
    set_state(&mut snapshot, 3, NodeState::Decommissioned);
    assert_eq!(alerts(&snapshot), ["zone_tolerance_lost/=3"]);
    assert!(first(&snapshot).advice.contains("another zone"));
    set_state(&mut snapshot, 3, NodeState::Gone);
    assert_eq!(first(&snapshot).severity(), Severity::Info);
    assert_eq!(alerts(&snapshot), NOTHING);
    map(&mut snapshot).nodes[1].zone = "a".to_owned();
    assert_eq!(found(&snapshot), NOTHING, "one zone");
}

#[test]
fn the_decommission_of_a_zones_last_node_is_warned_of() {
    let warning = |nodes, node| zone_warning(map(&mut cluster(nodes)).clone(), node);
    assert!(warning(4, 3).is_some_and(|text| text.contains("in zone c")));
    assert_eq!([warning(4, 1), warning(6, 3), warning(2, 1)], [None, None, None]);
}

#[test]
fn a_decommissioned_node_may_run_on_for_an_hour_but_not_start_again() {
    let found_after = |ended_ago_ms: u64, uptime_ms: u64| {
        let mut snapshot = with_records(cluster(4));
        set_state(&mut snapshot, 4, NodeState::Decommissioned);
        status(&mut snapshot, 4).uptime_ms = uptime_ms;
        snapshot.operations.push(v1::ClusterOperation {
            kind: OperationKind::Decommission.into(),
            state: OperationState::Done.into(),
            node: 4,
            ended_ms: snapshot.now_ms - ended_ago_ms,
            ..Default::default()
        });
        found(&snapshot)
    };
    assert_eq!(found_after(60_000, 9 * HOUR_MS), NOTHING);
    assert_eq!(found_after(60_000, 30_000), ["node_unused n4"]);
    assert_eq!(found_after(HOUR_MS, 9 * HOUR_MS), ["node_unused n4"]);
}

#[test]
fn a_failing_round_alerts_unless_another_problem_explains_it() {
    let mut snapshot = cluster(3);
    status(&mut snapshot, 2).warnings.push(node_problem("round_failing", "has failed to sweep"));
    assert_eq!(found(&snapshot), ["round_failing n2"]);
    assert_eq!(alerts(&local(&snapshot, 2)), ["round_failing/n2=1"]);
    report(&mut snapshot, 1, "writes_refused").shards = vec![1];
    assert_eq!(found(&snapshot), ["writes_refused: round_failing n2"]);
}

#[test]
fn old_locks_alert_unless_a_shard_that_cannot_write_explains_them() {
    let mut snapshot = cluster(3);
    status(&mut snapshot, 2).warnings.push(node_problem("keys_locked", "homes are on s1"));
    assert_eq!(alerts(&local(&snapshot, 2)), ["keys_locked/n2=1"]);
    report(&mut snapshot, 1, "writes_refused").shards = vec![1];
    assert_eq!(found(&snapshot), ["writes_refused: keys_locked n2"]);
}
