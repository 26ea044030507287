//! Tests checkpoints on every engine: content, manifest, transfer, and swaps under crashes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_storage::Error;
use coracle_storage::state::{
    Batch, CHUNK_BYTES, Engine, Engines, FileEntry, IncomingCheckpoint, ListedFile, Manifest,
    MapEngines, StagedFiles, checkpoint,
};
use coracle_storage_env::fs::faulty::{FaultyFs, Loss};
use coracle_storage_env::fs::{read_file, write_file_atomic};
use coracle_storage_env::{Fs, RealFs};

use crate::state_harness::{ALL, StoreHarness, dump};

fn put(engine: &dyn Engine, key: &str, value: &[u8]) {
    let mut batch = Batch::new();
    batch.put(key.as_bytes().to_vec(), value.to_vec());
    engine.write(batch).expect("a write");
}

/// Returns incompressible bytes, so that a file spans several chunks.
fn noise(bytes: usize) -> Vec<u8> {
    let mut rng = coracle_storage_env::fs::faulty::SeededRng::new(7);
    (0..bytes).map(|_| rng.next_u64() as u8).collect()
}

#[test]
fn a_checkpoint_holds_what_was_written_before_it() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let engine = harness.open("1");
        put(&*engine, "flushed", b"1");
        engine.flush().expect("a flush");
        put(&*engine, "unflushed", b"2");
        let dir = harness.dir("2");
        engine.checkpoint(&dir).expect("a checkpoint");
        put(&*engine, "later", b"3");
        assert!(matches!(engine.checkpoint(&dir), Err(Error::Invalid { .. })), "{kind:?}: exists");
        drop(engine);
        let wanted = [(b"flushed".to_vec(), b"1".to_vec()), (b"unflushed".to_vec(), b"2".to_vec())];
        assert_eq!(dump(&*harness.reopen("2")), wanted, "{kind:?}");
        // Reopen again: the loaded data must be durable too.
        assert_eq!(dump(&*harness.reopen("2")), wanted, "{kind:?}");
    }
}

#[test]
fn a_checkpoint_is_independent_of_its_origin() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let engine = harness.open("1");
        put(&*engine, "k", b"1");
        engine.checkpoint(&harness.dir("2")).expect("a checkpoint");
        drop(engine);
        harness.engines.destroy(&harness.dir("1")).expect("a removal");
        let copy = harness.reopen("2");
        put(&*copy, "k", b"2");
        copy.compact(None).expect("a compaction");
        assert_eq!(dump(&*copy), [(b"k".to_vec(), b"2".to_vec())], "{kind:?}");
    }
}

fn replace(fs: &dyn Fs, path: &Path, change: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let before = read_file(fs, path).expect("a readable file");
    let mut content = before.clone();
    change(&mut content);
    write_file_atomic(fs, path, &content).expect("a writable file");
    before
}

