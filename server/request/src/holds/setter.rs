//! Joins the holds of all holders, and replicates them to the shards that this node leads.
//!
//! The feed's rounds bring those of subscriptions. Those of watches join each round's, and are raised
//! in between. Those of continuous backups stand at a cursor that the controller names. Those of scans
//! are added at once, and raised only in a round.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coracle_proto::feed::SUBSCRIBED_HISTORY_MIN_MS;
use coracle_proto::feed_keys::KEEP_MS_MAX;
use coracle_proto::shard_map::{KeyspaceId, RingId, ShardId, ShardMap};
use coracle_raft::apply::history::{REVISION_DELETED, holds_max};
use coracle_raft::clock::HybridTime;
use coracle_raft::command::Hold;
use coracle_raft::group::Group;
use futures_util::future::{join_all, join3};
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep, timeout};

use super::backups::{self, AskBackupCursor, Need};
use super::room::{self, FullDisks};
use super::scans::{is_for_scans, is_only_for_scans};
use super::watches::watchable_history_ms;
use super::{Holds, renewal};
use crate::route::{Router, is_serving, rings};

/// Interval for raising the holds of watches, and so the longest time by which they lengthen a
/// history.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for checking whether holds must yield to full disks.
const ROOM_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for asking for changes, and for replicating holds. The old holds then stay.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// The only writer of the holds of a node's shards.
pub struct HoldSetter {
    router: Arc<Router>,
    holds: Arc<Holds>,
    full_disks: FullDisks,
    /// Whether this node starts change logs.
    is_enabled: bool,
    ask_backup_cursor: OnceLock<AskBackupCursor>,
    locks: Mutex<BTreeMap<RingId, Arc<tokio::sync::Mutex<()>>>>,
}

impl HoldSetter {
    pub(crate) fn new(
        router: Arc<Router>,
        holds: Arc<Holds>,
        full_disks: FullDisks,
        is_enabled: bool,
    ) -> HoldSetter {
        let (ask_backup_cursor, locks) = Default::default();
        HoldSetter { router, holds, full_disks, is_enabled, ask_backup_cursor, locks }
    }

    /// Renews the holds of watches and scans, and makes room on full disks. Never returns.
    pub(crate) async fn run(&self) {
        let watches = async {
            loop {
                // A new watch is protected at once, an old one needs no more than the interval.
                tokio::select! {
                    biased;
                    () = self.holds.watches.wake.notified() => {}
                    () = self.holds.scans.needs_older.notified() => {}
                    () = sleep(WATCH_INTERVAL) => {}
                }
                self.hold_for_watches().await;
            }
        };
        let room = async {
            loop {
                sleep(ROOM_INTERVAL).await;
                self.make_room().await;
            }
        };
        join3(watches, room, renewal::run(&self.router, &self.holds)).await;
    }

