//! Implements the engine on RocksDB, on disk or in memory: open, write without a WAL, flush,
//! checkpoint. Reads are in `rocks_view`, options in `rocks_options`.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use coracle_storage_env::fs::{Fs, RealFs};
use parking_lot::Mutex;
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{
    DB, Env, ErrorKind, FlushOptions, LiveFile, Options, ReadOptions, WriteBatch, WriteOptions,
    properties,
};

use crate::encryption::Encryption;
use crate::error::Error;
use crate::options::OnFatal;
use crate::state::batch::Batch;
use crate::state::changes::OverlayView;
use crate::state::checkpoint;
use crate::state::deferred::Deferred;
use crate::state::disk_space::{BackgroundError, FlushReservation, RocksListener, SpaceManager};
use crate::state::encrypted_env::{self, EncryptedEnv};
use crate::state::engine::{
    self, Cursor, DataFile, Engine, EngineMemory, Engines, FileRange, OpenState, SweepMode, View,
    WriteWaits,
};
use crate::state::filter::{Filter, FilterState};
use crate::state::image::{self, Entries};
use crate::state::key::{self, MetaName};
use crate::state::map_engine::image_view;
use crate::state::read_speed::ReadSpeed;
use crate::state::rocks_checkpoint::CheckpointView;
use crate::state::rocks_filter::FilterFactory;
use crate::state::rocks_manifest;
use crate::state::rocks_options::{
    PROTECTION_BYTES, RocksResources, StateOptions, WriteBuffer, verifying_table_options,
};
use crate::state::rocks_view::{self, DataView, OpenDb, RocksView, map_error};
use crate::state::row_cache::RowCache;
use crate::state::write_attempt::WriteAttempt;
use share::Share;

mod change_log;
mod compact;
mod rewrite;
mod share;
mod sweep;
mod try_write;

/// Approximate batch size when loading an image.
const LOAD_BATCH_BYTES: u64 = 1 << 20;
/// Approximate memtable overhead per entry: skip list node, length and checksum.
const ENTRY_OVERHEAD_BYTES: usize = 32;
/// Limit on a store's deferred records (a few thousand). Above it they are all written at once,
/// which blocks the shard's reads.
const DEFERRED_BYTES_MAX: u64 = 1 << 20;

/// Open file limit while verifying a checkpoint.
const VERIFY_FILES_MAX: i32 = 16;

/// Factory for RocksDB stores that share one budget.
pub struct RocksEngines {
    resources: RocksResources,
    backend: Backend,
    encrypted: Option<EncryptedEnv>,
    /// Disk space accounting, for stores on a real disk.
    pub(super) space: Option<SpaceManager>,
    fs: Arc<dyn Fs>,
    on_fatal: OnFatal,
}

/// Location of the databases' files.
enum Backend {
    Disk,
    /// RocksDB's private memory env; checkpoints are exported as image files. The set lists its
    /// databases.
    Memory(Mutex<BTreeSet<PathBuf>>),
}

impl RocksEngines {
    /// Creates a factory for stores on disk. `on_fatal` runs once per store after a failed write,
    /// flush or compaction; the node then exits.
    pub fn on_disk(options: &StateOptions, on_fatal: OnFatal) -> Result<RocksEngines, Error> {
        let env =
            Env::new().map_err(|error| map_error(Path::new("RocksDB environment"), &error))?;
        let engines = Self::on_env(options, env, on_fatal)?;
        Ok(RocksEngines { space: Some(SpaceManager::new(engines.fs.clone())), ..engines })
    }

    /// Creates a factory like [`RocksEngines::on_disk`], for a directory that may be encrypted.
    pub fn in_directory(
        options: &StateOptions,
        encryption: &Encryption,
        on_fatal: OnFatal,
    ) -> Result<RocksEngines, Error> {
        let Some(key) = encryption.data_key() else { return Self::on_disk(options, on_fatal) };
        let engines = Self::on_encrypted_env(options, EncryptedEnv::new(key), on_fatal)?;
        let fs = encryption.wrap(engines.fs.clone());
        Ok(RocksEngines { space: Some(SpaceManager::new(fs.clone())), fs, ..engines })
    }

