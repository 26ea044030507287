//! Defines the result of one check of this machine, and formats it.

use coracle_cli_base::quote::printable;
use serde::Serialize;

/// Result of a check, in ascending order of urgency.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Verdict {
    Ok,
    /// The check could not be made. Does not affect the exit code.
    Unknown,
    /// A node would run, but badly or at risk.
    Warning,
    /// A node would not start, or would refuse writes.
    Critical,
}

/// One check of this machine.
#[derive(Debug, Serialize)]
pub(crate) struct Check {
    #[serde(rename = "check")]
    pub(super) name: &'static str,
    #[serde(rename = "result")]
    pub(super) verdict: Verdict,
    /// What was observed. May have several lines.
    pub(super) evidence: String,
    /// The remedy; empty if none is needed or the evidence contains it.
    pub(super) advice: String,
}

impl Check {
    pub(super) fn new(name: &'static str, verdict: Verdict, evidence: impl Into<String>) -> Check {
        Check { name, verdict, evidence: evidence.into(), advice: String::new() }
    }

    /// Sets the remedy.
    pub(super) fn advice(self, advice: impl Into<String>) -> Check {
        Check { advice: advice.into(), ..self }
    }

    /// Returns whether the result needs action.
    pub(crate) fn is_problem(&self) -> bool {
        self.verdict >= Verdict::Warning
    }

    /// Formats the check as a line, with further lines indented below it.
    pub(crate) fn text(&self) -> String {
        let verdict = match self.verdict {
            Verdict::Ok => "ok",
            Verdict::Unknown => "unknown",
            Verdict::Warning => "WARNING",
            Verdict::Critical => "CRITICAL",
        };
        let advice = (!self.advice.is_empty()).then(|| format!("do: {}", self.advice));
        let evidence = self.evidence.lines().filter(|line| !line.is_empty());
        let lines: Vec<String> = evidence.chain(advice.as_deref()).map(printable).collect();
        format!("{verdict:8} {:12} {}", self.name, lines.join(&format!("\n{:22}", "")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn further_lines_are_indented_and_printable() {
        let check = Check::new("clock", Verdict::Warning, "a\n\n\x1bb").advice("c");
        let indent = " ".repeat(22);
        assert_eq!(
            check.text(),
            format!("WARNING  clock        a\n{indent}\\u{{1b}}b\n{indent}do: c")
        );
        assert!(check.is_problem() && !Check::new("clock", Verdict::Unknown, "").is_problem());
    }
}
