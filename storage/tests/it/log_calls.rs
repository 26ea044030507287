//! Tests the log's API: guarantees, rejections and limits. Crash tests are in `log_crash`.

use std::sync::Arc;

use bytes::Bytes;
use coracle_storage::log::testing::StepExec;
use coracle_storage::{Error, Log, LogOptions, ReplicaId};
use coracle_storage_env::fs::faulty::{FaultyFs, Loss};
use coracle_storage_env::{RealExec, RealFs};

use crate::log_harness::{
    A, B, C, DIR, LogHarness, Outcomes, entries, entry, expect_ok, ignore, segment,
};

#[test]
fn entries_are_readable_at_once_and_answered_in_order_after_one_sync() {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A, B]);
    let outcomes = Outcomes::default();
    harness.log.append(A, entries(1..4, 10), outcomes.done(0));
    harness.log.save_vote(B, Bytes::from_static(b"vote"), outcomes.done(1));
    harness.log.append(B, entries(5..6, 10), outcomes.done(2));
    harness.log.truncate_after(A, Some(2), outcomes.done(3));
    assert_eq!(harness.read(A).expect("readable"), entries(1..3, 10));
    assert_eq!(harness.vote_of(B).as_deref(), Some(b"vote".as_slice()));
    assert_eq!(outcomes.take().len(), 0, "nothing completes before it is durable");
    let before = harness.fs.ops();
    harness.exec.run();
    assert_eq!(harness.fs.ops() - before, 2, "one write, one sync");
    assert_eq!(outcomes.names(), [0, 1, 2, 3]);
    let harness = harness.restart(Loss::All);
    assert_eq!(harness.read(A).expect("readable"), entries(1..3, 10));
    assert_eq!(harness.read(B).expect("readable"), entries(5..6, 10));
    assert_eq!(harness.recovery.replicas, [A, B]);
}

#[test]
fn log_is_padded_only_while_batches_are_small() {
    let harness = LogHarness::new(LogOptions::default()).with(&[A]);
    let mut last = 0;
    // Returns the largest write of twenty rounds, each with one batch per size.
    let mut largest_write = |sizes: &[usize]| {
        let writes = sizes.repeat(20).into_iter().map(|size| {
            let before = harness.fs.written_bytes();
            last += 1;
            harness.append(A, last..last + 1, size);
            harness.fs.written_bytes() - before
        });
        writes.max().expect("there are sizes")
    };
    assert!(largest_write(&[100; 4]) > 256 << 10);
    // The mean takes some batches to rise.
    largest_write(&[100 << 10]);
    assert!(largest_write(&[100 << 10, 100]) <= 104 << 10);
    assert!(largest_write(&[100]) > 256 << 10);
    let harness = harness.restart(Loss::All);
    assert_eq!(harness.read(A).expect("readable").len() as u64, last);
}

#[test]
fn state_ids_and_ranges() {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A]);
    let state = harness.log.state(A).expect("known");
    assert_eq!((state.last, state.purged, state.first_index, state.bytes), (None, None, 0, 0));
    harness.append(A, 3..9, 100);
    harness.purge(A, 4);
    let state = harness.log.state(A).expect("known");
    assert_eq!(state.last, Some((8, entry(8, 0).id)));
    assert_eq!(state.purged, Some((4, entry(4, 0).id)));
    assert_eq!((state.first_index, state.bytes), (5, 400));
    let id_at = |index| harness.log.id_at(A, index).expect("known");
    assert_eq!(id_at(3), None);
    assert_eq!(id_at(4), Some(entry(4, 0).id));
    assert_eq!(id_at(8), Some(entry(8, 0).id));
    assert_eq!(id_at(9), None);
    let read = |range, bytes_max| harness.log.read(A, range, bytes_max).expect("readable");
    assert_eq!(read(0..100, usize::MAX), entries(5..9, 100));
    assert_eq!(read(6..8, usize::MAX), entries(6..8, 100));
    assert_eq!(read(6..8, 0), entries(6..7, 100), "at least one");
    assert_eq!(read(5..9, 250), entries(5..7, 100));
    assert_eq!(read(9..12, usize::MAX), []);
    assert_eq!(read(0..5, usize::MAX), []);
    // After a snapshot the purge goes beyond the last entry.
    harness.purge(A, 20);
    let state = harness.log.state(A).expect("known");
    assert_eq!((state.last, state.first_index), (Some((20, entry(20, 0).id)), 21));
    let outcomes = Outcomes::default();
    harness.log.append(A, entries(22..23, 1), outcomes.done(0));
    assert!(matches!(*outcomes.error(), Error::Invalid { .. }));
    harness.append(A, 21..22, 1);
}

