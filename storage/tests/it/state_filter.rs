//! Tests the compaction filter on every engine against a model that keeps all versions.

use std::ops::Range;
use std::sync::Arc;

use coracle_storage::state::{ArcFilter, FilterState, KeyRange, ReplicaState, key};
use proptest::prelude::*;

use crate::state_harness::{ALL, EngineKind, StoreHarness, dump};
use crate::state_model::{Model, Write, add, puts, scan, writes};

#[derive(Clone, Debug)]
enum FilterOp {
    Write(Vec<Write>),
    Flush,
    /// Raises the GC threshold to `history` below the flushed clock, unless a pin holds it.
    RaiseThreshold {
        history: u64,
        pin: bool,
    },
    CompactAll,
    /// Compacts a range that starts or ends between two versions of the hot key.
    CompactPart {
        version: u64,
        newer: bool,
    },
    /// Compacts the ranges reported as garbage.
    CompactGarbage,
    Crash,
}

fn filter_steps() -> impl Strategy<Value = Vec<FilterOp>> {
    let step = prop_oneof![
        6 => writes(12).prop_map(FilterOp::Write),
        3 => Just(FilterOp::Flush),
        3 => (0u64..12, prop::bool::weighted(0.2))
            .prop_map(|(history, pin)| FilterOp::RaiseThreshold { history, pin }),
        1 => Just(FilterOp::CompactAll),
        4 => (0u64..60, any::<bool>())
            .prop_map(|(version, newer)| FilterOp::CompactPart { version, newer }),
        2 => Just(FilterOp::CompactGarbage),
        1 => Just(FilterOp::Crash),
    ];
    prop::collection::vec(step, 1..30)
}

/// A store, its model, and their flushed state.
struct Run {
    harness: StoreHarness,
    state: Option<ReplicaState>,
    model: Model,
    clock: u64,
    flushed: (Model, u64),
    filter: FilterState,
}

impl Run {
    fn new(kind: EngineKind) -> Run {
        let harness = StoreHarness::new(kind);
        let state = Some(harness.state("1"));
        let flushed = (Model::default(), 1);
        Run {
            harness,
            state,
            model: Model::default(),
            clock: 1,
            flushed,
            filter: FilterState::default(),
        }
    }

    fn state(&self) -> &ReplicaState {
        self.state.as_ref().expect("open between two steps")
    }

    fn flush(&mut self) {
        self.state().flush().expect("a flush");
        self.flushed = (self.model.clone(), self.clock);
    }

    fn step(&mut self, step: &FilterOp) {
        match step {
            FilterOp::Write(writes) => {
                let mut overlay = self.state().indexed_batch();
                add(&mut overlay, &mut self.model, &mut self.clock, writes);
                self.state().write(overlay.into_batch()).expect("a write");
            }
            FilterOp::Flush => self.flush(),
            FilterOp::RaiseThreshold { history, pin } => {
                let pinned = self.filter.threshold(0);
                self.filter.clock = self.flushed.1;
                let wanted = self.flushed.1.saturating_sub(*history).max(pinned);
                if !*pin {
                    self.filter.threshold = self.filter.threshold.max(wanted);
                }
                self.filter.thresholds.insert(0, self.filter.threshold);
                self.state().filter().set(self.filter.clone());
            }
            FilterOp::CompactAll => self.compact(None),
            FilterOp::CompactPart { version, newer } => {
                let data = key::Kind::Data.range();
                let at = key::data(0, b"hot", *version).to_vec();
                self.compact(Some(if *newer { data.start..at } else { at..data.end }));
            }
            FilterOp::CompactGarbage => {
                for range in self.state().garbage().expect("a look") {
                    self.compact(Some(range));
                }
            }
            FilterOp::Crash => {
                self.state = None;
                self.state = Some(self.harness.state("1"));
                (self.model, self.clock) = self.flushed.clone();
                self.state().filter().set(self.filter.clone());
            }
        }
    }

    fn compact(&mut self, range: Option<Range<Vec<u8>>>) {
        self.flush();
        self.state().compact(range).expect("a compaction");
    }

