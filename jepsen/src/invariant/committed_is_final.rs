//! Checks that no two replicas commit or apply different entries at the same index.

use std::collections::BTreeMap;

use super::{Invariant, Sample};

/// The committed entries observed so far.
#[derive(Default)]
pub(super) struct CommittedIsFinal {
    /// By shard and index: the term.
    terms: BTreeMap<(u64, u64), u64>,
}

impl Invariant for CommittedIsFinal {
    fn rule(&self) -> &'static str {
        "a committed entry never changes"
    }

    fn sample(&mut self, sample: &Sample) -> Option<String> {
        let seen = [sample.status.committed, sample.status.applied];
        for position in seen.into_iter().flatten() {
            let at = (sample.shard, position.index);
            let term = *self.terms.entry(at).or_insert(position.term);
            if term != position.term {
                return Some(format!(
                    "index {} has term {term}, but term {} on n{}",
                    position.index,
                    position.term,
                    sample.node + 1
                ));
            }
        }
        None
    }
}
