//! Decides which holds the deltas of continuous backups need.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_proto::reason::Fault;
use coracle_proto::shard_map::RingId;
use coracle_raft::command::Hold;
use coracle_storage_env::Mutant;
use futures_util::future::BoxFuture;

use crate::scan_holds::is_only_for_scans;

/// Time for which shards keep changes that no delta has. Beyond it, the backup has a gap.
const KEEP_MS: u64 = 24 * 3_600 * 1_000;

/// Asks the controller for the lowest cursor of a ring's continuous backups; `None` if it has none.
pub type AskBackupCursor =
    Arc<dyn Fn(RingId) -> BoxFuture<'static, Result<Option<u64>, Fault>> + Send + Sync>;

/// What a round has learned about continuous backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// There is none.
    Nothing,
    /// They need the changes of these keyspaces above `cursor`.
    Changes { keyspaces: Vec<u32>, cursor: u64 },
    /// The controller did not answer.
    Unknown,
}

impl Need {
    /// Adds the holds of backups to those of subscriptions, and orders them by keyspace. `held` are
    /// the shard's present holds.
    pub(super) fn add_to(&self, subscribed: Vec<Hold>, held: &[Hold]) -> Vec<Hold> {
        let needed: Vec<Hold> = match self {
            Need::Nothing => return subscribed,
            _ if Mutant::DropsBackupHold.enabled() => return subscribed,
            Need::Changes { keyspaces, cursor } => {
                let hold = |id: &u32| Hold { keyspace: *id, version: *cursor, keep_ms: KEEP_MS };
                keyspaces.iter().map(hold).collect()
            }
            // Any hold that lasts this long may be a backup's.
            Need::Unknown => {
                let may_be_needed = |hold: &Hold| {
                    hold.keep_ms >= KEEP_MS && !hold.is_for_watches() && !is_only_for_scans(hold)
                };
                held.iter().copied().filter(may_be_needed).collect()
            }
        };
        let mut holds: BTreeMap<u32, Hold> = BTreeMap::new();
        for hold in subscribed.into_iter().chain(needed) {
            let both = holds.entry(hold.keyspace).or_insert(hold);
            both.version = both.version.min(hold.version);
            both.keep_ms = both.keep_ms.max(hold.keep_ms);
        }
        holds.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hold(keyspace: u32, version: u64, keep_ms: u64) -> Hold {
        Hold { keyspace, version, keep_ms }
    }

    #[test]
    fn a_backup_holds_every_logged_keyspace_and_shortens_no_subscription() {
        let need = Need::Changes { keyspaces: (1..=1_000).collect(), cursor: 50 };
        let holds = need.add_to(vec![hold(1, 40, 7), hold(2, 60, 2 * KEEP_MS)], &[]);
        let first = [hold(1, 40, KEEP_MS), hold(2, 50, 2 * KEEP_MS), hold(3, 50, KEEP_MS)];
        assert_eq!((holds.len(), &holds[..3]), (1_000, &first[..]));
    }

    #[test]
    fn only_an_answer_of_the_controller_ends_the_holds() {
        let held = [hold(1, 50, KEEP_MS), hold(2, 50, 7), hold(3, 50, Hold::WATCH_KEEP_MS)];
        assert_eq!(Need::Unknown.add_to(vec![hold(1, 90, 7)], &held), [hold(1, 50, KEEP_MS)]);
        assert!(Need::Nothing.add_to(Vec::new(), &held).is_empty());
    }
}