#[test]
fn wrong_calls_are_refused_and_change_nothing() {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A, B]);
    harness.append(A, 1..3, 10);
    harness.log.destroy(B, expect_ok());
    harness.exec.run();
    let outcomes = Outcomes::default();
    let invalid = |what: &str| {
        let error = outcomes.error();
        assert!(matches!(*error, Error::Invalid { .. }), "{what}: {error}");
    };
    harness.log.create(A, outcomes.done(0));
    invalid("create of an existing replica");
    harness.log.create(B, outcomes.done(0));
    invalid("create of a destroyed replica");
    harness.log.forget(A, outcomes.done(0));
    invalid("forget of a live replica");
    harness.log.append(A, entries(4..5, 1), outcomes.done(0));
    invalid("a gap");
    harness.log.append(A, vec![entry(3, 1), entry(3, 1)], outcomes.done(0));
    invalid("a duplicate index");
    harness.log.append(A, entries(2..3, 1), outcomes.done(0));
    invalid("an overwrite");
    harness.log.append(A, entries(3..4, 17 << 10), outcomes.done(0));
    invalid("an entry that is too large");
    harness.log.append(A, entries(u64::MAX - 1..u64::MAX, 1), outcomes.done(0));
    invalid("a huge gap");
    for (what, call) in [
        ("destroy", Box::new(|done| harness.log.destroy(C, done)) as Box<dyn Fn(_)>),
        ("append", Box::new(|done| harness.log.append(C, entries(1..2, 1), done))),
        ("vote", Box::new(|done| harness.log.save_vote(C, Bytes::new(), done))),
        ("truncate", Box::new(|done| harness.log.truncate_after(C, None, done))),
        ("purge", Box::new(|done| harness.log.purge(C, 1, [0; 16], done))),
        ("append after destroy", Box::new(|done| harness.log.append(B, vec![], done))),
    ] {
        call(outcomes.done(0));
        assert!(matches!(*outcomes.error(), Error::UnknownReplica(_)), "{what}");
    }
    assert!(matches!(harness.log.state(C), Err(Error::UnknownReplica(C))));
    assert_eq!(harness.read(A).expect("readable"), entries(1..3, 10));
    let harness = harness.restart(Loss::All);
    assert_eq!(harness.read(A).expect("readable"), entries(1..3, 10));
    assert_eq!(
        (harness.recovery.replicas.as_slice(), harness.recovery.destroyed.as_slice()),
        ([A].as_slice(), [B].as_slice())
    );
}

#[test]
fn no_ops_complete_in_queue_order() {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A]);
    harness.append(A, 1..5, 1);
    harness.purge(A, 2);
    let outcomes = Outcomes::default();
    harness.log.append(A, entries(5..6, 1), outcomes.done(0));
    harness.log.append(A, vec![], outcomes.done(1));
    harness.log.truncate_after(A, Some(9), outcomes.done(2));
    harness.log.purge(A, 1, [9; 16], outcomes.done(3));
    assert!(outcomes.take().is_empty());
    harness.exec.run();
    assert_eq!(outcomes.names(), [0, 1, 2, 3]);
    assert_eq!(harness.log.state(A).expect("known").purged, Some((2, entry(2, 0).id)));
}

