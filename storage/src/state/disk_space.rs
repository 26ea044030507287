//! Manages RocksDB's disk space: admits flushes and compactions, and classifies out-of-space
//! errors.
//!
//! **Compactions wait.** RocksDB's limit for all stores is their current size plus the free space
//! minus [`reserve`]. It postpones a compaction that does not fit and retries every second.
//! **Flushes are refused before they start** ([`SpaceManager::begin_flush`]), and their owner retries.
//! Neither loses data, which is still in the log. If space runs out midway, RocksDB reports a
//! background error. For a compaction the error is cleared and the compaction retried, since its
//! inputs are intact. For a flush it is fatal like any disk error: the node exits, and refuses
//! flushes after the restart.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_storage_env::fs::{Fs, Space};
use parking_lot::Mutex;
use rocksdb::SstFileManager;
use rocksdb::event_listener::{
    BackgroundErrorStatus, DBBackgroundErrorReason, EventListener, FlushJobInfo, MutableStatus,
};

use crate::error::Error;
use crate::state::rocks_view::is_disk_full;

/// Space that compactions leave free on top of running flushes, at most 1/16 of the disk. Each
/// compaction writes one more file before it sees the limit, and the log needs space too. A larger
/// reserve would keep a nearly full node from reclaiming garbage.
const RESERVE_BYTES_MAX: u64 = 128 << 20;
/// Space that a flush leaves free.
const FLUSH_HEADROOM_BYTES: u64 = 4 << 20;

/// Disk space accounting for a node's RocksDB stores.
#[derive(Clone)]
pub(crate) struct SpaceManager {
    pub(crate) files: SstFileManager,
    fs: Arc<dyn Fs>,
    flushes: Flushes,
}

/// Running flushes of all stores, which compete for the same free space.
type Flushes = Arc<Mutex<Vec<Arc<Flush>>>>;

struct Flush {
    /// Directory of the store.
    dir: PathBuf,
    /// Sequence number of the last write that it is sure to cover.
    last_seq: u64,
    /// The store's unflushed bytes at the start; overlaps with the store's other flushes.
    bytes: u64,
}

/// Returns the bytes being flushed by all stores except `except`.
fn flushing_bytes(flushes: &[Arc<Flush>], except: Option<&Path>) -> u64 {
    let mut stores = BTreeMap::<&Path, u64>::new();
    for flush in flushes.iter().filter(|flush| Some(&*flush.dir) != except) {
        let bytes = stores.entry(&flush.dir).or_default();
        *bytes = flush.bytes.max(*bytes);
    }
    stores.values().sum()
}

/// Space reservation of one flush, released on drop or by [`SpaceManager::end_flushes`].
#[must_use]
pub(crate) struct FlushReservation {
    flush: Arc<Flush>,
    flushes: Flushes,
    detached: bool,
}

impl FlushReservation {
    /// Keeps the reservation while the flush continues in the background.
    pub(crate) fn detach(mut self) {
        self.detached = true;
    }
}

impl Drop for FlushReservation {
    fn drop(&mut self) {
        if !self.detached {
            self.flushes.lock().retain(|flush| !Arc::ptr_eq(flush, &self.flush));
        }
    }
}

impl SpaceManager {
    pub(crate) fn new(fs: Arc<dyn Fs>) -> SpaceManager {
        SpaceManager { files: SstFileManager::new(), fs, flushes: Arc::default() }
    }

    /// Updates RocksDB's space limit. Every health check calls it, since other writers share the
    /// disk.
    pub(crate) fn update_limit(&self, dir: &Path) {
        let flushing = flushing_bytes(&self.flushes.lock(), None);
        if let Ok(space) = self.fs.space(dir) {
            let usable = space.free_bytes.saturating_sub(reserve(&space) + flushing);
            // 0 would be no limit.
            self.files.set_max_allowed_space_usage((self.files.get_total_size() + usable).max(1));
        }
    }

