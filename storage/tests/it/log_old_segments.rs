//! Tests that an idle log removes old segments on request. The crash histories cover it under
//! crashes.

use std::path::Path;

use coracle_storage::LogOptions;
use coracle_storage_env::Fs;
use coracle_storage_env::fs::faulty::Loss;
use coracle_storage_env::fs::read_file;

use crate::log_harness::{A, B, DIR, LogHarness, entries, entry, expect_ok};

const ENTRY_BYTES: usize = 3_000;

/// Returns whether any file of the log holds the payload of the entry at `index`.
fn is_on_disk(harness: &LogHarness, index: u64) -> bool {
    let (dir, payload) = (Path::new(DIR), entry(index, ENTRY_BYTES).payload);
    harness.fs.read_dir(dir).expect("the log's directory").iter().any(|name| {
        let content = read_file(&harness.fs, &dir.join(name)).expect("a readable file");
        content.windows(ENTRY_BYTES).any(|window| window == &payload[..])
    })
}

#[test]
fn purged_entries_leave_the_disk_and_live_records_stay() {
    let options = LogOptions { segment_bytes: 128 << 10, ..LogOptions::test_min() };
    let harness = LogHarness::new(options).with(&[A, B]);
    harness.vote(A, b"vote of A");
    harness.append(A, 1..4, ENTRY_BYTES);
    // More than is copied in one step.
    harness.append(B, 11..17, ENTRY_BYTES);
    harness.purge(A, 2);
    harness.probe();
    assert!(is_on_disk(&harness, 1), "a purge alone leaves the active segment");

    let segment = harness.log.roll(expect_ok());
    harness.log.free_before(segment, expect_ok());
    harness.exec.run();
    let stats = harness.log.stats();
    assert_eq!((segment, stats.oldest_segment, stats.segments), (2, 2, 1));
    assert_eq!([1, 2, 3].map(|index| is_on_disk(&harness, index)), [false, false, true]);

    let harness = harness.restart(Loss::All);
    assert_eq!(harness.recovery.recovering, []);
    assert_eq!(harness.vote_of(A).as_deref(), Some(b"vote of A".as_slice()));
    assert_eq!(harness.read(A).expect("whole"), entries(3..4, ENTRY_BYTES));
    assert_eq!(harness.read(B).expect("whole"), entries(11..17, ENTRY_BYTES));
}

#[test]
fn a_full_log_stays_in_its_last_segment() {
    let harness = LogHarness::new(LogOptions::test_min()).with(&[A]);
    harness.fs.set_capacity(harness.fs.used_bytes());
    // Uses the spare segment, and no other can be reserved.
    let last = harness.log.roll(expect_ok());
    harness.exec.run();
    assert!(harness.log.stats().full);
    assert_eq!(harness.log.roll(expect_ok()), last + 1);
    harness.exec.run();
    let stats = harness.log.stats();
    assert_eq!(stats.oldest_segment + stats.segments as u64 - 1, last);
    assert!(!stats.waits_for_space);
    harness.vote(A, b"still writable");
}