    /// Creates a factory on a crash test's encrypted env.
    #[doc(hidden)]
    pub fn on_encrypted_env(
        options: &StateOptions,
        env: EncryptedEnv,
        on_fatal: OnFatal,
    ) -> Result<RocksEngines, Error> {
        let engines = Self::on_env(options, env.0.clone(), on_fatal)?;
        Ok(RocksEngines { encrypted: Some(env), ..engines })
    }

    /// Creates a factory on a crash test's RocksDB env.
    #[doc(hidden)]
    pub fn on_env(
        options: &StateOptions,
        env: Env,
        on_fatal: OnFatal,
    ) -> Result<RocksEngines, Error> {
        Ok(RocksEngines {
            resources: RocksResources::new(options, env)?,
            backend: Backend::Disk,
            encrypted: None,
            space: None,
            fs: Arc::new(RealFs),
            on_fatal,
        })
    }

    /// Creates a factory whose stores live only as long as it does. Checkpoints are image files in
    /// `fs`.
    pub fn in_memory(
        options: &StateOptions,
        fs: Arc<dyn Fs>,
        on_fatal: OnFatal,
    ) -> Result<RocksEngines, Error> {
        let env = Env::mem_env()
            .map_err(|error| map_error(Path::new("RocksDB memory environment"), &error))?;
        Ok(RocksEngines {
            resources: RocksResources::new(options, env)?,
            backend: Backend::Memory(Mutex::default()),
            encrypted: None,
            space: None,
            fs,
            on_fatal,
        })
    }

    fn open_db(&self, dir: &Path, create: bool) -> Result<RocksEngine, Error> {
        let filter = Arc::new(Filter::default());
        let mut options = self.resources.options(dir);
        if let Some(env) = &self.encrypted {
            env.configure(&mut options);
        }
        options.create_if_missing(create);
        let share = Share::new(&self.resources);
        options.set_max_open_files(share.open_files() as i32);
        let (db_slot, failure) = (Arc::new(OnceLock::new()), Arc::new(BackgroundError::default()));
        let factory = FilterFactory { filter: filter.clone(), db: db_slot.clone() };
        options.set_compaction_filter_factory(factory);
        options.add_event_listener(RocksListener {
            dir: dir.to_path_buf(),
            failure: failure.clone(),
            manager: self.space.clone(),
        });
        if let Some(space) = &self.space {
            space.update_limit(dir);
            options.set_sst_file_manager(&space.files);
        }
        let db = DB::open(&options, dir).map_err(|error| map_error(dir, &error))?;
        let db = Arc::new(OpenDb::new(db));
        if let Some(space) = &self.space {
            // RocksDB counts the store's existing files as newly used space.
            space.update_limit(dir);
        }
        db_slot.get_or_init(|| Arc::downgrade(&db));
        if db.get_latest(&key::meta(MetaName::DEFERRED))?.is_some() {
            let why = "RocksDB flushed on its own while records were deferred";
            return Err(Error::corruption(dir, 0, why));
        }
        let mut write_options = WriteOptions::default();
        write_options.disable_wal(true);
        write_options.set_protection_bytes_per_key(PROTECTION_BYTES as usize);
        Ok(RocksEngine {
            db,
            write_buffer: self.resources.write_buffer(dir),
            share,
            dir: dir.to_path_buf(),
            space: self.space.clone(),
            reserve_bytes: self.resources.settings.reserve_bytes,
            failure,
            fs: self.fs.clone(),
            filter,
            failed: AtomicBool::new(false),
            closing: AtomicBool::new(false),
            on_fatal: self.on_fatal.clone(),
            write_options,
            encrypted: self.encrypted.clone(),
            in_memory: matches!(self.backend, Backend::Memory(_)),
        })
    }

    fn open_on_disk(&self, dir: &Path, options: OpenState) -> Result<RocksEngine, Error> {
        let io = |error| Error::io(dir, error);
        if self.fs.try_exists(&dir.join("CURRENT")).map_err(io)? {
            rocks_manifest::repair(dir, self.encrypted.as_ref())?;
            return self.open_db(dir, false);
        }
        if !options.create {
            return Err(engine::missing_error(dir));
        }
        self.fs.create_dir_all(dir).map_err(io)?;
        if let Some(parent) = dir.parent() {
            self.fs.sync_dir(parent).map_err(io)?;
        }
        self.open_db(dir, true)
    }

