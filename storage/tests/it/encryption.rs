//! Tests the keys, files and log of an encrypted directory. The tests of stores, power cuts and
//! crash histories run encrypted too.

use std::path::Path;
use std::sync::Arc;

use coracle_storage::encryption::{Encryption, Entropy, StorageKey};
use coracle_storage::log::testing::StepExec;
use coracle_storage::state::{Engines, OpenState, RocksEngines, StateOptions};
use coracle_storage::{Error, Log, LogOptions};
use coracle_storage_env::fs::faulty::{FaultyFs, Loss};
use coracle_storage_env::fs::{
    Fs, OpenMode, RealFs, create_dir_durable, read_file, write_file_atomic,
};

use crate::log_harness::{A, B, LogHarness, Outcomes, entries, segment};
use crate::state_harness::{EngineKind, StoreHarness, dump, new_encryption};

const DIR: &str = "/data";
const ENVELOPE: &str = "/data/ENCRYPTION";
const MAP: &str = "/data/MAP";

fn read(disk: &FaultyFs, keys: &[u8]) -> Result<Encryption, String> {
    let keys: Vec<StorageKey> = keys.iter().map(|byte| StorageKey::new([*byte; 32])).collect();
    Encryption::read(disk, DIR.as_ref(), &keys, false, Entropy::system())
}

/// Opens the directory as a node does.
fn start(disk: &FaultyFs, keys: &[u8]) -> Result<Arc<dyn Fs>, String> {
    let encryption = read(disk, keys)?;
    let fs = encryption.wrap(Arc::new(disk.clone()));
    create_dir_durable(&*fs, DIR.as_ref()).map_err(|error| error.to_string())?;
    encryption.store(&*fs, DIR.as_ref()).map(|()| fs)
}

/// Returns a disk whose `MAP` is encrypted under key 1.
fn used_disk(seed: u64) -> FaultyFs {
    let disk = FaultyFs::new(seed);
    let fs = start(&disk, &[1]).expect("a new directory");
    write_file_atomic(&*fs, MAP.as_ref(), b"keyspace names").expect("a healthy disk");
    disk
}

fn map(disk: &FaultyFs, keys: &[u8]) -> Vec<u8> {
    read_file(&*start(disk, keys).expect("a right key"), MAP.as_ref()).expect("a healthy disk")
}

#[test]
fn creation_and_rotation_survive_a_power_cut_at_each_step() {
    const STEPS: u64 = 12;
    for seed in 0..10 * STEPS {
        let (new, used, step) = (FaultyFs::new(seed), used_disk(seed), 1 + seed % STEPS);
        let stored = read_file(&used, MAP.as_ref()).unwrap();
        new.crash_at(new.ops() + step);
        used.crash_at(used.ops() + step);
        let (is_created, is_rotated) = (start(&new, &[1]).is_ok(), start(&used, &[2, 1]).is_ok());
        assert!(step < STEPS || is_created && is_rotated, "some step is never cut");
        let loss = [Loss::All, Loss::Nothing, Loss::Subset][(seed / STEPS).min(2) as usize];
        start(&new.crash(loss), &[1]).unwrap();
        let used = used.crash(loss);
        assert_eq!(map(&used, if is_rotated { &[2] } else { &[2, 1] }), b"keyspace names");
        assert!(read(&used, &[1]).is_err() && read(&used, &[2]).is_ok());
        assert_eq!(read_file(&used, MAP.as_ref()).unwrap(), stored, "only one file changes");
    }
}

#[test]
fn damage_to_the_data_key_is_never_taken_for_a_wrong_key() {
    for at in 0..84 {
        let disk = used_disk(1);
        disk.flip_bit(ENVELOPE.as_ref(), at, 0);
        assert!(read(&disk, &[1]).is_err_and(|why| why.contains("is damaged")), "{at}");
    }
}

#[test]
fn only_the_first_of_two_concurrent_starts_decides_the_data_key() {
    let disk = FaultyFs::new(1);
    let slower = [read(&disk, &[1]).unwrap(), read(&disk, &[]).unwrap()];
    start(&disk, &[1]).unwrap();
    assert!(slower.iter().all(|it| it.store(&disk, DIR.as_ref()).is_err()));
}

#[test]
fn equal_nodes_and_equal_files_share_no_key() {
    let (one, other) = (used_disk(1), used_disk(1));
    let stored = read_file(&one, MAP.as_ref()).unwrap();
    write_file_atomic(&other, MAP.as_ref(), &stored).unwrap();
    assert_ne!(map(&other, &[1]), map(&one, &[1]));
    write_file_atomic(&*start(&one, &[1]).unwrap(), MAP.as_ref(), b"keyspace names").unwrap();
    assert_ne!(read_file(&one, MAP.as_ref()).unwrap()[32..], stored[32..]);
}

#[test]
fn no_offset_is_encrypted_twice_with_different_bytes() {
    let (fs, path) = (start(&used_disk(1), &[1]).unwrap(), Path::new("/data/logbook"));
    let file = fs.open(path, OpenMode::CreateNew).unwrap();
    assert!(file.is_empty().unwrap());
    for (data, offset) in [(b"def", 3), (b"abc", 0), (b"def", 3)] {
        file.write_at(data, offset).unwrap();
    }
    assert!((0..6).all(|offset| file.write_at(b"xyz", offset).is_err()));
    assert!(file.set_len(0).is_err() && fs.open(path, OpenMode::ReadWrite).is_err());
    assert_eq!(read_file(&*fs, path).unwrap(), b"abcdef");
}

