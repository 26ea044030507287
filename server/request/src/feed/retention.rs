//! Keeps the history that subscriptions have not acknowledged, and measures their lag.
//!
//! Each node learns all cursors (see `sharing`), and replicates each keyspace's lowest as a hold to
//! the shards that it leads. All shards get the same version, because a merge keeps the higher GC
//! threshold. A hold names the version at which the cursors were read, so one from before a `seek`
//! cannot replace one from after it.
//!
//! Each ring has its own subscriptions and rounds, so an outage of one holds no history in another.
//! A node takes part only in the rings in which it leads a shard.
//!
//! While rounds keep failing, any keyspace may have a subscription that no round has seen, so the
//! shards hold them all.
//!
//! The controller does not read the cursors, because holds would then depend on the meta group.

mod rounds;
mod sharing;
mod stalls;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_proto::feed_keys::{
    KEEP_MS_MAX, Progress, SUBSCRIPTIONS_MAX, SubscriptionKey, subscription_key,
};
use coracle_proto::peer;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{Keyspace, KeyspaceId, RingId, Shard, ShardId, ShardMap};
use coracle_raft::clock::HybridTime;
use coracle_raft::command::Hold;
use coracle_raft::group::Group;
use futures_util::future::{BoxFuture, join, join_all};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::peers::FeedPeers;
use super::subscriptions::{self, NAME_BYTES_MAX, Subscriptions, held_id, keyspace_of};
use super::walk;
use crate::holds::backups::Need;
use crate::holds::names::Holder;
use crate::holds::room::FullDisks;
use crate::holds::setter::{HoldSetter, STEP_TIMEOUT};
use crate::route::{FAN_OUT_MAX, rings};
pub use rounds::SubscriptionLag;
use rounds::{Report, Rounds};
use stalls::OBSERVED_LAG;

/// Interval between rounds: a sixth of the shortest history that a subscription accepts.
const INTERVAL: Duration = Duration::from_secs(10);
/// Failed rounds in a row from which all keyspaces are held and the failure is reported. An
/// election can fail one, and two end well within the shortest history that a subscription accepts.
const FAILED_ROUNDS_MIN: u32 = 2;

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

/// A node's rounds over the cursors of subscriptions.
pub struct Retention {
    peers: Arc<FeedPeers>,
    /// Replicates the holds that the rounds find, with those of the other holders.
    pub holds: HoldSetter,
    rounds: Mutex<BTreeMap<RingId, Arc<Rounds>>>,
}

impl Retention {
    /// Creates it. Nothing changes by itself before [`Retention::run`].
    pub fn new(peers: Arc<FeedPeers>, full_disks: FullDisks) -> Arc<Retention> {
        let (router, is_enabled) = (peers.router().clone(), peers.check_enabled().is_ok());
        let holds = HoldSetter::new(router, peers.leader.holds.clone(), full_disks, is_enabled);
        Arc::new(Retention { peers, holds, rounds: Mutex::default() })
    }

    fn rounds_of(&self, ring: RingId) -> Arc<Rounds> {
        self.rounds.lock().entry(ring).or_insert_with(|| Arc::new(Rounds::new(ring))).clone()
    }

    /// Returns the rounds of all rings, and forgets those of removed ones.
    fn all_rounds(&self) -> Vec<Arc<Rounds>> {
        let ids = {
            // Read under the lock, or the rounds of a new ring could be forgotten while they run.
            let mut rounds = self.rounds.lock();
            let ids = rings::ids(self.peers.router().map());
            rounds.retain(|id, _| ids.contains(id));
            ids
        };
        ids.into_iter().map(|id| self.rounds_of(id)).collect()
    }

    /// Returns the subscriptions whose keys lie in a shard that this node leads.
    pub fn subscriptions(&self) -> Vec<SubscriptionLag> {
        self.all_rounds().iter().flat_map(|rounds| self.subscriptions_in(rounds)).collect()
    }

    fn subscriptions_in(&self, rounds: &Rounds) -> Vec<SubscriptionLag> {
        let lags = rounds.report.lock().lags.clone();
        let stalled = rounds.stalled_for.lock().clone();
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
        for rounds in self.all_rounds() {
            self.find_stalls_in(&rounds).await;
        }
    }

