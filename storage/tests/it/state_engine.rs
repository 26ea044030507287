//! Checks every engine against the engine contract, with an ordered map as the model.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use coracle_storage::Error;
use coracle_storage::state::{
    Batch, BatchOp, Engine, Engines, MapEngines, OpenState, RocksEngines, StateOptions, View, key,
};
use coracle_storage_env::fs::faulty::{FaultyFs, Loss};
use coracle_storage_env::{Fs, RealFs};
use proptest::prelude::*;

use crate::state_harness::{ALL, EngineKind, StoreHarness, dump, flip_byte, flip_byte_in_place};

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Clone, Debug)]
enum EngineOp {
    Write(Vec<Op>),
    Flush,
    /// Drops every handle and opens again, without a flush.
    Crash,
    TakeView,
    Scan {
        range: Range<Vec<u8>>,
        reverse: bool,
        seeks: Vec<Vec<u8>>,
    },
    First {
        key: u8,
        from: u64,
    },
    Compact,
}

#[derive(Clone, Debug)]
enum Op {
    Put(Vec<u8>, u8),
    /// Falls back to a plain put if the key exists.
    PutNew(Vec<u8>, u8),
    Delete(Vec<u8>),
    DeleteRange(Vec<u8>, Vec<u8>),
}

/// Generates few distinct keys, so that steps collide: raw keys, and data keys that use the prefix
/// bloom filter.
fn raw_key() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        prop::collection::vec(1u8..5, 1..4),
        (0u8..4, 0u64..4).prop_map(|(key, version)| key::data(1, &[key], version).to_vec()),
        (0u64..4).prop_map(|client| key::watermark(client).to_vec()),
    ]
}

fn steps() -> impl Strategy<Value = Vec<EngineOp>> {
    let op = prop_oneof![
        6 => (raw_key(), any::<u8>()).prop_map(|(key, value)| Op::Put(key, value)),
        3 => (raw_key(), any::<u8>()).prop_map(|(key, value)| Op::PutNew(key, value)),
        4 => raw_key().prop_map(Op::Delete),
        1 => (raw_key(), raw_key()).prop_map(|(from, to)| Op::DeleteRange(from, to)),
    ];
    let scan = (raw_key(), raw_key(), any::<bool>(), prop::collection::vec(raw_key(), 0..4))
        .prop_map(|(from, to, reverse, seeks)| EngineOp::Scan { range: from..to, reverse, seeks });
    let step = prop_oneof![
        6 => prop::collection::vec(op, 0..6).prop_map(EngineOp::Write),
        2 => Just(EngineOp::Flush),
        1 => Just(EngineOp::Crash),
        1 => Just(EngineOp::TakeView),
        6 => scan,
        4 => (0u8..5, 0u64..5).prop_map(|(key, from)| EngineOp::First { key, from }),
        1 => Just(EngineOp::Compact),
    ];
    prop::collection::vec(step, 1..40)
}

fn batch_of(ops: &[Op], model: &Model) -> Batch {
    let mut batch = Batch::new();
    for op in ops {
        match op {
            Op::PutNew(key, value) if !after(model, &batch).contains_key(key) => {
                let new = BatchOp::PutNew(key.clone().into(), vec![*value].into());
                batch.ops.push(new);
            }
            Op::Put(key, value) | Op::PutNew(key, value) => batch.put(key.clone(), vec![*value]),
            Op::Delete(key) => batch.delete(key.clone()),
            Op::DeleteRange(from, to) => batch.delete_range(from.clone(), to.clone()),
        }
    }
    batch
}

fn after(model: &Model, batch: &Batch) -> Model {
    let mut after = model.clone();
    apply(&mut after, batch);
    after
}

fn apply(model: &mut Model, batch: &Batch) {
    for op in &batch.ops {
        match op {
            BatchOp::Put(key, value) | BatchOp::PutNew(key, value) => {
                model.insert(key.to_vec(), value.to_vec());
            }
            BatchOp::Delete(key) => {
                model.remove(&key[..]);
            }
            BatchOp::DeleteRange(from, to) => {
                model.retain(|key, _| key[..] < from[..] || key[..] >= to[..])
            }
            BatchOp::Result(_) => unreachable!("the steps have no results"),
        }
    }
}

