//! Tests change records: their bytes, their limits and their removal.

use std::sync::Arc;

use bytes::Bytes;
use coracle_storage::Error;
use coracle_storage::state::{
    Batch, ChangeWriter, FilterState, Key, Kind, ReplicaState, SweepMode, change_records, key,
};

use crate::state_harness::{ALL, EngineKind, StoreHarness, dump};

/// Writes the records of one entry of shard 9, from keyspaces, keys and versions.
fn write(state: &ReplicaState, changes: &[(u32, &[u8], u64)]) {
    let (mut batch, mut writer) = (state.indexed_batch(), ChangeWriter::new(9, changes.len()));
    for (keyspace, user_key, version) in changes {
        writer.add(&mut batch, *keyspace, user_key, *version);
    }
    writer.finish(&mut batch);
    state.write(batch.into_batch()).expect("a healthy disk");
}

/// Returns the keyspace, first version and part of each record.
fn records(state: &ReplicaState) -> Vec<(u32, u64, u16)> {
    let record = |(physical, _): (Vec<u8>, Vec<u8>)| match Key::decode(&physical)? {
        Key::Change { keyspace, first, part, .. } => Some((keyspace, first, part)),
        _ => None,
    };
    dump(&**state.engine()).into_iter().filter_map(record).collect()
}

fn read(state: &ReplicaState, after: u64, upto: u64) -> Result<Vec<(u64, Bytes)>, Error> {
    let reader = state.data_reader()?;
    let mut changes = Vec::new();
    for record in change_records(reader.view(), 1, after, upto)? {
        for change in record? {
            changes.push(change?);
        }
    }
    Ok(changes)
}

fn set_threshold(state: &ReplicaState, threshold: u64) {
    state.flush().expect("a healthy disk");
    state.filter().set(FilterState { clock: threshold, threshold, ..FilterState::default() });
}

#[test]
fn golden_record() {
    let harness = StoreHarness::new(EngineKind::Map);
    let state = harness.state("1");
    write(&state, &[(1, b"a", 5), (2, b"other", 6), (1, b"bc", 263)]);
    let stored = state.engine().get(&key::change(1, 5, 9, 0)).expect("readable");
    assert_eq!(stored.as_deref(), Some(&b"\x01\0\0\0\x01a\x01\x02\0\x02bc"[..]));
    assert_eq!(records(&state), [(1, 5, 0), (2, 6, 0)]);
}

#[test]
fn records_end_at_their_size_and_span() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let (state, long) = (harness.state("1"), [7; 4_096]);
        write(&state, &[(1, &long[..], 10); 16]);
        write(&state, &[(1, b"a", 2_000), (1, b"b", 3_023), (1, b"c", 3_024)]);
        assert_eq!(records(&state), [(1, 10, 0), (1, 10, 1), (1, 2_000, 0), (1, 3_024, 1)]);
        let count = |after, upto| read(&state, after, upto).expect("valid records").len();
        let counts = [count(0, u64::MAX), count(0, 1_999), count(3_022, 3_024), count(9, 9)];
        assert_eq!(counts, [19, 16, 3, 0], "{kind:?}");
    }
}

#[test]
fn malformed_record_is_damage() {
    let harness = StoreHarness::new(EngineKind::Map);
    let state = harness.state("1");
    let malformed: [&[u8]; 5] = [b"", b"\x02", b"\x01\0", b"\x01\0\0\0\x02a", b"\x01\x04\0\0\x01a"];
    for stored in malformed {
        let mut batch = state.indexed_batch();
        batch.put_raw(key::change(1, 5, 9, 0), stored.to_vec());
        state.write(batch.into_batch()).expect("a healthy disk");
        assert!(matches!(read(&state, 0, 9), Err(Error::Corruption { .. })), "{stored:?}");
    }
}

#[test]
fn sweep_drops_a_record_once_its_last_possible_version_has_left_the_history() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let state = harness.state("1");
        write(&state, &[(1, b"a", 10), (2, b"b", 11)]);
        for (threshold, kept) in [(1_032, 2), (1_033, 1), (1_034, 0)] {
            set_threshold(&state, threshold);
            state.engine().sweep(Kind::Change.range(), SweepMode::Visible).expect("a healthy disk");
            assert_eq!(records(&state).len(), kept, "{kind:?} {threshold}");
        }
    }
}

#[test]
fn record_survives_a_pause_and_another_arc() {
    let harness = StoreHarness::new(EngineKind::Map);
    let state = harness.state("1");
    write(&state, &[(1, b"a", 10)]);
    let elsewhere = FilterState { arc: Some(Arc::new(|_, _| false)), ..FilterState::default() };
    let paused = FilterState { paused: true, clock: 9_000, threshold: 9_000, ..elsewhere.clone() };
    for filter in [elsewhere, paused] {
        state.filter().set(filter);
        state.compact(None).expect("a healthy disk");
        assert_eq!(records(&state).len(), 1);
    }
}

#[test]
fn files_of_old_records_are_found_and_deleted_without_a_compaction() {
    let harness = StoreHarness::new(EngineKind::RocksOnDisk);
    // Without a format record, the store's only file holds nothing but change records.
    let engine = harness.open("1");
    let mut batch = Batch::new();
    for part in 0..5_000_u16 {
        batch.put(
            key::change(1, 10 + u64::from(part / 1_000), 9, part),
            b"\x01\0\0\0\x01a".to_vec(),
        );
    }
    engine.write(batch).expect("a healthy disk");
    engine.compact(None).expect("a healthy disk");
    for (threshold, paused, kept) in
        [(1_036, false, 5_000), (1_037, true, 5_000), (1_037, false, 0)]
    {
        let state = FilterState { paused, clock: threshold, threshold, ..FilterState::default() };
        engine.filter().set(state);
        if kept == 0 {
            let garbage = engine.garbage().expect("a healthy disk");
            let first = key::change(1, 10, 9, 0).to_vec();
            assert!(garbage.iter().any(|range| range.contains(&first)), "{garbage:?}");
        }
        engine.delete_old_change_files().expect("a healthy disk");
        assert_eq!(dump(&*engine).len(), kept, "{threshold} {paused}");
    }
}
