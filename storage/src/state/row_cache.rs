//! Caches the newest versions of recently read keys, replacing an LSM seek with a hash lookup.
//!
//! **The cache never changes a read's result.** A store's batches are numbered. Each view records
//! the last batch completed before it was taken; it sees all batches up to that one and possibly
//! more. The rules:
//!
//! 1. Cached rows are updated before their batch is written, so no row is older than what a view
//!    sees.
//! 2. A value read through a view is cached unless a batch after the view's number has touched the
//!    key.
//! 3. A row carries the number of the batch or view that produced it, and serves only views with at
//!    least that number.
//! 4. A range delete or a manual full compaction removes keys without naming them, so it
//!    invalidates all rows.
//!
//! Other compactions invalidate nothing, so a row may outlive a dead or out-of-range entry. That is
//! safe: readers treat dead versions as absent and check the arc first, and a merge invalidates all
//! rows before keys can return.
//!
//! Apply evaluates conditions from rows too, so a wrong row would make replicas diverge.
//!
//! RocksDB's own row cache needs the whole key, including the version that a reader does not know
//! yet. A cache in `server` would have to follow splits, merges and snapshots.

use std::hash::{BuildHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use coracle_storage_env::mutant::Mutant;
use parking_lot::Mutex;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{Equivalent, OptionsBuilder, Weighter};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::error::Error;
use crate::state::batch::{Batch, BatchOp};
use crate::state::dead_runs::{DeadRunSkipper, DeadRuns};
use crate::state::key;
use crate::state::versioned::{Versioned, versioned};
use crate::state::write_attempt::WriteAttempt;

/// Largest cached value. For larger ones a seek is a small part of the cost.
const VALUE_BYTES_MAX: usize = 16 << 10;
/// Memory per row besides key and value: two allocations and the cache's table entries.
const ROW_OVERHEAD_BYTES: u64 = 224;
/// Size of a separately locked cache shard, small enough to keep evictions short.
const CACHE_SHARD_BYTES: u64 = 1 << 20;
const CACHE_SHARDS_MAX: u64 = 1 << 10;
/// Lock stripes per store. A write keeps concurrent reads of its stripe from being cached; the next
/// read caches them.
const STRIPES: usize = 256;

/// Row cache shared by a node's stores. Over budget it evicts rows that were not read recently.
pub struct RowCache {
    rows: Cache<RowKey, Row, RowWeighter, IdentityHasher>,
    seed: u64,
    next_store: AtomicU64,
}

impl RowCache {
    /// Creates a cache of `bytes`. `seed` keeps clients from choosing colliding keys.
    pub(crate) fn new(bytes: u64, seed: u64) -> Arc<RowCache> {
        let typical = ROW_OVERHEAD_BYTES + 256;
        let options = OptionsBuilder::new()
            .shards((bytes / CACHE_SHARD_BYTES).clamp(1, CACHE_SHARDS_MAX) as usize)
            .estimated_items_capacity((bytes / typical) as usize)
            .weight_capacity(bytes)
            .build();
        let options = options.expect("all required options are set");
        let rows = Cache::with_options(
            options,
            RowWeighter,
            IdentityHasher::default(),
            DefaultLifecycle::default(),
        );
        Arc::new(RowCache { rows, seed, next_store: AtomicU64::new(0) })
    }

    /// Returns the memory used by all rows.
    pub(crate) fn bytes(&self) -> u64 {
        self.rows.weight()
    }
}

/// The rows of one store.
pub(crate) struct Rows {
    cache: Arc<RowCache>,
    store: u64,
    /// Number of the last batch; locked during its write.
    last_batch: Mutex<u64>,
    /// Number of the last completed batch.
    completed: AtomicU64,
    /// Rows from before this batch are invalid.
    valid_from: AtomicU64,
    /// Last batch that touched each key stripe.
    stripes: Box<[Mutex<u64>]>,
    pub(crate) dead_runs: Arc<Mutex<DeadRuns>>,
}

impl Rows {
    pub(crate) fn new(cache: Arc<RowCache>) -> Arc<Rows> {
        let store = cache.next_store.fetch_add(1, Ordering::Relaxed);
        let stripes = (0..STRIPES).map(|_| Mutex::default()).collect();
        let (last_batch, completed, valid_from, dead_runs) = Default::default();
        Arc::new(Rows { cache, store, last_batch, completed, valid_from, stripes, dead_runs })
    }

    /// Returns a handle for a view taken after this call.
    pub(crate) fn for_next_view(self: &Arc<Self>) -> ViewedRows {
        self.up_to(u64::MAX)
    }

    /// Returns a handle for reads at `version_max`. All later writes must have higher versions.
    pub(crate) fn up_to(self: &Arc<Self>, version_max: u64) -> ViewedRows {
        ViewedRows {
            rows: self.clone(),
            batch: self.completed.load(Ordering::Acquire),
            version_max,
        }
    }

    /// Updates the cached rows and writes the batch with `write`.
    pub(crate) fn write(
        &self,
        batch: Batch,
        write: impl FnOnce(Batch) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut last_batch = self.last_batch.lock();
        self.begin_write(&mut last_batch, &batch);
        let written = write(batch);
        self.end_write(&mut last_batch, written)
    }

    /// Like [`Rows::write`], for a `write` that follows [`crate::state::Engine::try_write`].
    pub(crate) fn try_write(
        &self,
        batch: Batch,
        write: impl FnOnce(Batch, &mut dyn FnMut(&Batch)) -> Result<WriteAttempt, Error>,
    ) -> Result<WriteAttempt, Error> {
        let Some(mut last_batch) = self.last_batch.try_lock() else {
            return Ok(WriteAttempt::WouldBlock(batch));
        };
        let written = write(batch, &mut |batch: &Batch| self.begin_write(&mut last_batch, batch));
        self.end_write(&mut last_batch, written)
    }

    fn begin_write(&self, last_batch: &mut u64, batch: &Batch) {
        if batch.ops.iter().any(|op| matches!(op, BatchOp::DeleteRange(..))) {
            return self.invalidate_locked(last_batch);
        }
        *last_batch += 1;
        batch.ops.iter().for_each(|op| self.update_row(op, *last_batch));
        self.dead_runs.lock().begin_write(*last_batch, batch);
    }

    fn end_write<T>(&self, last_batch: &mut u64, written: Result<T, Error>) -> Result<T, Error> {
        if written.is_err() {
            // The cache may now hold values that the store lacks.
            self.invalidate_locked(last_batch);
        }
        self.completed.store(*last_batch, Ordering::Release);
        written
    }

    /// Invalidates all rows, after the store may have dropped their entries.
    pub(crate) fn invalidate(&self) {
        let mut last_batch = self.last_batch.lock();
        self.invalidate_locked(&mut last_batch);
        self.completed.store(*last_batch, Ordering::Release);
    }

    fn invalidate_locked(&self, last_batch: &mut u64) {
        *last_batch += 1;
        self.valid_from.store(*last_batch, Ordering::Release);
        self.dead_runs.lock().invalidate(*last_batch);
    }

    /// Updates a written key's row, if cached: a key that was read once is usually read again.
    fn update_row(&self, op: &BatchOp, batch: u64) {
        let (physical, stored) = match op {
            BatchOp::Put(physical, stored) | BatchOp::PutNew(physical, stored) => {
                (physical, Some(stored))
            }
            BatchOp::Delete(physical) => (physical, None),
            BatchOp::Result(_) => return,
            BatchOp::DeleteRange(..) => unreachable!("a range delete invalidates all rows"),
        };
        let Some((prefix, _)) = key::split_data(physical) else { return };
        if Mutant::KeepsOldRows.enabled() {
            return;
        }
        let row_key = self.key_ref(prefix);
        let mut stripe = self.stripe(&row_key).lock();
        *stripe = batch;
        let Some(row) = self.cache.rows.peek(&row_key) else { return };
        let written = stored.and_then(|stored| versioned(physical, stored).ok());
        let written = written.filter(|written| written.value.len() <= VALUE_BYTES_MAX);
        match written.filter(|_| row.batch >= self.valid_from.load(Ordering::Acquire)) {
            // An older version does not replace the row.
            Some(older) if older.version < row.newest.version => {}
            Some(newest) => {
                // A soft replace does not count as an access and does not reinsert an evicted row.
                let _ = self.cache.rows.replace(row_key.to_key(), Row { batch, newest }, true);
            }
            None => {
                self.cache.rows.remove(&row_key);
            }
        }
    }

    fn key_ref<'a>(&self, prefix: &'a [u8]) -> RowKeyRef<'a> {
        let hash = xxh3_64_with_seed(prefix, self.cache.seed ^ self.store);
        RowKeyRef { hash, store: self.store, prefix }
    }

    fn stripe(&self, row_key: &RowKeyRef<'_>) -> &Mutex<u64> {
        &self.stripes[row_key.hash as usize % STRIPES]
    }
}

