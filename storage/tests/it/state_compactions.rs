//! Tests full and partial compactions: results, triggers and cancellation.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use coracle_storage::Error;
use coracle_storage::state::{
    Batch, Engine, Engines, Kind, OpenState, RocksEngines, StateOptions, key,
};
use coracle_storage_env::fs::{Fs, RealFs, read_file};

use crate::state_engine::put;
use crate::state_harness::{ALL, EngineKind, StoreHarness, dump, flip_byte_in_place};

/// The only file spans the range but has no key in it, so RocksDB rightly skips it.
#[test]
fn a_compaction_of_a_range_without_keys_is_no_error() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let engine = harness.open("1");
        put(&*engine, "a", "1");
        put(&*engine, "z", "1");
        engine.compact(None).expect("a full compaction");
        engine.compact(Some(b"b".to_vec()..b"c".to_vec())).expect("a range without keys");
        engine.compact(Some(b"c".to_vec()..b"b".to_vec())).expect("an inverted range");
        assert_eq!(dump(&*engine).len(), 2, "{kind:?}");
    }
}

/// Reads a number from RocksDB's OPTIONS file.
fn option(dir: &Path, option: &str) -> u64 {
    let names = RealFs.read_dir(dir).expect("a listing");
    let options = names.iter().find(|name| name.starts_with("OPTIONS")).expect("an OPTIONS file");
    let options = read_file(&RealFs, &dir.join(options)).expect("a file");
    let options = String::from_utf8(options).expect("text");
    let line = options.lines().find_map(|line| line.trim().strip_prefix(option)?.strip_prefix('='));
    line.expect("the option").parse().expect("a number")
}

#[test]
fn level_1_is_as_large_as_a_full_level_0() {
    for (memory_mib, file_mib) in [(16, 4), (112, 8), (4_096, 32)] {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let options = StateOptions { memory_bytes: memory_mib << 20, ..StateOptions::test_min() };
        let engines = RocksEngines::on_disk(&options, Arc::new(|_| {})).expect("valid options");
        let dir = temporary.path().join("1");
        let _engine = engines.open(&dir, OpenState { create: true }).expect("a new store");
        let files = option(&dir, "level0_file_num_compaction_trigger");
        assert_eq!(option(&dir, "max_bytes_for_level_base"), files * (file_mib << 20));
    }
}

#[test]
fn compactions_write_one_kind_per_file() {
    let harness = StoreHarness::new(EngineKind::RocksOnDisk);
    let (engine, mut batch) = (harness.open("1"), Batch::new());
    batch.put(key::watermark(1), "1");
    batch.put(key::data(1, b"a", 1), "1");
    batch.put(key::data(2, b"z", 2), "1");
    batch.put(key::change(1, 1, 9, 0), "1");
    engine.write(batch).expect("a write");
    engine.compact(None).expect("a compaction");
    let files = engine.file_ranges().expect("a listing");
    let mut kinds: Vec<_> = files.iter().map(|file| [file.first[0], file.last[0]]).collect();
    kinds.sort_unstable();
    assert_eq!(kinds, [Kind::Watermark, Kind::Data, Kind::Change].map(|kind| [kind as u8; 2]));
}

#[test]
fn stores_begin_to_compact_at_different_times() {
    let harness = StoreHarness::new(EngineKind::RocksOnDisk);
    let trigger = |name: usize| {
        let name = name.to_string();
        let _engine = harness.open(&name);
        option(&harness.dir(&name), "level0_file_num_compaction_trigger")
    };
    // They are all equal by chance once in 10^11 runs.
    let triggers: BTreeSet<u64> = (0..20).map(trigger).collect();
    assert!(
        triggers.len() > 1 && triggers.iter().all(|files| (4..=7).contains(files)),
        "{triggers:?}"
    );
}

