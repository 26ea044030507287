//! Writes and reads the records of the change log (FORMAT.md). A record lists keys and versions;
//! the values are the data entries of those versions.

use bytes::{Buf, BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64;

use crate::error::Error;
use crate::state::engine::View;
use crate::state::indexed_batch::IndexedBatch;
use crate::state::key::{self, CHANGE_OFFSET_MAX, MetaName};
use crate::state::versioned::damaged;

/// Format version of a store whose change log has started.
pub(crate) const CHANGE_LOG_FORMAT: u32 = 2;

/// Format byte of a record's value.
const VALUE_FORMAT: u8 = 1;
/// Size of a record's value, which a reader copies whole. Further changes go into the next record.
const VALUE_BYTES_MAX: usize = 64 << 10;
/// The version's offset and the key's length.
const CHANGE_HEADER_BYTES: usize = 4;
/// Space reserved per expected change, so that a record of short keys never grows.
const CHANGE_BYTES_EXPECTED: usize = 32;

/// The change records of one Raft entry, under construction.
pub struct ChangeWriter {
    /// `None` for an import.
    shard: Option<u64>,
    /// Initial capacity of a record's value.
    capacity: usize,
    /// One per keyspace. Most entries write a single keyspace.
    open: Vec<OpenRecord>,
}

struct OpenRecord {
    keyspace: u32,
    first: u64,
    part: u16,
    value: Vec<u8>,
}

/// A stored change record. Iterating yields the version and the key of each change, ordered by
/// version.
pub struct ChangeRecord {
    /// The version of its first change.
    pub first: u64,
    physical: Bytes,
    /// The changes not yet yielded.
    rest: Bytes,
}

/// Raises the store to the format that allows change records. Older programs then refuse it.
pub fn mark_change_log_format(batch: &mut IndexedBatch) {
    batch.put_meta(MetaName::FORMAT, CHANGE_LOG_FORMAT.to_be_bytes().to_vec());
}

/// Returns a keyspace's records that may hold changes above `after` and up to `upto`, ordered by
/// their first versions. They may overlap, and may also hold changes outside these bounds.
pub fn change_records(
    view: &dyn View,
    keyspace: u32,
    after: u64,
    upto: u64,
) -> Result<impl Iterator<Item = Result<ChangeRecord, Error>>, Error> {
    let start = after.saturating_sub(CHANGE_OFFSET_MAX);
    let end = if after < upto { upto.saturating_add(1) } else { start };
    let mut cursor = view.seek(key::change_range(keyspace, start..end), false)?;
    let entries = std::iter::from_fn(move || cursor.next().transpose());
    Ok(entries.map(|entry| entry.and_then(ChangeRecord::decode)))
}

impl ChangeWriter {
    /// Creates a writer for an entry of `shard` with about `expected` changes.
    pub fn new(shard: u64, expected: usize) -> ChangeWriter {
        let capacity = (1 + expected * CHANGE_BYTES_EXPECTED).min(VALUE_BYTES_MAX);
        ChangeWriter { shard: Some(shard), capacity, open: Vec::new() }
    }

    /// Creates a writer for an import. Several imports of a shard may begin at one version, so a
    /// record's key has a hash of its value in place of the shard: it replaces only its own copy.
    pub fn for_import(expected: usize) -> ChangeWriter {
        ChangeWriter { shard: None, ..ChangeWriter::new(0, expected) }
    }

    /// Lists a changed key, and moves a full record to `batch`. Versions must not fall.
    pub fn add(&mut self, batch: &mut IndexedBatch, keyspace: u32, user_key: &[u8], version: u64) {
        let len = u16::try_from(user_key.len()).expect("a key is bounded far below 64 KiB");
        let known = self.open.iter().position(|record| record.keyspace == keyspace);
        let index = known.unwrap_or(self.open.len());
        if known.is_none() {
            let capacity = if self.open.is_empty() { self.capacity } else { CHANGE_BYTES_EXPECTED };
            self.open.push(OpenRecord::new(keyspace, version, 0, capacity));
        }
        let record = &mut self.open[index];
        assert!(version >= record.first, "versions rise within an entry");
        let bytes = record.value.len() + CHANGE_HEADER_BYTES + user_key.len();
        if bytes > VALUE_BYTES_MAX || version - record.first > CHANGE_OFFSET_MAX {
            let part =
                record.part.checked_add(1).expect("an entry changes less than 4 GiB of keys");
            let next = OpenRecord::new(keyspace, version, part, self.capacity);
            std::mem::replace(record, next).write(batch, self.shard);
        }
        record.value.put_u16((version - record.first) as u16);
        record.value.put_u16(len);
        record.value.put_slice(user_key);
    }

    /// Moves the remaining records to `batch`.
    pub fn finish(self, batch: &mut IndexedBatch) {
        for record in self.open {
            record.write(batch, self.shard);
        }
    }
}

impl OpenRecord {
    fn new(keyspace: u32, first: u64, part: u16, capacity: usize) -> OpenRecord {
        let mut value = Vec::with_capacity(capacity);
        value.put_u8(VALUE_FORMAT);
        OpenRecord { keyspace, first, part, value }
    }

    fn write(self, batch: &mut IndexedBatch, shard: Option<u64>) {
        let shard = shard.unwrap_or_else(|| xxh3_64(&self.value) | (1 << 63));
        batch.put_raw(key::change(self.keyspace, self.first, shard, self.part), self.value);
    }
}

impl ChangeRecord {
    /// Returns the stored size of its key and of the changes not yet yielded.
    pub fn stored_bytes(&self) -> usize {
        self.physical.len() + self.rest.len()
    }

    fn decode((physical, stored): (Bytes, Bytes)) -> Result<ChangeRecord, Error> {
        let Some((_, first)) = key::split_change(&physical) else {
            return Err(damaged(&physical, "not the key of a change record"));
        };
        if stored.first() != Some(&VALUE_FORMAT) {
            return Err(damaged(&physical, "a change record has an unknown format"));
        }
        Ok(ChangeRecord { first, physical, rest: stored.slice(1..) })
    }

    fn take_change(&mut self) -> Option<(u64, Bytes)> {
        let offset = u64::from(self.rest.try_get_u16().ok()?);
        let len = usize::from(self.rest.try_get_u16().ok()?);
        if offset > CHANGE_OFFSET_MAX || len > self.rest.len() {
            return None;
        }
        Some((self.first.checked_add(offset)?, self.rest.split_to(len)))
    }
}

impl Iterator for ChangeRecord {
    type Item = Result<(u64, Bytes), Error>;

    fn next(&mut self) -> Option<Result<(u64, Bytes), Error>> {
        if self.rest.is_empty() {
            return None;
        }
        let change = self.take_change();
        if change.is_none() {
            self.rest.clear();
        }
        Some(change.ok_or_else(|| damaged(&self.physical, "a change record is malformed")))
    }
}