fn in_range<'a>(model: &'a Model, range: &Range<Vec<u8>>) -> Vec<(&'a Vec<u8>, &'a Vec<u8>)> {
    model.iter().filter(|(key, _)| range.contains::<Vec<u8>>(key)).collect()
}

fn check_scan(
    view: &dyn View,
    model: &Model,
    range: &Range<Vec<u8>>,
    reverse: bool,
    seeks: &[Vec<u8>],
) {
    let mut wanted = in_range(model, range);
    if reverse {
        wanted.reverse();
    }
    let mut cursor = view.seek(range.clone(), reverse).expect("a cursor");
    for (key, value) in &wanted {
        let (got_key, got_value) = cursor.next().expect("a read").expect("another entry");
        assert_eq!((&got_key[..], &got_value[..]), (&key[..], &value[..]));
    }
    assert_eq!(cursor.next().expect("a read"), None);
    assert_eq!(cursor.next().expect("a read"), None, "the cursor stays at the end");
    for seek in seeks {
        cursor.seek_to(seek).expect("a seek");
        let behind = |key: &Vec<u8>| if reverse { key <= seek } else { key >= seek };
        for (key, _) in wanted.iter().filter(|(key, _)| behind(key)).take(2) {
            let (got, _) = cursor.next().expect("a read").expect("an entry after the seek");
            assert_eq!(&got[..], &key[..], "after a seek to {seek:?}");
        }
    }
}

fn wanted_first(model: &Model, key: u8, from: u64) -> Option<Vec<u8>> {
    let prefix = key::data_prefix(1, &[key]);
    let range = key::data_at(&prefix, from)..key::data_prefix_end(&prefix);
    in_range(model, &range).first().map(|(key, _)| (*key).clone())
}

fn check_first(view: &dyn View, model: &Model, key: u8, from: u64) {
    let prefix = key::data_prefix(1, &[key]);
    let first = view.first(&key::data_at(&prefix, from), &prefix).expect("a read");
    assert_eq!(first.map(|(key, _)| key.to_vec()), wanted_first(model, key, from));
}

fn check_all(view: &dyn View, model: &Model) {
    check_scan(view, model, &(vec![]..vec![0xff]), false, &[]);
    for (key, value) in model {
        assert_eq!(view.get(key).expect("a read").as_deref(), Some(&value[..]));
    }
}

fn run(kind: EngineKind, steps: &[EngineOp]) {
    let harness = StoreHarness::new(kind);
    let mut engine = harness.open("1");
    let (mut model, mut flushed) = (Model::new(), Model::new());
    let mut view: Option<(Box<dyn View>, Model)> = None;
    for step in steps {
        match step {
            EngineOp::Write(ops) => {
                let batch = batch_of(ops, &model);
                apply(&mut model, &batch);
                engine.write(batch).expect("a write");
            }
            EngineOp::Flush => {
                engine.flush().expect("a flush");
                assert_eq!(engine.unflushed_bytes(), 0);
                flushed = model.clone();
            }
            EngineOp::Crash => {
                drop(view.take());
                drop(engine);
                engine = harness.reopen("1");
                model = flushed.clone();
                check_all(&*engine.view().expect("a view"), &model);
            }
            EngineOp::TakeView => view = Some((engine.view().expect("a view"), model.clone())),
            EngineOp::Scan { range, reverse, seeks } => {
                check_scan(&*engine.view().expect("a view"), &model, range, *reverse, seeks);
                if let Some((view, model)) = &view {
                    check_scan(&**view, model, range, *reverse, seeks);
                }
            }
            EngineOp::First { key, from } => {
                check_first(&*engine.view().expect("a view"), &model, *key, *from);
                if let Some((view, model)) = &view {
                    check_first(&**view, model, *key, *from);
                }
                let prefix = key::data_prefix(1, &[*key]);
                let newest = engine.first(&key::data_at(&prefix, *from), &prefix).expect("a read");
                assert_eq!(newest.map(|(key, _)| key.to_vec()), wanted_first(&model, *key, *from));
            }
            EngineOp::Compact => {
                engine.compact(None).expect("a compaction");
                flushed = model.clone();
            }
        }
    }
    check_all(&*engine.view().expect("a view"), &model);
    if let Some((view, model)) = &view {
        check_all(&**view, model);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200, ..ProptestConfig::with_cases(24) })]
    #[test]
    fn rocks_on_disk_keeps_the_contract(steps in steps()) {
        run(EngineKind::RocksOnDisk, &steps);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200, ..ProptestConfig::with_cases(24) })]
    #[test]
    fn rocks_in_memory_keeps_the_contract(steps in steps()) {
        run(EngineKind::RocksInMemory, &steps);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]
    #[test]
    fn map_keeps_the_contract(steps in steps()) {
        run(EngineKind::Map, &steps);
    }
}

