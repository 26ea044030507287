//! Checks the vote embargo: a restarted replica grants no vote for one lease, because a leader's
//! reads may rely on a response that it sent just before the restart.

use std::collections::BTreeMap;

use super::{Invariant, Look};

/// The term in which each replica restarted or last followed a leader.
#[derive(Default)]
pub(super) struct RestartedGiveNoVote {
    /// By boot and replica.
    terms: BTreeMap<(usize, u64, u64), u64>,
}

impl Invariant for RestartedGiveNoVote {
    fn sentence(&self) -> &'static str {
        "a restarted replica grants no vote during its embargo"
    }

    fn look(&mut self, look: &Look) -> Option<String> {
        if !look.is_under_embargo {
            return None;
        }
        let (term, of) = (look.status.term, (look.node, look.boot, look.replica));
        let before = self.terms.entry(of).or_insert(term);
        // A follower learns a new term from its leader. A new term without a leader means that it
        // voted.
        let voted = term > *before && look.status.leader_replica.is_none();
        if !voted {
            *before = term;
        }
        voted.then(|| format!("replica {} in term {term}", look.replica))
    }
}
