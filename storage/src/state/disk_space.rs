//! Manages RocksDB's disk space: admits flushes and compactions, and classifies out-of-space
//! errors.
//!
//! Each kind of work leaves a *margin* of the disk free: a compaction the largest, a rewrite less
//! on a nearly full disk, and a flush the smallest. The node's *reserve* is another thing: a
//! setting, which only [`SpaceManager::check_reserve`] heeds here.
//!
//! **Compactions wait.** RocksDB's limit for all stores is their current size plus the free space
//! minus [`compaction_margin`]. It postpones a compaction that does not fit and retries every
//! second.
//! **Flushes are refused before they start** ([`SpaceManager::begin_flush`]), and their owner retries.
//! Neither loses data, which is still in the log. If space runs out midway, RocksDB reports a
//! background error. For a compaction the error is cleared and the compaction retried, since its
//! inputs are intact. For a flush or a write of the manifest it is fatal like any disk error: the
//! node exits, and refuses flushes after the restart.
//!
//! **Rewrites are admitted whatever their input** ([`SpaceManager::begin_rewrite`]), because a
//! compaction of garbage writes little. They write small files, and RocksDB ends them at the first
//! file that exceeds the limit.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_storage_env::fs::{Fs, Space};
use parking_lot::{Mutex, MutexGuard};
use rocksdb::SstFileManager;
use rocksdb::event_listener::{
    BackgroundErrorStatus, DBBackgroundErrorReason, EventListener, FlushJobInfo, MutableStatus,
};

use crate::error::Error;
use crate::state::rocks_view::is_disk_full;

/// Space that compactions leave free on top of running flushes, at most a quarter of the disk.
/// Each compaction writes one more file before it sees the limit, and the log needs space too.
const COMPACTION_MARGIN_BYTES_MAX: u64 = 128 << 20;
/// Space that a flush leaves free.
const FLUSH_MARGIN_BYTES: u64 = 4 << 20;
/// Least margin of rewrites, so that small flushes stay possible although rewrites free nothing.
const REWRITE_MARGIN_BYTES_MIN: u64 = 2 * FLUSH_MARGIN_BYTES;
/// Output files of a rewrite that fit into its margin. It exceeds the limit by one at most.
const FILES_PER_MARGIN: u64 = 4;

/// Disk space accounting for a node's RocksDB stores.
#[derive(Clone)]
pub(crate) struct SpaceManager {
    pub(crate) files: SstFileManager,
    fs: Arc<dyn Fs>,
    flushes: Flushes,
    /// The running rewrite. Locked while the limit is set, so that no outdated limit wins.
    rewrite: Arc<Mutex<Option<Rewrite>>>,
    /// Held for a whole rewrite: a node runs one at a time.
    rewrite_turn: Arc<Mutex<()>>,
}

/// The effect of a rewrite on RocksDB's limit.
#[derive(Copy, Clone)]
struct Rewrite {
    /// Space that it leaves free, in place of [`compaction_margin`].
    margin: u64,
    /// Its input bytes until RocksDB has admitted it, and then 0.
    unadmitted_bytes: u64,
}

/// The node's turn to rewrite files. Dropping it restores the usual limit.
#[must_use]
pub(crate) struct RewriteTurn<'a> {
    manager: &'a SpaceManager,
    dir: &'a Path,
    _turn: MutexGuard<'a, ()>,
}

impl RewriteTurn<'_> {
    /// Returns the call that ends the admission. Make it as soon as the compaction runs, because
    /// until then RocksDB would admit other compactions of that size too.
    pub(crate) fn on_admitted(&self) -> Box<dyn FnOnce()> {
        let (manager, dir) = (self.manager.clone(), self.dir.to_path_buf());
        Box::new(move || {
            if let Some(rewrite) = manager.rewrite.lock().as_mut() {
                rewrite.unadmitted_bytes = 0;
            }
            manager.update_limit(&dir);
        })
    }
}

impl Drop for RewriteTurn<'_> {
    fn drop(&mut self) {
        *self.manager.rewrite.lock() = None;
        self.manager.update_limit(self.dir);
    }
}

/// Space that a series of rewrites leaves free. It is fixed at their start, because a checkpoint may
/// keep their inputs on the disk.
#[derive(Copy, Clone)]
pub(crate) struct Margin(u64);