#[test]
fn a_manifest_notices_every_kind_of_damage() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let fs = harness.fs();
        let engine = harness.open("1");
        put(&*engine, "k", &noise(3 * CHUNK_BYTES as usize / 2));
        let dir = harness.dir("1.sent");
        engine.checkpoint(&dir).expect("a checkpoint");
        let manifest = Manifest::of(&*fs, &dir).expect("a manifest");
        assert!(manifest.bytes() > CHUNK_BYTES, "{kind:?}: more than one chunk");
        assert_eq!(
            Manifest::decode(Path::new("m"), &manifest.encode()).expect("a valid manifest"),
            manifest
        );
        manifest.verify(&*fs, &dir).expect("the directory is unchanged");

        let damaged = |at: &Path| match manifest.verify(&*fs, &dir) {
            Err(Error::Corruption { file, offset, .. }) => {
                assert_eq!(file, at, "{kind:?}");
                offset
            }
            other => panic!("{kind:?}: {} is damaged, got {other:?}", at.display()),
        };
        for entry in &manifest.files {
            let path = dir.join(&entry.name);
            if entry.bytes > 0 {
                let last = entry.bytes as usize - 1;
                for at in [0, last / 2, last] {
                    let before = replace(&*fs, &path, |content| content[at] ^= 1);
                    assert_eq!(damaged(&path), at as u64 / CHUNK_BYTES * CHUNK_BYTES, "{kind:?}");
                    replace(&*fs, &path, |content| *content = before);
                }
                let before = replace(&*fs, &path, |content| content.truncate(last));
                assert_eq!(damaged(&path), last as u64, "{kind:?}: cut");
                replace(&*fs, &path, |content| *content = before);
            }
            let before = replace(&*fs, &path, |content| content.push(0));
            damaged(&path);
            fs.remove_file(&path).expect("a removal");
            damaged(&path);
            write_file_atomic(&*fs, &path, &before).expect("a writable file");
        }
        let extra = dir.join("extra");
        write_file_atomic(&*fs, &extra, b"").expect("a writable file");
        damaged(&extra);
        fs.remove_file(&extra).expect("a removal");
        manifest.verify(&*fs, &dir).expect("the directory is repaired");
    }
}

/// Receives a checkpoint chunk by chunk, last first, and swaps it in over an older store.
#[test]
fn received_checkpoint_replaces_a_store() {
    for kind in ALL {
        let (from, to) = (StoreHarness::new(kind), StoreHarness::new(kind));
        let engine = from.open("1");
        put(&*engine, "k", &noise(CHUNK_BYTES as usize + 10));
        let wanted = dump(&*engine);
        engine.checkpoint(&from.dir("1.sent")).expect("a checkpoint");
        let manifest = Manifest::of(&*from.fs(), &from.dir("1.sent")).expect("a manifest");

        let old = to.open("9");
        put(&*old, "old", b"old");
        old.flush().expect("a flush");
        drop(old);
        let dir = to.dir("9.incoming");
        to.fs().create_dir_all(&dir).expect("left by an earlier attempt");
        let incoming =
            IncomingCheckpoint::begin(to.fs(), &dir, manifest.clone()).expect("a beginning");
        for (index, file) in manifest.files.iter().enumerate().rev() {
            let content = read_file(&*from.fs(), &from.dir("1.sent").join(&file.name))
                .expect("a readable file");
            for chunk in (0..file.chunk_crcs.len()).rev() {
                let (offset, len) = file.chunk(chunk).expect("a chunk of the manifest");
                let mut data = content[offset as usize..][..len].to_vec();
                data[len / 2] ^= 1;
                assert!(matches!(
                    incoming.write(index, chunk, &data),
                    Err(Error::Corruption { .. })
                ));
                data[len / 2] ^= 1;
                assert!(matches!(
                    incoming.write(index, chunk, &data[1..]),
                    Err(Error::Corruption { .. })
                ));
                incoming.write(index, chunk, &data).expect("a chunk that matches");
            }
            assert!(incoming.write(index, file.chunk_crcs.len(), b"").is_err());
        }
        assert_eq!(incoming.finish().expect("a complete checkpoint"), manifest);
        checkpoint::swap_in(&*to.fs(), &dir, &to.dir("9")).expect("a swap");
        assert_eq!(dump(&*to.reopen("9")), wanted, "{kind:?}");
        assert_eq!(
            to.fs().read_dir(&to.root).expect("a listing"),
            ["9"],
            "{kind:?}: nothing is left over"
        );
    }
}

#[test]
fn an_unfinished_checkpoint_is_refused() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let engine = harness.open("1");
        put(&*engine, "k", b"v");
        engine.checkpoint(&harness.dir("1.sent")).expect("a checkpoint");
        let manifest = Manifest::of(&*harness.fs(), &harness.dir("1.sent")).expect("a manifest");
        let incoming =
            IncomingCheckpoint::begin(harness.fs(), &harness.dir("2.incoming"), manifest)
                .expect("a beginning");
        assert!(
            matches!(incoming.finish(), Err(Error::Corruption { .. })),
            "{kind:?}: chunks are missing"
        );
    }
}

