//! Formats a diagnosis as text and as JSON. Performs no I/O.

use coracle_client::admin::{Diagnosis, Finding};
use serde::Serialize;

use crate::args::{Format, Global};
use crate::output::count_of;
use crate::quote::{printable, shell_word};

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
    findings: Vec<FindingView>,
    omitted: u32,
    /// The node that made the diagnosis; `None` before init, or if this program made it.
    node: Option<u64>,
    cluster_id: String,
    nodes: u32,
    nodes_heard: u32,
    shards: u32,
    #[serde(skip)]
    lists_shards: bool,
}

#[derive(Serialize)]
struct FindingView {
    problem: String,
    /// One of critical, warning, info.
    severity: String,
    subject: String,
    shards: Vec<u64>,
    evidence: String,
    command: String,
    advice: String,
    consequences: Vec<FindingView>,
}

impl DiagnosisView {
    /// Converts a diagnosis, and adds the connection flags of `global` to its commands.
    pub fn of(diagnosis: &Diagnosis, global: &Global) -> DiagnosisView {
        DiagnosisView {
            healthy: diagnosis.is_healthy() && diagnosis.nodes_heard > 0,
            findings: diagnosis.findings.iter().map(|it| FindingView::of(it, global)).collect(),
            omitted: diagnosis.omitted,
            node: diagnosis.node.map(|node| node.0),
            cluster_id: diagnosis.cluster_id.clone(),
            nodes: diagnosis.nodes,
            nodes_heard: diagnosis.nodes_heard,
            shards: diagnosis.shards,
            lists_shards: global.output == Format::Wide,
        }
    }

    /// Formats the findings, or one line if there are none.
    pub fn text(&self) -> String {
        let mut blocks: Vec<String> = self.findings.iter().map(|it| self.block(it)).collect();
        if self.omitted > 0 {
            let more = count_of(u64::from(self.omitted), "more finding");
            blocks.push(format!("and {more}: fix these first, then run coracle doctor again"));
        }
        if self.healthy {
            blocks.push(self.summary());
        }
        blocks.join("\n\n")
    }

    fn summary(&self) -> String {
        let nodes = count_of(u64::from(self.nodes), "node");
        match self.nodes_heard < self.nodes {
            true => format!("nothing to do, but only {} of {nodes} answered", self.nodes_heard),
            false => format!("healthy: {nodes}, {}", count_of(u64::from(self.shards), "shard")),
        }
    }

    /// Formats a cause with its consequences and its remedy.
    fn block(&self, cause: &FindingView) -> String {
        let mut lines = vec![cause.headline()];
        if self.lists_shards && !cause.shards.is_empty() {
            let shards: Vec<String> = cause.shards.iter().map(u64::to_string).collect();
            lines.push(format!("  shards: {}", shards.join(", ")));
        }
        lines.extend(cause.consequences.iter().map(|it| format!("  causes {}", it.headline())));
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

impl FindingView {
    fn of(finding: &Finding, global: &Global) -> FindingView {
        let consequences = finding.consequences.iter();
        FindingView {
            problem: finding.problem.clone(),
            severity: finding.severity.to_string(),
            subject: finding.subject.clone(),
            shards: finding.shards.iter().map(|shard| shard.0).collect(),
            evidence: finding.evidence.clone(),
            command: with_flags(&finding.command, global),
            advice: finding.advice.clone(),
            consequences: consequences.map(|it| FindingView::of(it, global)).collect(),
        }
    }

    fn headline(&self) -> String {
        let FindingView { problem, subject, evidence, .. } = self;
        let space = if subject.is_empty() { "" } else { " " };
        format!("{} {problem}{space}{subject}: {evidence}", self.severity.to_uppercase())
    }
}