pub(crate) fn put(engine: &dyn Engine, key: &str, value: &str) {
    let mut batch = Batch::new();
    batch.put(key.as_bytes().to_vec(), value.as_bytes().to_vec());
    engine.write(batch).expect("a write");
}

#[test]
fn closing_flushes_nothing() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let engine = harness.open("1");
        put(&*engine, "a", "flushed");
        engine.flush().expect("a flush");
        put(&*engine, "b", "not flushed");
        assert!(engine.unflushed_bytes() > 0, "{kind:?}");
        drop(engine);
        let engine = harness.reopen("1");
        assert_eq!(engine.get(b"a").expect("a read").as_deref(), Some(&b"flushed"[..]), "{kind:?}");
        assert_eq!(engine.get(b"b").expect("a read"), None, "{kind:?}: closing must not flush");
    }
}

#[test]
fn a_view_outlives_its_engine_handle() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let engine = harness.open("1");
        put(&*engine, "a", "1");
        let view = engine.view().expect("a view");
        put(&*engine, "a", "2");
        drop(engine);
        assert_eq!(view.get(b"a").expect("a read").as_deref(), Some(&b"1"[..]), "{kind:?}");
    }
}

#[test]
fn a_missing_store_never_comes_up_empty() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let dir = harness.dir("1");
        let open = |create| harness.engines.open(&dir, OpenState { create });
        let is_missing = |opened: Result<Arc<dyn Engine>, Error>| match opened {
            Err(Error::Io { source, .. }) => source.kind() == std::io::ErrorKind::NotFound,
            _ => false,
        };
        assert!(is_missing(open(false)), "{kind:?}");
        let engine = open(true).expect("a new store");
        assert!(open(true).is_err(), "{kind:?}: one handle at a time");
        drop(engine);
        drop(open(true).expect("an existing store"));
        harness.engines.destroy(&dir).expect("a removal");
        harness.engines.destroy(&dir).expect("removing a missing store succeeds");
        assert!(is_missing(open(false)), "{kind:?}: destroyed");
        assert!(!harness.fs().exists(&dir), "{kind:?}");
        let engine = open(true).expect("a new store");
        assert_eq!(dump(&*engine), [], "{kind:?}");
    }
}

#[test]
fn stores_of_one_factory_are_isolated() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let (one, two) = (harness.open("1"), harness.open("2"));
        put(&*one, "a", "1");
        put(&*two, "a", "2");
        one.flush().expect("a flush");
        drop((one, two));
        assert_eq!(dump(&*harness.reopen("1")), [(b"a".to_vec(), b"1".to_vec())], "{kind:?}");
        assert_eq!(dump(&*harness.reopen("2")), [], "{kind:?}");
    }
}

#[test]
fn large_batches_stay_atomic_across_flushes() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let engine = harness.open("1");
        // Minimal write buffers hold 512 KiB, so some batch triggers a background flush.
        let value = vec![7u8; 64 << 10];
        for round in 0u8..24 {
            let mut batch = Batch::new();
            // Two deferred record kinds, and data.
            for kind in [1u8, 2, 0x10] {
                batch.put(vec![kind, 1], [&[round][..], &value].concat());
            }
            engine.write(batch).expect("a write");
        }
        drop(engine);
        let survived = dump(&*harness.reopen("1"));
        let rounds: Vec<u8> = survived.iter().map(|(_, value)| value[0]).collect();
        assert!(rounds.is_empty() || rounds.len() == 3, "{kind:?}: {rounds:?}");
        assert!(rounds.windows(2).all(|pair| pair[0] == pair[1]), "{kind:?}: {rounds:?}");
    }
}

