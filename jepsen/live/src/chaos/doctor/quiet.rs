//! Tests that a healthy cluster stays quiet. Under a steady load with rolling restarts, the
//! unchanged rules must raise no alert, no request may fail, and the dashboard must have data.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use tokio::time::{Instant, sleep, sleep_until};

use super::inputs::Inputs;
use super::prometheus::{JOB, Prometheus};
use super::testbed::{self, Equipment, Equipped, Layout};
use crate::case::Report;
use crate::cluster::process::http_get;
use crate::testbed::checked_load::{CheckedLoad, LoadReport, LoadShape};

/// Dashboard panels that may have no data here, with what they need.
const MAY_BE_EMPTY: &[(&str, &str)] = &[
    ("Problems", "a fault"),
    ("Errors by reason", "a refused request"),
    ("Age of the latest complete base", "a backup"),
    ("Subscription lag", "a subscription"),
    ("Stalled subscriptions", "a subscription"),
    ("Oldest due task", "a queue"),
];
/// Values of the dashboard's variables.
const VARIABLES: [(&str, &str); 4] =
    [("$job", JOB), ("$namespace", ".*"), ("$instance", ".*"), ("$__rate_interval", "1m")];

const NODES: usize = 3;
/// Number of rolling restarts. They divide the time into equal parts.
const ROLLS: u32 = 2;
const LOAD: LoadShape = LoadShape { rate: 100, scans: 2, increments: 5, ..LoadShape::LIGHT };
/// Shortest run in which Prometheus can compute a rate over a minute.
const DURATION_MIN: Duration = Duration::from_secs(90);
/// Deadline for the nodes to withdraw the problems of their start from their metrics.
const SETTLE_MAX: Duration = Duration::from_secs(60);
/// Maximum number of failed requests and of lost writes in the report.
const REPORTED_MAX: usize = 20;
const POLL: Duration = Duration::from_secs(1);

/// Runs the test in `dir` for `lasts`. Fails if the cluster or Prometheus does not start.
pub(super) async fn run(dir: &Path, lasts: Duration, inputs: &Inputs) -> Result<Report, String> {
    if lasts < DURATION_MIN {
        return Err(format!("--quiet needs at least {DURATION_MIN:?}"));
    }
    let dashboard = inputs.monitoring.join("dashboard.json");
    let text = std::fs::read_to_string(&dashboard).map_err(|error| error.to_string());
    let queries = text.and_then(|text| queries(&text));
    let queries = queries.map_err(|why| format!("{}: {why}", dashboard.display()))?;
    let layout = Layout::of(NODES, Equipment::Plain);
    let mut testbed = testbed::start(&inputs.program, dir, layout).await?;
    let load = CheckedLoad::start(testbed.cluster.client(), LOAD).await?;
    let mut report = Report::default();
    report.check(wait_settled(&testbed).await);
    let inputs = Inputs { is_real_time: true, ..inputs.clone() };
    let prometheus = Prometheus::start(&inputs, dir, &testbed.targets()).await?;
    report.check(roll(&mut testbed, &load, lasts).await);
    check_rules(&prometheus, lasts, &mut report).await?;
    check_dashboard(&prometheus, &queries, &mut report).await;
    let loaded = load.stop().await;
    let loaded =
        loaded.unwrap_or_else(|why| LoadReport { lost: vec![why], ..LoadReport::default() });
    report.notes.extend(loaded.phases.iter().map(|phase| phase.line()));
    for why in loaded.problems().take(REPORTED_MAX).chain(loaded.lost.iter().take(REPORTED_MAX)) {
        report.check(Err(why.clone()));
    }
    report.check(testbed.run_epilogue().await);
    Ok(report)
}

/// Waits until no node's metrics show a problem.
async fn wait_settled(testbed: &Equipped) -> Result<(), String> {
    let deadline = Instant::now() + SETTLE_MAX;
    let is_problem = |line: &&str| line.starts_with("coracle_problem{") && !line.ends_with(" 0");
    for address in testbed.targets() {
        loop {
            let metrics = http_get(&address, "/metrics").await?;
            let Some(line) = metrics.lines().find(is_problem) else { break };
            if Instant::now() >= deadline {
                return Err(format!("a new cluster reports {line}"));
            }
            sleep(POLL).await;
        }
    }
    Ok(())
}