/// Row cache handle for one view.
pub(crate) struct ViewedRows {
    rows: Arc<Rows>,
    /// Last batch that the view is sure to see.
    batch: u64,
    /// Highest visible version.
    version_max: u64,
}

impl ViewedRows {
    /// Returns the view's newest version at or below `version_max` for a data `prefix`; `None` on a
    /// cache miss.
    pub(crate) fn get(&self, prefix: &[u8], version_max: u64) -> Option<Versioned> {
        self.valid_row(prefix).filter(|row| self.answers(row, version_max)).map(|row| row.newest)
    }

    /// Like [`ViewedRows::get`], but a miss calls `seek`, which returns the view's newest version
    /// at or below its argument. A key without a row gets one, which costs a second seek if the key
    /// has changed above `version_max`.
    pub(crate) fn get_or_seek(
        &self,
        prefix: &[u8],
        version_max: u64,
        seek: impl Fn(u64) -> Result<Option<Versioned>, Error>,
    ) -> Result<Option<Versioned>, Error> {
        if let Some(row) = self.valid_row(prefix) {
            let is_hit = self.answers(&row, version_max);
            return if is_hit { Ok(Some(row.newest)) } else { seek(version_max) };
        }
        let Some(newest) = seek(u64::MAX)? else { return Ok(None) };
        self.insert(prefix, &newest);
        if newest.version <= version_max { Ok(Some(newest)) } else { seek(version_max) }
    }

