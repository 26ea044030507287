//! Defines the retention commands: keyspace settings, pins and holds. `apply::history` applies
//! them.

use bytes::{BufMut, BytesMut};

use super::index::IndexSet;
use crate::wire::{Malformed, Reader};

/// A keyspace's retention settings and indexes, as replicated in a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The keyspace.
    pub keyspace: u32,
    /// How long superseded versions stay readable, at least.
    pub history_ms: u64,
    /// The settings revision, starting at 1. Older revisions never replace newer ones.
    pub revision: u64,
    /// Whether the keyspace's changes stay out of the change log.
    pub change_log_off: bool,
    /// All its indexes. The group drops those that are not among them.
    pub indexes: Option<IndexSet>,
}

/// The encodings of a list of settings. Each adds a field, which older programs lack.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Layout {
    Plain,
    WithLog,
    WithIndexes,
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

impl Layout {
    /// Returns the oldest that holds a list.
    pub(super) fn of(all: &[Settings]) -> Layout {
        let needed = |settings: &Settings| match settings.indexes {
            Some(_) => Layout::WithIndexes,
            None if settings.change_log_off => Layout::WithLog,
            None => Layout::Plain,
        };
        all.iter().map(needed).max().unwrap_or(Layout::Plain)
    }
}

impl Settings {
    /// Returns the encoded size of a list, without its count.
    pub(super) fn size_of(all: &[Settings]) -> usize {
        let (layout, mut out) = (Layout::of(all), BytesMut::new());
        all.iter().for_each(|settings| settings.put(&mut out, layout));
        out.len()
    }

    pub(super) fn put(&self, out: &mut BytesMut, layout: Layout) {
        out.put_u32(self.keyspace);
        out.put_u64(self.history_ms);
        out.put_u64(self.revision);
        if layout >= Layout::WithLog {
            out.put_u8(u8::from(self.change_log_off));
        }
        if layout >= Layout::WithIndexes {
            out.put_u8(u8::from(self.indexes.is_some()));
            self.indexes.iter().for_each(|indexes| indexes.put(out));
        }
    }

    pub(super) fn get(reader: &mut Reader, layout: Layout) -> Result<Settings, Malformed> {
        let keyspace = reader.u32()?;
        let (history_ms, revision) = (reader.u64()?, reader.u64()?);
        let change_log_off = layout >= Layout::WithLog && reader.u8()? != 0;
        let indexes =
            if layout >= Layout::WithIndexes { reader.option(IndexSet::get)? } else { None };
        Ok(Settings { keyspace, history_ms, revision, change_log_off, indexes })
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