    /// Reserves space to flush a store's unflushed `bytes`. Fails if they do not fit next to other
    /// stores' flushes.
    pub(crate) fn begin_flush(
        &self,
        dir: &Path,
        last_seq: u64,
        bytes: u64,
    ) -> Result<FlushReservation, Error> {
        let flush = Arc::new(Flush { dir: dir.to_path_buf(), last_seq, bytes });
        {
            let mut flushes = self.flushes.lock();
            self.check(dir, flushing_bytes(&flushes, Some(dir)) + bytes)?;
            flushes.push(flush.clone());
        }
        // Lower the limit, so that running compactions stop before they use this space.
        self.update_limit(dir);
        Ok(FlushReservation { flush, flushes: self.flushes.clone(), detached: false })
    }

    /// Releases a store's reservations up to `last_seq`.
    pub(crate) fn end_flushes(&self, dir: &Path, last_seq: u64) {
        self.flushes.lock().retain(|flush| flush.dir != dir || flush.last_seq > last_seq);
    }

    /// Fails if the disk has no space for `bytes`.
    pub(crate) fn check(&self, dir: &Path, bytes: u64) -> Result<(), Error> {
        match self.fs.space(dir) {
            Ok(space) if space.free_bytes < bytes + FLUSH_HEADROOM_BYTES => {
                Err(Error::Full { path: dir.to_path_buf() })
            }
            // If free space is unknown, let the flush find out.
            _ => Ok(()),
        }
    }

    /// Fails if RocksDB would postpone a compaction of `bytes`.
    pub(crate) fn check_compaction(&self, dir: &Path, bytes: u64) -> Result<(), Error> {
        match self.fs.space(dir) {
            Ok(space) if space.free_bytes < bytes + reserve(&space) => {
                Err(Error::Full { path: dir.to_path_buf() })
            }
            _ => Ok(()),
        }
    }
}

fn reserve(space: &Space) -> u64 {
    RESERVE_BYTES_MAX.min(space.total_bytes / 16)
}

/// A store's first permanent background error.
#[derive(Default)]
pub(crate) struct BackgroundError(Mutex<Option<rocksdb::Error>>);

impl BackgroundError {
    pub(crate) fn get(&self) -> Option<rocksdb::Error> {
        self.0.lock().clone()
    }
}

/// Listener for RocksDB's background events.
pub(crate) struct RocksListener {
    pub(crate) dir: PathBuf,
    pub(crate) failure: Arc<BackgroundError>,
    pub(crate) manager: Option<SpaceManager>,
}

impl EventListener for RocksListener {
    fn on_flush_completed(&self, flushed: &FlushJobInfo) {
        if let Some(manager) = &self.manager {
            manager.end_flushes(&self.dir, flushed.largest_seqno());
        }
    }

    fn on_background_error(&self, reason: DBBackgroundErrorReason, status: MutableStatus) {
        let Err(error) = status.result() else { return };
        let why = error.as_ref();
        // A successful flush also reports the space limit if it exceeds it; that is not a failure.
        let is_transient = match reason {
            DBBackgroundErrorReason::KCompaction => {
                is_disk_full(why) || why.contains("Space limit reached")
            }
            _ => why.contains("Space limit reached"),
        };
        if is_transient {
            tracing::warn!(dir = %self.dir.display(), %error, "compactions are waiting for disk space");
            status.reset();
        } else {
            self.failure.0.lock().get_or_insert_with(|| error.clone());
        }
    }

    /// Disables automatic recovery, which would flush whatever RocksDB holds.
    fn on_error_recovery_begin(
        &self,
        _: DBBackgroundErrorReason,
        _: &BackgroundErrorStatus,
        auto_recover: &mut bool,
    ) {
        *auto_recover = false;
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;
    use std::sync::mpsc;
    use std::time::{Duration, Instant};

    use coracle_storage_env::fs::faulty::FaultyFs;
    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};

    use super::*;
    use crate::state::engine::Engine;
    use crate::state::{Batch, Engines, OpenState, RocksEngines, StateOptions, key};

    /// Creates stores that take their free space from a mock disk.
    fn engines_on(disk: &FaultyFs) -> RocksEngines {
        let on_fatal = Arc::new(|error: &Error| panic!("unexpected fatal error: {error}"));
        let engines = RocksEngines::on_disk(&StateOptions::test_min(), on_fatal);
        let mut engines = engines.expect("valid options");
        engines.space = Some(SpaceManager::new(Arc::new(disk.clone())));
        engines
    }

