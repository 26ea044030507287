//! Compares the rendering of plans, operations and the balancer with the files in `golden`, to
//! detect layout changes. Uses synthetic cluster state so that every case can be covered. Also
//! checks the layout of findings.
//!
//! `CORACLE_REGENERATE=1 ./x test commands rendering` regenerates the files.

use std::time::Duration;

use coracle_cli_admin::admin::operation;
use coracle_cli_admin::admin::plan::{parse, text};
use coracle_cli_admin::admin::rebalance::status_text;
use coracle_cli_admin::doctor::findings::DiagnosisView;
use coracle_cli_base::args::Global;
use coracle_cli_base::progress::{estimate, progress};
use coracle_client::admin::{
    Balancer, Balancing, ClusterOperation, Diagnosis, OperationId, OperationKind, OperationMove,
    OperationState, Operations, Plan, PlannedMove, PlannedNode, PlannedTransfer,
};
use coracle_client::topology::ReplicaId;
use coracle_client::{NodeId, ShardId};
use coracle_proto::v1;

use crate::golden::{assert_golden, root};

fn golden(name: &str, now: &str) {
    assert_golden(&root().join("cli/commands/tests/it/golden").join(name), "", now);
}

fn plan(moves: u64) -> Plan {
    let node = |id: u64, before: u32, after: u32| PlannedNode {
        node: NodeId(id),
        replicas_before: before,
        replicas_after: after,
        leaders_before: 6,
        leaders_after: if id == 1 { 5 } else { 6 },
        bytes_before: u64::from(before) << 20,
        bytes_after: u64::from(after) << 20,
        load_before: 100 * id,
        load_after: 250,
    };
    let step = |shard: u64| PlannedMove {
        shard: ShardId(shard),
        from: (shard != 3).then_some(NodeId(1 + shard % 3)),
        to: (shard != 4).then_some(NodeId(4)),
        bytes: 1 << 20,
    };
    let transfer =
        PlannedTransfer { shard: ShardId(5), from: Some(NodeId(1)), to: Some(NodeId(4)) };
    Plan {
        cluster_id: "test".to_owned(),
        epoch: 41,
        moves: (1..=moves).map(step).collect(),
        transfers: vec![transfer],
        nodes: vec![node(1, 17, 13), node(2, 17, 13), node(3, 17, 13), node(4, 0, 12)],
        moves_min: 4,
        bytes: moves << 20,
        estimate: Duration::from_millis(9_400),
        stalled: vec!["no eligible target in zone b: disk 87 % > 85 % limit".to_owned()],
    }
}

#[test]
fn plans() {
    let nothing = Plan { epoch: 41, ..Plan::default() };
    let stalled = Plan { stalled: plan(0).stalled, ..nothing.clone() };
    let texts = [
        text(&plan(4), false),
        text(&plan(14), false),
        text(&plan(14), true),
        text(&nothing, false),
        text(&stalled, false),
    ];
    golden("plans.txt", &texts.join("\n----\n"));
}

#[test]
fn plan_round_trips_through_json() {
    let plan = plan(5);
    let mut document = serde_json::to_value(&plan).unwrap();
    document["apiVersion"] = "coracle.cli/v1".into();
    document["kind"] = "RebalancePlan".into();
    // Fields from a newer version are ignored.
    document["another"] = 7.into();
    let read = parse(document.to_string().as_bytes()).unwrap();
    assert_eq!(read, plan);
    document["kind"] = "NodeList".into();
    let wrong = parse(document.to_string().as_bytes()).unwrap_err();
    assert!(wrong.what.contains("it is a NodeList"), "{wrong:?}");
    for text in ["", "{}", "[]", r#"{"kind":"RebalancePlan","epoch":"x"}"#] {
        let wrong = parse(text.as_bytes()).unwrap_err();
        assert!(wrong.what.contains("invalid plan") && wrong.next.is_some(), "{text}: {wrong:?}");
    }
}

fn step(shard: u64, state: OperationState, message: &str) -> OperationMove {
    OperationMove {
        shard: ShardId(shard),
        from: Some(NodeId(1)),
        from_replica: Some(ReplicaId(shard)),
        to: Some(NodeId(4)),
        to_replica: None,
        bytes: 10 << 20,
        state,
        message: message.to_owned(),
        attempts: 1,
    }
}

fn in_progress() -> ClusterOperation {
    use OperationState::{Done, Pending, Running};
    ClusterOperation {
        id: OperationId(7),
        kind: OperationKind::Rebalance,
        state: Running,
        moves: vec![
            step(1, Done, ""),
            step(2, Running, "copying: 4.0 MiB of 10 MiB"),
            step(3, Pending, ""),
            step(4, Pending, ""),
        ],
        moves_done: 1,
        moves_all: 4,
        began_ms: 100_000,
        ..ClusterOperation::default()
    }
}

