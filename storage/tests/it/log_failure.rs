//! Tests the log under disk errors: it stops permanently or waits for space.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use coracle_storage::{Error, LogOptions};
use coracle_storage_env::Fs;
use coracle_storage_env::fs::faulty::{FsOp, Loss};
use parking_lot::Mutex;

use crate::log_harness::{A, B, DIR, LogHarness, Outcomes, entries, expect_ok, segment};

#[test]
fn failed_write_or_sync_stops_the_log_and_is_reported_once() {
    for fails in ["write", "sync"] {
        let harness = LogHarness::new(LogOptions::test_min()).with(&[A, B]);
        harness.append(A, 1..2, 10);
        let outcomes = Outcomes::default();
        harness.log.append(A, entries(2..3, 6000), outcomes.done(1));
        harness.log.append(B, entries(1..2, 6000), outcomes.done(2));
        match fails {
            "write" => harness.fs.fail_write(1),
            _ => harness.fs.fail_sync(1),
        }
        harness.exec.run();
        let taken = outcomes.take();
        let names: Vec<usize> = taken.iter().map(|(name, _)| *name).collect();
        assert_eq!(names, [1, 2], "the batch and the queue fail in order");
        for (_, outcome) in taken {
            assert!(matches!(*outcome.expect_err("failed"), Error::Io { .. }));
        }
        assert_eq!(harness.fatal.load(Ordering::SeqCst), 1);
        let ops = harness.fs.ops();
        harness.log.save_vote(B, Bytes::new(), outcomes.done(3));
        assert!(matches!(*outcomes.error(), Error::Stopped { .. }));
        harness.log.probe(outcomes.done(4));
        assert!(matches!(*outcomes.error(), Error::Stopped { .. }));
        assert!(matches!(harness.log.state(A), Err(Error::Stopped { .. })));
        assert!(matches!(harness.read(A), Err(Error::Stopped { .. })));
        harness.exec.run();
        assert_eq!(harness.fs.ops(), ops, "nothing is retried after a failed {fails}");
        assert_eq!(harness.fatal.load(Ordering::SeqCst), 1);
        let harness = harness.restart(Loss::All);
        assert_eq!(harness.read(A).expect("whole"), entries(1..2, 10));
    }
}

/// After a failed sync the pages stay visible but are marked clean. If recovery only synced, the
/// node would act on data that the next power loss drops.
#[test]
fn recovered_data_is_durable_even_after_a_failed_sync() {
    for failed_sync in [false, true] {
        let harness = LogHarness::new(LogOptions::test_min()).with(&[A]);
        harness.log.save_vote(A, Bytes::from_static(b"seen"), Box::new(|_| {}));
        if failed_sync {
            harness.fs.fail_sync(1);
        } else {
            // Killed between the write and its sync.
            harness.fs.crash_at(harness.fs.ops() + 2);
        }
        harness.exec.run();
        let harness = harness.restart(Loss::Nothing);
        assert_eq!(harness.vote_of(A).as_deref(), Some(b"seen".as_slice()));
        let harness = harness.restart(Loss::All);
        assert_eq!(
            harness.vote_of(A).as_deref(),
            Some(b"seen".as_slice()),
            "failed sync: {failed_sync}"
        );
    }
}

