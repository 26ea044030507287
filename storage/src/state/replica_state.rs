//! Provides typed access to one replica's store and tracks its durable applied position.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use coracle_storage_env::exec::Exec;
use parking_lot::Mutex;

use crate::error::Error;
use crate::state::batch::Batch;
use crate::state::cached_reads::CachedReads;
use crate::state::change_record::CHANGE_LOG_FORMAT;
use crate::state::deletes::Deletes;
use crate::state::engine::{Engine, Engines, OpenState, SweepMode};
use crate::state::filter::Filter;
use crate::state::indexed_batch::IndexedBatch;
use crate::state::key::{self, MetaName};
use crate::state::old_versions::{self, OldVersions};
use crate::state::prefetch::Prefetcher;
use crate::state::read::Reader;
use crate::state::read_speed::ReadSpeed;
use crate::state::row_cache::Rows;
use crate::state::sample::{self, Sample};
use crate::state::versioned::{Versioned, versioned};
use crate::state::write_attempt::WriteAttempt;

/// Format version of a new store. The start of its change log raises it.
const FORMAT: u32 = 1;
/// Format version of a store that has had a lock or a transaction record.
const LOCKS_FORMAT: u32 = 3;
/// Largest value that counts as small: copying it takes a few microseconds.
const SMALL_VALUE_BYTES_MAX: usize = 16 << 10;

/// The state of one replica. Clones share it.
///
/// Invariants:
/// - the position from [`ReplicaState::applied_bytes`] is durable, with everything applied up to
///   it;
/// - batches are written atomically, in call order.
#[derive(Clone)]
pub struct ReplicaState {
    engine: Arc<dyn Engine>,
    durable_applied: Arc<Mutex<Option<Bytes>>>,
    rows: Arc<Rows>,
    speed: Arc<ReadSpeed>,
    deletes: Arc<Deletes>,
}

impl ReplicaState {
    /// Opens the store in `dir` and checks its format version. The compaction filter drops nothing
    /// until it is set.
    pub fn open(
        engines: &dyn Engines,
        dir: &Path,
        options: OpenState,
    ) -> Result<ReplicaState, Error> {
        let engine = engines.open(dir, options)?;
        check_format(&*engine, dir)?;
        // Everything present at open is durable.
        let applied = engine.get(&key::meta(MetaName::APPLIED))?;
        let (durable_applied, rows) =
            (Arc::new(Mutex::new(applied)), Rows::new(engines.rows().clone()));
        let speed = engine.read_speed();
        Ok(ReplicaState { engine, durable_applied, rows, speed, deletes: Arc::default() })
    }

    /// Returns the engine. Do not write through it: that bypasses the row cache.
    pub fn engine(&self) -> &Arc<dyn Engine> {
        &self.engine
    }

    /// Returns the newest version of a key at or below `version_max`, including tombstones and
    /// expired values. Does one seek on the latest state.
    pub fn get_at(
        &self,
        keyspace: u32,
        user_key: &[u8],
        version_max: u64,
    ) -> Result<Option<Versioned>, Error> {
        let prefix = key::data_prefix(keyspace, user_key);
        let first = self.engine.first(&key::data_at(&prefix, version_max), &prefix)?;
        first.map(|(physical, stored)| versioned(&physical, &stored)).transpose()
    }

