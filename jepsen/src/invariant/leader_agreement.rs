//! Checks that the replicas of a group never name different leaders for one term.

use std::collections::BTreeMap;

use super::{Invariant, Sample};

/// The first leader named for each term.
#[derive(Default)]
pub(super) struct LeaderAgreement {
    /// By shard and term: the leader.
    leaders: BTreeMap<(u64, u64), u64>,
}

impl Invariant for LeaderAgreement {
    fn rule(&self) -> &'static str {
        "replicas agree on the leader of a term"
    }

    fn sample(&mut self, sample: &Sample) -> Option<String> {
        let leader = sample.status.leader_replica?;
        let first = *self.leaders.entry((sample.shard, sample.status.term)).or_insert(leader);
        (first != leader).then(|| {
            let (node, term) = (sample.node + 1, sample.status.term);
            format!("n{node} considers replica {leader} the leader of term {term}, not {first}")
        })
    }
}