/// The sender retries, so leftovers would accumulate, and even a brief allocation starves other
/// writers.
#[test]
fn checkpoint_that_does_not_fit_uses_no_space() {
    const MIB: u64 = 1 << 20;
    let disk = FaultyFs::new(0);
    disk.create_dir_all(Path::new("/shards")).expect("a healthy disk");
    disk.set_capacity(64 * MIB);
    let begin = |files: u64, mib: u64| {
        let file = |number| FileEntry {
            name: format!("{number:06}.sst"),
            bytes: mib * MIB,
            chunk_crcs: vec![0; mib as usize],
        };
        let manifest = Manifest { files: (0..files).map(file).collect() };
        IncomingCheckpoint::begin(Arc::new(disk.clone()), Path::new("/shards/7.incoming"), manifest)
            .map(drop)
    };
    // The second would fit but leave almost no space.
    for (files, mib) in [(7, 10), (1, 61)] {
        assert!(matches!(begin(files, mib), Err(Error::Full { .. })), "{files} files");
        assert_eq!(disk.used_bytes(), 0, "{files} files");
        assert_eq!(disk.read_dir(Path::new("/shards")).expect("a listing"), [] as [String; 0]);
    }
    begin(6, 10).expect("enough space");
}

/// Stages the files of `source` for `live`, and swaps them in. Returns the number of files that were
/// sent.
fn stage(from: &dyn Fs, source: &Path, to: &Arc<dyn Fs>, live: &Path) -> Result<usize, Error> {
    let files = ListedFile::all_in(from, source).expect("a listing");
    let (mut staged, mut sent) = (StagedFiles::new(to.clone(), live), 0);
    staged.list(files.clone())?;
    for (number, file) in files.iter().enumerate() {
        let path = source.join(&file.name);
        let hash = ListedFile::read_hash(from, &path).expect("a readable file");
        if staged.complete(number, hash)? {
            continue;
        }
        sent += 1;
        let content = read_file(from, &path).expect("a readable file");
        for (chunk, data) in content.chunks(CHUNK_BYTES as usize).enumerate().rev() {
            assert!(!staged.complete(number, hash)?, "a chunk is missing");
            assert!(staged.write(number, chunk as u32, &data[1..]).is_err());
            staged.write(number, chunk as u32, data)?;
            staged.write(number, chunk as u32, data)?;
        }
        assert!(staged.complete(number, hash)?);
    }
    let incoming = live.with_extension("incoming");
    staged.link_into(&incoming)?;
    checkpoint::swap_in(&**to, &incoming, live).map(|()| sent)
}

#[test]
fn staged_files_replace_a_store_and_each_is_verified_alone() {
    for kind in ALL {
        let (from, to) = (StoreHarness::new(kind), StoreHarness::new(kind));
        let (engine, source) = (from.open("1"), from.dir("1.sent"));
        put(&*engine, "k", &noise(CHUNK_BYTES as usize + 10));
        engine.checkpoint(&source).expect("a checkpoint");
        let files = ListedFile::all_in(&*from.fs(), &source).expect("a listing");
        for file in &files {
            engine.verify_checkpoint_file(&source, &file.name).expect("the file is intact");
        }
        drop(to.open("9"));
        let sent = stage(&*from.fs(), &source, &to.fs(), &to.dir("9")).expect("a healthy disk");
        assert_eq!(sent, files.len());
        assert_eq!(dump(&*to.reopen("9")), dump(&*engine), "{kind:?}");
        assert_eq!(to.fs().read_dir(&to.root).expect("a listing"), ["9"], "{kind:?}");

        let largest = &files.iter().max_by_key(|file| file.bytes).expect("a file").name;
        replace(&*from.fs(), &source.join(largest), |content| content[5_000] ^= 1);
        let found = engine.verify_checkpoint_file(&source, largest);
        assert!(matches!(found, Err(Error::Corruption { .. })), "{kind:?}: {found:?}");
    }
}

