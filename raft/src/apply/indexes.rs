//! Plans and applies the steps that fill an index, or delete its entries.
//!
//! An *entry* is a record without a value in the keyspace's hidden twin (`coracle_proto::index`).
//! It lies in the shard of its key and expires with it. `key_writer` keeps it current.
//!
//! Definitions arrive with a keyspace's settings. On each shard, an index then passes three phases:
//!
//! | phase | its steps | writes | queries |
//! |---|---|---|---|
//! | clearing | delete whatever is stored under its id | ignore it | fail |
//! | filling | write the entries of the live keys | change its entries | fail |
//! | filled | | change its entries | succeed, from the version of the last step |
//!
//! An index begins clearing whenever its entries may be wrong: when it is new or dropped, after an
//! import, and after a merge with a group whose writes have ignored it. A dropped index ends there.
//! Both halves of a split continue at their parent's key, and a merge at the lower of the two.
//!
//! # Bounded work
//!
//! As in a delete-range, apply counts only live keys inside the arc, which are the same on all
//! replicas. The leader bounds the rest by choosing the step's end in its own store.
//!
//! # Locks
//!
//! A step writes at a new version of its own, but a resolve writes below that. Let a batch change a
//! key's field from `a` to `b`:
//!
//! ```text
//! version  entry of the log                 written
//! 100      prepare: locks the key's entity
//! 130      step: reads `a`                  entry `a` at 100, and not at 130
//! 140      resolve of a commit at 120       at 120: the key, entry `b`, a tombstone of entry `a`
//! ```
//!
//! An entry at 130 would outlive its tombstone. So a step writes a locked entity's entries at the
//! lock's version, since which its keys have not changed. It therefore never waits, and no busy
//! entity can hold up a fill.

use std::ops::ControlFlow;

use bytes::Bytes;
use coracle_proto::index::{self, hidden_keyspace};
use coracle_storage::Error as StorageError;
use coracle_storage::state::{IndexedBatch, KeyRange, ScanItem, SliceRequest, View, read_slice};
use coracle_storage_env::Mutant;

use super::group_state::GroupState;
use super::index_state::{IndexState, Indexes, Phase};
use super::reply::{ApplyError, EntryContext};
use crate::command::{Entity, IndexStep, KeyHashing};

/// Keys or entries in one step: a few milliseconds of apply, for which the shard's writes wait.
pub const INDEX_STEP_KEYS: u32 = 1_000;
/// Bytes after which a step begins no further key. The leader counts all that it has stored, and
/// apply the live keys and values.
const STEP_BYTES: usize = 1 << 20;

/// A live key or entry inside the arc, with the version at which a step writes for it.
type Found = (ScanItem, u64);

impl Indexes {
    /// Plans an index's next step of up to `keys_max` keys; `None` if it needs none. `view` and
    /// `clock` belong to the same state as `self`. Blocks.
    pub fn next_step(
        &self,
        (view, clock): (&dyn View, u64),
        (keyspace, id): (u32, u32),
        keys_max: u32,
    ) -> Result<Option<IndexStep>, StorageError> {
        let (clears, start) = match self.state(keyspace, id).map(|state| &state.phase) {
            Some(Phase::Clearing(next)) => (true, next.clone()),
            Some(Phase::Filling(next)) => (false, next.clone()),
            Some(Phase::Filled(_)) | None => return Ok(None),
        };
        let limit = keys_max.clamp(1, INDEX_STEP_KEYS);
        let step = IndexStep { keyspace, index: id, clears, start, end: Bytes::new(), limit };
        let (keyspace, range) = range_of(&step);
        let is_inside = |key: &[u8]| range.end.as_deref().is_none_or(|end| key < end);
        let bytes_max = STEP_BYTES as u64;
        let request = SliceRequest { keyspace, from: &range.start, version: clock, bytes_max };
        let mut keys = 0;
        let slice = read_slice(view, request, |live| {
            keys += 1;
            match keys < limit && is_inside(live.key) {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            }
        })?;
        let end = slice.next.filter(|next| is_inside(next)).unwrap_or_default();
        Ok(Some(IndexStep { end: end.into(), ..step }))
    }
}

