//! Checks that a replica's applied index and group clock never decrease while its process runs.

use std::collections::BTreeMap;

use super::{Invariant, Sample};

/// The last sample of each replica.
#[derive(Default)]
pub(super) struct MonotonicApplied {
    /// Index and clock, by replica and boot.
    last: BTreeMap<(u64, u64), (u64, u64)>,
}

impl Invariant for MonotonicApplied {
    fn rule(&self) -> &'static str {
        "a running replica's applied index and clock never decrease"
    }

    fn sample(&mut self, sample: &Sample) -> Option<String> {
        let current = (sample.status.applied.map_or(0, |at| at.index), sample.clock);
        let before = self.last.insert((sample.replica, sample.boot), current).unwrap_or_default();
        (current.0 < before.0 || current.1 < before.1).then(|| {
            format!("replica {} had (index, clock) {before:?}, and has {current:?}", sample.replica)
        })
    }
}