#[test]
fn a_destroyed_replica_is_remembered_until_it_is_forgotten() {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A, B]);
    harness.append(A, 1..5, 100);
    harness.log.destroy(A, expect_ok());
    harness.exec.run();
    let harness = harness.restart(Loss::All);
    assert_eq!(
        (harness.recovery.replicas.clone(), harness.recovery.destroyed.clone()),
        (vec![B], vec![A])
    );
    harness.log.forget(A, expect_ok());
    harness.exec.run();
    let harness = harness.restart(Loss::All);
    assert_eq!(
        (harness.recovery.replicas.clone(), harness.recovery.destroyed.clone()),
        (vec![B], vec![])
    );
}

#[test]
fn full_queue_rejects_appends_before_control_operations() {
    let options = LogOptions { queue_bytes: 20 << 10, ..LogOptions::test_min() };
    let harness = LogHarness::new(options).with(&[A]);
    let outcomes = Outcomes::default();
    let mut index = 1;
    let mut accepted = 0;
    while outcomes.is_empty() {
        accepted += u64::from(harness.log.has_queue_space());
        harness.log.append(A, entries(index..index + 1, 1000), outcomes.done(index as usize));
        index += 1;
    }
    let refused = index - 1;
    assert!(matches!(*outcomes.error(), Error::Overloaded { .. }));
    assert!((15..=20).contains(&accepted), "{accepted}");
    assert!((280..=330).contains(&refused), "{refused}");
    assert_eq!(harness.log.state(A).expect("known").last.map(|(last, _)| last), Some(refused - 1));
    harness.log.save_vote(A, Bytes::from_static(b"vote"), outcomes.done(0));
    assert!(outcomes.is_empty(), "a vote is still accepted");
    let mut votes = 1;
    while outcomes.is_empty() {
        harness.log.save_vote(A, Bytes::from(vec![0; 1000]), outcomes.done(0));
        votes += 1;
        assert!(votes < 1_000, "votes are bounded too");
    }
    assert!(matches!(*outcomes.error(), Error::Overloaded { .. }));
    harness.exec.run();
    assert_eq!(outcomes.names().len() as u64, refused - 1 + votes - 1);
    assert!(harness.log.has_queue_space(), "the queue is drained");
    harness.append(A, refused..refused + 1, 1000);
}

#[test]
fn a_batch_is_bounded_and_a_larger_operation_gets_a_larger_segment() {
    let options =
        LogOptions { batch_bytes: 8 << 10, entry_bytes: 100 << 10, ..LogOptions::test_min() };
    let harness = LogHarness::new(options).with(&[A]);
    harness.append(A, 1..2, 90 << 10);
    let outcomes = Outcomes::default();
    for index in 2..10 {
        harness.log.append(A, entries(index..index + 1, 4000), outcomes.done(index as usize));
    }
    let before = harness.fs.ops();
    harness.exec.run();
    assert_eq!(outcomes.names(), (2..10).collect::<Vec<_>>());
    assert!(harness.fs.ops() - before >= 8, "several batches");
    let harness = harness.restart(Loss::All);
    let mut expected = entries(1..2, 90 << 10);
    expected.extend(entries(2..10, 4000));
    assert_eq!(harness.read(A).expect("readable"), expected);
}

#[test]
fn evicted_entries_are_read_from_disk() {
    let options =
        LogOptions { cache_bytes: 3000, log_bytes_target: 1 << 30, ..LogOptions::test_min() };
    let harness = LogHarness::new(options).with(&[A, B]);
    for index in 1..21 {
        harness.append(A, index..index + 1, 500);
        harness.append(B, index..index + 1, 100);
    }
    let stats = harness.log.stats();
    assert!(stats.cache_bytes <= 3000, "{stats:?}");
    assert!(stats.segments > 3, "{stats:?}");
    assert_eq!(harness.read(A).expect("readable"), entries(1..21, 500));
    assert_eq!(harness.read(B).expect("readable"), entries(1..21, 100));
    harness.fs.fail_reads(&segment(1), 0..u64::MAX);
    assert!(matches!(harness.read(A), Err(Error::Io { .. })), "entry 1 is on disk only");
    let newest = harness.log.read(A, 20..21, usize::MAX).expect("still in memory");
    assert_eq!(newest, entries(20..21, 500));
    harness.fs.heal_reads();
    assert_eq!(harness.read(A).expect("a read error is not damage"), entries(1..21, 500));
}

