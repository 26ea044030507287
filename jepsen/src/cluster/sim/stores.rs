//! Wraps the map engine so that checkpoints and compactions take time: they suspend before and
//! after the work.

use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use coracle_storage::state::{
    Batch, Engine, EngineMemory, Engines, FileRange, Filter, MapEngines, OpenState, RowCache, View,
    WriteAttempt,
};
use coracle_storage::{Error, Fs};

use super::long_jobs::suspend;
use crate::situation::{Coverage, Situation};

/// The stores of a node.
pub(super) struct SlowStores {
    pub(super) engines: MapEngines,
    /// Situation coverage, notified of writes during a checkpoint or compaction.
    pub(super) coverage: Coverage,
}

impl Engines for SlowStores {
    fn open(&self, dir: &Path, options: OpenState) -> Result<Arc<dyn Engine>, Error> {
        let (engine, coverage) = (self.engines.open(dir, options)?, self.coverage.clone());
        Ok(Arc::new(SlowStore { engine, coverage, busy: AtomicU64::new(0) }))
    }

    fn open_checkpoint(&self, dir: &Path) -> Result<Box<dyn View>, Error> {
        self.engines.open_checkpoint(dir)
    }

    fn destroy(&self, dir: &Path) -> Result<(), Error> {
        self.engines.destroy(dir)
    }

    fn rows(&self) -> &Arc<RowCache> {
        self.engines.rows()
    }

    fn memory(&self) -> EngineMemory {
        self.engines.memory()
    }

    fn fs(&self) -> Arc<dyn Fs> {
        self.engines.fs()
    }
}

struct SlowStore {
    engine: Arc<dyn Engine>,
    coverage: Coverage,
    /// Number of checkpoints and compactions in progress.
    busy: AtomicU64,
}

impl SlowStore {
    /// Suspends before and after `act`. Callers hold no lock, because on real disks the work takes
    /// minutes.
    fn run_slowly<T>(&self, act: impl FnOnce() -> T) -> T {
        let busy = Busy::new(&self.busy);
        suspend();
        let done = act();
        suspend();
        drop(busy);
        done
    }
}

/// Guard that decrements the count even if the job is aborted.
struct Busy<'a>(&'a AtomicU64);

impl Busy<'_> {
    fn new(count: &AtomicU64) -> Busy<'_> {
        count.fetch_add(1, Ordering::Relaxed);
        Busy(count)
    }
}

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Engine for SlowStore {
    fn checkpoint(&self, dir: &Path) -> Result<(), Error> {
        self.run_slowly(|| self.engine.checkpoint(dir))
    }

    fn compact(&self, range: Option<Range<Vec<u8>>>) -> Result<(), Error> {
        self.run_slowly(|| self.engine.compact(range))
    }

    fn write(&self, batch: Batch) -> Result<(), Error> {
        if self.busy.load(Ordering::Relaxed) > 0 {
            self.coverage.record(Situation::WrittenWhileCopied);
        }
        self.engine.write(batch)
    }

    fn try_write(
        &self,
        batch: Batch,
        accepted: &mut dyn FnMut(&Batch),
    ) -> Result<WriteAttempt, Error> {
        // RocksDB refuses too.
        if self.busy.load(Ordering::Relaxed) > 0 {
            return Ok(WriteAttempt::WouldBlock(batch));
        }
        self.engine.try_write(batch, accepted)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.engine.get(key)
    }

    fn first(&self, from: &[u8], prefix: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        self.engine.first(from, prefix)
    }

    fn first_cached(
        &self,
        from: &[u8],
        prefix: &[u8],
    ) -> Result<Option<Option<(Bytes, Bytes)>>, Error> {
        self.engine.first_cached(from, prefix)
    }

    fn view(&self) -> Result<Box<dyn View>, Error> {
        self.engine.view()
    }

    fn data_view(&self) -> Result<Box<dyn View>, Error> {
        self.engine.data_view()
    }

    fn flush(&self) -> Result<(), Error> {
        self.engine.flush()
    }

    fn check_space_for(&self, bytes: u64) -> Result<(), Error> {
        self.engine.check_space_for(bytes)
    }

    fn garbage(&self) -> Result<Vec<Range<Vec<u8>>>, Error> {
        self.engine.garbage()
    }

    fn delete_old_change_files(&self) -> Result<(), Error> {
        self.engine.delete_old_change_files()
    }

    fn cancel_compactions(&self) {
        self.engine.cancel_compactions();
    }

    fn file_ranges(&self) -> Result<Vec<FileRange>, Error> {
        self.engine.file_ranges()
    }

    fn approximate_bytes(&self) -> u64 {
        self.engine.approximate_bytes()
    }

    fn unflushed_bytes(&self) -> u64 {
        self.engine.unflushed_bytes()
    }

    fn health(&self) -> Result<(), Error> {
        self.engine.health()
    }

    fn verify(&self) -> Result<(), Error> {
        self.engine.verify()
    }

    fn verify_checkpoint(&self, dir: &Path) -> Result<(), Error> {
        self.engine.verify_checkpoint(dir)
    }

    fn filter(&self) -> &Arc<Filter> {
        self.engine.filter()
    }

    fn open_marker(&self) -> Weak<()> {
        self.engine.open_marker()
    }
}
