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
    /// Whether the keyspace's changes stay out of the change log.
    pub change_log_off: bool,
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

/// A request to keep a keyspace's changes for its subscriptions and watches.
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
    /// Returns the encoded size.
    pub(crate) fn bytes(with_flag: bool) -> usize {
        20 + usize::from(with_flag)
    }

    /// Returns whether a list needs the encoding with `change_log_off`, which older programs lack.
    pub(crate) fn need_flag(all: &[Settings]) -> bool {
        all.iter().any(|settings| settings.change_log_off)
    }

    pub(crate) fn put(&self, out: &mut BytesMut, with_flag: bool) {
        out.put_u32(self.keyspace);
        out.put_u64(self.history_ms);
        out.put_u64(self.revision);
        if with_flag {
            out.put_u8(u8::from(self.change_log_off));
        }
    }

    pub(crate) fn get(reader: &mut Reader, with_flag: bool) -> Result<Settings, Malformed> {
        let keyspace = reader.u32()?;
        let (history_ms, revision) = (reader.u64()?, reader.u64()?);
        let change_log_off = with_flag && reader.u8()? != 0;
        Ok(Settings { keyspace, history_ms, revision, change_log_off })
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
    /// The `keep_ms` of a hold that no subscription needs, and so the longest outage that a watch
    /// survives. No subscription can have this value.
    pub const WATCH_KEEP_MS: u64 = coracle_proto::feed_keys::KEEP_MS_MAX + 1;

    /// Returns whether only watches need the hold.
    pub fn is_for_watches(&self) -> bool {
        self.keep_ms == Hold::WATCH_KEEP_MS
    }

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
