//! Tests that tried writes refuse whatever would block.

use std::sync::Arc;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rocksdb::properties;

use super::*;
use crate::state::engine::{Engine, OpenState};
use crate::state::key::{self, MetaName};
use crate::state::{RocksEngines, StateOptions};

fn open(dir: &tempfile::TempDir) -> RocksEngine {
    let engines = RocksEngines::on_disk(&StateOptions::test_min(), Arc::new(|_| {}));
    let engines = engines.expect("valid options");
    engines.open_on_disk(&dir.path().join("1"), OpenState { create: true }).expect("it opens")
}

fn batch(round: u64, bytes: usize) -> Batch {
    let mut batch = Batch::new();
    batch.put(key::meta(MetaName::APPLIED), round.to_be_bytes().to_vec());
    batch.put(key::data(1, &round.to_be_bytes(), round), vec![7; bytes]);
    batch
}

/// Returns whether the batch was written. A refusal must change nothing.
fn try_write(engine: &RocksEngine, batch: &Batch) -> bool {
    let (before, mut calls) = (engine.db.latest_sequence_number(), 0);
    match engine.try_write(batch.clone(), &mut |_| calls += 1).expect("a healthy disk") {
        WriteAttempt::Written => assert_eq!(calls, 1),
        WriteAttempt::WouldBlock(back) => {
            assert_eq!((&back, calls, engine.db.latest_sequence_number()), (batch, 0, before));
        }
    }
    calls == 1
}

#[test]
fn tried_writes_mostly_succeed_and_never_seal_or_flush() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (engine, mut rng) = (open(&dir), SmallRng::seed_from_u64(1));
    let entries = || engine.property(properties::NUM_ENTRIES_ACTIVE_MEM_TABLE);
    let (rounds, mut written, mut sealed) = (20_000, 0, 0);
    for round in 0..rounds {
        let bytes_max = [2, 40, 400, 1_000][round as usize / 2_500 % 4];
        let (batch, before) = (batch(round, rng.random_range(0..bytes_max)), entries());
        if try_write(&engine, &batch) {
            assert!(entries() > before, "round {round} sealed a memtable");
            written += 1;
            continue;
        }
        let has_deferred = engine.db.deferred.lock().memory_bytes() > 0;
        engine.write(batch).expect("a write");
        // After an explicit flush the new memtable is empty.
        assert!(entries() == 0 || entries() >= before || !has_deferred, "in round {round}");
        sealed += u64::from(entries() < before);
    }
    assert!(sealed > 10 && written > rounds * 3 / 4, "{sealed} sealed, {written} written");
}

#[test]
fn write_is_refused_while_locked_viewed_flushing_or_throttled() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (engine, applied) = (open(&dir), key::meta(MetaName::APPLIED));
    engine.write(batch(1, 10)).expect("a write");
    let next = batch(2, 10);
    {
        let _writer = engine.db.deferred.lock();
        assert!(!try_write(&engine, &next));
    }
    {
        let _view = engine.view().expect("a view");
        assert!(!try_write(&engine, &next));
    }
    {
        let _flush = engine.write_through().expect("a write");
        assert!(!try_write(&engine, &next));
    }
    engine.write_buffer.throttle.set_backlog(1_000, 0);
    assert!(!try_write(&engine, &next));
    engine.write_buffer.throttle.set_backlog(0, 0);
    assert_eq!(engine.get(&applied).expect("a read"), Some(1_u64.to_be_bytes().to_vec().into()));
    assert!(try_write(&engine, &next));
    assert_eq!(engine.get(&applied).expect("a read"), Some(2_u64.to_be_bytes().to_vec().into()));
}
