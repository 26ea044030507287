//! Runs `coracle status` as an operator would, and parses its exit code and list of sick nodes.

use std::fmt;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

/// Exit code for an unhealthy cluster.
const UNHEALTHY: i32 = 4;

/// Output of `coracle status`.
#[derive(Clone, Debug)]
pub(super) struct Status {
    code: Option<i32>,
    told: Value,
    /// Standard error.
    why: String,
}

/// Runs the command against `addresses`.
pub(super) fn ask(program: &Path, addresses: &[&str]) -> Result<Status, String> {
    let mut command = Command::new(program);
    command.args(["status", "--output=json", "--endpoints", &addresses.join(",")]);
    let ended = command.stdin(Stdio::null()).output();
    let ended = ended.map_err(|error| format!("{}: {error}", program.display()))?;
    Ok(Status {
        code: ended.status.code(),
        // Standard output is empty if the command could not query the cluster.
        told: serde_json::from_slice(&ended.stdout).unwrap_or_default(),
        why: String::from_utf8_lossy(&ended.stderr).trim().to_owned(),
    })
}

impl Status {
    /// Describes the reported problems; `None` if the cluster is healthy.
    pub(super) fn wrong(&self) -> Option<String> {
        (self.code != Some(0)).then(|| format!("`coracle status` reports: {self}"))
    }

    /// Returns whether `problem` is reported for `node`, with the matching exit code.
    pub(super) fn names(&self, node: usize, problem: &str) -> bool {
        let sick = self.told["sickNodes"].as_array();
        let names = |sick: &Value| sick["node"] == node && sick["problem"] == problem;
        self.code == Some(UNHEALTHY) && sick.is_some_and(|sick| sick.iter().any(names))
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let code = self.code.map_or("a signal".to_owned(), |code| code.to_string());
        let why = self.why.replace('\n', " ");
        write!(f, "{why} (exited with {code}; sick nodes: {})", self.told["sickNodes"])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_named_by_its_number_and_its_trouble() {
        let told = serde_json::json!({"sickNodes": [{"node": 2, "problem": "disk_full"}]});
        let status = Status { code: Some(UNHEALTHY), told, why: String::new() };
        assert!(status.names(2, "disk_full"));
        assert!(!status.names(1, "disk_full") && !status.names(2, "clock_skew"));
        let green = Status { code: Some(0), ..status };
        assert!(!green.names(2, "disk_full"), "exit code 0 hides it from scripts");
    }
}
