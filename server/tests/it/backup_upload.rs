//! Tests a node's uploads against a real replica: their content, restarts, a bucket that is away,
//! and every way in which a checkpoint goes.

use std::path::Path;

use coracle_backup::Keys;
use coracle_backup::data::{FULL_STORED_BYTES, Record};
use coracle_proto::peer::{self, UploadState, UploadStatus};
use coracle_server::node::Node;
use coracle_storage_env::fs::faulty::FaultyFs;
use coracle_storage_env::{Fs, Space};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::backup_harness::{BackupCluster, DIR, URL, key, node_parts, until};

const VALUE_BYTES: usize = 512 << 10;
/// Values that fill one data file and begin a second.
const VALUES: usize = FULL_STORED_BYTES as usize / VALUE_BYTES + 2;

fn is(state: UploadState) -> impl Fn(&UploadStatus) -> bool {
    move |status| status.state() == state
}

fn held(upload: &peer::Upload) -> peer::Upload {
    peer::Upload { may_upload: false, ..upload.clone() }
}

fn pairs(records: &[Record]) -> Vec<String> {
    let pair = |it: &Record| format!("{}={}", it.key.escape_ascii(), it.value.escape_ascii());
    records.iter().map(pair).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upload_waits_for_permission_and_keeps_its_result_until_it_is_dropped() {
    let bed = BackupCluster::new().await;
    bed.put("a", "1").await;
    bed.put("b", "2").await;
    let upload = bed.fix().await;
    bed.put("a", "later").await;
    let process = bed.start(1, key(1));
    let ready = process.until(&held(&upload), is(UploadState::Uploading)).await;
    assert!(ready.checkpoint_bytes > 0 && bed.buckets.calls() == 0, "{ready:?}");
    let done = process.until(&upload, is(UploadState::Done)).await;
    assert_eq!((done.records, done.bytes, Some(&done.key_id)), (2, 4, key(1).first_id().as_ref()));
    let stored: usize = bed.buckets.objects().values().map(|bytes| bytes.len()).sum();
    assert_eq!(done.stored_bytes, stored as u64);
    assert_eq!(pairs(&bed.read(&process, &upload, &done).await), ["a=1", "b=2"]);
    until("the checkpoint goes", || (bed.entries() == ["RESULT", "UPLOAD"]).then_some(())).await;
    process.stop().await;

    let process = bed.start(2, key(1));
    // An update of an earlier term than the upload's.
    process.uploader.update(peer::UploadUpdate::default());
    assert_eq!(process.update(&[upload]), [done]);
    process.update(&[]);
    until("the result goes", || bed.entries().is_empty().then_some(())).await;
    bed.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_continues_after_the_last_file_unless_the_key_has_changed() {
    let bed = BackupCluster::new().await;
    let mut value = vec![0_u8; VALUE_BYTES];
    for n in 0..VALUES {
        StdRng::seed_from_u64(n as u64).fill(&mut value[..]);
        bed.put(&format!("k{n:02}"), value.clone()).await;
    }
    // After the restart: the remaining data files, and the list.
    for (start, new_key, puts) in [(1, 1, 2), (3, 2, 3)] {
        let (upload, process) = (bed.fix().await, bed.start(start, key(1)));
        bed.buckets.set_unavailable_after(1);
        let blocked = process.until(&upload, |status| !status.message.is_empty()).await;
        assert!(blocked.state() == UploadState::Uploading && blocked.records > 0, "{blocked:?}");
        process.stop().await;
        bed.buckets.set_unavailable(false);
        let (objects, process) = (bed.buckets.objects().len(), bed.start(start + 1, key(new_key)));
        let done = process.until(&upload, is(UploadState::Done)).await;
        assert_eq!(bed.buckets.objects().len() - objects, puts);
        let records = bed.read(&process, &upload, &done).await;
        assert_eq!((records.len(), done.records), (VALUES, VALUES as u64));
        assert!(records[VALUES - 1].value == value);
        process.stop().await;
    }
    bed.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upload_outlasts_an_outage_and_the_end_of_its_replica() {
    let bed = BackupCluster::new().await;
    bed.put("a", "1").await;
    let (upload, process) = (bed.fix().await, bed.start(1, Keys::default()));
    process.until(&held(&upload), is(UploadState::Uploading)).await;
    bed.node.stop().await;
    bed.files.remove_dir_all(Path::new("/data/shards")).unwrap();
    bed.buckets.set_unavailable(true);
    process.until(&upload, |status| status.message.contains(URL)).await;
    bed.buckets.lose_put_answers(1);
    bed.buckets.set_unavailable(false);
    let done = process.until(&upload, is(UploadState::Done)).await;
    assert_eq!((done.records, done.message.as_str(), bed.buckets.objects().len()), (1, "", 2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upload_outlasts_lost_answers_of_a_write_once_bucket() {
    let bed = BackupCluster::new().await;
    bed.put("a", "1").await;
    bed.buckets.deny_replacing(true);
    // Without reading, the node stores the data file under three names.
    for (start, may_read, added) in [(1, true, 2), (2, false, 4)] {
        let (upload, process) = (bed.fix().await, bed.start(start, key(1)));
        let objects = bed.buckets.objects().len();
        bed.buckets.deny_reads(!may_read);
        bed.buckets.lose_put_answers(2);
        let done = process.until(&upload, is(UploadState::Done)).await;
        assert_eq!(bed.buckets.objects().len() - objects, added);
        bed.buckets.deny_reads(false);
        assert_eq!(pairs(&bed.read(&process, &upload, &done).await), ["a=1"]);
        process.stop().await;
    }
    bed.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_and_incomplete_uploads_leave_no_files() {
    let bed = BackupCluster::new().await;
    bed.put("a", "1").await;
    bed.files.create_dir_all(&Path::new(DIR).join("incomplete/store")).unwrap();
    let (upload, process) = (held(&bed.fix().await), bed.start(1, Keys::default()));
    let fails = async |upload: &peer::Upload, cause: &str| {
        let failed = process.until(upload, is(UploadState::Failed)).await;
        assert!(failed.message.contains(cause), "{failed:?}");
        until("all files go", || bed.entries().is_empty().then_some(())).await;
    };
    let url = "s3://bucket/production".to_owned();
    fails(&peer::Upload { url, ..upload.clone() }, "backup.allow").await;
    fails(&peer::Upload { version: 1, ..upload.clone() }, "left the history").await;
    process.until(&upload, is(UploadState::Uploading)).await;
    *bed.space.lock() = Some(Space { free_bytes: 1 << 30, total_bytes: 1 << 40 });
    fails(&upload, "1024 MiB free").await;
    assert_eq!(bed.buckets.calls(), 0);
    bed.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn later_uploads_of_a_base_inherit_its_keyspaces() {
    let bed = BackupCluster::new().await;
    bed.put("a", "1").await;
    let (upload, process) = (bed.fix().await, bed.start(1, Keys::default()));
    let absent = peer::Upload { shard: 99, ..upload.clone() };
    let uploads = [absent, peer::Upload { keyspaces: Vec::new(), ..upload }];
    let done = || process.update(&uploads).pop().filter(is(UploadState::Done));
    assert_eq!(until("the second upload ends", done).await.records, 1);
    bed.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_needs_an_allowed_url_and_the_other_nodes_object() {
    let bed = BackupCluster::new().await;
    let uploader = bed.start(1, key(1)).uploader;
    let check = |url: &str, write: &str, read: &str| {
        let [url, write, read] = [url, write, read].map(str::to_owned);
        uploader.check(peer::CheckBucket { url, write, read })
    };
    assert_eq!(Some(check("", "", "").await.unwrap().key_id), key(1).first_id());
    assert!(check("s3://other/prod", "a", "").await.unwrap_err().contains("backup.allow"));
    assert!(check(URL, "a", "b").await.unwrap_err().contains("another node wrote it"));
    check(URL, "b", "a").await.unwrap();
    assert_ne!(uploader.salt(), uploader.salt());
    bed.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_key_file_stops_the_start() {
    let started = Node::start(node_parts(&FaultyFs::new(1), &[("backup.keys", "/none.key")])).await;
    assert!(started.is_err_and(|why| why.contains("/none.key (backup.keys)")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_is_reported_before_the_transfer_and_a_restart_without_it_stores_nothing() {
    let bed = BackupCluster::new().await;
    bed.put("a", "1").await;
    let (upload, process) = (bed.fix().await, bed.start(1, key(1)));
    let ready = process.until(&held(&upload), is(UploadState::Uploading)).await;
    assert_eq!(Some(ready.key_id), key(1).first_id());
    process.stop().await;
    let process = bed.start(2, Keys::default());
    let failed = process.until(&upload, is(UploadState::Failed)).await;
    assert!(failed.message.contains("backup.keys") && bed.buckets.calls() == 0, "{failed:?}");
    bed.node.stop().await;
}
