//! Tests the cleanup of both halves of a split on RocksDB, and measures the space of their files.

#![allow(clippy::disallowed_methods, reason = "the tests measure real files")]

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use coracle_proto::entity::EntityRule;
use coracle_storage::state::{Key, Kind, OpenState, RocksEngines, StateOptions};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::command::descriptor::Descriptor;
use crate::command::entity_rules::EntityRules;

const MIB: u64 = 1 << 20;
const RESERVE_BYTES: u64 = 1_000 * MIB;
const KEYSPACE: u32 = 1;
/// With [`VALUE_BYTES`], they fill three files.
const KEYS: u32 = 1_400;
const VALUE_BYTES: usize = 64 << 10;
const ARCS: [(u64, u64); 2] = [(0, 1 << 63), (1 << 63, 0)];

fn rules() -> EntityRules {
    EntityRules { hash_seed: 7, keyspaces: BTreeMap::from([(KEYSPACE, EntityRule::Whole)]) }
}

fn half_of(key: u32) -> usize {
    (rules().position(KEYSPACE, &key.to_be_bytes()).expect("a known keyspace") >> 63) as usize
}

fn is_deleted(key: u32) -> bool {
    key.is_multiple_of(100)
}

/// Returns the bytes of all tables in the subdirectories of `dir`, counting hard links once.
fn used_bytes(dir: &Path) -> u64 {
    let list = |dir: &Path| std::fs::read_dir(dir).expect("a listing").flatten();
    let files = list(dir).flat_map(|store| list(&store.path()));
    let tables = files.filter(|file| file.path().extension().is_some_and(|it| it == "sst"));
    let tables = tables.filter_map(|file| file.metadata().ok());
    tables.map(|it| (it.ino(), it.len())).collect::<BTreeMap<_, _>>().values().sum()
}

/// The stores of a shard that has just split. Their puts are in the bottom level, and the
/// tombstones of some in level 0.
struct Halves {
    dir: tempfile::TempDir,
    engines: RocksEngines,
}

impl Halves {
    fn new() -> Halves {
        // With larger write buffers, a compaction of level 0 would rewrite the bottom level too.
        let options = StateOptions { memory_bytes: 64 * MIB, ..StateOptions::test_min() };
        let engines = RocksEngines::on_disk(&options, Arc::new(|_| {})).expect("valid options");
        let halves = Halves { dir: tempfile::tempdir().expect("a directory"), engines };
        let (parent, mut value) = (halves.store(0), vec![0; VALUE_BYTES]);
        // Each block is compressed by itself, so one random value serves for all.
        SmallRng::seed_from_u64(1).fill_bytes(&mut value);
        for key in 0..KEYS {
            let mut batch = parent.indexed_batch();
            batch.put(KEYSPACE, &key.to_be_bytes(), 5, &value, 0);
            parent.write(batch.into_batch()).expect("a healthy disk");
        }
        parent.compact(None).expect("a healthy disk");
        let mut batch = parent.indexed_batch();
        (0..KEYS).filter(|key| is_deleted(*key)).for_each(|key| {
            batch.delete(KEYSPACE, &key.to_be_bytes(), 6);
        });
        parent.write(batch.into_batch()).expect("a healthy disk");
        parent.checkpoint(&halves.dir.path().join("1")).expect("a healthy disk");
        for (store, arc) in [parent, halves.store(1)].into_iter().zip(ARCS) {
            // All versions have left the history.
            let mut group = GroupState { clock: 1 << 50, ceiling: 1 << 50, ..Default::default() };
            group.descriptor = Some(Descriptor { shard: 1, ring: 0, arc: Some(arc), epoch: 4 });
            group.lineage.add_rules(&rules());
            group.history.end_entry(group.clock);
            let mut batch = store.indexed_batch();
            group.store_all(&mut batch);
            store.write(batch.into_batch()).expect("a healthy disk");
            store.flush().expect("a healthy disk");
        }
        halves
    }