    /// Locks a ring's holds for a round, so that one from before a backup's creation cannot undo a
    /// later one.
    pub(crate) async fn lock(&self, ring: RingId) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.locks.lock();
            // The ring of an unused lock may be gone.
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            locks.entry(ring).or_default().clone()
        };
        lock.lock_owned().await
    }

    /// Makes later rounds hold changes for continuous backups. Later calls have no effect.
    pub fn set_backup_cursor(&self, ask: AskBackupCursor) {
        self.ask_backup_cursor.get_or_init(|| ask);
    }

    /// Updates the holds that watches and scans need on the shards that this node serves, and holds
    /// new keyspaces for backups. It reads no cursors, so it also works while another shard is down.
    pub async fn hold_for_watches(&self) {
        self.holds.scans.expire();
        if !self.is_enabled {
            return;
        }
        let mut groups = self.router.led_groups();
        groups.retain(|group| is_serving(group));
        let served: BTreeSet<ShardId> = groups.iter().map(|group| group.shard()).collect();
        self.holds.watches.retain(|shard| served.contains(&shard));
        let mut updates = Vec::new();
        for group in &groups {
            updates.push(timeout(STEP_TIMEOUT, async move {
                if !self.has_current_holds(group).await {
                    return;
                }
                // With the same `read_at`, this cannot undo a round.
                let (mut subscribed, read_at) = group.holds_with_read_at();
                subscribed.retain(|hold| !hold.is_for_watches());
                if let Ok(map) = self.router.current_map() {
                    backups::add_missing(&mut subscribed, logged_keyspaces(&map, group));
                }
                self.replicate(group, subscribed, read_at).await;
            }));
        }
        // The next call checks again, whatever the outcome.
        join_all(updates).await;
    }

    /// Raises the holds of the shards that this node leads, if most of their disks are full. It
    /// reads no cursors either.
    pub async fn make_room(&self) {
        let router = &self.router;
        let Ok(map) = router.current_map() else { return };
        for group in self.router.led_groups() {
            let shard = group.shard();
            for Hold { keyspace: id, version, .. } in group.holds() {
                let Some(full) = (self.full_disks)(shard) else { break };
                let Some(keyspace) = map.keyspace_by_id(KeyspaceId(id)) else { continue };
                let history_ms = keyspace.history_ms.max(room::KEPT_MS);
                let unheld = HybridTime::at_ms(router.now_ms().saturating_sub(history_ms)).0;
                let old = group.old_versions(id, (version.max(group.threshold(id)), unheld)).await;
                let Some(version) = room::yields_to(old) else { continue };
                // The next call measures again, whatever the outcome.
                if timeout(STEP_TIMEOUT, self.raise(&group, id, version)).await == Ok(true) {
                    let keyspace = &keyspace.name;
                    tracing::warn!(%shard, %keyspace, full, "gave up old versions that readers hold");
                }
            }
        }
    }

    /// Raises one hold, and returns whether the shard has applied that.
    async fn raise(&self, group: &Group, keyspace: u32, version: u64) -> bool {
        let Some(ring) = rings::of_group(group) else { return false };
        // A round that changes the holds meanwhile may have the same `read_at`.
        let _running = self.lock(ring).await;
        if !self.has_current_holds(group).await {
            return false;
        }
        let (mut holds, read_at) = group.holds_with_read_at();
        for hold in holds.iter_mut().filter(|hold| hold.keyspace == keyspace) {
            hold.version = hold.version.max(version);
        }
        group.set_holds(read_at, holds).await.is_ok()
    }

    /// Asks the controller what continuous backups need. Their polls leave holds like those of
    /// watches, so a node whose shards have no hold need not ask.
    pub(crate) async fn need_of_backups(
        &self,
        ring: RingId,
        groups: &[Arc<Group>],
        begins: bool,
    ) -> Need {
        let may_exist = begins || groups.iter().any(|group| !group.holds().is_empty());
        let Some(ask) = self.ask_backup_cursor.get().filter(|_| may_exist) else {
            return Need::Nothing;
        };
        match ask(ring).await {
            Ok(Some(cursor)) => Need::Changes { cursor },
            Ok(None) => Need::Nothing,
            Err(_) => Need::Unknown,
        }
    }

    /// Raises or ends the holds that only scans needed, which takes no cursors.
    pub(crate) async fn release_for_scans(&self, group: &Group) {
        if self.has_current_holds(group).await {
            let (mut holds, read_at) = group.holds_with_read_at();
            holds.retain(|hold| !hold.is_for_watches() && !is_only_for_scans(hold));
            self.replicate(group, holds, read_at).await;
        }
    }

    /// Stops a shard's GC threshold in each keyspace that could have an unseen subscription. The
    /// next round that succeeds replaces these holds.
    pub(crate) async fn hold_all(&self, map: &ShardMap, ring: RingId, group: &Group) {
        if !self.has_current_holds(group).await {
            return;
        }
        let stop = |keyspace: u32| Hold { keyspace, version: 0, keep_ms: KEEP_MS_MAX };
        let (mut holds, read_at) = group.holds_with_read_at();
        holds.retain(|hold| !hold.is_for_watches() && *hold != stop(hold.keyspace));
        holds.retain(|hold| !is_only_for_scans(hold));
        for id in map.ring(ring).keyspaces().map(|keyspace| keyspace.id.0) {
            let may_have_one = watchable_history_ms(map, id) >= Some(SUBSCRIBED_HISTORY_MIN_MS);
            if may_have_one && holds.iter().all(|hold| hold.keyspace != id) {
                holds.push(stop(id));
            }
        }
        holds.sort_by_key(|hold| hold.keyspace);
        self.replicate(group, holds, read_at).await;
    }

    /// Sets a shard's holds from a round, which has read the cursors at `read_at`.
    pub(crate) async fn update(
        &self,
        group: &Group,
        subscribed: Vec<Hold>,
        need: &Need,
        read_at: u64,
    ) {
        if !self.has_current_holds(group).await {
            return;
        }
        let Ok(map) = self.router.current_map() else { return };
        let logged: Vec<u32> = logged_keyspaces(&map, group).collect();
        let mut holds = need.add_to(subscribed, &group.holds(), &logged);
        holds.retain(|hold| group.settings_revision(hold.keyspace) != REVISION_DELETED);
        self.replicate(group, holds, read_at).await;
    }

    /// Returns whether a replica has applied all earlier holds. A new leader may still be applying
    /// its log, and would drop those that it has not seen.
    async fn has_current_holds(&self, group: &Group) -> bool {
        !self.holds.watches.inherits(group.shard(), self.router.now_ms())
            || group.read(Instant::now() + STEP_TIMEOUT, |_| ()).await.is_ok()
    }

    /// Sets a shard's holds to those given, and those of scans and watches.
    async fn replicate(&self, group: &Group, holds: Vec<Hold>, read_at: u64) {
        let (router, shard, held) = (&self.router, group.shard(), group.holds());
        let Ok(map) = router.current_map() else { return };
        let history_ms = |keyspace: u32| {
            let is_deleted = group.settings_revision(keyspace) == REVISION_DELETED;
            watchable_history_ms(&map, keyspace).filter(|_| !is_deleted)
        };
        let watches = &self.holds.watches;
        if watches.inherits(shard, router.now_ms()) {
            self.holds.scans.inherit(shard, &held, router.now_ms());
        }
        let mut holds = self.holds.scans.add_to(holds, shard, router.now_ms());
        holds.retain(|hold| {
            !is_for_scans(hold) || group.settings_revision(hold.keyspace) != REVISION_DELETED
        });
        let mut holds = watches.add_to(holds, (shard, &held), history_ms, router.now_ms());
        // Further ones would always seem to be missing. The first is a marker, which keeps no data.
        holds.drain(..holds.len().saturating_sub(holds_max(map.active_version())));
        if !needs_entry(&held, &holds, |keyspace| group.threshold(keyspace)) {
            return;
        }
        if let Err(error) = group.set_holds(read_at, holds).await {
            tracing::debug!(%shard, %error, "cannot update the holds of subscriptions and watches");
        }
    }
}

