//! Wraps the map engine so that checkpoints and compactions take time: they suspend before and
//! after the work.

use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use coracle_storage::state::{
    Batch, Engine, EngineMemory, Engines, Filter, MapEngines, OpenState, RowCache, Stratum, View,
};
use coracle_storage::{Error, Fs};

use super::long_jobs::stand_still;
use crate::situation::{Sightings, Situation};

/// The stores of a node.
pub(super) struct Stores {
    pub(super) engines: MapEngines,
    /// Situation coverage, notified of writes during a checkpoint or compaction.
    pub(super) sightings: Sightings,
}

impl Engines for Stores {
    fn open(&self, dir: &Path, options: OpenState) -> Result<Arc<dyn Engine>, Error> {
        let (engine, sightings) = (self.engines.open(dir, options)?, self.sightings.clone());
        Ok(Arc::new(Store { engine, sightings, busy: AtomicU64::new(0) }))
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

struct Store {
    engine: Arc<dyn Engine>,
    sightings: Sightings,
    /// Number of checkpoints and compactions in progress.
    busy: AtomicU64,
}

impl Store {
    /// Suspends before and after `act`. Callers hold no lock, because on real disks the work takes
    /// minutes.
    fn take_long<T>(&self, act: impl FnOnce() -> T) -> T {
        let busy = Busy::new(&self.busy);
        stand_still();
        let done = act();
        stand_still();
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

impl Engine for Store {
    fn checkpoint(&self, dir: &Path) -> Result<(), Error> {
        self.take_long(|| self.engine.checkpoint(dir))
    }

    fn compact(&self, range: Option<Range<Vec<u8>>>) -> Result<(), Error> {
        self.take_long(|| self.engine.compact(range))
    }

    fn write(&self, batch: Batch) -> Result<(), Error> {
        if self.busy.load(Ordering::Relaxed) > 0 {
            self.sightings.saw(Situation::WrittenWhileCopied);
        }
        self.engine.write(batch)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.engine.get(key)
    }

    fn first(&self, from: &[u8], prefix: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        self.engine.first(from, prefix)
    }

    fn first_at_hand(
        &self,
        from: &[u8],
        prefix: &[u8],
    ) -> Result<Option<Option<(Bytes, Bytes)>>, Error> {
        self.engine.first_at_hand(from, prefix)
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

    fn check_room_for(&self, bytes: u64) -> Result<(), Error> {
        self.engine.check_room_for(bytes)
    }

    fn garbage(&self) -> Result<Vec<Range<Vec<u8>>>, Error> {
        self.engine.garbage()
    }

    fn end_compactions(&self) {
        self.engine.end_compactions();
    }

    fn strata(&self) -> Result<Vec<Stratum>, Error> {
        self.engine.strata()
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
