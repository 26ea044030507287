//! Serves cached reads from the row cache, block cache and write buffers. They do no file I/O, take
//! no snapshot and never wait for a write, so async tasks can run them.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;

use crate::error::Error;
use crate::state::engine::{Cursor, Engine, View};
use crate::state::key;
use crate::state::read::Reader;
use crate::state::row_cache::Rows;

/// Handle for cached reads of a store. It keeps the store open only during a lookup; if the last
/// other handle is dropped meanwhile, the lookup closes the store.
#[derive(Clone)]
pub struct CachedReads {
    rows: Arc<Rows>,
    engine: Weak<dyn Engine>,
}

impl CachedReads {
    pub(crate) fn new(rows: Arc<Rows>, engine: &Arc<dyn Engine>) -> CachedReads {
        CachedReads { rows, engine: Arc::downgrade(engine) }
    }

    /// Returns a reader at `clock`, the highest version written at some moment; concurrent writes
    /// must have higher versions. A cache miss is an error, reported by [`Reader::missed`]. A row
    /// cache hit takes 1 µs. Up to `seeks_max` other keys are sought in write buffers and cached
    /// blocks, at about 15 µs each; a view is faster for many keys.
    pub fn reader(&self, clock: u64, seeks_max: u32) -> Reader<'static> {
        let miss_flag = Arc::default();
        let rows = self.rows.up_to(clock);
        let (engine, seeks_left) = (self.engine.clone(), AtomicU32::new(seeks_max));
        let view = CachedView { clock, engine, seeks_left, miss_flag: Arc::clone(&miss_flag) };
        Reader::cached(Box::new(view), rows, miss_flag)
    }
}

/// View of the live store that answers only for keys unchanged since `clock`.
struct CachedView {
    clock: u64,
    engine: Weak<dyn Engine>,
    seeks_left: AtomicU32,
    /// Set on a cache miss.
    miss_flag: Arc<AtomicBool>,
}

impl CachedView {
    fn miss<T>(&self) -> Result<T, Error> {
        self.miss_flag.store(true, Ordering::Relaxed);
        Err(Error::invalid("cache miss: read through a view"))
    }
}

impl View for CachedView {
    fn first(&self, from: &[u8], prefix: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        let seeks_left = self.seeks_left.load(Ordering::Relaxed);
        let engine = if seeks_left > 0 { self.engine.upgrade() } else { None };
        let Some(engine) = engine else { return self.miss() };
        // Only one thread uses this view.
        self.seeks_left.store(seeks_left - 1, Ordering::Relaxed);
        let Some(first) = engine.first_cached(from, prefix)? else { return self.miss() };
        match first.as_ref().and_then(|(physical, _)| key::split_data(physical)) {
            Some((_, version)) if version > self.clock => self.miss(),
            _ => Ok(first),
        }
    }

    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, Error> {
        self.miss()
    }

    fn seek(&self, _: Range<Vec<u8>>, _: bool) -> Result<Box<dyn Cursor + '_>, Error> {
        self.miss()
    }
}
