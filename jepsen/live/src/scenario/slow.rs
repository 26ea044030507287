//! Tests that slow disks, links, processors and readers make a cluster slow, but never stop it.
//!
//! Each case has its own cluster of three nodes with the default timeouts and one shard, which n1
//! leads. The slowness lasts until the last request has ended, so that its end lets none succeed.
//! No request may fail, except with `OVERLOADED`, and writes must not pause for long. Batches
//! over several entities must commit too. Meanwhile `coracle doctor` must name the cause first, and
//! never a clock.

mod faults;
mod cases;

use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::case::{self, Case, Outcome, Report, Selection};
use crate::cluster::operator::Operator;
use crate::testbed::checked_load::{CheckedLoad, LoadReport, LoadShape};
use crate::testbed::servers::Servers;
use crate::testbed::{binary, in_directory};
use cases::{CASES, Slowness, Steps, commit_batches};
use faults::Slowed;

/// A load that a tenth of a core can serve, with a deadline of dozens of slow commits.
const LOAD: LoadShape =
    LoadShape { keys: 300, rate: 10, deadline: Duration::from_secs(60), ..LoadShape::LIGHT };
/// Time for which a slowness lasts after a case's own steps, in the full and the quick form.
const LASTS: [Duration; 2] = [Duration::from_secs(30), Duration::from_secs(5)];
/// Further wait for `doctor` to name the cause.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause between two runs of `doctor`.
const DOCTOR_PAUSE: Duration = Duration::from_secs(2);
/// Time after which a command is killed.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Options of the command.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The cases to run.
    #[command(flatten)]
    pub selection: Selection,
    /// Keep each slowness for a shorter time, and without --only skip the longest cases
    #[arg(long)]
    pub quick: bool,
    /// The servers under test.
    #[command(flatten)]
    pub servers: Servers,
    /// Keep each case's logs and data in a folder of this directory
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
}

/// What `doctor` has listed so far, without repeats.
#[derive(Clone, Debug, Default)]
struct Diagnoses {
    /// The problem of each first finding, or `healthy`.
    first: Vec<String>,
    /// The problems of all findings and their consequences.
    all: Vec<String>,
}

/// Runs the cases, prints their table, and returns whether all passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    let selected = case::select(&Vec::from_iter(CASES), &opts.selection.only, opts.quick)?;
    if opts.selection.list {
        case::list(&selected);
        return Ok(true);
    }
    let program = binary(opts.servers.program.clone())?;
    let Some(name) = &opts.selection.case else { return case::run_all(&selected, 1, &[]) };
    let (case, mut report) = (case::find(&selected, name)?, Report::default());
    let (dir, lasts) =
        (opts.dir.as_ref().map(|dir| dir.join(name)), LASTS[usize::from(opts.quick)]);
    report.figure("slowness", case.about);
    let mut settings: Vec<&str> = case.steps.slowness.settings.to_vec();
    settings.extend(opts.servers.set.iter().map(String::as_str));
    let passed = in_directory("slow", Some(program), dir.as_deref(), async |mut operator| {
        operator.timeout = Some(COMMAND_TIMEOUT);
        let mut testbed = Slowed::with_faults(operator, &settings).await?;
        let steps = measure(&mut testbed, case, lasts, &mut report).await;
        let healed = testbed.heal().await;
        Ok(testbed.finish(steps.and(healed)).await)
    });
    match passed {
        Ok(true) => report.send(),
        Ok(false) => Report { outcome: Outcome::Failed, ..report }.send(),
        Err(why) => Report::not_tried(why).send(),
    }
}