/// Writes small batches with two deferred records each; any batch may trigger a flush.
#[test]
fn background_flush_includes_deferred_records() {
    let mut survivors = std::collections::BTreeSet::new();
    for last in (1_000..1_040_u32).step_by(5) {
        let harness = StoreHarness::new(EngineKind::RocksOnDisk);
        let engine = harness.open("1");
        for round in 1..=last {
            let bytes = 50 + round.wrapping_mul(2_654_435_761) as usize % 6_000;
            let (round, mut batch) = (round.to_be_bytes(), Batch::new());
            batch.put(&[1, 1][..], round.to_vec());
            batch.ops.push(BatchOp::PutNew([&[2][..], &round].concat().into(), vec![7].into()));
            batch.put(&[0x10, 1][..], [&round[..], &vec![7; bytes]].concat());
            if round[3] % 4 == 3 {
                let from = (u32::from_be_bytes(round) - 3).to_be_bytes();
                (0..3).for_each(|n| batch.delete([&[2][..], &from[..3], &[from[3] + n]].concat()));
            }
            engine.write(batch).expect("a write");
        }
        drop(engine);
        let survived = dump(&*harness.reopen("1"));
        let of = |key: &[u8]| survived.iter().find(|(found, _)| found == key);
        let round = of(&[1, 1])
            .map_or(0, |(_, round)| u32::from_be_bytes(round[..].try_into().expect("four bytes")));
        let data = of(&[0x10, 1]).map(|(_, value)| value[..4].to_vec());
        assert_eq!(data.unwrap_or_else(|| vec![0; 4]), round.to_be_bytes());
        let results = survived.iter().filter(|(key, _)| key[0] == 2).count();
        // Every fourth batch deletes the previous three results.
        let is_left = |n: &u32| n % 4 == 3 || (n / 4 == round / 4 && round % 4 != 3);
        assert_eq!(results, (1..=round).filter(is_left).count(), "at {round}");
        survivors.insert(round);
    }
    assert!(survivors.iter().any(|round| *round > 0), "{survivors:?}");
}

#[test]
fn a_flipped_byte_in_a_table_is_corruption_with_its_file() {
    assert_flipped_table_is_corruption(EngineKind::RocksOnDisk);
    assert_flipped_table_is_corruption(EngineKind::RocksEncrypted);
}

fn assert_flipped_table_is_corruption(kind: EngineKind) {
    let harness = StoreHarness::new(kind);
    let engine = harness.open("1");
    put(&*engine, "key", &"value".repeat(100));
    engine.flush().expect("a flush");
    drop(engine);
    let names = harness.fs().read_dir(&harness.dir("1")).expect("a listing");
    let tables: Vec<_> = names
        .iter()
        .filter(|name| name.ends_with(".sst"))
        .map(|name| harness.dir("1").join(name))
        .collect();
    assert_eq!(tables.len(), 1);
    flip_byte(&*harness.fs(), &tables[0], 10);
    let read = harness
        .engines
        .open(&harness.dir("1"), OpenState { create: false })
        .and_then(|engine| engine.get(b"key"));
    match read {
        Err(Error::Corruption { file, .. }) => assert_eq!(file, tables[0]),
        other => panic!("expected a corruption, got {other:?}"),
    }
}

#[test]
fn failed_flush_stops_the_store_and_is_reported_once() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let fatal_calls = Arc::new(AtomicUsize::new(0));
    let count = fatal_calls.clone();
    let on_fatal = Arc::new(move |_: &Error| {
        count.fetch_add(1, Ordering::SeqCst);
    });
    let engines =
        RocksEngines::on_disk(&StateOptions::test_min(), on_fatal).expect("valid options");
    let dir = temporary.path().join("1");
    let engine = engines.open(&dir, OpenState { create: true }).expect("a new store");
    put(&*engine, "k", "v");
    engine.health().expect("a healthy store");
    // Without its directory the store cannot create an SST file.
    RealFs.remove_dir_all(&dir).expect("a removal");
    assert!(matches!(engine.flush(), Err(Error::Io { .. })));
    let mut batch = Batch::new();
    batch.put(&b"k"[..], &b"v2"[..]);
    for refused in [engine.write(batch), engine.flush(), engine.health(), engine.compact(None)] {
        assert!(matches!(refused, Err(Error::Stopped { .. })), "{refused:?}");
    }
    assert_eq!(fatal_calls.load(Ordering::SeqCst), 1);
}

