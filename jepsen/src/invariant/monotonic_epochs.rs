//! Checks that a replica's epoch never decreases while its process runs.

use std::collections::BTreeMap;

use super::{Invariant, Sample};

/// The last observed epoch of each replica.
#[derive(Default)]
pub(super) struct MonotonicEpochs {
    /// By replica and boot.
    epochs: BTreeMap<(u64, u64), u64>,
}

impl Invariant for MonotonicEpochs {
    fn rule(&self) -> &'static str {
        "a running replica's epoch never decreases"
    }

    fn sample(&mut self, sample: &Sample) -> Option<String> {
        let epoch = sample.descriptor.as_ref()?.epoch;
        let before = self.epochs.insert((sample.replica, sample.boot), epoch).unwrap_or(0);
        (epoch < before)
            .then(|| format!("replica {} was at epoch {before}, and is at {epoch}", sample.replica))
    }
}