    /// Writes 1 MiB of incompressible data.
    fn put_mib(engine: &dyn Engine, user_key: u8, version: u64) {
        let mut value = vec![0; 1 << 20];
        SmallRng::seed_from_u64(version << 8 | u64::from(user_key)).fill_bytes(&mut value);
        let mut batch = Batch::new();
        batch.put(key::data(1, &[user_key], version), value);
        engine.write(batch).expect("a write");
    }

    /// Writes `mib` keys of 1 MiB each and compacts them to the bottom level.
    fn fill(engine: &dyn Engine, mib: u8) {
        (0..mib).for_each(|user_key| put_mib(engine, user_key, 1));
        engine.compact(None).expect("enough space");
    }

    /// Level 0 grows while compactions wait.
    #[test]
    #[allow(clippy::disallowed_methods, reason = "the test uses a real thread")]
    fn postponed_compactions_never_stop_writes() {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let disk = FaultyFs::new(0);
        let engines = engines_on(&disk);
        let engine = engines.open(&temporary.path().join("1"), OpenState { create: true });
        let engine = engine.expect("a new store");
        fill(&*engine, 8);
        // Overlap other keys to prevent a trivial move. A smaller file would allow an intra-L0
        // compaction.
        put_mib(&*engine, 3, 2);
        engine.flush().expect("enough space");
        // Enough for a flush, too little for a compaction with the bottom level.
        disk.set_capacity(FLUSH_HEADROOM_BYTES + (2 << 20));
        engine.health().expect("waiting is not a failure");
        let (ended, end) = mpsc::channel();
        std::thread::spawn(move || {
            for version in 3..63 {
                let mut batch = Batch::new();
                batch.put(key::data(1, &[0], version), vec![7; 10]);
                batch.put(key::data(1, &[7], version), vec![7; 10]);
                engine.write(batch).expect("a write");
                engine.flush().expect("enough space");
            }
            // RocksDB's throttle would be down to 16 KiB/s by now.
            engine.health().expect("waiting is not a failure");
            let started = Instant::now();
            (0..4).for_each(|user_key| put_mib(&*engine, user_key, 63));
            assert!(started.elapsed() >= Duration::from_millis(200), "writes are throttled");
            let _ = ended.send(engine.file_ranges().expect("readable").len());
        });
        let files = end.recv_timeout(Duration::from_secs(60)).expect("writes continue");
        assert!(files >= 60, "{files} files: compactions were not postponed");
    }

    /// A start on a full disk has only the space of the spare segment for all stores.
    #[test]
    #[allow(clippy::disallowed_methods, reason = "the test counts the blocks of real files")]
    fn an_open_store_preallocates_little_space() {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let (dir, engines) = (temporary.path().join("1"), engines_on(&FaultyFs::new(0)));
        drop(engines.open(&dir, OpenState { create: true }).expect("a new store"));
        let _engine = engines.open(&dir, OpenState { create: false }).expect("the store exists");
        let files = std::fs::read_dir(&dir).expect("a listing");
        let blocks = files.filter_map(|file| Some(file.ok()?.metadata().ok()?.blocks()));
        let bytes = blocks.sum::<u64>() * 512;
        assert!(bytes < 1 << 20, "{bytes} bytes are allocated");
    }

    #[test]
    fn existing_files_do_not_count_as_new_usage() {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let disk = FaultyFs::new(0);
        let engines = engines_on(&disk);
        let open = |create| engines.open(&temporary.path().join("1"), OpenState { create });
        fill(&*open(true).expect("a new store"), 2);
        disk.set_capacity(1 << 20);
        let _engine = open(false).expect("the store exists");
        let manager = engines.space.as_ref().expect("set above");
        assert!(!manager.files.is_max_allowed_space_reached(), "no compaction could finish");
    }

