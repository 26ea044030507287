//! Writes a key with all that must change beside it: the change log, and its index entries.
//! Only imports write keys in another way.
//!
//! A write compares the entries of the key's old value with those of the new one, and stores the
//! difference at its own version. So a read at any version finds the entries of that version. An
//! entry that stays is written again if the key's expiry changes. The entries of an expired value
//! need no tombstones, because they have expired with it.
//!
//! An entry does not have its key's version, or every put would rewrite all of its entries.

use coracle_proto::index::{self, hidden_keyspace};
use coracle_storage::state::IndexedBatch;
use coracle_storage_env::Mutant;

use super::change_log::EntryChanges;
use super::group_state::GroupState;
use super::index_state::Indexes;
use super::reply::ApplyError;
use crate::command::Lifetime;
use crate::locks::Lock;

/// A key's value with the version at which it expires, or 0 for never. `None` if it is absent.
pub(super) type Stored<'a> = Option<(&'a [u8], u64)>;

/// The writer of the keys of one log entry, or of one resolve.
pub(super) struct KeyWriter {
    changes: EntryChanges,
    indexes: Indexes,
    /// The version by which an old value must not have expired, if that is above the write's.
    horizon: u64,
}

impl KeyWriter {
    /// Begins an entry with this number of writes.
    pub(super) fn for_entry(state: &GroupState, writes: usize) -> KeyWriter {
        let changes =
            state.change_log.begin_entry(state.descriptor.as_ref(), &state.history, writes);
        KeyWriter { changes, indexes: state.indexes.clone(), horizon: 0 }
    }

    /// Begins the resolve of a lock.
    pub(super) fn for_resolve(state: &GroupState, lock: &Lock) -> KeyWriter {
        // Other change records of this shard may begin at the same version, as with imports.
        let changes = state.change_log.begin_import(&state.history, lock.writes.len());
        let is_skipped = Mutant::ResolveSkipsEntries.enabled();
        let indexes = if is_skipped { Indexes::default() } else { state.indexes.clone() };
        // The commit version may lie below the GC threshold. Only some replicas still have a value
        // that has expired between the two, and no read can see its entries.
        KeyWriter { changes, indexes, horizon: state.history.threshold(lock.entity.keyspace) }
    }

    /// Returns whether [`KeyWriter::replace`] needs this key's old value.
    pub(super) fn needs_old(&self, keyspace: u32, key: &[u8]) -> bool {
        self.indexes.covers(keyspace, key)
    }

    /// Writes a value, or a tombstone if there is none or its lifetime is over.
    pub(super) fn write(
        &mut self,
        batch: &mut IndexedBatch,
        (keyspace, key): (u32, &[u8]),
        (value, lifetime): (Option<&[u8]>, Lifetime),
        version: u64,
    ) -> Result<(), ApplyError> {
        let old = match self.needs_old(keyspace, key) {
            true => batch.get_at(keyspace, key, version)?,
            false => None,
        };
        let old = old.as_ref().filter(|old| !old.is_absent_at(version.max(self.horizon)));
        let old = old.map(|old| (&old.value[..], old.expires_at_version));
        self.replace(batch, (keyspace, key), old, (value, lifetime), version);
        Ok(())
    }

    /// Like [`KeyWriter::write`], for a caller that knows the key's live value.
    pub(super) fn replace(
        &mut self,
        batch: &mut IndexedBatch,
        (keyspace, key): (u32, &[u8]),
        old: Stored<'_>,
        (value, lifetime): (Option<&[u8]>, Lifetime),
        version: u64,
    ) {
        let value = value.filter(|_| !lifetime.is_over_at(version));
        let new = value.map(|value| (value, lifetime.expiry(version)));
        match new {
            Some((value, expires_at)) => batch.put(keyspace, key, version, value, expires_at),
            None => batch.delete(keyspace, key, version),
        }
        self.changes.add(batch, keyspace, key, version);
        if self.indexes.covers(keyspace, key) && old != new {
            self.replace_entries(batch, (keyspace, key), [old, new], version);
        }
    }

    /// Adds the remaining records of the change log to the batch.
    pub(super) fn finish(self, batch: &mut IndexedBatch) {
        self.changes.finish(batch);
    }

    fn replace_entries(
        &self,
        batch: &mut IndexedBatch,
        (keyspace, key): (u32, &[u8]),
        states: [Stored<'_>; 2],
        version: u64,
    ) {
        let entries = |(value, expires_at): (&[u8], u64)| {
            (index::entries(self.indexes.of_key(keyspace, key), key, value), expires_at)
        };
        let [(old, old_expiry), (new, expiry)] =
            states.map(|it| it.map(entries).unwrap_or_default());
        let hidden = hidden_keyspace(keyspace);
        for entry in old.iter().filter(|it| !new.contains(it) && !Mutant::KeepsOldEntries.enabled())
        {
            batch.delete(hidden, entry, version);
        }
        let keeps_expiry = old_expiry == expiry || Mutant::EntriesKeepExpiry.enabled();
        let expiry = if Mutant::EntriesNeverExpire.enabled() { 0 } else { expiry };
        for entry in new.iter().filter(|_| old.is_empty() || !Mutant::SkipsNewEntries.enabled()) {
            // While the index fills, an entry that stays may be missing. A step then writes it.
            if !(keeps_expiry && old.contains(entry)) {
                batch.put(hidden, entry, version, b"", expiry);
            }
        }
    }
}
