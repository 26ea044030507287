//! Tests sweeps and the size estimate of a key range.

use coracle_storage::state::{FilterState, Key, Kind, ReplicaState, SweepMode, key};
use coracle_storage_env::fs::{Fs, RealFs, read_file};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::state_harness::{ALL, EngineKind, StoreHarness, dump};

fn sweep(state: &ReplicaState, threshold: u64, mode: SweepMode) {
    state.flush().expect("a healthy disk");
    state.filter().set(FilterState { clock: threshold, threshold, ..FilterState::default() });
    let rest = state.engine().sweep(Kind::Data.range(), mode).expect("a healthy disk");
    assert_eq!(rest, None, "a small store is one part");
}

/// Returns the first byte of the key and the version of each data entry.
fn versions(state: &ReplicaState) -> Vec<(u8, u64)> {
    let version = |(physical, _): (Vec<u8>, Vec<u8>)| match Key::decode(&physical)? {
        Key::Data { key, version, .. } => Some((key[0], version)),
        _ => None,
    };
    dump(&**state.engine()).into_iter().filter_map(version).collect()
}

/// Writes a live, an overwritten, a deleted and an expiring key, each version in its own file.
fn fill(state: &ReplicaState) {
    let mut batch = state.indexed_batch();
    for (user_key, expires_at) in [(b"a", 0), (b"b", 0), (b"c", 0), (b"d", 30)] {
        batch.put(1, user_key, 10, b"old", expires_at);
    }
    state.write(batch.into_batch()).expect("a healthy disk");
    state.flush().expect("a healthy disk");
    let mut batch = state.indexed_batch();
    batch.put(1, b"b", 20, b"new", 0);
    batch.delete(1, b"c", 20);
    state.write(batch.into_batch()).expect("a healthy disk");
}

#[test]
fn sweep_drops_exactly_what_has_left_the_history() {
    for kind in ALL {
        for mode in [SweepMode::Visible, SweepMode::Thorough] {
            let harness = StoreHarness::new(kind);
            let state = harness.state("1");
            fill(&state);
            sweep(&state, 19, mode);
            assert_eq!(versions(&state).len(), 6, "{kind:?} {mode:?}");
            sweep(&state, 20, mode);
            assert_eq!(versions(&state), [(b'a', 10), (b'b', 20), (b'd', 10)], "{kind:?} {mode:?}");
            sweep(&state, 30, mode);
            assert_eq!(versions(&state), [(b'a', 10), (b'b', 20)], "{kind:?} {mode:?}");
        }
    }
}

#[test]
fn sweep_erases_a_value_from_the_decrypted_files() {
    // Without repetitions, so that compression leaves it as it is.
    const VALUE: &[u8] = b"qzjxwvhkpmbgfdyc";
    let harness = StoreHarness::new(EngineKind::RocksEncrypted);
    let dir = harness.dir("1");
    let is_found = |fs: &dyn Fs| {
        fs.read_dir(&dir).expect("a store").iter().any(|name| {
            let content = read_file(fs, &dir.join(name)).expect("a readable file");
            content.windows(VALUE.len()).any(|it| it == VALUE)
        })
    };
    for (threshold, remains) in [(29, true), (30, false)] {
        let state = harness.state("1");
        if remains {
            let mut batch = state.indexed_batch();
            batch.put(1, b"a", 10, VALUE, 30);
            batch.put(1, b"b", 10, b"kept", 0);
            state.write(batch.into_batch()).expect("a healthy disk");
        }
        sweep(&state, threshold, SweepMode::Thorough);
        // An open store removes files in the background.
        drop(state);
        assert_eq!(is_found(&*harness.fs()), remains, "at {threshold}");
        assert!(!is_found(&RealFs));
    }
}

#[test]
fn rewritten_manifest_names_no_swept_key() {
    const KEY: &[u8] = b"qzjxwvhkpmbgfdyc";
    let harness = StoreHarness::new(EngineKind::RocksOnDisk);
    let (fs, dir) = (harness.fs(), harness.dir("1"));
    let is_named = || {
        let mut names = fs.read_dir(&dir).expect("a store");
        names.retain(|name| name.starts_with("MANIFEST"));
        names.iter().any(|name| {
            let content = read_file(&*fs, &dir.join(name)).expect("a readable file");
            content.windows(KEY.len()).any(|it| it == KEY)
        })
    };
    let state = harness.state("1");
    let mut batch = state.indexed_batch();
    batch.put(1, KEY, 10, b"", 30);
    state.write(batch.into_batch()).expect("a healthy disk");
    sweep(&state, 30, SweepMode::Thorough);
    assert!(is_named(), "it was the last key of a file");
    state.engine().rewrite_manifest().expect("a healthy disk");
    // An open store removes files in the background.
    drop(state);
    assert!(!is_named());
}

#[test]
fn store_without_garbage_is_not_rewritten() {
    let harness = StoreHarness::new(EngineKind::RocksOnDisk);
    let state = harness.state("1");
    let tables = || {
        let mut names = harness.fs().read_dir(&harness.dir("1")).expect("a store");
        names.retain(|name| name.ends_with(".sst"));
        names
    };
    fill(&state);
    sweep(&state, 30, SweepMode::Thorough);
    let before = tables();
    sweep(&state, 40, SweepMode::Thorough);
    let after = tables();
    assert!(after.iter().all(|name| before.contains(name)), "{before:?} became {after:?}");
}

#[test]
fn sweep_fails_while_compaction_is_paused() {
    let harness = StoreHarness::new(EngineKind::RocksOnDisk);
    let state = harness.state("1");
    state.filter().set_paused(true);
    assert!(state.engine().sweep(Kind::Data.range(), SweepMode::Thorough).is_err());
}

#[test]
fn size_of_a_keyspace_counts_write_buffers_and_files() {
    const BYTES: u64 = 200_000;
    let mut rng = SmallRng::seed_from_u64(1);
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let state = harness.state("1");
        let bytes = |keyspace| {
            let range = key::data_range(keyspace, b"", None);
            state.engine().approximate_bytes_in(range).expect("readable")
        };
        let mut batch = state.indexed_batch();
        for number in 0..200_u32 {
            let value: Vec<u8> = (0..BYTES / 200).map(|_| rng.random()).collect();
            batch.put(2, &number.to_be_bytes(), 10, &value, 0);
        }
        state.write(batch.into_batch()).expect("a healthy disk");
        // RocksDB estimates a memtable's share from the shape of its skip list.
        assert!(bytes(2) > 0, "{kind:?}");
        state.flush().expect("a healthy disk");
        assert!((BYTES / 2..2 * BYTES).contains(&bytes(2)), "{kind:?}: {}", bytes(2));
        assert!(bytes(1) + bytes(3) < BYTES / 4, "{kind:?}");
    }
}
