//! Applies small batches on the state machine's own task, which saves two thread switches.
//!
//! An attempt never blocks: it only tries locks, reads only from memory, and writes only if the
//! store needs no I/O for it. Otherwise a blocking thread takes over, with the same result:
//!
//! - Before evaluation, nothing has changed. Whatever evaluation will read is probed then.
//! - A read that misses anyway discards the batch and the dedup cache, which is not replicated.
//!   Refilling the cache is costly, so this must stay rare.
//! - A batch that the store refuses is handed over whole.
//!
//! Like any cached read, a condition's lookup takes RocksDB's mutex once per thread after a flush.

use std::io;

use bytes::Bytes;
use coracle_proto::append;
use coracle_storage::state::{ReplicaState, WriteAttempt};
use coracle_storage_env::Mutant;
use openraft::EntryPayload;

use super::applied_state::{AppliedState, PreparedBatch};
use crate::apply::GroupState;
use crate::apply::history::physical_ms;
use crate::command::{Action, Change, Command, Step, TimestampedCommand, Write, request_count};
use crate::entry::entry_bytes;
use crate::types::{Entry, Replies};

/// Operations and reads of data keys in an inline batch: about 200 µs, for which the thread's other
/// tasks wait. In larger batches, the thread switches are a small part of the cost.
const OPERATIONS_MAX: usize = 16;
/// Entry bytes in an inline batch, for the same reason.
const BYTES_MAX: usize = 16 << 10;
/// Bytes of a provisional write that count as one more operation.
const OPERATION_BYTES: usize = BYTES_MAX / OPERATIONS_MAX;
/// Locks and records of a group whose steps are applied inline. Such a batch copies their index.
const LOCK_TABLE_MAX: usize = 256;
/// Inline batches after which the task yields, so that a backlog of them holds the thread for at
/// most about 2 ms.
pub(super) const BATCHES_PER_YIELD: u64 = 8;

/// The outcome of an attempt to apply entries inline.
pub(super) enum Attempt {
    /// All entries are applied.
    Applied(Vec<Replies>),
    /// All entries are evaluated; a blocking thread must write the batch.
    Unwritten(Box<PreparedBatch>),
    /// Nothing is applied.
    Declined,
    /// Nothing is applied, and the dedup cache is lost: evaluation failed.
    Discarded,
}

/// Applies `entries`, which must not be empty, as far as that is possible without blocking.
pub(super) fn try_apply(state: &AppliedState, entries: &[Entry]) -> io::Result<Attempt> {
    if !is_short(entries) {
        return Ok(Attempt::Declined);
    }
    // Held to the end, so that this thread never drops the store's last handle.
    let Some(current) = state.0.current.try_write() else { return Ok(Attempt::Declined) };
    let store = current.store.as_ref().filter(|_| current.backlog.is_none());
    let Some(store) = store.filter(|store| is_cheap(store, &current.group, entries)) else {
        return Ok(Attempt::Declined);
    };
    let indexed = store.cached_batch();
    // A blocking thread meets any error other than a miss again, and reports it.
    let Ok(mut prepared) = current.draft()?.evaluate(indexed, entries, None) else {
        return Ok(Attempt::Discarded);
    };
    assert!(prepared.extra_step.is_none(), "writes and steps need no extra step");
    let batch = std::mem::take(&mut prepared.batch);
    let observed = state.0.observers.select(&batch);
    let attempt = prepared.store.try_write(batch).map_err(io::Error::other)?;
    if let WriteAttempt::WouldBlock(batch) = attempt
        && !Mutant::DropsRefusedBatch.enabled()
    {
        prepared.batch = batch;
        return Ok(Attempt::Unwritten(Box::new(prepared)));
    }
    Ok(Attempt::Applied(state.publish(current, prepared, observed)))
}

/// Returns whether the entries are worth decoding, which a blocking thread would do again.
fn is_short(entries: &[Entry]) -> bool {
    let requests = |entry: &Entry| match &entry.payload {
        EntryPayload::Normal(command) => request_count(&command.0),
        _ => 0,
    };
    entries.len() <= OPERATIONS_MAX
        && entries.iter().map(entry_bytes).sum::<usize>() <= BYTES_MAX
        && entries.iter().map(requests).sum::<usize>() <= OPERATIONS_MAX
}