/// Runs a case under load, and records its figures and its violations.
async fn measure(
    testbed: &mut Slowed,
    case: &Case<Steps>,
    lasts: Duration,
    report: &mut Report,
) -> Result<(), String> {
    let Slowness { cause, gap_max, .. } = case.steps.slowness;
    testbed.cluster.lead_all(0).await?;
    let terms = testbed.cluster.terms().await?;
    let load = CheckedLoad::start(testbed.cluster.client(), LOAD).await?;
    load.enter(case.name);
    let (sender, mut diagnoses) = watch::channel(Diagnoses::default());
    let mut doctor = JoinSet::new();
    doctor.spawn(keep_diagnosing(testbed.operator.clone(), sender));
    let mut steps = (case.steps.run)(testbed).await;
    if steps.is_ok() {
        steps = commit_batches(testbed).await;
    }
    sleep(lasts).await;
    let is_named =
        |said: &Diagnoses| cause.is_none_or(|cause| said.first.iter().any(|first| first == cause));
    // The verdict follows below.
    let _ = timeout(DIAGNOSIS_TIMEOUT, async { diagnoses.wait_for(is_named).await.is_ok() }).await;
    let loaded = load.stop().await;
    doctor.shutdown().await;
    let said = diagnoses.borrow().clone();
    if let Some(cause) = cause {
        testbed.require(&format!("doctor names {cause} first: {:?}", said.first), is_named(&said));
    }
    testbed.require("doctor blames no clock", !said.all.iter().any(|it| it == "clock_skew"));
    let loaded = loaded.map_err(|why| format!("{why}; the steps: {steps:?}"))?;
    loaded.print_phases(0);
    let failed = count(&loaded, report);
    let replaced = testbed.extras.replaced_after.map(|took| took.as_millis().to_string());
    report.figure("replaced after (ms)", replaced.as_deref().unwrap_or("-"));
    report.figure("`doctor`", said.first.join(", "));
    testbed.check("every request succeeds, or is refused with OVERLOADED", &failed);
    let wrong = loaded.phases.iter().flat_map(|phase| &phase.wrong).chain(&loaded.lost);
    testbed.check("every answer is right", &wrong.cloned().collect::<Vec<_>>());
    let claim = format!("writes pause for at most {gap_max:?}: {:.1?}", loaded.write_gap);
    testbed.require(&claim, loaded.write_gap <= gap_max);
    steps?;
    testbed.heal().await?;
    // Both groups' leader changes, and their elections without a winner.
    report.figure("new terms", testbed.cluster.terms().await?.saturating_sub(terms));
    Ok(())
}

/// Records the load's figures, and returns the failures that are no refusals.
fn count(loaded: &LoadReport, report: &mut Report) -> Vec<String> {
    let all = loaded.phases.iter().flat_map(|phase| &phase.failed);
    let failed: Vec<String> = all.filter(|failure| !is_refusal(failure)).cloned().collect();
    report.figure("succeeded", loaded.requests() - loaded.failed());
    report.figure("refused", loaded.failed() - failed.len());
    report.figure("failed", failed.len());
    report.figure("no writes for (ms)", loaded.write_gap.as_millis());
    failed
}

/// The first line of a failure has the error, and the others have its attempts.
fn is_refusal(failure: &str) -> bool {
    let error = failure.lines().next().unwrap_or_default();
    error.contains("(OVERLOADED)") && !error.contains("may have been applied")
}

async fn keep_diagnosing(operator: Operator, said: watch::Sender<Diagnoses>) {
    loop {
        // A command that cannot start leaves the cause unnamed, which fails the case.
        if let Ok(finished) = operator.attempt("doctor --output json").await {
            said.send_modify(|said| said.add(&finished.stdout));
        }
        sleep(DOCTOR_PAUSE).await;
    }
}

impl Diagnoses {
    /// Adds the output of `doctor --output json`.
    fn add(&mut self, output: &str) {
        let add = |list: &mut Vec<String>, problem: &str| {
            if !list.iter().any(|known| known == problem) {
                list.push(problem.to_owned());
            }
        };
        let Ok(diagnosis) = serde_json::from_str::<Value>(output) else {
            return add(&mut self.first, "no answer");
        };
        let findings = &diagnosis["findings"];
        add(&mut self.first, findings[0]["problem"].as_str().unwrap_or("healthy"));
        let mut open: Vec<&Value> = findings.as_array().into_iter().flatten().collect();
        while let Some(finding) = open.pop() {
            add(&mut self.all, finding["problem"].as_str().unwrap_or_default());
            open.extend(finding["consequences"].as_array().into_iter().flatten());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_request_that_was_not_applied_counts_as_refused() {
        assert!(is_refusal("busy (OVERLOADED); the write was not applied, shard 1"));
        assert!(!is_refusal("busy (OVERLOADED); the write may have been applied"));
        assert!(!is_refusal("no leader (NO_QUORUM)\n      at 0.1 s: busy (OVERLOADED)"));
    }

    #[test]
    fn a_consequence_is_listed_but_is_no_cause() {
        let mut said = Diagnoses::default();
        let starved = r#"{"findings": [{"problem": "cpu_starved",
            "consequences": [{"problem": "clock_skew"}]}]}"#;
        for output in [r#"{"findings": []}"#, starved, starved, ""] {
            said.add(output);
        }
        assert_eq!(said.first, ["healthy", "cpu_starved", "no answer"]);
        assert_eq!(said.all, ["cpu_starved", "clock_skew"]);
    }
}
