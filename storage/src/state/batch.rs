//! Defines the write batch, the unit that a store writes atomically.

use bytes::Bytes;

use crate::state::physical::PhysicalKey;

/// One operation of a write batch.
#[derive(Clone, Eq, PartialEq, Debug)]
pub enum BatchOp {
    /// Sets a key to a value.
    Put(PhysicalKey, Bytes),
    /// Sets a key that is not in the store.
    PutNew(PhysicalKey, Bytes),
    /// Removes a key, if it exists.
    Delete(PhysicalKey),
    /// Removes every key from the first (included) to the second (excluded).
    DeleteRange(Bytes, Bytes),
}

/// Operations written atomically and in order: the last one on a key wins.
#[derive(Clone, Eq, PartialEq, Debug, Default)]
pub struct Batch {
    /// The operations.
    pub ops: Vec<BatchOp>,
}

impl Batch {
    /// Creates an empty batch.
    pub fn new() -> Batch {
        Batch::default()
    }

    /// Adds a put.
    pub fn put(&mut self, key: impl Into<PhysicalKey>, value: impl Into<Bytes>) {
        self.ops.push(BatchOp::Put(key.into(), value.into()));
    }

    /// Adds a delete.
    pub fn delete(&mut self, key: impl Into<PhysicalKey>) {
        self.ops.push(BatchOp::Delete(key.into()));
    }

    /// Adds a delete of the keys `from..to`.
    pub fn delete_range(&mut self, from: impl Into<Bytes>, to: impl Into<Bytes>) {
        self.ops.push(BatchOp::DeleteRange(from.into(), to.into()));
    }

    /// Returns whether the batch has no operations.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Returns the size of keys and values, without overhead.
    pub fn bytes(&self) -> u64 {
        let op_bytes = |op: &BatchOp| match op {
            BatchOp::Put(key, value) | BatchOp::PutNew(key, value) => key.len() + value.len(),
            BatchOp::Delete(key) => key.len(),
            BatchOp::DeleteRange(from, to) => from.len() + to.len(),
        };
        self.ops.iter().map(|op| op_bytes(op) as u64).sum()
    }
}