#[test]
fn staging_resumes_after_a_crash_at_every_operation() {
    let (from, source, live) = (FaultyFs::new(0), Path::new("/source"), Path::new(LIVE));
    write_dir(&from, source, b"new");
    for loss in [Loss::All, Loss::Subset, Loss::Nothing] {
        let mut resent = BTreeSet::new();
        for crash_at in 1.. {
            let (disk, _) = disk_before_a_swap(crash_at, true);
            disk.crash_at(disk.ops() + crash_at);
            let crashing: Arc<dyn Fs> = Arc::new(disk.clone());
            if stage(&from, source, &crashing, live).is_ok() {
                break;
            }
            let disk: Arc<dyn Fs> = Arc::new(disk.crash(loss));
            checkpoint::recover(&*disk, Path::new("/shards")).expect("a start");
            resent.insert(stage(&from, source, &disk, live).expect("a healthy disk"));
            assert_eq!(content(&*disk, live), vec![b"new".to_vec(); 2], "{crash_at} {loss:?}");
            assert_eq!(disk.read_dir(Path::new("/shards")).expect("a listing"), ["7"]);
        }
        assert_eq!(resent, [0, 1, 2].into(), "{loss:?}");
    }
}

#[test]
fn a_staged_file_is_checked_on_arrival_and_after_a_restart() {
    let (disk, source) = disk_before_a_swap(1, true);
    let (fs, live): (Arc<dyn Fs>, _) = (Arc::new(disk.clone()), Path::new(LIVE));
    let mut files = ListedFile::all_in(&disk, &source).expect("a listing");
    let hash = ListedFile::read_hash(&disk, &source.join("a")).expect("a readable file");
    files[0].hash = Some(hash);
    let mut staged = StagedFiles::new(fs.clone(), live);
    staged.list(files.clone()).expect("a healthy disk");
    for (data, is_intact) in [(b"bad", false), (b"new", true)] {
        assert!(!staged.complete(0, hash).expect("a healthy disk"));
        staged.write(0, 0, data).expect("a healthy disk");
        assert_eq!(staged.complete(0, hash).is_ok(), is_intact);
    }
    assert_eq!(staged.list(files.clone()).expect("a healthy disk"), [true, false]);
    assert!(staged.link_into(Path::new("/shards/7.next")).is_err(), "a file is missing");

    disk.flip_bit(Path::new(&format!("/shards/7.staged/a.3.{hash:032x}")), 0, 0);
    let mut staged = StagedFiles::new(fs.clone(), live);
    assert_eq!(staged.list(files.clone()).expect("a healthy disk"), [false, false]);
    assert!(!staged.complete(0, hash).expect("a healthy disk"), "the damaged file is dropped");
    files[0].name = "../a".to_owned();
    assert!(staged.list(files).is_err());

    MapEngines::new(fs).destroy(live).expect("a removal");
    assert!(!disk.exists(Path::new("/shards/7.staged")), "staged files go with their store");
}

const LIVE: &str = "/shards/7";

fn write_dir(fs: &dyn Fs, dir: &Path, content: &[u8]) {
    fs.create_dir_all(dir).expect("a directory");
    write_file_atomic(fs, &dir.join("a"), content).expect("a file");
    write_file_atomic(fs, &dir.join("b"), content).expect("a file");
}

fn content(fs: &dyn Fs, dir: &Path) -> Vec<Vec<u8>> {
    ["a", "b"].map(|name| read_file(fs, &dir.join(name)).expect("a file of the store")).to_vec()
}