    fn open_in_memory(
        &self,
        dirs: &Mutex<BTreeSet<PathBuf>>,
        dir: &Path,
        options: OpenState,
    ) -> Result<RocksEngine, Error> {
        let io = |error| Error::io(dir, error);
        let image = image::read(&*self.fs, dir)?;
        let exists = dirs.lock().contains(dir);
        if let Some(entries) = image {
            // A swapped-in checkpoint replaces the in-memory database.
            if exists {
                DB::destroy(&self.resources.options(dir), dir)
                    .map_err(|error| map_error(dir, &error))?;
            }
            let engine = self.open_db(dir, true)?;
            engine.load(entries)?;
            dirs.lock().insert(dir.to_path_buf());
            self.fs.remove_file(&image::path(dir)).map_err(io)?;
            return Ok(engine);
        }
        if exists {
            return self.open_db(dir, false);
        }
        if !options.create {
            return Err(engine::missing_error(dir));
        }
        // The directory must be listable and swappable like one on disk.
        self.fs.create_dir_all(dir).map_err(io)?;
        let engine = self.open_db(dir, true)?;
        dirs.lock().insert(dir.to_path_buf());
        Ok(engine)
    }
}

impl Engines for RocksEngines {
    fn open(&self, dir: &Path, options: OpenState) -> Result<Arc<dyn Engine>, Error> {
        let engine = match &self.backend {
            Backend::Disk => self.open_on_disk(dir, options)?,
            Backend::Memory(dirs) => self.open_in_memory(dirs, dir, options)?,
        };
        Ok(Arc::new(engine))
    }

    fn open_checkpoint(&self, dir: &Path) -> Result<Box<dyn View>, Error> {
        match &self.backend {
            // RocksDB would create the directory, even to read it.
            Backend::Disk if !self.fs.try_exists(dir).map_err(|error| Error::io(dir, error))? => {
                Err(engine::missing_error(dir))
            }
            Backend::Disk => Ok(Box::new(CheckpointView::open(dir, self.encrypted.as_ref())?)),
            Backend::Memory(_) => image_view(&*self.fs, dir),
        }
    }

    fn destroy(&self, dir: &Path) -> Result<(), Error> {
        if let Backend::Memory(dirs) = &self.backend
            && dirs.lock().remove(dir)
        {
            DB::destroy(&self.resources.options(dir), dir)
                .map_err(|error| map_error(dir, &error))?;
        }
        checkpoint::remove_dir(&*self.fs, dir)
    }

    fn memory(&self) -> EngineMemory {
        EngineMemory {
            cache_bytes: self.resources.cache_bytes_used(),
            write_buffer_bytes: self.resources.write_buffer_bytes_used(),
            row_bytes: self.resources.rows().bytes(),
        }
    }

    fn write_waits(&self) -> WriteWaits {
        *self.resources.waits.lock()
    }

    fn rows(&self) -> &Arc<RowCache> {
        self.resources.rows()
    }

    fn fs(&self) -> Arc<dyn Fs> {
        self.fs.clone()
    }
}

struct RocksEngine {
    db: Arc<OpenDb>,
    write_buffer: WriteBuffer,
    share: Share,
    dir: PathBuf,
    space: Option<SpaceManager>,
    /// See [`StateOptions::reserve_bytes`].
    reserve_bytes: u64,
    /// First background error.
    failure: Arc<BackgroundError>,
    fs: Arc<dyn Fs>,
    filter: Arc<Filter>,
    /// Set by the first failed write or flush; all later ones are rejected.
    failed: AtomicBool,
    /// Set by [`Engine::cancel_compactions`].
    closing: AtomicBool,
    on_fatal: OnFatal,
    write_options: WriteOptions,
    encrypted: Option<EncryptedEnv>,
    in_memory: bool,
}

