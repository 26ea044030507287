//! Pins the log's disk format. `log_v1.hex` was built from FORMAT.md alone, not by this crate, and
//! holds every record kind.

use bytes::Bytes;
use coracle_storage::{LogEntry, LogOptions, ReplicaId};
use coracle_storage_env::fs::faulty::FaultyFs;
use coracle_storage_env::fs::{read_exact_at, read_file};
use coracle_storage_env::{Fs, OpenMode};

use crate::log_harness::{A, B, C, DIR, LogHarness, entry, expect_ok, segment};

const D: ReplicaId = ReplicaId(4);
const PINNED: &str = include_str!("log_v1.hex");

fn options() -> LogOptions {
    LogOptions { salt: 0x1122_3344_5566_7788, ..LogOptions::test_min() }
}

/// Returns the non-zero parts of the golden file with their offsets.
fn pinned() -> Vec<(u64, Vec<u8>)> {
    let mut parts: Vec<(u64, Vec<u8>)> = Vec::new();
    for line in PINNED.lines() {
        if let Some(offset) = line.strip_prefix('@') {
            parts.push((offset.parse().expect("a number"), Vec::new()));
            continue;
        }
        let (_, bytes) = parts.last_mut().expect("an offset comes first");
        for pair in line.as_bytes().chunks(2) {
            let digits = std::str::from_utf8(pair).expect("ASCII");
            bytes.push(u8::from_str_radix(digits, 16).expect("hexadecimal"));
        }
    }
    parts
}

fn text_entry(index: u64, text: &'static str) -> LogEntry {
    LogEntry { payload: Bytes::from_static(text.as_bytes()), ..entry(index, 0) }
}

#[test]
fn the_writer_writes_the_pinned_bytes() {
    let harness = LogHarness::new(options());
    for replica in [A, B, C, D] {
        harness.log.create(replica, expect_ok());
    }
    harness.log.save_vote(A, Bytes::from_static(b"vote"), expect_ok());
    harness.log.append(A, vec![text_entry(5, "five"), text_entry(6, "six")], expect_ok());
    harness.log.truncate_after(A, Some(5), expect_ok());
    harness.log.purge(B, 9, entry(9, 0).id, expect_ok());
    harness.log.destroy(C, expect_ok());
    harness.log.forget(C, expect_ok());
    harness.log.destroy(D, expect_ok());
    harness.log.save_committed(A, Bytes::from_static(b"hint"));
    harness.exec.run();
    let written = read_file(&harness.fs, &segment(1)).expect("readable");
    let mut expected = vec![0; written.len()];
    // The last part holds records that only a damaged or long log writes.
    for (offset, bytes) in &pinned()[..3] {
        expected[*offset as usize..*offset as usize + bytes.len()].copy_from_slice(bytes);
    }
    assert!(written == expected, "the format has changed: that needs a new version");
}

#[test]
fn golden_log_still_opens() {
    let fs = FaultyFs::new(1);
    fs.create_dir_all(DIR.as_ref()).expect("created");
    let file = fs.open(&segment(1), OpenMode::CreateNew).expect("created");
    file.allocate(32 << 10).expect("room");
    for (offset, bytes) in pinned() {
        file.write_at(&bytes, offset).expect("written");
    }
    // The configured salt differs; the file's salt takes precedence.
    let harness = LogHarness::on(fs, LogOptions::test_min()).expect("opens");
    assert_eq!(harness.recovery.replicas, [A]);
    assert_eq!(harness.recovery.destroyed, [D]);
    assert_eq!(harness.recovery.torn_bytes, 0);
    let [damage] = harness.recovery.recovering.as_slice() else { panic!("{:?}", harness.recovery) };
    assert_eq!((damage.replica, damage.offset), (B, 77));
    assert_eq!((damage.file.to_str(), damage.why.as_str()), (Some("log/some file"), "some reason"));
    let state = harness.log.state(A).expect("whole");
    assert_eq!(state.vote.as_deref(), Some(b"vote".as_slice()));
    assert_eq!(state.committed.as_deref(), Some(b"hint".as_slice()));
    assert_eq!(harness.read(A).expect("whole"), [text_entry(5, "five")]);
    // Appends continue after the last batch.
    harness.append(A, 6..7, 10);
    let mut mark = [0; 1];
    read_exact_at(&*harness.fs.open(&segment(1), OpenMode::Read).expect("there"), &mut mark, 20480)
        .expect("readable");
    assert_ne!(mark, [0], "batch 5 follows the marker batch 4 at 16384");
}
