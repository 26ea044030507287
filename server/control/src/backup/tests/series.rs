//! Tests what a recovery and a marker do to the backups and to the gate.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::successor::{Recovery, Successor};
use coracle_backup::{Bucket, BucketUrl, Buckets, Keys, catalog, layout};
use coracle_proto::reason::Reason;
use coracle_proto::v1::change_standby_request::Step;
use coracle_proto::v1::{self, ClusterRole};
use coracle_raft::clock::{Clock, HybridTime};
use coracle_raft::testing::WallClock;
use tokio::time::Instant;

use super::cluster::{ALLOWED, Nodes, next_controller, start};
use super::continuous::{Feed, backed_up, chain, continuous, finalize, soon};
use super::{backup, complete, create, latest, run_until, single};
use crate::api::Api;
use crate::backup::record::{Backups, Entry};
use crate::fake_cluster::Leader;
use crate::recovery::Plan;

pub(super) fn bucket(nodes: &Nodes, name: &str) -> Arc<dyn Bucket> {
    nodes.buckets.open(&BucketUrl::parse(ALLOWED).unwrap().join(name)).unwrap()
}

pub(super) async fn entry(controller: &Leader, name: &str) -> Entry {
    controller.backup.load_backups().await.unwrap().entries[name].clone()
}

pub(super) async fn series_of(controller: &Leader, name: &str) -> String {
    entry(controller, name).await.series(controller.map.current().unwrap().cluster_id())
}

async fn marker(nodes: &Nodes, name: &str, series: &str) -> Option<Successor> {
    Successor::read(&*bucket(nodes, name), series, &Keys::default()).await.unwrap()
}

async fn put_marker(nodes: &Nodes, series: &str, marker: &Successor) {
    marker.put(&*bucket(nodes, "main"), series, &Keys::default(), [0; 32]).await.unwrap();
}

/// Returns the bases and deltas of a series.
pub(super) fn contents(nodes: &Nodes, series: &str) -> BTreeMap<String, Bytes> {
    let mut objects = nodes.buckets.objects();
    objects.retain(|url, _| url.contains(series) && !url.ends_with("successor.crb"));
    objects
}

/// Like [`run_until`], with the search for markers and the gate.
async fn watch_until(controller: &Leader, reached: impl AsyncFn() -> bool) {
    tokio::select! {
        () = controller.watch_role() => panic!("the loop never ends"),
        () = controller.plane.run_gate() => panic!("the loop never ends"),
        () = run_until(controller, reached) => {}
    }
}

async fn successor(controller: &Leader) -> Option<String> {
    let backups = controller.backup.load_backups().await.unwrap();
    controller.backup.find_successor(&backups, true).await.unwrap()
}

async fn end(controller: &Leader) {
    controller.backup.end_backup(v1::EndBackupRequest { name: "main".to_owned() }).await.unwrap();
}

pub(super) fn scheduled() -> v1::BackupSettings {
    v1::BackupSettings { every_ms: 3_600_000, keep_ms: 86_400_000, ..single() }
}

fn role(controller: &Leader) -> ClusterRole {
    controller.map.current().unwrap().role()
}

/// Records that n2 is lost, and that n3 has the writes up to version 7.
async fn recover(controller: &Leader) -> u64 {
    let survivor =
        |shard| v1::Survivor { shard, node: 3, replica: shard * 10 + 3, start: 0, end: 0 };
    let plan = Plan::new(v1::RecoveryPlan {
        id: 1,
        lost: vec![2],
        map: Some(controller.records.load().await.unwrap().map),
        time_ms: WallClock.now_ms(),
        kept_upto: 7,
        survivors: vec![survivor(1), survivor(2)],
        ..Default::default()
    });
    let plan = plan.unwrap();
    let map = controller.records.record_recovery(&plan).await.unwrap();
    controller.map.update_from_proto(&map).unwrap();
    HybridTime::at_ms(plan.lost_until_ms()).0
}

