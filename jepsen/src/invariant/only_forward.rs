//! Checks that the term in which a replica leads never decreases, even across a crash: its vote was
//! synced before it counted.

use std::collections::BTreeMap;

use coracle_raft::leadership::Standing;

use super::{Invariant, Look};

/// The last term that each replica led.
#[derive(Default)]
pub(super) struct OnlyForward {
    /// By replica.
    terms: BTreeMap<u64, u64>,
}

impl Invariant for OnlyForward {
    fn sentence(&self) -> &'static str {
        "a replica's leader term never decreases"
    }

    fn look(&mut self, look: &Look) -> Option<String> {
        // Only leaders count: a follower reports a term before its vote is on disk.
        if look.status.state != Standing::Leader {
            return None;
        }
        let term = look.status.term;
        let before = self.terms.insert(look.replica, term).unwrap_or(0);
        (term < before).then(|| {
            format!("replica {} led term {before}, and now leads term {term}", look.replica)
        })
    }
}
