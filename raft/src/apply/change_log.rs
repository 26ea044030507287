//! Keeps the start of a group's change log, and lists each entry's changed keys in it.
//! `crate::change_log` reads it.
//!
//! An entry's records are complete when the entry ends, so they do not depend on how entries are
//! batched, and every replica writes the same bytes.

use bytes::{BufMut, BytesMut};
use coracle_storage::state::{ChangeWriter, IndexedBatch, MetaName, key, mark_change_log_format};

use super::history::{History, LoggedKeyspaces};
use crate::command::descriptor::Descriptor;
use crate::wire::{Malformed, Reader};

const FORMAT_VERSION: u8 = 1;

/// The start of a group's change log. Part of the replicated state.
///
/// Invariant: the log lists every change in the arc that lies above `from`, the GC threshold
/// and `History::unlogged_upto`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ChangeLog {
    /// `None` while nothing is logged.
    from: Option<u64>,
    /// Whether the stored record is out of date.
    changed: bool,
}

/// The changed keys of the entry being applied. They are discarded unless the log has started
/// and is on for their keyspace.
pub(super) struct EntryChanges(Option<(ChangeWriter, LoggedKeyspaces)>);

impl ChangeLog {
    /// Returns the version above which the log is complete.
    pub(super) fn complete_above(&self) -> Option<u64> {
        self.from
    }

    /// Starts the log at the group clock, unless it runs.
    pub(super) fn start(&mut self, clock: u64) {
        if self.from.is_none() {
            *self = ChangeLog { from: Some(clock), changed: true };
        }
    }

    /// Starts the log of an empty group at version 0, since imports lie below the group clock.
    pub(super) fn start_for_imports(&mut self) {
        *self = ChangeLog { from: Some(0), changed: true };
    }

    /// Keeps the later start. If either group has no log, the merged one has none.
    pub(super) fn merge(&mut self, other: &ChangeLog) {
        let from = self.from.zip(other.from).map(|(ours, theirs)| ours.max(theirs));
        self.changed |= from != self.from;
        self.from = from;
    }

    /// Begins the changes of an entry with this number of writes.
    pub(super) fn begin_entry(
        &self,
        descriptor: Option<&Descriptor>,
        history: &History,
        writes: usize,
    ) -> EntryChanges {
        let logged = descriptor.filter(|_| self.from.is_some());
        EntryChanges(logged.map(|descriptor| {
            (ChangeWriter::new(descriptor.shard, writes), history.logged_keyspaces())
        }))
    }

    /// Begins the changes of an import or a resolve with this number of records.
    pub(super) fn begin_import(&self, history: &History, records: usize) -> EntryChanges {
        let begin = |_| (ChangeWriter::for_import(records), history.logged_keyspaces());
        EntryChanges(self.from.map(begin))
    }

    /// Marks the record as changed, if there is one, for writing it to another store.
    pub(super) fn mark_changed(&mut self) {
        self.changed |= self.from.is_some();
    }

    /// Writes the record if it changed, and the store's format unless that is higher.
    pub(super) fn store(&mut self, batch: &mut IndexedBatch, has_higher_format: bool) {
        if !std::mem::take(&mut self.changed) {
            return;
        }
        let Some(from) = self.from else {
            return batch.delete_raw(key::meta(MetaName::CHANGE_LOG));
        };
        let mut out = BytesMut::with_capacity(9);
        out.put_u8(FORMAT_VERSION);
        out.put_u64(from);
        batch.put_meta(MetaName::CHANGE_LOG, out.freeze());
        if !has_higher_format {
            mark_change_log_format(batch);
        }
    }

    pub(super) fn get(reader: &mut Reader) -> Result<ChangeLog, Malformed> {
        if reader.u8()? != FORMAT_VERSION {
            return Err(Malformed("unknown change log record format version"));
        }
        Ok(ChangeLog { from: Some(reader.u64()?), changed: false })
    }
}

impl EntryChanges {
    /// Lists a key that was just written.
    pub(super) fn add(
        &mut self,
        batch: &mut IndexedBatch,
        keyspace: u32,
        key: &[u8],
        version: u64,
    ) {
        if let Some((writer, logged)) = &mut self.0
            && logged.contains(keyspace)
        {
            writer.add(batch, keyspace, key, version);
        }
    }

    /// Adds the entry's remaining records to the batch.
    pub(super) fn finish(self, batch: &mut IndexedBatch) {
        if let Some((writer, _)) = self.0 {
            writer.finish(batch);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_keeps_the_later_start_and_needs_both_logs() {
        let log = |from| ChangeLog { from, changed: false };
        for (ours, theirs, from, changed) in [
            (Some(3), Some(5), Some(5), true),
            (Some(5), Some(3), Some(5), false),
            (Some(5), None, None, true),
            (None, Some(5), None, false),
            (None, None, None, false),
        ] {
            let mut merged = log(ours);
            merged.merge(&log(theirs));
            assert_eq!(merged, ChangeLog { from, changed }, "{ours:?} {theirs:?}");
        }
    }
}
