//! Runs `coracle status` as an operator would, and parses its exit code and list of sick nodes.

use std::fmt;

use serde_json::Value;

use crate::cluster::operator::{Finished, Operator};

/// Exit code for an unhealthy cluster.
const UNHEALTHY: i32 = 4;

/// Output of `coracle status`.
#[derive(Clone, Debug)]
pub(super) struct CliStatus {
    code: Option<i32>,
    body: Value,
    /// Standard error.
    stderr: String,
}

/// Runs the command against `addresses`.
pub(super) async fn query(operator: &Operator, addresses: &[&str]) -> Result<CliStatus, String> {
    let arguments = format!("status --output=json --endpoints {}", addresses.join(","));
    let Finished { code, stdout, stderr, .. } = operator.attempt(&arguments).await?;
    // Standard output is empty if the command could not query the cluster.
    let body = serde_json::from_str(&stdout).unwrap_or_default();
    Ok(CliStatus { code, body, stderr: stderr.trim().to_owned() })
}

impl CliStatus {
    /// Describes the reported problems; `None` if the cluster is healthy.
    pub(super) fn problems(&self) -> Option<String> {
        (self.code != Some(0)).then(|| format!("`coracle status` reports: {self}"))
    }

    /// Returns whether `problem` is reported for `node`, with the matching exit code.
    pub(super) fn reports(&self, node: usize, problem: &str) -> bool {
        let sick = self.body["sickNodes"].as_array();
        let reports = |sick: &Value| sick["node"] == node && sick["problem"] == problem;
        self.code == Some(UNHEALTHY) && sick.is_some_and(|sick| sick.iter().any(reports))
    }
}

impl fmt::Display for CliStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let code = self.code.map_or("a signal".to_owned(), |code| code.to_string());
        let why = self.stderr.replace('\n', " ");
        write!(f, "{why} (exited with {code}; sick nodes: {})", self.body["sickNodes"])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sick_node_matches_by_id_and_problem() {
        let body = serde_json::json!({"sickNodes": [{"node": 2, "problem": "disk_full"}]});
        let status = CliStatus { code: Some(UNHEALTHY), body, stderr: String::new() };
        assert!(status.reports(2, "disk_full"));
        assert!(!status.reports(1, "disk_full") && !status.reports(2, "clock_skew"));
        let green = CliStatus { code: Some(0), ..status };
        assert!(!green.reports(2, "disk_full"), "exit code 0 hides it from scripts");
    }
}
