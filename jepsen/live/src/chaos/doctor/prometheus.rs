//! Runs a Prometheus with the shipped rules, and reads its alerts and series.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use coracle_server_diagnosis::Problem;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::inputs::Inputs;
use crate::cluster::process::http_get;

/// The name of the job that scrapes the nodes.
pub(super) const JOB: &str = "coracle";

/// Every port is free, because the harness has its own network namespace.
const ADDRESS: &str = "127.0.0.1:9090";
const RULE_FILES: [&str; 2] = ["alerts.yml", "rules.yml"];
/// Every alert's `for` in the shortened rules: long enough to change leaders meanwhile.
const SHORT_FOR: &str = "8s";
/// Interval of scrapes and evaluations with the shortened rules, and with the unchanged ones.
const SHORT_INTERVAL: &str = "2s";
const USUAL_INTERVAL: &str = "15s";
/// Startup timeout, sized for a busy machine.
const START_MAX: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(250);

/// A running Prometheus. Dropping it kills the process.
pub(super) struct Prometheus {
    child: Child,
    targets: PathBuf,
}

/// An alerting or recording rule.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Rule {
    pub(super) name: String,
    #[serde(rename = "type")]
    kind: String,
    query: String,
    /// The `for` in seconds.
    pub(super) duration: f64,
    /// Why the last evaluation failed; empty if it did not.
    pub(super) last_error: String,
    pub(super) alerts: Vec<Alert>,
}

/// A pending or firing alert.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Alert {
    labels: BTreeMap<String, String>,
    state: String,
    /// When it became pending. A gap in its series resets this.
    pub(super) active_at: String,
}

impl Rule {
    /// Returns whether this rule raises the alert of `problem`.
    pub(super) fn reports(&self, problem: Problem) -> bool {
        let selector = format!("problem=\"{}\"", problem.name());
        self.kind == "alerting" && self.query.contains(&selector)
    }

    /// Describes its pending and firing alerts.
    pub(super) fn active(&self) -> Vec<String> {
        let describe =
            |alert: &Alert| format!("{} {} ({})", self.name, alert.subject(), alert.state);
        self.alerts.iter().map(describe).collect()
    }
}

impl Alert {
    /// Returns the node, or an empty string for the cluster.
    pub(super) fn subject(&self) -> &str {
        self.labels.get("subject").map_or("", String::as_str)
    }

    /// Returns whether it has lasted for its rule's `for`.
    pub(super) fn is_firing(&self) -> bool {
        self.state == "firing"
    }
}

impl Prometheus {
    /// Starts Prometheus and waits for its first scrape. Writes only under `root`.
    pub(super) async fn start(
        inputs: &Inputs,
        root: &Path,
        targets: &[String],
    ) -> Result<Prometheus, String> {
        let Inputs { prometheus: program, monitoring, is_real_time, .. } = inputs;
        let (dir, log) = (root.join("prometheus"), root.join("prometheus.log"));
        let spawn = || -> io::Result<Child> {
            let config = configure(monitoring, *is_real_time, &dir)?;
            write_targets(&dir.join("targets.json"), targets)?;
            let mut command = Command::new(program);
            command.arg(format!("--config.file={}", config.display()));
            command.arg(format!("--storage.tsdb.path={}", dir.join("data").display()));
            command.arg(format!("--web.listen-address={ADDRESS}"));
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log)?).spawn()
        };
        let child = spawn().map_err(|error| format!("start {}: {error}", program.display()))?;
        let mut prometheus = Prometheus { child, targets: dir.join("targets.json") };
        let deadline = Instant::now() + START_MAX;
        while prometheus.has_data("up == 1").await != Ok(true) {
            let has_exited = !matches!(prometheus.child.try_wait(), Ok(None));
            if has_exited || Instant::now() >= deadline {
                let log = fs::read_to_string(&log).unwrap_or_default();
                let last = log.lines().last().unwrap_or_default();
                return Err(format!("Prometheus scrapes no node: {last}"));
            }
            sleep(POLL).await;
        }
        Ok(prometheus)
    }

    /// Replaces the scraped addresses.
    pub(super) fn set_targets(&self, targets: &[String]) -> Result<(), String> {
        let written = write_targets(&self.targets, targets);
        written.map_err(|error| format!("{}: {error}", self.targets.display()))
    }

    /// Returns all rules with their alerts.
    pub(super) async fn rules(&self) -> Result<Vec<Rule>, String> {
        rules_of(&get("/api/v1/rules").await?)
    }

    /// Returns whether a query has a series whose value is a number.
    pub(super) async fn has_data(&self, query: &str) -> Result<bool, String> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let data = get(&format!("/api/v1/query?query={encoded}")).await?;
        let mut series = data["result"].as_array().into_iter().flatten();
        Ok(series.any(|series| series["value"][1] != "NaN"))
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        // Both fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Writes the rules and the settings into `dir`, and returns the path of the settings.
fn configure(monitoring: &Path, is_real_time: bool, dir: &Path) -> io::Result<PathBuf> {
    fs::create_dir_all(dir)?;
    for name in RULE_FILES {
        let text = fs::read_to_string(monitoring.join(name))?;
        fs::write(dir.join(name), if is_real_time { text } else { shorten(&text) })?;
    }
    let interval = if is_real_time { USUAL_INTERVAL } else { SHORT_INTERVAL };
    // JSON is YAML. The paths are relative to this file.
    let config = json!({
        "global": {"scrape_interval": interval, "evaluation_interval": interval},
        "rule_files": RULE_FILES,
        "scrape_configs": [{"job_name": JOB, "file_sd_configs": [{"files": ["targets.json"]}]}],
    });
    let path = dir.join("prometheus.yml");
    fs::write(&path, config.to_string())?;
    Ok(path)
}