    async fn find_stalls_in(&self, rounds: &Rounds) {
        let map = self.peers.router().map().current().filter(|map| map.check_primary().is_ok());
        let store = map.as_ref().and_then(|map| map.ring(rounds.ring).subscriptions());
        let mut stalls = rounds.stalls.lock().await;
        let Some(store) = store.filter(|it| it.fence == 0) else {
            (*stalls, *rounds.stalled_for.lock()) = Default::default();
            return;
        };
        let lagging = |it: &SubscriptionLag| it.lag >= OBSERVED_LAG.min(it.keep / 4) && !it.has_gap;
        let names = self.subscriptions_in(rounds).into_iter().filter(lagging).map(|it| it.name);
        let names = names.collect();
        let stalled_for = stalls.round(&self.peers, store, names).await;
        *rounds.stalled_for.lock() = stalled_for;
    }

    /// Returns whether the last round found this subscription with its keyspace, in any shard.
    /// `ring` is as in [`SubscriptionLag`].
    pub fn has_subscription(&self, ring: &str, name: &str) -> bool {
        let is_it = |(_, lag): &(ShardId, SubscriptionLag)| lag.name == name && lag.ring == ring;
        self.all_rounds().iter().any(|rounds| rounds.report.lock().lags.iter().any(is_it))
    }

    /// Describes the holds that are not kept: all of a ring while its rounds keep failing, and
    /// those of single subscriptions whose keys lie in a shard that this node leads.
    pub fn unheld(&self) -> Vec<String> {
        let Ok(map) = self.peers.router().current_map() else { return Vec::new() };
        self.all_rounds().iter().flat_map(|rounds| self.unheld_in(&map, rounds)).collect()
    }

    fn unheld_in(&self, map: &ShardMap, rounds: &Rounds) -> Vec<String> {
        let report = rounds.report.lock();
        // The first subscription creates that keyspace, so without it none can lose changes.
        let may_have_any = map.ring(rounds.ring).subscriptions().is_some();
        if may_have_any && report.failed_rounds >= FAILED_ROUNDS_MIN {
            let of_ring = of_ring(map, rounds.ring);
            return vec![format!("nodes cannot read the subscriptions{of_ring}: {}", report.error)];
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
        let rounds = rings::run_for_each(self.peers.router().map(), |ring| self.run_rounds(ring));
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            _ = join(rounds, self.holds.run()) => {}
        }
    }

    async fn run_rounds(&self, ring: RingId) {
        let (router, rounds) = (self.peers.router(), self.rounds_of(ring));
        let (mut has_failed, mut last_role) = (false, None);
        sleep(INTERVAL).await;
        loop {
            // After a promotion, a shared read could lack the last imported subscriptions.
            let role = router.map().current().map(|map| map.role());
            let shares = std::mem::replace(&mut last_role, role) == role && !has_failed;
            let occasion = if shares { Occasion::Common } else { Occasion::Own };
            let result = self.round_on(&rounds, occasion).await;
            if let (Err(fault), false) = (&result, has_failed) {
                let of_ring = router.map().current().map(|map| of_ring(&map, ring));
                let of_ring = of_ring.unwrap_or_default();
                tracing::warn!(%fault, "cannot read the subscriptions{of_ring}: their holds stay");
            }
            has_failed = result.is_err();
            self.find_stalls_in(&rounds).await;
            sleep(sharing::until_next_round(router.now_ms(), INTERVAL)).await;
        }
    }

    /// Reads the cursors, and updates the holds of the shards that this node leads. Returns the
    /// first error of any ring.
    pub async fn round(&self) -> Result<(), Fault> {
        let mut result = Ok(());
        for rounds in self.all_rounds() {
            let own = self.round_on(&rounds, Occasion::Own).await;
            result = result.and(own);
        }
        result
    }

    async fn round_on(&self, rounds: &Rounds, occasion: Occasion) -> Result<(), Fault> {
        // Before the cursors are read, so that the round sees every imported subscription.
        let past_imports = crate::import::groups_past_imports(self.peers.router(), rounds.ring);
        let result = self.run_round(rounds, occasion).await;
        // Imports keep the history until holds do: those of the cursors, or of all keyspaces.
        let failed_rounds = rounds.report.lock().failed_rounds;
        if failed_rounds == 0 || failed_rounds >= FAILED_ROUNDS_MIN {
            crate::import::end_imports(&past_imports).await;
        }
        result
    }

    /// Runs a ring's round because its continuous backup begins. The node must have the
    /// controller's map.
    pub async fn round_for_backup(&self, ring: RingId) -> Result<(), Fault> {
        self.run_round(&self.rounds_of(ring), Occasion::Backup).await
    }