/// Builds a durable disk with an incoming store and optionally a live one.
fn disk_before_a_swap(seed: u64, with_live: bool) -> (FaultyFs, PathBuf) {
    let disk = FaultyFs::new(seed);
    let incoming = PathBuf::from("/shards/7.incoming");
    if with_live {
        write_dir(&disk, Path::new(LIVE), b"old");
    }
    write_dir(&disk, &incoming, b"new");
    disk.sync_dir(Path::new("/shards")).expect("a sync");
    disk.sync_dir(Path::new("/")).expect("a sync");
    (disk, incoming)
}

fn crash_swap_at(crash_at: u64, loss: Loss, with_live: bool) -> bool {
    let (disk, incoming) = disk_before_a_swap(crash_at, with_live);
    disk.crash_at(disk.ops() + crash_at);
    let swapped = checkpoint::swap_in(&disk, &incoming, Path::new(LIVE));
    let crashed = disk.crashed();
    assert!(crashed || swapped.is_ok());
    let disk = disk.crash(loss);
    let live = checkpoint::recover(&disk, Path::new("/shards")).expect("a start");
    let names = disk.read_dir(Path::new("/shards")).expect("a listing");
    assert_eq!(names, live, "crash at {crash_at}, {loss:?}: nothing is left over");
    let (old, new) = (vec![b"old".to_vec(); 2], vec![b"new".to_vec(); 2]);
    match (swapped.is_ok(), with_live, live.is_empty()) {
        (true, _, _) => {
            assert_eq!(content(&disk, Path::new(LIVE)), new, "an acknowledged swap stays")
        }
        (false, false, true) => {}
        (false, _, _) => {
            let content = content(&disk, Path::new(LIVE));
            assert!(
                content == new || (with_live && content == old),
                "crash at {crash_at}, {loss:?}: {content:?}"
            );
        }
    }
    crashed
}

#[test]
fn a_swap_survives_a_crash_at_every_operation() {
    for with_live in [true, false] {
        for loss in [Loss::All, Loss::Subset, Loss::Nothing] {
            let crashes =
                (1..).take_while(|crash_at| crash_swap_at(*crash_at, loss, with_live)).count();
            assert!(
                crashes >= 5,
                "the swap must be long enough to crash in, not {crashes} operations"
            );
        }
    }
}

/// An I/O error while looking for a committed swap must not revive the old store.
#[test]
#[allow(clippy::disallowed_methods, reason = "only a real disk has links")]
fn lookup_error_does_not_skip_a_committed_swap() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    write_dir(&RealFs, &temporary.path().join("7"), b"old");
    let ready = temporary.path().join("7.ready");
    std::os::unix::fs::symlink(&ready, &ready).expect("a link to itself");
    let settled = checkpoint::recover(&RealFs, temporary.path());
    assert!(matches!(settled, Err(Error::Io { .. })), "{settled:?}");
}

/// Recovery itself may crash at any operation; the next start completes it.
#[test]
fn a_start_that_finishes_a_swap_may_crash_as_well() {
    for first in 1..12 {
        for second in 1..12 {
            let (disk, incoming) = disk_before_a_swap(first, true);
            disk.crash_at(disk.ops() + first);
            let swapped = checkpoint::swap_in(&disk, &incoming, Path::new(LIVE));
            let disk = disk.crash(Loss::Subset);
            disk.crash_at(disk.ops() + second);
            // Fails if it crashes; the next start resumes.
            drop(checkpoint::recover(&disk, Path::new("/shards")));
            let disk = disk.crash(Loss::Subset);
            assert_eq!(checkpoint::recover(&disk, Path::new("/shards")).expect("a start"), ["7"]);
            let content = content(&disk, Path::new(LIVE));
            assert!(content[0] == content[1], "never a mixture");
            assert!(swapped.is_err() || content[0] == b"new");
        }
    }
}

