//! Checks that a replica's epoch never decreases while its process runs.

use std::collections::BTreeMap;

use super::{Invariant, Look};

/// The last observed epoch of each replica.
#[derive(Default)]
pub(super) struct EpochsOnlyForward {
    /// By replica and boot.
    epochs: BTreeMap<(u64, u64), u64>,
}

impl Invariant for EpochsOnlyForward {
    fn sentence(&self) -> &'static str {
        "a running replica's epoch never decreases"
    }

    fn look(&mut self, look: &Look) -> Option<String> {
        let epoch = look.descriptor.as_ref()?.epoch;
        let before = self.epochs.insert((look.replica, look.boot), epoch).unwrap_or(0);
        (epoch < before)
            .then(|| format!("replica {} was at epoch {before}, and is at {epoch}", look.replica))
    }
}
