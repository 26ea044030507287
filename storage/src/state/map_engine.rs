//! Implements the engine contract with an ordered map and no threads, for simulation. Flushed state
//! is one image file in the `Fs` env; dropping the engine loses the rest, like a crash. It does not
//! scale: each flush writes everything.
//!
//! It defers the same records as RocksDB's engine, so that simulation covers `deferred`.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use coracle_storage_env::fs::{self, Fs};
use coracle_storage_env::mutant::Mutant;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::error::Error;
use crate::options::OnFatal;
use crate::state::batch::{Batch, BatchOp};
use crate::state::changes::OverlayView;
use crate::state::deferred::{Deferred, is_deferred};
use crate::state::engine::{self, Cursor, Engine, Engines, Entry, OpenState, View};
use crate::state::filter::{Coverage, Filter, FilterDecision};
use crate::state::image::{self, Entries};
use crate::state::row_cache::RowCache;
use crate::state::value;
use crate::state::write_attempt::WriteAttempt;

/// Row cache size, small so that simulation causes evictions.
const ROW_CACHE_BYTES: u64 = 64 << 10;

/// One in this many tried writes is refused, so that simulation covers both paths.
const WRITES_PER_REFUSAL: u64 = 4;

/// The factory of map engines.
pub struct MapEngines {
    fs: Arc<dyn Fs>,
    on_fatal: OnFatal,
    /// Open stores, to reject a second handle on a directory as RocksDB does.
    open: Mutex<BTreeMap<PathBuf, Weak<MapEngine>>>,
    rows: Arc<RowCache>,
}

impl MapEngines {
    /// Creates a factory whose stores flush to `fs`.
    pub fn new(fs: Arc<dyn Fs>) -> MapEngines {
        let (on_fatal, rows) = (Arc::new(|_: &Error| {}), RowCache::new(ROW_CACHE_BYTES, 0));
        MapEngines { fs, on_fatal, open: Mutex::new(BTreeMap::new()), rows }
    }

    /// Sets the callback invoked once per store after a failed flush, as with RocksDB.
    pub fn with_on_fatal(self, on_fatal: OnFatal) -> MapEngines {
        MapEngines { on_fatal, ..self }
    }

    /// Returns whether the open store in `dir` has results that are only in its queues.
    pub fn has_queued_results(&self, dir: &Path) -> bool {
        let engine = self.open.lock().get(dir).and_then(Weak::upgrade);
        engine.is_some_and(|engine| engine.inner.lock().deferred.has_queued_results())
    }
}

impl Engines for MapEngines {
    fn open(&self, dir: &Path, options: OpenState) -> Result<Arc<dyn Engine>, Error> {
        let mut open = self.open.lock();
        open.retain(|_, engine| engine.strong_count() > 0);
        if open.contains_key(dir) {
            return Err(Error::invalid(format!(
                "{}: the state store is already open",
                dir.display()
            )));
        }
        let entries = match image::read(&*self.fs, dir)? {
            Some(entries) => entries,
            None if options.create => create(&*self.fs, dir)?,
            None => return Err(engine::missing_error(dir)),
        };
        let engine = Arc::new(MapEngine {
            fs: self.fs.clone(),
            on_fatal: self.on_fatal.clone(),
            dir: dir.to_path_buf(),
            filter: Arc::default(),
            inner: Arc::new(Mutex::new(Inner {
                entries: Arc::new(entries),
                deferred: Deferred::default(),
                unflushed_bytes: 0,
                failed: None,
                closing: false,
            })),
            open_marker: Arc::default(),
        });
        open.insert(dir.to_path_buf(), Arc::downgrade(&engine));
        Ok(engine)
    }

    fn open_checkpoint(&self, dir: &Path) -> Result<Box<dyn View>, Error> {
        image_view(&*self.fs, dir)
    }

    fn destroy(&self, dir: &Path) -> Result<(), Error> {
        assert!(
            self.open.lock().get(dir).is_none_or(|engine| engine.strong_count() == 0),
            "a store is closed before it is destroyed"
        );
        super::checkpoint::remove_dir(&*self.fs, dir)
    }