impl Margin {
    /// Returns the size limit of output files.
    pub(crate) fn file_bytes(self) -> u64 {
        (self.0 / FILES_PER_MARGIN).max(1)
    }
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
        let (flushes, rewrite, rewrite_turn) = Default::default();
        SpaceManager { files: SstFileManager::new(), fs, flushes, rewrite, rewrite_turn }
    }

    /// Updates RocksDB's space limit. Every health check calls it, since other writers share the
    /// disk.
    pub(crate) fn update_limit(&self, dir: &Path) {
        let flushing = flushing_bytes(&self.flushes.lock(), None);
        let Ok(space) = self.fs.space(dir) else { return };
        let rewrite = self.rewrite.lock();
        let Rewrite { margin, unadmitted_bytes } =
            rewrite.unwrap_or(Rewrite { margin: compaction_margin(&space), unadmitted_bytes: 0 });
        let usable = space.free_bytes.saturating_sub(margin + flushing).max(unadmitted_bytes);
        // 0 would be no limit.
        self.files.set_max_allowed_space_usage((self.files.get_total_size() + usable).max(1));
    }

    /// Returns the margin for rewrites that begin now.
    pub(crate) fn rewrite_margin(&self, dir: &Path) -> Result<Margin, Error> {
        let space = self.fs.space(dir).map_err(|error| Error::io(dir, error))?;
        Ok(Margin(rewrite_margin(&space)))
    }

    /// Waits for the node's turn, and makes RocksDB admit a compaction of `input_bytes`. Fails
    /// unless `file_bytes` fit, the most that it writes without checking the limit.
    pub(crate) fn begin_rewrite<'a>(
        &'a self,
        dir: &'a Path,
        Margin(margin): Margin,
        input_bytes: u64,
        file_bytes: u64,
    ) -> Result<RewriteTurn<'a>, Error> {
        let turn = RewriteTurn { manager: self, dir, _turn: self.rewrite_turn.lock() };
        let flushing = flushing_bytes(&self.flushes.lock(), None);
        self.check(dir, flushing + file_bytes)?;
        *self.rewrite.lock() = Some(Rewrite { margin, unadmitted_bytes: input_bytes });
        self.update_limit(dir);
        Ok(turn)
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

    /// Returns the free bytes, or 0 if they are unknown.
    pub(crate) fn free_bytes(&self, dir: &Path) -> u64 {
        self.fs.space(dir).map_or(0, |space| space.free_bytes)
    }

    /// Fails if the disk has no space for `bytes`.
    pub(crate) fn check(&self, dir: &Path, bytes: u64) -> Result<(), Error> {
        match self.fs.space(dir) {
            Ok(space) if space.free_bytes < bytes + FLUSH_MARGIN_BYTES => {
                Err(Error::Full { path: dir.to_path_buf() })
            }
            // If free space is unknown, let the flush find out.
            _ => Ok(()),
        }
    }

    /// Fails if `bytes` would take the disk into the node's reserve.
    pub(crate) fn check_reserve(&self, dir: &Path, bytes: u64, reserve: u64) -> Result<(), Error> {
        match self.fs.space(dir) {
            Ok(space) if (reserve..reserve + bytes).contains(&space.free_bytes) => {
                Err(Error::Full { path: dir.to_path_buf() })
            }
            _ => Ok(()),
        }
    }

    /// Fails if RocksDB would postpone a compaction of `bytes`.
    pub(crate) fn check_compaction(&self, dir: &Path, bytes: u64) -> Result<(), Error> {
        match self.fs.space(dir) {
            Ok(space) if space.free_bytes < bytes + compaction_margin(&space) => {
                Err(Error::Full { path: dir.to_path_buf() })
            }
            _ => Ok(()),
        }
    }
}

fn compaction_margin(space: &Space) -> u64 {
    COMPACTION_MARGIN_BYTES_MAX.min(space.total_bytes / 4)
}

/// Returns the space that rewrites leave free: [`compaction_margin`], or half of the free space if
/// that is less.
fn rewrite_margin(space: &Space) -> u64 {
    compaction_margin(space).min((space.free_bytes / 2).max(REWRITE_MARGIN_BYTES_MIN))
}

