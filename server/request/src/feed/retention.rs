//! Keeps the history that subscriptions have not acknowledged, and measures their lag.
//!
//! Each node learns all cursors (see `sharing`), and replicates each keyspace's lowest as a hold to
//! the shards that it leads. All shards get the same version, because a merge keeps the higher GC
//! threshold. A hold names the version at which the cursors were read, so one from before a `seek`
//! cannot replace one from after it.
//!
//! While rounds keep failing, any keyspace may have a subscription that no round has seen, so the
//! shards hold them all.
//!
//! The holds that watches need (see `holds`) are added to each round's, and raised in between.
//! Those of continuous backups (see `backups`) are added at a cursor that the controller names.
//! Those of scans (see `scan_holds`) are added at once, and raised only in a round.
//! All of them yield by one rule (see `room`).

mod backups;
mod room;
mod sharing;
mod stalls;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coracle_proto::feed::SUBSCRIBED_HISTORY_MIN_MS;
use coracle_proto::feed_keys::{
    KEEP_MS_MAX, Progress, SUBSCRIPTIONS, SUBSCRIPTIONS_MAX, SubscriptionKey, subscription_key,
};
use coracle_proto::formats;
use coracle_proto::peer;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{Keyspace, KeyspaceId, Shard, ShardId, ShardMap};
use coracle_raft::apply::history::{KEYSPACES_MAX, REVISION_DELETED};
use coracle_raft::clock::HybridTime;
use coracle_raft::command::Hold;
use coracle_raft::group::Group;
use futures_util::future::{BoxFuture, join_all, join4};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::holds::watchable_history_ms;
use super::leader::is_serving;
use super::peers::FeedPeers;
use super::subscriptions::{self, NAME_BYTES_MAX, Subscriptions, held_id, keyspace_of};
use super::walk;
use crate::fix_version::FAN_OUT_MAX;
use crate::holders::Holder;
use crate::scan::renewal;
use crate::scan_holds::{is_for_scans, is_only_for_scans};
pub use backups::AskBackupCursor;
use backups::Need;
use room::Shortage;
pub use room::{IsOverQuota, SpareBytes};
use sharing::SharedRead;
use stalls::{OBSERVED_LAG, Stalls};

/// Interval between rounds: a sixth of the shortest history that a subscription accepts.
const INTERVAL: Duration = Duration::from_secs(10);
/// Interval for raising the holds of watches, and so the longest time by which they lengthen a
/// history.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for asking for changes, and for replicating holds. The old holds then stay.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Failed rounds in a row from which all keyspaces are held and the failure is reported. An
/// election can fail one, and two end well within the shortest history that a subscription accepts.
const FAILED_ROUNDS_MIN: u32 = 2;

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
    /// Age of its oldest waiting change if it has not advanced for minutes; otherwise zero.
    pub stalled_for: Duration,
}

/// What the rounds have found. Each entry has the shard of its subscription's keys.
#[derive(Default)]
struct Report {
    lags: Vec<(ShardId, SubscriptionLag)>,
    /// Why a subscription holds nothing.
    unheld: Vec<(ShardId, String)>,
    /// The rounds that have failed since, and the last one's error.
    failed_rounds: u32,
    error: String,
}

/// The reason for a round.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occasion {
    /// All nodes have one now, and share a read of the cursors.
    Common,
    /// This node needs the present cursors.
    Own,
    /// The same, because a continuous backup begins.
    Backup,
}

/// A node's part in holding history for subscriptions, watches, backups and scans.
pub struct Retention {
    peers: Arc<FeedPeers>,
    spare_bytes: SpareBytes,
    is_over_quota: OnceLock<IsOverQuota>,
    report: Mutex<Report>,
    stalls: tokio::sync::Mutex<Stalls>,
    /// The last result of `stalls`, by subscription.
    stalled_for: Mutex<BTreeMap<String, Duration>>,
    /// Whether the last round's map lacked the keyspace `subscriptions`.
    was_absent: AtomicBool,
    /// That keyspace and the version of its last scan, if the scan found no subscription.
    empty_at: Mutex<Option<(KeyspaceId, u64)>>,
    shared: SharedRead,
    ask_backup_cursor: OnceLock<AskBackupCursor>,
    /// Held during a round, so that one from before a backup's creation cannot undo a later one.
    running: tokio::sync::Mutex<()>,
}