    /// Returns a reader on a consistent view; keep it for one page only.
    pub fn reader(&self) -> Result<Reader<'static>, Error> {
        Ok(Reader::new(self.engine.view()?))
    }

    /// Returns a reader for data keys and change records (see [`Engine::data_view`]).
    pub fn data_reader(&self) -> Result<Reader<'static>, Error> {
        let rows = self.rows.for_next_view();
        Ok(Reader::with_rows(self.engine.data_view()?, rows))
    }

    /// Returns a handle for cached reads.
    pub fn cached_reads(&self) -> CachedReads {
        CachedReads::new(self.rows.clone(), &self.engine, self.speed.clone())
    }

    /// Returns the score of its recent lookups.
    pub fn read_speed(&self) -> &ReadSpeed {
        &self.speed
    }

    /// Returns a handle that loads keys on the threads of `exec`.
    pub fn prefetcher(&self, exec: Arc<dyn Exec>) -> Prefetcher {
        let (engine, rows, speed) = (self.engine.clone(), self.rows.clone(), self.speed.clone());
        Prefetcher { engine, rows, speed, exec }
    }

    /// Starts a write batch that can read its own writes.
    pub fn indexed_batch(&self) -> IndexedBatch {
        IndexedBatch::with_rows(self.engine.clone(), self.rows.for_next_view())
    }

    /// Starts a batch whose reads fail instead of blocking. Of the store, it reads only data keys.
    pub fn cached_batch(&self) -> IndexedBatch {
        IndexedBatch::cached(self.engine.clone(), self.rows.for_next_view())
    }

    /// Returns whether a cached read finds that a key is absent or has a small newest value.
    /// Caches its row, so that a batch need not seek it again.
    pub fn is_small_and_cached(&self, keyspace: u32, user_key: &[u8]) -> bool {
        let newest = self.cached_reads().reader(u64::MAX, 1).get_at(keyspace, user_key, u64::MAX);
        newest.is_ok_and(|found| found.is_none_or(|it| it.value.len() <= SMALL_VALUE_BYTES_MAX))
    }

    /// Runs [`ReplicaState::write`] unless it would block.
    pub fn try_write(&self, batch: Batch) -> Result<WriteAttempt, Error> {
        self.rows.try_write(batch, |batch, update_rows| {
            self.engine.try_write(batch, &mut |batch: &Batch| {
                self.deletes.record(batch);
                update_rows(batch);
            })
        })
    }

    /// Writes atomically; readable when it returns, durable after the next flush.
    pub fn write(&self, batch: Batch) -> Result<(), Error> {
        self.deletes.record(&batch);
        self.rows.write(batch, |batch| self.engine.write(batch))
    }

    /// Returns the deletes whose space is yet to be reclaimed.
    pub fn deletes(&self) -> &Deletes {
        &self.deletes
    }

    /// Reads a `Meta` record from the latest state.
    pub fn meta(&self, name: MetaName) -> Result<Option<Bytes>, Error> {
        self.engine.get(&key::meta(name))
    }

    /// Returns the durable `APPLIED` record, as read at open or before the last flush. The log must
    /// not be purged beyond it.
    pub fn applied_bytes(&self) -> Option<Bytes> {
        self.durable_applied.lock().clone()
    }

    /// Makes all earlier writes durable and returns the durable `APPLIED` record.
    pub fn flush(&self) -> Result<Option<Bytes>, Error> {
        // Serialize flushes, or an older one could move the record back.
        let mut durable = self.durable_applied.lock();
        let applied = self.meta(MetaName::APPLIED)?;
        self.engine.flush()?;
        durable.clone_from(&applied);
        Ok(applied)
    }

    /// Creates a checkpoint of all earlier writes in a new directory.
    pub fn checkpoint(&self, dir: &Path) -> Result<(), Error> {
        self.flush()?;
        self.engine.checkpoint(dir)
    }

    /// Returns the compaction filter. Set it only from flushed state.
    pub fn filter(&self) -> &Arc<Filter> {
        self.engine.filter()
    }

    /// See [`Engine::compact`].
    pub fn compact(&self, range: Option<Range<Vec<u8>>>) -> Result<(), Error> {
        let is_full = range.is_none();
        let compacted = self.engine.compact(range);
        if is_full {
            self.invalidate_rows();
        }
        compacted
    }

    /// See [`Engine::sweep`].
    pub fn sweep(&self, range: Range<Vec<u8>>, mode: SweepMode) -> Result<Option<Vec<u8>>, Error> {
        let rest = self.engine.sweep(range.clone(), mode)?;
        self.rows.dead_runs.lock().forget(&range.start[..]..rest.as_deref().unwrap_or(&range.end));
        Ok(rest)
    }

    /// Empties the store's part of the row cache. Call it after the out-of-range keys are gone, and
    /// before a merge brings their arc back.
    pub fn invalidate_rows(&self) {
        self.rows.invalidate();
    }

    /// Samples about `max` data entries across the store, or fewer if they exceed `bytes_max`. May
    /// omit unflushed data.
    pub fn sample(&self, max: usize, bytes_max: u64) -> Result<Vec<Sample>, Error> {
        sample::sample(&*self.engine, max, bytes_max)
    }

    /// Returns the keyspaces with any data entry in the store, including dead ones.
    pub fn keyspaces(&self) -> Result<BTreeSet<u32>, Error> {
        sample::keyspaces(&*self.engine)
    }

    /// Estimates what a keyspace would free if its GC threshold rose from one version to another.
    /// Reads a few MiB, or up to 64 values.
    pub fn old_versions(&self, keyspace: u32, between: (u64, u64)) -> Result<OldVersions, Error> {
        old_versions::estimate(&*self.engine, keyspace, between)
    }

    /// Estimates the bytes of a keyspace that reads at `horizon` or later can need, at the same cost.
    pub fn recent_bytes(&self, keyspace: u32, horizon: u64) -> Result<u64, Error> {
        old_versions::recent_bytes(&*self.engine, keyspace, horizon)
    }

    /// See [`Engine::garbage`].
    pub fn garbage(&self) -> Result<Vec<Range<Vec<u8>>>, Error> {
        self.engine.garbage()
    }
}

/// Raises the store to the format that allows locks, transaction records and change records. Older
/// programs then refuse it.
pub fn mark_locks_format(batch: &mut IndexedBatch) {
    batch.put_meta(MetaName::FORMAT, LOCKS_FORMAT.to_be_bytes().to_vec());
}

/// Returns whether a `FORMAT` record is that of [`mark_locks_format`].
pub fn is_locks_format(record: &[u8]) -> bool {
    *record == LOCKS_FORMAT.to_be_bytes()
}

/// Checks the `FORMAT` record, or writes it if the store is empty.
fn check_format(engine: &dyn Engine, dir: &Path) -> Result<(), Error> {
    let file = || dir.to_path_buf();
    match engine.get(&key::meta(MetaName::FORMAT))? {
        Some(bytes) => match <[u8; 4]>::try_from(&bytes[..]).map(u32::from_be_bytes) {
            Ok(FORMAT | CHANGE_LOG_FORMAT | LOCKS_FORMAT) => Ok(()),
            Ok(found) => Err(Error::Format { file: file(), found, known: LOCKS_FORMAT }),
            Err(_) => {
                Err(Error::corruption(dir, 0, "the store's format record has a wrong length"))
            }
        },
        None => {
            let view = engine.view()?;
            if view.seek(vec![0]..vec![0xff], false)?.next()?.is_some() {
                return Err(Error::corruption(
                    dir,
                    0,
                    "the store has records but no format record",
                ));
            }
            let mut batch = Batch::new();
            batch.put(key::meta(MetaName::FORMAT), FORMAT.to_be_bytes().to_vec());
            engine.write(batch)?;
            engine.flush()
        }
    }
}
