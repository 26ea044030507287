//! Tests full and partial compactions: results, triggers and cancellation.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_storage::Error;
use coracle_storage::state::{Batch, Engines, OpenState, RocksEngines, StateOptions, key};
use coracle_storage_env::fs::read_file;

use crate::state_engine::put;
use crate::state_harness::{ALL, EngineKind, StoreHarness, dump};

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

/// Reads the trigger from RocksDB's OPTIONS file.
#[test]
fn stores_begin_to_compact_at_different_times() {
    let harness = StoreHarness::new(EngineKind::RocksOnDisk);
    let trigger = |name: usize| {
        let name = name.to_string();
        let _engine = harness.open(&name);
        let names = harness.fs().read_dir(&harness.dir(&name)).expect("a listing");
        let options =
            names.iter().find(|name| name.starts_with("OPTIONS")).expect("an OPTIONS file");
        let options = read_file(&*harness.fs(), &harness.dir(&name).join(options)).expect("a file");
        let options = String::from_utf8(options).expect("text");
        let line = options
            .lines()
            .find_map(|line| line.trim().strip_prefix("level0_file_num_compaction_trigger="));
        line.expect("the option").parse::<u32>().expect("a number")
    };
    // They are all equal by chance once in 10^11 runs.
    let triggers: BTreeSet<u32> = (0..20).map(trigger).collect();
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