    fn fs(&self) -> Arc<dyn Fs> {
        self.fs.clone()
    }

    fn rows(&self) -> &Arc<RowCache> {
        &self.rows
    }
}

/// Loads the image in `dir` as a view.
pub(super) fn image_view(fs: &dyn Fs, dir: &Path) -> Result<Box<dyn View>, Error> {
    let entries = image::read(fs, dir)?.ok_or_else(|| engine::missing_error(dir))?;
    Ok(Box::new(MapView(Arc::new(entries))))
}

fn create(fs: &dyn Fs, dir: &Path) -> Result<Entries, Error> {
    let io = |error| Error::io(dir, error);
    fs.create_dir_all(dir).map_err(io)?;
    image::write(fs, dir, &Entries::new())?;
    if let Some(parent) = dir.parent() {
        fs.sync_dir(parent).map_err(io)?;
    }
    Ok(Entries::new())
}

struct MapEngine {
    fs: Arc<dyn Fs>,
    on_fatal: OnFatal,
    dir: PathBuf,
    filter: Arc<Filter>,
    inner: Arc<Mutex<Inner>>,
    /// Views touch no file, so the engine alone keeps the store open.
    open_marker: Arc<()>,
}

struct Inner {
    /// Shared with views, copy-on-write.
    entries: Arc<Entries>,
    /// Records that take precedence over `entries`.
    deferred: Deferred,
    unflushed_bytes: u64,
    /// Reason why the store stopped. After a failed flush the durable state is unknown.
    failed: Option<String>,
    /// Set by [`Engine::cancel_compactions`].
    closing: bool,
}

impl Inner {
    fn check(&self) -> Result<(), Error> {
        match &self.failed {
            None => Ok(()),
            Some(why) => Err(Error::Stopped { why: why.clone() }),
        }
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        let deferred = is_deferred(key).then(|| self.deferred.get(key)).flatten();
        deferred.unwrap_or_else(|| self.entries.get(key).cloned())
    }

    fn view(&mut self) -> Box<dyn View> {
        let base = Box::new(MapView(self.entries.clone()));
        Box::new(OverlayView { changes: self.deferred.changes(), base })
    }

    fn write(&mut self, op: BatchOp) {
        let op = match op {
            BatchOp::PutNew(key, value) if self.get(&key).is_some() => {
                // Otherwise a later delete would cancel the put and leave the old value.
                assert!(Mutant::repeats_requests(), "a record put as new does not exist yet");
                BatchOp::Put(key, value)
            }
            BatchOp::Result(op)
                if op.values.is_some() && op.keys().iter().any(|key| self.get(key).is_some()) =>
            {
                return op.into_ops().into_iter().for_each(|op| self.write(op));
            }
            op => op,
        };
        if let Some(op) = self.deferred.defer_op(op) {
            self.store(op);
        }
    }

    fn store(&mut self, op: BatchOp) {
        let entries = Arc::make_mut(&mut self.entries);
        match op {
            BatchOp::Put(key, value) | BatchOp::PutNew(key, value) => {
                entries.insert(key.into(), value);
            }
            BatchOp::Delete(key) => {
                entries.remove(&key[..]);
            }
            BatchOp::DeleteRange(from, to) => {
                let mut tail = entries.split_off(&from);
                entries.append(&mut tail.split_off(&to));
            }
            BatchOp::Result(_) => unreachable!("results are deferred"),
        }
    }

    /// Stores the deferred records, and returns all entries.
    fn all_entries(&mut self) -> Arc<Entries> {
        self.deferred.take().into_ops().for_each(|op| self.store(op));
        self.entries.clone()
    }
}

