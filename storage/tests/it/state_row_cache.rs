//! Tests that row cache reads match the underlying view under any interleaving of reads and writes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use coracle_storage::state::{Batch, IndexedBatch, KeyRange, Reader, ReplicaState, key, value};
use proptest::prelude::*;

use crate::state_harness::{ALL, EngineKind, StoreHarness};
use crate::state_model::puts;

const KEYS: u8 = 5;

/// An operation on a store with a few keys.
#[derive(Clone, Debug)]
enum CacheOp {
    /// Writes new versions or tombstones.
    Write(Vec<(u8, bool)>),
    /// Physically removes the newest version of a key.
    Remove(u8),
    /// Removes all versions of a key range.
    RemoveRange(u8, u8),
    /// Takes a view, replacing an older one.
    View(usize),
    /// Reads a key through a view.
    Read(usize, u8),
    /// Makes the current state the one that cached reads use.
    Publish,
    ReadCached(u8),
    /// Reads a key through a batch that first puts (true) or removes versions of this age.
    ReadInBatch(u8, Vec<(u64, bool)>),
    Compact,
}

fn steps() -> impl Strategy<Value = Vec<CacheOp>> {
    let key = || 0..KEYS;
    let step = prop_oneof![
        4 => prop::collection::vec((key(), prop::bool::weighted(0.8)), 1..4).prop_map(CacheOp::Write),
        1 => key().prop_map(CacheOp::Remove),
        1 => (key(), key()).prop_map(|(from, to)| CacheOp::RemoveRange(from, to)),
        4 => (0..3usize).prop_map(CacheOp::View),
        12 => (0..3usize, key()).prop_map(|(view, key)| CacheOp::Read(view, key)),
        2 => Just(CacheOp::Publish),
        8 => key().prop_map(CacheOp::ReadCached),
        6 => (key(), prop::collection::vec((0..8u64, any::<bool>()), 0..3))
            .prop_map(|(key, changes)| CacheOp::ReadInBatch(key, changes)),
        1 => Just(CacheOp::Compact),
    ];
    prop::collection::vec(step, 1..120)
}

/// Compares a read through the row cache with a direct read.
fn check(reader: &Reader<'_>, user_key: &[u8], version_max: u64) {
    let prefix = key::data_prefix(1, user_key);
    let from = key::data(1, user_key, version_max);
    let below = reader.view().first(&from, &prefix).expect("a read");
    let below = below.map(|(physical, stored)| {
        let (_, version) = key::split_data(&physical).expect("a data key");
        (version, value::Value::decode(&stored).expect("a value").bytes)
    });
    let got = reader.get_at(1, user_key, version_max).expect("a read");
    assert_eq!(reader.get_recent(1, user_key, version_max).expect("a read"), got);
    assert_eq!(got.map(|found| (found.version, found.value)), below, "{user_key:?}");
}

/// Compares the reads of a batch that uses the row cache with those of one that does not.
fn check_batch(state: &ReplicaState, user_key: &[u8], changes: &[(u64, bool)], clock: u64) {
    let batches = [state.indexed_batch(), IndexedBatch::new(state.engine().clone())];
    let [got, wanted] = batches.map(|mut batch| {
        for &(age, is_put) in changes {
            let version = (clock + 1).saturating_sub(age);
            match is_put {
                true => batch.put(1, user_key, version, b"pending", 0),
                false => batch.delete_raw(key::data(1, user_key, version)),
            }
        }
        [clock / 2, clock, u64::MAX].map(|at| batch.get_at(1, user_key, at).expect("a read"))
    });
    assert_eq!(got, wanted, "{user_key:?}");
}

