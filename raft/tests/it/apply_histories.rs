//! Tests apply on random histories: replies match the model, records keep their invariants after
//! each batch, and replicas are byte-identical. Only these tests cover interactions between rules.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_raft::apply::dedup::Dedup;
use coracle_raft::apply::history::PinOutcome;
use coracle_raft::apply::{Outcome, Reply};
use coracle_storage::state::{Key, Kind};
use proptest::prelude::*;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};

use crate::apply_generator::{LogBuilder, steps};
use crate::apply_model::{BOUNDS, Cell, KEYSPACES, Model, number, watermark};
use crate::apply_store::{Entry, Raw, Store};

/// The random number generator. Unoptimized, the default one costs more than the checks.
const RNG: RngAlgorithm = RngAlgorithm::XorShift;

fn config(cases: u32) -> ProptestConfig {
    ProptestConfig { cases, rng_algorithm: RNG, ..ProptestConfig::default() }
}

/// Checks the invariants of the records after a batch.
fn check_records(store: &Store, model: &Model, floor_before: u64) -> u64 {
    let raw = store.raw();
    let state = store.state();
    let dedup = &state.dedup;
    assert_eq!((state.clock, state.ceiling), (model.clock, model.ceiling));
    for (keyspace, threshold) in &model.thresholds {
        let found = state.history.threshold(*keyspace);
        assert_eq!(found, *threshold, "the GC threshold of keyspace {keyspace}");
    }
    assert!(dedup.evicted_ms >= floor_before, "the eviction watermark never decreases");

    // The exactly-once property: an evaluated id never counts as new again.
    for (client, sequence, birth) in model.evaluated.keys().copied() {
        let stored =
            raw.contains_key(&Key::Result { client, sequence, created: birth }.encode()[..]);
        let below = watermark(&raw, client).is_some_and(|watermark| sequence < watermark.lowest);
        assert!(
            stored || below || birth <= dedup.evicted_ms,
            "client {client} sequence {sequence} created {birth} was evaluated and is new again"
        );
    }
    check_counts(&raw, dedup);
    check_shares(&raw);
    dedup.evicted_ms
}

/// Checks that the counters match the records, every record is in the age index, and the limits
/// hold.
fn check_counts(raw: &Raw, dedup: &Dedup) {
    let (mut results, mut bytes, mut watermarks, mut ages) = (0, 0, 0, 0);
    let oldest_ms = number(&raw[&Bytes::from_static(b"\x01\x06")], 33);
    for (key, value) in raw {
        match Key::decode(key).expect("every record is of a known kind") {
            Key::Result { client, sequence, created: birth } => {
                results += 1;
                let age = &raw[&Key::ResultAge { created: birth, client, sequence }.encode()[..]];
                bytes += number(age, 1);
                assert!(birth >= oldest_ms, "the eviction cursor skipped a result");
                assert!(value.len() as u64 <= number(age, 1));
            }
            Key::Watermark { client } => {
                watermarks += 1;
                let birth = number(value, 17);
                assert!(birth >= oldest_ms, "the eviction cursor skipped a client watermark");
                assert!(raw.contains_key(
                    &Key::ResultAge { created: birth, client, sequence: u64::MAX }.encode()[..]
                ));
            }
            Key::ResultAge { .. } => ages += 1,
            Key::Meta(_) | Key::Data { .. } | Key::Change { .. } => {}
            Key::Lock { .. } | Key::Transaction { .. } => unreachable!("there are no steps"),
            Key::Indexes { .. } => unreachable!("see `index_model`"),
        }
    }
    assert_eq!((dedup.results, dedup.result_bytes, dedup.watermarks), (results, bytes, watermarks));
    assert_eq!(ages, results + watermarks, "every age entry has its record");
    assert!(results <= BOUNDS.results && watermarks <= BOUNDS.watermarks, "the bounds hold");
}

