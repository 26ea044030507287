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
pub struct AtHand {
    rows: Arc<Rows>,
    engine: Weak<dyn Engine>,
}

impl AtHand {
    pub(crate) fn new(rows: Arc<Rows>, engine: &Arc<dyn Engine>) -> AtHand {
        AtHand { rows, engine: Arc::downgrade(engine) }
    }

    /// Returns a reader at `clock`, the highest version written at some moment; concurrent writes
    /// must have higher versions. A cache miss is an error, reported by [`Reader::lacked`]. A row
    /// cache hit takes 1 µs. Up to `seeks_max` other keys are sought in write buffers and cached
    /// blocks, at about 15 µs each; a view is faster for many keys.
    pub fn reader(&self, clock: u64, seeks_max: u32) -> Reader<'static> {
        let lacks = Arc::default();
        let rows = self.rows.up_to(clock);
        let (engine, seeks_left) = (self.engine.clone(), AtomicU32::new(seeks_max));
        let view = AsOf { clock, engine, seeks_left, lacks: Arc::clone(&lacks) };
        Reader::at_hand(Box::new(view), rows, lacks)
    }
}

/// View of the live store that answers only for keys unchanged since `clock`.
struct AsOf {
    clock: u64,
    engine: Weak<dyn Engine>,
    seeks_left: AtomicU32,
    /// Set on a cache miss.
    lacks: Arc<AtomicBool>,
}

impl AsOf {
    fn lack<T>(&self) -> Result<T, Error> {
        self.lacks.store(true, Ordering::Relaxed);
        Err(Error::invalid("cache miss: read through a view"))
    }
}

impl View for AsOf {
    fn first(&self, from: &[u8], prefix: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        let left = self.seeks_left.load(Ordering::Relaxed);
        let engine = if left > 0 { self.engine.upgrade() } else { None };
        let Some(engine) = engine else { return self.lack() };
        // Only one thread uses this view.
        self.seeks_left.store(left - 1, Ordering::Relaxed);
        let Some(first) = engine.first_at_hand(from, prefix)? else { return self.lack() };
        match first.as_ref().and_then(|(physical, _)| key::split_data(physical)) {
            Some((_, version)) if version > self.clock => self.lack(),
            _ => Ok(first),
        }
    }

    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, Error> {
        self.lack()
    }

    fn seek(&self, _: Range<Vec<u8>>, _: bool) -> Result<Box<dyn Cursor + '_>, Error> {
        self.lack()
    }
}
