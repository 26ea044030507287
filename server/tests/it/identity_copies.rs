//! Tests copied data directories on a real file system: which copies a node detects without its
//! peers, and which state persists.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use coracle_proto::formats::FLOOR;
use coracle_proto::peer::{Adopt, KnownNode};
use coracle_raft::types::NodeId;
use coracle_server::node::data_dir::DataDir;
use coracle_server_base::clock::{Clock, RealClock};
use coracle_server_base::identity::{ClusterId, Error, Identity, Locking, OpenedDir, TRUST, trust};
use coracle_server_control::IdentityStore;
use coracle_storage::ReplicaId;
use coracle_storage_env::RealFs;
use rand::SeedableRng;
use rand::rngs::StdRng;

fn open(dir: &Path) -> Result<Identity, Error> {
    match Identity::open(Arc::new(RealFs), dir, Locking::Process)? {
        OpenedDir::Existing(identity) => Ok(identity),
        OpenedDir::Fresh(fresh) => {
            fresh.adopt(ClusterId::generate(&mut StdRng::seed_from_u64(1)), NodeId(3), 99)
        }
    }
}

/// Records a start that is announced to peers.
fn start(dir: &Path) -> Identity {
    let mut identity = open(dir).expect("opens");
    identity.record_start(7, 100).expect("a healthy disk");
    identity
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).expect("a new directory");
    for file in fs::read_dir(from).expect("a directory") {
        let file = file.expect("a file");
        fs::copy(file.path(), to.join(file.file_name())).expect("copied");
    }
}

fn is_suspect(dir: &Path) -> bool {
    open(dir).expect("opens").starts().is_unverified
}

#[test]
fn trust_covers_only_the_next_start_of_that_directory() {
    let scratch = tempfile::tempdir().expect("a scratch directory");
    let dir = |name: &str| scratch.path().join(name);
    let _original = start(&dir("n3"));
    copy(&dir("n3"), &dir("copy"));
    assert!(is_suspect(&dir("copy")));
    trust(&dir("copy"), RealClock.now_ms() - 3_601_000).expect("written");
    assert!(is_suspect(&dir("copy")), "after an hour");
    fs::write(dir("copy").join(TRUST), "").expect("written");
    assert!(is_suspect(&dir("copy")), "the file of 0.6.0 names no directory");
    trust(&dir("copy"), RealClock.now_ms()).expect("written");
    copy(&dir("copy"), &dir("other"));
    assert!(is_suspect(&dir("other")), "in a copy of the trusted directory");
    let trusted = start(&dir("copy"));
    assert!(!trusted.starts().is_unverified);
    copy(&dir("copy"), &dir("later"));
    assert!(is_suspect(&dir("later")));
}

#[test]
fn copy_of_a_running_node_is_suspect_until_cleared() {
    let scratch = tempfile::tempdir().expect("a scratch directory");
    let dir = |name: &str| scratch.path().join(name);
    let running = start(&dir("n3"));
    copy(&dir("n3"), &dir("copy"));
    drop(running);
    assert!(!is_suspect(&dir("n3")), "killed, and started again");
    fs::rename(dir("n3"), dir("moved")).expect("renamed");
    assert!(!is_suspect(&dir("moved")), "moved on one disk");

    assert!(is_suspect(&dir("copy")));
    let mut again = start(&dir("copy"));
    assert!(again.starts().is_unverified, "a restart does not clear the suspicion");
    again.mark_verified().expect("a healthy disk");
    drop(again);
    assert!(!is_suspect(&dir("copy")));
}

#[test]
fn marking_a_directory_neither_looks_like_a_copy_nor_hides_one() {
    let scratch = tempfile::tempdir().expect("a scratch directory");
    let dir = |name: &str| scratch.path().join(name);
    start(&dir("n3")).mark_version(coracle_proto::formats::NEWEST).expect("a healthy disk");
    copy(&dir("n3"), &dir("copy"));
    assert!(!is_suspect(&dir("n3")) && is_suspect(&dir("copy")));
}

#[test]
fn copy_of_a_stopped_node_is_not_suspect() {
    let scratch = tempfile::tempdir().expect("a scratch directory");
    let dir = |name: &str| scratch.path().join(name);
    start(&dir("n3")).record_stop().expect("a healthy disk");
    copy(&dir("n3"), &dir("copy"));
    assert!(!is_suspect(&dir("copy")));
    // The copy runs and is killed, so a copy of it is suspect again.
    drop(start(&dir("copy")));
    copy(&dir("copy"), &dir("second"));
    assert!(is_suspect(&dir("second")));
}

#[test]
fn lost_replicas_and_raised_start_count_persist() {
    let scratch = tempfile::tempdir().expect("a scratch directory");
    let mut identity = start(scratch.path());
    identity.record_rollback(8, &[ReplicaId(4), ReplicaId(5)], 20).expect("a healthy disk");
    assert_eq!(identity.start_count(), 9);
    identity.record_rollback(0, &[ReplicaId(5), ReplicaId(6)], 21).expect("a healthy disk");
    drop(identity);
    let identity = start(scratch.path());
    assert_eq!(identity.start_count(), 10);
    assert_eq!(identity.starts().lost_replicas, [4, 5, 6].map(ReplicaId));
    assert_eq!(identity.starts().lost_epoch, 21);
    assert!(!identity.starts().is_unverified);
}

#[test]
fn directory_stays_refused_until_the_marker_is_removed() {
    let scratch = tempfile::tempdir().expect("a scratch directory");
    start(scratch.path()).mark_duplicate("another process runs as n3").expect("a healthy disk");
    for _ in 0..2 {
        let refused = open(scratch.path()).expect_err("the node runs elsewhere").to_string();
        assert!(refused.contains("another process runs as n3"), "{refused}");
        assert!(refused.contains("REFUSED"), "names the remedy: {refused}");
    }
    fs::remove_file(scratch.path().join("REFUSED")).expect("the file exists");
    assert_eq!(open(scratch.path()).expect("opens").start_count(), 2);
}

#[test]
fn suspect_copy_keeps_its_original_start_history() {
    let scratch = tempfile::tempdir().expect("a scratch directory");
    let dir = |name: &str| scratch.path().join(name);
    let open = |dir: &Path| DataDir::open(Arc::new(RealFs), dir, Locking::Process).expect("opens");
    let begin = |data_dir: &DataDir| data_dir.record_start(7, 100, &[]).expect("a healthy disk");
    let learn_start = |data_dir: &DataDir, start_count| {
        data_dir.save_peer(&KnownNode { node: 1, start_count, ..Default::default() });
    };
    let known_start = |data_dir: &DataDir| data_dir.known_peers()[0].start_count;

    let running = open(&dir("n3"));
    let cluster_id = "00000000-0000-4000-8000-000000000000".to_owned();
    let adopt = Adopt { cluster_id, node: 3, active_version: FLOOR, ..Default::default() };
    running.adopt(&adopt).expect("adopted");
    begin(&running);
    learn_start(&running, 4);
    copy(&dir("n3"), &dir("copy"));
    for _ in 0..3 {
        let data_dir = open(&dir("copy"));
        assert!(data_dir.is_unverified());
        assert_eq!(known_start(&data_dir), 4, "n1 would appear to have lost nothing");
        begin(&data_dir);
        learn_start(&data_dir, 5);
    }
    let data_dir = open(&dir("copy"));
    learn_start(&data_dir, 5);
    data_dir.mark_verified().expect("a healthy disk");
    drop(data_dir);
    assert_eq!(known_start(&open(&dir("copy"))), 5, "the directory is no longer suspect");
}
