//! Defines how far a group's imports have come, and its encoding (FORMAT.md). `import` explains why
//! the GC thresholds wait for them.

use std::collections::BTreeMap;

use bytes::{BufMut, BytesMut};

use crate::wire::{Malformed, Reader};

const FORMAT_VERSION: u8 = 1;
/// Encoded size of a keyspace with its progress.
const PROGRESS_BYTES: usize = 4 + 8 + 8;

/// The imports of a group that belongs or belonged to a standby. Part of the replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ImportState {
    /// Whether the standby was promoted. Imports never begin again.
    pub(super) has_ended: bool,
    pub(super) keyspaces: BTreeMap<u32, Progress>,
}

/// A keyspace's imports. Neither version falls.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    /// The highest position of an import, at which the GC threshold waits.
    pub(super) position: u64,
    /// The version of the newest base. The change log may lack changes up to it.
    pub(super) base: u64,
}

impl ImportState {
    /// Returns a keyspace's progress; zeros before its first import.
    pub(super) fn of(&self, keyspace: u32) -> Progress {
        self.keyspaces.get(&keyspace).copied().unwrap_or_default()
    }

    /// Raises a keyspace's progress to at least `other`.
    pub(super) fn raise(&mut self, keyspace: u32, other: Progress) {
        let progress = self.keyspaces.entry(keyspace).or_default();
        progress.position = progress.position.max(other.position);
        progress.base = progress.base.max(other.base);
    }

    /// Keeps the further progress of each keyspace: the follower has passed it on the whole ring.
    pub(super) fn merge(&mut self, other: &ImportState) {
        self.has_ended |= other.has_ended;
        for (keyspace, progress) in &other.keyspaces {
            self.raise(*keyspace, *progress);
        }
    }

    pub(super) fn encode(&self) -> BytesMut {
        let mut out = BytesMut::with_capacity(6 + PROGRESS_BYTES * self.keyspaces.len());
        out.put_u8(FORMAT_VERSION);
        out.put_u8(u8::from(self.has_ended));
        out.put_u32(self.keyspaces.len() as u32);
        for (keyspace, Progress { position, base }) in &self.keyspaces {
            out.put_u32(*keyspace);
            out.put_u64(*position);
            out.put_u64(*base);
        }
        out
    }

    pub(super) fn get(reader: &mut Reader) -> Result<ImportState, Malformed> {
        if reader.u8()? != FORMAT_VERSION {
            return Err(Malformed("unknown imports record format version"));
        }
        let (has_ended, mut keyspaces) = (reader.bool()?, BTreeMap::new());
        for _ in 0..reader.count(PROGRESS_BYTES)? {
            let keyspace = reader.u32()?;
            keyspaces.insert(keyspace, Progress { position: reader.u64()?, base: reader.u64()? });
        }
        Ok(ImportState { has_ended, keyspaces })
    }
}
