//! Decides which holds a shard needs so that open watches survive its outage.
//!
//! The first write after an outage moves the group clock, and with it the GC threshold, by the
//! length of the outage. So the hold must be in place before: a leader keeps one for each keyspace
//! that polls name, and raises it whenever the threshold has reached it. In an outage nobody raises
//! it, and the next leader leaves it until the watches have had time to return. The `setter`
//! replicates these holds together with those of subscriptions.

use std::collections::BTreeMap;

use coracle_proto::shard_map::{KeyspaceId, SYSTEM_KEYSPACE, ShardId, ShardMap};
use coracle_raft::apply::history::{RETENTION_MS, RETENTION_MS_MIN};
use coracle_raft::clock::HybridTime;
use coracle_raft::command::Hold;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// How far a watch may be behind when an outage begins, unless the history is shorter. Half of the
/// default history, so that a busy shard needs one entry in that time.
const BEHIND_MS_MAX: u64 = 30_000;
/// Time for which a keyspace counts as watched after its last poll, and for which holds stay where
/// they are after an outage, unless the history is shorter. Clients resume within seconds.
const RETURN_MS: u64 = 60_000;
/// Time between two looks at a shard that counts as an outage, as after a pause of the process.
/// Longer than a look that times out, and its interval.
const GAP_MS_MAX: u64 = 8_000;

/// What a node knows of the watches of the shards that it leads.
#[derive(Default)]
pub(crate) struct WatchHolds {
    shards: Mutex<BTreeMap<ShardId, Watched>>,
    /// Notified when a shard has a newly watched keyspace.
    pub(crate) wake: Notify,
}

/// The watches of one shard. Times are those of the cluster.
#[derive(Default)]
struct Watched {
    /// The time of the last poll, by keyspace.
    polled_ms: BTreeMap<u32, u64>,
    /// The time of the last [`WatchHolds::add_to`]; 0 before the first.
    looked_ms: u64,
    /// The holds that were in place when this node began to serve the shard.
    inherited: Vec<Hold>,
    inherited_ms: u64,
}

impl WatchHolds {
    /// Records that a poll has asked a shard for the changes of `keyspaces`.
    pub(crate) fn record_poll(&self, shard: ShardId, keyspaces: &[u32], now_ms: u64) {
        let mut shards = self.shards.lock();
        let polled_ms = &mut shards.entry(shard).or_default().polled_ms;
        for keyspace in keyspaces {
            if polled_ms.insert(*keyspace, now_ms).is_none() {
                self.wake.notify_one();
            }
        }
    }

    /// Forgets the shards that this node does not serve now.
    pub(crate) fn retain(&self, is_served: impl Fn(ShardId) -> bool) {
        self.shards.lock().retain(|shard, _| is_served(*shard));
    }

    /// Returns whether the next [`WatchHolds::add_to`] inherits the shard's holds.
    pub(crate) fn inherits(&self, shard: ShardId, now_ms: u64) -> bool {
        self.shards.lock().get(&shard).is_none_or(|it| now_ms > it.looked_ms + GAP_MS_MAX)
    }

    /// Returns the holds of subscriptions, `subscribed`, with what watches need added, ordered by
    /// keyspace. `held` are the shard's present holds, and `history_ms` returns the history of a
    /// keyspace that can be watched.
    ///
    /// A keyspace has one hold. Watches lower that of its subscriptions, but leave its `keep_ms`.
    pub(crate) fn add_to(
        &self,
        subscribed: Vec<Hold>,
        (shard, held): (ShardId, &[Hold]),
        history_ms: impl Fn(u32) -> Option<u64>,
        now_ms: u64,
    ) -> Vec<Hold> {
        let mut shards = self.shards.lock();
        let watched = shards.entry(shard).or_default();
        if now_ms > std::mem::replace(&mut watched.looked_ms, now_ms) + GAP_MS_MAX {
            (watched.inherited, watched.inherited_ms) = (held.to_vec(), now_ms);
        }
        let age_ms = now_ms.saturating_sub(watched.inherited_ms);
        let stays = |history_ms: u64| age_ms < history_ms.min(RETURN_MS);
        watched.inherited.retain(|hold| history_ms(hold.keyspace).is_some_and(stays));
        watched.polled_ms.retain(|_, polled_ms| now_ms < *polled_ms + RETURN_MS);
        let polled = watched.polled_ms.keys().filter_map(|&keyspace| {
            let behind_ms = history_ms(keyspace)?.min(BEHIND_MS_MAX);
            let version = HybridTime::at_ms(now_ms.saturating_sub(behind_ms)).0;
            Some(Hold { keyspace, version, keep_ms: Hold::WATCH_KEEP_MS })
        });
        let mut holds: BTreeMap<u32, Hold> =
            subscribed.into_iter().map(|hold| (hold.keyspace, hold)).collect();
        for hold in polled.chain(watched.inherited.iter().copied()) {
            match holds.get_mut(&hold.keyspace) {
                Some(known) => known.version = known.version.min(hold.version),
                None if hold.is_for_watches() => {
                    holds.insert(hold.keyspace, hold);
                }
                // The hold of a subscription that was removed.
                None => {}
            }
        }
        holds.into_values().collect()
    }
}

