//! Defines the commands that fill a standby or a restored keyspace, and their encoding (FORMAT.md).
//! `apply::import` applies them.

use bytes::{BufMut, Bytes, BytesMut};

use super::descriptor::Descriptor;
use super::encoding::{put_bytes, put_len};
use crate::wire::{Malformed, Reader};

const KIND_CHANGES: u8 = 0;
const KIND_BASE: u8 = 1;
const KIND_RESTORE: u8 = 2;

/// Keyspace, arc, position, kind, a restore's revision, and the number of records.
const IMPORT_OVERHEAD_BYTES: usize = 4 + 16 + 8 + 1 + 8 + 4;
/// The length of the key, and the flag of a put.
const RECORD_OVERHEAD_BYTES: usize = 4 + 1;

/// Records of one keyspace that another cluster has written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Import {
    /// The keyspace.
    pub keyspace: u32,
    /// `[start, end)` on the ring, `end = 0` meaning 2⁶⁴. All records lie in it, and the group must
    /// hold all of it.
    pub arc: (u64, u64),
    /// The version to which the kind refers. A standby's follower needs no import with a lower one
    /// any more.
    pub position: u64,
    /// What the records are.
    pub kind: ImportKind,
    /// In any order.
    pub records: Vec<ImportRecord>,
}

/// What the records of an import are.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum ImportKind {
    /// A standby's changes after the position.
    Changes,
    /// A part of a standby's base: the state of its keys at the position.
    Base,
    /// A part of a restore, whose records all have the position as their version.
    Restore {
        /// The keyspace's revision in the map that had the restore's fence.
        revision: u64,
    },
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

    /// Returns whether it belongs to a restore.
    pub fn is_restore(&self) -> bool {
        matches!(self.kind, ImportKind::Restore { .. })
    }

    /// Returns whether a group holds its whole arc.
    pub(crate) fn lies_in(&self, descriptor: &Descriptor) -> bool {
        let ends = [self.arc.0, self.arc.1.wrapping_sub(1)];
        descriptor.arc.is_some() && ends.iter().all(|at| descriptor.owns(self.keyspace, *at))
    }

    pub(super) fn size(&self) -> usize {
        let version = if self.is_restore() { 0 } else { 8 };
        let size = |record: &ImportRecord| {
            let put = record.put.as_ref().map_or(0, |(value, _)| 4 + value.len() + 8);
            RECORD_OVERHEAD_BYTES + record.key.len() + version + put
        };
        IMPORT_OVERHEAD_BYTES + self.records.iter().map(size).sum::<usize>()
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.keyspace);
        out.put_u64(self.arc.0);
        out.put_u64(self.arc.1);
        out.put_u64(self.position);
        match self.kind {
            ImportKind::Changes => out.put_u8(KIND_CHANGES),
            ImportKind::Base => out.put_u8(KIND_BASE),
            ImportKind::Restore { revision } => {
                out.put_u8(KIND_RESTORE);
                out.put_u64(revision);
            }
        }
        put_len(out, self.records.len());
        for record in &self.records {
            put_bytes(out, &record.key);
            if !self.is_restore() {
                out.put_u64(record.version);
            }
            out.put_u8(u8::from(record.put.is_some()));
            if let Some((value, expires_at)) = &record.put {
                put_bytes(out, value);
                out.put_u64(*expires_at);
            }
        }
    }

    pub(super) fn get(reader: &mut Reader) -> Result<Import, Malformed> {
        let (keyspace, arc) = (reader.u32()?, (reader.u64()?, reader.u64()?));
        let position = reader.u64()?;
        let (kind, has_versions) = match reader.u8()? {
            KIND_CHANGES => (ImportKind::Changes, true),
            KIND_BASE => (ImportKind::Base, true),
            KIND_RESTORE => (ImportKind::Restore { revision: reader.u64()? }, false),
            _ => return Err(Malformed("unknown kind of import")),
        };
        let count = reader.count(RECORD_OVERHEAD_BYTES)?;
        let mut records = Vec::with_capacity(count);
        for _ in 0..count {
            let key = reader.bytes()?;
            let version = if has_versions { reader.u64()? } else { position };
            let put = reader.option(|reader| Ok((reader.bytes()?, reader.u64()?)))?;
            records.push(ImportRecord { key, version, put });
        }
        Ok(Import { keyspace, arc, position, kind, records })
    }
}
