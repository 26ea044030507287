//! Checks that a deposed leader passes no leadership check, by lease or by heartbeats, that starts
//! once its successor leads. It would serve stale reads.
//!
//! A check that started earlier may pass when delayed acknowledgements arrive. It serves only
//! reads that arrived before it, and those precede all of the successor's writes.

use std::collections::BTreeMap;

use coracle_raft::raft_status::RaftRole;
use tokio::time::Instant;

use super::{Invariant, Sample};

/// The newest leader term of each group.
#[derive(Default)]
pub(super) struct NoDeposedReads {
    /// By shard: the newest term with an observed leader, and when it was first observed.
    newest: BTreeMap<u64, (u64, Instant)>,
}

impl Invariant for NoDeposedReads {
    fn rule(&self) -> &'static str {
        "a deposed leader passes no leadership check"
    }

    fn sample(&mut self, sample: &Sample) -> Option<String> {
        if sample.status.state != RaftRole::Leader {
            return None;
        }
        let term = sample.status.term;
        let newest = self.newest.entry(sample.shard).or_insert((term, sample.now));
        if term > newest.0 {
            *newest = (term, sample.now);
        }
        // The replica still leads an earlier term, so its check was made in that term.
        let is_deposed = term < newest.0;
        let has_checked = sample.passed_check_started.is_some_and(|started| started > newest.1);
        (is_deposed && has_checked).then(|| {
            format!("replica {} of term {term} passed one during term {}", sample.replica, newest.0)
        })
    }
}
