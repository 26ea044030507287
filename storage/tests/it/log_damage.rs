//! Tests corruption of durable log data: which replicas must recover, what is reported, and that no
//! wrong data is returned.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use coracle_storage::{Error, LogEntry, LogOptions, ReplicaId};
use coracle_storage_env::fs::faulty::Loss;
use coracle_storage_env::fs::read_file;
use coracle_storage_env::{Fs, OpenMode};

use crate::log_harness::{A, B, C, LogHarness, Outcomes, entries, expect_ok, segment};

const D: ReplicaId = ReplicaId(4);
const BLOCK: u64 = 4096;
/// Offset of a test's first append. Block 0 is the header, 1 the marker from open, 2 the creates.
const FIRST: u64 = 3 * BLOCK;
const RECORD_HEADER: u64 = 32;

type Contents = BTreeMap<ReplicaId, (Option<Bytes>, Vec<LogEntry>)>;

fn contents(harness: &LogHarness, replicas: &[ReplicaId]) -> Contents {
    let read = |id| harness.read(id).expect("an intact replica is readable");
    replicas.iter().map(|&id| (id, (harness.vote_of(id), read(id)))).collect()
}

fn recovering(harness: &LogHarness) -> Vec<ReplicaId> {
    harness.recovery.recovering.iter().map(|damage| damage.replica).collect()
}

/// Builds a log with three replicas and several batches, all marked as durable.
fn filled() -> LogHarness {
    let options = LogOptions { segment_bytes: 64 << 10, ..LogOptions::test_min() };
    let harness = LogHarness::new(options).with(&[A, B, C]);
    harness.append(A, 1..3, 50);
    harness.log.append(A, entries(3..5, 60), expect_ok());
    harness.log.append(B, entries(1..3, 70), expect_ok());
    harness.log.save_vote(C, Bytes::from_static(b"vote of C"), expect_ok());
    harness.exec.run();
    harness.append(C, 7..9, 80);
    harness.vote(A, b"vote of A");
    harness.purge(B, 1);
    harness.probe();
    harness
}

/// Returns the size of a batch header that lists `replicas` replicas.
fn batch_head(replicas: u64) -> u64 {
    RECORD_HEADER + 48 + 8 * replicas
}

#[test]
fn bit_flip_is_reported_and_never_returned() {
    let harness = filled();
    let whole = contents(&harness, &[A, B, C]);
    let content = read_file(&harness.fs, &segment(1)).expect("readable");
    let used = content.iter().rposition(|&byte| byte != 0).expect("not empty") as u64;
    let mut hurt = 0;
    // Flip a bit in every non-zero byte and in some zero bytes.
    for offset in 0..used + 1000 {
        let in_use = content.get(offset as usize).is_some_and(|&byte| byte != 0);
        if !in_use && offset % 61 != 0 {
            continue;
        }
        let fs = harness.fs.fork();
        fs.flip_bit(&segment(1), offset, (offset % 8) as u8);
        let after = match LogHarness::on(fs, harness.options.clone()) {
            Ok(after) => after,
            Err(error) => panic!("byte {offset}: {error}"),
        };
        for (id, state) in contents(&after, &after.recovery.replicas) {
            assert_eq!(state, whole[&id], "byte {offset}: replica {id} has wrong data");
        }
        let mut all = recovering(&after);
        hurt += usize::from(!all.is_empty());
        for damage in &after.recovery.recovering {
            assert_eq!(damage.file, segment(1), "byte {offset}");
            assert!(
                damage.offset <= offset && offset < damage.offset + BLOCK,
                "byte {offset}: {damage:?}"
            );
        }
        all.extend(&after.recovery.replicas);
        all.sort_unstable();
        assert_eq!(all, [A, B, C], "byte {offset}: every replica is intact or recovering");
    }
    assert!(hurt > 500, "only {hurt} flips damaged a replica");
}

