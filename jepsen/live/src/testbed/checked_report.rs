//! Holds the results of `checked_load` by phase, and sums and formats them.

use std::collections::BTreeMap;
use std::time::Duration;

use super::quantiles::Quantiles;

/// Maximum numbers of failures and of wrong answers reported per phase.
const REPORTED_MAX: usize = 20;

/// The results of a load that has stopped.
#[derive(Clone, Debug, Default)]
pub struct LoadReport {
    /// The phases that had requests.
    pub phases: Vec<Phase>,
    /// Acknowledged writes that the final reads did not find, and miscounted increments.
    pub lost: Vec<String>,
    /// The longest time without an acknowledged write or increment.
    pub write_gap: Duration,
}

/// Statistics of one phase.
#[derive(Clone, Debug, Default)]
pub struct Phase {
    /// Name of the phase.
    pub name: String,
    /// Latency of each request, from its due time.
    pub took: Vec<Duration>,
    /// Failed requests, each with its error and attempts.
    pub failed: Vec<String>,
    /// Responses that contradict the ledger.
    pub wrong: Vec<String>,
    /// Request counts by number of attempts.
    pub attempts: BTreeMap<usize, u64>,
    /// Failed attempts by cause.
    pub causes: BTreeMap<String, u64>,
    /// The slowest requests with their attempts, slowest last.
    pub slowest: Vec<(Duration, String)>,
    /// Response counts by node.
    pub nodes: BTreeMap<u64, u64>,
    /// Response counts by shard.
    pub shards: BTreeMap<u64, u64>,
    /// Duration of the phase.
    pub lasted: Duration,
    /// CPU steal time during the phase, as a fraction from 0 to 1.
    pub stolen: f64,
}

impl LoadReport {
    /// Counts the requests.
    pub fn requests(&self) -> usize {
        self.phases.iter().map(|phase| phase.took.len()).sum()
    }

    /// Counts the failed requests.
    pub fn failed(&self) -> usize {
        self.phases.iter().map(|phase| phase.failed.len()).sum()
    }

    /// Counts the answers that contradict the ledger.
    pub fn wrong(&self) -> usize {
        self.phases.iter().map(|phase| phase.wrong.len()).sum()
    }

    /// Returns whether no request failed, no answer was wrong, and no write is lost.
    pub fn is_clean(&self) -> bool {
        self.failed() == 0 && self.wrong() == 0 && self.lost.is_empty()
    }

    /// Describes the first failed requests and wrong answers of each phase.
    pub fn problems(&self) -> impl Iterator<Item = &String> {
        self.phases.iter().flat_map(Phase::problems)
    }

    /// Prints each phase with at most `problems_max` of its problems.
    pub fn print_phases(&self, problems_max: usize) {
        for phase in &self.phases {
            println!("{}", phase.line());
            phase.problems().take(problems_max).for_each(|line| println!("  {line}"));
        }
    }
}

impl Phase {
    /// Returns the latency quantiles.
    pub fn quantiles(&self) -> Quantiles {
        Quantiles::of(&self.took)
    }

    /// Formats a one-line summary.
    pub fn line(&self) -> String {
        let attempts = self.attempts.iter().map(|(tries, count)| format!("{tries}: {count}"));
        format!(
            "{:<22} {:>5.0} s {:>8} requests, {:>5.0}/s, {} failed, {} wrong; {}; CPU steal \
             {:.0} %; attempts {}",
            self.name,
            self.lasted.as_secs_f64(),
            self.took.len(),
            self.took.len() as f64 / self.lasted.as_secs_f64().max(1e-3),
            self.failed.len(),
            self.wrong.len(),
            self.quantiles(),
            self.stolen * 100.0,
            attempts.collect::<Vec<_>>().join(", ")
        )
    }

    /// Describes the `count` slowest requests, slowest first.
    pub fn slowest(&self, count: usize) -> impl Iterator<Item = String> {
        let details = |(took, details): &(Duration, String)| {
            format!("{:.3} s: {details}", took.as_secs_f64())
        };
        self.slowest.iter().rev().take(count).map(details)
    }

    /// Describes the first failed requests and violations.
    pub fn problems(&self) -> impl Iterator<Item = &String> {
        self.failed.iter().take(REPORTED_MAX).chain(self.wrong.iter().take(REPORTED_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_a_wrong_answer_or_a_lost_write_spoils_a_report() {
        let one = || vec!["why".to_owned()];
        let after_a_clean_phase =
            |phase| LoadReport { phases: vec![Phase::default(), phase], ..LoadReport::default() };
        assert!(after_a_clean_phase(Phase::default()).is_clean());
        assert!(!after_a_clean_phase(Phase { failed: one(), ..Phase::default() }).is_clean());
        assert!(!after_a_clean_phase(Phase { wrong: one(), ..Phase::default() }).is_clean());
        assert!(!LoadReport { lost: one(), ..LoadReport::default() }.is_clean());
    }
}
