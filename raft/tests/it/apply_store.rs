//! Provides the store for the apply tests: a replica's state, by default in the map engine, with
//! access to its raw records.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use coracle_raft::apply::dedup::Bounds;
use coracle_raft::apply::{ApplyError, GroupState, Reply, apply, state_hash};
use coracle_raft::types::Position;
use coracle_storage::state::{
    Batch, Engine, Engines, FilterState, IndexedBatch, Kind, MapEngines, OpenState, ReplicaState,
};
use coracle_storage_env::fs::faulty::FaultyFs;

const DIR: &str = "/state";

pub(crate) type Raw = BTreeMap<Bytes, Bytes>;

/// The payload of a log entry.
#[derive(Clone, Debug)]
pub(crate) enum Payload {
    Command(Bytes),
    Membership,
}

/// Term, index, entry.
pub(crate) type Entry = (u64, u64, Payload);

pub(crate) struct Store {
    engines: Box<dyn Engines>,
    /// The only holder of unflushed data.
    engine: Arc<dyn Engine>,
    /// The same engine with a row cache, if apply uses one. A crash ends that.
    pub(crate) cached: Option<ReplicaState>,
    bounds: Bounds,
    /// Whether the group state is kept between batches, as in a running replica, or reloaded for
    /// each.
    pub(crate) keeps_state: bool,
    running: Option<GroupState>,
}

impl Store {
    pub(crate) fn new(bounds: Bounds) -> Store {
        Store::on(Box::new(MapEngines::new(Arc::new(FaultyFs::new(0)))), bounds)
    }

    pub(crate) fn on(engines: Box<dyn Engines>, bounds: Bounds) -> Store {
        let engine = engines.open(Path::new(DIR), OpenState { create: true });
        let engine = engine.expect("an empty disk");
        Store { engine, engines, cached: None, bounds, keeps_state: false, running: None }
    }

    /// Creates a store with a row cache. Unlike the others, it begins with a format record.
    pub(crate) fn with_rows(bounds: Bounds) -> Store {
        let engines = Box::new(MapEngines::new(Arc::new(FaultyFs::new(0))));
        let state = ReplicaState::open(&*engines, Path::new(DIR), OpenState { create: true });
        let state = state.expect("an empty disk");
        let engine = state.engine().clone();
        Store { engine, engines, cached: Some(state), bounds, keeps_state: false, running: None }
    }

    pub(crate) fn flush(&self) {
        self.engine.flush().expect("a healthy disk");
    }

    /// Flushes, then drops everything that compaction may drop.
    pub(crate) fn compact(&self) {
        self.flush_and_compact(0..4);
    }

    /// Hashes everything readable at the group clock.
    pub(crate) fn hash(&self) -> u64 {
        let mut overlay = self.overlay();
        let reader = overlay.reader().expect("a healthy disk");
        state_hash(&reader, &self.state(), None).expect("valid records")
    }

    /// Flushes, then compacts with the GC thresholds of these keyspaces.
    pub(crate) fn flush_and_compact(&self, keyspaces: std::ops::Range<u32>) {
        let state = self.state();
        self.flush();
        let threshold = |keyspace: u32| state.history.threshold(keyspace);
        self.engine.filter().set(FilterState {
            clock: state.clock,
            threshold: threshold(u32::MAX),
            thresholds: keyspaces.map(|keyspace| (keyspace, threshold(keyspace))).collect(),
            ..FilterState::default()
        });
        self.engine.compact(None).expect("a healthy disk");
    }

    /// Discards unflushed data; `flushed` is the number of flushed entries.
    pub(crate) fn crash_to(self, flushed: usize) -> Store {
        if flushed == 0 { Store::new(self.bounds) } else { self.crash() }
    }

    /// Discards unflushed data.
    pub(crate) fn crash(self) -> Store {
        drop((self.engine, self.cached));
        let engine = self.engines.open(Path::new(DIR), OpenState { create: false });
        Store { engine: engine.expect("a healthy disk"), cached: None, running: None, ..self }
    }

    /// Copies another replica's records, as a snapshot would.
    pub(crate) fn from_raw(raw: &Raw, bounds: Bounds) -> Store {
        let store = Store::new(bounds);
        let mut batch = Batch::new();
        raw.iter().for_each(|(key, value)| batch.put(key.clone(), value.clone()));
        store.engine.write(batch).expect("a healthy disk");
        store
    }

    /// Returns all records.
    pub(crate) fn raw(&self) -> Raw {
        let view = self.engine.view().expect("a healthy disk");
        let mut cursor = view.seek(vec![0]..vec![0xff], false).expect("a healthy disk");
        let mut raw = Raw::new();
        while let Some((key, value)) = cursor.next().expect("a healthy disk") {
            raw.insert(key, value);
        }
        raw
    }

    pub(crate) fn count(&self, kind: Kind) -> usize {
        self.raw().keys().filter(|key| key[0] == kind as u8).count()
    }

    pub(crate) fn overlay(&self) -> IndexedBatch {
        match &self.cached {
            Some(state) => state.indexed_batch(),
            None => IndexedBatch::new(self.engine.clone()),
        }
    }

    fn write_batch(&self, batch: Batch) -> Result<(), coracle_storage::Error> {
        match &self.cached {
            Some(state) => state.write(batch),
            None => self.engine.write(batch),
        }
    }

    pub(crate) fn state(&self) -> GroupState {
        let mut state = GroupState::load(&mut self.overlay()).expect("valid records");
        state.dedup.set_bounds(self.bounds);
        state
    }

    /// Reads a key at a version.
    pub(crate) fn read(&self, keyspace: u32, key: &[u8], version: u64) -> Option<(u64, Bytes)> {
        let found = self.overlay().get_at(keyspace, key, version).expect("valid records")?;
        (!found.is_absent_at(version)).then_some((found.version, found.value))
    }

    /// Writes a batch that the test applied itself.
    pub(crate) fn write(&self, state: &mut GroupState, mut overlay: IndexedBatch) {
        state.store(&mut overlay);
        self.write_batch(overlay.into_batch()).expect("a healthy disk");
    }

    /// Applies entries as one batch; an error changes nothing.
    pub(crate) fn apply(&mut self, log: &[Entry]) -> Result<Vec<Reply>, ApplyError> {
        let mut overlay = self.overlay();
        let mut state = self.running.take().unwrap_or_else(|| self.state());
        let mut replies = Vec::new();
        for (term, index, logged) in log {
            let at = Position { term: *term, index: *index };
            match logged {
                Payload::Command(entry) => {
                    let applied = apply(&mut overlay, &mut state, at, entry, None)?;
                    replies.extend(applied.replies);
                }
                Payload::Membership => state.apply_membership(),
            }
        }
        state.store(&mut overlay);
        self.write_batch(overlay.into_batch())?;
        self.running = self.keeps_state.then_some(state);
        Ok(replies)
    }
}
