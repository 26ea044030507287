//! Checks the vote embargo: a restarted replica grants no vote for one lease, because a leader's
//! reads may rely on a response that it sent just before the restart.

use std::collections::BTreeMap;

use super::{Invariant, Sample};

/// The term in which each replica restarted or last followed a leader.
#[derive(Default)]
pub(super) struct VoteEmbargo {
    /// By machine, boot and replica.
    terms: BTreeMap<(usize, u64, u64), u64>,
}

impl Invariant for VoteEmbargo {
    fn rule(&self) -> &'static str {
        "a restarted replica grants no vote during its embargo"
    }

    fn sample(&mut self, sample: &Sample) -> Option<String> {
        if !sample.is_under_embargo {
            return None;
        }
        let (term, key) = (sample.status.term, (sample.node, sample.boot, sample.replica));
        let before = self.terms.entry(key).or_insert(term);
        // A follower learns a new term from its leader. A new term without a leader means that it
        // voted.
        let voted = term > *before && sample.status.leader_replica.is_none();
        if !voted {
            *before = term;
        }
        voted.then(|| format!("replica {} in term {term}", sample.replica))
    }
}
