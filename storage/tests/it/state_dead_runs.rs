//! Tests that scans which skip dead runs find what plain scans do, and pass few keys.

use std::ops::Range;

use coracle_storage::state::{Batch, KeyRange, Reader, ReplicaState, SweepMode, key, value};
use proptest::prelude::*;

use crate::state_harness::{EngineKind, StoreHarness};

const KEYS: u16 = 600;
const VIEWS: usize = 3;

/// Writes the same version of some keys. An expiry of `None` deletes them.
fn write(state: &ReplicaState, keys: Range<u16>, version: u64, expires_at: Option<u64>) {
    let mut batch = state.indexed_batch();
    for name in keys.map(u16::to_be_bytes) {
        match expires_at {
            Some(expires_at) => batch.put(1, &name, version, b"v", expires_at),
            None => batch.delete(1, &name, version),
        }
    }
    state.write(batch.into_batch()).expect("a write");
}

/// Scans with the skipper, and checks the result. Returns the number of keys that it has passed.
fn scan(reader: &Reader<'_>, keys: Range<u16>, version: u64, reverse: bool) -> usize {
    let [start, end] = [keys.start, keys.end].map(|it| it.to_be_bytes().to_vec());
    let range = key::data_range(1, &start, Some(&end));
    let mut cursor = reader.view().seek(range, reverse).expect("a cursor");
    let mut skipper = reader.skipper(version).expect("a reader with caches");
    let (mut found, mut passed) = (Vec::new(), 0);
    while let Some((physical, _)) = cursor.next().expect("an entry") {
        let prefix = key::split_data(&physical).expect("a data key").0;
        while cursor.entry().expect("an entry").is_some_and(|it| it.0.starts_with(prefix)) {
            cursor.advance();
        }
        let (_, name) = key::decode_prefix(prefix).expect("a data key");
        let [visible, newest] =
            [version, u64::MAX].map(|at| reader.get_at(1, &name, at).expect("a read"));
        let dead = newest.filter(|it| it.version <= version && it.is_absent_at(version));
        found.extend(visible.filter(|it| !it.is_absent_at(version)).map(|_| name));
        passed += 1;
        let dead_since = dead.map(|it| it.version.max(it.expires_at_version));
        if let Some(run) = skipper.pass(prefix, dead_since) {
            cursor
                .seek_to(if reverse { &run.range.start } else { &run.range.end })
                .expect("a seek");
        }
    }
    let plain =
        reader.scan(1, KeyRange { start, end: Some(end) }, reverse, version).expect("a scan");
    assert_eq!(found, plain.map(|it| it.expect("a key").key.to_vec()).collect::<Vec<_>>());
    passed
}

fn idle(state: &ReplicaState, batches: usize) {
    (0..batches).for_each(|_| state.write(Batch::new()).expect("a write"));
}

#[derive(Clone, Debug)]
enum Step {
    Delete(Range<u16>),
    Expire(Range<u16>, u64),
    /// Puts a key at a version this far below the clock, as a resolved lock does.
    Put(u16, u64),
    /// Removes the versions of a key from the newest on, which uncovers an older one.
    Uncover(u16, bool),
    Idle,
    /// Takes a view, replacing an older one.
    View(usize),
    /// Scans through a view at a version of this age.
    Scan(usize, Range<u16>, u64, bool),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let some = || (0..KEYS, 0..KEYS).prop_map(|(one, other)| one.min(other)..one.max(other));
    let range = prop_oneof![Just(0..KEYS), some()];
    let age = || prop_oneof![3 => Just(0), 1 => 0..6u64];
    let step = prop_oneof![
        2 => some().prop_map(Step::Delete),
        1 => (some(), 1..5u64).prop_map(|(keys, after)| Step::Expire(keys, after)),
        5 => (0..KEYS, age()).prop_map(|(name, age)| Step::Put(name, age)),
        1 => (0..KEYS, any::<bool>()).prop_map(|(name, as_range)| Step::Uncover(name, as_range)),
        3 => Just(Step::Idle),
        8 => (0..VIEWS).prop_map(Step::View),
        12 => (0..VIEWS, range, age(), any::<bool>())
            .prop_map(|(view, keys, age, reverse)| Step::Scan(view, keys, age, reverse)),
    ];
    prop::collection::vec(step, 20..60)
}