/// Returns whether the entries hold only a few operations on single keys, and the keys and dedup
/// records that they read are in memory.
fn is_cheap(store: &ReplicaState, group: &GroupState, entries: &[Entry]) -> bool {
    let mut probe = Probe { store, group, cost: 0, drawn: Vec::new() };
    entries.iter().all(|entry| {
        let EntryPayload::Normal(command) = &entry.payload else { return false };
        let Ok(decoded) = TimestampedCommand::decode(&command.0) else { return false };
        let now_ms = physical_ms(decoded.timestamp.max(group.clock));
        match decoded.command {
            Command::Writes(writes) => writes.iter().all(|write| probe.write(write, now_ms)),
            Command::Steps(steps) => steps.iter().all(|step| probe.step(step, now_ms)),
            Command::RaiseCeiling => true,
            _ => false,
        }
    })
}

/// The check of one batch. Each method returns whether the batch is still cheap with its argument.
struct Probe<'a> {
    store: &'a ReplicaState,
    group: &'a GroupState,
    /// Operations and reads so far.
    cost: usize,
    /// The keyspace and the counter of each append so far.
    drawn: Vec<(u32, Bytes)>,
}

impl Probe<'_> {
    fn write(&mut self, write: &Write, now_ms: u64) -> bool {
        self.group.dedup.admits_from_cache(&write.id, now_ms) && self.operations(write)
    }

    fn step(&mut self, Step { write, action }: &Step, now_ms: u64) -> bool {
        let locks = self.group.locks();
        if locks.len() + locks.records().len() > LOCK_TABLE_MAX {
            return false;
        }
        match *action {
            Action::Write | Action::Commit { .. } => {
                self.write(write, now_ms) && action.others().iter().all(|it| self.operations(it))
            }
            Action::Prepare { .. } => self.operations(write),
            // Its keys are not in the entry. If its prepare is in this batch, they have counted.
            Action::Resolve { prepared, .. } => {
                locks.get(write.entity(), prepared).is_none_or(|lock| {
                    self.add(lock.bytes() / OPERATION_BYTES)
                        && lock.keys().all(|key| self.key(write.keyspace, key, false))
                })
            }
            Action::CommitRound { .. } | Action::Recall => {
                self.write(write, now_ms)
                    && action.members().iter().all(|it| self.step(&it.commit, now_ms))
            }
            Action::Discard { .. }
            | Action::Inquire { .. }
            | Action::Forget
            | Action::Reserve { .. }
            | Action::Release => self.add(1),
        }
    }

    fn operations(&mut self, write: &Write) -> bool {
        write.operations.iter().all(|operation| match &operation.change {
            // The reply of a get reads an older version, which the cache does not hold.
            Change::Get | Change::DeleteRange(_) | Change::CheckRange(_) => false,
            Change::Append { counter, .. } => self.append(write.keyspace, &operation.key, counter),
            _ => self.key(write.keyspace, &operation.key, operation.reads_key()),
        })
    }

    /// Counts an append, with the key that it gets if only appends change its counter. Any other
    /// key is nearly always new too, so a miss stays rare.
    fn append(&mut self, keyspace: u32, prefix: &[u8], counter: &Bytes) -> bool {
        if !self.key(keyspace, counter, true) {
            return false;
        }
        let reader = self.store.cached_reads().reader(u64::MAX, 1);
        let Ok(found) = reader.get_at(keyspace, counter, u64::MAX) else { return false };
        let stored = match found.filter(|found| !found.is_absent_at(self.group.clock)) {
            Some(found) => str::from_utf8(&found.value).ok().and_then(|it| it.parse::<u64>().ok()),
            None => Some(0),
        };
        let Some(stored) = stored else { return false };
        self.drawn.push((keyspace, counter.clone()));
        let drawn = self.drawn.iter().filter(|it| it.0 == keyspace && it.1 == *counter).count();
        self.key(keyspace, &append::key(prefix, stored.saturating_add(drawn as u64)), true)
    }

    /// Counts an operation on a key. It also `reads` the key if that has index entries to change.
    fn key(&mut self, keyspace: u32, key: &[u8], reads: bool) -> bool {
        let entries = self.group.indexes.of_key(keyspace, key).count();
        let reads = reads || entries > 0;
        self.add(1 + usize::from(reads) + entries)
            && (!reads || self.store.is_small_and_cached(keyspace, key))
    }

    fn add(&mut self, cost: usize) -> bool {
        self.cost += cost;
        self.cost <= OPERATIONS_MAX
    }
}

#[cfg(test)]
mod tests;
