//! Tests the log cleaner. The crash histories cover it under crashes.

use std::sync::Arc;

use bytes::Bytes;
use coracle_storage::LogOptions;
use coracle_storage_env::Fs;
use coracle_storage_env::fs::faulty::{FsOp, Loss};

use crate::log_harness::{A, B, C, LogHarness, entries, entry, expect_ok, segment};

/// Appends and purges a lot for one replica.
fn busy(harness: &LogHarness, from: u64, count: u64) {
    for index in from..from + count {
        harness.log.append(B, entries(index..index + 1, 1500), expect_ok());
        harness.exec.run();
        if index % 4 == 0 {
            harness.purge(B, index - 1);
        }
    }
}

#[test]
fn idle_replica_retains_no_segment_and_loses_nothing() {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A, B, C]);
    harness.append(A, 1..4, 20);
    harness.vote(A, b"vote of A");
    harness.purge(A, 1);
    harness.log.save_committed(A, Bytes::from_static(b"hint of A"));
    harness.append(C, 9..11, 30);
    harness.log.destroy(C, expect_ok());
    harness.exec.run();
    let mut harness = harness;
    let mut highest = 0;
    for round in 0..5 {
        busy(&harness, 1 + round * 100, 100);
        let stats = harness.log.stats();
        highest = highest.max(stats.segments);
        assert!(stats.oldest_segment > round * 5, "{stats:?}");
        harness = harness.restart(if round % 2 == 0 { Loss::All } else { Loss::Nothing });
        let state = harness.log.state(A).expect("whole");
        assert_eq!(state.vote.as_deref(), Some(b"vote of A".as_slice()));
        assert_eq!(state.committed.as_deref(), Some(b"hint of A".as_slice()));
        assert_eq!(state.purged, Some((1, entry(1, 0).id)));
        assert_eq!(harness.read(A).expect("whole"), entries(2..4, 20));
        assert_eq!(harness.recovery.destroyed, [C]);
        assert_eq!(harness.recovery.recovering, []);
    }
    assert!(highest <= 6, "{highest} segments of 32 KiB for a few live bytes");
}

#[test]
fn lagging_replica_retains_segments_until_it_purges() {
    // Too much is live for copying to pay off, so nothing can be freed.
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A, B]);
    for index in 1..80 {
        harness.append(A, index..index + 1, 3000);
    }
    let full = harness.log.stats();
    assert_eq!(full.oldest_segment, 1);
    assert!(full.bytes_on_disk > harness.options.log_bytes_target, "{full:?}");
    busy(&harness, 1, 8);
    let pinners = |harness: &LogHarness| {
        harness.log.pins_by_age().iter().map(|pin| pin.replica).collect::<Vec<_>>()
    };
    assert_eq!(pinners(&harness), [A, B]);
    assert_eq!(harness.log.stats().pins[0].replica, A);
    harness.purge(A, 79);
    harness.probe();
    let freed = harness.log.stats();
    assert!(freed.bytes_on_disk < full.bytes_on_disk / 4, "{freed:?}");
    assert_ne!(pinners(&harness).first(), Some(&A));
    let harness = harness.restart(Loss::All);
    assert_eq!(harness.recovery.recovering, []);
    assert_eq!(harness.log.state(A).expect("whole").last, Some((79, entry(79, 0).id)));
}

#[test]
fn live_entries_at_the_start_of_a_long_dead_log_are_copied_forward() {
    let harness = LogHarness::new(LogOptions { rewrite_small_bytes: 0, ..LogOptions::test_min() })
        .with(&[A, B]);
    // More than is copied in one step.
    for index in 1..7 {
        harness.append(A, index..index + 1, 3500);
    }
    busy(&harness, 1, 120);
    let stats = harness.log.stats();
    assert!(stats.oldest_segment > 5, "{stats:?}");
    assert!(stats.bytes_on_disk <= harness.options.log_bytes_target + (64 << 10), "{stats:?}");
    assert_eq!(harness.read(A).expect("whole"), entries(1..7, 3500));
    let harness = harness.restart(Loss::All);
    assert_eq!(harness.recovery.recovering, []);
    assert_eq!(harness.read(A).expect("whole"), entries(1..7, 3500));
    // A copy never resurrects entries that a later truncation removed.
    harness.log.truncate_after(A, Some(2), expect_ok());
    harness.exec.run();
    busy(&harness, 121, 60);
    let harness = harness.restart(Loss::All);
    assert_eq!(harness.read(A).expect("whole"), entries(1..3, 3500));
}

#[test]
fn the_log_writes_at_most_twice_what_callers_write() {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A, B]);
    harness.append(A, 1..3, 100);
    let before = harness.log.stats();
    busy(&harness, 1, 200);
    let after = harness.log.stats();
    // 200 appends and 50 purges of one block each: 250 blocks by callers.
    let written =
        (after.oldest_segment + after.segments as u64 - before.oldest_segment) * (32 << 10);
    assert!(written <= 2 * 250 * 4096 + (64 << 10), "{written}");
}

