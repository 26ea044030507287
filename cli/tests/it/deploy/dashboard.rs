//! Checks the dashboard against Grafana's schema, and that it and the rules use existing metrics.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::deploy;
use super::rules::promtool;
use crate::e2e::tools::{installed, run, succeeded};

/// Grafana's Python types, generated from the schema of Grafana 11.6. It has no dependencies.
const SDK: &str = "grafana-foundation-sdk==1769699379!11.6.0";

fn read(name: &str) -> String {
    fs::read_to_string(deploy(name)).unwrap()
}

fn dashboard() -> Value {
    serde_json::from_str(&read("monitoring/dashboard.json")).unwrap()
}

/// Returns the queries of all panels and variables, with values in place of the variables.
fn queries() -> Vec<String> {
    let dashboard = dashboard();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels.filter_map(|panel| panel["targets"].as_array()).flatten();
    let variables = dashboard["templating"]["list"].as_array().unwrap();
    let selectors = variables.iter().filter_map(|variable| {
        let arguments = variable["query"].as_str()?.strip_prefix("label_values(")?;
        Some(arguments.rsplit_once(',')?.0)
    });
    let substitute = |query: &str| {
        let mut query = query.replace("$__rate_interval", "1m");
        for variable in variables {
            query = query.replace(&format!("${}", variable["name"].as_str().unwrap()), ".*");
        }
        assert!(!query.contains('$'), "unknown variable in {query}");
        query
    };
    let expressions = targets.map(|target| target["expr"].as_str().unwrap());
    expressions.chain(selectors).map(substitute).collect()
}

#[test]
fn queries_parse() {
    let record = |(index, query)| json!({ "record": format!("query{index}"), "expr": query });
    let rules: Vec<Value> = queries().into_iter().enumerate().map(record).collect();
    assert!(rules.len() > 20, "{rules:?}");
    let file = tempfile::NamedTempFile::new().unwrap();
    let groups = json!({ "groups": [{ "name": "dashboard", "rules": rules }] });
    fs::write(file.path(), groups.to_string()).unwrap();
    promtool(&["check", "rules"], file.path());
}

#[test]
fn queries_and_rules_use_existing_metrics() {
    let (metrics, rules) = (read("../docs/metrics.md"), read("monitoring/rules.yml"));
    let records = rules.lines().filter_map(|line| line.trim().strip_prefix("- record: "));
    let mut known: BTreeSet<String> = records.map(str::to_owned).collect();
    for row in metrics.lines().filter_map(|line| line.strip_prefix("| `")) {
        let (name, rest) = row.split_once('`').unwrap();
        let is_histogram = rest.starts_with(" | histogram");
        let suffixes: &[&str] = if is_histogram { &["_bucket", "_count", "_sum"] } else { &[""] };
        known.extend(suffixes.iter().map(|suffix| format!("{name}{suffix}")));
    }
    let text = [queries().join("\n"), read("monitoring/alerts.yml"), rules].join("\n");
    let words = text.split(|char: char| !char.is_ascii_alphanumeric() && !"_:".contains(char));
    for word in words.filter(|word| word.contains("coracle_") || word.starts_with("process_")) {
        assert!(known.contains(word), "no metric {word}");
    }
}

#[test]
fn panels_have_distinct_ids_and_do_not_overlap() {
    let (mut ids, mut cells) = (BTreeSet::new(), BTreeSet::new());
    for panel in dashboard()["panels"].as_array().unwrap() {
        let title = &panel["title"];
        assert!(ids.insert(panel["id"].as_u64().unwrap()), "{title}");
        let [x, y, w, h] = ["x", "y", "w", "h"].map(|key| panel["gridPos"][key].as_u64().unwrap());
        assert!(x + w <= 24, "{title} is beyond Grafana's 24 columns");
        let mut covered = (x..x + w).flat_map(|x| (y..y + h).map(move |y| (x, y)));
        assert!(covered.all(|cell| cells.insert(cell)), "{title} overlaps another panel");
    }
}

#[test]
fn the_dashboard_matches_grafanas_schema() {
    let dir = installed(&SDK.replace(['=', '!'], "-"), |dir| {
        let mut venv = Command::new("python3");
        venv.args(["-m", "venv"]).arg(dir);
        succeeded("create a virtual environment (Debian: apt install python3-venv)", run(venv));
        let mut pip = Command::new(dir.join("bin/python"));
        pip.args(["-I", "-m", "pip", "install", "--quiet", "--no-input", SDK]);
        succeeded("install Grafana's types from PyPI (is it reachable?)", run(pip));
    });
    let validate = |dashboard: &str| {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), dashboard).unwrap();
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/deploy/schema.py");
        let mut python = Command::new(dir.join("bin/python"));
        python.arg("-I").arg(script).arg(file.path());
        run(python)
    };
    let good = read("monitoring/dashboard.json");
    succeeded("validate the dashboard", validate(&good));

    let bad = good.replace("\"fillOpacity\"", "\"opacity\"").replace("\"multi\",", "\"many\",");
    let output = validate(&bad);
    let errors = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success());
    assert!(errors.contains("opacity") && errors.contains("many"), "{errors}");
}
