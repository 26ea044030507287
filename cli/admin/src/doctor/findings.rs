//! Formats a diagnosis as text and as JSON. Performs no I/O.

use coracle_cli_base::args::{Format, Global};
use coracle_cli_base::output::count_of;
use coracle_cli_base::quote::{printable, shell_word};
use coracle_client::admin::{Diagnosis, Finding};
use serde::Serialize;

use super::paste::with_flags;

/// Width up to which `fix` and `more` share a line. Fixed, so that the output does not depend on
/// the terminal.
const COLUMNS: usize = 100;

/// JSON form of a diagnosis.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DiagnosisView {
    /// Whether a node answered and no finding needs action.
    healthy: bool,
    /// Its `node` is also `None` if this program made it.
    #[serde(flatten)]
    diagnosis: Diagnosis,
    #[serde(skip)]
    lists_shards: bool,
}

impl DiagnosisView {
    /// Converts a diagnosis, and adds the connection flags of `global` to its commands.
    pub fn of(diagnosis: &Diagnosis, global: &Global) -> DiagnosisView {
        let mut diagnosis = diagnosis.clone();
        add_flags(&mut diagnosis.findings, global);
        DiagnosisView {
            healthy: diagnosis.is_healthy() && diagnosis.nodes_heard > 0,
            diagnosis,
            lists_shards: global.output == Format::Wide,
        }
    }

    /// Formats the findings, or one line if there are none.
    pub fn text(&self) -> String {
        let Diagnosis { findings, omitted, .. } = &self.diagnosis;
        let mut blocks: Vec<String> = findings.iter().map(|it| self.block(it)).collect();
        if *omitted > 0 {
            let more = count_of(u64::from(*omitted), "more finding");
            blocks.push(format!("and {more}: fix these first, then run coracle doctor again"));
        }
        if self.healthy {
            blocks.push(self.summary());
        }
        blocks.join("\n\n")
    }

    fn summary(&self) -> String {
        let Diagnosis { nodes, nodes_heard, shards, .. } = self.diagnosis;
        let all = count_of(u64::from(nodes), "node");
        match nodes_heard < nodes {
            true => format!("nothing to do, but only {nodes_heard} of {all} answered"),
            false => format!("healthy: {all}, {}", count_of(u64::from(shards), "shard")),
        }
    }

    /// Formats a cause with its consequences and its remedy.
    fn block(&self, cause: &Finding) -> String {
        let mut lines = vec![headline(cause)];
        if self.lists_shards && !cause.shards.is_empty() {
            let shards: Vec<String> = cause.shards.iter().map(ToString::to_string).collect();
            lines.push(format!("  shards: {}", shards.join(", ")));
        }
        lines.extend(cause.consequences.iter().map(|it| format!("  causes {}", headline(it))));
        if !cause.advice.is_empty() {
            // Beside a command, the advice is its precondition or an alternative.
            let label = if cause.command.is_empty() { "do" } else { "note" };
            lines.push(format!("  {label}: {}", cause.advice));
        }
        let more = format!("more: coracle doctor --explain {}", shell_word(&cause.problem));
        let both = format!("  fix: {}        {more}", cause.command);
        match cause.command.as_str() {
            "" => lines.push(format!("  {more}")),
            _ if both.chars().count() <= COLUMNS => lines.push(both),
            command => lines.extend([format!("  fix: {command}"), format!("  {more}")]),
        }
        lines.iter().map(|line| printable(line)).collect::<Vec<_>>().join("\n")
    }
}

fn add_flags(findings: &mut [Finding], global: &Global) {
    for finding in findings {
        finding.command = with_flags(&finding.command, global);
        add_flags(&mut finding.consequences, global);
    }
}

fn headline(finding: &Finding) -> String {
    let Finding { problem, subject, evidence, .. } = finding;
    let space = if subject.is_empty() { "" } else { " " };
    format!("{} {problem}{space}{subject}: {evidence}", finding.severity.to_string().to_uppercase())
}
