//! Checks that the replicas of a group never name different leaders for one term.

use std::collections::BTreeMap;

use super::{Invariant, Look};

/// The first leader named for each term.
#[derive(Default)]
pub(super) struct OneLeaderIsKnownPerTerm {
    /// By shard and term: the leader.
    leaders: BTreeMap<(u64, u64), u64>,
}

impl Invariant for OneLeaderIsKnownPerTerm {
    fn sentence(&self) -> &'static str {
        "replicas agree on the leader of a term"
    }

    fn look(&mut self, look: &Look) -> Option<String> {
        let leader = look.status.leader_replica?;
        let known = *self.leaders.entry((look.shard, look.status.term)).or_insert(leader);
        (known != leader).then(|| {
            let (node, term) = (look.node + 1, look.status.term);
            format!("n{node} considers replica {leader} the leader of term {term}, not {known}")
        })
    }
}
