//! Checks that purged entries are applied, applied entries are committed, and committed entries are
//! in the log.

use super::{Invariant, Sample};

/// The stateless check.
#[derive(Default)]
pub(super) struct ProgressIsInOrder;

impl Invariant for ProgressIsInOrder {
    fn rule(&self) -> &'static str {
        "purged <= applied <= committed <= last index"
    }

    fn sample(&mut self, sample: &Sample) -> Option<String> {
        let status = &sample.status;
        let index = |position: Option<coracle_raft::types::Position>| position.map(|at| at.index);
        let (purged, applied) = (index(status.purged), index(status.applied));
        let committed = index(status.committed);
        let in_order = purged <= applied && applied <= committed && committed <= status.last_index;
        (!in_order).then(|| {
            let last = status.last_index;
            format!(
                "n{} has purged {purged:?}, applied {applied:?}, committed {committed:?} of {last:?}",
                sample.node + 1
            )
        })
    }
}
