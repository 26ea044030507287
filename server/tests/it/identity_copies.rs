//! Tests copied data directories on a real file system: which copies a node detects without its
//! peers, and which state persists.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use coracle_proto::peer::{Adopt, KnownNode};
use coracle_raft::types::NodeId;
use coracle_server::cluster::Membership;
use coracle_server::home::Home;
use coracle_server::identity::{ClusterId, Error, Identity, Locking, Opened};
use coracle_storage::{RealFs, ReplicaId};
use rand::SeedableRng;
use rand::rngs::StdRng;

fn open(dir: &Path) -> Result<Identity, Error> {
    match Identity::open(Arc::new(RealFs), dir, Locking::Process)? {
        Opened::Existing(identity) => Ok(identity),
        Opened::Fresh(fresh) => {
            fresh.adopt(ClusterId::generate(&mut StdRng::seed_from_u64(1)), NodeId(3), 99)
        }
    }
}

/// Records a start that is announced to peers.
fn start(dir: &Path) -> Identity {
    let mut identity = open(dir).expect("it opens");
    identity.begin(7, 100).expect("the disk is well");
    identity
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).expect("it is new");
    for file in fs::read_dir(from).expect("a directory") {
        let file = file.expect("a file");
        fs::copy(file.path(), to.join(file.file_name())).expect("it is copied");
    }
}

fn is_doubtful(dir: &Path) -> bool {
    open(dir).expect("it opens").starts().is_doubtful
}

#[test]
fn a_copy_made_while_the_node_ran_is_doubtful_until_it_is_cleared() {
    let scratch = tempfile::tempdir().expect("a scratch directory");
    let dir = |name: &str| scratch.path().join(name);
    let running = start(&dir("n3"));
    copy(&dir("n3"), &dir("copy"));
    drop(running);
    assert!(!is_doubtful(&dir("n3")), "killed, and started again");
    fs::rename(dir("n3"), dir("moved")).expect("it is moved");
    assert!(!is_doubtful(&dir("moved")), "moved on one disk");

    assert!(is_doubtful(&dir("copy")));
    let mut again = start(&dir("copy"));
    assert!(again.starts().is_doubtful, "a restart answers no question");
    again.clear_doubt().expect("the disk is well");
    drop(again);
    assert!(!is_doubtful(&dir("copy")));
}

#[test]
fn a_copy_of_a_node_that_had_stopped_is_as_good_as_itself() {
    let scratch = tempfile::tempdir().expect("a scratch directory");
    let dir = |name: &str| scratch.path().join(name);
    start(&dir("n3")).note_stop().expect("the disk is well");
    copy(&dir("n3"), &dir("copy"));
    assert!(!is_doubtful(&dir("copy")));
    // The copy runs and is killed, so a copy of it is suspect again.
    drop(start(&dir("copy")));
    copy(&dir("copy"), &dir("second"));
    assert!(is_doubtful(&dir("second")));
}

#[test]
fn what_is_lost_stays_lost_and_the_node_counts_on_from_the_newest_start() {
    let scratch = tempfile::tempdir().expect("a scratch directory");
    let mut identity = start(scratch.path());
    identity.lose(8, &[ReplicaId(4), ReplicaId(5)], 20).expect("the disk is well");
    assert_eq!(identity.start_count(), 9);
    identity.lose(0, &[ReplicaId(5), ReplicaId(6)], 21).expect("the disk is well");
    drop(identity);
    let identity = start(scratch.path());
    assert_eq!(identity.start_count(), 10);
    assert_eq!(identity.starts().lost, [4, 5, 6].map(ReplicaId));
    assert_eq!(identity.starts().lost_epoch, 21);
    assert!(!identity.starts().is_doubtful);
}

#[test]
fn a_directory_whose_node_runs_elsewhere_stays_refused_until_somebody_removes_the_mark() {
    let scratch = tempfile::tempdir().expect("a scratch directory");
    start(scratch.path()).refuse("another process runs as n3").expect("the disk is well");
    for _ in 0..2 {
        let refused = open(scratch.path()).expect_err("its node runs elsewhere").to_string();
        assert!(refused.contains("another process runs as n3"), "{refused}");
        assert!(refused.contains("REFUSED"), "says what to do: {refused}");
    }
    fs::remove_file(scratch.path().join("REFUSED")).expect("it is there");
    assert_eq!(open(scratch.path()).expect("it opens").start_count(), 2);
}

#[test]
fn a_copy_that_is_started_again_still_knows_the_starts_of_when_it_was_made() {
    let scratch = tempfile::tempdir().expect("a scratch directory");
    let dir = |name: &str| scratch.path().join(name);
    let open = |dir: &Path| Home::open(Arc::new(RealFs), dir, Locking::Process).expect("it opens");
    let begin = |home: &Home| home.begin(7, 100, &[]).expect("the disk is well");
    let hear_of_start = |home: &Home, start_count| {
        home.remember(&KnownNode { node: 1, start_count, ..Default::default() });
    };
    let known_start = |home: &Home| home.known()[0].start_count;

    let running = open(&dir("n3"));
    let cluster_id = "00000000-0000-4000-8000-000000000000".to_owned();
    let adopt = Adopt { cluster_id, node: 3, ..Default::default() };
    running.adopt(&adopt).expect("it is taken in");
    begin(&running);
    hear_of_start(&running, 4);
    copy(&dir("n3"), &dir("copy"));
    for _ in 0..3 {
        let home = open(&dir("copy"));
        assert!(home.is_doubtful());
        assert_eq!(known_start(&home), 4, "n1 would pass for one that has forgotten nothing");
        begin(&home);
        hear_of_start(&home, 5);
    }
    let home = open(&dir("copy"));
    hear_of_start(&home, 5);
    home.clear_doubt().expect("the disk is well");
    drop(home);
    assert_eq!(known_start(&open(&dir("copy"))), 5, "it is a directory like any other");
}