/// Returns the keyspaces whose changes a shard logs.
fn logged_keyspaces(map: &ShardMap, group: &Group) -> impl Iterator<Item = u32> {
    let keyspaces = rings::of_group(group).into_iter().flat_map(|ring| map.ring(ring).keyspaces());
    keyspaces.map(|keyspace| keyspace.id.0).filter(|id| {
        watchable_history_ms(map, *id).is_some() && group.settings_revision(*id) != REVISION_DELETED
    })
}

/// Returns whether a shard needs the `wanted` holds. One that only rises can wait until the GC
/// threshold has reached the old one, so an idle shard gets no entries.
fn needs_entry(held: &[Hold], wanted: &[Hold], threshold: impl Fn(u32) -> u64) -> bool {
    let differs = |new: &Hold| {
        held.iter().find(|old| old.keyspace == new.keyspace).is_none_or(|old| {
            let releases = new.version > old.version && threshold(old.keyspace) >= old.version;
            new.keep_ms != old.keep_ms || new.version < old.version || releases
        })
    };
    held.len() != wanted.len() || wanted.iter().any(differs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_needed_to_hold_more_or_to_free_the_threshold() {
        let at = |ms| HybridTime::at_ms(ms).0;
        let hold = |keyspace, ms, keep_ms| Hold { keyspace, version: at(ms), keep_ms };
        let needs = |wanted: &[Hold], threshold_ms| {
            needs_entry(&[hold(1, 100, 50)], wanted, |_| at(threshold_ms))
        };
        assert!(!needs(&[hold(1, 100, 50)], 100));
        assert!(!needs(&[hold(1, 200, 50)], 99), "the old hold keeps nothing yet");
        assert!(needs(&[hold(1, 200, 50)], 100));
        assert!(needs(&[hold(1, 90, 50)], 0), "a seek");
        assert!(needs(&[hold(1, 100, 60)], 0) && needs(&[hold(2, 100, 50)], 0) && needs(&[], 0));
    }
}
