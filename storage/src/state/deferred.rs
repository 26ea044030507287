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
use rocksdb::WriteBatch;

use crate::state::batch::{Batch, BatchOp};
use crate::state::changes::Changes;
use crate::state::key::{self, Kind, MetaName};

/// Deferred records of one store.
#[derive(Default)]
pub(crate) struct Deferred {
    /// Shared with views, copy-on-write.
    changes: Arc<Changes>,
    /// Flushes, checkpoints and compactions in progress. Nothing is deferred while it is above 0.
    pub(crate) bypasses: u32,
}

/// Returns whether writes of this key are deferred.
pub(crate) fn is_deferred(key: &[u8]) -> bool {
    key.first().is_some_and(|kind| *kind < Kind::Data as u8)
}

impl Deferred {
    /// Buffers the deferrable operations of a batch and returns the rest.
    pub(crate) fn defer(&mut self, batch: Batch) -> WriteBatch {
        let mut rest =
            WriteBatch::with_capacity_bytes(batch.bytes() as usize + 16 * batch.ops.len());
        for op in batch.ops {
            match op {
                BatchOp::Put(ref key, _)
                | BatchOp::PutNew(ref key, _)
                | BatchOp::Delete(ref key)
                    if is_deferred(key) =>
                {
                    self.changes_mut().add(op)
                }
                BatchOp::Put(key, value) | BatchOp::PutNew(key, value) => rest.put(key, value),
                BatchOp::Delete(key) => rest.delete(key),
                BatchOp::DeleteRange(from, to) if from < to => {
                    self.changes_mut().discard_range(&from, &to);
                    rest.delete_range(from, to);
                }
                BatchOp::DeleteRange(..) => {}
            }
        }
        rest
    }

    /// Returns the changes for mutation, copying them if a view is open. Data writes need no copy.
    fn changes_mut(&mut self) -> &mut Changes {
        Arc::make_mut(&mut self.changes)
    }

    /// Moves all deferred records into a write batch.
    pub(crate) fn drain_into(&mut self, ops: &mut WriteBatch) {
        let changes = mem::take(&mut self.changes);
        for op in Arc::unwrap_or_clone(changes).into_ops() {
            match op {
                BatchOp::Put(key, value) | BatchOp::PutNew(key, value) => ops.put(key, value),
                BatchOp::Delete(key) => ops.delete(key),
                BatchOp::DeleteRange(..) => unreachable!("range deletes are not buffered"),
            }
        }
    }

    /// Adds the marker that flags RocksDB's state as incomplete, if records are deferred. Its
    /// deletion is deferred too, so readers never see it.
    pub(crate) fn add_marker(&mut self, ops: &mut WriteBatch) {
        let marker = key::meta(MetaName::DEFERRED);
        if self.changes.is_empty() || self.changes.get(&marker).is_some() {
            return;
        }
        ops.put(&marker, b"");
        self.changes_mut().delete(marker);
    }

    /// Returns the pending value of a key; `None` if nothing is deferred for it.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.changes.get(key).map(|value| value.cloned())
    }

    /// Returns the deferred changes. The next write copies them if they are still held.
    pub(crate) fn changes(&self) -> Arc<Changes> {
        self.changes.clone()
    }

    /// Returns the memory used by deferred records.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.changes.memory_bytes() as u64
    }
}