/// Returns whether RocksDB's message says that a new file has exceeded the limit.
pub(crate) fn is_over_limit(why: &str) -> bool {
    why.contains("Space limit reached")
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
            DBBackgroundErrorReason::KCompaction => is_disk_full(why) || is_over_limit(why),
            _ => is_over_limit(why),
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
    use crate::state::{
        Batch, Engines, FilterState, OpenState, RocksEngines, StateOptions, SweepMode, key, value,
    };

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
        batch.put(key::data(1, &[user_key], version), value::encode(false, 0, &value));
        engine.write(batch).expect("a write");
    }

    /// Deletes keys at `version`, and lets that version leave the history.
    fn delete(engine: &dyn Engine, user_keys: impl Iterator<Item = u8>, version: u64) {
        let mut batch = Batch::new();
        user_keys.for_each(|it| batch.put(key::data(1, &[it], version), value::TOMBSTONE.to_vec()));
        engine.write(batch).expect("a write");
        engine.flush().expect("enough space");
        engine.filter().set(history_from(version));
    }

    fn history_from(version: u64) -> FilterState {
        FilterState { clock: version, threshold: version, ..FilterState::default() }
    }

    /// Returns the user key and version of each stored entry.
    fn versions(engine: &dyn Engine) -> Vec<(u8, u64)> {
        let view = engine.view().expect("readable");
        let mut cursor = view.seek(key::data_range(1, b"", None), false).expect("readable");
        let decode = |(physical, _): (bytes::Bytes, _)| match key::Key::decode(&physical) {
            Some(key::Key::Data { key, version, .. }) => (key[0], version),
            other => panic!("{other:?}"),
        };
        std::iter::from_fn(|| cursor.next().expect("readable")).map(decode).collect()
    }

    /// Writes `mib` keys of 1 MiB each and compacts them to the bottom level.
    fn fill(engine: &dyn Engine, mib: u8) {
        (0..mib).for_each(|user_key| put_mib(engine, user_key, 1));
        engine.compact(None).expect("enough space");
    }

    #[test]
    fn deletes_free_their_space_although_their_file_does_not_fit_twice() {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let disk = FaultyFs::new(0);
        let engines = engines_on(&disk);
        let engine = engines.open(&temporary.path().join("1"), OpenState { create: true });
        let engine = engine.expect("a new store");
        fill(&*engine, 24);
        disk.set_capacity(8 << 20);
        engine.health().expect("waiting is not a failure");
        delete(&*engine, 0..4, 2);
        let is_full = matches!(engine.compact(None), Err(Error::Full { .. }));
        assert!(is_full, "20 MiB of live keys do not fit");
        engine.health().expect("a rewrite that ends at the limit is not a failure");
        assert_eq!(versions(&*engine).len(), 24 + 4);

        delete(&*engine, 4..20, 3);
        put_mib(&*engine, 23, 4);
        for range in engine.garbage().expect("readable") {
            engine.compact(Some(range)).expect("4 MiB of live keys fit");
        }
        assert!(engine.approximate_bytes() < 6 << 20, "{}", engine.approximate_bytes());
        engine.compact(None).expect("enough space");
        assert_eq!(versions(&*engine), [(20, 1), (21, 1), (22, 1), (23, 4), (23, 1)]);
    }

    /// The live keys never fit, and the garbage is in level 0, where it overlaps everything.
    #[test]
    fn files_are_rewritten_one_by_one() {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let disk = FaultyFs::new(0);
        let engines = engines_on(&disk);
        let engine = engines.open(&temporary.path().join("1"), OpenState { create: true });
        let engine = engine.expect("a new store");
        disk.set_capacity(6 << 20);
        engine.health().expect("waiting is not a failure");
        for user_key in 0..32 {
            // As in a replica, each file spans all data keys.
            let mut batch = Batch::new();
            batch.put(key::change(1, 100 + u64::from(user_key), 1, 0), vec![0]);
            batch.put(key::data(0, b"", 100 + u64::from(user_key)), value::TOMBSTONE.to_vec());
            engine.write(batch).expect("a write");
            put_mib(&*engine, user_key, 1);
            engine.flush().expect("enough space");
        }
        disk.set_capacity(10 << 20);
        delete(&*engine, (0..32).step_by(2), 2);
        assert!(engine.approximate_bytes() > 32 << 20);
        let mut range = key::data_range(1, b"", None);
        while let Some(rest) = engine.sweep(range.clone(), SweepMode::Visible).expect("a sweep") {
            range.start = rest;
        }
        assert!(engine.approximate_bytes() < 17 << 20, "{}", engine.approximate_bytes());
        assert_eq!(versions(&*engine), (1..32).step_by(2).map(|it| (it, 1)).collect::<Vec<_>>());
    }

    #[test]
    fn deletes_let_a_file_be_rewritten_that_does_not_fit_twice() {
        let (temporary, disk) = (tempfile::tempdir().expect("a directory"), FaultyFs::new(0));
        let engines = engines_on(&disk);
        let engine = engines.open(&temporary.path().join("1"), OpenState { create: true });
        let engine = engine.expect("a new store");
        fill(&*engine, 24);
        let number = engine.data_files().expect("readable")[0].number;
        disk.set_capacity(8 << 20);
        assert!(matches!(engine.rewrite_file(number), Err(Error::Full { .. })));
        delete(&*engine, 0..20, 2);
        engine.rewrite_file(number).expect("4 MiB of live keys fit");
        assert!(engine.approximate_bytes() < 6 << 20, "{}", engine.approximate_bytes());
    }

    /// An ordinary compaction would merge the two files.
    #[test]
    fn compaction_that_would_enter_the_reserve_rewrites_single_files() {
        let (temporary, disk) = (tempfile::tempdir().expect("a directory"), FaultyFs::new(0));
        let options = StateOptions { reserve_bytes: 1 << 30, ..StateOptions::test_min() };
        let mut engines = RocksEngines::on_disk(&options, Arc::new(|_| {})).expect("valid options");
        engines.space = Some(SpaceManager::new(Arc::new(disk.clone())));
        let engine = engines.open(&temporary.path().join("1"), OpenState { create: true });
        let engine = engine.expect("a new store");
        fill(&*engine, 3);
        put_mib(&*engine, 1, 2);
        for (spare_mib, files) in [(2, 2), (64, 1)] {
            disk.set_capacity((1 << 30) + (spare_mib << 20));
            engine.compact(None).expect("enough space");
            assert_eq!(engine.data_files().expect("readable").len(), files, "{spare_mib} MiB");
        }
    }

    #[test]
    fn sweep_spares_the_reserve_only_if_asked_and_only_to_compact() {
        let (temporary, disk) = (tempfile::tempdir().expect("a directory"), FaultyFs::new(0));
        let options = StateOptions { reserve_bytes: 1 << 30, ..StateOptions::test_min() };
        let mut engines = RocksEngines::on_disk(&options, Arc::new(|_| {})).expect("valid options");
        engines.space = Some(SpaceManager::new(Arc::new(disk.clone())));
        let engine = engines.open(&temporary.path().join("1"), OpenState { create: true });
        let engine = engine.expect("a new store");
        let sweep = |mode| engine.sweep(key::data_range(1, b"", None), mode);
        fill(&*engine, 4);
        disk.set_capacity((1 << 30) + (1 << 20));
        sweep(SweepMode::ThoroughSparingReserve).expect("it only reads");
        delete(&*engine, 0..1, 2);
        assert!(matches!(sweep(SweepMode::ThoroughSparingReserve), Err(Error::Full { .. })));
        sweep(SweepMode::Thorough).expect("it may use the reserve");
        assert_eq!(versions(&*engine), [(1, 1), (2, 1), (3, 1)]);
        delete(&*engine, 1..2, 3);
        disk.set_capacity((1 << 30) + (8 << 20));
        sweep(SweepMode::ThoroughSparingReserve).expect("its files fit");
        assert_eq!(versions(&*engine), [(2, 1), (3, 1)]);
        delete(&*engine, 2..3, 4);
        disk.set_capacity(1 << 29);
        let copy = tempfile::tempdir_in(temporary.path()).expect("a directory");
        engine.checkpoint(&copy.path().join("1")).expect("links fit");
        assert!(matches!(sweep(SweepMode::ThoroughSparingReserve), Err(Error::Full { .. })));
        drop(copy);
        sweep(SweepMode::ThoroughSparingReserve).expect("it gives space back");
    }

    /// On a large disk, compactions leave more space free than the smallest reserve.
    #[test]
    fn rewrites_may_use_half_of_what_is_free() {
        let margin_mib = |free_mib: u64| {
            rewrite_margin(&Space { free_bytes: free_mib << 20, total_bytes: 1 << 40 }) >> 20
        };
        assert_eq!([1_024, 64, 16, 0].map(margin_mib), [128, 32, 8, 8]);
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
        disk.set_capacity(FLUSH_MARGIN_BYTES + (2 << 20));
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
        assert!(bytes < 256 << 10, "{bytes} bytes are allocated");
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
        disk.set_capacity(FLUSH_MARGIN_BYTES + 100);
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
        disk.set_capacity(FLUSH_MARGIN_BYTES + 100);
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
