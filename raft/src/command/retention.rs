//! Defines the retention commands: keyspace settings, pins and holds. `apply::history` applies
//! them.

use bytes::{BufMut, BytesMut};

use crate::wire::{Malformed, Reader};

/// A keyspace's retention settings, as replicated in a group.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The keyspace.
    pub keyspace: u32,
    /// How long superseded versions stay readable, at least.
    pub history_ms: u64,
    /// The settings revision, starting at 1. Older revisions never replace newer ones.
    pub revision: u64,
}

/// A request to keep a version readable.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Pin {
    /// The keyspace.
    pub keyspace: u32,
    /// The lowest version to keep readable.
    pub version: u64,
    /// Expiry time, in milliseconds of the group clock.
    pub until_ms: u64,
}

/// A request to keep a keyspace's changes for its subscriptions.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    /// The keyspace.
    pub keyspace: u32,
    /// The version at which the GC threshold waits.
    pub version: u64,
    /// The longest time by which the GC threshold trails the group clock because of this hold.
    pub keep_ms: u64,
}

impl Settings {
    /// Encoded size.
    pub(crate) const BYTES: usize = 20;

    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.keyspace);
        out.put_u64(self.history_ms);
        out.put_u64(self.revision);
    }

    pub(crate) fn get(reader: &mut Reader) -> Result<Settings, Malformed> {
        let keyspace = reader.u32()?;
        Ok(Settings { keyspace, history_ms: reader.u64()?, revision: reader.u64()? })
    }
}

impl Pin {
    /// Encoded size.
    pub(crate) const BYTES: usize = 20;

    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.keyspace);
        out.put_u64(self.version);
        out.put_u64(self.until_ms);
    }

    pub(crate) fn get(reader: &mut Reader) -> Result<Pin, Malformed> {
        let keyspace = reader.u32()?;
        Ok(Pin { keyspace, version: reader.u64()?, until_ms: reader.u64()? })
    }
}

impl Hold {
    /// Encoded size.
    pub(crate) const BYTES: usize = 20;

    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.keyspace);
        out.put_u64(self.version);
        out.put_u64(self.keep_ms);
    }

    pub(crate) fn get(reader: &mut Reader) -> Result<Hold, Malformed> {
        let keyspace = reader.u32()?;
        Ok(Hold { keyspace, version: reader.u64()?, keep_ms: reader.u64()? })
    }
}
