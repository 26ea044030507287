//! Runs the loops of backups against scripted nodes and a bucket in memory.

#![allow(clippy::disallowed_methods, reason = "the host runs on the real env")]

mod cluster;
mod continuous;
mod parts;
mod rings;
mod rivals;
mod series;

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::base::Base;
use coracle_backup::{BucketUrl, Buckets, Keys, catalog};
use coracle_proto::peer;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1::{self, OperationState};
use prost::Message;
use tokio::time::{sleep, timeout};

use crate::backup::record::{AttemptId, Backups};
use crate::fake_cluster::Leader;
use crate::records::{RESTORES, put};
use cluster::{ALLOWED, FOLDER, Nodes, TIMEOUT, next_controller, start};

fn single() -> v1::BackupSettings {
    v1::BackupSettings { name: "main".to_owned(), url: ALLOWED.to_owned(), ..Default::default() }
}

async fn create(controller: &Leader, settings: v1::BackupSettings) -> Result<v1::Job, Fault> {
    let request = v1::CreateBackupRequest { settings: Some(settings), ..Default::default() };
    Ok(controller.backup.create_backup(request).await?.backup.unwrap().latest.unwrap())
}

/// Runs the loops until `reached` holds, then drops them like a crash.
async fn run_until(controller: &Leader, reached: impl AsyncFn() -> bool) {
    let wait = async {
        while !reached().await {
            sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        () = controller.backup.run() => panic!("the loop never ends"),
        waited = timeout(TIMEOUT, wait) => waited.expect("the condition holds in time"),
    }
}

async fn backup(controller: &Leader) -> v1::Backup {
    controller.backup.list_backups().await.unwrap().backups.remove(0)
}

async fn latest(controller: &Leader) -> v1::Job {
    backup(controller).await.latest.unwrap()
}

async fn complete(controller: &Leader) -> v1::Job {
    run_until(controller, async || backup(controller).await.complete.is_some()).await;
    backup(controller).await.complete.unwrap()
}

/// Opens the complete bases in the bucket, oldest first.
async fn bases(nodes: &Nodes) -> Vec<Base> {
    let bucket = nodes.buckets.open(&BucketUrl::parse(ALLOWED).unwrap().join("main")).unwrap();
    let mut bases = Vec::new();
    for name in catalog::list(&*bucket).await.unwrap().into_iter().filter(|it| it.complete) {
        bases.push(Base::open(bucket.clone(), &name.folder, Keys::default()).await.unwrap());
    }
    bases
}

fn are_idle(nodes: &Nodes) -> bool {
    let uploads = nodes.uploads.lock();
    uploads.len() == 2 && uploads.values().all(Vec::is_empty)
}

#[tokio::test]
async fn the_next_controller_completes_a_base_and_cleans_up() {
    let (controller, nodes) = start().await;
    nodes.stuck_shard.store(2, SeqCst);
    let id = create(&controller, single()).await.unwrap().id;
    run_until(&controller, async || latest(&controller).await.parts_done == 1).await;
    assert!(bases(&nodes).await.is_empty());
    // n2 has lost its result, which the record makes unnecessary.
    nodes.n2_fails.store(true, SeqCst);
    nodes.stuck_shard.store(0, SeqCst);
    let controller = next_controller(&controller, &nodes);
    let job = complete(&controller).await;
    assert_eq!((job.id, job.attempts, job.parts_done, nodes.fixes.load(SeqCst)), (id, 1, 2, 1));
    let base = bases(&nodes).await.remove(0);
    assert_eq!((base.manifest().version, base.manifest().arcs.len()), (job.version, 2));
    let attempt = AttemptId { job: id, attempt: 1 };
    let is_swept = async || controller.records.load_attempt(attempt).await.is_err();
    run_until(&controller, async || are_idle(&nodes) && is_swept().await).await;
}

#[tokio::test]
async fn a_failed_upload_is_repeated_at_a_new_version_on_another_node() {
    let (controller, nodes) = start().await;
    nodes.n2_fails.store(true, SeqCst);
    create(&controller, single()).await.unwrap();
    let job = complete(&controller).await;
    assert_eq!((job.attempts, nodes.fixes.load(SeqCst), job.message.as_str()), (2, 2, ""));
}

#[tokio::test]
async fn a_bucket_that_is_away_only_blocks_the_manifest() {
    let (controller, nodes) = start().await;
    create(&controller, single()).await.unwrap();
    nodes.buckets.set_unavailable(true);
    let is_blocked = async || latest(&controller).await.message.contains("write the manifest");
    run_until(&controller, is_blocked).await;
    nodes.buckets.set_unavailable(false);
    nodes.buckets.lose_put_answers(1);
    assert_eq!(complete(&controller).await.attempts, 1);
    assert_eq!(bases(&nodes).await.len(), 1);
}

#[tokio::test]
async fn a_taken_manifest_that_cannot_be_read_ends_the_attempt_at_once() {
    let (controller, nodes) = start().await;
    create(&controller, single()).await.unwrap();
    nodes.buckets.deny_replacing(true);
    nodes.buckets.deny_reads(true);
    nodes.buckets.lose_put_answers(1);
    assert_eq!(complete(&controller).await.attempts, 2);
}

#[tokio::test]
async fn a_cancelled_base_leaves_the_nodes() {
    let (controller, nodes) = start().await;
    nodes.stuck_shard.store(2, SeqCst);
    let id = create(&controller, single()).await.unwrap().id;
    run_until(&controller, async || latest(&controller).await.parts_done == 1).await;
    assert_eq!(create(&controller, single()).await.unwrap_err().reason, Reason::Conflict);
    let job = controller.backup.cancel_backup_job(id).await.unwrap().unwrap();
    assert_eq!(job.state(), OperationState::Cancelled);
    run_until(&controller, async || are_idle(&nodes)).await;
    assert!(bases(&nodes).await.is_empty());
}

#[tokio::test]
async fn a_schedule_continues_when_pruning_fails() {
    let (controller, nodes) = start().await;
    let settings = v1::BackupSettings { every_ms: 1_000, keep_ms: 1, ..single() };
    let first = create(&controller, settings).await.unwrap().id;
    nodes.buckets.deny_reads(true);
    let has_continued = async || {
        let backup = backup(&controller).await;
        !backup.prune_error.is_empty() && backup.complete.is_some_and(|job| job.id > first)
    };
    run_until(&controller, has_continued).await;
}

#[tokio::test]
async fn a_failed_pruning_is_repeated_without_a_new_base() {
    let (controller, nodes) = start().await;
    nodes.buckets.deny_deletes(true);
    for _ in 0..3 {
        back_up_and_prune(&controller).await;
    }
    assert!(!backup(&controller).await.prune_error.is_empty());
    nodes.buckets.deny_deletes(false);
    run_until(&controller, async || backup(&controller).await.prune_error.is_empty()).await;
    assert_eq!(bases(&nodes).await.len(), 2);
}

#[tokio::test]
async fn an_unusable_bucket_records_nothing_and_an_idle_cluster_sends_nothing() {
    let (controller, nodes) = start().await;
    let elsewhere = v1::BackupSettings { url: "s3://bucket/other".to_owned(), ..single() };
    let fault = create(&controller, elsewhere).await.unwrap_err();
    assert_eq!(fault.reason, Reason::BucketUnusable);
    assert!(fault.message.starts_with("n1 ") && fault.message.contains("backup.allow"), "{fault}");
    nodes.buckets.deny_writes(true);
    assert_eq!(create(&controller, single()).await.unwrap_err().reason, Reason::BucketUnusable);
    let end = v1::EndBackupRequest { name: "main".to_owned() };
    assert_eq!(controller.backup.end_backup(end).await.unwrap().backup, None);
    let run = timeout(Duration::from_millis(700), controller.backup.run());
    run.await.expect_err("the loop never ends");
    assert!(nodes.uploads.lock().is_empty() && controller.backup.cached().version == 0);
}

#[tokio::test]
async fn a_node_without_the_mount_gives_no_base_and_uploads_only_once() {
    let (controller, nodes) = start().await;
    create(&controller, v1::BackupSettings { url: FOLDER.to_owned(), ..single() }).await.unwrap();
    nodes.n2_lacks_mount.store(true, SeqCst);
    run_until(&controller, async || latest(&controller).await.attempts >= 3).await;
    let message = latest(&controller).await.message;
    assert!(message.contains("does not see what n2 wrote"), "{message}");
    assert_eq!(nodes.fixes.load(SeqCst), 1);
    assert!(!nodes.buckets.objects().keys().any(|name| name.ends_with("manifest.crb")));
    nodes.n2_lacks_mount.store(false, SeqCst);
    complete(&controller).await;
}

#[tokio::test]
async fn a_controller_without_the_others_key_begins_no_base_of_an_encrypted_backup() {
    let (controller, nodes) = start().await;
    create(&controller, single()).await.unwrap();
    let encrypt = |backups: &mut Backups| backups.entries.get_mut("main").unwrap().encrypted = true;
    controller.backup.change_backups(encrypt).await.unwrap();
    *nodes.key_id.lock() = "a".to_owned();
    run_until(&controller, async || latest(&controller).await.attempts >= 2).await;
    let message = latest(&controller).await.message;
    assert!(message.contains("n1 encrypts with no key"), "{message}");
    assert_eq!(nodes.fixes.load(SeqCst), 0);
}

#[tokio::test]
async fn an_encrypted_backup_goes_on_without_any_key_only_on_request() {
    let (controller, nodes) = start().await;
    let id = create(&controller, single()).await.unwrap().id;
    let encrypt = |backups: &mut Backups| backups.entries.get_mut("main").unwrap().encrypted = true;
    controller.backup.change_backups(encrypt).await.unwrap();
    run_until(&controller, async || latest(&controller).await.message.contains("has no key")).await;
    controller.backup.cancel_backup_job(id).await.unwrap();
    let refusal = create(&controller, single()).await.unwrap_err();
    assert!(refusal.message.ends_with("create main --accept-plain"), "{refusal}");
    assert_eq!(nodes.fixes.load(SeqCst), 0);

    let settings = Some(single());
    let request = v1::CreateBackupRequest { settings, accept_plain: true, ..Default::default() };
    controller.backup.create_backup(request).await.unwrap();
    complete(&controller).await;
    assert!(nodes.buckets.objects().keys().any(|name| name.ends_with("/complete")));
}

#[tokio::test]
async fn the_files_of_a_failed_attempt_go_before_a_base_is_complete() {
    let (controller, nodes) = start().await;
    nodes.stuck_shard.store(1, SeqCst);
    create(&controller, v1::BackupSettings { keep_ms: 1, ..single() }).await.unwrap();
    run_until(&controller, async || latest(&controller).await.parts_done == 1).await;
    let version = latest(&controller).await.version.to_string();
    let has_files = || nodes.buckets.objects().keys().any(|name| name.contains(&version));
    assert!(has_files());
    nodes.n2_fails.store(true, SeqCst);
    run_until(&controller, async || !has_files()).await;
    nodes.stuck_shard.store(0, SeqCst);
    complete(&controller).await;
    assert_eq!(bases(&nodes).await.len(), 1);
}

/// Makes a base, and waits for the pruning that follows it. Returns the base's version.
async fn back_up_and_prune(controller: &Leader) -> u64 {
    create(controller, v1::BackupSettings { keep_ms: 1, ..single() }).await.unwrap();
    let is_pruned = async || {
        let backups = controller.backup.load_backups().await.unwrap();
        let entry = &backups.entries["main"];
        !entry.is_running() && !entry.prune_due
    };
    run_until(controller, is_pruned).await;
    latest(controller).await.version
}

/// Records a restore in place as the only one.
async fn record_restore(controller: &Leader, version: u64, state: OperationState) {
    let (kind, state) = (v1::JobKind::RestoreInPlace.into(), state.into());
    let job = v1::Job { id: 900, kind, state, version, ..Default::default() };
    let restore = peer::RestoreRecord { job: job.encode_to_vec().into(), ..Default::default() };
    let record = peer::RestoreRecords { restores: vec![restore], ..Default::default() };
    let write = put(Bytes::from_static(RESTORES), &record, None);
    assert!(controller.records.commit(vec![write]).await.unwrap());
}

#[tokio::test]
async fn every_fence_of_a_restore_marks_a_keyspace_as_partial() {
    let (controller, _nodes) = start().await;
    let restore = peer::RestoreRecord { fence: 5, earlier_fences: vec![6], ..Default::default() };
    let record = peer::RestoreRecords { restores: vec![restore], ..Default::default() };
    let write = put(Bytes::from_static(RESTORES), &record, None);
    assert!(controller.records.commit(vec![write]).await.unwrap());
    let (_, fences) = controller.records.load_keyspaces("").await.unwrap();
    assert_eq!(Vec::from_iter(fences), [5, 6]);
}

#[tokio::test]
async fn a_paused_restore_is_reported_and_keeps_its_base() {
    let (controller, nodes) = start().await;
    let used = back_up_and_prune(&controller).await;
    record_restore(&controller, used, OperationState::Paused).await;
    let is_reported =
        async || controller.backup.warnings().iter().any(|it| it.name == "restore_paused");
    run_until(&controller, is_reported).await;
    for _ in 0..3 {
        back_up_and_prune(&controller).await;
    }
    let kept = bases(&nodes).await;
    assert_eq!((kept.len(), kept[0].manifest().version), (3, used));

    record_restore(&controller, used, OperationState::Cancelled).await;
    back_up_and_prune(&controller).await;
    assert_eq!(bases(&nodes).await.len(), 2);
}

#[tokio::test]
async fn the_restore_of_a_moment_keeps_the_last_two_bases_before_it() {
    let (controller, nodes) = start().await;
    let used = [back_up_and_prune(&controller).await, back_up_and_prune(&controller).await];
    record_restore(&controller, used[1] + 1, OperationState::Paused).await;
    for _ in 0..3 {
        back_up_and_prune(&controller).await;
    }
    let kept: Vec<u64> = bases(&nodes).await.iter().map(|it| it.manifest().version).collect();
    assert!(kept.len() == 4 && kept.starts_with(&used), "{kept:?} for {used:?}");
}

#[tokio::test]
async fn a_departing_node_is_needed_until_its_arcs_are_recorded() {
    let (controller, nodes) = start().await;
    let mut emptied = controller.records.load().await.unwrap().map;
    emptied.shards.clear();
    for node in &mut emptied.nodes {
        node.set_state(v1::NodeState::Decommissioning);
    }
    nodes.stuck_shard.store(2, SeqCst);
    create(&controller, single()).await.unwrap();
    run_until(&controller, async || latest(&controller).await.parts_done == 1).await;
    let controller = next_controller(&controller, &nodes);
    assert_eq!(controller.backup.departing_uploaders(&emptied).await.len(), 1);
    nodes.stuck_shard.store(0, SeqCst);
    complete(&controller).await;
    assert!(controller.backup.departing_uploaders(&emptied).await.is_empty());
}

#[tokio::test]
async fn a_keyspace_that_is_left_out_may_have_been_deleted_since() {
    let (controller, _nodes) = start().await;
    let without = v1::BackupSettings { without: vec!["cache".to_owned()], ..single() };
    let fault = create(&controller, without.clone()).await.unwrap_err();
    assert_eq!(fault.reason, Reason::UnknownKeyspace);
    let id = create(&controller, single()).await.unwrap().id;
    controller.backup.cancel_backup_job(id).await.unwrap();
    let leave_out = |backups: &mut Backups| {
        backups.entries.get_mut("main").unwrap().settings.without = vec!["cache".to_owned()];
    };
    controller.backup.change_backups(leave_out).await.unwrap();
    create(&controller, without).await.unwrap();
}
