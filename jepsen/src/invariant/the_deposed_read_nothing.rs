//! Checks that a deposed leader passes no leadership check, by lease or by heartbeats, once its
//! successor leads. It would serve stale reads.

use std::collections::BTreeMap;

use coracle_raft::leadership::Standing;
use tokio::time::Instant;

use super::{Invariant, Look};

/// The newest leader term of each group.
#[derive(Default)]
pub(super) struct TheDeposedReadNothing {
    /// By shard: the newest term with an observed leader, and when it was first observed.
    newest: BTreeMap<u64, (u64, Instant)>,
}

impl Invariant for TheDeposedReadNothing {
    fn sentence(&self) -> &'static str {
        "a deposed leader passes no leadership check"
    }

    fn look(&mut self, look: &Look) -> Option<String> {
        if look.status.state != Standing::Leader {
            return None;
        }
        let term = look.status.term;
        let newest = self.newest.entry(look.shard).or_insert((term, look.now));
        if term > newest.0 {
            *newest = (term, look.now);
        }
        // The replica still leads an earlier term, so its check was made in that term.
        let is_deposed = term < newest.0;
        let has_checked = look.checked.is_some_and(|checked| checked > newest.1);
        (is_deposed && has_checked).then(|| {
            format!("replica {} of term {term} passed one during term {}", look.replica, newest.0)
        })
    }
}
