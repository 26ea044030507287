//! Builds a write batch that can read its own writes. The caller writes the finished batch.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::Error;
use crate::state::batch::{Batch, BatchOp, ResultOp};
use crate::state::changes::{Changes, OverlayView};
use crate::state::engine::{Engine, View};
use crate::state::key::{self, MetaName};
use crate::state::physical::PhysicalKey;
use crate::state::prefetch::{BatchPrefetch, Lookup, Prefetcher, Wanted};
use crate::state::read::Reader;
use crate::state::row_cache::ViewedRows;
use crate::state::value;
use crate::state::versioned::{Versioned, versioned};

/// Operations for which a new batch has space: those of a few puts and the `Meta` records.
const OPS_CAPACITY: usize = 16;

/// A write batch under construction, overlaid on the latest state of a store.
///
/// Only the store's single writer uses it, so the store does not change underneath.
pub struct IndexedBatch {
    engine: Arc<dyn Engine>,
    /// The store's row cache, if used.
    rows: Option<ViewedRows>,
    /// Operations before the last read, indexed by key.
    indexed: Changes,
    /// Operations since the last read. Indexed lazily, since most batches are never read.
    unindexed: Vec<BatchOp>,
    bytes: u64,
    /// Whether reads fail instead of blocking. Only cached data keys and the batch's own changes
    /// are then readable.
    is_cached: bool,
    prefetch: Option<BatchPrefetch>,
}

impl IndexedBatch {
    /// Creates an empty batch over a store, without its row cache.
    pub fn new(engine: Arc<dyn Engine>) -> IndexedBatch {
        let (indexed, unindexed) = (Changes::default(), Vec::with_capacity(OPS_CAPACITY));
        let (rows, prefetch) = (None, None);
        IndexedBatch { engine, rows, indexed, unindexed, bytes: 0, is_cached: false, prefetch }
    }

    /// Creates an empty batch whose reads of data keys use and fill the row cache.
    pub(crate) fn with_rows(engine: Arc<dyn Engine>, rows: ViewedRows) -> IndexedBatch {
        IndexedBatch { rows: Some(rows), ..IndexedBatch::new(engine) }
    }

    /// Creates an empty batch whose reads fail instead of blocking.
    pub(crate) fn cached(engine: Arc<dyn Engine>, rows: ViewedRows) -> IndexedBatch {
        IndexedBatch { is_cached: true, ..IndexedBatch::with_rows(engine, rows) }
    }

    /// Makes space for `ops` more operations.
    pub fn reserve(&mut self, ops: usize) {
        self.unindexed.reserve(ops);
    }

    /// Names the reads that the batch will make, which it loads in parallel once reads are slow.
    /// Until then, it does not advance `lookups`.
    pub fn expect_reads(
        &mut self,
        prefetcher: Prefetcher,
        lookups: impl Iterator<Item = Lookup> + Send + 'static,
    ) {
        self.prefetch = Some(BatchPrefetch::new(prefetcher, Box::new(lookups)));
    }

    /// Prepares one of the expected reads. [`IndexedBatch::get_at`] does so by itself.
    pub fn prefetch(&mut self, keyspace: u32, user_key: &[u8], wants: Wanted) {
        if let Some(prefetch) = &mut self.prefetch {
            prefetch.before(keyspace, user_key, wants);
        }
    }

    /// Returns the number of expected reads that it has loaded in parallel.
    pub fn prefetched(&self) -> usize {
        self.prefetch.as_ref().map_or(0, BatchPrefetch::count)
    }

    /// Indexes pending operations before a read.
    fn update_index(&mut self) {
        for op in self.unindexed.drain(..) {
            if let BatchOp::Result(op) = &op {
                self.engine.observe_coalesced(op);
            }
            self.indexed.add(op);
        }
    }

    /// Returns the newest version of a key, including tombstones and expired values.
    pub fn get_newest(
        &mut self,
        keyspace: u32,
        user_key: &[u8],
    ) -> Result<Option<Versioned>, Error> {
        self.get_at(keyspace, user_key, u64::MAX)
    }

    /// Returns the newest version at or below `version_max`, including tombstones and expired
    /// values. A cached row may outlast a dead version that compaction has dropped.
    pub fn get_at(
        &mut self,
        keyspace: u32,
        user_key: &[u8],
        version_max: u64,
    ) -> Result<Option<Versioned>, Error> {
        self.prefetch(keyspace, user_key, Wanted::Newest);
        self.get_unexpected(keyspace, user_key, version_max)
    }

