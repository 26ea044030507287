//! Serves cached reads from the row cache, block cache and write buffers. They do no file I/O, take
//! no snapshot and never wait for a write, so async tasks can run them.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use coracle_storage_env::exec::Exec;

use crate::error::Error;
use crate::state::engine::{Cursor, Engine, Entry, View};
use crate::state::key;
use crate::state::prefetch::Prefetcher;
use crate::state::read::Reader;
use crate::state::read_speed::ReadSpeed;
use crate::state::row_cache::Rows;

/// Bytes that a cursor may examine, which take about 0.2 ms. Beyond them it reports a miss.
const CURSOR_BYTES_MAX: usize = 256 << 10;
/// Bytes that take as long to copy as a cursor's step takes.
const STEP_BYTES: usize = 512;

/// Handle for cached reads of a store. It keeps the store open only during a read; if the last
/// other handle is dropped meanwhile, the read closes the store.
#[derive(Clone)]
pub struct CachedReads {
    rows: Arc<Rows>,
    engine: Weak<dyn Engine>,
    speed: Arc<ReadSpeed>,
}

impl CachedReads {
    pub(crate) fn new(rows: Arc<Rows>, engine: &Arc<dyn Engine>, speed: Arc<ReadSpeed>) -> Self {
        CachedReads { rows, engine: Arc::downgrade(engine), speed }
    }

    /// Returns whether the reads that miss the caches currently wait for a slow disk.
    pub fn are_misses_slow(&self) -> bool {
        self.speed.is_slow()
    }

    /// Returns whether the row cache has a key.
    pub fn has_row(&self, keyspace: u32, user_key: &[u8]) -> bool {
        let row = self.rows.for_next_view().get(&key::data_prefix(keyspace, user_key), u64::MAX);
        row.inspect(|_| self.speed.record_row()).is_some()
    }

    /// Returns a prefetcher that fills the caches on the threads of `exec`, if the store is open.
    pub fn prefetcher(&self, exec: Arc<dyn Exec>) -> Option<Prefetcher> {
        let (rows, speed) = (self.rows.clone(), self.speed.clone());
        Some(Prefetcher { engine: self.engine.upgrade()?, rows, speed, exec })
    }

    /// Returns a reader at `clock`, the highest version written at some moment; concurrent writes
    /// must have higher versions. A cache miss is an error, reported by [`Reader::missed`]. A row
    /// cache hit takes 1 µs. Up to `seeks_max` other keys are sought in write buffers and cached
    /// blocks, at about 15 µs each; a view is faster for many keys. A cursor counts as one seek,
    /// and also returns versions above `clock`. Resolved locks and imports write below the clock, so
    /// the caller must rule them out.
    pub fn reader(&self, clock: u64, seeks_max: u32) -> Reader<'static> {
        let miss_flag = Arc::default();
        let rows = self.rows.up_to(clock);
        let (engine, seeks_left) = (self.engine.clone(), AtomicU32::new(seeks_max));
        let view = CachedView {
            clock,
            engine,
            opened: OnceLock::new(),
            seeks_left,
            miss_flag: Arc::clone(&miss_flag),
        };
        Reader::cached(Box::new(view), rows, miss_flag)
    }
}

/// View of the live store that answers only for keys unchanged since `clock`.
struct CachedView {
    clock: u64,
    engine: Weak<dyn Engine>,
    /// The engine from the first seek on, for cursors to borrow.
    opened: OnceLock<Option<Arc<dyn Engine>>>,
    seeks_left: AtomicU32,
    /// Set on a cache miss.
    miss_flag: Arc<AtomicBool>,
}

impl CachedView {
    /// Counts a seek, and returns the engine if one was left and the store is open.
    fn engine_for_seek(&self) -> Option<&dyn Engine> {
        let seeks_left = self.seeks_left.load(Ordering::Relaxed).checked_sub(1)?;
        // Only one thread uses this view.
        self.seeks_left.store(seeks_left, Ordering::Relaxed);
        self.opened.get_or_init(|| self.engine.upgrade()).as_deref()
    }

    fn miss<T>(&self) -> Result<T, Error> {
        self.miss_flag.store(true, Ordering::Relaxed);
        Err(Error::invalid("cache miss: read through a view"))
    }
}

impl View for CachedView {
    fn first(&self, from: &[u8], prefix: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        let Some(engine) = self.engine_for_seek() else { return self.miss() };
        let Some(first) = engine.first_cached(from, prefix)? else { return self.miss() };
        match first.as_ref().and_then(|(physical, _)| key::split_data(physical)) {
            Some((_, version)) if version > self.clock => self.miss(),
            _ => Ok(first),
        }
    }

    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, Error> {
        self.miss()
    }

    fn seek(&self, range: Range<Vec<u8>>, reverse: bool) -> Result<Box<dyn Cursor + '_>, Error> {
        let cursor = self.engine_for_seek().and_then(|engine| engine.seek_cached(range, reverse));
        let Some(cursor) = cursor else { return self.miss() };
        Ok(Box::new(CachedCursor { view: self, cursor, examined_bytes: 0, entry_bytes: 0 }))
    }
}

/// A cursor that turns too much work and any error into a miss. A full view then reports an error
/// that persists.
struct CachedCursor<'a> {
    view: &'a CachedView,
    cursor: Box<dyn Cursor + 'a>,
    examined_bytes: usize,
    /// What the current entry adds to `examined_bytes`.
    entry_bytes: usize,
}

impl Cursor for CachedCursor<'_> {
    fn entry(&mut self) -> Result<Option<Entry<'_>>, Error> {
        let Ok(entry) = self.cursor.entry() else { return self.view.miss() };
        self.entry_bytes = entry.map_or(0, |(key, value)| STEP_BYTES + key.len() + value.len());
        if self.examined_bytes + self.entry_bytes > CURSOR_BYTES_MAX {
            return self.view.miss();
        }
        Ok(entry)
    }

    fn advance(&mut self) {
        self.examined_bytes += self.entry_bytes;
        self.cursor.advance();
    }

    fn seek_to(&mut self, key: &[u8]) -> Result<(), Error> {
        self.cursor.seek_to(key).or_else(|_| self.view.miss())
    }
}