#[test]
fn file_shows_its_name_and_size_and_can_be_altered_or_rolled_back() {
    let disk = used_disk(1);
    let stored = read_file(&disk, MAP.as_ref()).unwrap();
    assert_eq!(stored.len(), 32 + "keyspace names".len());
    disk.flip_bit(MAP.as_ref(), 32, 5);
    assert_eq!(map(&disk, &[1]), b"Keyspace names");
    write_file_atomic(&*start(&disk, &[1]).unwrap(), MAP.as_ref(), b"newer").unwrap();
    write_file_atomic(&disk, MAP.as_ref(), &stored).unwrap();
    assert_eq!(map(&disk, &[1]), b"keyspace names");
}

fn log_options() -> LogOptions {
    LogOptions { key: new_encryption(DIR.as_ref()).data_key(), ..LogOptions::test_min() }
}

#[test]
fn log_shows_votes_and_entry_ids_but_no_payload() {
    for (options, is_plain) in [(log_options(), false), (LogOptions::test_min(), true)] {
        let harness = LogHarness::new(options).with(&[A]);
        harness.vote(A, b"a vote");
        harness.append(A, 1..2, 20);
        let stored = read_file(&harness.fs, &segment(1)).unwrap();
        let shows = |part: &[u8]| stored.windows(part.len()).any(|it| it == part);
        let entry = entries(1..2, 20).remove(0);
        assert!(shows(b"a vote") && shows(&entry.id));
        assert_eq!(shows(&entry.payload), is_plain);
    }
}

#[test]
fn largest_entry_is_that_of_a_plain_log() {
    let harness = LogHarness::new(log_options()).with(&[A]);
    let (largest, outcomes) = (harness.options.entry_bytes as usize, Outcomes::default());
    harness.log.append(A, entries(1..2, largest + 1), outcomes.done(0));
    assert!(matches!(*outcomes.error(), Error::Invalid { .. }));
    harness.append(A, 1..2, largest);
    assert_eq!(harness.restart(Loss::All).read(A).unwrap(), entries(1..2, largest));
}

#[test]
fn entry_with_valid_checksums_and_a_bad_tag_damages_only_its_replica() {
    let mut harness = LogHarness::new(log_options()).with(&[A, B]);
    harness.append(A, 1..2, 10);
    harness.options = log_options();
    let harness = harness.restart(Loss::All);
    assert!(matches!(harness.read(A), Err(Error::Corruption { .. })));
    harness.append(B, 1..2, 10);
    assert_eq!(harness.log.read_cached(B, 1..2, 10).unwrap(), Some(entries(1..2, 10)));
    let recovering = harness.restart(Loss::All).recovery.recovering;
    assert_eq!(recovering.iter().map(|damage| damage.replica).collect::<Vec<_>>(), [A]);
}

#[test]
fn store_has_no_info_log_and_opens_with_a_torn_salt_in_its_wal() {
    let harness = StoreHarness::new(EngineKind::RocksEncrypted);
    for len in [0, 1, 31, 32] {
        drop(harness.open("1"));
        let names = RealFs.read_dir(&harness.dir("1")).unwrap();
        assert!(!names.iter().any(|name| name.starts_with("LOG")), "{names:?}");
        let wal = names.iter().rfind(|name| name.ends_with(".log")).unwrap();
        write_file_atomic(&RealFs, &harness.dir("1").join(wal), &vec![0; len]).unwrap();
        harness.reopen("1").checkpoint(&harness.dir(&format!("copy{len}"))).unwrap();
    }
}

/// `FORMAT.md` describes these files. They are never made anew.
#[test]
fn golden_directory_stays_readable() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/encrypted_v1");
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    for folder in ["log", "store", ""] {
        RealFs.create_dir_all(&dir.join(folder)).unwrap();
        let names = RealFs.read_dir(&golden.join(folder)).unwrap();
        for name in names.iter().filter(|name| !["log", "store"].contains(&name.as_str())) {
            let content = read_file(&RealFs, &golden.join(folder).join(name)).unwrap();
            write_file_atomic(&RealFs, &dir.join(folder).join(name), &content).unwrap();
        }
    }
    let key = StorageKey::new(std::array::from_fn(|at| at as u8));
    let encryption = Encryption::read(&RealFs, dir, &[key], false, Entropy::system()).unwrap();
    let fs = encryption.wrap(Arc::new(RealFs));
    assert_eq!(
        read_file(&*fs, &dir.join("NOTE")).unwrap(),
        b"This text is longer than two blocks."
    );
    let options = LogOptions { key: encryption.data_key(), ..LogOptions::test_min() };
    let (log, _) = Log::open(fs, StepExec::new(), &dir.join("log"), options).unwrap();
    let replica = coracle_storage::ReplicaId(0x0102_0304_0506_0708);
    assert_eq!(log.read(replica, 0..9, usize::MAX).unwrap(), entries(1..4, 20));
    let engines =
        RocksEngines::in_directory(&StateOptions::test_min(), &encryption, Arc::new(|_| {}));
    let store = engines.unwrap().open(&dir.join("store"), OpenState { create: false }).unwrap();
    assert_eq!(dump(&*store), [(b"golden key".to_vec(), b"stored value".to_vec())]);
}

#[test]
fn data_key_of_another_directory_is_named_as_such() {
    let (disk, other) = (used_disk(1), used_disk(2));
    let fs = start(&disk, &[1]).unwrap();
    for name in ["/data/IDENTITY", "/data/VERSION"] {
        write_file_atomic(&*fs, name.as_ref(), "# text\n".repeat(20).as_bytes()).unwrap();
    }
    assert!(read(&disk, &[1]).is_ok());
    let foreign = read_file(&other, ENVELOPE.as_ref()).unwrap();
    write_file_atomic(&disk, ENVELOPE.as_ref(), &foreign).unwrap();
    assert!(read(&disk, &[1]).is_err_and(|why| why.contains("belongs to another directory")));
}
