//! Checks that the term in which a replica leads never decreases, even across a crash: its vote was
//! synced before it counted.

use std::collections::BTreeMap;

use coracle_raft::raft_status::RaftRole;

use super::{Invariant, Sample};

/// The last term that each replica led.
#[derive(Default)]
pub(super) struct MonotonicTerms {
    /// By replica.
    terms: BTreeMap<u64, u64>,
}

impl Invariant for MonotonicTerms {
    fn rule(&self) -> &'static str {
        "a replica's leader term never decreases"
    }

    fn sample(&mut self, sample: &Sample) -> Option<String> {
        // Only leaders count: a follower reports a term before its vote is on disk.
        if sample.status.state != RaftRole::Leader {
            return None;
        }
        let term = sample.status.term;
        let before = self.terms.insert(sample.replica, term).unwrap_or(0);
        (term < before).then(|| {
            format!("replica {} led term {before}, and now leads term {term}", sample.replica)
        })
    }
}