#[test]
fn damaged_body_affects_only_its_replica() {
    let harness = filled();
    // Block 4 holds a batch header for three replicas, two entries of A, then B's.
    let record = FIRST + BLOCK + batch_head(3) + 2 * (RECORD_HEADER + 16 + 60);
    harness.fs.flip_bit(&segment(1), record + RECORD_HEADER + 16 + 69 + RECORD_HEADER + 16, 3);
    let harness = harness.restart(Loss::All);
    assert_eq!(recovering(&harness), [B]);
    assert!(!harness.recovery.lossy, "the damage is attributed to one replica");
    assert_eq!(harness.recovery.replicas, [A, C]);
    let damage = &harness.recovery.recovering[0];
    let second = record + RECORD_HEADER + 16 + 70;
    assert_eq!((damage.file.as_path(), damage.offset), (segment(1).as_path(), second));
    assert!(damage.why.contains("entry 2"), "{}", damage.why);
    let refused = harness.read(B).expect_err("a recovering replica serves nothing");
    assert!(matches!(refused, Error::Recovering { replica: B, .. }), "{refused}");
    let text = refused.to_string();
    assert!(text.contains("0000000000000001.log") && text.contains("fresh id"), "{text}");
    let outcomes = Outcomes::default();
    harness.log.save_vote(B, Bytes::new(), outcomes.done(0));
    assert!(matches!(*outcomes.error(), Error::Recovering { .. }));
    harness.append(A, 5..6, 10);
    // The damage persists across restarts until `destroy`.
    let before = harness.recovery.recovering.clone();
    let harness = harness.restart(Loss::All);
    assert_eq!(harness.recovery.recovering, before);
    harness.log.destroy(B, expect_ok());
    harness.log.create(D, expect_ok());
    harness.exec.run();
    harness.append(D, 1..2, 10);
    let harness = harness.restart(Loss::All);
    assert_eq!(recovering(&harness), []);
    assert_eq!(harness.recovery.replicas, [A, C, D]);
    assert_eq!(harness.recovery.destroyed, [B]);
}

#[test]
fn damaged_record_header_affects_the_replicas_of_its_batch() {
    let harness = filled();
    harness.fs.flip_bit(&segment(1), FIRST + batch_head(1) + 8, 0);
    let harness = harness.restart(Loss::All);
    assert_eq!(recovering(&harness), [A], "only A had records in that batch");
    assert!(harness.recovery.lossy, "part of the log is unreadable");
    assert_eq!(harness.recovery.replicas, [B, C]);
}

#[test]
fn damaged_batch_header_affects_all_older_replicas() {
    let harness = filled();
    harness.log.create(D, expect_ok());
    harness.exec.run();
    harness.append(D, 1..2, 10);
    harness.probe();
    harness.fs.flip_bit(&segment(1), FIRST + BLOCK + 5, 0);
    let harness = harness.restart(Loss::All);
    assert_eq!(recovering(&harness), [A, B, C]);
    assert_eq!(harness.recovery.replicas, [D]);
    assert_eq!(harness.read(D).expect("whole"), entries(1..2, 10));
    assert_eq!(harness.recovery.recovering[0].offset, FIRST + BLOCK);
    // The next start finds the same damage and affects no other replica.
    let harness = harness.with(&[ReplicaId(5)]).restart(Loss::All);
    assert_eq!(recovering(&harness), [A, B, C]);
    assert_eq!(harness.recovery.replicas, [D, ReplicaId(5)]);
}

#[test]
fn damage_to_superseded_records_is_harmless() {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A]);
    harness.append(A, 1..2, 100);
    harness.vote(A, b"old vote");
    harness.append(A, 2..3, 100);
    harness.vote(A, b"new vote");
    harness.purge(A, 1);
    harness.probe();
    harness.fs.flip_bit(&segment(1), FIRST + batch_head(1) + RECORD_HEADER + 50, 0);
    harness.fs.flip_bit(&segment(1), FIRST + BLOCK + batch_head(1) + RECORD_HEADER + 2, 0);
    let harness = harness.restart(Loss::All);
    assert_eq!(recovering(&harness), []);
    assert_eq!(harness.vote_of(A).as_deref(), Some(b"new vote".as_slice()));
    assert_eq!(harness.read(A).expect("whole"), entries(2..3, 100));
}