/// Checks that each client watermark has the number and the bytes of its client's counted results.
pub(crate) fn check_shares(raw: &Raw) {
    let table = &raw[&Bytes::from_static(b"\x01\x06")];
    let counted_above_ms = if table[0] == 2 { number(table, 41) } else { u64::MAX };
    let (mut counted, mut stored) = (BTreeMap::<u64, (u64, u64)>::new(), BTreeMap::new());
    for (key, value) in raw {
        match Key::decode(key) {
            Some(Key::Result { client, created, .. }) if created > counted_above_ms => {
                let (results, bytes) = counted.entry(client).or_default();
                (*results, *bytes) = (*results + 1, *bytes + 100 + value.len() as u64);
            }
            Some(Key::Watermark { client }) if value[0] == 2 => {
                stored.insert(client, (number(value, 25), number(value, 33)));
            }
            _ => {}
        }
    }
    assert_eq!(stored, counted, "a share has the counted results of its client");
}

fn check_reads(store: &Store, model: &Model) {
    let mut versions: Vec<_> = model.evaluated.values().map(|judged| judged.version).collect();
    versions.push(model.clock + (1 << 16));
    for key in model.cells.keys() {
        for version in versions.iter().flat_map(|version| [version - 1, *version]) {
            let found = store.read(1, key, version);
            let wanted = model
                .at(key, version)
                .map(|cell| (cell.version, cell.value.expect("a live cell has a value")));
            assert_eq!(found, wanted, "key {key:?} at version {version}");
        }
    }
}