/// At 64 KiB/s the compaction takes a minute; closing must not wait for it.
#[test]
#[allow(clippy::disallowed_methods, reason = "the test uses a real thread")]
fn running_compaction_is_cancelled() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let on_fatal = Arc::new(|error: &Error| panic!("background error: {error}"));
    let options = StateOptions { write_bytes_per_second: 64 << 10, ..StateOptions::test_min() };
    let quick = RocksEngines::on_disk(&StateOptions::test_min(), on_fatal.clone());
    let slow = RocksEngines::on_disk(&options, on_fatal).expect("valid options");
    let dir = temporary.path().join("1");
    let engine = quick.expect("valid options").open(&dir, OpenState { create: true });
    let engine = engine.expect("a new store");
    let mut batch = Batch::new();
    for number in 0..1_024_u32 {
        // Incompressible data.
        let mut seed = u64::from(number) + 1;
        let byte = |_| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) as u8
        };
        let value: Vec<u8> = (0..4_096).map(byte).collect();
        batch.put(key::data(1, &number.to_be_bytes(), 1).to_vec(), value);
    }
    engine.write(batch).expect("a write");
    engine.flush().expect("a flush");
    drop(engine);
    let engine = slow.open(&dir, OpenState { create: false }).expect("the store exists");
    let before = dump(&*engine);
    let (ended, end) = std::sync::mpsc::channel();
    let compacted = engine.clone();
    let worker = std::thread::spawn(move || {
        let _ = ended.send(compacted.compact(None));
    });
    let early = end.recv_timeout(std::time::Duration::from_millis(500));
    assert!(early.is_err(), "4 MiB at 64 KiB/s finished too early: {early:?}");
    engine.cancel_compactions();
    let result =
        end.recv_timeout(std::time::Duration::from_secs(20)).expect("the compaction stops");
    assert!(matches!(result, Err(Error::Stopped { .. })), "{result:?}");
    worker.join().expect("no panic");
    engine.health().expect("nothing has failed");
    assert_eq!(dump(&*engine), before);
}

#[test]
fn a_store_about_to_be_closed_is_not_compacted() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let engine = harness.open("1");
        put(&*engine, "a", "1");
        engine.compact(None).expect("a compaction");
        engine.cancel_compactions();
        engine.cancel_compactions();
        let refused = engine.compact(None);
        assert!(matches!(refused, Err(Error::Stopped { .. })), "{kind:?}: {refused:?}");
        put(&*engine, "b", "1");
        engine.flush().expect("flushes still work");
        engine.health().expect("nothing has failed");
    }
}

/// Returns a store with one file of tiny values, whose filter has 500 KB.
fn tiny_values(harness: &StoreHarness) -> Arc<dyn Engine> {
    let engine = harness.open("1");
    for thousand in 0..400_u32 {
        let mut batch = Batch::new();
        for number in thousand * 1_000..(thousand + 1) * 1_000 {
            batch.put(key::data(1, &(2 * number).to_be_bytes(), 1), "1");
        }
        engine.write(batch).expect("a write");
    }
    engine.compact(None).expect("a compaction");
    engine
}

#[test]
fn lookup_caches_only_a_part_of_the_filter() {
    let harness = StoreHarness::new(EngineKind::RocksOnDisk);
    drop(tiny_values(&harness));
    let engines = RocksEngines::on_disk(&StateOptions::test_min(), Arc::new(|_| {}));
    let engines = engines.expect("valid options");
    let engine = engines.open(&harness.dir("1"), OpenState { create: false }).expect("it exists");
    let prefix = |number: u32| key::data_prefix(1, &number.to_be_bytes());
    let (before, first) = (engines.memory().cache_bytes, prefix(1_000));
    assert_eq!(engine.first_cached(&first, &first).expect("a miss is no error"), None);
    let found = engine.first(&first, &first).expect("readable");
    assert!(found.is_some());
    assert_eq!(engine.first_cached(&first, &first).expect("readable"), Some(found));
    let after = engines.memory().cache_bytes;
    assert!(after < before + (100 << 10), "from {before} to {after} bytes");
    for number in (0..800_000).step_by(101) {
        let found = engine.first(&prefix(number), &prefix(number)).expect("readable");
        assert_eq!(found.is_some(), number % 2 == 0, "key {number}");
    }
}

#[test]
fn damaged_filter_is_found_in_a_checkpoint() {
    let harness = StoreHarness::new(EngineKind::RocksOnDisk);
    let (engine, checkpoint) = (tiny_values(&harness), harness.dir("1.checkpoint"));
    engine.checkpoint(&checkpoint).expect("a checkpoint");
    engine.verify_checkpoint(&checkpoint).expect("the checkpoint is intact");
    let names = RealFs.read_dir(&checkpoint).expect("a listing").into_iter();
    let tables = names.filter(|name| name.ends_with(".sst")).map(|name| checkpoint.join(name));
    let sized = tables.map(|table| (read_file(&RealFs, &table).expect("a file").len(), table));
    let (len, largest) = sized.max().expect("a table");
    // Only the index and a few properties follow the filter.
    flip_byte_in_place(&RealFs, &largest, len - 200_000);
    let found = engine.verify_checkpoint(&checkpoint);
    assert!(matches!(found, Err(Error::Corruption { .. })), "{found:?}");
}
