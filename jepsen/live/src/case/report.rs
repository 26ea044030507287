//! Defines the result of a case, and prints the results of a command with its verdict.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The start of the line in which a case's process sends its report as JSON.
const MARKER: &str = "report: ";
/// Maximum number of violations that are printed for one case.
const PRINTED_MAX: usize = 40;

/// How a case ended.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub enum Outcome {
    /// All its checks passed.
    #[default]
    Passed,
    /// A check failed.
    Failed,
    /// It needs an option that is missing.
    Skipped,
    /// The machine or the harness failed, so the case proves nothing.
    NotTried,
    /// It did not end in time.
    Hung,
    /// A signal ended it.
    Interrupted,
}

/// The result of a case. The runner fills in its name and time.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Report {
    /// The case's name.
    pub name: String,
    /// The time that it ran.
    pub took: Duration,
    /// How it ended.
    pub outcome: Outcome,
    /// Its cells of the table, each with the title of its column.
    pub figures: Vec<(String, String)>,
    /// What else a reader should know, such as where its logs are.
    pub notes: Vec<String>,
    /// Its violations.
    pub wrong: Vec<String>,
}

impl Outcome {
    /// Returns whether the command can pass with this outcome.
    pub fn is_good(self) -> bool {
        matches!(self, Outcome::Passed | Outcome::Skipped)
    }

    fn text(self) -> &'static str {
        match self {
            Outcome::Passed => "passed",
            Outcome::Failed => "FAILED",
            Outcome::Skipped => "skipped",
            Outcome::NotTried => "NOT TRIED",
            Outcome::Hung => "HUNG",
            Outcome::Interrupted => "INTERRUPTED",
        }
    }
}

impl Report {
    /// Creates the report of a case that proves nothing.
    pub fn not_tried(why: String) -> Report {
        Report { outcome: Outcome::NotTried, notes: vec![why], ..Report::default() }
    }

    /// Records the error of a step, if any, which fails the case.
    pub(crate) fn check(&mut self, step: Result<(), String>) {
        self.fail_with(step.err());
    }

    /// Records violations, each of which fails the case.
    pub(crate) fn fail_with(&mut self, violations: impl IntoIterator<Item = String>) {
        self.wrong.extend(violations);
        if !self.wrong.is_empty() {
            self.outcome = Outcome::Failed;
        }
    }

    /// Adds a cell to the case's row of the table.
    pub(crate) fn figure(&mut self, column: &str, value: impl ToString) {
        self.figures.push((column.to_owned(), value.to_string()));
    }

    /// Sends the report to the parent process, whose verdict counts.
    pub(crate) fn send(&self) -> Result<bool, String> {
        println!("{MARKER}{}", serde_json::to_string(self).map_err(|error| error.to_string())?);
        Ok(true)
    }

    /// Returns the report in a line of a case's output, if it has one.
    pub(super) fn receive(line: &str) -> Option<Report> {
        serde_json::from_str(line.strip_prefix(MARKER)?).ok()
    }

    /// Formats the outcome, and below it the notes and the first violations.
    pub(super) fn details(&self) -> String {
        let mut text = format!("{}: {} ({})\n", self.name, self.outcome.text(), self.time());
        let wrong = self.wrong.iter().take(PRINTED_MAX).map(|why| format!("WRONG: {why}"));
        for line in self.notes.iter().cloned().chain(wrong) {
            text += &format!("  {}\n", line.replace('\n', "\n    "));
        }
        if self.wrong.len() > PRINTED_MAX {
            text += &format!("  and {} more violations\n", self.wrong.len() - PRINTED_MAX);
        }
        text
    }

    fn time(&self) -> String {
        format!("{}:{:02}", self.took.as_secs() / 60, self.took.as_secs() % 60)
    }

    fn cell(&self, column: &str) -> String {
        let figure = self.figures.iter().find(|(title, _)| title == column);
        figure.map_or("-", |(_, value)| value.as_str()).to_owned()
    }
}

/// Prints the table and the verdict, and returns whether all cases passed. Fails if none failed,
/// but one was not tried.
pub fn conclude(reports: &[Report]) -> Result<bool, String> {
    println!("\n{}", table(reports));
    let (mut failed, mut untried) = (Vec::new(), Vec::new());
    for report in reports.iter().filter(|report| !report.outcome.is_good()) {
        let names = if report.outcome == Outcome::NotTried { &mut untried } else { &mut failed };
        names.push(report.name.as_str());
    }
    if !failed.is_empty() {
        println!("FAIL: {}", failed.join(","));
        return Ok(false);
    }
    if !untried.is_empty() {
        return Err(format!("not tried: {}", untried.join(",")));
    }
    println!("PASS");
    Ok(true)
}

/// Formats one row per case as aligned Markdown.
fn table(reports: &[Report]) -> String {
    let (mut columns, mut titles) =
        (vec![column("case", reports, |it| it.name.clone())], Vec::new());
    for (title, _) in reports.iter().flat_map(|report| &report.figures) {
        if !titles.contains(&title) {
            titles.push(title);
            columns.push(column(title, reports, |it| it.cell(title)));
        }
    }
    columns.push(column("verdict", reports, |it| it.outcome.text().to_owned()));
    columns.push(column("time", reports, Report::time));
    let row = |at: usize| columns.iter().map(|cells| cells[at].as_str()).collect::<String>();
    (0..reports.len() + 2).map(|at| row(at) + "|\n").collect()
}

/// Returns the title, the rule and the cells of a column, all of one width.
fn column(title: &str, reports: &[Report], cell: impl Fn(&Report) -> String) -> Vec<String> {
    let cells: Vec<String> = reports.iter().map(cell).collect();
    let width = cells.iter().map(|cell| cell.chars().count()).fold(title.len(), usize::max);
    let cells = [title.to_owned(), "-".repeat(width)].into_iter().chain(cells);
    cells.map(|cell| format!("| {cell:width$} ")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(name: &str, outcome: Outcome) -> Report {
        Report { name: name.to_owned(), outcome, ..Report::default() }
    }

    #[test]
    fn a_failure_outweighs_a_case_that_was_not_tried() {
        let (mut passed, mut failed) = (Report::default(), Report::default());
        passed.check(Ok(()));
        failed.check(Err("no alert".to_owned()));
        let untried = report("d", Outcome::NotTried);
        assert_eq!(conclude(&[passed.clone(), report("c", Outcome::Skipped)]), Ok(true));
        assert_eq!(conclude(&[passed, untried.clone()]), Err("not tried: d".to_owned()));
        assert_eq!(conclude(&[failed, untried]), Ok(false));
        assert_eq!(conclude(&[report("e", Outcome::Hung)]), Ok(false));
    }

    #[test]
    fn the_table_has_a_column_for_the_figure_of_any_case() {
        let mut measured = report("b", Outcome::Failed);
        measured.figure("gap", "1.5 s");
        let expected = "\
            | case | gap   | verdict | time |\n\
            | ---- | ----- | ------- | ---- |\n\
            | a    | -     | passed  | 0:00 |\n\
            | b    | 1.5 s | FAILED  | 0:00 |\n";
        assert_eq!(table(&[report("a", Outcome::Passed), measured]), expected);
    }
}