#[test]
fn damage_to_unmarked_last_batch_looks_torn() {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A]);
    harness.append(A, 1..2, 100);
    harness.append(A, 2..3, 100);
    let flip = FIRST + BLOCK + batch_head(1) + RECORD_HEADER + 20;
    let fs = harness.fs.fork();
    fs.flip_bit(&segment(1), flip, 0);
    let after = LogHarness::on(fs, harness.options.clone()).expect("opens");
    assert_eq!(recovering(&after), [], "indistinguishable from a torn write");
    assert!(after.recovery.torn_bytes > 0);
    assert_eq!(after.read(A).expect("whole"), entries(1..2, 100));
    harness.probe();
    harness.fs.flip_bit(&segment(1), flip, 0);
    let after = harness.restart(Loss::All);
    assert_eq!(recovering(&after), [A], "after the marker it is data loss");
}

#[test]
fn a_disk_that_lied_about_a_sync_is_found_out() {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A, B]);
    harness.append(A, 1..2, 100);
    harness.fs.lie_about_sync(true);
    harness.append(B, 1..2, 100);
    let fs = harness.fs.fork();
    let lost = LogHarness::on(fs.crash(Loss::All), harness.options.clone()).expect("opens");
    assert_eq!(recovering(&lost), [], "a lost last batch is undetectable");
    // Only the last write reaches the disk; the one before it is lost.
    let fs = harness.fs.fork();
    let before = fs.crash(Loss::All);
    harness.append(A, 2..3, 100);
    let content = read_file(&harness.fs, &segment(1)).expect("readable");
    let last = (FIRST + 2 * BLOCK) as usize;
    let file = before.open(&segment(1), OpenMode::ReadWrite).expect("there");
    file.write_at(&content[last..last + BLOCK as usize], last as u64).expect("a write");
    file.sync().expect("a sync");
    let harness = LogHarness::on(before, harness.options.clone()).expect("opens");
    assert_eq!(recovering(&harness), [A, B]);
    assert_eq!(harness.recovery.recovering[0].offset, FIRST + BLOCK);
}

/// Builds a log of several segments, none of which can be freed.
fn long() -> LogHarness {
    let options =
        LogOptions { rewrite_small_bytes: 0, log_bytes_target: 1 << 30, ..LogOptions::test_min() };
    let harness = LogHarness::new(options).with(&[A, B]);
    for index in 1..40 {
        harness.append(A, index..index + 1, 2000);
    }
    harness.vote(B, b"vote of B");
    harness.probe();
    assert!(harness.log.stats().segments >= 5, "{:?}", harness.log.stats());
    harness
}

#[test]
fn missing_segment_affects_all_replicas() {
    for missing in [1, 2, 3] {
        let harness = long();
        harness.fs.remove_file(&segment(missing)).expect("there");
        harness.fs.sync_dir(Path::new("log")).expect("a sync");
        let harness = harness.restart(Loss::All);
        assert_eq!(recovering(&harness), [A, B], "segment {missing}");
        assert_eq!(harness.recovery.recovering[0].file, segment(missing));
        assert!(harness.recovery.recovering[0].why.contains("missing"));
    }
}

#[test]
fn damaged_segment_header_is_harmless_if_the_chain_continues() {
    for (damaged, flip) in [(1, 20), (2, 3), (3, 66)] {
        let harness = long();
        harness.fs.flip_bit(&segment(damaged), flip, 1);
        let fs = harness.fs.fork();
        let harness = harness.restart(Loss::All);
        assert_eq!(recovering(&harness), [], "segment {damaged}: every batch is there");
        assert_eq!(harness.read(A).expect("whole"), entries(1..40, 2000));
        let harness = harness.restart(Loss::All);
        assert_eq!(recovering(&harness), [], "segment {damaged}: nothing is lost later either");

        fs.flip_bit(&segment(damaged), BLOCK + 40, 1);
        let harness = LogHarness::on(fs, harness.options.clone()).expect("opens");
        let all: &[ReplicaId] = if damaged == 1 { &[] } else { &[A, B] };
        assert_eq!(recovering(&harness), all, "the first batch of the first segment holds nothing");
        for damage in &harness.recovery.recovering {
            assert_eq!((damage.file.as_path(), damage.offset), (segment(damaged).as_path(), 0));
        }
    }
}