/// Builds a log of large segments, and queues a purge after which the first holds only 3 MiB of A.
/// B has earned the credit to copy them.
fn with_much_to_copy() -> LogHarness {
    let options =
        LogOptions { segment_bytes: 8 << 20, rewrite_small_bytes: 4 << 20, ..Default::default() };
    let harness = LogHarness::new(options).with(&[A, B]);
    harness.append(A, 1..769, 4 << 10);
    harness.append(B, 1..5, 1 << 20);
    harness.append(B, 5..6, 2 << 20);
    assert_eq!(harness.log.stats().oldest_segment, 1, "B keeps too much to copy");
    harness.log.purge(B, 5, entry(5, 0).id, expect_ok());
    harness
}

#[test]
fn small_appends_wait_for_small_copies_and_for_no_close() {
    let harness = with_much_to_copy();
    let (mut appends, before) = (0, harness.fs.written_bytes());
    while harness.log.stats().oldest_segment == 1 {
        appends += 1;
        assert!(appends < 100, "the copies never end");
        harness.log.append(B, entries(5 + appends..6 + appends, 100), expect_ok());
        harness.exec.run_once();
    }
    assert!(appends >= 12, "3 MiB were copied beside only {appends} batches");
    let written = harness.fs.written_bytes() - before;
    assert!(written < 4 << 20, "copying 3 MiB wrote {written} bytes");
    assert!(!harness.fs.exists(&segment(1)));
    assert_eq!(harness.exec.take_jobs().len(), 1, "a job closes the removed segment");
    let harness = harness.restart(Loss::All);
    assert_eq!(harness.read(A).expect("whole"), entries(1..769, 4 << 10));
}

#[test]
fn the_writer_closes_segments_itself_if_space_is_short() {
    let harness = with_much_to_copy();
    harness.fs.set_capacity(harness.fs.used_bytes() + (8 << 20));
    while harness.exec.run_once() {
        assert!(harness.exec.take_jobs().is_empty());
    }
    assert!(!harness.fs.exists(&segment(1)));
}

#[test]
fn the_writer_closes_segments_itself_while_four_closes_are_pending() {
    let options = LogOptions { segment_bytes: 8 << 20, ..Default::default() };
    let harness = LogHarness::new(options).with(&[A]);
    let mut pending = Vec::new();
    let free_segment = |index: u64, pending: &mut Vec<_>| {
        harness.log.append(A, entries(index..index + 1, 5 << 20), expect_ok());
        harness.log.purge(A, index, entry(index, 0).id, expect_ok());
        while harness.exec.run_once() {
            pending.extend(harness.exec.take_jobs());
        }
        assert_eq!(harness.log.stats().oldest_segment, index);
    };
    (1..8).for_each(|index| free_segment(index, &mut pending));
    assert_eq!(pending.len(), 4);
    pending.drain(..).for_each(|close| close());
    free_segment(8, &mut pending);
    assert_eq!(pending.len(), 1);
}

#[tokio::test(start_paused = true)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
async fn the_segments_of_a_large_purge_are_closed_in_steps() {
    let options = LogOptions { segment_bytes: 8 << 20, ..Default::default() };
    let harness = LogHarness::new(options).with(&[A]);
    harness.fs.set_capacity(1 << 40);
    (1..19).for_each(|index| harness.append(A, index..index + 1, 5 << 20));
    let steps_beside = |index: u64, bytes| {
        harness.log.append(A, entries(index..index + 1, bytes), expect_ok());
        let mut steps = 0;
        while harness.exec.run_once() {
            steps += harness.exec.take_jobs().len();
        }
        steps + harness.exec.take_jobs().len()
    };
    harness.log.purge(A, 18, entry(18, 0).id, expect_ok());
    assert_eq!([steps_beside(19, 100), steps_beside(20, 100)], [1, 0]);
    tokio::time::advance(std::time::Duration::from_secs(1)).await;
    assert_eq!(steps_beside(21, 100), 1, "time brings a step");
    let steps: Vec<_> = (22..29).map(|index| steps_beside(index, 5 << 20)).collect();
    assert_eq!(steps, [0, 0, 0, 0, 0, 0, 1], "so do writes of half a step");
}

/// Builds a log whose first segment holds 6 MiB of A, and queues the request to free it.
fn with_much_to_erase() -> LogHarness {
    let options = LogOptions { segment_bytes: 8 << 20, ..Default::default() };
    let harness = LogHarness::new(options).with(&[A, B]);
    harness.append(A, 1..1537, 4 << 10);
    let next = harness.log.roll(expect_ok());
    harness.log.free_before(next, expect_ok());
    harness
}