    async fn run_round(&self, rounds: &Rounds, occasion: Occasion) -> Result<(), Fault> {
        let (router, ring) = (self.peers.router(), rounds.ring);
        let is_for_backup = occasion == Occasion::Backup;
        let _running = self.holds.lock(ring).await;
        // Before the cursors are read: a shard's previous leader may have seen newer ones.
        let mut groups = router.led_groups();
        groups.retain(|group| rings::of_group(group) == Some(ring));
        if groups.is_empty() || self.peers.check_enabled().is_err() {
            *rounds.report.lock() = Report::default();
            self.peers.leader.holds.holders.0.lock().remove(&ring);
            return Ok(());
        }
        let records = walk::subscriptions(router.current_map()?.ring(ring)).cloned();
        let was_absent = rounds.was_absent.swap(records.is_none(), Ordering::Relaxed);
        let read = match (records, was_absent || is_for_backup) {
            (Some(records), _) => self.learn_cursors(rounds, &records, &groups, occasion).await,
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
                self.on_failure(rounds, &map, &groups, &fault).await;
                return Err(fault);
            }
        };
        let holds = holds_of(&map, ring, &found.all, found.version);
        let need = self.holds.need_of_backups(ring, &groups, is_for_backup).await;
        self.peers
            .leader
            .holds
            .holders
            .0
            .lock()
            .insert(ring, holders_of(&map, ring, &found.all, &need));
        let mut updates = Vec::new();
        for group in &groups {
            let update = self.holds.update(group, holds.clone(), &need, found.version);
            updates.push(timeout(STEP_TIMEOUT, update));
        }
        // The next round checks again, whatever the outcome.
        join_all(updates).await;
        let report = self.report_of(&map, ring, &found).await;
        *rounds.report.lock() = report;
        Ok(())
    }

    /// Returns all subscriptions, as of no earlier than the holds of `groups`. A shard would ignore
    /// older ones.
    async fn learn_cursors(
        &self,
        rounds: &Rounds,
        records: &Keyspace,
        groups: &[Arc<Group>],
        occasion: Occasion,
    ) -> Result<Subscriptions, Fault> {
        let read_at = groups.iter().map(|group| group.holds_with_read_at().1).max().unwrap_or(0);
        if occasion == Occasion::Common
            && let Some(found) = sharing::ask(&self.peers, records, read_at).await
        {
            return Ok(found);
        }
        self.read_cursors(rounds, records, read_at).await
    }

    /// Serves the round of any node.
    async fn read_for_all(
        &self,
        request: peer::SubscriptionsRequest,
    ) -> Option<peer::Subscriptions> {
        let map = self.peers.router().map().current()?;
        let ring = map.keyspace_by_id(KeyspaceId(request.keyspace))?.ring;
        let records =
            walk::subscriptions(map.ring(ring)).filter(|it| it.id.0 == request.keyspace)?;
        let rounds = &self.rounds_of(ring);
        let read = async { self.read_cursors(rounds, records, request.version_min).await.ok() };
        rounds.shared.serve(request, read).await
    }

    /// Reads all subscriptions. A scan costs each quiet shard a log entry, so one that found
    /// nothing is repeated only after a change, or if its version is below `read_at`.
    async fn read_cursors(
        &self,
        rounds: &Rounds,
        records: &Keyspace,
        read_at: u64,
    ) -> Result<Subscriptions, Fault> {
        let empty_at = rounds.empty_at.lock().take();
        let found = match empty_at.filter(|(id, version)| *id == records.id && *version >= read_at)
        {
            Some((_, version)) if self.is_unchanged(records, version).await => {
                Subscriptions { version, ..Default::default() }
            }
            _ => subscriptions::read(self.peers.router(), records).await?,
        };
        let is_empty = found.all.is_empty() && found.oversized.is_empty();
        // A standby's imports arrive below the version of the scan.
        let is_empty = is_empty && self.peers.router().current_map()?.check_primary().is_ok();
        *rounds.empty_at.lock() = is_empty.then_some((records.id, found.version));
        Ok(found)
    }

    /// Returns whether all shards of a keyspace report no change of it above a version.
    async fn is_unchanged(&self, keyspace: &Keyspace, after: u64) -> bool {
        let Ok(map) = self.peers.router().current_map() else { return false };
        let deadline = Instant::now() + STEP_TIMEOUT;
        for shards in map.ring(keyspace.ring).shards().chunks(FAN_OUT_MAX) {
            let mut reads = Vec::new();
            for shard in shards {
                let request = walk::changes_of(shard, keyspace.id, after);
                reads.push(walk::is_unchanged(&self.peers, request, deadline));
            }
            if join_all(reads).await.contains(&false) {
                return false;
            }
        }
        true
    }

    /// Counts a failed round, and holds all keyspaces once rounds keep failing.
    async fn on_failure(
        &self,
        rounds: &Rounds,
        map: &ShardMap,
        groups: &[Arc<Group>],
        fault: &Fault,
    ) {
        let failed_rounds = {
            let mut report = rounds.report.lock();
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
                    self.holds.hold_all(map, rounds.ring, group).await;
                } else {
                    self.holds.release_for_scans(group).await;
                }
            }));
        }
        join_all(updates).await;
    }

    fn leads(&self, shard: ShardId) -> bool {
        self.peers.router().parts.host.group(shard).is_some_and(|group| group.leads())
    }

    async fn report_of(&self, map: &ShardMap, ring: RingId, found: &Subscriptions) -> Report {
        let mut report = Report::default();
        let Some(records) = map.ring(ring).subscriptions() else { return report };
        let of_ring = of_ring(map, ring);
        let shard_of = |name: &str| {
            map.locate_key(records, &subscription_key(name, SubscriptionKey::Settings))
        };
        for name in found.oversized.iter().take(SUBSCRIPTIONS_MAX) {
            let why = format!(
                "subscription {name}{of_ring} keeps no changes: its settings and partitions exceed \
                 {NAME_BYTES_MAX} bytes"
            );
            report.unheld.push((shard_of(name).id, why));
        }
        let deadline = Instant::now() + STEP_TIMEOUT;
        for Progress { name, settings, lowest, .. } in found.all.iter().take(SUBSCRIPTIONS_MAX) {
            let shard = shard_of(name);
            let Some(keyspace) = keyspace_of(map, ring, settings) else {
                let cause = match map.keyspace(&settings.keyspace) {
                    Some(other) if other.ring != ring => "belongs to another ring",
                    _ => "was deleted, or restored with another id",
                };
                let why = format!(
                    "subscription {name}{of_ring} keeps no changes: its keyspace {:?} {cause}",
                    settings.keyspace
                );
                report.unheld.push((shard.id, why));
                continue;
            };
            let lag_ms = HybridTime(found.version).ms().saturating_sub(HybridTime(*lowest).ms());
            let keep_ms = settings.keep_ms.min(KEEP_MS_MAX);
            let has_gap = lag_ms > keep_ms.max(keyspace.history_ms)
                || self.is_gone(keyspace, *lowest)
                || self.was_unlogged(shard, keyspace, *lowest, deadline).await;
            let lag = SubscriptionLag {
                name: name.clone(),
                ring: rings::label(map.ring(ring)).to_owned(),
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
        let mut groups = self.peers.router().parts.host.groups();
        groups.retain(|group| rings::of_group(group) == Some(keyspace.ring));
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

/// Returns the words that follow a subscription in a message; none in the ring `default`.
fn of_ring(map: &ShardMap, ring: RingId) -> String {
    match rings::label(map.ring(ring)) {
        "" => String::new(),
        name => format!(" of ring {name}"),
    }
}

fn holds_of(map: &ShardMap, ring: RingId, subscriptions: &[Progress], now: u64) -> Vec<Hold> {
    let cursors = subscriptions.iter().filter_map(|subscription| {
        let keyspace = held_id(map, ring, &subscription.settings)?.0;
        let (version, keep_ms) = (subscription.lowest, subscription.settings.keep_ms);
        Some(Hold { keyspace, version, keep_ms })
    });
    combine(cursors, now)
}

fn holders_of(
    map: &ShardMap,
    ring: RingId,
    subscriptions: &[Progress],
    need: &Need,
) -> Vec<Holder> {
    let of_ring = of_ring(map, ring);
    let subscribed = subscriptions.iter().take(SUBSCRIPTIONS_MAX).filter_map(|it| {
        let keyspace = Some(held_id(map, ring, &it.settings)?.0);
        let name = format!("subscription {}{of_ring}", it.name);
        Some(Holder { keyspace, version: it.lowest, name })
    });
    let mut holders: Vec<Holder> = subscribed.collect();
    if let Need::Changes { cursor } = need {
        let name = format!("a continuous backup{of_ring}");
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
}