fn run(kind: EngineKind, steps: &[CacheOp]) {
    let harness = StoreHarness::new(kind);
    let state = harness.state("1");
    let mut views: BTreeMap<usize, Reader<'static>> = BTreeMap::new();
    let mut versions: BTreeMap<u8, Vec<u64>> = BTreeMap::new();
    let mut clock = 0_u64;
    // The published state, without keys removed since: a real store removes only dead versions.
    let mut published = (0, BTreeMap::new());
    for step in steps {
        let mut batch = Batch::new();
        match step {
            CacheOp::Write(puts) => {
                for (user_key, live) in puts {
                    clock += 1;
                    let bytes = if *live { clock.to_be_bytes().to_vec() } else { Vec::new() };
                    let stored =
                        value::Value { tombstone: !live, expires_at: 0, bytes: bytes.into() };
                    batch.put(key::data(1, &[*user_key], clock), stored.encode());
                    versions.entry(*user_key).or_default().push(clock);
                }
            }
            CacheOp::Remove(user_key) => {
                if let Some(version) = versions.entry(*user_key).or_default().pop() {
                    batch.delete(key::data(1, &[*user_key], version));
                    published.1.remove(user_key);
                }
            }
            CacheOp::RemoveRange(from, to) => {
                batch.delete_range(key::data_prefix(1, &[*from]), key::data_prefix(1, &[*to]));
                versions.retain(|user_key, _| !(from..to).contains(&user_key));
                published.1.retain(|user_key, _| !(from..to).contains(&user_key));
            }
            CacheOp::View(at) => {
                views.insert(*at, state.data_reader().expect("a view"));
            }
            CacheOp::Read(at, user_key) => {
                if let Some(reader) = views.get(at) {
                    check(reader, &[*user_key], clock / 2);
                    check(reader, &[*user_key], u64::MAX);
                }
            }
            CacheOp::Publish => {
                let newest = |user_key| state.get_at(1, &[user_key], u64::MAX).expect("a read");
                published = (clock, (0..KEYS).map(|key| (key, newest(key))).collect());
            }
            CacheOp::ReadCached(user_key) => {
                let reader = state.cached_reads().reader(published.0, 1);
                let found = reader.get_at(1, &[*user_key], u64::MAX);
                assert_eq!(found.is_err(), reader.missed());
                if let (Ok(found), Some(then)) = (found, published.1.get(user_key)) {
                    assert_eq!(&found, then, "{user_key:?}");
                }
            }
            CacheOp::ReadInBatch(key, changes) => check_batch(&state, &[*key], changes, clock),
            CacheOp::Compact => state.compact(None).expect("a compaction"),
        }
        if !batch.is_empty() {
            state.write(batch).expect("a write");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn row_cache_matches_map_view(steps in steps()) {
        run(EngineKind::Map, &steps);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20))]

    #[test]
    fn row_cache_matches_rocksdb_view(steps in steps()) {
        run(EngineKind::RocksInMemory, &steps);
    }
}

/// Partial compactions run often, to reclaim expired keys.
#[test]
fn rows_survive_partial_compaction() {
    let harness = StoreHarness::new(EngineKind::RocksInMemory);
    let state = harness.state("1");
    puts(&state, &[("k", 5, Some("v"))]);
    state.data_reader().expect("a view").get_at(1, b"k", u64::MAX).expect("a read");
    let is_cached = || state.cached_reads().reader(9, 0).get_at(1, b"k", 9).is_ok();
    assert!(is_cached());
    state.compact(Some(key::Kind::Data.range())).expect("a compaction");
    assert!(is_cached());
    state.compact(None).expect("a compaction");
    assert!(!is_cached(), "a merge may bring another value");
}

fn put(state: &ReplicaState, user_key: u8, version: u64) {
    let mut overlay = state.indexed_batch();
    overlay.put(1, &[user_key], version, &version.to_be_bytes(), 0);
    state.write(overlay.into_batch()).expect("a write");
}

/// Checks that cached reads return the state at `clock` despite concurrent writes.
fn check_cached(state: &ReplicaState, clock: u64) {
    for (user_key, seeks_max) in (0..KEYS).flat_map(|user_key| [(user_key, 0), (user_key, 1)]) {
        let reader = state.cached_reads().reader(clock, seeks_max);
        let found = reader.get_at(1, &[user_key], u64::MAX);
        if !reader.missed() {
            let since = (clock + u64::from(KEYS - user_key)) % u64::from(KEYS);
            let version = found.expect("a cache hit").map_or(0, |found| found.version);
            assert_eq!(version, clock.saturating_sub(since), "{user_key} at {clock}");
        }
    }
}

/// Reader threads hold views that a write may overtake at any time.
#[allow(clippy::disallowed_methods, reason = "readers run concurrently with the writer")]
#[test]
fn row_cache_matches_views_during_writes() {
    let harness = StoreHarness::new(EngineKind::RocksOnDisk);
    let (state, done) = (harness.state("1"), AtomicU64::new(0));
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                while done.load(Ordering::Acquire) < 20_000 {
                    let least = done.load(Ordering::Acquire);
                    let reader = state.data_reader().expect("a view");
                    for user_key in 0..KEYS {
                        check(&reader, &[user_key], u64::MAX);
                    }
                    let newest = (0..KEYS).filter_map(|user_key| {
                        Some(reader.get_at(1, &[user_key], u64::MAX).expect("a read")?.version)
                    });
                    assert!(newest.max().unwrap_or(0) >= least, "completed writes are visible");
                    check_cached(&state, done.load(Ordering::Acquire));
                }
            });
        }
        for version in 1..=20_000 {
            put(&state, (version % u64::from(KEYS)) as u8, version);
            done.store(version, Ordering::Release);
        }
    });
}

