//! Compares the entries of a store's indexes with its keys. A query passes over a stray entry, so no
//! history shows one. The nodes' own code says which entry a key yields; the workload checks that.

use std::collections::BTreeSet;

use coracle_proto::index::{self, Index};
use coracle_storage::Error;
use coracle_storage::state::{ArcFilter, KeyRange, Reader, ScanItem};

/// The rule. An entry with another expiry than its key's breaks it too.
pub const ENTRIES_MATCH: &str = "a filled index has the entries of its keys, and no others";

/// The live records of a store.
pub struct Records<'a, 'r> {
    /// The reader of the store.
    pub reader: &'a Reader<'r>,
    /// The keys of its arc; `None` for all.
    pub in_arc: Option<&'a ArcFilter>,
    /// The group clock.
    pub clock: u64,
}

impl Records<'_, '_> {
    /// Describes the first difference between a keyspace's entries in `range` and those that its
    /// keys yield in `indexes`.
    pub fn difference(
        &self,
        keyspace: u32,
        indexes: &[Index],
        range: KeyRange,
    ) -> Result<Option<String>, Error> {
        let is_own = |key: &[u8]| self.in_arc.is_none_or(|in_arc| in_arc(keyspace, key));
        let (mut expected, mut found) = (BTreeSet::new(), BTreeSet::new());
        for item in self.reader.scan(keyspace, KeyRange::all(), false, self.clock)? {
            let ScanItem { key, value, expires_at_version, .. } = item?;
            if is_own(&key) {
                let entries = index::entries(indexes, &key, &value).into_iter();
                expected.extend(entries.map(|entry| (entry, expires_at_version)));
            }
        }
        for item in self.reader.scan(index::hidden_keyspace(keyspace), range, false, self.clock)? {
            let ScanItem { key: entry, expires_at_version, .. } = item?;
            if index::key_of(&entry).is_none_or(is_own) {
                found.insert((entry.to_vec(), expires_at_version));
            }
        }
        Ok(found.symmetric_difference(&expected).next().map(|record| {
            let how = if found.contains(record) { "has the stray" } else { "lacks the" };
            let (entry, expiry) = (record.0.escape_ascii(), record.1);
            format!("keyspace {keyspace} {how} entry {entry}, with the expiry {expiry}")
        }))
    }
}
