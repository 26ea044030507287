//! Reads the keys behind the entries of a query, and checks that each still yields its entry.
//!
//! An entry holds only the start of a long text, so only the key can settle a query. The same check
//! makes a *stray* harmless: an entry that its key does not yield, which only a defect can leave.

use bytes::Bytes;
use coracle_proto::index::{self, Query};
use coracle_storage::Error as StorageError;
use coracle_storage::state::{Lookup, Prefetch, Versioned, Wanted};

use super::read_view::ReadView;
use crate::command::KeyHashing;

/// The reader of one page of a query, at one version.
pub struct IndexReader<'a> {
    view: &'a ReadView,
    keyspace: u32,
    hashing: KeyHashing,
    query: &'a Query,
    version: u64,
    prefetch: Prefetch<'a>,
    strays: u64,
}

impl ReadView {
    /// Returns a reader for a query; `None` unless its index is filled at `version`. As for a scan,
    /// no lock may block that version, and the caller checks the GC threshold afterwards.
    pub fn index_reader<'a>(
        &'a self,
        keyspace: u32,
        query: &'a Query,
        version: u64,
    ) -> Option<IndexReader<'a>> {
        let hashing = self.indexes.hashing(keyspace)?;
        let prefetch = Prefetch::cautious(self.prefetcher.as_ref());
        let reader =
            IndexReader { view: self, keyspace, hashing, query, version, prefetch, strays: 0 };
        self.indexes.is_filled(keyspace, query.index(), version).then_some(reader)
    }
}

impl IndexReader<'_> {
    /// Returns the key of the first of `entries`, which are live at the version, if it lies in the
    /// arc and meets the query. A slow store loads the keys of the others in parallel.
    pub fn read(&mut self, entries: &[Bytes]) -> Result<Option<(Bytes, Versioned)>, StorageError> {
        let IndexReader { view, keyspace, hashing, query, version, .. } = *self;
        let own_key = |entry: &Bytes| {
            let (key, descriptor) = (index::key_of(entry)?, view.descriptor.as_ref()?);
            descriptor.owns(keyspace, hashing.position(keyspace, key)).then(|| entry.slice_ref(key))
        };
        let Some((entry, key)) = entries.first().and_then(|it| Some((it, own_key(it)?))) else {
            return Ok(None);
        };
        let keys = entries.iter().filter_map(own_key);
        self.prefetch.before(keys.map(|key| Lookup { keyspace, key, wants: Wanted::Newest }));
        let found = view.reader.get_recent(keyspace, &key, version)?;
        match found.filter(|found| !found.is_absent_at(version)) {
            Some(found) if query.accepts(entry, &found.value) => return Ok(Some((key, found))),
            Some(found)
                if query.index().entry(&key, &found.value).is_some_and(|it| *entry == it) => {}
            // Compaction may have dropped the key since the entry was read.
            _ if view.compacted_threshold(keyspace) > version || !view.is_arc_kept() => {}
            _ => self.strays += 1,
        }
        Ok(None)
    }

    /// Returns the number of strays so far.
    pub fn strays(&self) -> u64 {
        self.strays
    }
}

impl Drop for IndexReader<'_> {
    fn drop(&mut self) {
        if self.strays > 0 {
            let (keyspace, index, strays) = (self.keyspace, self.query.index().id(), self.strays);
            tracing::error!(
                keyspace,
                index,
                strays,
                "a query skipped entries that their keys do not yield: create the index anew"
            );
        }
    }
}
