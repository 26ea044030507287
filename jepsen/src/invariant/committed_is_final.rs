//! Checks that no two replicas commit or apply different entries at the same index.

use std::collections::BTreeMap;

use super::{Invariant, Look};

/// The committed entries observed so far.
#[derive(Default)]
pub(super) struct CommittedIsFinal {
    /// By shard and index: the term.
    terms: BTreeMap<(u64, u64), u64>,
}

impl Invariant for CommittedIsFinal {
    fn sentence(&self) -> &'static str {
        "a committed entry never changes"
    }

    fn look(&mut self, look: &Look) -> Option<String> {
        let seen = [look.status.committed, look.status.applied];
        for position in seen.into_iter().flatten() {
            let at = (look.shard, position.index);
            let term = *self.terms.entry(at).or_insert(position.term);
            if term != position.term {
                return Some(format!(
                    "index {} has term {term}, but term {} on n{}",
                    position.index,
                    position.term,
                    look.node + 1
                ));
            }
        }
        None
    }
}