    /// Checks that reads at or above the GC threshold match the model.
    fn check(&self, after: &FilterOp) {
        let reader = self.state().reader().expect("a reader");
        let threshold = self.filter.threshold(0);
        for version in [threshold, threshold + 3, self.clock, self.clock + 9] {
            for keyspace in 0..2 {
                let wanted = self.model.scan(keyspace, &KeyRange::all(), false, version);
                let got = scan(&reader, keyspace, &KeyRange::all(), false, version);
                assert_eq!(got, wanted, "{after:?}, at {version}");
            }
        }
    }
}

fn run_filter(kind: EngineKind, steps: &[FilterOp]) {
    let mut run = Run::new(kind);
    for step in steps {
        run.step(step);
        run.check(step);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200, ..ProptestConfig::with_cases(40) })]
    #[test]
    fn rocks_compactions_change_no_read(steps in filter_steps()) {
        run_filter(EngineKind::RocksOnDisk, &steps);
        run_filter(EngineKind::RocksInMemory, &steps);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]
    #[test]
    fn map_compactions_change_no_read(steps in filter_steps()) {
        run_filter(EngineKind::Map, &steps);
    }
}

fn data_entries(state: &ReplicaState) -> Vec<(Vec<u8>, u64)> {
    let entries = dump(&**state.engine());
    let data = entries.iter().filter_map(|(physical, _)| match key::Key::decode(physical)? {
        key::Key::Data { key, version, .. } => Some((key, version)),
        _ => None,
    });
    data.collect()
}

#[test]
fn compaction_reclaims_and_a_partial_one_resurrects_nothing() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let state = harness.state("1");
        puts(&state, &[("dead", 1, Some("old")), ("live", 2, Some("old"))]);
        puts(&state, &[("dead", 3, None), ("live", 4, Some("new"))]);
        state.filter().set(FilterState { clock: 9, threshold: 9, ..FilterState::default() });
        // Only the tombstone is in the range; the older put must stay hidden.
        let marker = key::data(1, b"dead", 3).to_vec();
        state.compact(Some(marker.clone()..[&marker[..], &[0]].concat())).expect("a compaction");
        let found = state.get_at(1, b"dead", 9).expect("a read");
        assert!(found.is_none_or(|found| found.tombstone), "{kind:?}");
        state.compact(None).expect("a compaction");
        assert_eq!(
            data_entries(&state),
            [(b"live".to_vec(), 4)],
            "{kind:?}: all dead versions are reclaimed"
        );
        assert!(state.filter().dropped() >= 3, "{kind:?}");
    }
}

/// Writes 3,000 keys starting at `from`: a third each live, expired by version 9, and deleted.
fn fill(state: &ReplicaState, from: u32) {
    let keys = || from..from + 3_000;
    let mut overlay = state.indexed_batch();
    for number in keys() {
        let expires_at = if number % 3 == 1 { 7 } else { 0 };
        overlay.put(1, &number.to_be_bytes(), 5, &number.to_le_bytes().repeat(25), expires_at);
    }
    state.write(overlay.into_batch()).expect("a write");
    state.flush().expect("a flush");
    let mut overlay = state.indexed_batch();
    for number in keys().filter(|number| number % 3 == 2) {
        overlay.delete(1, &number.to_be_bytes(), 6);
    }
    state.write(overlay.into_batch()).expect("a write");
    state.flush().expect("a flush");
}

/// A large store is never compacted in one pass.
#[test]
fn partial_compaction_reclaims_dead_keys() {
    for kind in [EngineKind::RocksOnDisk, EngineKind::RocksInMemory] {
        let harness = StoreHarness::new(kind);
        let state = harness.state("1");
        fill(&state, 0);
        state.compact(None).expect("a compaction that may drop nothing");
        fill(&state, 10_000);
        state.filter().set(FilterState { clock: 9, threshold: 9, ..FilterState::default() });
        let from = |number: u32| key::data(1, &number.to_be_bytes(), u64::MAX).to_vec();
        state.compact(Some(from(10_000)..from(20_000))).expect("a compaction");
        let left = data_entries(&state);
        let above = left.iter().filter(|(key, _)| key[..] >= 10_000_u32.to_be_bytes()[..]).count();
        assert_eq!(
            (above, left.len()),
            (1_000, 1_000 + 4_000),
            "{kind:?}: nothing else is touched"
        );
    }
}

