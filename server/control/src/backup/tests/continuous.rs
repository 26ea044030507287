//! Tests continuous backups against a scripted change feed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::delta::{Change, Series};
use coracle_backup::{BucketUrl, Buckets, Keys};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{DEFAULT_RING_ID, RingId};
use coracle_proto::{peer, v1};
use coracle_raft::clock::{Clock, HybridTime};
use coracle_raft::testing::WallClock;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

use super::cluster::{ALLOWED, FOLDER, Nodes, next_controller, start};
use super::{backup, complete, create, run_until, single};
use crate::backup::record::Backups;
use crate::backup::testing::keyspace;
use crate::fake_cluster::Leader;
use crate::{ChangeFeed, FeedPlace, KeyspaceArc};

pub(super) const USERS: u32 = 2;
/// Where the feed's only shard turns out to be split.
const SPLIT: u64 = 1 << 63;
const RING: KeyspaceArc = KeyspaceArc { keyspace: USERS, start: 0, end: 0 };

/// The change log of the keyspace [`USERS`]. A page has one change.
#[derive(Default)]
pub(super) struct Feed {
    /// By ascending version.
    pub(super) log: Mutex<Vec<v1::Change>>,
    /// The GC threshold.
    oldest: AtomicU64,
    has_holds: AtomicBool,
}

impl Feed {
    pub(super) fn write(&self, version: u64, value: Option<Bytes>) {
        let mut log = self.log.lock();
        let (key, position) = (format!("k{}", log.len() % 3), (log.len() as u64 % 2) * SPLIT);
        let entry = value.map(|value| v1::Entry { value, version, expires_at_ms: 7 });
        log.push(v1::Change { key: key.into(), version, entry, position, ..Default::default() });
    }
}

impl ChangeFeed for Feed {
    fn changed(
        &self,
        _: RingId,
        _: Vec<u32>,
        after: u64,
    ) -> BoxFuture<'static, Result<Vec<KeyspaceArc>, Fault>> {
        let has_changed = self.log.lock().iter().any(|change| change.version > after);
        ready(Ok(if has_changed { vec![RING] } else { Vec::new() })).boxed()
    }

    fn changes(
        &self,
        place: FeedPlace,
        reach: u64,
        _: bool,
    ) -> BoxFuture<'static, Result<peer::ChangesResponse, Fault>> {
        if place.after < self.oldest.load(SeqCst) {
            return ready(Err(Fault::new(Reason::VersionGone, "gone"))).boxed();
        }
        let (log, start) = (self.log.lock(), place.arc.start);
        let next = log.iter().find(|it| it.position == start && it.version > place.after);
        let next = next.filter(|it| it.version <= reach);
        let page = peer::ChangesResponse {
            end: if start == 0 { SPLIT } else { 0 },
            changes: next.iter().map(|change| change.encode_to_vec().into()).collect(),
            upto: next.map_or(reach, |change| change.version),
            more: next.is_some(),
            ..Default::default()
        };
        ready(Ok(page)).boxed()
    }

    fn renew_holds(&self, _: RingId) -> BoxFuture<'static, Result<(), Fault>> {
        self.has_holds.store(true, SeqCst);
        ready(Ok(())).boxed()
    }
}

pub(super) fn continuous(name: &str) -> v1::BackupSettings {
    v1::BackupSettings { name: name.to_owned(), continuous: true, ..single() }
}

/// Creates the keyspace.
pub(super) async fn finalize(controller: &Leader) {
    let changed = controller.records.change(|map, _| {
        let kind = Some(v1::entity_rule::Kind::Whole(v1::WholeKey {}));
        let entity_rule = Some(v1::EntityRule { kind });
        map.keyspaces.push(v1::Keyspace { entity_rule, ..keyspace(USERS, "users") });
        Ok(true)
    });
    changed.await.unwrap();
}

/// Starts a controller whose continuous backup has a complete base.
pub(super) async fn backed_up() -> (Leader, Arc<Nodes>, Arc<Feed>) {
    let ((controller, nodes), feed) = (start().await, Arc::new(Feed::default()));
    controller.plane.set_change_feed(feed.clone());
    finalize(&controller).await;
    create(&controller, continuous("main")).await.unwrap();
    complete(&controller).await;
    assert!(feed.has_holds.load(SeqCst), "the holds precede the base");
    (controller, nodes, feed)
}

pub(super) async fn chain(controller: &Leader) -> peer::DeltaChain {
    controller.backup.load_backups().await.unwrap().entries["main"].chain.clone()
}

/// Returns a version above all that were fixed so far.
pub(super) fn soon() -> u64 {
    HybridTime::at_ms(WallClock.now_ms() + 5).0
}

/// Deletes all deltas, and lets the chain begin at an earlier version.
pub(super) async fn rewind(controller: &Leader, nodes: &Nodes, began: u64) {
    nodes.buckets.objects().keys().filter(|name| name.contains("/delta/")).for_each(|name| {
        nodes.buckets.remove(name);
    });
    let rewind = |backups: &mut Backups| {
        let chain = &mut backups.entries.get_mut("main").unwrap().chain;
        (chain.began, chain.cursor) = (began, began);
        chain.keyspaces.iter_mut().for_each(|keyspace| keyspace.since = began);
    };
    controller.backup.change_backups(rewind).await.unwrap();
}

