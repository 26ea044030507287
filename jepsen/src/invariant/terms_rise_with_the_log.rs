//! Checks that terms never decrease along a group's log.

use std::collections::BTreeMap;

use super::{Invariant, Look};

/// The committed entries observed so far.
#[derive(Default)]
pub(super) struct TermsRiseWithTheLog {
    /// Terms by shard and index.
    terms: BTreeMap<(u64, u64), u64>,
}

impl Invariant for TermsRiseWithTheLog {
    fn sentence(&self) -> &'static str {
        "terms never decrease along the log"
    }

    fn look(&mut self, look: &Look) -> Option<String> {
        for position in [look.status.committed, look.status.applied].into_iter().flatten() {
            let (at, term) = ((look.shard, position.index), position.term);
            self.terms.insert(at, term);
            let before = self.terms.range((look.shard, 0)..at).next_back();
            let after = self.terms.range(at..=(look.shard, u64::MAX)).nth(1);
            let higher_before = before.filter(|(_, before)| **before > term);
            let lower_after = after.filter(|(_, after)| **after < term);
            if let Some(((_, index), other)) = higher_before.or(lower_after) {
                let own = position.index;
                return Some(format!(
                    "index {own} has term {term}, index {index} has term {other}"
                ));
            }
        }
        None
    }
}
