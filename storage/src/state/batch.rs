//! Defines the write batch, the unit that a store writes atomically.

use bytes::Bytes;

use crate::state::key;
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
    /// Adds or removes a request's result and its age index record.
    Result(ResultOp),
}

impl BatchOp {
    /// Returns the key, unless the operation has several.
    pub(crate) fn key(&self) -> Option<&PhysicalKey> {
        match self {
            BatchOp::Put(key, _) | BatchOp::PutNew(key, _) | BatchOp::Delete(key) => Some(key),
            BatchOp::DeleteRange(..) | BatchOp::Result(_) => None,
        }
    }
}

/// Short for two [`BatchOp::PutNew`] or two [`BatchOp::Delete`]. Most results are removed before
/// they reach the store, and then their keys are never built.
#[derive(Clone, Eq, PartialEq, Debug)]
pub struct ResultOp {
    /// The client id.
    pub client: u64,
    /// The client's sequence number.
    pub sequence: u64,
    /// Creation time of the request id.
    pub created: u64,
    /// The result and the value of its age index record, neither of which is in the store. `None`
    /// removes both.
    pub values: Option<[Bytes; 2]>,
}

impl ResultOp {
    /// Returns the keys of the result and of its age index record.
    pub(crate) fn keys(&self) -> [PhysicalKey; 2] {
        let ResultOp { client, sequence, created, .. } = *self;
        [key::result(client, sequence, created), key::result_age(created, client, sequence)]
    }

    /// Converts it to one operation per record.
    pub(crate) fn into_ops(self) -> [BatchOp; 2] {
        let [result_key, age_key] = self.keys();
        match self.values {
            Some([result, age]) => {
                [BatchOp::PutNew(result_key, result), BatchOp::PutNew(age_key, age)]
            }
            None => [BatchOp::Delete(result_key), BatchOp::Delete(age_key)],
        }
    }

    /// Returns the size of both records' keys and values.
    pub(crate) fn bytes(&self) -> usize {
        2 * key::RESULT_KEY_BYTES + self.values.iter().flatten().map(Bytes::len).sum::<usize>()
    }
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
            BatchOp::Result(op) => op.bytes(),
        };
        self.ops.iter().map(|op| op_bytes(op) as u64).sum()
    }
}