/// Returns a change of the feed as a delta holds it.
pub(super) fn stored(change: &v1::Change) -> Change {
    Change {
        keyspace: USERS,
        key: change.key.clone(),
        value: change.entry.as_ref().map(|entry| entry.value.clone()),
        version: change.version,
        expires_at_ms: if change.entry.is_some() { 7 } else { 0 },
    }
}

async fn series(nodes: &Nodes) -> Series {
    let bucket = nodes.buckets.open(&BucketUrl::parse(ALLOWED).unwrap().join("main")).unwrap();
    Series::all(&bucket, &Keys::default()).await.unwrap().remove(0)
}

/// Checks that the bucket has exactly the feed's changes up to the cursor. Returns how many deltas
/// hold them.
pub(super) async fn check_chain(controller: &Leader, nodes: &Nodes, feed: &Feed) -> usize {
    let (recorded, series) = (chain(controller).await, series(nodes).await);
    let chain = series.chain(recorded.began, recorded.cursor).await.unwrap();
    assert_eq!((chain.end, &chain.hole), (recorded.cursor, &None));
    let (mut changes, mut found) = (series.changes(&chain, None), Vec::new());
    while let Some(batch) = changes.next().await.unwrap() {
        found.extend(batch.changes);
    }
    found.sort_by_key(|change| change.version);
    let written: Vec<Change> = feed.log.lock().iter().map(stored).collect();
    assert!(found == written, "{} changes were written, {} found", written.len(), found.len());
    chain.links.len()
}

#[tokio::test]
async fn the_chain_equals_the_writes_under_a_failing_bucket_and_a_new_controller() {
    let (controller, nodes, feed) = backed_up().await;
    nodes.buckets.set_unavailable(true);
    let first = soon();
    feed.write(first, Some(vec![1; 300 << 10].into()));
    feed.write(first + 1, None);
    feed.write(first + 2, Some(Bytes::new()));
    let has_failed = async || !backup(&controller).await.deltas.unwrap().error.is_empty();
    run_until(&controller, has_failed).await;
    let cursor = chain(&controller).await.cursor;
    assert!(cursor < first, "the cursor waits for the put");
    assert_eq!(controller.plane.backup_cursor(DEFAULT_RING_ID).await.unwrap(), Some(cursor));

    let controller = next_controller(&controller, &nodes);
    controller.plane.set_change_feed(feed.clone());
    nodes.buckets.set_unavailable(false);
    nodes.buckets.lose_put_answers(1);
    let last = soon().max(first + 3);
    feed.write(last, Some("last".into()));
    run_until(&controller, async || chain(&controller).await.cursor >= last).await;
    check_chain(&controller, &nodes, &feed).await;
    let deltas = backup(&controller).await.deltas.unwrap();
    assert!(deltas.restorable_ms >= HybridTime(last).ms() && deltas.gaps.is_empty(), "{deltas:?}");
}

#[tokio::test]
async fn no_delta_goes_to_a_folder_that_loses_its_mount_before_the_first_one() {
    let ((controller, nodes), feed) = (start().await, Arc::new(Feed::default()));
    controller.plane.set_change_feed(feed.clone());
    finalize(&controller).await;
    nodes.stuck_shard.store(1, SeqCst);
    let settings = v1::BackupSettings { url: FOLDER.to_owned(), ..continuous("main") };
    create(&controller, settings).await.unwrap();
    let deltas = || nodes.buckets.objects().into_keys().filter(|name| name.contains("/delta/"));
    // Without the loops, the chain begins and no delta follows.
    let backups = controller.backup.load_backups().await.unwrap();
    controller.backup.begin_attempt(&backups.entries["main"]).await.unwrap();
    let objects = nodes.buckets.objects();
    assert!(objects.keys().any(|name| name.ends_with("/begun")));
    objects.keys().for_each(|name| drop(nodes.buckets.remove(name)));
    run_until(&controller, async || {
        assert_eq!(deltas().next(), None, "a delta went to the node's own disk");
        backup(&controller).await.deltas.is_some_and(|it| it.error.contains("does not see"))
    })
    .await;

    // Like a series of release 0.6.0, it has no sign, and gets one from its base.
    nodes.stuck_shard.store(0, SeqCst);
    run_until(&controller, async || deltas().next().is_some()).await;
    assert!(backup(&controller).await.complete.is_some(), "only a base ends the refusal");
}

