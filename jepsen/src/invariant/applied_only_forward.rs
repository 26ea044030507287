//! Checks that a replica's applied index and group clock never decrease while its process runs.

use std::collections::BTreeMap;

use super::{Invariant, Look};

/// The last sample of each replica.
#[derive(Default)]
pub(super) struct AppliedOnlyForward {
    /// Index and clock, by replica and boot.
    seen: BTreeMap<(u64, u64), (u64, u64)>,
}

impl Invariant for AppliedOnlyForward {
    fn sentence(&self) -> &'static str {
        "a running replica's applied index and clock never decrease"
    }

    fn look(&mut self, look: &Look) -> Option<String> {
        let now = (look.status.applied.map_or(0, |at| at.index), look.clock);
        let before = self.seen.insert((look.replica, look.boot), now).unwrap_or_default();
        (now.0 < before.0 || now.1 < before.1).then(|| {
            format!("replica {} had (index, clock) {before:?}, and has {now:?}", look.replica)
        })
    }
}
