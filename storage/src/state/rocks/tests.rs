//! Tests that RocksDB never flushes a memtable without its deferred records, and that sorting a
//! batch does not change its effect.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;

#[test]
fn memtable_is_never_sealed_with_deferred_records() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let engines = RocksEngines::on_disk(&StateOptions::test_min(), Arc::new(|_| {}));
    let engines = engines.expect("valid options");
    let engine = engines.open_on_disk(&temporary.path().join("1"), OpenState { create: true });
    let engine = engine.expect("new");
    let mut rng = SmallRng::seed_from_u64(1);
    let (mut sealed, mut deferrals) = (0, 0);
    for round in 0..4_000_u64 {
        // Some of the largest values get their own arena blocks.
        let bytes_max = [40, 400, 4_000, 20_000][round as usize / 50 % 4];
        let mut batch = Batch::new();
        batch.put(key::meta(MetaName::APPLIED), vec![0; 8]);
        for _ in 0..rng.random_range(1..20) {
            let (user_key, bytes) = (rng.random::<u64>(), rng.random_range(0..bytes_max));
            batch.put(key::data(1, &user_key.to_be_bytes(), round), vec![7; bytes]);
        }
        let has_deferred = !engine.db.deferred.lock().changes().is_empty();
        let before = engine.property(properties::NUM_ENTRIES_ACTIVE_MEM_TABLE);
        engine.write(batch).expect("a write");
        let after = engine.property(properties::NUM_ENTRIES_ACTIVE_MEM_TABLE);
        // After an explicit flush the new memtable is empty.
        if after > 0 && after < before {
            assert!(!has_deferred, "in round {round}");
            sealed += 1;
        }
        deferrals += u64::from(has_deferred);
    }
    assert!(sealed > 20 && deferrals > 500, "{sealed} memtables sealed, {deferrals} deferrals");
}

/// Tests the safety net for a case that `deferred` should prevent.
#[test]
fn flush_without_deferred_records_is_corruption() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let engines = RocksEngines::on_disk(&StateOptions::test_min(), Arc::new(|_| {}));
    let engines = engines.expect("valid options");
    let survives = |raw_flush: bool, name: &str| {
        let dir = temporary.path().join(name);
        let engine = engines.open_on_disk(&dir, OpenState { create: true }).expect("new");
        for value in ["1", "2"] {
            let mut batch = Batch::new();
            batch.put(key::meta(MetaName::APPLIED), value);
            batch.put(key::data(1, b"k", 1), value);
            engine.write(batch).expect("a write");
        }
        match raw_flush {
            true => engine.db.flush().expect("a flush"),
            false => engine.flush().expect("a flush"),
        }
        drop(engine);
        engines.open_on_disk(&dir, OpenState { create: false }).map(|_| ())
    };
    assert_eq!(survives(false, "whole").map_err(|error| error.to_string()), Ok(()));
    assert!(matches!(survives(true, "half"), Err(Error::Corruption { .. })));
}

#[test]
fn large_batch_has_the_effect_of_its_operations_in_order() {
    let engines =
        RocksEngines::in_memory(&StateOptions::test_min(), Arc::new(RealFs), Arc::new(|_| {}));
    let engines = engines.expect("valid options");
    let open = |dir: &str| engines.open_db(Path::new(dir), true).expect("new");
    let (whole, singly) = (open("/whole"), open("/singly"));
    let mut rng = SmallRng::seed_from_u64(1);
    for round in 0..6 {
        let mut batch = Batch::new();
        for number in 0..300 {
            // Inline keys and longer ones.
            let user_key = vec![rng.random_range(1..30); rng.random_range(16..18)];
            match number {
                280 if round % 2 == 1 => {
                    batch.delete_range(key::data(1, &[5], 1), key::data(1, &[25], 1));
                }
                _ if rng.random_ratio(1, 4) => batch.delete(key::data(1, &user_key, 1)),
                _ => batch.put(key::data(1, &user_key, 1), format!("{round} {number}")),
            }
        }
        for op in &batch.ops {
            singly.write(Batch { ops: vec![op.clone()] }).expect("a write");
        }
        whole.write(batch).expect("a write");
        let [found, expected] = [&whole, &singly]
            .map(|engine| image::entries(&*engine.view().expect("a view")).expect("readable"));
        assert!(found.len() > 10);
        assert_eq!(found, expected, "in round {round}");
    }
}
