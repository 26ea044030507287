//! Lists the reads that the evaluation of entries will make, so that a slow store can load them in
//! parallel. A wrong list would only cost time.

use std::iter::once;

use bytes::Bytes;
use coracle_storage::state::{Lookup, Wanted};
use openraft::EntryPayload;

use super::AppliedState;
use crate::apply::{GroupState, Indexes};
use crate::command::{Action, Change, Command, TimestampedCommand, Write};
use crate::locks::Locks;
use crate::types::Entry;

/// Lookups of one write that are loaded before it is proposed. Apply overlaps further ones.
const COLD_LOOKUPS_MAX: usize = 32;

impl AppliedState {
    /// Returns the first lookups of a write that may have to wait for a slow disk. Never blocks.
    pub(crate) fn cold_lookups(&self, write: &Write, action: &Action) -> Vec<Lookup> {
        if !self.are_misses_slow() {
            return Vec::new();
        }
        let is_cold =
            |it: &Lookup| it.wants != Wanted::Newest || !self.has_row(it.keyspace, &it.key);
        let all = of_step(write, action, &self.indexes(), &self.locks());
        all.into_iter().filter(is_cold).take(COLD_LOOKUPS_MAX).collect()
    }

    /// Loads lookups into the caches, unless the store is closed. Blocks, but not for a throttled
    /// write, during which one shard's loads would hold all threads that read the node's disk.
    pub(crate) fn load(&self, lookups: Vec<Lookup>) {
        if let Some(prefetcher) = self.current_prefetcher() {
            prefetcher.load(lookups);
        }
    }
}

/// Returns the lookups of these entries in order, for a group in this state. It decodes an entry
/// only when it gets there.
pub(super) fn lookups(
    entries: &[Entry],
    group: &GroupState,
) -> impl Iterator<Item = Lookup> + Send + use<> {
    let commands = entries.iter().filter_map(|entry| match &entry.payload {
        EntryPayload::Normal(command) => Some(command.0.clone()),
        _ => None,
    });
    let (indexes, locks) = (group.indexes.clone(), group.locks().clone());
    Vec::from_iter(commands).into_iter().flat_map(move |command| match TimestampedCommand::decode(
        &command,
    )
    .map(|decoded| decoded.command)
    {
        Ok(Command::Writes(writes)) => {
            writes.iter().flat_map(|write| of_write(write, &indexes)).collect()
        }
        Ok(Command::Steps(steps)) => {
            steps.iter().flat_map(|it| of_step(&it.write, &it.action, &indexes, &locks)).collect()
        }
        _ => Vec::new(),
    })
}

/// A resolve whose lock is newer than `locks` finds its keys among those of its prepare.
fn of_step(write: &Write, action: &Action, indexes: &Indexes, locks: &Locks) -> Vec<Lookup> {
    let Action::Resolve { prepared, .. } = *action else {
        return once(write).chain(action.carried()).flat_map(|it| of_write(it, indexes)).collect();
    };
    let keys = locks.get(write.entity(), prepared).into_iter().flat_map(|lock| lock.keys());
    let read = keys.filter(|key| indexes.covers(write.keyspace, key));
    read.map(|key| lookup(write, key, Wanted::Newest)).collect()
}

fn of_write(write: &Write, indexes: &Indexes) -> impl Iterator<Item = Lookup> {
    write.operations.iter().filter_map(move |operation| {
        let key = &operation.key;
        match &operation.change {
            Change::CheckRange(_) => Some(lookup(write, key, Wanted::RangeStart)),
            // Its numbered key is not known yet. That key is nearly always new, and a bloom filter
            // says so.
            Change::Append { counter, .. } => Some(lookup(write, counter, Wanted::Newest)),
            _ => {
                let reads_old = operation.replaces_key() && indexes.covers(write.keyspace, key);
                (operation.reads_key() || reads_old).then(|| lookup(write, key, Wanted::Newest))
            }
        }
    })
}

fn lookup(write: &Write, key: &Bytes, wants: Wanted) -> Lookup {
    Lookup { keyspace: write.keyspace, key: key.clone(), wants }
}
