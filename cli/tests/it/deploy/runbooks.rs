//! Checks that problems, alerts and runbooks match, and that the runbooks' commands parse.

use std::collections::BTreeSet;
use std::fs;

use clap::Parser;
use coracle_cli_base::args::Cli;
use coracle_server_diagnosis::Problem;

use super::deploy;
use super::rules::RUNBOOKS;

/// The problems that only Prometheus sees.
const SYMPTOMS: [&str; 4] = ["errors", "slow", "disk_filling", "not_scraped"];

/// The parts of a section, in their order.
const PARTS: [&str; 4] = ["**Cause:**", "**Check:**", "**Fix:**", "**Automatically:**"];

/// The parts that no section may leave out.
const REQUIRED: [&str; 2] = ["**Cause:**", "**Fix:**"];

fn document(name: &str) -> String {
    let path = deploy("../docs").join(name);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns each section's name and text.
fn sections(text: &str) -> Vec<(&str, &str)> {
    text.split("\n## ").skip(1).map(|section| section.split_once('\n').unwrap()).collect()
}

#[test]
fn each_problem_has_one_complete_section() {
    let text = document("runbooks.md");
    let names: Vec<&str> = sections(&text).into_iter().map(|(name, _)| name).collect();
    let wanted: Vec<&str> = Problem::ALL.into_iter().map(Problem::name).chain(SYMPTOMS).collect();
    assert_eq!(names, wanted);
    for (name, section) in sections(&text) {
        let part = |line: &str| PARTS.into_iter().find(|part| line.starts_with(part));
        let found: Vec<&str> = section.lines().filter_map(part).collect();
        let mut wanted = PARTS.to_vec();
        wanted.retain(|part| REQUIRED.contains(part) || found.contains(part));
        assert_eq!(found, wanted, "{name}");
    }
}

#[test]
fn each_alert_links_to_the_section_of_its_problem() {
    let alerts = fs::read_to_string(deploy("monitoring/alerts.yml")).unwrap();
    let mut symptoms = BTreeSet::new();
    for alert in alerts.split("- alert: ").skip(1) {
        let field = |name: &str| alert.lines().find_map(|line| line.trim().strip_prefix(name));
        assert!(matches!(field("severity: "), Some("critical" | "warning")), "{alert}");
        let problem = field("problem: ").unwrap_or_else(|| panic!("no problem: {alert}"));
        assert_eq!(field("runbook_url: "), Some(format!("\"{RUNBOOKS}#{problem}\"").as_str()));
        if Problem::from_name(problem).is_none() {
            symptoms.insert(problem);
        }
    }
    assert_eq!(symptoms, BTreeSet::from(SYMPTOMS));
}

#[test]
fn commands_parse() {
    let text = document("runbooks.md");
    let blocks = text.split("```sh\n").skip(1).map(|rest| rest.split_once("```").unwrap().0);
    let prose = text.split("```").step_by(2);
    let spans = prose.flat_map(|prose| prose.split('`').skip(1).step_by(2));
    // Prose also names commands without their arguments.
    let named = [
        "coracle backup create",
        "coracle rebalance set --down-after",
        "coracle ring set",
        "coracle scale auto",
    ];
    let inline = spans.filter(|span| span.starts_with("coracle ") && !named.contains(span));
    let commands: Vec<&str> = blocks.flat_map(str::lines).chain(inline).collect();
    assert!(commands.len() > Problem::ALL.len(), "{commands:?}");
    for command in commands {
        assert!(command.starts_with("coracle "), "the drill cannot run {command}");
        // A pasted example must not hit a node, shard or operation that happens to exist.
        let is_id = |word: &str| word.trim_start_matches('n').parse::<u64>().is_ok();
        assert!(!command.split([' ', ',']).any(is_id), "write a placeholder in {command}");
        let filled = command.replace("NODE", "n3").replace("SHARD", "7").replace("OPERATION", "12");
        if let Err(error) = Cli::try_parse_from(filled.split_whitespace()) {
            panic!("{command}: {error}");
        }
    }
}