    fn store(&self, half: usize) -> ReplicaState {
        let dir = self.dir.path().join(half.to_string());
        ReplicaState::open(&self.engines, &dir, OpenState { create: true }).expect("a store")
    }

    fn open(&self) -> [AppliedState; 2] {
        [0, 1].map(|half| AppliedState::open(self.store(half)).expect("valid records"))
    }

    /// Returns a disk that now has `spare_bytes` above its reserve, and that another program fills
    /// after `checks` looks at it. It asserts that no step leaves the tables larger.
    fn room(&self, spare_bytes: u64, checks: u64) -> Room {
        let (dir, checked) = (self.dir.path().to_owned(), AtomicU64::new(0));
        let before = used_bytes(&dir);
        let free_bytes = Arc::new(move || {
            let used = used_bytes(&dir);
            assert!(used < before + MIB, "{before} bytes became {used}");
            let is_full = checked.fetch_add(1, Ordering::Relaxed) >= checks;
            Ok(if is_full { RESERVE_BYTES } else { RESERVE_BYTES + spare_bytes + before - used })
        });
        Room { free_bytes, reserve_bytes: RESERVE_BYTES }
    }
}

/// Cleans the family of the first state, and returns whether each member is clean or waits.
fn clean(states: &[AppliedState], room: &Room) -> Vec<bool> {
    let mark = |(at, outcome): (usize, io::Result<Compacted>)| match outcome {
        Ok(compacted) => states[at].mark_clean(&compacted).expect("a healthy disk"),
        Err(error) => {
            assert!(error.to_string().contains("waiting for disk space"), "{error}");
            false
        }
    };
    clean_family(states, room).into_iter().map(mark).collect()
}

/// Asserts that a half reads all its keys as before, and returns the number of others that it has.
fn foreign_keys(state: &AppliedState, half: usize) -> usize {
    let store = state.store().expect("open");
    for key in (0..KEYS).filter(|key| half_of(*key) == half) {
        let found = store.get_at(KEYSPACE, &key.to_be_bytes(), u64::MAX).expect("readable");
        let len = found.filter(|found| !found.tombstone).map(|found| found.value.len());
        assert_eq!(len, (!is_deleted(key)).then_some(VALUE_BYTES), "key {key}");
    }
    let view = store.engine().view().expect("readable");
    let mut cursor = view.seek(Kind::Data.range(), false).expect("readable");
    let is_foreign = |(physical, _): &(bytes::Bytes, _)| match Key::decode(physical) {
        Some(Key::Data { key, .. }) => {
            half_of(u32::from_be_bytes(key.try_into().expect("four bytes"))) != half
        }
        other => panic!("{other:?}"),
    };
    std::iter::from_fn(|| cursor.next().expect("readable")).filter(is_foreign).count()
}

#[test]
fn halves_need_room_for_one_file_and_survive_a_restart_at_each() {
    let halves = Halves::new();
    let before = used_bytes(halves.dir.path());
    let mut restarts = 0;
    loop {
        let states = halves.open();
        // The first two looks choose the method, and the third admits one shared file.
        let cleaned = clean(&states, &halves.room(34 * MIB, 3));
        let foreign = [0, 1].map(|half| foreign_keys(&states[half], half));
        if cleaned == [true, true] {
            assert_eq!(foreign, [0, 0]);
            break;
        }
        assert_eq!(cleaned, [false, false]);
        restarts += 1;
        assert!(restarts < 8, "the cleanup does not advance");
    }
    assert!(restarts >= 2, "{restarts} restarts");
    assert!(used_bytes(halves.dir.path()) < before + MIB);
}