/// Ends the series of `main` as a recovery without n1 does. Returns the series of that recovery.
async fn recover_elsewhere(controller: &Leader, nodes: &Nodes) -> String {
    let cluster_id = controller.map.current().unwrap().cluster_id().to_owned();
    let series = layout::series(entry(controller, "main").await.created_ms + 1_000, &cluster_id);
    let recovery = Some(Recovery { series: series.clone(), lost: vec![1], ..Recovery::default() });
    let own = series_of(controller, "main").await;
    put_marker(nodes, &own, &Successor { cluster_id, recovery, confirmed: false }).await;
    series
}

#[tokio::test]
async fn a_recovery_of_lost_nodes_retires_them_and_not_the_recovered_cluster() {
    let (controller, nodes, _feed) = backed_up().await;
    let recovered = recover_elsewhere(&controller, &nodes).await;
    bucket(&nodes, "main").put(&layout::probe(&recovered, 1, 1), Bytes::new()).await.unwrap();
    recover(&controller).await;
    let later =
        |backups: &mut Backups| backups.entries.get_mut("main").unwrap().created_ms += 9_000;
    controller.backup.change_backups(later).await.unwrap();
    watch_until(&controller, async || role(&controller) == ClusterRole::Retired).await;
    assert_eq!(marker(&nodes, "main", &recovered).await, None);
}

#[tokio::test]
async fn lost_nodes_with_only_bases_retire_instead_of_writing_the_next() {
    let (controller, nodes) = start().await;
    create(&controller, scheduled()).await.unwrap();
    recover_elsewhere(&controller, &nodes).await;
    watch_until(&controller, async || entry(&controller, "main").await.is_superseded()).await;
    assert_eq!(catalog::list(&*bucket(&nodes, "main")).await.unwrap(), []);
}

#[tokio::test]
async fn lost_nodes_with_only_bases_retire_long_before_the_next() {
    let (controller, nodes) = start().await;
    create(&controller, scheduled()).await.unwrap();
    run_until(&controller, async || backup(&controller).await.pruned_ms != 0).await;
    recover_elsewhere(&controller, &nodes).await;
    watch_until(&controller, async || role(&controller) == ClusterRole::Retired).await;
}

#[tokio::test]
async fn a_backup_that_the_recovery_did_not_know_is_marked_when_it_is_created_again() {
    let (controller, nodes) = start().await;
    finalize(&controller).await;
    let old = layout::series(1_000, controller.map.current().unwrap().cluster_id());
    let manifest = layout::manifest(&layout::base(&old, 5));
    bucket(&nodes, "main").put(&manifest, Bytes::new()).await.unwrap();
    recover(&controller).await;
    create(&controller, single()).await.unwrap();
    run_until(&controller, async || marker(&nodes, "main", &old).await.is_some()).await;
}

#[tokio::test]
async fn nodes_that_may_only_create_objects_mark_the_old_series_and_go_on() {
    let (controller, nodes, _feed) = backed_up().await;
    let old = series_of(&controller, "main").await;
    nodes.buckets.deny_reads(true);
    nodes.buckets.deny_replacing(true);
    recover(&controller).await;
    let due = entry(&controller, "main").await;
    nodes.buckets.deny_writes(true);
    assert!(controller.backup.put_due_marker(&due).await.is_err());
    nodes.buckets.deny_writes(false);
    controller.backup.put_due_marker(&due).await.unwrap();
    // As if the first answer had been lost.
    controller.backup.put_due_marker(&due).await.unwrap();
    complete(&controller).await;
    nodes.buckets.deny_reads(false);
    assert!(marker(&nodes, "main", &old).await.is_some());
}

