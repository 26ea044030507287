//! Defines the commands that fill a standby, and their encoding (FORMAT.md). `apply::import` applies
//! them.

use bytes::{BufMut, Bytes, BytesMut};

use super::encoding::{put_bytes, put_len};
use crate::wire::{Malformed, Reader};

/// Keyspace, arc, position, the flag of a base, and the number of records.
const IMPORT_OVERHEAD_BYTES: usize = 4 + 16 + 8 + 1 + 4;
/// The length of the key, the version, and the flag of a put.
const RECORD_OVERHEAD_BYTES: usize = 4 + 8 + 1;

/// Records of one keyspace that another cluster has written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Import {
    /// The keyspace.
    pub keyspace: u32,
    /// `[start, end)` on the ring, `end = 0` meaning 2⁶⁴. All records lie in it, and the group must
    /// hold all of it.
    pub arc: (u64, u64),
    /// For a base its version, which no record exceeds. Otherwise a version below all records. The
    /// sender needs no import with a lower position any more.
    pub position: u64,
    /// Whether the records are their keys' state at `position`, rather than changes after it.
    pub is_base: bool,
    /// In any order.
    pub records: Vec<ImportRecord>,
}

/// One version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportRecord {
    /// The key.
    pub key: Bytes,
    /// The version; not 0.
    pub version: u64,
    /// The value and the version at which it expires, or 0 for never. `None` for a deletion.
    pub put: Option<(Bytes, u64)>,
}

impl Import {
    /// Returns the highest version that it names.
    pub fn highest_version(&self) -> u64 {
        self.records.iter().map(|record| record.version).fold(self.position, u64::max)
    }

    pub(super) fn size(&self) -> usize {
        let size = |record: &ImportRecord| {
            let put = record.put.as_ref().map_or(0, |(value, _)| 4 + value.len() + 8);
            RECORD_OVERHEAD_BYTES + record.key.len() + put
        };
        IMPORT_OVERHEAD_BYTES + self.records.iter().map(size).sum::<usize>()
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.keyspace);
        out.put_u64(self.arc.0);
        out.put_u64(self.arc.1);
        out.put_u64(self.position);
        out.put_u8(u8::from(self.is_base));
        put_len(out, self.records.len());
        for record in &self.records {
            put_bytes(out, &record.key);
            out.put_u64(record.version);
            out.put_u8(u8::from(record.put.is_some()));
            if let Some((value, expires_at)) = &record.put {
                put_bytes(out, value);
                out.put_u64(*expires_at);
            }
        }
    }

    pub(super) fn get(reader: &mut Reader) -> Result<Import, Malformed> {
        let (keyspace, arc) = (reader.u32()?, (reader.u64()?, reader.u64()?));
        let (position, is_base) = (reader.u64()?, reader.bool()?);
        let count = reader.count(RECORD_OVERHEAD_BYTES)?;
        let mut records = Vec::with_capacity(count);
        for _ in 0..count {
            let (key, version) = (reader.bytes()?, reader.u64()?);
            let put = reader.option(|reader| Ok((reader.bytes()?, reader.u64()?)))?;
            records.push(ImportRecord { key, version, put });
        }
        Ok(Import { keyspace, arc, position, is_base, records })
    }
}