fn run(kind: EngineKind, steps: Vec<Step>) {
    let harness = StoreHarness::new(kind);
    let (state, mut clock) = (harness.state("1"), 10);
    write(&state, 0..KEYS, 1, Some(0));
    write(&state, 0..KEYS, clock, None);
    let mut views = [0; VIEWS].map(|_| state.data_reader().expect("a view"));
    for step in steps {
        clock += u64::from(matches!(step, Step::Delete(_) | Step::Expire(..) | Step::Put(..)));
        match step {
            Step::Delete(keys) => write(&state, keys, clock, None),
            Step::Expire(keys, after) => write(&state, keys, clock, Some(clock + after)),
            Step::Put(name, age) => write(&state, name..name + 1, clock - age, Some(0)),
            Step::Uncover(name, as_range) => {
                let (at, mut batch) = (|at| key::data(1, &name.to_be_bytes(), at), Batch::new());
                match as_range {
                    true => batch.delete_range(at(clock).to_vec(), at(1).to_vec()),
                    false => (2..=clock).for_each(|version| batch.delete(at(version))),
                }
                state.write(batch).expect("a write");
            }
            Step::Idle => idle(&state, 40),
            Step::View(view) => views[view] = state.data_reader().expect("a view"),
            Step::Scan(view, keys, age, reverse) => {
                scan(&views[view], keys, clock - age, reverse);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn skipping_matches_map_view(steps in steps()) {
        run(EngineKind::Map, steps);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5))]

    #[test]
    fn skipping_matches_rocksdb_view(steps in steps()) {
        run(EngineKind::RocksInMemory, steps);
    }
}

/// Each scan has a write behind its view, and a rival at a slightly older version.
#[test]
fn range_that_is_worked_off_stays_cheap() {
    for (from_end, reverse) in [(false, false), (false, true), (true, false), (true, true)] {
        let harness = StoreHarness::new(EngineKind::Map);
        let (state, mut most) = (harness.state("1"), 0);
        let worked = |done: u16| if from_end { 3_000 - done } else { done };
        for (done, version) in (0..3_000).step_by(10).zip(2..) {
            let reader = state.data_reader().expect("a view");
            let first = worked(done).min(worked(done + 10));
            write(&state, first..first + 10, version, None);
            idle(&state, 3);
            let passed = [1, 2].map(|age| scan(&reader, 0..3_000, version - age, reverse));
            most = most.max(passed[0]).max(passed[1]);
        }
        assert!(most < 200, "{most} keys passed");
    }
}

#[test]
fn proof_is_refused_if_later_writes_are_too_many_to_list() {
    let harness = StoreHarness::new(EngineKind::Map);
    let state = harness.state("1");
    let newest = || scan(&state.data_reader().expect("a view"), 0..KEYS, 9, false);
    write(&state, 0..KEYS, 1, None);
    assert_eq!(newest(), KEYS.into());
    assert!(newest() < 64);
    let old = state.data_reader().expect("a view");
    write(&state, 0..KEYS, 2, Some(0));
    write(&state, KEYS..10_000, 3, Some(0));
    scan(&old, 0..KEYS, 1, false);
    assert_eq!(newest(), KEYS.into());
}

/// Each of the two runs, and the keys between them, is the last to die once.
#[test]
fn joined_run_serves_no_scan_before_its_last_death() {
    for last in [0..65, 65..68, 68..133] {
        let harness = StoreHarness::new(EngineKind::Map);
        let state = harness.state("1");
        let at = |keys, version| scan(&state.data_reader().unwrap(), keys, version, false);
        write(&state, 0..133, 1, Some(0));
        write(&state, 0..last.start, 2, None);
        write(&state, last.end..133, 2, None);
        write(&state, last, 3, None);
        assert_eq!([at(0..65, 3), at(68..133, 3)], [65, 65]);
        idle(&state, 40);
        assert_eq!([at(0..133, 3), at(0..133, 3), at(0..133, 2)], [10, 1, 133]);
    }
}

#[test]
fn sweep_forgets_only_the_runs_of_its_range() {
    let harness = StoreHarness::new(EngineKind::Map);
    let state = harness.state("1");
    let passed = || [0..65, 256..321].map(|it| scan(&state.data_reader().unwrap(), it, 1, false));
    write(&state, 0..KEYS, 1, None);
    assert_eq!([passed(), passed()], [[65, 65], [1, 1]]);
    state.sweep(key::data_range(1, &[1], None), SweepMode::Visible).expect("a sweep");
    assert_eq!(passed(), [1, 65]);
}

/// They cut it into more parts than a store keeps.
#[test]
fn scattered_writes_into_a_run_are_all_found_and_evict_no_other() {
    let harness = StoreHarness::new(EngineKind::Map);
    let state = harness.state("1");
    let other = || scan(&state.data_reader().expect("a view"), 3_000..3_065, 1, false);
    write(&state, 0..3_065, 1, None);
    other();
    scan(&state.data_reader().expect("a view"), 0..3_000, 1, false);
    let mut batch = Batch::new();
    for name in (0..3_000u16).step_by(5) {
        let stored = value::Value { tombstone: false, expires_at: 0, bytes: "v".into() };
        batch.put(key::data(1, &name.to_be_bytes(), 2), stored.encode());
    }
    state.write(batch).expect("a write");
    for reverse in [false, true] {
        scan(&state.data_reader().expect("a view"), 0..3_000, 2, reverse);
    }
    assert_eq!(other(), 1);
}
