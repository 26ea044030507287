//! Keeps the history that subscriptions have not acknowledged, and measures their lag.
//!
//! Each node reads all cursors, and replicates each keyspace's lowest as a hold to the shards that
//! it leads. All shards get the same version, because a merge keeps the higher GC threshold. A hold
//! names the version at which the cursors were read, so one from before a `seek` cannot replace one
//! from after it.
//!
//! The holds that watches need (see `holds`) are added to each round's, and raised in between.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_proto::entity::EntityRule;
use coracle_proto::feed_keys::{
    KEEP_MS_MAX, Progress, SUBSCRIPTIONS, SUBSCRIPTIONS_MAX, SubscriptionKey, progress,
    subscription_key,
};
use coracle_proto::peer::{ChangesRequest, ShardCursor};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{KeyspaceId, SYSTEM_KEYSPACE, ShardId, ShardMap};
use coracle_proto::v1;
use coracle_raft::apply::history::REVISION_DELETED;
use coracle_raft::clock::HybridTime;
use coracle_raft::command::Hold;
use coracle_raft::group::Group;
use futures_util::future::{join, join_all};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::holds::watchable_history_ms;
use super::leader::is_serving;
use super::peers::FeedPeers;
use crate::context::RequestContext;
use crate::fix_version::FAN_OUT_MAX;
use crate::scan::Scan;
use crate::scan_page::entry_bytes;

/// Interval between rounds: a sixth of the shortest history that a subscription accepts.
const INTERVAL: Duration = Duration::from_secs(10);
/// Interval for raising the holds of watches, and so the longest time by which they lengthen a
/// history.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for reading the cursors, and for replicating holds. The old holds then stay.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes read from `subscriptions`: ten times the records of all subscriptions. Beyond it the
/// keyspace holds other data, and the round fails.
const RECORD_BYTES_MAX: usize = 32 << 20;
/// History that a shard short of disk space gives up in each round: an hour a minute.
const RELEASE_STEP_MS: u64 = 600_000;

/// Check of whether a shard's voters are too short of disk space to hold history.
pub type IsShortOfSpace = Arc<dyn Fn(ShardId) -> bool + Send + Sync>;

/// How far a subscription is behind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriptionLag {
    /// The subscription.
    pub name: String,
    /// The keyspace whose changes it delivers.
    pub keyspace: String,
    /// Age of its lowest cursor.
    pub lag: Duration,
    /// How long its unacknowledged changes are kept.
    pub keep: Duration,
    /// Whether history has passed its lowest cursor.
    pub has_gap: bool,
}

/// A node's part in holding history for subscriptions and watches.
pub struct Retention {
    peers: Arc<FeedPeers>,
    is_short_of_space: IsShortOfSpace,
    /// As of the last round, each with the shard of its keys.
    lags: Mutex<Vec<(ShardId, SubscriptionLag)>>,
    /// Whether the last round's map lacked the keyspace `subscriptions`.
    was_absent: AtomicBool,
    /// That keyspace and the version of its last scan, if the scan found no subscription.
    empty_at: Mutex<Option<(KeyspaceId, u64)>>,
}

impl Retention {
    /// Creates it. Holds change only in [`Retention::round`] and [`Retention::hold_for_watches`].
    pub fn new(peers: Arc<FeedPeers>, is_short_of_space: IsShortOfSpace) -> Arc<Retention> {
        let (lags, empty_at) = (Mutex::default(), Mutex::default());
        let was_absent = AtomicBool::new(false);
        Arc::new(Retention { peers, is_short_of_space, lags, was_absent, empty_at })
    }

    /// Returns the subscriptions whose keys lie in a shard that this node leads.
    pub fn subscriptions(&self) -> Vec<SubscriptionLag> {
        let host = &self.peers.router().parts.host;
        let mut lags = self.lags.lock().clone();
        lags.retain(|(shard, _)| host.group(*shard).is_some_and(|group| group.leads()));
        lags.into_iter().map(|(_, lag)| lag).collect()
    }