#[test]
fn unwritten_entries_are_never_evicted() {
    let options = LogOptions { cache_bytes: 0, ..LogOptions::test_min() };
    let harness = LogHarness::new(options).with(&[A]);
    harness.log.append(A, entries(1..9, 1000), expect_ok());
    assert_eq!(harness.log.stats().cache_bytes, 8000);
    assert_eq!(harness.read(A).expect("readable"), entries(1..9, 1000));
    harness.exec.run();
    assert_eq!(harness.log.stats().cache_bytes, 0);
    assert_eq!(harness.read(A).expect("readable"), entries(1..9, 1000));
}

#[test]
fn a_probe_marks_the_last_batch_and_does_not_grow_an_idle_log() {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A]);
    harness.append(A, 1..2, 10);
    harness.probe();
    let live = harness.log.stats().live_bytes;
    for _ in 0..100 {
        let before = harness.fs.ops();
        harness.probe();
        assert_eq!(harness.fs.ops() - before, 2, "a write and a sync");
    }
    assert_eq!(harness.log.stats().live_bytes, live);
    harness.append(A, 2..3, 10);
    let harness = harness.restart(Loss::All);
    assert_eq!(harness.read(A).expect("readable"), entries(1..3, 10));
}

/// Other nodes rely on this to detect a rolled-back data directory.
#[test]
fn older_copy_ends_before_the_reported_durable_batch() {
    let changes: [fn(&LogHarness); 4] = [
        |harness| harness.vote(A, b"vote"),
        |harness| harness.append(A, 9..10, 10),
        |harness| harness.purge(A, 3),
        |harness| {
            harness.log.truncate_after(A, Some(7), expect_ok());
            harness.exec.run();
        },
    ];
    for probes in 0..3 {
        let harness = LogHarness::new(LogOptions::test_min()).with(&[A]);
        harness.append(A, 1..9, 10);
        for (at, change) in changes.iter().enumerate() {
            (0..probes).for_each(|_| harness.probe());
            let copy = harness.fs.fork();
            assert!(
                harness.log.durable_batch() <= last_batch(&harness, harness.fs.fork()),
                "the copy is current"
            );
            change(&harness);
            assert!(
                last_batch(&harness, copy) < harness.log.durable_batch(),
                "change {at}, {probes} probes"
            );
        }
    }
}

/// Returns the number of the last batch on a disk.
fn last_batch(harness: &LogHarness, disk: FaultyFs) -> u64 {
    LogHarness::on(disk, harness.options.clone()).expect("the log opens").recovery.last_batch
}

#[test]
fn close_drains_the_queue_and_rejects_new_calls() {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A]);
    let outcomes = Outcomes::default();
    harness.log.append(A, entries(1..2, 10), outcomes.done(1));
    harness.log.close();
    harness.log.append(A, entries(2..3, 10), outcomes.done(2));
    assert!(matches!(*outcomes.error(), Error::Stopped { .. }));
    harness.exec.run();
    assert_eq!(outcomes.names(), [1]);
    assert!(matches!(harness.log.state(A), Err(Error::Stopped { .. })));
    assert_eq!(
        harness.fatal.load(std::sync::atomic::Ordering::SeqCst),
        0,
        "closing is not a failure"
    );
}

