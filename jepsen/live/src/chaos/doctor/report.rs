//! Defines the result of a case, and formats the results.

use serde::{Deserialize, Serialize};

/// How a case ended.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum Outcome {
    #[default]
    Passed,
    Failed,
    /// It needs an option that is missing.
    Skipped,
    /// The machine or the harness failed before the fault.
    NotTried,
}

/// The result of a case, which its process sends to the parent as JSON.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Report {
    pub(super) name: String,
    pub(super) outcome: Outcome,
    /// The first finding and its subject.
    pub(super) cause: String,
    /// Seconds from the fault to its diagnosis and to its firing alert.
    pub(super) diagnosed_s: Option<u64>,
    pub(super) alerted_s: Option<u64>,
    /// Seconds from the remedy until `coracle doctor` exits with 0.
    pub(super) mended_s: Option<u64>,
    /// Number of runbook commands that were run.
    pub(super) commands: usize,
    pub(super) notes: Vec<String>,
    pub(super) wrong: Vec<String>,
}

impl Report {
    /// Creates the report of a case that begins.
    pub(super) fn new(name: &str) -> Report {
        Report { name: name.to_owned(), ..Report::default() }
    }

    /// Creates the report of a case that did not run.
    pub(super) fn without_result(name: &str, outcome: Outcome, why: String) -> Report {
        Report { outcome, notes: vec![why], ..Report::new(name) }
    }

    /// Records the error of a step, if any, which fails the case.
    pub(super) fn check(&mut self, step: Result<(), String>) {
        if let Err(why) = step {
            self.outcome = Outcome::Failed;
            self.wrong.push(why);
        }
    }

    /// Formats the notes, the violations and the outcome as indented lines.
    pub(super) fn details(&self) -> String {
        let wrong = self.wrong.iter().map(|why| format!("WRONG: {why}"));
        let all = self.notes.iter().cloned().chain(wrong).chain([self.verdict().to_owned()]);
        let lines: Vec<String> =
            all.map(|it| format!("  {}", it.replace('\n', "\n    "))).collect();
        lines.join("\n")
    }

    fn verdict(&self) -> &'static str {
        match self.outcome {
            Outcome::Passed => "passed",
            Outcome::Failed => "FAILED",
            Outcome::Skipped => "skipped",
            Outcome::NotTried => "NOT TRIED",
        }
    }
}

/// Formats one row per case.
pub(super) fn table(reports: &[Report]) -> String {
    let row = |[name, cause, doctor, alert, commands, mended, result]: [&str; 7]| {
        format!("{name:<18}{cause:<25}{doctor:>7}{alert:>8}{commands:>9}{mended:>8}  {result}\n")
    };
    let mut table =
        row(["CASE", "FIRST FINDING", "DOCTOR", "ALERT", "RUNBOOK", "MENDED", "RESULT"]);
    for it in reports {
        let [doctor, alert, mended] = [it.diagnosed_s, it.alerted_s, it.mended_s]
            .map(|seconds| seconds.map_or("-".to_owned(), |seconds| format!("{seconds} s")));
        let commands = it.commands.to_string();
        table += &row([&it.name, &it.cause, &doctor, &alert, &commands, &mended, it.verdict()]);
    }
    table
}

/// Prints the verdict and returns whether all cases passed. Fails if none failed, but one was not
/// tried.
pub(super) fn conclude(reports: &[Report]) -> Result<bool, String> {
    let names = |outcome: Outcome| {
        let found = reports.iter().filter(|report| report.outcome == outcome);
        found.map(|report| report.name.as_str()).collect::<Vec<_>>().join(",")
    };
    let (failed, untried) = (names(Outcome::Failed), names(Outcome::NotTried));
    if !failed.is_empty() {
        println!("FAIL: {failed}");
        return Ok(false);
    }
    if !untried.is_empty() {
        return Err(format!("not tried: {untried}"));
    }
    println!("PASS");
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_outweighs_a_case_that_was_not_tried() {
        let (mut passed, mut failed) = (Report::new("a"), Report::new("b"));
        passed.check(Ok(()));
        failed.check(Err("no alert".to_owned()));
        let skipped = Report::without_result("c", Outcome::Skipped, String::new());
        let untried = Report::without_result("d", Outcome::NotTried, String::new());
        assert_eq!(conclude(&[passed.clone(), skipped]), Ok(true));
        assert_eq!(conclude(&[passed, untried.clone()]), Err("not tried: d".to_owned()));
        assert_eq!(conclude(&[failed, untried]), Ok(false));
    }
}