impl RocksEngine {
    /// Fails after any earlier failure.
    fn check_not_failed(&self) -> Result<(), Error> {
        if self.failed.load(Ordering::Acquire) {
            let why = "an earlier write, flush or compaction failed";
            return Err(Error::Stopped { why: format!("{}: {why}", self.dir.display()) });
        }
        Ok(())
    }

    /// Fails after any earlier failure, including a new background error.
    fn check(&self) -> Result<(), Error> {
        self.check_not_failed()?;
        match self.failure.get() {
            Some(error) => Err(self.fail(self.db.map_error(&error))),
            None => Ok(()),
        }
    }

    /// Reserves disk space for a flush until the result is dropped. A flush that ran out of space
    /// would leave the durable state unknown.
    fn reserve_flush(&self) -> Result<Option<FlushReservation>, Error> {
        let last_seq = self.db.latest_sequence_number();
        match (&self.space, self.unflushed_bytes()) {
            (None, _) | (_, 0) => Ok(None),
            (Some(space), bytes) => space.begin_flush(&self.dir, last_seq, bytes).map(Some),
        }
    }

    /// Fails once the store is closing.
    fn check_not_closing(&self) -> Result<(), Error> {
        if self.closing.load(Ordering::Acquire) {
            let why = format!("{}: the store is closing", self.dir.display());
            return Err(Error::Stopped { why });
        }
        Ok(())
    }

    /// Records a failure that leaves the durable state unknown, and reports the first. Corruption
    /// affects only this store, which its group rebuilds; other errors may affect the whole disk.
    fn fail(&self, error: Error) -> Error {
        let is_first = !self.failed.swap(true, Ordering::AcqRel);
        if is_first && !matches!(error, Error::Corruption { .. }) {
            (self.on_fatal)(&error);
        }
        error
    }

    fn map_err<T>(&self, result: Result<T, rocksdb::Error>) -> Result<T, Error> {
        result.map_err(|error| self.db.map_error(&error))
    }

    fn map_fatal<T>(&self, result: Result<T, rocksdb::Error>) -> Result<T, Error> {
        self.map_err(result).map_err(|error| self.fail(error))
    }

    /// Writes a batch, with the deferred records if a memtable may be sealed or flushed. Then
    /// flushes a full write buffer in the background. `deferred` must be locked since before the
    /// batch was split.
    fn write_ops(&self, deferred: &mut Deferred, mut ops: WriteBatch) -> Result<(), Error> {
        let (added, deferred_bytes) = (size_of_ops(&ops), deferred.memory_bytes());
        let allocated = self.db.property_int_value(properties::CUR_SIZE_ACTIVE_MEM_TABLE);
        self.write_buffer.set_allocated(allocated.ok().flatten());
        // Include the deferral marker.
        let may_seal = !self.write_buffer.surely_fits(added + ENTRY_OVERHEAD_BYTES as u64);
        let is_flushing = || {
            self.property(properties::MEM_TABLE_FLUSH_PENDING) > 0
                || self.property(properties::NUM_RUNNING_FLUSHES) > 0
        };
        let written = self.write_buffer.written.get();
        let is_full = self.write_buffer.is_full(written + added + deferred_bytes, is_flushing);
        if is_full || may_seal || !may_defer(deferred) {
            deferred.drain_into(&mut ops);
        } else if !ops.is_empty() {
            deferred.add_marker(&mut ops);
        }
        self.write_buffer.deferred.set(deferred.memory_bytes());
        self.write_buffer.add(size_of_ops(&ops));
        if !ops.is_empty() {
            self.write_buffer.wait_for_throttle(size_of_ops(&ops));
            self.map_fatal(self.db.write_opt(&ops, &self.write_options))?;
        }
        // Without disk space the data stays buffered, and the next write retries.
        if is_full && let Ok(reservation) = self.reserve_flush() {
            let mut options = FlushOptions::default();
            let unflushed = self.property(properties::CUR_SIZE_ALL_MEM_TABLES);
            options.set_wait(self.write_buffer.has_flush_backlog(unflushed));
            options.set_allow_write_stall(true);
            self.catch_up_filter();
            match self.write_buffer.count_flush_wait(|| self.db.flush_opt(&options)) {
                // Writes are stalled. The data is buffered; the next write retries.
                Err(error) if error.kind() == ErrorKind::TryAgain => {}
                flushed => {
                    self.map_fatal(flushed)?;
                    self.write_buffer.written.set(0);
                    if let Some(reservation) = reservation
                        && is_flushing()
                    {
                        reservation.detach();
                    }
                }
            }
        }
        Ok(())
    }