impl Retention {
    /// Creates it. Holds change only in [`Retention::round`], [`Retention::hold_for_watches`] and
    /// [`Retention::make_room`].
    pub fn new(peers: Arc<FeedPeers>, spare_bytes: SpareBytes) -> Arc<Retention> {
        let (report, empty_at) = (Mutex::default(), Mutex::default());
        let was_absent = AtomicBool::new(false);
        let (ask_backup_cursor, running) = (OnceLock::new(), tokio::sync::Mutex::new(()));
        Arc::new(Retention {
            peers,
            spare_bytes,
            is_over_quota: OnceLock::new(),
            report,
            stalls: tokio::sync::Mutex::default(),
            stalled_for: Mutex::default(),
            was_absent,
            empty_at,
            shared: SharedRead::default(),
            ask_backup_cursor,
            running,
        })
    }

    /// Makes later rounds hold changes for continuous backups. Later calls have no effect.
    pub fn set_backup_cursor(&self, ask: AskBackupCursor) {
        self.ask_backup_cursor.get_or_init(|| ask);
    }

    /// Makes holds yield to quotas too. Later calls have no effect.
    pub fn set_quota_check(&self, is_over: IsOverQuota) {
        self.is_over_quota.get_or_init(|| is_over);
    }

    /// Returns the subscriptions whose keys lie in a shard that this node leads.
    pub fn subscriptions(&self) -> Vec<SubscriptionLag> {
        let lags = self.report.lock().lags.clone();
        let stalled = self.stalled_for.lock().clone();
        let led = lags.into_iter().filter(|(shard, _)| self.leads(*shard));
        led.map(|(_, lag)| {
            let stalled_for = stalled.get(&lag.name).copied().unwrap_or_default();
            SubscriptionLag { stalled_for, ..lag }
        })
        .collect()
    }

    /// Checks whether those subscriptions advance, and moves those without members over the changes
    /// that they would skip. A standby's follow the primary's.
    pub async fn find_stalls(&self) {
        let is_primary = self.peers.router().current_map().is_ok_and(|map| {
            map.check_primary().is_ok()
                && map.keyspace(SUBSCRIPTIONS).is_some_and(|it| it.fence == 0)
        });
        let lagging = |it: &SubscriptionLag| {
            is_primary && it.lag >= OBSERVED_LAG.min(it.keep / 4) && !it.has_gap
        };
        let names = self.subscriptions().into_iter().filter(lagging).map(|it| it.name).collect();
        let stalled_for = self.stalls.lock().await.round(&self.peers, names).await;
        *self.stalled_for.lock() = stalled_for;
    }

    /// Returns whether the last round found this subscription with its keyspace, in any shard.
    pub fn has_subscription(&self, name: &str) -> bool {
        self.report.lock().lags.iter().any(|(_, lag)| lag.name == name)
    }

    /// Describes the holds that are not kept: all of them while rounds keep failing, and those of
    /// single subscriptions whose keys lie in a shard that this node leads.
    pub fn unheld(&self) -> Vec<String> {
        let report = self.report.lock();
        if report.failed_rounds >= FAILED_ROUNDS_MIN {
            return vec![format!("nodes cannot read the subscriptions: {}", report.error)];
        }
        let unheld = report.unheld.clone();
        drop(report);
        unheld.into_iter().filter(|(shard, _)| self.leads(*shard)).map(|(_, why)| why).collect()
    }

    /// Runs a round every ten seconds, and renews the holds of watches and scans, until `stop`.
    pub fn run(self: Arc<Self>, stop: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(self.run_unboxed(stop))
    }

