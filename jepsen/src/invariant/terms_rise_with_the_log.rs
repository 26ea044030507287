//! Checks that terms never decrease along a group's log.

use std::collections::BTreeMap;

use super::{Invariant, Sample};

/// The committed entries observed so far.
#[derive(Default)]
pub(super) struct TermsRiseWithTheLog {
    /// Terms by shard and index.
    terms: BTreeMap<(u64, u64), u64>,
}

impl Invariant for TermsRiseWithTheLog {
    fn rule(&self) -> &'static str {
        "terms never decrease along the log"
    }

    fn sample(&mut self, sample: &Sample) -> Option<String> {
        for position in [sample.status.committed, sample.status.applied].into_iter().flatten() {
            let (at, term) = ((sample.shard, position.index), position.term);
            self.terms.insert(at, term);
            let before = self.terms.range((sample.shard, 0)..at).next_back();
            let after = self.terms.range(at..=(sample.shard, u64::MAX)).nth(1);
            let higher_before = before.filter(|(_, before)| **before > term);
            let lower_after = after.filter(|(_, after)| **after < term);
            if let Some(((_, index), other)) = higher_before.or(lower_after) {
                let sampled = position.index;
                return Some(format!(
                    "index {sampled} has term {term}, index {index} has term {other}"
                ));
            }
        }
        None
    }
}