#[test]
fn truncated_segment_affects_all_replicas() {
    let harness = long();
    let file = harness.fs.open(&segment(2), OpenMode::ReadWrite).expect("there");
    file.set_len(3 * BLOCK).expect("cut");
    file.sync().expect("a sync");
    let harness = harness.restart(Loss::All);
    assert_eq!(recovering(&harness), [A, B]);
    let damage = &harness.recovery.recovering[0];
    assert_eq!((damage.file.as_path(), damage.offset), (segment(2).as_path(), 3 * BLOCK));
}

#[test]
fn damage_found_by_a_read_stops_the_replica_durably() {
    let options = LogOptions { cache_bytes: 0, ..LogOptions::test_min() };
    let harness = LogHarness::new(options).with(&[A, B]);
    harness.append(A, 1..3, 100);
    harness.append(B, 1..3, 100);
    harness.fs.flip_bit(&segment(1), FIRST + batch_head(1) + RECORD_HEADER + 60, 0);
    let error = harness.read(A).expect_err("damaged");
    assert!(matches!(error, Error::Corruption { .. }), "{error}");
    assert!(matches!(harness.log.state(A), Err(Error::Recovering { .. })));
    assert_eq!(harness.read(B).expect("another replica"), entries(1..3, 100));
    harness.exec.run();
    // The replica stays damaged even if the bit flips back.
    harness.fs.flip_bit(&segment(1), FIRST + batch_head(1) + RECORD_HEADER + 60, 0);
    let harness = harness.restart(Loss::All);
    assert_eq!(recovering(&harness), [A]);
    assert_eq!(harness.recovery.replicas, [B]);
}

#[test]
fn a_read_error_at_open_is_not_taken_for_a_torn_tail() {
    let harness = filled();
    let whole = contents(&harness, &[A, B, C]);
    let fs = harness.fs.fork().crash(Loss::All);
    fs.fail_reads(&segment(1), FIRST + 2 * BLOCK..u64::MAX);
    let refused = LogHarness::on(fs.clone(), harness.options.clone())
        .map(|_| ())
        .expect_err("cannot be read");
    assert!(matches!(refused, Error::Io { .. }), "{refused}");
    fs.heal_reads();
    let harness = LogHarness::on(fs, harness.options.clone()).expect("opens");
    assert_eq!(contents(&harness, &[A, B, C]), whole);
}

#[test]
fn early_read_error_does_not_hide_an_unreadable_tail() {
    let node = filled();
    let fs = node.fs.fork().crash(Loss::All);
    fs.fail_reads(&segment(1), 0..BLOCK);
    fs.fail_reads(&segment(1), FIRST + 2 * BLOCK..u64::MAX);
    let refused =
        LogHarness::on(fs, node.options.clone()).map(|_| ()).expect_err("unreadable tail");
    assert!(matches!(refused, Error::Io { .. }), "{refused}");
}

#[test]
fn a_log_of_a_newer_program_is_refused_untouched() {
    let harness = filled();
    let file = harness.fs.open(&segment(1), OpenMode::ReadWrite).expect("there");
    let mut header = vec![0; 68];
    assert_eq!(file.read_at(&mut header, 0).expect("readable"), 68);
    header[8] = 9;
    let crc = crc32fast::hash(&header[..64]);
    header[64..].copy_from_slice(&crc.to_le_bytes());
    file.write_at(&header, 0).expect("a write");
    file.sync().expect("a sync");
    let fs = harness.fs.crash(Loss::All);
    let ops = fs.ops();
    let refused =
        LogHarness::on(fs.clone(), harness.options.clone()).map(|_| ()).expect_err("too new");
    assert!(matches!(refused, Error::Format { found: 9, known: 1, .. }), "{refused}");
    assert!(refused.to_string().contains("newer release"), "{refused}");
    assert!(fs.ops() <= ops + 1, "only the directory sync is allowed");
}