    async fn run_unboxed(self: Arc<Self>, stop: CancellationToken) {
        // Weak, because this holds the peers.
        let weak = Arc::downgrade(&self);
        *self.peers.read_subscriptions.lock() = Some(Arc::new(move |request| {
            let retention = weak.upgrade();
            Box::pin(async move { retention?.read_for_all(request).await })
        }));
        let rounds = async {
            let (mut has_failed, mut last_role) = (false, None);
            sleep(INTERVAL).await;
            loop {
                // After a promotion, a shared read could lack the last imported subscriptions.
                let role = self.peers.router().map().current().map(|map| map.role());
                let shares = std::mem::replace(&mut last_role, role) == role && !has_failed;
                let occasion = if shares { Occasion::Common } else { Occasion::Own };
                let result = self.round_on(occasion).await;
                if let (Err(fault), false) = (&result, has_failed) {
                    tracing::warn!(%fault, "cannot read the subscriptions: their holds stay");
                }
                has_failed = result.is_err();
                self.find_stalls().await;
                sleep(sharing::until_next_round(self.peers.router().now_ms(), INTERVAL)).await;
            }
        };
        let watches = async {
            loop {
                // A new watch is protected at once, an old one needs no more than the interval.
                tokio::select! {
                    biased;
                    () = self.peers.leader.holds.wake.notified() => {}
                    () = self.peers.router().scans.needs_older.notified() => {}
                    () = sleep(WATCH_INTERVAL) => {}
                }
                self.hold_for_watches().await;
            }
        };
        let room = async {
            loop {
                sleep(INTERVAL).await;
                self.make_room().await;
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            _ = join4(rounds, watches, room, renewal::run(self.peers.router())) => {}
        }
    }

    /// Updates the holds that watches and scans need on the shards that this node serves. It reads
    /// no cursors, so it also works while another shard is down.
    pub async fn hold_for_watches(&self) {
        self.peers.router().scans.expire();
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

    /// Raises the holds whose room is needed, on the shards that this node serves. It reads no
    /// cursors either.
    pub async fn make_room(&self) {
        let router = self.peers.router();
        let Ok(map) = router.current_map() else { return };
        for group in self.peers.leader.led_groups() {
            for Hold { keyspace: id, version, .. } in group.holds() {
                let shortages = self.shortages(group.shard(), id);
                let keyspace = map.keyspace_by_id(KeyspaceId(id));
                let Some(keyspace) = keyspace.filter(|_| !shortages.is_empty()) else { continue };
                let history_ms = keyspace.history_ms.max(room::KEPT_MS);
                let unheld = HybridTime::at_ms(router.now_ms().saturating_sub(history_ms)).0;
                let old = group.old_versions(id, (version.max(group.threshold(id)), unheld)).await;
                let yields =
                    shortages.iter().filter_map(|it| Some((it.yields_to(&old)?, it.cause())));
                let Some((version, why)) = yields.max() else { continue };
                router.scans.record_yield(group.shard(), (id, version), why);
                // The next call measures again, whatever the outcome.
                if timeout(STEP_TIMEOUT, self.raise(&group, id, version)).await == Ok(true) {
                    let (shard, keyspace) = (group.shard(), &keyspace.name);
                    tracing::warn!(%shard, %keyspace, why, "gave up old versions that readers hold");
                }
            }
        }
    }

    fn shortages(&self, shard: ShardId, keyspace: u32) -> Vec<Shortage> {
        let is_over = self.is_over_quota.get().is_some_and(|is_over| is_over(keyspace));
        let disk = (self.spare_bytes)(shard).map(|spare_bytes| Shortage::Disk { spare_bytes });
        disk.into_iter().chain(is_over.then_some(Shortage::Quota)).collect()
    }

    /// Raises one hold, and returns whether the shard has applied that.
    async fn raise(&self, group: &Group, keyspace: u32, version: u64) -> bool {
        // A round that changes the holds meanwhile may have the same `read_at`.
        let _running = self.running.lock().await;
        if !self.has_current_holds(group).await {
            return false;
        }
        let (mut holds, read_at) = group.holds_with_read_at();
        for hold in holds.iter_mut().filter(|hold| hold.keyspace == keyspace) {
            hold.version = hold.version.max(version);
        }
        group.set_holds(read_at, holds).await.is_ok()
    }

    /// Reads the cursors, and updates the holds of the shards that this node leads.
    pub async fn round(&self) -> Result<(), Fault> {
        self.round_on(Occasion::Own).await
    }

    async fn round_on(&self, occasion: Occasion) -> Result<(), Fault> {
        // Before the cursors are read, so that the round sees every imported subscription.
        let past_imports = self.peers.router().groups_past_imports();
        let result = self.run_round(occasion).await;
        // Imports keep the history until holds do: those of the cursors, or of all keyspaces.
        let failed_rounds = self.report.lock().failed_rounds;
        if failed_rounds == 0 || failed_rounds >= FAILED_ROUNDS_MIN {
            crate::import::end_imports(&past_imports).await;
        }
        result
    }

    /// Runs a round because a continuous backup begins. The node must have the controller's map.
    pub async fn round_for_backup(&self) -> Result<(), Fault> {
        self.run_round(Occasion::Backup).await
    }

    async fn run_round(&self, occasion: Occasion) -> Result<(), Fault> {
        let is_for_backup = occasion == Occasion::Backup;
        let _running = self.running.lock().await;
        // Before the cursors are read: a shard's previous leader may have seen newer ones.
        let groups = self.peers.leader.led_groups();
        if groups.is_empty() || self.peers.check_enabled().is_err() {
            *self.report.lock() = Report::default();
            self.peers.router().holders.0.lock().clear();
            return Ok(());
        }
        let router = self.peers.router();
        let records = walk::keyspace_id(&*router.current_map()?, SUBSCRIPTIONS);
        let was_absent = self.was_absent.swap(records.is_none(), Ordering::Relaxed);
        let read = match (records, was_absent || is_for_backup) {
            (Some(records), _) => self.learn_cursors(records, &groups, occasion).await,
            // A node that was down may lead before it has the map with the keyspace.
            (None, false) => return Ok(()),
            (None, true) => {
                Ok(Subscriptions { version: router.newest_version(), ..Default::default() })
            }
        };
        let map = router.current_map()?;
        let found = match read {
            Ok(found) => found,
            Err(fault) => {
                self.on_failure(&map, &groups, &fault).await;
                return Err(fault);
            }
        };
        let holds = holds_of(&map, &found.all, found.version);
        let need = self.need_of_backups(&map, &groups, is_for_backup).await;
        *router.holders.0.lock() = holders_of(&map, &found.all, &need);
        let mut updates = Vec::new();
        for group in &groups {
            let update = self.update(group, holds.clone(), &need, found.version);
            updates.push(timeout(STEP_TIMEOUT, update));
        }
        // The next round checks again, whatever the outcome.
        join_all(updates).await;
        let report = self.report_of(&map, &found).await;
        *self.report.lock() = report;
        Ok(())
    }

    /// Asks the controller what continuous backups need. Their polls leave holds like those of
    /// watches, so a node whose shards have no hold need not ask.
    async fn need_of_backups(&self, map: &ShardMap, groups: &[Arc<Group>], begins: bool) -> Need {
        let may_exist = map.active_version() >= formats::FULLER_RECORDS
            && (begins || groups.iter().any(|group| !group.holds().is_empty()));
        let Some(ask) = self.ask_backup_cursor.get().filter(|_| may_exist) else {
            return Need::Nothing;
        };
        match ask().await {
            Ok(Some(cursor)) => {
                let ids = map.keyspaces().map(|keyspace| keyspace.id.0);
                let keyspaces = ids.filter(|id| watchable_history_ms(map, *id).is_some()).collect();
                Need::Changes { keyspaces, cursor }
            }
            Ok(None) => Need::Nothing,
            Err(_) => Need::Unknown,
        }
    }

    /// Returns all subscriptions, as of no earlier than the holds of `groups`. A shard would ignore
    /// older ones.
    async fn learn_cursors(
        &self,
        records: KeyspaceId,
        groups: &[Arc<Group>],
        occasion: Occasion,
    ) -> Result<Subscriptions, Fault> {
        let read_at = groups.iter().map(|group| group.holds_with_read_at().1).max().unwrap_or(0);
        if occasion == Occasion::Common
            && let Some(found) = sharing::ask(&self.peers, records, read_at).await
        {
            return Ok(found);
        }
        self.read_cursors(records, read_at).await
    }

    /// Serves the round of any node.
    async fn read_for_all(
        &self,
        request: peer::SubscriptionsRequest,
    ) -> Option<peer::Subscriptions> {
        let records = walk::keyspace_id(&*self.peers.router().map().current()?, SUBSCRIPTIONS);
        let records = records.filter(|id| id.0 == request.keyspace)?;
        let read = async { self.read_cursors(records, request.version_min).await.ok() };
        self.shared.serve(request, read).await
    }

    /// Reads all subscriptions. A scan costs each quiet shard a log entry, so one that found
    /// nothing is repeated only after a change, or if its version is below `read_at`.
    async fn read_cursors(
        &self,
        records: KeyspaceId,
        read_at: u64,
    ) -> Result<Subscriptions, Fault> {
        let empty_at = self.empty_at.lock().take();
        let found = match empty_at.filter(|(id, version)| *id == records && *version >= read_at) {
            Some((_, version)) if self.is_unchanged(records, version).await => {
                Subscriptions { version, ..Default::default() }
            }
            _ => subscriptions::read(self.peers.router()).await?,
        };
        let is_empty = found.all.is_empty() && found.oversized.is_empty();
        // A standby's imports arrive below the version of the scan.
        let is_empty = is_empty && self.peers.router().current_map()?.check_primary().is_ok();
        *self.empty_at.lock() = is_empty.then_some((records, found.version));
        Ok(found)
    }

    /// Returns whether all shards report no change of a keyspace above a version.
    async fn is_unchanged(&self, keyspace: KeyspaceId, after: u64) -> bool {
        let Ok(map) = self.peers.router().current_map() else { return false };
        let deadline = Instant::now() + STEP_TIMEOUT;
        for shards in map.shards().chunks(FAN_OUT_MAX) {
            let mut reads = Vec::new();
            for shard in shards {
                let request = walk::changes_of(shard, keyspace, after);
                reads.push(walk::is_unchanged(&self.peers, request, deadline));
            }
            if join_all(reads).await.contains(&false) {
                return false;
            }
        }
        true
    }

    /// Counts a failed round, and holds all keyspaces once rounds keep failing.
    async fn on_failure(&self, map: &ShardMap, groups: &[Arc<Group>], fault: &Fault) {
        let failed_rounds = {
            let mut report = self.report.lock();
            report.failed_rounds = match fault.reason {
                // A restore or an operator closed it on purpose, and it gains no subscription.
                Reason::KeyspaceClosed => 0,
                _ => report.failed_rounds.saturating_add(1),
            };
            report.error.clone_from(&fault.message);
            report.failed_rounds
        };
        let mut updates = Vec::new();
        for group in groups {
            updates.push(timeout(STEP_TIMEOUT, async move {
                if failed_rounds >= FAILED_ROUNDS_MIN {
                    self.hold_all(map, group).await;
                } else {
                    self.release_for_scans(group).await;
                }
            }));
        }
        join_all(updates).await;
    }

    /// Raises or ends the holds that only scans needed, which takes no cursors.
    async fn release_for_scans(&self, group: &Group) {
        if self.has_current_holds(group).await {
            let (mut holds, read_at) = group.holds_with_read_at();
            holds.retain(|hold| !hold.is_for_watches() && !is_only_for_scans(hold));
            self.replicate(group, holds, read_at).await;
        }
    }

    /// Stops a shard's GC threshold in each keyspace that could have an unseen subscription. The
    /// next round that succeeds replaces these holds.
    async fn hold_all(&self, map: &ShardMap, group: &Group) {
        if !self.has_current_holds(group).await {
            return;
        }
        let stop = |keyspace: u32| Hold { keyspace, version: 0, keep_ms: KEEP_MS_MAX };
        let (mut holds, read_at) = group.holds_with_read_at();
        holds.retain(|hold| !hold.is_for_watches() && *hold != stop(hold.keyspace));
        holds.retain(|hold| !is_only_for_scans(hold));
        for id in map.keyspaces().map(|keyspace| keyspace.id.0) {
            let may_have_one = watchable_history_ms(map, id) >= Some(SUBSCRIBED_HISTORY_MIN_MS);
            if may_have_one && holds.iter().all(|hold| hold.keyspace != id) {
                holds.push(stop(id));
            }
        }
        holds.sort_by_key(|hold| hold.keyspace);
        self.replicate(group, holds, read_at).await;
    }

    async fn update(&self, group: &Group, subscribed: Vec<Hold>, need: &Need, read_at: u64) {
        if !self.has_current_holds(group).await {
            return;
        }
        let mut holds = need.add_to(subscribed, &group.holds());
        holds.retain(|hold| group.settings_revision(hold.keyspace) != REVISION_DELETED);
        self.replicate(group, holds, read_at).await;
    }

    /// Returns whether a replica has applied all earlier holds. A new leader may still be applying
    /// its log, and would drop those that it has not seen.
    async fn has_current_holds(&self, group: &Group) -> bool {
        !self.peers.leader.holds.inherits(group.shard(), self.peers.router().now_ms())
            || group.read(Instant::now() + STEP_TIMEOUT, |_| ()).await.is_ok()
    }

    /// Sets a shard's holds to those given, and those of scans and watches.
    async fn replicate(&self, group: &Group, holds: Vec<Hold>, read_at: u64) {
        let (router, shard, held) = (self.peers.router(), group.shard(), group.holds());
        let Ok(map) = router.current_map() else { return };
        let history_ms = |keyspace: u32| {
            let is_deleted = group.settings_revision(keyspace) == REVISION_DELETED;
            watchable_history_ms(&map, keyspace).filter(|_| !is_deleted)
        };
        let watches = &self.peers.leader.holds;
        if watches.inherits(shard, router.now_ms()) {
            router.scans.inherit(shard, &held, router.now_ms());
        }
        let mut holds = router.scans.add_to(holds, shard, router.now_ms());
        holds.retain(|hold| {
            !is_for_scans(hold) || group.settings_revision(hold.keyspace) != REVISION_DELETED
        });
        let mut holds = watches.add_to(holds, (shard, &held), history_ms, router.now_ms());
        // A shard takes no more, so further ones would always seem to be missing.
        holds.truncate(KEYSPACES_MAX);
        if !needs_entry(&held, &holds, |keyspace| group.threshold(keyspace)) {
            return;
        }
        if let Err(error) = group.set_holds(read_at, holds).await {
            tracing::debug!(%shard, %error, "cannot update the holds of subscriptions and watches");
        }
    }

    fn leads(&self, shard: ShardId) -> bool {
        self.peers.router().parts.host.group(shard).is_some_and(|group| group.leads())
    }

    async fn report_of(&self, map: &ShardMap, found: &Subscriptions) -> Report {
        let mut report = Report::default();
        let Some(records) = map.keyspace(SUBSCRIPTIONS) else { return report };
        let shard_of = |name: &str| {
            map.locate_key(records, &subscription_key(name, SubscriptionKey::Settings))
        };
        for name in found.oversized.iter().take(SUBSCRIPTIONS_MAX) {
            let why = format!(
                "subscription {name} keeps no changes: its settings and partitions exceed \
                 {NAME_BYTES_MAX} bytes"
            );
            report.unheld.push((shard_of(name).id, why));
        }
        let deadline = Instant::now() + STEP_TIMEOUT;
        for Progress { name, settings, lowest, .. } in found.all.iter().take(SUBSCRIPTIONS_MAX) {
            let shard = shard_of(name);
            let Some(keyspace) = keyspace_of(map, settings) else {
                let why = format!(
                    "subscription {name} keeps no changes: its keyspace {:?} was deleted, or \
                     restored with another id",
                    settings.keyspace
                );
                report.unheld.push((shard.id, why));
                continue;
            };
            let lag_ms = HybridTime(found.version).ms().saturating_sub(HybridTime(*lowest).ms());
            let keep_ms = settings.keep_ms.min(KEEP_MS_MAX);
            // Its hold may have to yield once the history has ended, so say it before.
            if lag_ms > keyspace.history_ms / 2
                && let Some(shortage) = self.shortages(shard.id, keyspace.id.0).first()
            {
                let why = format!("subscription {name} may lose changes: {}", shortage.cause());
                report.unheld.push((shard.id, why));
            }
            let has_gap = lag_ms > keep_ms.max(keyspace.history_ms)
                || self.is_gone(keyspace, *lowest)
                || self.was_unlogged(shard, keyspace, *lowest, deadline).await;
            let lag = SubscriptionLag {
                name: name.clone(),
                keyspace: keyspace.name.clone(),
                lag: Duration::from_millis(lag_ms),
                keep: Duration::from_millis(keep_ms),
                has_gap,
                stalled_for: Duration::ZERO,
            };
            report.lags.push((shard.id, lag));
        }
        report
    }

    /// Returns whether the map or a local replica shows that changes above a version are missing.
    fn is_gone(&self, keyspace: &Keyspace, after: u64) -> bool {
        let groups = self.peers.router().parts.host.groups();
        let is_passed = |group: &Arc<Group>| {
            let logged_from = group.change_log_from();
            logged_from.is_some_and(|from| after < from.max(group.threshold(keyspace.id.0)))
        };
        keyspace.change_log_off || after < keyspace.readable_from || groups.iter().any(is_passed)
    }

    /// Returns whether a shard that this node leads refuses a reader, because the keyspace's change
    /// log was off above a version.
    async fn was_unlogged(
        &self,
        shard: &Shard,
        keyspace: &Keyspace,
        after: u64,
        deadline: Instant,
    ) -> bool {
        if !self.leads(shard.id) {
            return false;
        }
        let page = self.peers.changes(walk::changes_of(shard, keyspace.id, after), deadline).await;
        page.is_err_and(|fault| fault.reason == Reason::VersionGone)
    }
}

fn holds_of(map: &ShardMap, subscriptions: &[Progress], now: u64) -> Vec<Hold> {
    let cursors = subscriptions.iter().filter_map(|subscription| {
        let keyspace = held_id(map, &subscription.settings)?.0;
        let (version, keep_ms) = (subscription.lowest, subscription.settings.keep_ms);
        Some(Hold { keyspace, version, keep_ms })
    });
    combine(cursors, now)
}

fn holders_of(map: &ShardMap, subscriptions: &[Progress], need: &Need) -> Vec<Holder> {
    let subscribed = subscriptions.iter().take(SUBSCRIPTIONS_MAX).filter_map(|it| {
        let keyspace = Some(held_id(map, &it.settings)?.0);
        Some(Holder { keyspace, version: it.lowest, name: format!("subscription {}", it.name) })
    });
    let mut holders: Vec<Holder> = subscribed.collect();
    if let Need::Changes { cursor, .. } = need {
        let name = "a continuous backup".to_owned();
        holders.push(Holder { keyspace: None, version: *cursor, name });
    }
    holders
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
}