    /// Runs a round every ten seconds, and keeps the holds of watches current, until `stop`.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let rounds = async {
            let mut has_failed = false;
            loop {
                sleep(INTERVAL).await;
                let result = self.round().await;
                if let (Err(fault), false) = (&result, has_failed) {
                    tracing::warn!(%fault, "cannot read the subscriptions: their holds stay");
                }
                has_failed = result.is_err();
            }
        };
        let watches = async {
            loop {
                // A new watch is protected at once, an old one needs no more than the interval.
                let _ = timeout(WATCH_INTERVAL, self.peers.leader.holds.wake.notified()).await;
                self.hold_for_watches().await;
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            _ = join(rounds, watches) => {}
        }
    }

    /// Updates the holds that watches need on the shards that this node serves. It reads no
    /// cursors, so it also works while another shard is down.
    pub async fn hold_for_watches(&self) {
        if self.peers.check_enabled().is_err() {
            return;
        }
        let mut groups = self.peers.leader.led_groups();
        groups.retain(|group| is_serving(group));
        let served: BTreeSet<ShardId> = groups.iter().map(|group| group.shard()).collect();
        self.peers.leader.holds.retain(|shard| served.contains(&shard));
        let mut updates = Vec::new();
        for group in &groups {
            updates.push(timeout(STEP_TIMEOUT, async move {
                if !self.has_current_holds(group).await {
                    return;
                }
                // With the same `read_at`, this cannot undo a round.
                let (mut subscribed, read_at) = group.holds_with_read_at();
                subscribed.retain(|hold| !hold.is_for_watches());
                self.replicate(group, subscribed, read_at).await;
            }));
        }
        // The next call checks again, whatever the outcome.
        join_all(updates).await;
    }

    /// Reads the cursors, and updates the holds of the shards that this node leads.
    pub async fn round(&self) -> Result<(), Fault> {
        // Before the cursors are read: a shard's previous leader may have seen newer ones.
        let groups = self.peers.leader.led_groups();
        if groups.is_empty() || self.peers.check_enabled().is_err() {
            self.lags.lock().clear();
            return Ok(());
        }
        let router = self.peers.router();
        let records = records_keyspace(&*router.current_map()?);
        let was_absent = self.was_absent.swap(records.is_none(), Ordering::Relaxed);
        let (read_at, subscriptions) = match (records, was_absent) {
            (Some(records), _) => self.read_cursors(records).await?,
            // A node that was down may lead before it has the map with the keyspace.
            (None, false) => return Ok(()),
            (None, true) => (router.newest_version(), Vec::new()),
        };
        let map = router.current_map()?;
        *self.lags.lock() = self.lags_of(&map, &subscriptions, read_at);
        let holds = holds_of(&map, &subscriptions, read_at);
        let mut updates = Vec::new();
        for group in &groups {
            updates.push(timeout(STEP_TIMEOUT, self.update(group, holds.clone(), read_at)));
        }
        // The next round checks again, whatever the outcome.
        join_all(updates).await;
        Ok(())
    }

    /// Returns the progress of all subscriptions, and its version. A scan costs each quiet shard a
    /// log entry, so one that found nothing is repeated only after a change.
    async fn read_cursors(&self, records: KeyspaceId) -> Result<(u64, Vec<Progress>), Fault> {
        let empty_at = self.empty_at.lock().take();
        let (version, subscriptions) = match empty_at.filter(|(id, _)| *id == records) {
            Some((_, version)) if self.is_unchanged(records, version).await => (version, vec![]),
            _ => self.scan_cursors().await?,
        };
        *self.empty_at.lock() = subscriptions.is_empty().then_some((records, version));
        Ok((version, subscriptions))
    }

    /// Returns whether all shards report no change of a keyspace above a version.
    async fn is_unchanged(&self, keyspace: KeyspaceId, after: u64) -> bool {
        let Ok(map) = self.peers.router().current_map() else { return false };
        let deadline = Instant::now() + STEP_TIMEOUT;
        for shards in map.shards().chunks(FAN_OUT_MAX) {
            let mut reads = Vec::new();
            for shard in shards {
                let Some(arc) = shard.arc else { continue };
                let (shard, start, end) = (shard.id.0, arc.start().0, arc.end());
                let request = ChangesRequest {
                    keyspace: keyspace.0,
                    cursor: Some(ShardCursor { shard, start, end, after }),
                    keys_only: true,
                    ..Default::default()
                };
                reads.push(async move {
                    let page = self.peers.changes(request, deadline).await;
                    page.is_ok_and(|page| page.end == end && page.changes.is_empty() && !page.more)
                });
            }
            if join_all(reads).await.contains(&false) {
                return false;
            }
        }
        true
    }

    /// Returns the version of a scan of all subscriptions, and their progress.
    async fn scan_cursors(&self) -> Result<(u64, Vec<Progress>), Fault> {
        let request = v1::ScanRequest { keyspace: SUBSCRIPTIONS.to_owned(), ..Default::default() };
        let ctx = RequestContext::internal(STEP_TIMEOUT);
        let mut scan = Scan::begin(self.peers.router().clone(), request, ctx).await?;
        let (mut version, mut bytes, mut records) = (0, 0, Vec::new());
        while let Some(page) = scan.next_page().await? {
            version = page.version;
            for record in page.entries {
                bytes += entry_bytes(&record);
                records.push((record.key, record.entry.unwrap_or_default().value));
            }
            if bytes > RECORD_BYTES_MAX {
                let message = format!(
                    "keyspace {SUBSCRIPTIONS} holds more than {RECORD_BYTES_MAX} bytes: delete the \
                     keys that belong to no subscription"
                );
                return Err(Fault::new(Reason::TooLarge, message));
            }
        }
        Ok((version, progress(records.iter().map(|(key, value)| (&key[..], &value[..])))))
    }

    async fn update(&self, group: &Group, mut holds: Vec<Hold>, read_at: u64) {
        if !self.has_current_holds(group).await {
            return;
        }
        let shard = group.shard();
        holds.retain(|hold| group.settings_revision(hold.keyspace) != REVISION_DELETED);
        let gives_up = !holds.is_empty() && (self.is_short_of_space)(shard);
        if gives_up {
            for hold in &mut holds {
                hold.version = raised(hold.version, group.threshold(hold.keyspace), read_at);
            }
        }
        self.replicate(group, holds, read_at).await;
    }

    /// Returns whether a replica has applied all earlier holds. A new leader may still be applying
    /// its log, and would drop those that it has not seen.
    async fn has_current_holds(&self, group: &Group) -> bool {
        !self.peers.leader.holds.inherits(group.shard(), self.peers.router().now_ms())
            || group.read(Instant::now() + STEP_TIMEOUT, |_| ()).await.is_ok()
    }

    /// Sets a shard's holds to those of subscriptions and, if it has space, those of watches.
    async fn replicate(&self, group: &Group, mut holds: Vec<Hold>, read_at: u64) {
        let (router, shard, held) = (self.peers.router(), group.shard(), group.holds());
        let Ok(map) = router.current_map() else { return };
        let history_ms = |keyspace: u32| {
            let is_deleted = group.settings_revision(keyspace) == REVISION_DELETED;
            watchable_history_ms(&map, keyspace).filter(|_| !is_deleted)
        };
        let watches = &self.peers.leader.holds;
        let all = watches.add_to(holds.clone(), (shard, &held), history_ms, router.now_ms());
        if all != holds && !(self.is_short_of_space)(shard) {
            holds = all;
        }
        if !needs_entry(&held, &holds, |keyspace| group.threshold(keyspace)) {
            return;
        }
        if let Err(error) = group.set_holds(read_at, holds).await {
            tracing::debug!(%shard, %error, "cannot update the holds of subscriptions and watches");
        }
    }

    fn lags_of(
        &self,
        map: &ShardMap,
        subscriptions: &[Progress],
        now: u64,
    ) -> Vec<(ShardId, SubscriptionLag)> {
        let Some(records) = map.keyspace(SUBSCRIPTIONS) else { return Vec::new() };
        let groups = self.peers.router().parts.host.groups();
        let mut lags = Vec::new();
        for Progress { name, settings, lowest, .. } in subscriptions.iter().take(SUBSCRIPTIONS_MAX)
        {
            let Some(id) = keyspace_of(map, settings) else { continue };
            let Some(keyspace) = map.keyspace_by_id(id) else { continue };
            let lag_ms = HybridTime(now).ms().saturating_sub(HybridTime(*lowest).ms());
            let keep_ms = settings.keep_ms.min(KEEP_MS_MAX);
            let has_gap = lag_ms > keep_ms.max(keyspace.history_ms)
                || *lowest < keyspace.readable_from
                || groups.iter().any(|group| {
                    group.change_log_from().is_some() && *lowest < group.threshold(id.0)
                });
            let lag = SubscriptionLag {
                name: name.clone(),
                keyspace: keyspace.name.clone(),
                lag: Duration::from_millis(lag_ms),
                keep: Duration::from_millis(keep_ms),
                has_gap,
            };
            let key = subscription_key(name, SubscriptionKey::Settings);
            lags.push((map.locate_key(records, &key).id, lag));
        }
        lags
    }
}