    /// Prepares the filter for the automatic compaction that a flush may cause. RocksDB counts one
    /// as running before it picks its files, as long as the bottom-priority pool has no threads.
    fn catch_up_filter(&self) {
        let running = || self.db.property_int_value(properties::NUM_RUNNING_COMPACTIONS);
        self.filter.catch_up_if(|| matches!(running(), Ok(Some(0))));
    }

    /// Writes all deferred records and disables deferral until the guard is dropped, so that
    /// RocksDB may flush at any time.
    fn write_through(&self) -> Result<WriteThrough<'_>, Error> {
        self.db.deferred.lock().bypasses += 1;
        let guard = WriteThrough(&self.db);
        let mut deferred = self.db.deferred.lock();
        self.check_not_failed()?;
        self.write_ops(&mut deferred, WriteBatch::default())?;
        // Every caller flushes immediately.
        self.write_buffer.written.set(0);
        drop(deferred);
        Ok(guard)
    }

    /// Runs a RocksDB operation that implicitly flushes all earlier writes.
    fn with_auto_flush<T>(&self, operation: impl FnOnce() -> T) -> T {
        let before = self.write_buffer.written.get();
        let result = operation();
        let _writer = self.db.deferred.lock();
        let written = &self.write_buffer.written;
        written.set(written.get().saturating_sub(before));
        result
    }

    fn load(&self, entries: Entries) -> Result<(), Error> {
        let mut batch = Batch::new();
        let mut bytes = 0;
        for (key, value) in entries {
            bytes += (key.len() + value.len()) as u64;
            batch.put(key, value);
            if bytes >= LOAD_BATCH_BYTES {
                self.write(std::mem::take(&mut batch))?;
                bytes = 0;
            }
        }
        self.write(batch)?;
        self.flush()
    }

    fn property(&self, name: &properties::PropName) -> u64 {
        // These are estimates, so an unreadable property is not an error.
        self.db.property_int_value(name).ok().flatten().unwrap_or(0)
    }
}

/// Estimates the memtable space of a batch.
fn size_of_ops(ops: &WriteBatch) -> u64 {
    (ops.size_in_bytes() + ops.len() * ENTRY_OVERHEAD_BYTES) as u64
}

/// Returns whether records may stay deferred, provided that no memtable is sealed.
fn may_defer(deferred: &Deferred) -> bool {
    deferred.bypasses == 0 && deferred.memory_bytes() < DEFERRED_BYTES_MAX
}

impl Drop for RocksEngine {
    fn drop(&mut self) {
        if let Some(space) = &self.space {
            space.end_flushes(&self.dir, u64::MAX);
        }
    }
}

/// See [`RocksEngine::write_through`].
struct WriteThrough<'a>(&'a OpenDb);

impl Drop for WriteThrough<'_> {
    fn drop(&mut self) {
        self.0.deferred.lock().bypasses -= 1;
    }
}