#[test]
fn files_that_a_checkpoint_keeps_wait_for_room() {
    let halves = Halves::new();
    let (states, backup) = (halves.open(), halves.dir.path().join("backup"));
    states[0].checkpoint(&backup).expect("a healthy disk");
    let room = halves.room(100 * MIB, u64::MAX);
    assert_eq!(clean(&states, &room), [false, false]);
    let files = states[0].data_files().expect("readable");
    assert_eq!(clean(&states, &room), [false, false]);
    assert_eq!(states[0].data_files().expect("readable"), files, "waiting writes nothing");
    std::fs::remove_dir_all(backup).expect("a healthy disk");
    let alone = states[0].check_room(&room).expect_err("the other half keeps the files");
    assert_eq!(alone.kind(), io::ErrorKind::StorageFull);
    assert_eq!(clean(&states, &room), [true, true]);
    states[0].check_room(&room).expect("no file is shared");
}

/// Until the halves are clean, their links keep every other compaction from freeing deleted keys.
#[test]
fn halves_are_cleaned_file_by_file_far_below_the_reserve() {
    let halves = Halves::new();
    let (states, dir) = (halves.open(), halves.dir.path().to_owned());
    let (before, looks) = (used_bytes(&dir), Arc::new(AtomicU64::new(0)));
    let counted = looks.clone();
    let free_bytes = Arc::new(move || {
        counted.fetch_add(1, Ordering::Relaxed);
        assert!(used_bytes(&dir) < before + MIB, "a step has left the tables larger");
        Ok(100 * MIB)
    });
    let room = Room { free_bytes, reserve_bytes: RESERVE_BYTES };
    assert_eq!(clean(&states, &room), [true, true]);
    assert!(looks.load(Ordering::Relaxed) > 3, "one half was compacted after the other");
    for (half, state) in states.iter().enumerate() {
        assert_eq!(foreign_keys(state, half), 0);
        state.check_room(&room).expect("no file is shared");
        state.reclaim().expect("a healthy disk");
    }
    assert!(used_bytes(halves.dir.path()) < before - 10 * VALUE_BYTES as u64);
}

/// The other half has moved to a new node, and only the cleanup can free its space.
#[test]
fn half_that_shares_no_file_is_cleaned_on_a_full_disk() {
    let halves = Halves::new();
    std::fs::remove_dir_all(halves.dir.path().join("1")).expect("a healthy disk");
    let before = used_bytes(halves.dir.path());
    let state = AppliedState::open(halves.store(0)).expect("valid records");
    let room = Room { free_bytes: Arc::new(|| Ok(MIB)), reserve_bytes: RESERVE_BYTES };
    assert_eq!(clean(std::slice::from_ref(&state), &room), [true]);
    assert_eq!(foreign_keys(&state, 0), 0);
    assert!(used_bytes(halves.dir.path()) < before / 10 * 6);
}

#[test]
fn merge_that_begins_meanwhile_keeps_a_half_from_counting_as_clean() {
    let halves = Halves::new();
    let states = halves.open();
    let (merging, looks) = (states[0].clone(), AtomicU64::new(0));
    let free_bytes = Arc::new(move || {
        if looks.fetch_add(1, Ordering::Relaxed) == 2 {
            merging.pause_compaction()?;
        }
        Ok(RESERVE_BYTES + 34 * MIB)
    });
    assert_eq!(clean(&states, &Room { free_bytes, reserve_bytes: RESERVE_BYTES }), [false, true]);
    assert!(foreign_keys(&states[0], 0) > 0, "a paused filter drops nothing");
    assert_eq!(foreign_keys(&states[1], 1), 0);
}

#[test]
fn halves_measure_their_own_bytes_before_and_during_their_cleanup() {
    let halves = Halves::new();
    let states = halves.open();
    for cleans in [true, true, false] {
        for (half, state) in states.iter().enumerate() {
            let own = (0..KEYS).filter(|key| half_of(*key) == half).count() * VALUE_BYTES;
            state.measure_arc().expect("readable");
            for bytes in [state.arc_bytes(), state.keyspace_bytes(KEYSPACE).expect("readable")] {
                assert!(bytes.abs_diff(own as u64) < own as u64 / 5, "{bytes} instead of {own}");
            }
        }
        if cleans {
            assert_eq!(clean(&states, &halves.room(34 * MIB, 3)), [false, false]);
        }
    }
}