    /// Returns the skipper of a scan through the view.
    pub(crate) fn skipper(&self, version: u64) -> DeadRunSkipper {
        DeadRunSkipper::new(self.rows.dead_runs.clone(), self.batch, version)
    }

    fn valid_row(&self, prefix: &[u8]) -> Option<Row> {
        let row = self.rows.cache.rows.get(&self.rows.key_ref(prefix))?;
        (row.batch >= self.rows.valid_from.load(Ordering::Acquire)).then_some(row)
    }

    /// Returns whether a valid row is what the view reads at `version_max`.
    fn answers(&self, row: &Row, version_max: u64) -> bool {
        row.batch <= self.batch && row.newest.version <= version_max.min(self.version_max)
    }

    /// Caches the newest version of a key, as read through the view.
    pub(crate) fn insert(&self, prefix: &[u8], newest: &Versioned) {
        if newest.value.len() > VALUE_BYTES_MAX {
            return;
        }
        let (rows, row_key) = (&*self.rows, self.rows.key_ref(prefix));
        let stripe = rows.stripe(&row_key).lock();
        if *stripe <= self.batch && rows.valid_from.load(Ordering::Acquire) <= self.batch {
            rows.cache
                .rows
                .insert(row_key.to_key(), Row { batch: self.batch, newest: newest.clone() });
        }
    }
}

#[derive(Clone)]
struct Row {
    /// Number of the batch that wrote the row, or of the view that read it.
    batch: u64,
    newest: Versioned,
}

struct RowKey {
    hash: u64,
    store: u64,
    prefix: Box<[u8]>,
}

/// A row's key, borrowed.
struct RowKeyRef<'a> {
    hash: u64,
    store: u64,
    prefix: &'a [u8],
}

impl RowKeyRef<'_> {
    fn to_key(&self) -> RowKey {
        RowKey { hash: self.hash, store: self.store, prefix: self.prefix.into() }
    }
}

impl Equivalent<RowKey> for RowKeyRef<'_> {
    fn equivalent(&self, key: &RowKey) -> bool {
        self.store == key.store && *self.prefix == *key.prefix
    }
}

impl PartialEq for RowKey {
    fn eq(&self, other: &RowKey) -> bool {
        self.store == other.store && self.prefix == other.prefix
    }
}

impl Eq for RowKey {}

impl Hash for RowKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.hash);
    }
}

impl Hash for RowKeyRef<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.hash);
    }
}

/// Hasher that passes a precomputed hash through.
#[derive(Clone, Default)]
struct IdentityHasher(u64);

impl BuildHasher for IdentityHasher {
    type Hasher = IdentityHasher;

    fn build_hasher(&self) -> IdentityHasher {
        IdentityHasher(0)
    }
}

impl Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("keys have a precomputed hash");
    }
}

#[derive(Clone)]
struct RowWeighter;

