//! Checks the vote embargo: a restarted replica grants no vote for one lease, because a leader's
//! reads may rely on a response that it sent just before the restart.
//!
//! The harness measures that lease itself, so a replica that reports no embargo is checked too.

use std::collections::BTreeMap;

use super::{Invariant, Sample};

/// The term in which each replica restarted or last followed a leader.
#[derive(Default)]
pub(super) struct VoteEmbargo {
    /// By machine, boot and replica.
    terms: BTreeMap<(usize, u64, u64), u64>,
    /// By machine, disk and replica: the boot in which the replica was first sampled.
    first_boots: BTreeMap<(usize, u64, u64), u64>,
}

impl Invariant for VoteEmbargo {
    fn rule(&self) -> &'static str {
        "a restarted replica grants no vote during its embargo"
    }

    fn sample(&mut self, sample: &Sample) -> Option<String> {
        let on_disk = (sample.node, sample.disk_since_boot, sample.replica);
        let has_restarted = *self.first_boots.entry(on_disk).or_insert(sample.boot) < sample.boot;
        let needs_embargo = has_restarted && sample.is_in_first_lease;
        if !sample.is_under_embargo && !needs_embargo {
            return None;
        }
        let (term, key) = (sample.status.term, (sample.node, sample.boot, sample.replica));
        let before = self.terms.entry(key).or_insert(term);
        // A follower learns a new term from its leader. A new term without another leader means
        // that it voted.
        let voted = term > *before
            && sample.status.leader_replica.is_none_or(|leader| leader == sample.replica);
        if !voted {
            *before = term;
        }
        voted.then(|| format!("replica {} in term {term}", sample.replica))
    }
}
