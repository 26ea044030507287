//! Generates the Prometheus rules for problems and error reasons, and runs all rules in promtool.
//! With `CORACLE_REGENERATE=1`, which `./x fix` sets, it rewrites the rules instead of comparing.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use coracle_proto::reason::{Reason, Retry};
use coracle_proto::v1::Severity;
use coracle_server_diagnosis::Problem;
use serde_json::{Value, json};

use super::{deploy, tool};
use crate::e2e::tools::{run, succeeded};
use crate::golden::assert_golden;

/// The line after which a file is generated.
const MARK: &str = "# ./x fix generates the rest of this file.\n";

/// The installed runbooks. Operators and the chart replace this text to link to a copy.
pub(super) const RUNBOOKS: &str = "file:///usr/share/doc/coracle/runbooks.md";

/// Interval of samples and evaluations in the generated cases.
const STEP: Duration = Duration::from_secs(30);

/// Time for which an alert's expression remembers a problem.
const MEMORY: Duration = Duration::from_secs(120);

#[test]
fn generated_rules_are_current() {
    let alerts: String = alerted().map(alert).collect();
    let alerts = format!("  - name: coracle.problems\n    rules:\n{alerts}");
    let failures = ["5m", "30m", "1h", "6h"].map(failure_records).concat();
    for (name, generated) in [("alerts.yml", alerts), ("rules.yml", failures)] {
        let path = deploy("monitoring").join(name);
        let text = fs::read_to_string(&path).unwrap();
        let end = text.find(MARK).unwrap_or_else(|| panic!("{name} lacks {MARK}")) + MARK.len();
        assert_golden(&path, &text[..end], &generated);
    }
}

#[test]
fn redirects_are_not_failures() {
    for reason in Reason::ALL {
        let redirects = matches!(reason.retry(), Retry::Redirect | Retry::RefreshRoute);
        assert!(!(redirects && reason.is_service_failure()), "{reason}");
    }
}

#[test]
fn promtool_accepts_the_rules() {
    for name in ["alerts.yml", "rules.yml"] {
        promtool(&["check", "rules", "--lint-fatal"], &deploy("monitoring").join(name));
    }
}

#[test]
fn symptoms_raise_their_alerts() {
    let cases = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/deploy/symptoms.yml");
    promtool(&["test", "rules"], &cases);
    let cases = fs::read_to_string(cases).unwrap();
    let alerts = fs::read_to_string(deploy("monitoring/alerts.yml")).unwrap();
    let (symptoms, _) = alerts.split_once(MARK).unwrap();
    for name in symptoms.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(cases.contains(&format!("alertname: {name}\n")), "{name} has no test");
    }
}

#[test]
fn a_problem_raises_its_alert_although_the_reporting_node_changes() {
    let (mut inputs, mut checks) = (Vec::new(), Vec::new());
    for problem in alerted() {
        let pending = problem.pending();
        // The first node reports once, and the second takes over after 90 s.
        let steps = pending.as_secs() / STEP.as_secs();
        inputs.push(series(problem, "a", "1 stale"));
        inputs.push(series(problem, "b", &format!("_ _ _ 2+0x{steps} stale")));
        let last_report = 3 * STEP + pending;
        checks.push(check(problem, pending - STEP, false));
        checks.push(check(problem, pending, true));
        checks.push(check(problem, last_report, true));
        checks.push(check(problem, last_report + MEMORY + STEP, false));
    }
    run_case(&inputs, &checks);
}

#[test]
fn a_short_restart_raises_no_alert() {
    use Problem::{Isolated, NoLeader, NodeDown, ReplicaLagging, UnderReplicated};
    let (mut inputs, mut checks) = (Vec::new(), Vec::new());
    for problem in [NodeDown, Isolated, NoLeader, UnderReplicated, ReplicaLagging] {
        inputs.push(series(problem, "a", "1 1 0+0x40"));
        checks.push(check(problem, problem.pending(), false));
    }
    run_case(&inputs, &checks);
}

/// Runs promtool on a file, and panics with its output if it fails.
#[track_caller]
pub(super) fn promtool(args: &[&str], file: &Path) {
    let mut command = Command::new(tool("promtool"));
    command.args(args).arg(file);
    succeeded(&format!("pass promtool {}", args.join(" ")), run(command));
}