/// Returns the keyspace `subscriptions`. One with another entity rule holds an application's data.
fn records_keyspace(map: &ShardMap) -> Option<KeyspaceId> {
    let keyspace = map.keyspace(SUBSCRIPTIONS)?;
    (keyspace.rule == EntityRule::Delimiter(b'/')).then_some(keyspace.id)
}

/// Returns a subscription's keyspace, unless it is deleted. An id that the map lacks may be new.
fn keyspace_of(map: &ShardMap, settings: &v1::SubscriptionRecord) -> Option<KeyspaceId> {
    let id = match settings.keyspace_id {
        0 => map.keyspace(&settings.keyspace)?.id,
        id => KeyspaceId(id),
    };
    let is_deleted = map.keyspace_by_id(id).is_some_and(|keyspace| keyspace.is_deleted());
    (id != SYSTEM_KEYSPACE && !is_deleted).then_some(id)
}

fn holds_of(map: &ShardMap, subscriptions: &[Progress], now: u64) -> Vec<Hold> {
    let cursors = subscriptions.iter().filter_map(|subscription| {
        let keyspace = keyspace_of(map, &subscription.settings)?.0;
        let (version, keep_ms) = (subscription.lowest, subscription.settings.keep_ms);
        Some(Hold { keyspace, version, keep_ms })
    });
    combine(cursors, now)
}