#[test]
fn log_waits_for_disk_space_and_resumes() {
    let harness =
        LogHarness::new(LogOptions { queue_bytes: 64 << 10, ..LogOptions::test_min() }).with(&[A]);
    harness.fs.set_capacity(harness.fs.used_bytes());
    let outcomes = Outcomes::default();
    let mut index = 1;
    while !harness.log.stats().waits_for_space {
        harness.log.append(A, entries(index..index + 1, 3000), outcomes.done(index as usize));
        harness.exec.run();
        index += 1;
        assert!(index < 40, "the segment and the spare must fill up");
    }
    assert!(harness.log.stats().full && !harness.log.accepts_entries());
    let waiting = index - 1;
    assert_eq!(outcomes.names(), (1..waiting as usize).collect::<Vec<_>>(), "the last one waits");
    assert_eq!(harness.fatal.load(Ordering::SeqCst), 0, "a full disk is not fatal");
    assert_eq!(harness.read(A).expect("reads continue").len() as u64, waiting);
    // Appends queue up to the limit, then fail with the cause.
    while outcomes.is_empty() {
        harness.log.append(A, entries(index..index + 1, 3000), outcomes.done(index as usize));
        harness.exec.run();
        index += 1;
        assert!(index < 400, "the queue must fill up");
    }
    assert!(matches!(*outcomes.error(), Error::Full { .. }));
    let refused = index - 1;
    harness.log.probe(outcomes.done(0));
    harness.exec.run();
    assert!(outcomes.is_empty(), "a probe does not overtake the queue");
    harness.fs.set_capacity(1 << 30);
    harness.log.probe(expect_ok());
    harness.exec.run();
    let mut expected: Vec<usize> = (waiting as usize..refused as usize).collect();
    expected.push(0);
    assert_eq!(outcomes.names(), expected);
    let stats = harness.log.stats();
    assert!(!stats.full && !stats.waits_for_space && harness.log.accepts_entries(), "{stats:?}");
    let harness = harness.restart(Loss::All);
    assert_eq!(harness.read(A).expect("whole"), entries(1..refused, 3000));
}

/// Builds a log of several segments on a full disk and appends until it takes no more entries.
/// Returns it with the next index.
fn on_a_full_disk() -> (LogHarness, u64) {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A, B]);
    harness.vote(B, b"vote of B");
    let mut index = 1;
    while harness.log.stats().segments < 5 {
        harness.append(A, index..index + 1, 3000);
        index += 1;
    }
    harness.fs.set_capacity(harness.fs.used_bytes());
    while harness.log.accepts_entries() {
        harness.append(A, index..index + 1, 3000);
        index += 1;
    }
    assert!(harness.log.stats().full);
    (harness, index)
}

#[test]
fn a_log_on_a_full_disk_frees_what_is_purged() {
    let (harness, next) = on_a_full_disk();
    let before = harness.log.stats();
    harness.purge(A, next - 1);
    // B's records are copied out of the first segment without any copy credit.
    for _ in 0..3 {
        harness.probe();
    }
    let after = harness.log.stats();
    assert_eq!(after.segments, 1, "{before:?}, then {after:?}");
    assert!(!after.full && harness.log.accepts_entries(), "{after:?}");
    harness.append(A, next..next + 20, 3000);
    let harness = harness.restart(Loss::All);
    assert_eq!(harness.recovery.recovering, []);
    assert_eq!(harness.vote_of(B).as_deref(), Some(b"vote of B".as_slice()));
    assert_eq!(harness.read(A).expect("whole"), entries(next..next + 20, 3000));
}

#[test]
fn on_a_full_disk_the_first_entries_of_a_leader_stay_in_the_last_segment() {
    let (harness, _) = on_a_full_disk();
    assert!(harness.log.accepts_first_entries(100));
    assert!(
        !harness.log.accepts_first_entries(harness.options.segment_bytes / 2),
        "exceeds the remaining space"
    );
}

/// Fills `blocks` of the first segment's 256, fills the disk and restarts, which releases the spare.
/// Returns the log and its next index.
fn restarted_on_a_full_disk(blocks: u64) -> (LogHarness, u64) {
    let node =
        LogHarness::new(LogOptions { segment_bytes: 1 << 20, ..LogOptions::test_min() }).with(&[A]);
    (1..=blocks).for_each(|index| node.append(A, index..index + 1, 3000));
    node.fs.set_capacity(node.fs.used_bytes());
    let node = node.restart(Loss::Nothing);
    assert!(node.log.stats().full);
    (node, blocks + 1)
}