/// If this were fatal, one flipped bit in an SST file would stop the node again after every
/// restart.
#[test]
fn corruption_in_compaction_stops_only_the_store() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let on_fatal = Arc::new(|error: &Error| panic!("unexpected fatal error: {error}"));
    let engines =
        RocksEngines::on_disk(&StateOptions::test_min(), on_fatal).expect("valid options");
    let dir = temporary.path().join("1");
    let engine = engines.open(&dir, OpenState { create: true }).expect("a new store");
    put(&*engine, "key", &"value".repeat(100));
    engine.flush().expect("a flush");
    let names = RealFs.read_dir(&dir).expect("a listing");
    let table = names.iter().find(|name| name.ends_with(".sst")).expect("an SST file");
    flip_byte_in_place(&RealFs, &dir.join(table), 10);
    let compacted = engine.compact(None);
    assert!(matches!(compacted, Err(Error::Corruption { .. })), "{compacted:?}");
    assert!(matches!(engine.health(), Err(Error::Corruption { .. })), "the error persists");
    let mut batch = Batch::new();
    batch.put(&b"k"[..], &b"v"[..]);
    assert!(engine.write(batch).is_err(), "writes are rejected");
}

#[test]
fn health_reports_corruption_found_by_a_read() {
    let harness = StoreHarness::new(EngineKind::RocksOnDisk);
    let engine = harness.open("1");
    put(&*engine, "key", &"value".repeat(100));
    engine.flush().expect("a flush");
    let names = harness.fs().read_dir(&harness.dir("1")).expect("a listing");
    let table = names.iter().find(|name| name.ends_with(".sst")).expect("an SST file");
    flip_byte_in_place(&*harness.fs(), &harness.dir("1").join(table), 10);
    engine.health().expect("no read has hit the damage");
    assert!(engine.get(b"key").is_err());
    assert!(matches!(engine.health(), Err(Error::Corruption { .. })));
}

#[test]
fn verify_finds_latent_corruption() {
    let harness = StoreHarness::new(EngineKind::RocksOnDisk);
    let engine = harness.open("1");
    put(&*engine, "key", &"value".repeat(100));
    engine.flush().expect("a flush");
    engine.verify().expect("the store is intact");
    let names = harness.fs().read_dir(&harness.dir("1")).expect("a listing");
    let table = names.iter().find(|name| name.ends_with(".sst")).expect("an SST file");
    flip_byte_in_place(&*harness.fs(), &harness.dir("1").join(table), 10);
    assert!(matches!(engine.verify(), Err(Error::Corruption { .. })));
    assert!(matches!(engine.health(), Err(Error::Corruption { .. })), "health reports it too");
}

/// Compaction reads cached blocks, so it replaces the damaged file without noticing.
#[test]
fn damage_in_a_checkpoint_is_found_there_after_the_store_has_replaced_the_file() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let engine = harness.open("1");
        for key in 0..2_000_u32 {
            put(&*engine, &format!("key {key:08}"), &format!("{key:08}").repeat(20));
        }
        engine.flush().expect("a flush");
        let range = b"k".to_vec()..b"l".to_vec();
        let view = engine.view().expect("a view");
        let mut cursor = view.seek(range, false).expect("a cursor");
        while cursor.next().expect("all can be read").is_some() {}
        drop(cursor);
        drop(view);
        let checkpoint = harness.dir("1.checkpoint");
        engine.checkpoint(&checkpoint).expect("a checkpoint");
        let before = harness.fs().read_dir(&checkpoint).expect("a listing");
        engine.verify_checkpoint(&checkpoint).expect("the checkpoint is intact");
        assert_eq!(
            harness.fs().read_dir(&checkpoint).expect("a listing"),
            before,
            "nothing is added"
        );
        let is_data = |name: &&String| name.ends_with(".sst") || name.ends_with(".image");
        let data = before.iter().find(is_data).expect("a data file");
        let disk = if kind.is_on_disk() { Arc::new(RealFs) } else { harness.fs() };
        flip_byte_in_place(&*disk, &checkpoint.join(data), 5_000);
        engine.compact(None).expect("a compaction from cached blocks");
        engine.verify().expect("the store itself is intact");
        let found = engine.verify_checkpoint(&checkpoint);
        assert!(matches!(found, Err(Error::Corruption { .. })), "{kind:?}: {found:?}");
    }
}