impl Engine for RocksEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.db.get_latest(key)
    }

    fn first(&self, from: &[u8], prefix: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        rocks_view::first(&self.db, from, prefix)
    }

    fn first_cached(
        &self,
        from: &[u8],
        prefix: &[u8],
    ) -> Result<Option<Option<(Bytes, Bytes)>>, Error> {
        rocks_view::first_cached(&self.db, from, prefix)
    }

    fn seek_cached(&self, range: Range<Vec<u8>>, reverse: bool) -> Option<Box<dyn Cursor + '_>> {
        Some(rocks_view::cached_cursor(&self.db, range, reverse))
    }

    fn read_speed(&self) -> Arc<ReadSpeed> {
        self.db.speed.clone()
    }

    fn view(&self) -> Result<Box<dyn View>, Error> {
        let mut deferred = self.db.deferred.lock();
        let below = Box::new(RocksView::new(self.db.clone()));
        Ok(Box::new(OverlayView { changes: deferred.changes(), base: below }))
    }

    fn data_view(&self) -> Result<Box<dyn View>, Error> {
        Ok(Box::new(DataView(RocksView::new(self.db.clone()))))
    }

    fn write(&self, batch: Batch) -> Result<(), Error> {
        let mut deferred = self.db.deferred.lock();
        // Check under the lock: part of a failed batch may be deferred. RocksDB itself rejects
        // writes after a background error.
        self.check_not_failed()?;
        let ops = deferred.defer(batch);
        self.write_ops(&mut deferred, ops)
    }

    fn try_write(
        &self,
        batch: Batch,
        accepted: &mut dyn FnMut(&Batch),
    ) -> Result<WriteAttempt, Error> {
        self.write_to_memory(batch, accepted)
    }

    fn flush(&self) -> Result<(), Error> {
        self.check()?;
        let _reservation = self.reserve_flush()?;
        let _write_through = self.write_through()?;
        let mut options = FlushOptions::default();
        options.set_wait(true);
        // Prefer slowing down writers to delaying the flush.
        options.set_allow_write_stall(true);
        self.catch_up_filter();
        self.map_fatal(self.db.flush_opt(&options))?;
        self.check()
    }

    fn check_space_for(&self, bytes: u64) -> Result<(), Error> {
        self.space.as_ref().map_or(Ok(()), |space| space.check(&self.dir, bytes))
    }

    fn checkpoint(&self, dir: &Path) -> Result<(), Error> {
        if self.fs.exists(dir) {
            return Err(engine::exists_error(dir));
        }
        if self.in_memory {
            self.check_not_failed()?;
            return image::write_dir(&*self.fs, dir, &image::entries(&*self.view()?)?);
        }
        // Without a WAL only flushed data can be linked.
        let _write_through = self.write_through()?;
        self.flush()?;
        let checkpoint = self.map_err(Checkpoint::new(&*self.db))?;
        // Covers writes since the flush.
        let _reservation = self.reserve_flush()?;
        self.map_err(self.with_auto_flush(|| checkpoint.create_checkpoint(dir)))?;
        // RocksDB syncs the files and the new directory, but not its final rename.
        let parent =
            dir.parent().ok_or_else(|| Error::invalid("a checkpoint needs a parent directory"))?;
        self.fs.sync_dir(parent).map_err(|error| Error::io(parent, error))
    }

    fn compact(&self, range: Option<Range<Vec<u8>>>) -> Result<(), Error> {
        self.compact_range(range)
    }

    fn data_files(&self) -> Result<Vec<DataFile>, Error> {
        self.list_data_files()
    }

    fn tables_by_stability(&self) -> Result<Vec<String>, Error> {
        self.list_stable_first()
    }

    fn begin_rewrites(&self) -> Result<u64, Error> {
        self.prepare_compaction()
    }

    fn rewrite_file(&self, number: u64) -> Result<(), Error> {
        self.rewrite_numbered(number)
    }

    fn garbage(&self) -> Result<Vec<Range<Vec<u8>>>, Error> {
        self.find_garbage(&self.filter)
    }

    fn has_garbage_at(&self, state: FilterState) -> Result<bool, Error> {
        let filter = Arc::new(Filter::default());
        filter.set(state);
        Ok(!self.find_garbage(&filter)?.is_empty())
    }

    fn sweep(&self, range: Range<Vec<u8>>, mode: SweepMode) -> Result<Option<Vec<u8>>, Error> {
        self.sweep_part(range, mode)
    }

    fn rewrite_manifest(&self) -> Result<(), Error> {
        self.roll_manifest()
    }

    fn delete_old_change_files(&self) -> Result<(), Error> {
        self.delete_old_files()
    }

    fn cancel_compactions(&self) {
        if !self.closing.swap(true, Ordering::AcqRel) {
            // Manual compactions stop at their next entry; closing cancels automatic ones.
            self.db.disable_manual_compaction();
        }
    }

    fn file_ranges(&self) -> Result<Vec<FileRange>, Error> {
        let to_range = |file: LiveFile| {
            let (first, last) = (file.start_key?.into(), file.end_key?.into());
            Some(FileRange { first, last, bytes: file.size as u64 })
        };
        Ok(self.map_err(self.db.live_files())?.into_iter().filter_map(to_range).collect())
    }

    fn approximate_bytes(&self) -> u64 {
        self.property(properties::LIVE_SST_FILES_SIZE) + self.unflushed_bytes()
    }

    fn approximate_bytes_in(&self, range: Range<Vec<u8>>) -> Result<u64, Error> {
        let mut options = rocksdb::SizeApproximationOptions::new();
        options.set_include_memtables(true);
        options.set_include_files(true);
        let ranges = [rocksdb::Range::new(&range.start, &range.end)];
        let bytes = self.map_err(self.db.get_approximate_sizes_with_options(&options, &ranges))?;
        Ok(bytes.into_iter().sum())
    }

    fn unflushed_bytes(&self) -> u64 {
        // Read this first: deferred records may move to the memtable meanwhile.
        let deferred_bytes = self.write_buffer.deferred.get();
        let entries = self.property(properties::NUM_ENTRIES_ACTIVE_MEM_TABLE)
            + self.property(properties::NUM_ENTRIES_IMM_MEM_TABLES)
            + self.property(properties::NUM_DELETES_ACTIVE_MEM_TABLE)
            + self.property(properties::NUM_DELETES_IMM_MEM_TABLES);
        // An empty write buffer takes memory as well.
        match entries {
            0 => deferred_bytes,
            _ => deferred_bytes + self.property(properties::CUR_SIZE_ALL_MEM_TABLES).max(1),
        }
    }

    fn health(&self) -> Result<(), Error> {
        if let Some(space) = &self.space {
            space.update_limit(&self.dir);
        }
        let l0_files = self.property(&properties::num_files_at_level(0));
        let pending_bytes = self.property(properties::ESTIMATE_PENDING_COMPACTION_BYTES);
        self.write_buffer.throttle.set_backlog(l0_files, pending_bytes);
        self.known_failure()?;
        // RocksDB applies options even if it fails to store them, as on a full disk.
        if let Err(error) = self.follow_share(self.property(properties::LIVE_SST_FILES_SIZE)) {
            tracing::debug!(dir = %self.dir.display(), %error, "failed to store new options");
        }
        Ok(())
    }

    fn known_failure(&self) -> Result<(), Error> {
        self.db.damage().map_or_else(|| self.check(), Err)
    }

    fn verify(&self) -> Result<(), Error> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        self.map_err(self.db.verify_checksum_opt(&options))?;
        self.health()
    }

    fn verify_checkpoint(&self, dir: &Path) -> Result<(), Error> {
        if self.in_memory {
            return image::verify(&*self.fs, dir);
        }
        rocks_manifest::check(dir, self.encrypted.as_ref())?;
        let mut options = Options::default();
        options.set_block_based_table_factory(&verifying_table_options());
        options.set_max_open_files(VERIFY_FILES_MAX);
        if let Some(env) = &self.encrypted {
            env.configure(&mut options);
        }
        let checkpoint = DB::open_for_read_only(&options, dir, false);
        let verified = checkpoint.and_then(|checkpoint| checkpoint.verify_checksum());
        verified.map_err(|error| map_error(dir, &error))
    }

    fn verify_checkpoint_file(&self, dir: &Path, name: &str) -> Result<(), Error> {
        let encrypted = self.encrypted.as_ref();
        if self.in_memory {
            image::verify(&*self.fs, dir)
        } else if checkpoint::is_table(name) {
            encrypted_env::verify_table(&dir.join(name), encrypted)
        } else {
            // Opening reads the other files, and checks that no table is missing.
            CheckpointView::open(dir, encrypted).map(drop)
        }
    }

    fn filter(&self) -> &Arc<Filter> {
        &self.filter
    }

    fn open_marker(&self) -> Weak<()> {
        self.db.open_marker()
    }
}

#[cfg(test)]
mod tests;