/// Returns one hold per keyspace, in order: the longest `keep_ms`, and the lowest cursor, of which
/// each counts only as far back as its own `keep_ms`.
fn combine(cursors: impl IntoIterator<Item = Hold>, now: u64) -> Vec<Hold> {
    let mut holds: BTreeMap<u32, Hold> = BTreeMap::new();
    for Hold { keyspace, version, keep_ms } in cursors {
        let keep_ms = keep_ms.min(KEEP_MS_MAX);
        let version = version.clamp(now.saturating_sub(HybridTime::at_ms(keep_ms).0), now);
        let hold = holds.entry(keyspace).or_insert(Hold { keyspace, version, keep_ms });
        (hold.version, hold.keep_ms) = (hold.version.min(version), hold.keep_ms.max(keep_ms));
    }
    holds.into_values().take(SUBSCRIPTIONS_MAX).collect()
}

/// Returns the version of a hold that gives up the oldest history.
fn raised(version: u64, threshold: u64, now: u64) -> u64 {
    version.max(threshold.saturating_add(HybridTime::at_ms(RELEASE_STEP_MS).0).min(now))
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

    fn at(ms: u64) -> u64 {
        HybridTime::at_ms(ms).0
    }

    fn hold(keyspace: u32, version_ms: u64, keep_ms: u64) -> Hold {
        Hold { keyspace, version: at(version_ms), keep_ms }
    }

    #[test]
    fn each_cursor_holds_only_as_long_as_its_own_keep() {
        let cursors = [hold(2, 100, 50), hold(2, 980, 500), hold(1, 5_000, u64::MAX)];
        assert_eq!(combine(cursors, at(1_000)), [hold(1, 1_000, KEEP_MS_MAX), hold(2, 950, 500)]);
    }

    #[test]
    fn an_entry_is_needed_to_hold_more_or_to_free_the_threshold() {
        let needs = |wanted: &[Hold], threshold_ms| {
            needs_entry(&[hold(1, 100, 50)], wanted, |_| at(threshold_ms))
        };
        assert!(!needs(&[hold(1, 100, 50)], 100));
        assert!(!needs(&[hold(1, 200, 50)], 99), "the old hold keeps nothing yet");
        assert!(needs(&[hold(1, 200, 50)], 100));
        assert!(needs(&[hold(1, 90, 50)], 0), "a seek");
        assert!(needs(&[hold(1, 100, 60)], 0) && needs(&[hold(2, 100, 50)], 0) && needs(&[], 0));
    }

    #[test]
    fn a_full_disk_costs_the_oldest_ten_minutes_of_each_round() {
        assert_eq!(raised(at(5), at(5), at(9_000_000)), at(600_005));
        assert_eq!(raised(at(700_000), at(5), at(9_000_000)), at(700_000), "a newer cursor stays");
        assert_eq!(raised(at(5), at(5), at(1_000)), at(1_000));
    }
}