impl Engine for MapEngine {
    fn try_write(
        &self,
        batch: Batch,
        accepted: &mut dyn FnMut(&Batch),
    ) -> Result<WriteAttempt, Error> {
        // The choice depends only on the store's history.
        let choice = |bytes: u64| xxh3_64_with_seed(b"write", bytes);
        let unflushed_bytes = self.inner.try_lock().map(|inner| inner.unflushed_bytes);
        if unflushed_bytes.is_none_or(|bytes| choice(bytes).is_multiple_of(WRITES_PER_REFUSAL)) {
            return Ok(WriteAttempt::WouldBlock(batch));
        }
        accepted(&batch);
        self.write(batch).map(|()| WriteAttempt::Written)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        Ok(self.inner.lock().get(key))
    }

    fn first(&self, from: &[u8], prefix: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        assert!(!is_deferred(prefix), "prefix seeks support only data keys");
        Ok(first(&self.inner.lock().entries, from, prefix))
    }

    /// Reports a cache miss for half of all keys, so that simulation covers both paths.
    fn first_cached(
        &self,
        from: &[u8],
        prefix: &[u8],
    ) -> Result<Option<Option<(Bytes, Bytes)>>, Error> {
        let is_cached = crc32fast::hash(prefix).is_multiple_of(2);
        is_cached.then(|| self.first(from, prefix)).transpose()
    }

    fn seek_cached(&self, range: Range<Vec<u8>>, reverse: bool) -> Option<Box<dyn Cursor + '_>> {
        Some(Box::new(MapCursor::new(self.inner.lock().entries.clone(), range, reverse)))
    }

    fn view(&self) -> Result<Box<dyn View>, Error> {
        Ok(self.inner.lock().view())
    }

    fn data_view(&self) -> Result<Box<dyn View>, Error> {
        let data = MapView(self.inner.lock().entries.clone());
        Ok(Box::new(MapDataView { data, latest: self.inner.clone(), records: OnceCell::new() }))
    }

    fn write(&self, batch: Batch) -> Result<(), Error> {
        let mut inner = self.inner.lock();
        inner.check()?;
        inner.unflushed_bytes += batch.bytes();
        batch.ops.into_iter().for_each(|op| inner.write(op));
        Ok(())
    }

    fn flush(&self) -> Result<(), Error> {
        let mut inner = self.inner.lock();
        inner.check()?;
        if inner.unflushed_bytes == 0 {
            return Ok(());
        }
        let written = image::write(&*self.fs, &self.dir, &inner.all_entries());
        if let Err(error) = written {
            if matches!(error, Error::Full { .. }) {
                // The previous image is intact.
                return Err(error);
            }
            inner.failed = Some(error.to_string());
            drop(inner);
            (self.on_fatal)(&error);
            return Err(error);
        }
        inner.unflushed_bytes = 0;
        Ok(())
    }

    fn check_space_for(&self, bytes: u64) -> Result<(), Error> {
        // A flush writes everything.
        let needed = self.approximate_bytes() + bytes;
        fs::check_space(&*self.fs, &self.dir, needed, 0)
            .map_err(|error| Error::io(&self.dir, error))
    }

    fn checkpoint(&self, dir: &Path) -> Result<(), Error> {
        if self.fs.exists(dir) {
            return Err(engine::exists_error(dir));
        }
        self.flush()?;
        let entries = self.inner.lock().all_entries();
        image::write_dir(&*self.fs, dir, &entries)
    }

    fn compact(&self, range: Option<Range<Vec<u8>>>) -> Result<(), Error> {
        self.flush()?;
        let mut inner = self.inner.lock();
        if inner.closing {
            let why = format!("{}: the store is closing", self.dir.display());
            return Err(Error::Stopped { why });
        }
        // Only a full pass may drop dead versions: a range may start between two versions of a key.
        let mut pass =
            self.filter.pass(if range.is_none() { Coverage::All } else { Coverage::Partial });
        let in_range = |key: &Bytes| {
            range.as_ref().is_none_or(|range| *range.start <= key[..] && key[..] < *range.end)
        };
        let mut dropped = 0;
        Arc::make_mut(&mut inner.entries).retain(|key, value| {
            let decision =
                if in_range(key) { pass.evaluate(key, value) } else { FilterDecision::Keep };
            if decision == FilterDecision::Tombstone {
                *value = Bytes::from_static(&value::TOMBSTONE);
            }
            dropped += if decision == FilterDecision::Keep { 0 } else { key.len() as u64 };
            decision != FilterDecision::Drop
        });
        inner.unflushed_bytes += dropped;
        drop(inner);
        self.flush()
    }

    fn cancel_compactions(&self) {
        // A running compaction holds the lock, so this waits for it, briefly.
        self.inner.lock().closing = true;
    }

    fn approximate_bytes(&self) -> u64 {
        let mut inner = self.inner.lock();
        let entries = inner.all_entries();
        entries.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()
    }

    fn unflushed_bytes(&self) -> u64 {
        self.inner.lock().unflushed_bytes
    }

    fn health(&self) -> Result<(), Error> {
        self.inner.lock().check()
    }

    fn verify_checkpoint(&self, dir: &Path) -> Result<(), Error> {
        image::verify(&*self.fs, dir)
    }

    fn filter(&self) -> &Arc<Filter> {
        &self.filter
    }

    fn open_marker(&self) -> Weak<()> {
        Arc::downgrade(&self.open_marker)
    }
}

