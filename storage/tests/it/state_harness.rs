//! Provides the harness of the state tests: one interface to every engine.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_storage::Error;
use coracle_storage::encryption::{Encryption, Entropy, StorageKey};
use coracle_storage::state::{
    Engine, Engines, MapEngines, OpenState, ReplicaState, RocksEngines, StateOptions,
};
use coracle_storage_env::Fs;
use coracle_storage_env::fs::faulty::FaultyFs;
use coracle_storage_env::fs::{OpenMode, read_file, write_file_atomic};

/// An engine under test.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) enum EngineKind {
    RocksOnDisk,
    RocksEncrypted,
    RocksInMemory,
    Map,
}

impl EngineKind {
    pub(crate) fn is_on_disk(self) -> bool {
        matches!(self, EngineKind::RocksOnDisk | EngineKind::RocksEncrypted)
    }
}

pub(crate) const ALL: [EngineKind; 4] = [
    EngineKind::RocksOnDisk,
    EngineKind::RocksEncrypted,
    EngineKind::RocksInMemory,
    EngineKind::Map,
];

/// A factory with a directory for its stores.
pub(crate) struct StoreHarness {
    pub(crate) engines: Arc<dyn Engines>,
    pub(crate) root: PathBuf,
    _temporary: Option<tempfile::TempDir>,
}

impl StoreHarness {
    pub(crate) fn new(kind: EngineKind) -> StoreHarness {
        let options = StateOptions::test_min();
        let on_fatal = || Arc::new(|error: &Error| panic!("background error: {error}"));
        if kind.is_on_disk() {
            let temporary = tempfile::tempdir().expect("a temporary directory");
            let encryption = match kind {
                EngineKind::RocksEncrypted => new_encryption(temporary.path()),
                _ => Encryption::default(),
            };
            let engines = RocksEngines::in_directory(&options, &encryption, on_fatal())
                .expect("valid options");
            let root = temporary.path().to_path_buf();
            return StoreHarness { engines: Arc::new(engines), root, _temporary: Some(temporary) };
        }
        let fs: Arc<dyn Fs> = Arc::new(FaultyFs::new(1));
        let root = PathBuf::from("/shards");
        fs.create_dir_all(&root).expect("a directory in memory");
        let engines: Arc<dyn Engines> = match kind {
            EngineKind::Map => Arc::new(MapEngines::new(fs)),
            _ => {
                Arc::new(RocksEngines::in_memory(&options, fs, on_fatal()).expect("valid options"))
            }
        };
        StoreHarness { engines, root, _temporary: None }
    }

    pub(crate) fn dir(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    pub(crate) fn fs(&self) -> Arc<dyn Fs> {
        self.engines.fs()
    }

    pub(crate) fn open(&self, name: &str) -> Arc<dyn Engine> {
        self.engines.open(&self.dir(name), OpenState { create: true }).expect("the store opens")
    }

    pub(crate) fn reopen(&self, name: &str) -> Arc<dyn Engine> {
        self.engines.open(&self.dir(name), OpenState { create: false }).expect("the store reopens")
    }

    pub(crate) fn state(&self, name: &str) -> ReplicaState {
        ReplicaState::open(&*self.engines, &self.dir(name), OpenState { create: true })
            .expect("the state opens")
    }
}

/// Draws a data key for `dir`, without storing it.
pub(crate) fn new_encryption(dir: &Path) -> Encryption {
    let keys = [StorageKey::new([1; 32])];
    Encryption::read(&FaultyFs::new(1), dir, &keys, false, Entropy::system())
        .expect("an empty disk")
}

/// Reads all entries of an engine through a view.
pub(crate) fn dump(engine: &dyn Engine) -> Vec<(Vec<u8>, Vec<u8>)> {
    let view = engine.view().expect("a view");
    let mut cursor = view.seek(vec![]..vec![0xff; 4], false).expect("a cursor");
    let mut entries = Vec::new();
    while let Some((key, value)) = cursor.next().expect("a readable entry") {
        entries.push((key.to_vec(), value.to_vec()));
    }
    entries
}

/// Corrupts one byte in place, so that open handles see it.
pub(crate) fn flip_byte_in_place(fs: &dyn Fs, path: &Path, at: usize) {
    let flipped = read_file(fs, path).expect("a readable file")[at] ^ 0x40;
    let file = fs.open(path, OpenMode::ReadWrite).expect("the file opens");
    file.write_at(&[flipped], at as u64).expect("a writable file");
}

/// Replaces a file with a copy that has one corrupt byte.
pub(crate) fn flip_byte(fs: &dyn Fs, path: &Path, at: usize) {
    let mut content = read_file(fs, path).expect("a readable file");
    content[at] ^= 0x40;
    write_file_atomic(fs, path, &content).expect("a writable file");
}
