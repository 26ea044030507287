//! Defers writing non-data records to RocksDB.
//!
//! Each write adds a result and its age index entry, which are soon deleted, and each batch
//! overwrites client watermarks and `Meta` records. In a memtable each of these operations would
//! add an entry, next to the one data entry that lasts. They are coalesced here instead, and the
//! remainder is written before a memtable is sealed.
//!
//! **The durable state is still a prefix of the batches.** RocksDB flushes whole memtables, and
//! none is sealed while records are deferred: a batch that may fill one includes them all (see
//! [`WriteBuffer::may_seal`](crate::state::rocks_options::WriteBuffer::may_seal)). So does every batch
//! during a flush, checkpoint or manual compaction. If a memtable is sealed anyway, the
//! [`MetaName::DEFERRED`] marker survives a crash, the store is rejected as damaged, and its group
//! rebuilds the replica.

use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use coracle_storage_env::mutant::Mutant;
use rocksdb::WriteBatch;

use crate::state::batch::{Batch, BatchOp};
use crate::state::changes::Changes;
use crate::state::key::{self, Kind, MetaName};
use crate::state::result_queues::ResultQueues;

/// Deferred records of one store.
#[derive(Default)]
pub(crate) struct Deferred {
    /// Shared with views, copy-on-write.
    changes: Arc<Changes>,
    /// New results that no view has needed yet. They take precedence over `changes`.
    results: ResultQueues,
    /// Flushes, checkpoints and compactions in progress. Nothing is deferred while it is above 0.
    pub(crate) bypasses: u32,
}

/// Returns whether writes of this key are deferred.
pub(crate) fn is_deferred(key: &[u8]) -> bool {
    key.first().is_some_and(|kind| *kind < Kind::Data as u8)
}

impl Deferred {
    /// Buffers the deferrable operations of a batch and returns the rest, sorted by key: RocksDB
    /// then finds each place in the memtable from the one before.
    pub(crate) fn defer(&mut self, batch: Batch) -> WriteBatch {
        let mut rest =
            WriteBatch::with_capacity_bytes(batch.bytes() as usize + 16 * batch.ops.len());
        let ops: Vec<BatchOp> = batch.ops.into_iter().filter_map(|op| self.defer_op(op)).collect();
        let mut ops: Vec<&BatchOp> = ops.iter().collect();
        // A range delete must keep its place. The sort is stable, so a key's last operation wins.
        if ops.iter().all(|op| op.key().is_some()) {
            ops.sort_by_key(|&op| op.key());
        }
        for op in ops {
            match op {
                BatchOp::Put(key, value) | BatchOp::PutNew(key, value) => rest.put(key, value),
                BatchOp::Delete(key) => rest.delete(key),
                BatchOp::DeleteRange(from, to) => rest.delete_range(from, to),
                BatchOp::Result(_) => unreachable!("results are deferred"),
            }
        }
        rest
    }

    /// Buffers an operation, or returns it if the store must apply it now. Drops empty ranges.
    pub(crate) fn defer_op(&mut self, op: BatchOp) -> Option<BatchOp> {
        match op {
            BatchOp::Put(ref key, _) | BatchOp::PutNew(ref key, _) | BatchOp::Delete(ref key) => {
                if !is_deferred(key) {
                    return Some(op);
                }
                self.add(op);
                None
            }
            BatchOp::Result(op) => {
                if let Some(op) = self.results.add_both(op) {
                    op.into_ops().into_iter().for_each(|op| self.add(op));
                }
                None
            }
            BatchOp::DeleteRange(ref from, ref to) if from < to => {
                self.sort_results();
                self.changes_mut().discard_range(from, to);
                Some(op)
            }
            BatchOp::DeleteRange(..) => None,
        }
    }

    fn add(&mut self, op: BatchOp) {
        if let Some(op) = self.results.add(op) {
            self.changes_mut().add(op);
        }
    }

    /// Moves the queued results into `changes`.
    fn sort_results(&mut self) {
        if !self.results.is_empty() {
            let results = mem::take(&mut self.results);
            let changes = self.changes_mut();
            results.into_ops().for_each(|op| changes.add(op));
        }
    }

    /// Removes and returns all deferred records.
    pub(crate) fn take(&mut self) -> Changes {
        if !Mutant::OmitsQueuedResults.enabled() {
            self.sort_results();
        }
        Arc::unwrap_or_clone(mem::take(&mut self.changes))
    }

    /// Returns the changes for mutation, copying them if a view is open. Data writes need no copy.
    fn changes_mut(&mut self) -> &mut Changes {
        Arc::make_mut(&mut self.changes)
    }

    /// Moves all deferred records into a write batch.
    pub(crate) fn drain_into(&mut self, ops: &mut WriteBatch) {
        for op in self.take().into_ops() {
            match op {
                BatchOp::Put(key, value) | BatchOp::PutNew(key, value) => ops.put(key, value),
                BatchOp::Delete(key) => ops.delete(key),
                BatchOp::DeleteRange(..) | BatchOp::Result(_) => {
                    unreachable!("a change has one key")
                }
            }
        }
    }

    /// Adds the marker that flags RocksDB's state as incomplete, if records are deferred. Its
    /// deletion is deferred too, so readers never see it.
    pub(crate) fn add_marker(&mut self, ops: &mut WriteBatch) {
        let marker = key::meta(MetaName::DEFERRED);
        let is_empty = self.changes.is_empty() && self.results.is_empty();
        if is_empty || self.changes.get(&marker).is_some() {
            return;
        }
        ops.put(&marker, b"");
        self.changes_mut().delete(marker);
    }