struct MapView(Arc<Entries>);

impl View for MapView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        Ok(self.0.get(key).cloned())
    }

    fn first(&self, from: &[u8], prefix: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        Ok(first(&self.0, from, prefix))
    }

    fn seek(&self, range: Range<Vec<u8>>, reverse: bool) -> Result<Box<dyn Cursor + '_>, Error> {
        Ok(Box::new(MapCursor::new(self.0.clone(), range, reverse)))
    }
}

/// A view of data keys and change records. Like RocksDB's, it leaves the results in their queues.
struct MapDataView {
    data: MapView,
    latest: Arc<Mutex<Inner>>,
    /// The state at the first scan of deferred records, with which tests compare idle replicas.
    records: OnceCell<Box<dyn View>>,
}

impl View for MapDataView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        if is_deferred(key) { Ok(self.latest.lock().get(key)) } else { self.data.get(key) }
    }

    fn first(&self, from: &[u8], prefix: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        self.data.first(from, prefix)
    }

    fn seek(&self, range: Range<Vec<u8>>, reverse: bool) -> Result<Box<dyn Cursor + '_>, Error> {
        if is_deferred(&range.start) {
            return self.records.get_or_init(|| self.latest.lock().view()).seek(range, reverse);
        }
        self.data.seek(range, reverse)
    }
}

fn first(entries: &Entries, from: &[u8], prefix: &[u8]) -> Option<(Bytes, Bytes)> {
    let (key, value) =
        entries.range::<[u8], _>((Bound::Included(from), Bound::Unbounded)).next()?;
    key.starts_with(prefix).then(|| (key.clone(), value.clone()))
}

struct MapCursor {
    entries: Arc<Entries>,
    range: Range<Vec<u8>>,
    /// Bounds of the remaining entries.
    from: Bound<Bytes>,
    to: Bound<Bytes>,
    reverse: bool,
    /// The current entry, once resolved.
    current: Option<(Bytes, Bytes)>,
}

impl MapCursor {
    fn new(entries: Arc<Entries>, range: Range<Vec<u8>>, reverse: bool) -> MapCursor {
        let from = Bound::Included(Bytes::from(range.start.clone()));
        let to = Bound::Excluded(Bytes::from(range.end.clone()));
        MapCursor { entries, range, from, to, reverse, current: None }
    }
}