#[test]
fn full_log_frees_purged_segments_when_its_last_one_is_nearly_used() {
    let options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::test_min() };
    let node = LogHarness::new(options).with(&[A, B]);
    node.vote(B, b"vote of B");
    node.fs.set_capacity(node.fs.used_bytes());
    let mut next = 1;
    while node.log.stats().segments < 2 {
        node.append(A, next..next + 1, 3000);
        next += 1;
    }
    // Entries that were admitted earlier take 230 of the spare segment's 256 blocks.
    (next..next + 230).for_each(|index| node.append(A, index..index + 1, 3000));
    assert!(node.log.stats().full && node.log.stats().segments == 2);
    node.purge(A, next + 229);
    (0..3).for_each(|_| node.probe());
    assert_eq!(node.log.stats().segments, 1);
    assert_eq!(node.restart(Loss::All).vote_of(B).as_deref(), Some(b"vote of B".as_slice()));
}

#[test]
fn full_log_counts_the_batch_in_flight() {
    let (node, next) = restarted_on_a_full_disk(100);
    assert!(node.log.accepts_entries() && node.log.accepts_first_entries(400_000));
    node.log.append(A, entries(next..next + 20, 10_000), expect_ok());
    node.exec.run_once();
    assert_eq!(node.log.stats().queue_bytes, 0, "the batch is written but not synced");
    assert!(!node.log.accepts_entries() && !node.log.accepts_first_entries(400_000));
    node.exec.run();
    assert!(node.log.accepts_first_entries(200_000), "a durable batch counts only once");
}

#[test]
fn overflow_segments_do_not_use_up_a_full_disk() {
    let (node, mut next) = restarted_on_a_full_disk(100);
    // Entries that were admitted together overflow the segment.
    while node.log.stats().segments == 1 {
        node.append(A, next..next + 1, 10_000);
        next += 1;
    }
    assert!(!node.log.accepts_entries(), "more entries would overflow this segment too");
    assert!(node.log.accepts_first_entries(100));
    node.fs.set_capacity(1 << 30);
    node.probe();
    assert!(node.log.accepts_entries());
}

#[test]
fn restart_on_a_full_disk_accepts_a_leaders_first_entries() {
    let (node, next) = restarted_on_a_full_disk(220);
    assert!(node.log.accepts_first_entries(100), "no group could serve reads");
    let free = node.fs.space(Path::new(DIR)).expect("readable").free_bytes;
    assert!(free >= node.options.segment_bytes / 2, "{free} bytes are left for the stores");
    let node = node.restart(Loss::All);
    assert_eq!(node.log.stats().segments, 2, "another restart takes no more space");
    node.append(A, next..next + 1, 3000);
    assert_eq!(node.restart(Loss::All).read(A).expect("intact"), entries(1..next + 1, 3000));
}

#[test]
fn votes_after_a_restart_leave_space_for_a_leaders_first_entries() {
    let (node, _) = restarted_on_a_full_disk(186);
    (0..8).for_each(|_| node.vote(A, b"vote"));
    assert!(node.log.accepts_first_entries(100));
}

#[test]
fn failed_segment_creation_leaves_no_header_after_a_power_cut() {
    let node =
        LogHarness::new(LogOptions { segment_bytes: 1 << 20, ..LogOptions::test_min() }).with(&[A]);
    (1..=220).for_each(|index| node.append(A, index..index + 1, 3000));
    node.fs.set_capacity(node.fs.used_bytes());
    let fs = node.fs.fork().crash(Loss::Nothing);
    fs.set_capacity(node.fs.used_bytes());
    let disk = fs.clone();
    fs.set_hook(Some(Arc::new(move |op, path| {
        if op == FsOp::Sync && path == segment(2) {
            disk.fail_dir_sync(std::io::ErrorKind::StorageFull);
            disk.set_hook(None);
        }
    })));
    let node = LogHarness::on(fs, node.options.clone()).expect("opens");
    assert_eq!(node.log.stats().segments, 1, "the roll failed");
    node.vote(A, b"vote");
    for _ in 0..32 {
        let after = LogHarness::on(node.fs.fork().crash(Loss::Subset), node.options.clone());
        assert_eq!(after.expect("opens").recovery.recovering, []);
    }
}

