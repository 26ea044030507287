//! Finds the records of an import whose key an earlier record had, in bounded memory.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, Hash};

/// Keys remembered, as hashes that take 36 MiB. Then all are forgotten, and the count misses the
/// repeats of those keys.
const KEYS_MAX: usize = 3_500_000;

/// The repeated keys of one run.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Repeats {
    /// Records that replaced or equalled an earlier one.
    pub records: u64,
    /// Line of the first of them.
    pub first_line: u64,
    /// Whether keys were forgotten, so that `records` is a lower bound.
    pub is_partial: bool,
}

/// The keys that a run has written.
#[derive(Default)]
pub(super) struct SeenKeys(HashSet<u64>);

impl SeenKeys {
    /// Returns whether the key is among those remembered.
    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.0.contains(&self.0.hasher().hash_one(key))
    }

    /// Remembers the key of the record on `line`, or counts it in `repeats`.
    pub(super) fn add(&mut self, key: &[u8], line: u64, repeats: &mut Repeats) {
        let hash = self.0.hasher().hash_one(key);
        if self.0.insert(hash) {
            if self.0.len() > KEYS_MAX {
                self.0.clear();
                repeats.is_partial = true;
            }
            return;
        }
        repeats.records += 1;
        if repeats.records == 1 {
            repeats.first_line = line;
        }
    }
}

/// The hashes of the items that have given each key. They take twice the memory of [`SeenKeys`].
#[derive(Debug, Default)]
pub(super) struct SeenItems(HashMap<u64, u64>);

impl SeenItems {
    /// Remembers an item, unless another one has given its key. Returns whether that is so.
    pub(super) fn collides(&mut self, key: &[u8], item: &impl Hash) -> bool {
        if self.0.len() >= KEYS_MAX {
            self.0.clear();
        }
        let (key, item) = (self.0.hasher().hash_one(key), self.0.hasher().hash_one(item));
        *self.0.entry(key).or_insert(item) != item
    }
}