impl Cursor for MapCursor {
    fn entry(&mut self) -> Result<Option<Entry<'_>>, Error> {
        if self.current.is_none() && !is_empty(&self.from, &self.to) {
            let mut rest = self.entries.range((self.from.clone(), self.to.clone()));
            let next = if self.reverse { rest.next_back() } else { rest.next() };
            self.current = next.map(|(key, value)| (key.clone(), value.clone()));
        }
        Ok(self.current.as_ref().map(|(key, value)| (&key[..], &value[..])))
    }

    fn advance(&mut self) {
        if let Some((key, _)) = self.current.take() {
            let beyond = Bound::Excluded(key);
            *(if self.reverse { &mut self.to } else { &mut self.from }) = beyond;
        }
    }

    fn seek_to(&mut self, key: &[u8]) -> Result<(), Error> {
        self.current = None;
        let (start, end) = (&self.range.start[..], &self.range.end[..]);
        self.from = Bound::Included(Bytes::copy_from_slice(start));
        self.to = Bound::Excluded(Bytes::copy_from_slice(end));
        if self.reverse && key < end {
            self.to = Bound::Included(Bytes::copy_from_slice(key));
        }
        if !self.reverse && key > start {
            self.from = Bound::Included(Bytes::copy_from_slice(key));
        }
        Ok(())
    }
}

/// Returns whether the bounds are empty or inverted, on which `BTreeMap::range` may panic.
fn is_empty(from: &Bound<Bytes>, to: &Bound<Bytes>) -> bool {
    match (from, to) {
        (Bound::Included(from), Bound::Included(to)) => from > to,
        (
            Bound::Included(from) | Bound::Excluded(from),
            Bound::Excluded(to) | Bound::Included(to),
        ) => from >= to,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use coracle_storage_env::fs::faulty::FaultyFs;

    use super::*;
    use crate::state::key;

    #[test]
    fn views_checkpoints_and_flushes_carry_queued_results() {
        let engines = MapEngines::new(Arc::new(FaultyFs::new(0)));
        let open = |create| engines.open(Path::new("/1"), OpenState { create }).expect("a store");
        let (engine, value) = (open(true), Bytes::from_static(b"result"));
        let put = |sequence| {
            let physical = key::result(1, sequence, 5);
            let ops = vec![BatchOp::PutNew(physical.clone(), value.clone())];
            engine.write(Batch { ops }).expect("a write");
            physical
        };
        let viewed = put(1);
        let view = engine.data_view().expect("a view");
        assert_eq!(view.get(&viewed).expect("readable").as_ref(), Some(&value));
        assert!(engines.has_queued_results(Path::new("/1")), "a data view sorts nothing");
        let view = engine.view().expect("a view");
        assert!(!engines.has_queued_results(Path::new("/1")));
        assert_eq!(view.get(&viewed).expect("readable").as_ref(), Some(&value));
        let copied = put(2);
        engine.checkpoint(Path::new("/2")).expect("a healthy disk");
        let view = engines.open_checkpoint(Path::new("/2")).expect("a checkpoint");
        assert_eq!(view.get(&copied).expect("readable").as_ref(), Some(&value));
        let flushed = put(3);
        engine.flush().expect("a healthy disk");
        let lost = put(4);
        drop(engine);
        assert_eq!(open(false).get(&flushed).expect("readable"), Some(value));
        assert_eq!(open(false).get(&lost).expect("readable"), None);
    }

    #[test]
    fn flush_on_full_disk_can_be_retried() {
        let disk = FaultyFs::new(0);
        let on_fatal = Arc::new(|error: &Error| panic!("a full disk must not be fatal: {error}"));
        let engines = MapEngines::new(Arc::new(disk.clone())).with_on_fatal(on_fatal);
        let open = |create| engines.open(Path::new("/1"), OpenState { create });
        let engine = open(true).expect("a healthy disk");
        let physical = key::data(1, b"k", 1);
        let mut batch = Batch::new();
        batch.put(physical.clone(), vec![7; 1_000]);
        engine.write(batch).expect("a write needs no disk space");
        disk.set_capacity(disk.used_bytes());
        assert!(matches!(engine.check_space_for(1), Err(Error::Full { .. })));
        assert!(matches!(engine.flush(), Err(Error::Full { .. })));
        disk.set_capacity(1 << 30);
        engine.flush().expect("the disk has space");
        drop(engine);
        let found = open(false).expect("the store exists").get(&physical).expect("readable");
        assert_eq!(found.map(|stored| stored.len()), Some(1_000));
    }
}
