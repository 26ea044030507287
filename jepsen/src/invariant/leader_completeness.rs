//! Checks leader completeness: a leader has all entries committed before its election.

use std::collections::BTreeMap;

use coracle_raft::raft_status::RaftRole;
use coracle_raft::types::Position;

use super::{Invariant, Sample};

/// The highest observed commit position of each group.
#[derive(Default)]
pub(super) struct LeaderCompleteness {
    /// By shard.
    committed: BTreeMap<u64, Position>,
}

impl Invariant for LeaderCompleteness {
    fn rule(&self) -> &'static str {
        "a leader has all entries committed before its term"
    }

    fn sample(&mut self, sample: &Sample) -> Option<String> {
        let highest = self.committed.entry(sample.shard).or_default();
        if let Some(committed) = sample.status.committed
            && committed.index > highest.index
        {
            *highest = committed;
        }
        // A leader of an older term may be partitioned and lack newer commits.
        let is_leader =
            sample.status.state == RaftRole::Leader && sample.status.term >= highest.term;
        let last = sample.status.last_index.unwrap_or(0);
        (is_leader && last < highest.index).then(|| {
            let (term, highest) = (sample.status.term, highest.index);
            format!(
                "n{} leads term {term} up to index {last}, {highest} is committed",
                sample.node + 1
            )
        })
    }
}