/// Returns the history that shards keep of a keyspace, if it can be watched. One that the map lacks
/// counts as watchable: a node that was down may lead before it has the map with it.
pub(crate) fn watchable_history_ms(map: &ShardMap, keyspace: u32) -> Option<u64> {
    let Some(found) = map.keyspace_by_id(KeyspaceId(keyspace)) else { return Some(RETENTION_MS) };
    let has_log = found.id != SYSTEM_KEYSPACE && found.check_change_log().is_ok();
    (has_log && !found.is_deleted()).then_some(found.history_ms.max(RETENTION_MS_MIN))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(1);

    fn hold(keyspace: u32, seconds: u64, keep_ms: u64) -> Hold {
        Hold { keyspace, version: HybridTime::at_ms(seconds * 1_000).0, keep_ms }
    }

    fn watch(keyspace: u32, seconds: u64) -> Hold {
        hold(keyspace, seconds, Hold::WATCH_KEEP_MS)
    }

    /// Keyspace 1 has a history of 60 s, keyspace 2 one of 5 s, and others cannot be watched.
    fn look(holds: &WatchHolds, subscribed: &[Hold], held: &[Hold], seconds: u64) -> Vec<Hold> {
        let history_ms = |id: u32| [None, Some(60_000), Some(5_000), None][id as usize];
        holds.add_to(subscribed.to_vec(), (SHARD, held), history_ms, seconds * 1_000)
    }

    #[test]
    fn a_hold_follows_the_time_until_a_minute_after_the_last_poll() {
        let holds = WatchHolds::default();
        holds.record_poll(SHARD, &[1, 2, 3], 100_000);
        let mut held = Vec::new();
        for second in 100..160 {
            held = look(&holds, &[], &held, second);
            assert_eq!(held, [watch(1, second - 30), watch(2, second - 5)]);
        }
        assert!(look(&holds, &[], &held, 160).is_empty());
    }

    #[test]
    fn holds_stay_for_a_minute_after_a_pause_or_under_a_new_leader() {
        for is_new_leader in [false, true] {
            let holds = WatchHolds::default();
            holds.record_poll(SHARD, &[1], 100_000);
            let held = look(&holds, &[], &[], 100);
            holds.retain(|_| !is_new_leader);
            let back = if is_new_leader { 101 } else { 9_000 };
            for second in back..back + 60 {
                assert_eq!(look(&holds, &[], &held, second), [watch(1, 70)]);
            }
            holds.record_poll(SHARD, &[1], (back + 60) * 1_000);
            assert_eq!(look(&holds, &[], &held, back + 60), [watch(1, back + 30)]);
        }
    }

    #[test]
    fn a_short_history_stays_only_as_long_as_itself() {
        let (holds, held) = (WatchHolds::default(), [watch(1, 70), watch(2, 95)]);
        assert_eq!(look(&holds, &[], &held, 500), held);
        assert_eq!(look(&holds, &[], &held, 505), [watch(1, 70)]);
    }

    #[test]
    fn watches_lower_the_hold_of_a_subscription_but_do_not_outlast_it() {
        let (holds, subscribed) = (WatchHolds::default(), [hold(1, 99, 7), hold(2, 50, 7)]);
        holds.record_poll(SHARD, &[1], 100_000);
        let held = look(&holds, &subscribed, &subscribed, 100);
        assert_eq!(held, [hold(1, 70, 7), hold(2, 50, 7)]);
        assert_eq!(look(&holds, &[], &held, 101), [watch(1, 71)]);
    }
}