#[test]
fn garbage_is_found_and_reclaimed() {
    let harness = StoreHarness::new(EngineKind::RocksOnDisk);
    let state = harness.state("1");
    fill(&state, 0);
    assert_eq!(state.garbage().expect("a look"), [], "a new filter drops nothing");
    state.filter().set(FilterState { clock: 9, threshold: 9, ..FilterState::default() });
    let ranges = state.garbage().expect("a look");
    assert_eq!(ranges.len(), 1);
    for range in ranges {
        state.compact(Some(range)).expect("a compaction");
    }
    assert_eq!(data_entries(&state).len(), 1_000);
    assert_eq!(state.garbage().expect("a look"), []);
}

/// Keys that increase with time sort after all compacted files.
#[test]
fn garbage_is_found_beyond_the_deepest_files() {
    let harness = StoreHarness::new(EngineKind::RocksOnDisk);
    let state = harness.state("1");
    let mut overlay = state.indexed_batch();
    for number in 0..3_000_u32 {
        overlay.put(1, &number.to_be_bytes(), 4, &number.to_le_bytes().repeat(25), 0);
    }
    state.write(overlay.into_batch()).expect("a write");
    state.compact(None).expect("a compaction that may drop nothing");
    fill(&state, 10_000);
    state.filter().set(FilterState { clock: 9, threshold: 9, ..FilterState::default() });
    for range in state.garbage().expect("a look") {
        state.compact(Some(range)).expect("a compaction");
    }
    assert_eq!(data_entries(&state).len(), 3_000 + 1_000);
}

/// The dead keys are in level 0, between the two keys of a small bottom-level file.
#[test]
fn garbage_is_found_above_a_smaller_deepest_file() {
    let harness = StoreHarness::new(EngineKind::RocksOnDisk);
    let state = harness.state("1");
    puts(&state, &[("\0", 1, Some("first")), ("z", 2, Some("last"))]);
    state.compact(None).expect("a compaction that may drop nothing");
    fill(&state, 10_000);
    state.filter().set(FilterState { clock: 9, threshold: 9, ..FilterState::default() });
    for range in state.garbage().expect("a look") {
        state.compact(Some(range)).expect("a compaction");
    }
    assert_eq!(data_entries(&state).len(), 2 + 1_000);
}

/// Every sample point finds the same entry.
#[test]
fn a_single_live_key_is_no_garbage() {
    let harness = StoreHarness::new(EngineKind::RocksOnDisk);
    let state = harness.state("1");
    puts(&state, &[("only", 1, Some("v"))]);
    state.compact(None).expect("a compaction that may drop nothing");
    state.filter().set(FilterState { clock: 9, threshold: 9, ..FilterState::default() });
    assert_eq!(state.garbage().expect("a look"), []);
}

#[test]
fn out_of_range_keys_are_compacted_and_never_hashed() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let state = harness.state("1");
        let keys: Vec<String> = (0..200).map(|number| format!("{number:03}")).collect();
        for chunk in keys.chunks(50) {
            let chunk: Vec<_> = chunk.iter().map(|key| (&key[..], 5, Some("v"))).collect();
            puts(&state, &chunk);
        }
        let inside: ArcFilter = Arc::new(|_, key| key < &b"100"[..]);
        let hash = |arc| state.reader().expect("a reader").state_hash(arc, 9).expect("a hash");
        let (with_out_of_range, without) = (hash(None), hash(Some(&inside)));
        assert_ne!(with_out_of_range, without);
        state.filter().set(FilterState {
            clock: 5,
            arc: Some(inside.clone()),
            ..FilterState::default()
        });
        state.compact(None).expect("a compaction");
        assert_eq!(data_entries(&state).len(), 100, "{kind:?}");
        assert_eq!(hash(None), without, "{kind:?}: compaction does not change the hash");
        assert_eq!(hash(Some(&inside)), without, "{kind:?}");
    }
}