fn alerted() -> impl Iterator<Item = Problem> {
    Problem::ALL.into_iter().filter(|problem| problem.severity() != Severity::Info)
}

fn severity(problem: Problem) -> &'static str {
    if problem.severity() == Severity::Critical { "critical" } else { "warning" }
}

/// Returns the alert's name. Some differ from the problem's, because routes and silences use them.
fn alert_name(problem: Problem) -> String {
    match problem {
        Problem::NoLeader => "CoracleShardsWithoutLeader".to_owned(),
        Problem::ReplicaLagging => "CoracleReplicaLags".to_owned(),
        Problem::DiskSlow => "CoracleLogDiskSlow".to_owned(),
        Problem::ClockSkew => "CoracleClockStrays".to_owned(),
        Problem::AuditLost => "CoracleAuditEventsLost".to_owned(),
        _ => format!("Coracle{problem:?}"),
    }
}

fn alert(problem: Problem) -> String {
    let (alert, severity, summary) = (alert_name(problem), severity(problem), problem.summary());
    let (minutes, memory) = (problem.pending().as_secs() / 60, MEMORY.as_secs() / 60);
    let reported = format!("max_over_time(coracle_problem{{problem=\"{problem}\"}}[{memory}m])");
    let subject = "{{ with $labels.subject }}{{ . }}: {{ end }}";
    format!(
        r#"      - alert: {alert}
        expr: max by (job, namespace, cluster_id, subject) ({reported}) > 0
        for: {minutes}m
        labels:
          severity: {severity}
          problem: {problem}
        annotations:
          summary: "{subject}{summary}"
          runbook_url: "{RUNBOOKS}#{problem}"
"#
    )
}

/// Returns the rules for the number and the share of failed requests in a window.
fn failure_records(window: &str) -> String {
    let failures = Reason::ALL.iter().filter(|reason| reason.is_service_failure());
    let reasons = failures.map(|reason| reason.as_str()).collect::<Vec<_>>().join("|");
    let sum = |filter: &str| {
        format!("sum by (job, namespace) (increase(coracle_requests_total{filter}[{window}]))")
    };
    let (failed, all) = (sum(&format!("{{reason=~\"{reasons}\"}}")), sum(""));
    format!(
        "      - record: job:coracle_request_failures:increase{window}
        expr: |
          {failed}
          or 0 * {all}
      - record: job:coracle_request_failures:ratio{window}
        expr: |
          job:coracle_request_failures:increase{window}
          / {all}
"
    )
}

/// Returns what one node reports about n3, in promtool's notation.
fn series(problem: Problem, instance: &str, values: &str) -> Value {
    let labels = format!(r#"job="kv",instance="{instance}",cluster_id="c1",subject="n3""#);
    let series = format!("coracle_problem{{{labels},problem=\"{problem}\"}}");
    json!({ "series": series, "values": values })
}

/// Returns the expectation that exactly one alert about n3 fires at a time, or none.
fn check(problem: Problem, at: Duration, fires: bool) -> Value {
    let alert = json!({
        "exp_labels": {
            "job": "kv",
            "cluster_id": "c1",
            "subject": "n3",
            "severity": severity(problem),
            "problem": problem.name(),
        },
        "exp_annotations": {
            "summary": format!("n3: {}", problem.summary()),
            "runbook_url": format!("{RUNBOOKS}#{problem}"),
        },
    });
    let alerts = if fires { vec![alert] } else { Vec::new() };
    let at = format!("{}s", at.as_secs());
    json!({ "alertname": alert_name(problem), "eval_time": at, "exp_alerts": alerts })
}

#[track_caller]
fn run_case(inputs: &[Value], checks: &[Value]) {
    let step = format!("{}s", STEP.as_secs());
    let case = json!({
        "rule_files": [deploy("monitoring/alerts.yml")],
        "evaluation_interval": step,
        "tests": [{ "interval": step, "input_series": inputs, "alert_rule_test": checks }],
    });
    let file = tempfile::NamedTempFile::new().unwrap();
    // JSON is valid YAML.
    fs::write(file.path(), case.to_string()).unwrap();
    promtool(&["test", "rules"], file.path());
}