proptest! {
    #![proptest_config(config(400))]

    #[test]
    fn histories_follow_the_model(steps in prop::collection::vec(steps(), 1..120)) {
        let mut store = Store::new(BOUNDS);
        let mut model = Model::default();
        let mut floor_ms = 0;
        for entry in LogBuilder::log(&steps) {
            let before = store.raw();
            let replies = store.apply(std::slice::from_ref(&entry)).expect("a valid entry");
            model.follow(&entry, &replies, &before);
            floor_ms = check_records(&store, &model, floor_ms);
        }
        check_reads(&store, &model);
    }

    /// A running replica's cached client state matches what a restarted replica loads.
    #[test]
    fn cached_state_matches_reloaded_state(steps in prop::collection::vec(steps(), 1..120)) {
        let (mut starts, mut runs) = (Store::new(BOUNDS), Store::new(BOUNDS));
        runs.keeps_state = true;
        for entry in LogBuilder::log(&steps) {
            let wanted = starts.apply(std::slice::from_ref(&entry)).expect("a valid entry");
            let replies = runs.apply(std::slice::from_ref(&entry)).expect("a valid entry");
            prop_assert_eq!(replies, wanted);
        }
        prop_assert_eq!(runs.raw(), starts.raw());
    }

    /// The timing of compactions affects no reply and no read.
    #[test]
    fn compaction_of_one_replica_leaves_no_trace(
        steps in prop::collection::vec(steps(), 1..120),
        compactions in prop::collection::vec(any::<prop::sample::Index>(), 1..12),
    ) {
        let log = LogBuilder::log(&steps);
        let compactions: Vec<_> = compactions.iter().map(|at| at.index(log.len())).collect();
        let (mut keeps, mut compacts) = (Store::new(BOUNDS), Store::new(BOUNDS));
        for (at, entry) in log.iter().enumerate() {
            let wanted = keeps.apply(std::slice::from_ref(entry)).expect("a valid entry");
            let replies = compacts.apply(std::slice::from_ref(entry)).expect("a valid entry");
            prop_assert_eq!(replies, wanted);
            if compactions.contains(&at) {
                compacts.compact();
            }
        }
        prop_assert_eq!(compacts.hash(), keeps.hash());
        compacts.compact();
        prop_assert_eq!(compacts.crash().hash(), keeps.hash());
    }

    /// One replica has no row cache, one fills it by conditions, and one also by reads, and loses
    /// it at times. Their rows outlast compactions.
    #[test]
    fn replicas_with_different_caches_store_the_same_records(
        steps in prop::collection::vec(steps(), 1..120),
        rounds in prop::collection::vec((1..6usize, 0..8u8), 1..20),
    ) {
        let (mut warm, mut reading) = (Store::with_rows(BOUNDS), Store::with_rows(BOUNDS));
        let mut plain = Store::from_raw(&warm.raw(), BOUNDS);
        let rows = reading.cached.clone().expect("it has a cache");
        let log = LogBuilder::log(&steps);
        let (mut rest, mut rounds) = (&log[..], rounds.iter().cycle());
        while !rest.is_empty() {
            let &(entries, event) = rounds.next().expect("a cycle has no end");
            let (batch, tail) = rest.split_at(rest.len().min(entries));
            rest = tail;
            let overtaken = rows.data_reader().expect("a view");
            let wanted = plain.apply(batch).expect("valid entries");
            for store in [&mut warm, &mut reading] {
                prop_assert_eq!(&store.apply(batch).expect("valid entries"), &wanted);
                prop_assert_eq!(store.raw(), plain.raw());
            }
            match event {
                0..4 => {
                    for reader in [overtaken, rows.data_reader().expect("a view")] {
                        reader.get_recent(1, &[b'k', event], 1).expect("a read");
                    }
                }
                4 | 5 => rows.invalidate_rows(),
                6 => [&plain, &warm, &reading].into_iter().for_each(Store::compact),
                _ => {}
            }
        }
    }

    /// Batch boundaries, snapshots and crashes do not affect the state.
    #[test]
    fn replicas_agree_to_the_byte(
        steps in prop::collection::vec(steps(), 1..120),
        cuts in prop::collection::vec(1..8usize, 1..20),
        (snapshot, flushed, crash) in any::<[prop::sample::Index; 3]>().prop_map(<(_, _, _)>::from),
    ) {
        let log = LogBuilder::log(&steps);
        let (snapshot, flushed) = (snapshot.index(log.len()), flushed.index(log.len()));
        let crash = flushed + crash.index(log.len() - flushed);
        let one_by_one = |store: &mut Store, log: &[Entry]| -> Vec<Vec<Reply>> {
            let apply = |entry| store.apply(std::slice::from_ref(entry)).expect("a valid entry");
            log.iter().map(apply).collect()
        };
        let mut first = Store::new(BOUNDS);
        let mut replies = one_by_one(&mut first, &log[..snapshot]);
        let at_snapshot = first.raw();
        replies.extend(one_by_one(&mut first, &log[snapshot..]));
        let wanted = first.raw();

        let mut batched = Store::new(BOUNDS);
        let mut batched_replies = Vec::new();
        let mut rest = &log[..];
        for size in cuts.iter().cycle() {
            let (batch, tail) = rest.split_at(rest.len().min(*size));
            batched_replies.extend(batched.apply(batch).expect("valid entries"));
            rest = tail;
            if rest.is_empty() {
                break;
            }
        }
        prop_assert_eq!(batched_replies, replies.concat());
        prop_assert_eq!(batched.raw(), wanted.clone());

        let mut later = Store::from_raw(&at_snapshot, BOUNDS);
        prop_assert_eq!(&one_by_one(&mut later, &log[snapshot..])[..], &replies[snapshot..]);
        prop_assert_eq!(later.raw(), wanted.clone());

        let mut crashed = Store::new(BOUNDS);
        one_by_one(&mut crashed, &log[..flushed]);
        crashed.flush();
        one_by_one(&mut crashed, &log[flushed..crash]);
        let mut crashed = crashed.crash();
        prop_assert_eq!(&one_by_one(&mut crashed, &log[flushed..])[..], &replies[flushed..]);
        prop_assert_eq!(crashed.raw(), wanted);
    }
}