    /// Returns the pending value of a key; `None` if nothing is deferred for it.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        let queued = self.results.get(key).map(Some);
        queued.or_else(|| self.changes.get(key)).map(|value| value.cloned())
    }

    /// Returns the deferred changes. The next write copies them if they are still held.
    pub(crate) fn changes(&mut self) -> Arc<Changes> {
        self.sort_results();
        self.changes.clone()
    }

    /// Returns whether a view holds the changes, so that the next write copies them.
    pub(crate) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.changes) > 1
    }

    /// Returns whether any result is still in its client's queue.
    pub(crate) fn has_queued_results(&self) -> bool {
        !self.results.is_empty()
    }

    /// Returns the memory used by deferred records.
    pub(crate) fn memory_bytes(&self) -> u64 {
        (self.changes.memory_bytes() + self.results.memory_bytes()) as u64
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::state::batch::ResultOp;
    use crate::state::physical::PhysicalKey;

    type Model = BTreeMap<PhysicalKey, Bytes>;

    fn random_key(random: &mut SmallRng) -> PhysicalKey {
        let (client, sequence, created) =
            (random.random_range(0..2), random.random_range(0..8), random.random_range(0..2));
        match random.random_range(0..9) {
            0..4 => key::result(client, sequence, created),
            4..8 => key::result_age(created, client, sequence),
            _ => key::watermark(client),
        }
    }

    fn random_op(random: &mut SmallRng, model: &Model) -> BatchOp {
        let (key, bytes) = (random_key(random), random.random_range(0..4));
        let value = Bytes::from(vec![random.random::<u8>(); bytes]);
        let (client, sequence, created) =
            (random.random_range(0..2), random.random_range(0..8), random.random_range(0..2));
        let both = ResultOp { client, sequence, created, values: None };
        match random.random_range(0..200) {
            0 => BatchOp::DeleteRange(key.into(), random_key(random).into()),
            1..40 => BatchOp::Delete(key),
            40..90 if !model.contains_key(&key) => BatchOp::PutNew(key, value),
            40..100 => BatchOp::Put(key, value),
            100..170 if !both.keys().iter().any(|key| model.contains_key(key)) => {
                BatchOp::Result(ResultOp { values: Some([value, "age".into()]), ..both })
            }
            _ => BatchOp::Result(both),
        }
    }

    fn apply(model: &mut Model, op: BatchOp) {
        match op {
            BatchOp::Put(key, value) | BatchOp::PutNew(key, value) => {
                model.insert(key, value);
            }
            BatchOp::Delete(key) => {
                model.remove(&key);
            }
            BatchOp::DeleteRange(from, to) => {
                model.retain(|key, _| key[..] < from[..] || key[..] >= to[..]);
            }
            BatchOp::Result(op) => op.into_ops().into_iter().for_each(|op| apply(model, op)),
        }
    }

    fn overlaid(mut store: Model, changes: Changes) -> Model {
        changes.into_ops().for_each(|op| apply(&mut store, op));
        store
    }

    #[test]
    fn reads_views_and_drains_match_an_ordered_map() {
        for seed in 0..20 {
            let mut random = SmallRng::seed_from_u64(seed);
            let (mut deferred, mut store, mut model) =
                (Deferred::default(), Model::new(), Model::new());
            let mut view = (deferred.changes(), store.clone(), model.clone());
            for step in 0..3_000 {
                let op = random_op(&mut random, &model);
                apply(&mut model, op.clone());
                if matches!(op, BatchOp::DeleteRange(..)) {
                    apply(&mut store, op.clone());
                }
                deferred.defer(Batch { ops: vec![op] });
                let key = random_key(&mut random);
                let found = deferred.get(&key).unwrap_or_else(|| store.get(&key).cloned());
                assert_eq!(found.as_ref(), model.get(&key), "seed {seed}, step {step}");
                if random.random_ratio(1, 100) {
                    let before = deferred.memory_bytes();
                    let next = (deferred.changes(), store.clone(), model.clone());
                    assert!(deferred.memory_bytes() <= before, "seed {seed}, step {step}");
                    let (changes, base, expected) = mem::replace(&mut view, next);
                    let seen = overlaid(base, Arc::unwrap_or_clone(changes));
                    assert_eq!(seen, expected, "seed {seed}, step {step}");
                }
                if random.random_ratio(1, 200) {
                    store = overlaid(store, deferred.take());
                    assert_eq!(store, model, "seed {seed}, step {step}");
                    assert_eq!(deferred.memory_bytes(), 0);
                }
            }
        }
    }

    #[test]
    fn queued_result_is_counted_marked_and_drained() {
        let mut deferred = Deferred::default();
        let put = BatchOp::PutNew(key::result(1, 2, 3), vec![0; 1_000].into());
        let mut ops = deferred.defer(Batch { ops: vec![put] });
        assert!(ops.is_empty() && deferred.memory_bytes() > 1_000);
        deferred.add_marker(&mut ops);
        assert_eq!(ops.len(), 1, "the marker");
        deferred.drain_into(&mut ops);
        assert_eq!(ops.len(), 3, "the marker, its deletion and the result");
    }
}