#[test]
fn failed_segment_roll_on_a_full_disk_loses_no_replica() {
    let node =
        LogHarness::new(LogOptions { batch_bytes: 64 << 10, ..LogOptions::test_min() }).with(&[A]);
    node.append(A, 1..2, 100);
    node.fs.set_capacity(node.fs.used_bytes());
    node.fs.fail_dir_sync(std::io::ErrorKind::StorageFull);
    // Together they need a new segment; the first alone would fit into the old one.
    node.log.append(A, entries(2..3, 100), Box::new(|_| {}));
    node.log.append(A, entries(3..5, 10_000), Box::new(|_| {}));
    node.exec.run();
    node.log.retry();
    node.exec.run();
    let node = node.restart(Loss::Nothing);
    assert_eq!(node.recovery.recovering, []);
    assert_eq!(node.read(A).expect("intact")[..1], entries(1..2, 100));
}

#[test]
fn a_log_opens_on_a_full_disk_however_full_it_is() {
    let (mut harness, mut index) = on_a_full_disk();
    while !harness.log.stats().waits_for_space {
        harness.log.append(A, entries(index..index + 1, 10), Box::new(|_| {}));
        harness.exec.run();
        index += 1;
    }
    // The last segment has no space left even for the marker batch of open.
    let kept = index - 1;
    for loss in [Loss::All, Loss::Nothing, Loss::Subset] {
        harness = harness.restart(loss);
        assert_eq!(harness.recovery.recovering, []);
        assert_eq!(harness.vote_of(B).as_deref(), Some(b"vote of B".as_slice()));
        assert_eq!(harness.log.state(A).expect("whole").last.map(|(last, _)| last), Some(kept - 1));
        assert!(harness.log.stats().waits_for_space);
    }
    // The next probe resumes the log.
    harness.fs.set_capacity(1 << 30);
    harness.probe();
    harness.append(A, kept..kept + 1, 3000);
    assert!(!harness.log.stats().full);
}

#[test]
fn start_on_a_full_disk_releases_the_spare() {
    let options = LogOptions { segment_bytes: 64 << 10, ..LogOptions::test_min() };
    let harness = LogHarness::new(options).with(&[A]);
    harness.append(A, 1..3, 100);
    harness.fs.set_capacity(harness.fs.used_bytes());
    assert!(!harness.log.stats().full, "the spare segment exists");
    let harness = harness.restart(Loss::Nothing);
    let free = harness.fs.space(Path::new(DIR)).expect("readable").free_bytes;
    assert!(free >= harness.options.segment_bytes / 2, "{free} bytes for the node's other files");
    assert_eq!(harness.read(A).expect("whole"), entries(1..3, 100));
    assert!(
        harness.log.stats().full && harness.log.accepts_entries(),
        "half of the segment is left"
    );
    harness.purge(A, 2);
}

/// On a copy-on-write file system, preallocation guarantees no space.
#[test]
fn out_of_space_write_is_retried() {
    let mut waited = 0;
    for refused in [1, 2, 5] {
        let harness = LogHarness::new(LogOptions::test_min()).with(&[A]);
        harness.append(A, 1..3, 100);
        let outcomes = Outcomes::default();
        harness.fs.fail_writes_as_full(refused);
        harness.log.append(A, entries(3..5, 3000), outcomes.done(1));
        for _ in 0..refused {
            harness.exec.run();
            if harness.log.stats().waits_for_space {
                assert!(!harness.log.accepts_entries(), "new entries would block too");
                waited += 1;
            }
            harness.log.retry();
        }
        harness.exec.run();
        assert!(harness.log.accepts_entries());
        assert_eq!(outcomes.names(), [1], "{refused} writes refused");
        assert_eq!(harness.fatal.load(Ordering::SeqCst), 0, "a full disk is not fatal");
        let harness = harness.restart(Loss::All);
        assert_eq!(harness.recovery.recovering, []);
        assert_eq!(harness.log.state(A).expect("whole").last.map(|(last, _)| last), Some(4));
    }
    assert!(waited > 0);
}