/// Applies a step at a new version, unless its index has moved on.
pub(super) fn step(
    batch: &mut IndexedBatch,
    state: &mut GroupState,
    context: &EntryContext,
    step: &IndexStep,
) -> Result<(), ApplyError> {
    let phase_at = |next| if step.clears { Phase::Clearing(next) } else { Phase::Filling(next) };
    let planned = phase_at(step.start.clone());
    let current = state.indexes.state(step.keyspace, step.index).filter(|it| it.phase == planned);
    let Some((current, hashing)) = current.zip(state.indexes.hashing(step.keyspace)) else {
        return Ok(());
    };
    let (definition, mut keys_read) = (current.definition.clone(), current.keys_read);
    let version = context.next_version(state.clock)?;
    state.clock = version;

    let (found, next) = select(batch, state, step, hashing)?;
    let hidden = hidden_keyspace(step.keyspace);
    batch.reserve(found.len());
    if let Some(index) = definition.as_deref().filter(|_| !step.clears) {
        keys_read += found.len() as u64;
        let skipped = usize::from(Mutant::FillSkipsKeys.enabled() && next.is_some());
        for (ScanItem { key, value, expires_at_version, .. }, at) in found.iter().skip(skipped) {
            if let Some(entry) = index.entry(key, value) {
                batch.put(hidden, &entry, *at, b"", *expires_at_version);
            }
        }
    } else {
        found.iter().for_each(|(entry, at)| batch.delete(hidden, &entry.key, *at));
    }

    let phase = match (next, step.clears) {
        (Some(next), _) => Some(phase_at(next)),
        (None, true) => definition.is_some().then_some(Phase::Filling(Bytes::new())),
        (None, false) => Some(Phase::Filled(version)),
    };
    let after = phase.map(|phase| IndexState { definition, phase, keys_read });
    state.indexes.set_state(step.keyspace, step.index, after);
    Ok(())
}

/// Returns what a step handles at the group clock, and the start of the next unless the phase ends.
fn select(
    batch: &mut IndexedBatch,
    state: &GroupState,
    step: &IndexStep,
    hashing: KeyHashing,
) -> Result<(Vec<Found>, Option<Bytes>), ApplyError> {
    let (keyspace, (scanned, range)) = (step.keyspace, range_of(step));
    let (reader, mut found, mut bytes) = (batch.reader()?, Vec::new(), 0);
    for item in reader.scan(scanned, range, false, state.clock)? {
        let item = item?;
        let key = if step.clears { index::key_of(&item.key) } else { Some(&item.key[..]) };
        let position = hashing.position(keyspace, key.unwrap_or_default());
        if !state.descriptor.as_ref().is_some_and(|it| it.owns(keyspace, position)) {
            continue;
        }
        if found.len() >= step.limit as usize || bytes >= STEP_BYTES {
            return Ok((found, Some(item.key)));
        }
        let lock = state.locks().on(Entity { keyspace, position }).find(|lock| lock.is_write());
        let lock = lock.filter(|_| !Mutant::FillsPastLocks.enabled());
        bytes += item.key.len() + item.value.len();
        found.push((item, lock.map_or(state.clock, |lock| lock.version)));
    }
    // A slice of the command would keep its whole entry in memory.
    Ok((found, (!step.end.is_empty()).then(|| Bytes::copy_from_slice(&step.end))))
}

/// Returns the keyspace and the range that a step reads.
fn range_of(step: &IndexStep) -> (u32, KeyRange) {
    let (start, end) = (step.start.to_vec(), (!step.end.is_empty()).then(|| step.end.to_vec()));
    if !step.clears {
        return (step.keyspace, KeyRange { start, end });
    }
    let all = index::range_of(step.index);
    let range = KeyRange { start: start.max(all.start), end: end.or(Some(all.end)) };
    (hidden_keyspace(step.keyspace), range)
}
