//! Checks that a node finds its log intact at every start: no simulated fault damages synced data.
//!
//! The final checks cannot see such damage, because the controller replaces the replica in seconds.

use std::collections::BTreeMap;

use coracle_server::node::Node;

/// The last checked boot of each machine.
#[derive(Default)]
pub(super) struct LogIsIntact {
    boots: BTreeMap<usize, u64>,
}

impl LogIsIntact {
    /// Returns the violations of a node that has opened its replicas, once per boot.
    pub(super) fn sample(&mut self, at: usize, boot: u64, node: &Node) -> Vec<String> {
        let Some(host) = node.host() else { return Vec::new() };
        if self.boots.insert(at, boot) == Some(boot) {
            return Vec::new();
        }
        // The status also lists replicas that failed for other reasons, such as a disk rollback.
        let failed = host.failed();
        let reports = node.status().recovering.into_iter();
        reports
            .filter(|report| report.starts_with("replica ") && !failed.contains(report))
            .map(|report| format!("a node finds its log intact: n{}: {report}", at + 1))
            .collect()
    }
}