impl Weighter<RowKey, Row> for RowWeighter {
    fn weight(&self, key: &RowKey, row: &Row) -> u64 {
        (key.prefix.len() + row.newest.value.len()) as u64 + ROW_OVERHEAD_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::value::Value;

    const KEY: &[u8] = b"k";

    fn put(version: u64) -> Batch {
        let value = Value { tombstone: false, expires_at: 0, bytes: "v".into() };
        let mut batch = Batch::new();
        batch.put(key::data(1, KEY, version), value.encode());
        batch
    }

    fn found(version: u64) -> Versioned {
        Versioned { version, value: "v".into(), expires_at_version: 0, tombstone: false }
    }

    /// Returns a cache that holds version 5 of the key.
    fn read_once() -> (Arc<Rows>, Vec<u8>) {
        let (rows, prefix) = (Rows::new(RowCache::new(1 << 20, 0)), key::data_prefix(1, KEY));
        rows.write(put(5), |_| Ok(())).expect("a write");
        rows.for_next_view().insert(&prefix, &found(5));
        (rows, prefix)
    }

    fn version(view: &ViewedRows, prefix: &[u8]) -> Option<u64> {
        view.get(prefix, u64::MAX).map(|found| found.version)
    }

    #[test]
    fn row_serves_only_views_that_see_it() {
        let (rows, prefix) = read_once();
        let before = rows.for_next_view();
        assert_eq!((version(&before, &prefix), before.get(&prefix, 4)), (Some(5), None));
        rows.write(put(7), |_| {
            assert_eq!(version(&before, &prefix), None, "a concurrent read may already see 7");
            assert_eq!(version(&rows.for_next_view(), &prefix), None);
            Ok(())
        })
        .expect("a write");
        assert_eq!(version(&before, &prefix), None);
        before.insert(&prefix, &found(5));
        let after = rows.for_next_view();
        assert_eq!(version(&after, &prefix), Some(7), "a stale view does not fill the cache");
        rows.write(put(6), |_| Ok(())).expect("a write");
        assert_eq!(
            version(&rows.for_next_view(), &prefix),
            Some(7),
            "6 is written later but is older"
        );
    }

    #[test]
    fn key_leaves_its_dead_run_before_it_is_written() {
        let rows = Rows::new(RowCache::new(1 << 20, 0));
        let skips_key = || {
            let mut skipper = rows.for_next_view().skipper(9);
            skipper.pass(&key::data_prefix(1, KEY), Some(1)).is_some()
        };
        let mut prover = rows.for_next_view().skipper(9);
        for keyspace in [0; 64].into_iter().chain([2]) {
            prover.pass(&key::data_prefix(keyspace, KEY), Some(1));
        }
        assert!(skips_key());
        rows.write(put(7), |_| {
            assert!(!skips_key(), "a concurrent scan may already see 7");
            Ok(())
        })
        .expect("a write");
    }

    #[test]
    fn tried_write_updates_rows_only_if_accepted() {
        let (rows, prefix) = read_once();
        let refused = rows.try_write(put(7), |batch, _| Ok(WriteAttempt::WouldBlock(batch)));
        assert!(matches!(refused, Ok(WriteAttempt::WouldBlock(_))));
        assert_eq!(version(&rows.for_next_view(), &prefix), Some(5));
        let written = rows.try_write(put(7), |batch, accepted| {
            accepted(&batch);
            Ok(WriteAttempt::Written)
        });
        assert!(matches!(written, Ok(WriteAttempt::Written)));
        assert_eq!(version(&rows.for_next_view(), &prefix), Some(7));
    }

    #[test]
    fn failed_write_is_not_cached() {
        let (rows, prefix) = read_once();
        assert!(rows.write(put(7), |_| Err(Error::invalid("a test"))).is_err());
        assert_eq!(version(&rows.for_next_view(), &prefix), None);
    }

    #[test]
    fn invalidated_rows_are_not_revived_by_writes() {
        let delete_range = |rows: &Rows| {
            let mut range = put(10);
            range.delete_range(key::data_prefix(1, b"a"), key::data_prefix(1, b"b"));
            rows.write(range, |_| Ok(())).expect("a write");
        };
        for invalidate in [Rows::invalidate, delete_range] {
            let (rows, prefix) = read_once();
            let before = rows.for_next_view();
            invalidate(&rows);
            before.insert(&prefix, &found(5));
            assert_eq!(version(&before, &prefix), None);
            assert_eq!(version(&rows.for_next_view(), &prefix), None);
            rows.write(put(7), |_| Ok(())).expect("a write");
            let after = rows.for_next_view();
            assert_eq!(version(&after, &prefix), None, "the store may hold the newer 10");
            after.insert(&prefix, &found(10));
            assert_eq!(version(&after, &prefix), Some(10));
        }
    }
}