/// Writes and flushes a map engine until the disk crashes at operation `crash_at`. The recovered
/// state must come from a flush no older than the last acknowledged one.
fn crash_map_at(crash_at: u64, loss: Loss) -> bool {
    let disk = FaultyFs::new(crash_at);
    let shards = std::path::Path::new("/shards");
    disk.create_dir_all(shards).expect("a directory");
    disk.sync_dir(std::path::Path::new("/")).expect("a sync");
    let dir = shards.join("1");
    disk.crash_at(disk.ops() + crash_at);
    let fatal_calls = Arc::new(AtomicUsize::new(0));
    let counter = fatal_calls.clone();
    let engines = MapEngines::new(Arc::new(disk.clone())).with_on_fatal(Arc::new(move |_| {
        counter.fetch_add(1, Ordering::SeqCst);
    }));
    let mut acknowledged = None;
    if let Ok(engine) = engines.open(&dir, OpenState { create: true }) {
        for round in 0u8..4 {
            let mut batch = Batch::new();
            batch.put(&b"round"[..], vec![round]);
            engine.write(batch).expect("a write into memory");
            if engine.flush().is_err() {
                assert!(
                    matches!(engine.flush(), Err(Error::Stopped { .. })),
                    "a failed flush is not retried"
                );
                assert_eq!(fatal_calls.load(Ordering::SeqCst), 1, "the node is notified once");
                break;
            }
            acknowledged = Some(round);
        }
    }
    let crashed = disk.crashed();
    let engines = MapEngines::new(Arc::new(disk.crash(loss)));
    let found = match engines.open(&dir, OpenState { create: false }) {
        Ok(engine) => engine.get(b"round").expect("a read").map(|round| round[0]),
        Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => None,
        Err(error) => panic!("crash at {crash_at}, {loss:?}: {error}"),
    };
    assert!(found >= acknowledged, "crash at {crash_at}, {loss:?}: {found:?} < {acknowledged:?}");
    crashed
}

#[test]
fn map_survives_a_crash_at_every_operation() {
    for loss in [Loss::All, Loss::Subset, Loss::Nothing] {
        let crashes = (1..).take_while(|crash_at| crash_map_at(*crash_at, loss)).count();
        assert!(crashes > 10, "the run must be long enough to crash in, not {crashes} operations");
    }
}

#[test]
fn a_flipped_bit_in_an_image_is_corruption_with_its_file() {
    let disk = FaultyFs::new(1);
    let dir = std::path::Path::new("/1");
    let engines = MapEngines::new(Arc::new(disk.clone()));
    let engine = engines.open(dir, OpenState { create: true }).expect("a new store");
    put(&*engine, "key", "value");
    engine.flush().expect("a flush");
    drop(engine);
    disk.flip_bit(&dir.join("state.image"), 30, 3);
    match engines.open(dir, OpenState { create: false }).err() {
        Some(Error::Corruption { file, .. }) => assert_eq!(file, dir.join("state.image")),
        other => panic!("expected a corruption, got {other:?}"),
    }
}

#[test]
fn the_manifest_of_constant_data_stops_growing() {
    for kind in [EngineKind::RocksOnDisk, EngineKind::RocksEncrypted] {
        let (harness, key) = (StoreHarness::new(kind), "k".repeat(1_000));
        let engine = harness.open("1");
        let current =
            || coracle_storage_env::fs::read_file(&*harness.fs(), &harness.dir("1/CURRENT"));
        let first = current().expect("an open store");
        // Each flush adds the key to the manifest twice.
        for round in 0..=50 {
            put(&*engine, &key, &round.to_string());
            engine.flush().expect("a flush");
        }
        drop(engine);
        assert_ne!(current().expect("a store"), first, "{kind:?} starts a new manifest");
        let value = harness.open("1").get(key.as_bytes()).expect("a read");
        assert_eq!(value.as_deref(), Some(&b"50"[..]));
    }
}
