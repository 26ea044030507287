//! Checks that no replica stops while its node keeps running. A failed assertion stops a group.

use super::{Invariant, Sample};

/// The stateless check.
#[derive(Default)]
pub(super) struct NoReplicaFails;

impl Invariant for NoReplicaFails {
    fn rule(&self) -> &'static str {
        "no replica stops by itself"
    }

    fn sample(&mut self, sample: &Sample) -> Option<String> {
        let why = sample.status.failed.as_ref().filter(|_| !sample.node_may_stop)?;
        Some(format!("replica {} on n{}: {why}", sample.replica, sample.node + 1))
    }
}