/// Lets `lasts` pass, with rolling restarts. `coracle doctor` says when the next node follows.
async fn roll(testbed: &mut Equipped, load: &CheckedLoad, lasts: Duration) -> Result<(), String> {
    let began = Instant::now();
    for number in 1..=ROLLS {
        load.enter("steady");
        sleep_until(began + lasts * number / (ROLLS + 1)).await;
        testbed.say(&format!("rolling restart {number} of {ROLLS}"));
        load.enter("rolling restart");
        for at in 0..NODES {
            testbed.restart(at).await?;
            testbed.operator.run_line("coracle doctor --wait 60s").await?;
        }
    }
    load.enter("steady");
    sleep_until(began + lasts).await;
    Ok(())
}

/// Checks that every rule can be evaluated, and that none has fired. Notes pending alerts.
async fn check_rules(
    prometheus: &Prometheus,
    lasts: Duration,
    report: &mut Report,
) -> Result<(), String> {
    // Twice the time covers the whole life of this Prometheus.
    let range = 2 * lasts.as_secs();
    let mut pending = BTreeSet::new();
    for rule in prometheus.rules().await? {
        let name = &rule.name;
        if !rule.last_error.is_empty() {
            report.check(Err(format!("{name} cannot be evaluated: {}", rule.last_error)));
        }
        let was = |state: &str| {
            format!(
                "count_over_time(ALERTS{{alertname=\"{name}\",alertstate=\"{state}\"}}[{range}s])"
            )
        };
        if prometheus.has_data(&was("firing")).await? {
            report.check(Err(format!("{name} has fired")));
        } else if prometheus.has_data(&was("pending")).await? {
            pending.insert(name.clone());
        }
    }
    report.notes.push(format!("alerts that were only pending: {pending:?}"));
    Ok(())
}

async fn check_dashboard(prometheus: &Prometheus, queries: &[Query], report: &mut Report) {
    let mut with_data = 0;
    for Query { panel, text } in queries {
        let excuse = MAY_BE_EMPTY.iter().find(|(title, _)| title == panel);
        match (prometheus.has_data(text).await, excuse) {
            (Ok(true), _) => with_data += 1,
            (Ok(false), Some((_, need))) => report.notes.push(format!("{panel:?} needs {need}")),
            (Ok(false), None) => report.check(Err(format!("{panel:?} has no data: {text}"))),
            (Err(why), _) => report.check(Err(format!("{panel:?}: {why}"))),
        }
    }
    report.notes.push(format!("{with_data} of {} dashboard queries have data", queries.len()));
}

/// A query of the dashboard, with its variables replaced.
struct Query {
    /// The title of its panel.
    panel: String,
    text: String,
}

fn queries(dashboard: &str) -> Result<Vec<Query>, String> {
    let dashboard: Value = serde_json::from_str(dashboard).map_err(|error| error.to_string())?;
    let (mut queries, mut parents) = (Vec::new(), vec![&dashboard]);
    // A collapsed row contains its panels.
    while let Some(parent) = parents.pop() {
        for panel in parent["panels"].as_array().into_iter().flatten() {
            parents.push(panel);
            let title = panel["title"].as_str().unwrap_or_default();
            for target in panel["targets"].as_array().into_iter().flatten() {
                let text = target["expr"].as_str().ok_or("a target has no expr")?.to_owned();
                let text = VARIABLES.iter().fold(text, |text, (name, to)| text.replace(name, to));
                queries.push(Query { panel: title.to_owned(), text });
            }
        }
    }
    Ok(queries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dashboards_variables_and_excused_panels_are_known() {
        let queries =
            queries(include_str!("../../../../../deploy/monitoring/dashboard.json")).unwrap();
        for Query { text, .. } in &queries {
            assert!(!text.contains('$'), "add the variable to VARIABLES: {text}");
        }
        for (title, _) in MAY_BE_EMPTY {
            assert!(queries.iter().any(|query| query.panel == *title), "no panel {title}");
        }
    }
}