#[tokio::test]
async fn a_backlog_is_cut_into_minutes_and_idle_rounds_fix_no_version() {
    let (controller, nodes, feed) = backed_up().await;
    let (now, seconds) = (soon(), |count: u64| HybridTime::at_ms(count * 1_000).0);
    let began = now - seconds(150);
    rewind(&controller, &nodes, began).await;
    (1..10).for_each(|step| feed.write(began + seconds(step * 10), Some("value".into())));
    let idle_from = Mutex::new(None);
    let has_idled = async || {
        if chain(&controller).await.cursor < now - seconds(1) {
            return false;
        }
        let fixes = nodes.fixes.load(SeqCst);
        let (at, then) = *idle_from.lock().get_or_insert((Instant::now(), fixes));
        assert_eq!(fixes, then, "an idle round fixed a version");
        at.elapsed() > Duration::from_millis(2_500)
    };
    run_until(&controller, has_idled).await;
    assert!(check_chain(&controller, &nodes, &feed).await >= 3);
}

#[tokio::test]
async fn one_delta_covers_a_long_sleep() {
    let (controller, nodes, feed) = backed_up().await;
    let now = soon();
    let began = now - HybridTime::at_ms(10 * 3_600_000).0;
    rewind(&controller, &nodes, began).await;
    feed.write(began + 1, Some("before".into()));
    feed.write(now - HybridTime::at_ms(1_000).0, Some("after".into()));
    run_until(&controller, async || chain(&controller).await.cursor >= now).await;
    let deltas = check_chain(&controller, &nodes, &feed).await;
    assert!(deltas <= 4, "{deltas} deltas");
}

#[tokio::test]
async fn a_change_of_the_state_alone_ends_the_idle_time() {
    let (controller, nodes, _feed) = backed_up().await;
    let (cursors, changed) = (Mutex::new(BTreeSet::new()), Mutex::new(None));
    let is_written = async || {
        let cursor = chain(&controller).await.cursor;
        cursors.lock().insert(cursor);
        // The idle time begins after the second delta.
        if cursors.lock().len() < 3 {
            return false;
        }
        let changed_at: Option<Instant> = *changed.lock();
        let Some(changed_at) = changed_at else {
            let change = controller.records.change(|map, _| {
                let users = map.keyspaces.iter_mut().find(|it| it.id == USERS).unwrap();
                (users.history_ms, users.revision) = (77_000, 2);
                Ok(true)
            });
            change.await.unwrap();
            *changed.lock() = Some(Instant::now());
            return false;
        };
        assert!(changed_at.elapsed() < Duration::from_secs(15), "the rounds stay idle");
        let series = series(&nodes).await;
        let newest = series.open(series.newest().await.unwrap().unwrap()).await.unwrap();
        series.state(&newest).await.unwrap().keyspaces.iter().any(|it| it.history_ms == 77_000)
    };
    run_until(&controller, is_written).await;
}

#[tokio::test]
async fn dropped_changes_are_a_gap_until_the_base_that_they_start() {
    let (controller, nodes, feed) = backed_up().await;
    let (first, lost) = (backup(&controller).await.complete.unwrap(), soon());
    feed.write(lost, None);
    feed.oldest.store(lost, SeqCst);
    nodes.stuck_shard.store(1, SeqCst);
    let is_reported =
        async || controller.backup.warnings().iter().any(|it| it.name == "backup_gap");
    run_until(&controller, is_reported).await;
    let deltas = backup(&controller).await.deltas.unwrap();
    assert!(deltas.gaps == ["users"] && deltas.restorable_ms < HybridTime(lost).ms(), "{deltas:?}");
    let series = series(&nodes).await;
    let newest = series.open(series.newest().await.unwrap().unwrap()).await.unwrap();
    assert!(series.state(&newest).await.unwrap().since(USERS) > Some(first.version));

    nodes.stuck_shard.store(0, SeqCst);
    run_until(&controller, async || backup(&controller).await.deltas.unwrap().gaps.is_empty())
        .await;
    assert!(controller.backup.metrics.backup_gaps.get() > 0);
    assert!(backup(&controller).await.complete.unwrap().id > first.id);
}

#[tokio::test]
async fn deltas_need_a_free_place_and_end_only_on_request() {
    let (controller, _nodes) = start().await;
    let refusal =
        async |name: &str| create(&controller, continuous(name)).await.unwrap_err().reason;
    finalize(&controller).await;
    for name in ["main", "second"] {
        let id = create(&controller, continuous(name)).await.unwrap().id;
        controller.backup.cancel_backup_job(id).await.unwrap();
    }
    assert_eq!(refusal("third").await, Reason::Conflict);
    for sets_continuous in [false, true] {
        let request = v1::CreateBackupRequest {
            settings: Some(single()),
            sets_continuous,
            ..Default::default()
        };
        let backup = controller.backup.create_backup(request).await.unwrap().backup.unwrap();
        assert_eq!(backup.deltas.is_none(), sets_continuous);
        controller.backup.cancel_backup_job(backup.latest.unwrap().id).await.unwrap();
    }
    let end = v1::EndBackupRequest { name: "second".to_owned() };
    controller.backup.end_backup(end).await.unwrap();
    assert_eq!(
        controller.plane.backup_cursor(DEFAULT_RING_ID).await.unwrap(),
        None,
        "the holds end"
    );
}