#[test]
fn settings_that_cannot_work_are_refused() {
    for options in [
        LogOptions { segment_bytes: 4096, ..LogOptions::test_min() },
        LogOptions { queue_bytes: 8 << 10, ..LogOptions::test_min() },
        LogOptions { batch_bytes: 2 << 30, ..LogOptions::test_min() },
    ] {
        let fs = Arc::new(FaultyFs::new(1));
        let opened = Log::open(fs, StepExec::new(), DIR.as_ref(), options);
        assert!(matches!(opened, Err(Error::Invalid { .. })));
    }
}

const THREADS: u64 = 4;
const APPENDS: u64 = 40;

/// Runs one thread's workload on its own replica.
fn work(log: &Log, replica: ReplicaId) {
    let (sender, receiver) = std::sync::mpsc::channel();
    let done = || {
        let sender = sender.clone();
        Box::new(move |outcome| sender.send(outcome).expect("the test listens"))
    };
    log.create(replica, done());
    for index in 1..=APPENDS {
        log.append(replica, entries(index..index + 1, 300), done());
        let seen = log.read(replica, index..index + 1, usize::MAX).expect("readable");
        assert_eq!(seen, entries(index..index + 1, 300));
        if index % 10 == 0 {
            log.save_vote(replica, Bytes::from(index.to_le_bytes().to_vec()), done());
        }
    }
    for _ in 0..1 + APPENDS + APPENDS / 10 {
        receiver.recv().expect("every operation completes").expect("the operation succeeds");
    }
    check_work(log, replica);
}

fn check_work(log: &Log, replica: ReplicaId) {
    let seen = log.read(replica, 0..u64::MAX, usize::MAX).expect("readable");
    assert_eq!(seen, entries(1..APPENDS + 1, 300));
    let vote = log.state(replica).expect("known").vote;
    assert_eq!(vote.as_deref(), Some(APPENDS.to_le_bytes().as_slice()));
}

#[test]
#[allow(clippy::disallowed_methods, reason = "this test is about real threads")]
fn many_threads_on_real_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build();
    let runtime = runtime.expect("a runtime");
    let path = dir.path().join("node").join("log");
    let open = || {
        let exec = Arc::new(RealExec::new(runtime.handle().clone(), 1));
        let options = LogOptions { cache_bytes: 4000, ..LogOptions::test_min() };
        let opened = Log::open(Arc::new(RealFs), exec.clone(), &path, options);
        let (log, recovery) = opened.expect("the log opens");
        (log, recovery, exec)
    };
    let (log, _, exec) = open();
    std::thread::scope(|scope| {
        for thread in 1..=THREADS {
            let log = log.clone();
            scope.spawn(move || work(&log, ReplicaId(thread)));
        }
    });
    log.close();
    drop(log);
    runtime.block_on(exec.shutdown());
    let (log, recovery, exec) = open();
    assert_eq!(recovery.recovering, []);
    for thread in 1..=THREADS {
        check_work(&log, ReplicaId(thread));
    }
    drop(log);
    runtime.block_on(exec.shutdown());
}

#[test]
fn dropped_log_releases_its_worker() {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A]);
    let weak = Arc::downgrade(&harness.exec);
    harness.log.append(A, entries(1..2, 10), ignore());
    let LogHarness { log, exec, fs, options, .. } = harness;
    drop(log);
    exec.run();
    drop(exec);
    assert!(weak.upgrade().is_none());
    let harness = LogHarness::on(fs.crash(Loss::All), options).expect("opens");
    assert_eq!(
        harness.read(A).expect("readable"),
        entries(1..2, 10),
        "queued entries were still written"
    );
}

#[test]
fn syncs_of_a_new_segment_are_counted() {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A]);
    let syncs_for = |index: u64| {
        let before = harness.log.syncs().0;
        harness.append(A, index..index + 1, 10);
        harness.log.syncs().0 - before
    };
    let syncs = (1..100).map(syncs_for).find(|syncs| *syncs != 1);
    assert!(syncs >= Some(3), "the header, the directory and the batch: {syncs:?}");
}