fn write_targets(path: &Path, targets: &[String]) -> io::Result<()> {
    let partial = path.with_extension("partial");
    fs::write(&partial, json!([{"targets": targets}]).to_string())?;
    fs::rename(&partial, path)
}

/// Replaces each `for` and each group's `interval`. Expressions keep their ranges.
fn shorten(rules: &str) -> String {
    let shortened = |line: &str| match line.split_once(": ") {
        Some((key, _)) if key.trim_start() == "for" => format!("{key}: {SHORT_FOR}\n"),
        Some((key, _)) if key.trim_start() == "interval" => format!("{key}: {SHORT_INTERVAL}\n"),
        _ => format!("{line}\n"),
    };
    rules.lines().map(shortened).collect()
}

/// Calls the HTTP API and returns the response's `data`.
async fn get(path: &str) -> Result<Value, String> {
    let body = http_get(ADDRESS, path).await?;
    match serde_json::from_str::<Value>(&body) {
        Ok(mut parsed) if parsed["status"] == "success" => Ok(parsed["data"].take()),
        _ => Err(format!("Prometheus responds: {body}")),
    }
}

fn rules_of(data: &Value) -> Result<Vec<Rule>, String> {
    let groups = data["groups"].as_array().into_iter().flatten();
    let rules = groups.flat_map(|group| group["rules"].as_array().into_iter().flatten());
    let rules: Result<Vec<Rule>, _> = rules.map(Rule::deserialize).collect();
    rules.map_err(|error| format!("a rule of Prometheus: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortening_changes_only_the_waiting_times() {
        let rules = "  interval: 1m\n    expr: x[2m] > 0\n    for: 10m\n    summary: for: 1h\n";
        let short = "  interval: 2s\n    expr: x[2m] > 0\n    for: 8s\n    summary: for: 1h\n";
        assert_eq!(shorten(rules), short);
    }

    #[test]
    fn an_alert_is_found_by_its_problem() {
        let query = "coracle_problem{problem=\"disk_full\"} > 0";
        let alert = json!({"labels": {"subject": "n3"}, "state": "pending", "activeAt": "then"});
        let rules = rules_of(&json!({"groups": [{"rules": [
            {"type": "recording", "query": query},
            {"type": "alerting", "query": query, "duration": 60, "alerts": [alert]},
        ]}]}));
        let rules = rules.unwrap();
        assert!(!rules[0].reports(Problem::DiskFull) && !rules[1].reports(Problem::DiskSlow));
        assert!(rules[1].reports(Problem::DiskFull));
        let alert = &rules[1].alerts[0];
        assert_eq!((alert.subject(), alert.is_firing()), ("n3", false));
        assert_eq!(alert.active_at, "then");
    }
}