/// Otherwise the tests above would compare the view with itself.
#[test]
fn repeated_read_hits_the_row_cache() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let (state, other) = (harness.state("1"), harness.state("2"));
        put(&state, 1, 7);
        put(&other, 1, 9);
        let rows = || harness.engines.memory().row_bytes;
        let read = |state: &ReplicaState, user_key: u8| {
            let reader = state.data_reader().expect("a view");
            let found = reader.get_at(1, &[user_key], u64::MAX).expect("a read");
            found.map(|found| found.version)
        };
        assert_eq!((read(&state, 1), read(&other, 1), read(&state, 2)), (Some(7), Some(9), None));
        if kind == EngineKind::Map {
            continue;
        }
        let kept = rows();
        assert!(kept > 0, "{kind:?}");
        let cached = state.cached_reads().reader(7, 0).get_at(1, &[1], u64::MAX);
        assert_eq!(cached.expect("the row is cached").map(|found| found.version), Some(7));
        assert_eq!((read(&state, 1), read(&other, 1)), (Some(7), Some(9)));
        assert_eq!(rows(), kept, "one row per key and store");
    }
}

#[test]
fn conditions_and_recent_reads_share_their_rows() {
    let harness = StoreHarness::new(EngineKind::RocksOnDisk);
    let state = harness.state("1");
    (1..=3).for_each(|user_key| put(&state, user_key, 7));
    state.flush().expect("a healthy disk");
    drop(state);
    let state = harness.state("1");
    state.indexed_batch().get_at(1, &[1], 8).expect("a read");
    state.data_reader().expect("a view").get_recent(1, &[2], 8).expect("a read");
    let has_row = |key: u8| state.cached_reads().reader(8, 0).get_at(1, &[key], 8).is_ok();
    assert_eq!([1, 2, 3].map(has_row), [true, true, false]);
    // Only a batch that uses the row misses a write that bypasses the cache.
    let mut bypass = IndexedBatch::new(state.engine().clone());
    bypass.delete(1, &[2], 8);
    state.engine().write(bypass.into_batch()).expect("a write");
    let found = state.cached_batch().get_at(1, &[2], 9).expect("the row is cached");
    assert_eq!(found.map(|found| found.version), Some(7));
}

#[test]
fn cached_read_misses_data_only_on_disk() {
    let harness = StoreHarness::new(EngineKind::RocksOnDisk);
    let state = harness.state("1");
    put(&state, 1, 7);
    state.flush().expect("a healthy disk");
    drop(state);
    let state = harness.state("1");
    let read = |reader: &Reader<'_>| {
        let found = reader.get_at(1, &[1], u64::MAX);
        (found.ok().flatten().map(|found| found.version), reader.missed())
    };
    let cached = |clock| read(&state.cached_reads().reader(clock, 1));
    assert_eq!(cached(7), (None, true));
    assert_eq!(read(&state.data_reader().expect("a view")), (Some(7), false));
    assert_eq!(cached(7), (Some(7), false));
    assert_eq!(cached(6), (None, true), "7 is above the clock");
}

/// Returns the versions that a scan finds; `None` after a cache miss.
fn scanned(reader: &Reader<'_>, reverse: bool, version: u64) -> Option<Vec<u64>> {
    let scan = reader.scan(1, KeyRange::all(), reverse, version);
    let found: Result<Vec<_>, _> = scan.and_then(|scan| scan.map(|it| Ok(it?.version)).collect());
    assert_eq!(found.is_err(), reader.missed());
    found.ok()
}

#[test]
fn cached_scan_never_skips_what_is_only_on_disk() {
    for (reverse, versions) in [(false, vec![8, 7, 9]), (true, vec![9, 7, 8])] {
        let harness = StoreHarness::new(EngineKind::RocksOnDisk);
        let state = harness.state("1");
        put(&state, 2, 7);
        state.flush().expect("a healthy disk");
        drop(state);
        let state = harness.state("1");
        put(&state, 1, 8);
        put(&state, 3, 9);
        let cached = || scanned(&state.cached_reads().reader(9, 1), reverse, 9);
        assert_eq!(cached(), None);
        let viewed = scanned(&state.data_reader().expect("a view"), reverse, 9);
        assert_eq!(viewed, Some(versions));
        put(&state, 2, 10);
        assert_eq!(cached(), viewed, "the view has filled the cache");
    }
}

#[test]
fn cached_scan_leaves_long_work_to_a_view() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let state = harness.state("1");
        let cached = |clock| scanned(&state.cached_reads().reader(clock, 1), false, clock);
        (1..=200).for_each(|version| put(&state, version as u8, version));
        assert_eq!(cached(200), Some((1..=200).collect()), "{kind:?}");
        (201..=600).for_each(|version| put(&state, version as u8, version));
        assert_eq!(cached(600), None, "{kind:?}");
    }
}
