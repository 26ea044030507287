//! Applies small batches on the state machine's own task, which saves two thread switches.
//!
//! An attempt never blocks: it only tries locks, reads only from memory, and writes only if the
//! store needs no I/O for it. Otherwise a blocking thread takes over, with the same result:
//!
//! - Before evaluation, nothing has changed.
//! - A read that misses during evaluation discards the batch and the dedup cache, which is not
//!   replicated. Refilling the cache is costly, so data keys are probed first and such misses are
//!   rationed.
//! - A batch that the store refuses is handed over whole.

use std::io;

use coracle_storage::state::{ReplicaState, WriteAttempt};
use openraft::EntryPayload;

use super::applied_state::{AppliedState, PreparedBatch, entry_bytes};
use crate::command::{Change, Command, TimestampedCommand};
use crate::types::{Entry, Replies};

/// Operations and reads of data keys in an inline batch: about 200 µs, for which the thread's other
/// tasks wait. In larger batches, the thread switches are a small part of the cost.
const OPERATIONS_MAX: usize = 16;
/// Entry bytes in an inline batch, for the same reason.
const BYTES_MAX: usize = 16 << 10;
/// Batches per loss of the dedup cache, in the long run. With more losses, batches go to a blocking
/// thread without an attempt.
const BATCHES_PER_MISS: u32 = 128;
/// Losses in a row that are tolerated, as after a start with an empty block cache.
const MISSES_MAX: u32 = 4;

/// The outcome of an attempt to apply entries inline.
pub(super) enum Attempt {
    /// All entries are applied.
    Applied(Vec<Replies>),
    /// All entries are evaluated; a blocking thread must write the batch.
    Unwritten(Box<PreparedBatch>),
    /// Nothing is applied.
    Declined,
}

/// One state machine's inline applies.
#[derive(Default)]
pub(super) struct Inline {
    /// Rises by [`BATCHES_PER_MISS`] with each loss of the dedup cache, and falls with each batch.
    debt: u32,
}

impl Inline {
    /// Applies `entries`, which must not be empty, as far as that is possible without blocking.
    pub(super) fn apply(&mut self, state: &AppliedState, entries: &[Entry]) -> io::Result<Attempt> {
        self.debt = self.debt.saturating_sub(1);
        if self.debt > (MISSES_MAX - 1) * BATCHES_PER_MISS || !is_short(entries) {
            return Ok(Attempt::Declined);
        }
        // Held to the end, so that this thread never drops the store's last handle.
        let Some(current) = state.0.current.try_write() else { return Ok(Attempt::Declined) };
        let store = current.store.as_ref().filter(|_| current.backlog.is_none());
        let Some(store) = store.filter(|store| is_cheap(store, entries)) else {
            return Ok(Attempt::Declined);
        };
        let indexed = store.cached_batch();
        // A blocking thread meets any error other than a miss again, and reports it.
        let Ok(mut prepared) = current.draft()?.evaluate(indexed, entries, None) else {
            self.debt += BATCHES_PER_MISS;
            return Ok(Attempt::Declined);
        };
        assert!(prepared.extra_step.is_none(), "writes need no extra step");
        let batch = std::mem::take(&mut prepared.batch);
        let attempt = prepared.store.try_write(batch).map_err(io::Error::other)?;
        if let WriteAttempt::WouldBlock(batch) = attempt {
            prepared.batch = batch;
            return Ok(Attempt::Unwritten(Box::new(prepared)));
        }
        Ok(Attempt::Applied(state.publish(current, prepared)))
    }
}

fn is_short(entries: &[Entry]) -> bool {
    entries.len() <= OPERATIONS_MAX && entries.iter().map(entry_bytes).sum::<usize>() <= BYTES_MAX
}

/// Returns whether the entries hold only a few operations on single keys, and the keys that they
/// read are in memory.
fn is_cheap(store: &ReplicaState, entries: &[Entry]) -> bool {
    let mut cost = 0;
    for entry in entries {
        let EntryPayload::Normal(command) = &entry.payload else { return false };
        let writes = match TimestampedCommand::decode(&command.0).map(|decoded| decoded.command) {
            Ok(Command::Writes(writes)) => writes,
            Ok(Command::RaiseCeiling) => continue,
            _ => return false,
        };
        cost += writes.iter().map(|write| write.operations.len()).sum::<usize>();
        for write in &writes {
            for operation in &write.operations {
                let reads = match operation.change {
                    Change::Put { .. } | Change::Delete | Change::Check => {
                        operation.condition.is_some()
                    }
                    Change::Increment { .. } | Change::IncrementKeepTtl { .. } => true,
                    Change::DeleteRange(_) => return false,
                };
                cost += usize::from(reads);
                if cost > OPERATIONS_MAX
                    || (reads && !store.is_small_and_cached(write.keyspace, &operation.key))
                {
                    return false;
                }
            }
        }
    }
    true
}

#[cfg(test)]
mod tests;