    /// Like [`IndexedBatch::get_at`], for a key that is not among the expected reads. A search for
    /// it would load all of those at once.
    pub fn get_unexpected(
        &mut self,
        keyspace: u32,
        user_key: &[u8],
        version_max: u64,
    ) -> Result<Option<Versioned>, Error> {
        let prefix = key::data_prefix(keyspace, user_key);
        let from = key::data_at(&prefix, version_max);
        self.update_index();
        let base = |from: &[u8]| match self.is_cached {
            true => self.engine.first_cached(from, &prefix)?.ok_or_else(cache_miss),
            false => self.engine.first(from, &prefix),
        };
        let decode = |first: Option<(Bytes, Bytes)>| {
            first.map(|(physical, stored)| versioned(&physical, &stored)).transpose()
        };
        let (rows, pending) = match (&self.rows, self.indexed.first_change(&from, &prefix)) {
            (Some(rows), None) => (rows, None),
            (Some(rows), Some((physical, Some(put)))) => (rows, Some(versioned(physical, put)?)),
            // Removing a version may uncover an older one, which no row holds.
            _ => return decode(self.indexed.first(&from, &prefix, base)?),
        };
        let seek = |version: u64| decode(base(&key::data_at(&prefix, version))?);
        let stored = rows.get_or_seek(&prefix, version_max, seek)?;
        // Of equal versions this returns the last, which is the pending one.
        Ok(stored.into_iter().chain(pending).max_by_key(|found| found.version))
    }

    /// Puts a version of a key. An `expires_at_version` of 0 means no expiry.
    pub fn put(
        &mut self,
        keyspace: u32,
        user_key: &[u8],
        version: u64,
        bytes: &[u8],
        expires_at_version: u64,
    ) {
        self.put_raw(
            key::data(keyspace, user_key, version),
            value::encode(false, expires_at_version, bytes),
        );
    }

    /// Puts a tombstone as a version of a key.
    pub fn delete(&mut self, keyspace: u32, user_key: &[u8], version: u64) {
        self.put_raw(key::data(keyspace, user_key, version), value::encode(true, 0, b""));
    }

    /// Returns the value of a physical key.
    pub fn get(&mut self, physical: &[u8]) -> Result<Option<Bytes>, Error> {
        self.update_index();
        match self.indexed.get(physical) {
            Some(pending) => Ok(pending.cloned()),
            None if self.is_cached => Err(cache_miss()),
            None => self.engine.get(physical),
        }
    }

    /// Sets a physical key.
    pub fn put_raw(&mut self, physical: impl Into<PhysicalKey>, value: impl Into<Bytes>) {
        let (physical, value) = (physical.into(), value.into());
        self.bytes += (physical.len() + value.len()) as u64;
        self.unindexed.push(BatchOp::Put(physical, value));
    }

    /// Sets a physical key that exists neither in the store nor in the batch. Deleting it soon
    /// after is then almost free.
    pub fn put_new(&mut self, physical: impl Into<PhysicalKey>, value: impl Into<Bytes>) {
        let (physical, value) = (physical.into(), value.into());
        self.bytes += (physical.len() + value.len()) as u64;
        self.unindexed.push(BatchOp::PutNew(physical, value));
    }

    /// Removes a physical key.
    pub fn delete_raw(&mut self, physical: impl Into<PhysicalKey>) {
        let physical = physical.into();
        self.bytes += physical.len() as u64;
        self.unindexed.push(BatchOp::Delete(physical));
    }

    /// Adds or removes a request's result and its age index record.
    pub fn change_result(&mut self, op: ResultOp) {
        self.bytes += op.bytes() as u64;
        self.unindexed.push(BatchOp::Result(op));
    }

    /// Reads a `Meta` record.
    pub fn meta(&mut self, name: MetaName) -> Result<Option<Bytes>, Error> {
        self.get(&key::meta(name))
    }

    /// Sets a `Meta` record.
    pub fn put_meta(&mut self, name: MetaName, value: impl Into<Bytes>) {
        self.put_raw(key::meta(name), value);
    }

    /// Returns up to `max` entries of a physical range in order, with the batch applied.
    pub fn range(
        &mut self,
        range: Range<Vec<u8>>,
        max: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let view = self.view()?;
        let mut cursor = view.seek(range, false)?;
        let mut entries = Vec::new();
        while entries.len() < max
            && let Some(entry) = cursor.next()?
        {
            entries.push(entry);
        }
        Ok(entries)
    }

    /// Returns a reader on the state with the batch applied.
    pub fn reader(&mut self) -> Result<Reader<'_>, Error> {
        Ok(Reader::new(Box::new(self.view()?)))
    }

    /// Returns the bytes added so far; overwrites count twice.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the finished batch.
    pub fn into_batch(self) -> Batch {
        if self.indexed.is_empty() {
            return Batch { ops: self.unindexed };
        }
        Batch { ops: self.indexed.into_ops().chain(self.unindexed).collect() }
    }

    fn view(&mut self) -> Result<OverlayView<&Changes>, Error> {
        if self.is_cached {
            return Err(cache_miss());
        }
        self.update_index();
        Ok(OverlayView { changes: &self.indexed, base: self.engine.view()? })
    }
}

fn cache_miss() -> Error {
    Error::invalid("cache miss: read on a blocking thread")
}