#[test]
#[allow(clippy::disallowed_methods, reason = "a disk that hangs blocks the thread")]
fn hung_disk_is_not_reported_as_full() {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A]);
    let outcomes = Outcomes::default();
    harness.fs.fail_writes_as_full(4);
    harness.log.append(A, entries(1..3, 3000), outcomes.done(1));
    harness.exec.run();
    assert!(harness.log.stats().waits_for_space);
    let (log, seen) = (harness.log.clone(), Arc::new(Mutex::new(Vec::new())));
    let recorded = seen.clone();
    harness.fs.set_hook(Some(Arc::new(move |op, _| {
        if op == FsOp::Write && recorded.lock().is_empty() {
            let begins = log.stats().waits_for_space;
            std::thread::sleep(Duration::from_millis(1100));
            recorded.lock().push((begins, log.stats().waits_for_space));
        }
    })));
    harness.log.retry();
    harness.exec.run();
    assert_eq!(*seen.lock(), [(true, false)]);
    assert!(harness.log.stats().waits_for_space, "the disk has reported that it is full");
    harness.fs.fail_writes_as_full(0);
    harness.log.retry();
    harness.exec.run();
    assert_eq!(outcomes.names(), [1]);
}

#[test]
fn close_stops_a_log_that_waits_for_space() {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A]);
    harness.fs.set_capacity(harness.fs.used_bytes());
    let outcomes = Outcomes::default();
    harness.log.append(A, entries(1..17, 4000), outcomes.done(0));
    harness.exec.run();
    assert!(harness.log.stats().waits_for_space);
    harness.log.close();
    harness.exec.run();
    assert!(matches!(*outcomes.error(), Error::Full { .. }));
}

#[test]
fn write_error_fails_open_without_data_loss() {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A]);
    harness.append(A, 1..4, 100);
    let fs = harness.fs.crash(Loss::All);
    for n in 1..4 {
        fs.fail_write(n);
        let opened = LogHarness::on(fs.clone(), harness.options.clone());
        if let Err(error) = opened {
            assert!(matches!(error, Error::Io { .. }), "{error}");
        }
        fs.fail_sync(n);
        let opened = LogHarness::on(fs.clone(), harness.options.clone());
        if let Err(error) = opened {
            assert!(matches!(error, Error::Io { .. }), "{error}");
        }
    }
    let harness = LogHarness::on(fs.crash(Loss::All), harness.options.clone()).expect("opens");
    assert_eq!(harness.read(A).expect("whole"), entries(1..4, 100));
}

#[test]
fn writer_panic_fails_queued_operations() {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A]);
    let outcomes = Outcomes::default();
    harness.log.append(A, entries(1..3, 6000), outcomes.done(1));
    harness.log.append(A, entries(3..4, 6000), outcomes.done(2));
    harness.fs.set_hook(Some(Arc::new(|op, _| assert_ne!(op, FsOp::Write, "a broken invariant"))));
    let run = std::panic::AssertUnwindSafe(|| harness.exec.run());
    std::panic::catch_unwind(run).expect_err("the panic propagates");
    assert_eq!(harness.fatal.load(Ordering::SeqCst), 1);
    assert!(matches!(*outcomes.error(), Error::Stopped { .. }), "queued operations fail");
    assert!(matches!(harness.log.state(A), Err(Error::Stopped { .. })));
}

#[test]
fn probe_stops_a_log_whose_directory_is_removed_or_moved() {
    for is_moved in [false, true] {
        let harness = LogHarness::new(LogOptions::test_min()).with(&[A]);
        harness.log.probe(expect_ok());
        harness.exec.run();
        match is_moved {
            true => harness.fs.rename(Path::new(DIR), Path::new("/elsewhere")).unwrap(),
            false => harness.fs.remove_dir_all(Path::new(DIR)).unwrap(),
        }
        let outcomes = Outcomes::default();
        harness.log.probe(outcomes.done(1));
        harness.exec.run();
        assert!(outcomes.error().to_string().contains("removed, moved or replaced"));
        assert_eq!(harness.fatal.load(Ordering::SeqCst), 1);
        harness.log.append(A, entries(1..2, 10), outcomes.done(2));
        assert!(matches!(*outcomes.error(), Error::Stopped { .. }));
    }
}
