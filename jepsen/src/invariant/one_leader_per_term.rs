//! Checks election safety: at most one replica of a group leads in each term.

use std::collections::BTreeMap;

use coracle_raft::raft_status::RaftRole;

use super::{Invariant, Sample};

/// The observed leader of each term.
#[derive(Default)]
pub(super) struct OneLeaderPerTerm {
    /// By shard and term: the replica, and its machine.
    leaders: BTreeMap<(u64, u64), (u64, usize)>,
}

impl OneLeaderPerTerm {
    pub(super) fn leaders(&self) -> u64 {
        self.leaders.len() as u64
    }

    pub(super) fn leader(&self, shard: u64) -> Option<usize> {
        let mut terms = self.leaders.range((shard, 0)..=(shard, u64::MAX));
        terms.next_back().map(|(_, (_, node))| *node)
    }
}

impl Invariant for OneLeaderPerTerm {
    fn rule(&self) -> &'static str {
        "a group has one leader per term"
    }

    fn sample(&mut self, sample: &Sample) -> Option<String> {
        if sample.status.state != RaftRole::Leader {
            return None;
        }
        let at = (sample.shard, sample.status.term);
        let (leader, _) = *self.leaders.entry(at).or_insert((sample.replica, sample.node));
        (leader != sample.replica).then(|| {
            let (term, replica) = (sample.status.term, sample.replica);
            format!("replicas {leader} and {replica} both lead term {term}")
        })
    }
}