/// Creates a store in place, ending with `finish_create`.
fn make(disk: &FaultyFs) -> Result<(), Error> {
    let live = Path::new(LIVE);
    checkpoint::mark_incomplete(disk, live)?;
    disk.create_dir_all(live).map_err(|error| Error::io(live, error))?;
    for name in ["a", "b"] {
        let path = live.join(name);
        write_file_atomic(disk, &path, b"new").map_err(|error| Error::io(&path, error))?;
    }
    disk.sync_dir(Path::new("/shards")).map_err(|error| Error::io(live, error))?;
    checkpoint::finish_create(disk, live)
}

#[test]
fn store_creation_is_atomic() {
    for loss in [Loss::All, Loss::Subset, Loss::Nothing] {
        let (mut crashes, mut whole) = (0, 0);
        for crash_at in 1.. {
            let disk = FaultyFs::new(crash_at);
            disk.create_dir_all(Path::new("/shards")).expect("a directory");
            disk.sync_dir(Path::new("/")).expect("a sync");
            disk.crash_at(disk.ops() + crash_at);
            let made = make(&disk);
            let crashed = disk.crashed();
            let disk = disk.crash(loss);
            let live = checkpoint::recover(&disk, Path::new("/shards")).expect("a start");
            let names = disk.read_dir(Path::new("/shards")).expect("a listing");
            assert_eq!(names, live, "crash at {crash_at}, {loss:?}: nothing is left over");
            assert!(
                made.is_err() || !live.is_empty(),
                "crash at {crash_at}, {loss:?}: a completed store survives"
            );
            if !live.is_empty() {
                let content = content(&disk, Path::new(LIVE));
                assert_eq!(content, vec![b"new".to_vec(); 2], "crash at {crash_at}, {loss:?}");
                whole += 1;
            }
            if !crashed {
                break;
            }
            crashes += 1;
        }
        assert!(crashes >= 8 && whole >= 1, "{crashes} crashes, {whole} complete stores");
    }
}

#[test]
fn startup_removes_incomplete_directories() {
    let disk = FaultyFs::new(1);
    for name in [
        "5",
        "5.making",
        "5.removed",
        "7",
        "7.incoming",
        "7.sent.tmp",
        "8.staged",
        "8.removed",
        "9.ready",
    ] {
        write_dir(&disk, &Path::new("/shards").join(name), b"x");
    }
    assert_eq!(checkpoint::recover(&disk, Path::new("/shards")).expect("a start"), ["7", "9"]);
    assert_eq!(disk.read_dir(Path::new("/shards")).expect("a listing"), ["7", "9"]);
}

#[test]
fn swap_rejects_invalid_paths() {
    let (disk, incoming) = disk_before_a_swap(1, true);
    let refused = |incoming: &Path, live: &str| {
        matches!(checkpoint::swap_in(&disk, incoming, Path::new(live)), Err(Error::Invalid { .. }))
    };
    assert!(refused(&incoming, "/shards/7.x"), "a live name has no dot");
    assert!(refused(&incoming, "/elsewhere/7"), "not a sibling of the live store");
    assert!(refused(Path::new("/shards/8.incoming"), LIVE), "the directory is missing");
}

#[test]
fn memory_engines_report_what_they_use() {
    let options = coracle_storage::state::StateOptions::test_min();
    let fs: Arc<dyn Fs> = Arc::new(FaultyFs::new(1));
    fs.create_dir_all(Path::new("/shards")).expect("a directory");
    let engines = coracle_storage::state::RocksEngines::in_memory(&options, fs, Arc::new(|_| {}))
        .expect("options");
    let engine = engines
        .open(Path::new("/shards/1"), coracle_storage::state::OpenState { create: true })
        .expect("a store");
    let before = engine.approximate_bytes();
    put(&*engine, "k", &noise(100_000));
    assert!(engine.unflushed_bytes() >= 100_000);
    assert!(engine.approximate_bytes() >= before + 100_000);
    assert!(engines.memory().write_buffer_bytes >= 100_000);
    engine.flush().expect("a flush");
    assert!(engine.approximate_bytes() >= before + 90_000, "in a file now");
    assert!(engines.memory().cache_bytes <= options.memory_bytes);
}
