//! Finds plain nodes among encrypted ones.

use super::finding::Findings;
use super::problem::Problem;
use super::remedy;
use super::text::node_list;
use super::view::View;

/// Adds `not_encrypted` for the nodes that do not report it, because they have no key.
pub(super) fn find(view: &View<'_>, findings: &mut Findings) {
    let encrypted = view.reports().filter(|(_, status)| !status.storage_key_id.is_empty());
    let encrypted: Vec<u64> = encrypted.map(|(node, _)| node).collect();
    if encrypted.is_empty() {
        return;
    }
    let evidence =
        format!("its data directory is not encrypted, unlike on {}", node_list(&encrypted));
    // A status without vitals may be made up from the controller's records.
    for (node, status) in view.reports().filter(|(_, status)| status.vitals.is_some()) {
        if status.storage_key_id.is_empty() && !findings.has(Problem::NotEncrypted, node) {
            findings.add(remedy::for_node(view, Problem::NotEncrypted, node, &evidence));
        }
    }
}