proptest! {
    #![proptest_config(config(200))]

    /// Compaction by the flushed GC thresholds drops nothing that is still needed: by reads at or
    /// above the threshold, conditions, retries, or replay after a crash.
    #[test]
    fn compaction_changes_no_reply_and_no_read(
        steps in prop::collection::vec(steps(), 1..120),
        (flushed, crash) in any::<[prop::sample::Index; 2]>().prop_map(<(_, _)>::from),
    ) {
        let log = LogBuilder::log(&steps);
        let flushed = flushed.index(log.len());
        let crash = flushed + crash.index(log.len() - flushed);
        let apply = |store: &mut Store, entry: &Entry| {
            store.apply(std::slice::from_ref(entry)).expect("a valid entry")
        };
        let mut plain = Store::new(BOUNDS);
        let mut model = Model::default();
        let mut replies = Vec::new();
        for entry in &log {
            let before = plain.raw();
            replies.push(apply(&mut plain, entry));
            model.follow(entry, replies.last().expect("just pushed"), &before);
        }

        let mut compacted = Store::new(BOUNDS);
        for (entry, wanted) in log[..crash].iter().zip(&replies) {
            prop_assert_eq!(&apply(&mut compacted, entry), wanted);
            if entry.1 as usize == flushed {
                compacted.flush_and_compact(KEYSPACES);
            }
        }
        let mut compacted = compacted.crash_to(flushed);
        for (entry, wanted) in log[flushed..].iter().zip(&replies[flushed..]) {
            prop_assert_eq!(&apply(&mut compacted, entry), wanted, "in a replay");
        }
        compacted.flush_and_compact(KEYSPACES);
        let threshold = compacted.state().history.threshold(1);
        let versions = model.evaluated.values().map(|judged| judged.version);
        let versions = versions.flat_map(|version| [version - 1, version]).chain([threshold]);
        for version in versions.filter(|version| *version >= threshold) {
            for key in model.cells.keys() {
                let read = |store: &Store| store.read(1, key, version);
                prop_assert_eq!(read(&compacted), read(&plain), "{:?} at {}", key, version);
            }
        }
        // Compaction is also effective: no key keeps more versions than the threshold requires.
        let below = |cell: &Cell| cell.version <= threshold;
        let kept = model.cells.values().map(|cells| {
            cells.len() - cells.iter().filter(|cell| below(cell)).count().saturating_sub(1)
        });
        prop_assert!(compacted.count(Kind::Data) <= kept.sum::<usize>());
    }
}

/// Checks that the generator covers the outcomes under test.
#[test]
fn histories_cover_every_outcome() {
    use proptest::strategy::ValueTree;

    let mut runner =
        TestRunner::new_with_rng(ProptestConfig::default(), TestRng::deterministic_rng(RNG));
    let mut met = BTreeMap::<&str, u32>::new();
    let mut evicted = 0;
    for _ in 0..150 {
        let steps = prop::collection::vec(steps(), 120).new_tree(&mut runner).expect("no filters");
        let mut store = Store::new(BOUNDS);
        for entry in LogBuilder::log(&steps.current()) {
            for reply in store.apply(&[entry]).expect("a valid entry") {
                let name = match (&reply.outcome, reply.duplicate) {
                    (_, true) => "duplicate",
                    (Outcome::Applied { .. }, _) => "applied",
                    (Outcome::ConditionFailed { .. }, _) => "condition failed",
                    (Outcome::StaleRoute { .. }, _) => "stale route",
                    (Outcome::RetryWindowPassed, _) => "window passed",
                    (Outcome::CreatedInFuture, _) => "birth beyond clock",
                    (Outcome::FenceBeyondClock, _) => "fence beyond clock",
                    (Outcome::Overloaded { .. }, _) => "overloaded",
                    (Outcome::Invalid { .. }, _) => "invalid",
                    (Outcome::RangeDeleted { deleted: 0, .. }, _) => "nothing in the range",
                    (Outcome::RangeDeleted { .. }, _) => "range deleted",
                    (Outcome::RangeTooLarge { .. }, _) => "range too large",
                    (Outcome::Pinned(PinOutcome::Held { .. }), _) => "pinned",
                    (Outcome::Pinned(PinOutcome::Gone { .. }), _) => "pinned too late",
                    (Outcome::Pinned(PinOutcome::OutOfRange), _) => "pinned out of range",
                    (Outcome::Pinned(PinOutcome::Full), _) => "pinned beyond the bound",
                    (Outcome::Noted { .. }, _) => unreachable!("there are no notes"),
                    (Outcome::ImportTooOld { .. }, _) => unreachable!("there are no imports"),
                    (Outcome::Locked { .. } | Outcome::Step(_) | Outcome::Round(_), _) => {
                        unreachable!("no steps")
                    }
                    (Outcome::Reshaped(_), _) => unreachable!("the generator creates no splits"),
                };
                *met.entry(name).or_default() += 1;
            }
        }
        evicted += u32::from(store.state().dedup.evicted_ms > 0);
    }
    // All but "pinned beyond the bound", which `apply_retention` covers.
    assert_eq!(met.len(), 15, "{met:?}");
    assert!(met.values().all(|count| *count >= 10), "{met:?}");
    assert!(evicted >= 75, "results were evicted in {evicted} of 150 histories");
}