#[tokio::test]
async fn a_marker_that_cannot_be_read_ends_the_series_too() {
    let (controller, nodes, _feed) = backed_up().await;
    create(&controller, continuous("north")).await.unwrap();
    let name = format!("{}/successor.crb", series_of(&controller, "main").await);
    bucket(&nodes, "main").put(&name, "damaged".into()).await.unwrap();
    watch_until(&controller, async || entry(&controller, "north").await.is_superseded()).await;
    assert_eq!(role(&controller), ClusterRole::Retired);
    assert_eq!(entry(&controller, "north").await.marker, None, "it may be a recovery's");
    let north = series_of(&controller, "north").await;
    assert_eq!(marker(&nodes, "north", &north).await, None);
}

#[tokio::test]
async fn a_recovery_marks_nothing_beyond_a_marker_that_it_cannot_read() {
    let (controller, nodes, _feed) = backed_up().await;
    let name = format!("{}/successor.crb", series_of(&controller, "main").await);
    bucket(&nodes, "main").put(&name, "damaged".into()).await.unwrap();
    recover(&controller).await;
    let is_blocked = async || latest(&controller).await.message.contains("make it readable");
    watch_until(&controller, is_blocked).await;
    assert_eq!(role(&controller), ClusterRole::Primary);
    bucket(&nodes, "main").delete(&name).await.unwrap();
    complete(&controller).await;
}

#[tokio::test]
async fn a_later_recovery_of_lost_nodes_that_marks_first_stops_only_the_backup() {
    let (controller, nodes) = start().await;
    create(&controller, scheduled()).await.unwrap();
    let old = series_of(&controller, "main").await;
    let lost_before = recover(&controller).await + 1;
    let recovery = Some(Recovery { lost_before, lost: vec![1, 3], ..Recovery::default() });
    put_marker(&nodes, &old, &Successor { recovery, ..Successor::standby("c") }).await;
    let is_blocked = async || latest(&controller).await.message.contains("were recovered too");
    watch_until(&controller, is_blocked).await;
    assert_eq!(successor(&controller).await, None);
    assert_eq!(latest(&controller).await.version, 0);
}

#[tokio::test]
async fn the_marker_of_an_ended_backup_stays_due() {
    for is_created_again in [false, true] {
        let (controller, nodes, _feed) = backed_up().await;
        let old = series_of(&controller, "main").await;
        recover(&controller).await;
        end(&controller).await;
        if is_created_again {
            create(&controller, single()).await.unwrap();
            let due = entry(&controller, "main").await.marker.unwrap();
            assert_eq!(due.series, std::slice::from_ref(&old));
        }
        let is_paid = async || {
            controller.backup.load_backups().await.unwrap().owing.is_empty()
                && marker(&nodes, "main", &old).await.is_some()
        };
        run_until(&controller, is_paid).await;
    }
}

#[tokio::test]
async fn a_recovery_leaves_the_old_series_as_it_was_and_marks_it_before_the_next_base() {
    let (controller, nodes, feed) = backed_up().await;
    let (old, lost) = (series_of(&controller, "main").await, soon());
    feed.write(lost, Some("lost".into()));
    run_until(&controller, async || chain(&controller).await.cursor >= lost).await;
    let before = contents(&nodes, &old);

    nodes.buckets.set_unavailable(true);
    let lost_before = recover(&controller).await;
    let has_failed = async || !backup(&controller).await.deltas.unwrap().error.is_empty();
    run_until(&controller, has_failed).await;
    let waiting = entry(&controller, "main").await;
    assert!(waiting.is_running() && waiting.job.version == 0 && waiting.complete.is_none());

    let controller = next_controller(&controller, &nodes);
    controller.plane.set_change_feed(feed.clone());
    nodes.buckets.set_unavailable(false);
    assert!(complete(&controller).await.version >= lost_before);
    let new = series_of(&controller, "main").await;
    let recovery = Some(Recovery { series: new.clone(), kept_upto: 7, lost_before, lost: vec![2] });
    assert_eq!(marker(&nodes, "main", &old).await.unwrap().recovery, recovery);
    assert_eq!(contents(&nodes, &old), before);
    let bases = catalog::list(&*bucket(&nodes, "main")).await.unwrap();
    assert_eq!(bases.into_iter().map(|it| it.series).collect::<Vec<_>>(), [old, new]);
    assert_eq!(successor(&controller).await, None);
}

