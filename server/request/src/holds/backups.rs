//! Decides which holds the deltas of continuous backups need.
//!
//! Only the controller knows the backups, and a ring can be cut off from it for hours. So each shard
//! also gets a *marker*: a hold at the backups' cursor on the system keyspace, of which it stores
//! nothing. From the marker, any later leader can hold a keyspace that the last answer did not cover.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{RingId, SYSTEM_KEYSPACE};
use coracle_raft::command::Hold;
use coracle_storage_env::Mutant;
use futures_util::future::BoxFuture;

use super::scans::is_only_for_scans;

/// Time for which shards keep changes that no delta has. Beyond it, the backup has a gap.
const KEEP_MS: u64 = 24 * 3_600 * 1_000;
/// The keyspace of the marker.
const MARKER: u32 = SYSTEM_KEYSPACE.0;

/// Asks the controller for the lowest cursor of a ring's continuous backups; `None` if it has none.
pub type AskBackupCursor =
    Arc<dyn Fn(RingId) -> BoxFuture<'static, Result<Option<u64>, Fault>> + Send + Sync>;

/// What a round has learned about continuous backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// There is none.
    Nothing,
    /// They need the changes above `cursor`.
    Changes { cursor: u64 },
    /// The controller did not answer.
    Unknown,
}

impl Need {
    /// Adds the holds of backups on the ring's `logged` keyspaces to those of subscriptions, and
    /// orders them by keyspace. `held` are the shard's present holds.
    pub(crate) fn add_to(&self, subscribed: Vec<Hold>, held: &[Hold], logged: &[u32]) -> Vec<Hold> {
        let at = |cursor| [MARKER].iter().chain(logged).map(move |id| hold_at(*id, cursor));
        let needed: Vec<Hold> = match self {
            Need::Nothing => return subscribed,
            _ if Mutant::DropsBackupHold.enabled() => return subscribed,
            Need::Changes { cursor } => at(*cursor).collect(),
            // Any hold that lasts this long may be a backup's: releases before 0.6.0 set no marker.
            Need::Unknown => {
                let may_be_needed = |hold: &Hold| {
                    hold.keep_ms >= KEEP_MS && !hold.is_for_watches() && !is_only_for_scans(hold)
                };
                let marked = marked_cursor(held).into_iter().flat_map(at);
                held.iter().copied().filter(may_be_needed).chain(marked).collect()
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

/// Adds a hold for each `logged` keyspace that has none, if `holds` have the marker.
pub(crate) fn add_missing(holds: &mut Vec<Hold>, logged: impl Iterator<Item = u32>) {
    let Some(cursor) = marked_cursor(holds) else { return };
    let known: BTreeSet<u32> = holds.iter().map(|hold| hold.keyspace).collect();
    holds.extend(logged.filter(|id| !known.contains(id)).map(|id| hold_at(id, cursor)));
    holds.sort_by_key(|hold| hold.keyspace);
}

fn marked_cursor(holds: &[Hold]) -> Option<u64> {
    holds.iter().find(|hold| hold.keyspace == MARKER).map(|hold| hold.version)
}

fn hold_at(keyspace: u32, version: u64) -> Hold {
    Hold { keyspace, version, keep_ms: KEEP_MS }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hold(keyspace: u32, version: u64, keep_ms: u64) -> Hold {
        Hold { keyspace, version, keep_ms }
    }

    #[test]
    fn a_backup_holds_every_logged_keyspace_and_shortens_no_subscription() {
        let subscribed = vec![hold(1, 40, 7), hold(2, 60, 2 * KEEP_MS)];
        let holds = Need::Changes { cursor: 50 }.add_to(subscribed, &[], &[1, 2, 3]);
        let all = [hold_at(MARKER, 50), hold_at(1, 40), hold(2, 50, 2 * KEEP_MS), hold_at(3, 50)];
        assert_eq!(holds, all);
    }

    #[test]
    fn only_an_answer_of_the_controller_ends_the_holds() {
        let held = [hold_at(1, 50), hold(2, 50, 7), hold(3, 50, Hold::WATCH_KEEP_MS)];
        assert_eq!(Need::Unknown.add_to(vec![hold(1, 90, 7)], &held, &[1, 2, 3]), [hold_at(1, 50)]);
        assert!(Need::Nothing.add_to(Vec::new(), &[hold_at(MARKER, 50)], &[1]).is_empty());
    }

    #[test]
    fn without_an_answer_only_the_marker_holds_further_keyspaces() {
        let marker = Need::Changes { cursor: 50 }.add_to(Vec::new(), &[], &[]);
        let holds = Need::Unknown.add_to(vec![hold(2, 70, 7)], &marker, &[1, 2]);
        assert_eq!(holds, [MARKER, 1, 2].map(|keyspace| hold_at(keyspace, 50)));

        let mut subscribed = vec![hold(2, 70, 7 * KEEP_MS)];
        assert_eq!(Need::Unknown.add_to(Vec::new(), &subscribed, &[1, 2]), subscribed);
        add_missing(&mut subscribed, 1..=2);
        assert_eq!(subscribed.len(), 1);
    }

    #[test]
    fn between_rounds_a_hold_that_has_yielded_stays_raised() {
        let mut holds = vec![hold_at(MARKER, 50), hold_at(2, 90)];
        add_missing(&mut holds, 1..=2);
        assert_eq!(holds, [hold_at(MARKER, 50), hold_at(1, 50), hold_at(2, 90)]);
    }
}
