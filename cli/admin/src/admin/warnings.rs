//! Merges the warnings that nodes report, so that `coracle status` prints each of them once.

use coracle_cli_base::quote::printable;
use coracle_client::NodeId;
use coracle_client::admin::NodeProblem;
use serde::Serialize;

/// Something that needs attention but harms no request yet.
#[derive(Debug, Serialize)]
pub(super) struct Warning {
    name: String,
    detail: String,
    next: String,
    /// The nodes that report it.
    nodes: Vec<u64>,
}

/// Merges equal warnings, in the order of their first report.
pub(super) fn merge(reported: Vec<(NodeId, NodeProblem)>) -> Vec<Warning> {
    let mut warnings: Vec<Warning> = Vec::new();
    for (node, NodeProblem { name, detail, next, .. }) in reported {
        match warnings.iter_mut().find(|known| known.name == name && known.detail == detail) {
            Some(known) if known.nodes.contains(&node.0) => {}
            Some(known) => known.nodes.push(node.0),
            None => warnings.push(Warning { name, detail, next, nodes: vec![node.0] }),
        }
    }
    warnings
}

impl Warning {
    /// Formats the warning as one line.
    pub(super) fn line(&self) -> String {
        let nodes: Vec<String> = self.nodes.iter().map(|node| format!("n{node}")).collect();
        let next = if self.next.is_empty() { "" } else { ". Next: " };
        printable(&format!("warning ({}): {}{next}{}", nodes.join(", "), self.detail, self.next))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_warnings_are_printed_once() {
        let report = |node, detail: &str| (NodeId(node), NodeProblem::new("ends", detail, "renew"));
        let merged = merge(vec![report(1, "a ends"), report(2, "\x1b ends"), report(3, "a ends")]);
        assert_eq!(
            merged.iter().map(Warning::line).collect::<Vec<_>>(),
            ["warning (n1, n3): a ends. Next: renew", r"warning (n2): \u{1b} ends. Next: renew"]
        );
    }
}