    /// Only the mock disk is full.
    #[test]
    fn full_disk_postpones_flushes_and_compactions_but_not_writes() {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let disk = FaultyFs::new(0);
        let engines = engines_on(&disk);
        let engine = engines.open(&temporary.path().join("1"), OpenState { create: true });
        let engine = engine.expect("a new store");
        let write = |version: u64| {
            let mut batch = Batch::new();
            batch.put(key::data(1, b"k", version), vec![7; 1_000]);
            engine.write(batch).expect("a write");
        };
        write(1);
        engine.flush().expect("enough space");
        disk.set_capacity(100);
        write(2);
        assert!(matches!(engine.flush(), Err(Error::Full { .. })));
        assert!(matches!(engine.compact(None), Err(Error::Full { .. })));
        // Exceed the normal write buffer limit: RocksDB must not start a flush either.
        (3..8_000).for_each(write);
        assert_eq!(engine.file_ranges().expect("readable").len(), 1);
        engine.health().expect("waiting is not a failure");
        disk.set_capacity(1 << 30);
        engine.health().expect("the store is healthy");
        engine.flush().expect("enough space");
        engine.compact(None).expect("enough space");
        let found = engine.get(&key::data(1, b"k", 3)).expect("readable");
        assert_eq!(found.map(|stored| stored.len()), Some(1_000));
    }

    #[test]
    fn compactions_respect_flush_reservations() {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let disk = FaultyFs::new(0);
        let engines = engines_on(&disk);
        let engine = engines.open(&temporary.path().join("1"), OpenState { create: true });
        let engine = engine.expect("a new store");
        fill(&*engine, 2);
        disk.set_capacity(64 << 20);
        engine.health().expect("enough space");
        let manager = engines.space.as_ref().expect("set above");
        assert!(!manager.files.is_max_allowed_space_reached());
        let flush = manager.begin_flush(Path::new("other"), 1, 60 << 20).expect("enough space");
        assert!(manager.files.is_max_allowed_space_reached(), "a failed flush would stop the node");
        drop(flush);
        engine.health().expect("enough space");
        assert!(!manager.files.is_max_allowed_space_reached());
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "the test waits for RocksDB's threads")]
    fn background_flushes_release_their_reservations() {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let engines = engines_on(&FaultyFs::new(0));
        let engine = engines.open(&temporary.path().join("1"), OpenState { create: true });
        let engine = engine.expect("a new store");
        // Each write exceeds a write buffer.
        (1..20).for_each(|version| put_mib(&*engine, 1, version));
        let manager = engines.space.as_ref().expect("set above");
        let (deadline, is_reserved) =
            (Instant::now() + Duration::from_secs(30), || !manager.flushes.lock().is_empty());
        while is_reserved() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(5));
        }
        assert!(!is_reserved(), "leaked reservations would block flushes on a nearly full disk");
    }

    #[test]
    fn stores_cannot_reserve_the_same_space() {
        let disk = FaultyFs::new(0);
        disk.set_capacity(FLUSH_HEADROOM_BYTES + 100);
        let manager = SpaceManager::new(Arc::new(disk));
        let [one, two] = ["1", "2"].map(Path::new);
        let first = manager.begin_flush(one, 1, 60).expect("nothing is reserved");
        let is_full = |found| matches!(found, Err(Error::Full { .. }));
        assert!(is_full(manager.begin_flush(two, 1, 60)));
        let second = manager.begin_flush(one, 2, 70).expect("one store's reservations overlap");
        drop((first, second));
        let _flush = manager.begin_flush(two, 1, 60).expect("the reservations are released");
    }

    #[test]
    fn reservation_lasts_until_its_own_flush_ends() {
        let disk = FaultyFs::new(0);
        disk.set_capacity(FLUSH_HEADROOM_BYTES + 100);
        let manager = SpaceManager::new(Arc::new(disk));
        let [one, two] = ["1", "2"].map(Path::new);
        let has_space = || manager.begin_flush(two, 1, 60).is_ok();
        manager.begin_flush(one, 10, 60).expect("nothing is reserved").detach();
        assert!(manager.begin_flush(one, 20, 101).is_err(), "exceeds the free space");
        assert!(!has_space(), "a refused flush does not release the first reservation");
        manager.begin_flush(one, 20, 80).expect("one store's reservations overlap").detach();
        manager.end_flushes(one, 10);
        assert!(!has_space(), "the second flush is still running");
        drop(manager.begin_flush(one, 20, 80).expect("one store's reservations overlap"));
        assert!(!has_space(), "an empty flush does not release it");
        manager.end_flushes(two, 99);
        assert!(!has_space(), "another store's flush does not release it");
        manager.end_flushes(one, 21);
        assert!(has_space());
    }
}