#[test]
fn a_lone_caller_waits_for_small_copies_while_the_log_is_erased() {
    let harness = with_much_to_erase();
    let before = harness.fs.written_bytes();
    for index in 1..9 {
        harness.log.append(B, entries(index..index + 1, 100), expect_ok());
        // The second step acknowledges the append, and begins a copy that has a batch to itself.
        harness.exec.run_once();
        harness.exec.run_once();
    }
    assert_eq!(harness.log.stats().oldest_segment, 1, "the copies were large");
    assert!(harness.fs.written_bytes() - before > 3 << 20, "the copies stopped");
}

#[test]
fn an_idle_log_is_erased_in_whole_steps() {
    let harness = with_much_to_erase();
    let before = harness.log.durable_batch();
    harness.exec.run();
    assert_eq!(harness.log.stats().oldest_segment, 2);
    let batches = harness.log.durable_batch() - before;
    assert!(batches <= 6, "6 MiB were copied in {batches} batches");
    assert_eq!(harness.restart(Loss::All).read(A).expect("whole"), entries(1..1537, 4 << 10));
}

#[test]
fn copies_keep_pace_with_large_appends() {
    let harness = with_much_to_copy();
    for index in 6..17 {
        harness.log.append(B, entries(index..index + 1, 1 << 20), expect_ok());
        harness.exec.run_once();
    }
    assert!(harness.log.stats().oldest_segment > 1, "{:?}", harness.log.stats());
}

/// The other voters commit faster than this node syncs.
#[test]
fn commits_during_every_sync_retain_no_segment() {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A]);
    let commit = || harness.log.save_committed(A, Bytes::from_static(b"hint"));
    commit();
    harness.append(A, 1..2, 1500);
    for index in 2..100 {
        harness.log.append(A, entries(index..index + 1, 1500), expect_ok());
        harness.log.purge(A, index - 1, entry(index - 1, 0).id, expect_ok());
        // Each step ends between a write and its sync.
        while harness.exec.run_once() {
            commit();
        }
    }
    let stats = harness.log.stats();
    assert!(stats.oldest_segment > 5, "{stats:?}");
    let harness = harness.restart(Loss::All);
    assert_eq!(harness.recovery.recovering, []);
    let state = harness.log.state(A).expect("whole");
    assert_eq!(state.committed.as_deref(), Some(b"hint".as_slice()));
}

/// Builds a log whose first segment is dead. Entry 1 of B is written to block 4 of the second
/// segment but not synced, and the batch after it must record the new log start.
fn before_a_new_log_start() -> LogHarness {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A]);
    let mut index = 1;
    while harness.log.stats().segments < 2 {
        harness.append(A, index..index + 1, 3000);
        index += 1;
    }
    let harness = harness.with(&[B]);
    harness.log.destroy(A, expect_ok());
    harness.exec.run_once();
    harness.log.append(B, entries(1..2, 3000), expect_ok());
    harness.exec.run_once();
    harness
}

#[test]
fn a_batch_of_no_ops_records_the_new_log_start() {
    let harness = before_a_new_log_start();
    harness.log.truncate_after(B, Some(1), expect_ok());
    harness.exec.run();
    assert!(!harness.fs.exists(&segment(1)));
    let harness = harness.restart(Loss::All);
    assert!(!harness.recovery.lossy, "a freed segment counts as missing");
    assert_eq!(harness.read(B).expect("whole"), entries(1..2, 3000));
}

#[test]
fn a_log_start_from_a_torn_batch_frees_nothing_before_the_marker() {
    let harness = before_a_new_log_start();
    harness.log.append(B, entries(2..3, 3000), expect_ok());
    harness.exec.run_once();
    // The entry is torn, and the header of its batch is intact.
    let fs = harness.fs.crash(Loss::Nothing);
    fs.flip_bit(&segment(2), 5 * 4096 + 1000, 0);
    // The disk fills once recovery has erased that batch.
    let disk = fs.clone();
    fs.set_hook(Some(Arc::new(move |op, path| {
        if op == FsOp::Sync && path == segment(2) {
            disk.fail_writes_as_full(u64::MAX);
            disk.set_hook(None);
        }
    })));
    let node = LogHarness::on(fs, harness.options.clone()).expect("opens");
    assert!(node.recovery.torn_bytes > 0 && node.log.stats().waits_for_space);
    let after = LogHarness::on(node.fs.fork().crash(Loss::All), node.options.clone());
    let after = after.expect("opens");
    assert!(!after.recovery.lossy, "a freed segment counts as missing");
    assert_eq!(after.read(B).expect("whole"), entries(1..2, 3000));
    node.fs.fail_writes_as_full(0);
    node.probe();
    assert!(!node.fs.exists(&segment(1)), "the marker frees the segment");
    assert!(!node.restart(Loss::All).recovery.lossy);
}
