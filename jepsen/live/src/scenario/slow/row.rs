//! Holds the figures of a case, and formats them as the table of `docs/failover.md`.

use std::time::Duration;

use crate::testbed::checked_load::LoadReport;

/// The figures of one case.
#[derive(Clone, Debug, Default)]
pub(super) struct Row {
    pub(super) name: &'static str,
    pub(super) about: &'static str,
    pub(super) succeeded: usize,
    /// Requests that ended with `OVERLOADED` and were not applied.
    pub(super) refused: usize,
    pub(super) failed: usize,
    /// The longest time without an acknowledged write.
    pub(super) gap: Duration,
    /// New terms of both groups: leader changes, and elections without a winner.
    pub(super) terms: u64,
    /// Time until the slow node led nothing, if the case requires that.
    pub(super) replaced_after: Option<Duration>,
    /// The first findings of `doctor`, in the order of their appearance.
    pub(super) doctor: String,
    pub(super) passed: bool,
}

impl Row {
    /// Takes the load's figures, and returns the failures that are no refusals.
    pub(super) fn count(&mut self, report: &LoadReport) -> Vec<String> {
        let all = report.phases.iter().flat_map(|phase| &phase.failed);
        let failed: Vec<String> = all.filter(|failure| !is_refusal(failure)).cloned().collect();
        self.succeeded = report.requests() - report.failed();
        (self.refused, self.failed) = (report.failed() - failed.len(), failed.len());
        self.gap = report.write_gap;
        failed
    }
}

/// The first line of a failure has the error, and the others have its attempts.
fn is_refusal(failure: &str) -> bool {
    let error = failure.lines().next().unwrap_or_default();
    error.contains("(OVERLOADED)") && !error.contains("may have been applied")
}

/// Formats the rows as Markdown.
pub(super) fn table(rows: &[Row]) -> String {
    let mut text = "| slowness | succeeded | refused | failed | no writes for (ms) | new terms | \
                    replaced after (ms) | `doctor` | verdict | reproduce |\n\
                    |---|---|---|---|---|---|---|---|---|---|\n"
        .to_owned();
    for row in rows {
        let Row { name, about, succeeded, refused, failed, terms, doctor, .. } = row;
        let replaced = row.replaced_after.map_or("-".to_owned(), |it| it.as_millis().to_string());
        let (gap, verdict) = (row.gap.as_millis(), if row.passed { "passed" } else { "FAILED" });
        text += &format!(
            "| {about} | {succeeded} | {refused} | {failed} | {gap} | {terms} | {replaced} | \
             {doctor} | {verdict} | `slow --only {name}` |\n"
        );
    }
    text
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
}