#[tokio::test]
async fn a_loss_that_an_older_release_has_recorded_begins_a_series_too() {
    let (controller, nodes, _feed) = backed_up().await;
    let (old, lost_before) = (series_of(&controller, "main").await, soon());
    let changed = controller.records.change(|map, _| {
        map.losses = Some(v1::Losses { nodes: Vec::new(), lost_before, kept_upto: 7 });
        Ok(true)
    });
    controller.map.update_from_proto(&changed.await.unwrap().map).unwrap();
    let before = contents(&nodes, &old);
    run_until(&controller, async || marker(&nodes, "main", &old).await.is_some()).await;
    assert_eq!(contents(&nodes, &old), before);
}

#[tokio::test]
async fn a_recovery_does_not_hide_that_a_standby_has_taken_over() {
    let (controller, nodes, _feed) = backed_up().await;
    let (old, west) = (series_of(&controller, "main").await, Successor::standby("west"));
    put_marker(&nodes, &old, &west).await;
    recover(&controller).await;
    watch_until(&controller, async || entry(&controller, "main").await.is_superseded()).await;
    assert_eq!(role(&controller), ClusterRole::Retired);
    assert_eq!(marker(&nodes, "main", &old).await, Some(west));
    assert_eq!(catalog::list(&*bucket(&nodes, "main")).await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_superseded_cluster_marks_each_series_and_stops_after_its_last_delta() {
    let (controller, nodes, feed) = backed_up().await;
    nodes.stuck_shard.store(1, SeqCst);
    create(&controller, continuous("north")).await.unwrap();
    let (north, west) = (series_of(&controller, "north").await, Successor::standby("west"));
    put_marker(&nodes, &series_of(&controller, "main").await, &west).await;
    let has_stopped = async || {
        let retirement = controller.records.load_standby().await.unwrap().1.retirement;
        let last = retirement.map_or(0, |it| it.final_version);
        last != 0
            && chain(&controller).await.cursor >= last
            && marker(&nodes, "north", &north).await.as_ref() == Some(&west)
    };
    watch_until(&controller, has_stopped).await;

    nodes.stuck_shard.store(0, SeqCst);
    feed.write(soon(), None);
    let (before, began) = (contents(&nodes, "/main/"), Instant::now());
    // The loops begin with a round, so this outlasts the next delta.
    watch_until(&controller, async || began.elapsed() > Duration::from_secs(1)).await;
    assert_eq!(contents(&nodes, "/main/"), before);
    assert_eq!(entry(&controller, "north").await.job.state(), v1::OperationState::Cancelled);
    assert!(backup(&controller).await.deltas.unwrap().error.contains("has taken over"));
    assert_eq!(create(&controller, single()).await.unwrap_err().reason, Reason::Conflict);
}

#[tokio::test]
async fn lost_nodes_that_start_serve_nothing_before_they_retire() {
    let (controller, nodes, _feed) = backed_up().await;
    recover_elsewhere(&controller, &nodes).await;
    nodes.buckets.set_delay(Duration::from_millis(200));
    controller.plane.hold_requests();
    let is_released = async || {
        assert!(controller.map.current().unwrap().check_primary().is_err());
        !controller.map.is_held()
    };
    watch_until(&controller, is_released).await;
    assert_eq!(role(&controller), ClusterRole::Retired);
}

#[tokio::test]
async fn lost_nodes_with_only_a_base_heed_a_confirmed_marker_before_they_serve() {
    let recovery = || Some(Recovery { lost: vec![1], ..Recovery::default() });
    for (confirmed, recovery, is_away, expected) in [
        (true, None, false, ClusterRole::Retired),
        (false, None, false, ClusterRole::Primary),
        (true, None, true, ClusterRole::Primary),
        (true, recovery(), false, ClusterRole::Retired),
        (false, recovery(), false, ClusterRole::Primary),
    ] {
        let (controller, nodes) = start().await;
        create(&controller, single()).await.unwrap();
        complete(&controller).await;
        let marker = Successor { confirmed, recovery, ..Successor::standby("restored") };
        put_marker(&nodes, &series_of(&controller, "main").await, &marker).await;
        nodes.buckets.set_unavailable(is_away);
        controller.plane.hold_requests();
        assert!(controller.map.is_held());
        watch_until(&controller, async || !controller.map.is_held()).await;
        assert_eq!(role(&controller), expected);
    }
}

#[tokio::test]
async fn only_a_backup_holds_requests_and_a_bucket_that_hangs_only_briefly() {
    let (controller, nodes, _feed) = backed_up().await;
    let serves = async || controller.map.current().unwrap().check_primary().is_ok();
    for delay_ms in [300, 3_600_000] {
        nodes.buckets.set_delay(Duration::from_millis(delay_ms));
        let controller = next_controller(&controller, &nodes);
        controller.plane.hold_requests();
        assert!(!serves().await);
        watch_until(&controller, async || serves().await).await;
        let began = Instant::now();
        let has_searched_again = async || {
            assert!(
                Api::new(&controller).answer_look().is_ok(),
                "a node that restarts now would wait"
            );
            began.elapsed() > Duration::from_millis(2_500)
        };
        watch_until(&controller, has_searched_again).await;
    }

    end(&controller).await;
    watch_until(&controller, async || !controller.map.current().unwrap().has_deltas()).await;
    controller.plane.hold_requests();
    assert!(serves().await);
}

#[tokio::test]
async fn the_marker_of_a_drill_stays_behind_when_a_backup_becomes_continuous() {
    let (controller, nodes) = start().await;
    controller.plane.set_change_feed(Arc::new(Feed::default()));
    finalize(&controller).await;
    create(&controller, scheduled()).await.unwrap();
    complete(&controller).await;
    put_marker(&nodes, &series_of(&controller, "main").await, &Successor::standby("drill")).await;
    create(&controller, continuous("main")).await.unwrap();
    assert_eq!(successor(&controller).await, None);
    complete(&controller).await;
}

#[tokio::test]
async fn a_cluster_that_was_retired_by_mistake_warns_and_reopens_once_the_marker_is_gone() {
    let (controller, nodes, _feed) = backed_up().await;
    let old = series_of(&controller, "main").await;
    let drill = recover_elsewhere(&controller, &nodes).await;
    bucket(&nodes, "main").put(&layout::probe(&drill, 1, 1), Bytes::new()).await.unwrap();
    watch_until(&controller, async || controller.standby_warning().is_some()).await;
    let reopen = async || {
        let request = v1::ChangeStandbyRequest { fence: 0, step: Some(Step::Reopen(0)) };
        Api::new(&controller).change_standby(request).await
    };
    let (marker, refusal) = (format!("{old}/successor.crb"), reopen().await.unwrap_err());
    assert!(refusal.message.contains(&marker), "{refusal}");
    bucket(&nodes, "main").delete(&marker).await.unwrap();
    nodes.buckets.set_unavailable(true);
    assert_eq!(reopen().await.unwrap_err().reason, Reason::BucketUnusable);
    nodes.buckets.set_unavailable(false);
    reopen().await.unwrap();

    let is_whole = async || {
        controller.standby_warning().is_none() && backup(&controller).await.complete.is_some()
    };
    watch_until(&controller, is_whole).await;
    assert_eq!((role(&controller), successor(&controller).await), (ClusterRole::Primary, None));
    assert!(series_of(&controller, "main").await > drill);
}