#[test]
fn the_balancer_and_its_operations() {
    let now = 108_000;
    let balancing = |state| Balancing {
        state,
        reasons: match state {
            Balancer::Stalled => vec!["n3 does not answer".to_owned()],
            _ => Vec::new(),
        },
        automatic: state != Balancer::Off,
        moves_at_a_time: 2,
        down_after: Duration::from_secs(300),
        disk_fill_max: 850,
        threshold: if state == Balancer::Ready { 50 } else { 0 },
        split_bytes: 64 << 30,
        split_load: 2_000,
        split_pause: Duration::from_secs(5),
    };
    let repair = ClusterOperation {
        id: OperationId(8),
        kind: OperationKind::Repair,
        state: OperationState::Paused,
        node: Some(NodeId(3)),
        message: "paused by an operator".to_owned(),
        moves_all: 12,
        began_ms: 104_000,
        ..ClusterOperation::default()
    };
    let done = ClusterOperation {
        state: OperationState::Done,
        ended_ms: Some(103_000),
        id: OperationId(6),
        ..in_progress()
    };
    let mut texts = Vec::new();
    for state in [
        Balancer::Off,
        Balancer::Ready,
        Balancer::Starting,
        Balancer::InProgress,
        Balancer::Stalled,
    ] {
        let operations = match state {
            Balancer::InProgress => vec![repair.clone(), in_progress(), done.clone()],
            _ => vec![done.clone()],
        };
        texts.push(status_text(&Operations { operations, balancing: balancing(state) }, now));
    }
    texts.push(progress(&in_progress(), now));
    texts.push(operation::finished_text(&done));
    golden("balancer.txt", &texts.join("\n----\n"));
}

#[test]
fn estimate_requires_progress() {
    let operation = in_progress();
    // A quarter of the bytes in 8 s.
    assert_eq!(estimate(&operation, 108_000), Some(Duration::from_secs(24)));
    assert_eq!(estimate(&operation, 99_000), None, "the clocks differ");
    let mut empty = operation.clone();
    empty.moves.clear();
    assert_eq!(estimate(&empty, 108_000), Some(Duration::from_secs(24)), "by moves");
    empty.moves_done = 4;
    assert_eq!(estimate(&empty, 108_000), None, "it waits for something else");
    empty.moves_done = 0;
    assert_eq!(estimate(&empty, 108_000), None);
    let paused = ClusterOperation { state: OperationState::Paused, ..operation };
    assert_eq!(estimate(&paused, 108_000), None);
}

/// Formats the findings of a cluster with three nodes and 16 shards.
fn doctor_text(findings: Vec<v1::Finding>, nodes_heard: u32, global: &Global) -> String {
    let response =
        v1::DiagnoseResponse { findings, nodes: 3, nodes_heard, shards: 16, ..Default::default() };
    DiagnosisView::of(&Diagnosis::from_wire(response), global).text()
}

fn finding(severity: v1::Severity, problem: &str, subject: &str, evidence: &str) -> v1::Finding {
    let (problem, subject, evidence) = (problem.into(), subject.into(), evidence.into());
    v1::Finding { severity: severity.into(), problem, subject, evidence, ..Default::default() }
}

#[test]
fn doctor_prints_one_line_without_findings() {
    let line = |heard| doctor_text(Vec::new(), heard, &Global::default());
    assert_eq!(line(3), "healthy: 3 nodes, 16 shards");
    assert_eq!(line(2), "nothing to do, but only 2 of 3 nodes answered");
}

#[test]
fn doctor_prints_causes_with_their_consequences_and_remedies() {
    let slow = v1::Finding {
        command: "coracle node decommission n3 --wait".to_owned(),
        advice: "to keep the node, replace its disk instead".to_owned(),
        consequences: vec![finding(v1::Severity::Warning, "leader_flapping", "n3", "lost 7")],
        ..finding(v1::Severity::Critical, "disk_slow", "n3", "log sync p99 is 180 ms")
    };
    let low = v1::Finding {
        advice: "add a node".to_owned(),
        ..finding(v1::Severity::Warning, "capacity_low", "", "90 %\n\x1b[2J")
    };
    let expected = r"CRITICAL disk_slow n3: log sync p99 is 180 ms
  causes WARNING leader_flapping n3: lost 7
  note: to keep the node, replace its disk instead
  fix: coracle node decommission n3 --wait        more: coracle doctor --explain disk_slow

WARNING capacity_low: 90 %\u{a}\u{1b}[2J
  do: add a node
  more: coracle doctor --explain capacity_low";
    assert_eq!(doctor_text(vec![slow.clone(), low], 3, &Global::default()), expected);

    let global = Global { context: Some("production".to_owned()), ..Global::default() };
    let printed = doctor_text(vec![slow], 3, &global);
    let own_line = "\n  fix: coracle node decommission n3 --wait --context production\n  more: ";
    assert!(printed.contains(own_line), "{printed}");
}
