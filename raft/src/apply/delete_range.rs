//! Applies a delete-range: selects its keys, determines where it ends, and builds its result. The
//! leader chooses the range and limits before proposing.
//!
//! # Determinism
//!
//! Every replica must delete the same keys, regardless of compaction or replay. Deleted and
//! superseded versions exist on some replicas only, so they must not be counted. The scan stops
//! only at the end of the range or at the limit of keys that are *live* at the write's version, not
//! newer than its fence, and inside the arc. These are the same on all replicas.
//!
//! Apply therefore cannot bound the dead versions that it skips; the leader does. Before proposing,
//! it scans its own state and ends the step where the version budget runs out. The entry carries
//! that end key. A replica that has compacted less is slower but gets the same result. Writes
//! between the leader's scan and apply are skipped uncounted if they are above the fence; the
//! proposer's queue bounds their size.
//!
//! The end key is stored in the result, because another leader might choose a different one for a
//! retry.
//!
//! # The fence
//!
//! A step carries a version, the fence, and ignores keys written above it. The step applies only at
//! a higher version, after which the group never assigns a version at or below the fence. So no key
//! in the covered range is ever again as old as the fence: a repeated or delayed step, under any
//! id, deletes nothing written since.
//!
//! # Entity locks
//!
//! A range within one entity meets any lock on it. A range across entities meets only the locks of
//! the keys that it would delete, and provisional writes in it that may yet get a version at or
//! below the fence. Otherwise steady batches anywhere in the shard would hold it up for good.

use bytes::Bytes;
use coracle_storage::state::{IndexedBatch, KeyRange, ScanItem};
use coracle_storage_env::Mutant;

use super::group_state::GroupState;
use super::key_writer::KeyWriter;
use super::reply::ApplyError;
use super::result::Verdict;
use crate::command::descriptor::Descriptor;
use crate::command::{Change, DeleteRange, Entity, Lifetime, NO_FENCE, Write};
use crate::locks::Locks;

const NOT_ALONE: &str = "a delete-range must be the only operation and have no condition";
const NO_LIMIT: &str = "a delete-range's key limit must be at least 1";

/// Returns the delete-range of a valid write, if it has one.
pub(super) fn of(request: &Write) -> Option<&DeleteRange> {
    request.operations.iter().find_map(|operation| match &operation.change {
        Change::DeleteRange(range) => Some(range),
        _ => None,
    })
}

/// Validates a delete-range independently of the state.
pub(super) fn invalid_reason(request: &Write) -> Option<&'static str> {
    let range = of(request)?;
    let alone = request.operations.len() == 1 && request.operations[0].condition.is_none();
    if !alone {
        Some(NOT_ALONE)
    } else if range.limit == 0 {
        Some(NO_LIMIT)
    } else {
        None
    }
}

/// Returns whether a delete-range's fence is at or above the version that it would get. Never true
/// for a duplicate: the group clock has passed its fence.
pub(super) fn is_fence_ahead(request: &Write, version: u64) -> bool {
    of(request).is_some_and(|range| range.fence != NO_FENCE && range.fence >= version)
}

/// Evaluates a delete-range at its version and, if it succeeds, writes its tombstones. Yields the
/// entity instead if it meets a lock.
pub(super) fn evaluate(
    batch: &mut IndexedBatch,
    writer: &mut KeyWriter,
    state: &GroupState,
    request: &Write,
    range: &DeleteRange,
    version: u64,
) -> Result<Result<Verdict, Entity>, ApplyError> {
    let descriptor = state.descriptor.as_ref().expect("a serving group has a descriptor");
    let limit = range.limit as usize;
    // An atomic delete-range reads one extra key to detect that it exceeds the limit.
    let keys_max = limit.saturating_add(usize::from(range.atomic));
    let keys = live_keys(batch, writer, descriptor, (request, range), version, keys_max)?;
    if let Some(entity) = locked_entity(state.locks(), request, range, &keys) {
        return Ok(Err(entity));
    }
    if range.atomic && keys.len() > limit {
        return Ok(Ok(Verdict::RangeTooLarge { limit: range.limit }));
    }
    let next = match keys.last() {
        Some(last) if !range.atomic && keys.len() == limit => next_key(&last.key),
        _ => range.end.clone(),
    };
    let skipped = usize::from(Mutant::LeavesFirstKeys.enabled() && keys.len() == limit);
    for ScanItem { key, value, expires_at_version, .. } in &keys[skipped..] {
        let old = (!Mutant::DeleteRangeKeepsEntries.enabled())
            .then_some((&value[..], *expires_at_version));
        writer.replace(batch, (request.keyspace, key), old, (None, Lifetime::FOREVER), version);
    }
    Ok(Ok(Verdict::RangeDeleted { deleted: keys.len() as u32, next, arc: descriptor.arc }))
}

/// Returns an entity whose lock keeps out the deletion of `keys`.
fn locked_entity(
    locks: &Locks,
    request: &Write,
    range: &DeleteRange,
    keys: &[ScanItem],
) -> Option<Entity> {
    if locks.is_empty() || Mutant::DeletesPastLocks.enabled() {
        return None;
    }
    let is_locked = |entity: &Entity| locks.on(*entity).next().is_some();
    let Some(hashing) = range.hashing else { return Some(request.entity()).filter(is_locked) };
    let (keyspace, start) = (request.keyspace, &request.operations[0].key);
    let in_range = |key: &Bytes| key >= start && (range.end.is_empty() || *key < range.end);
    let mut older = locks.in_keyspace(keyspace).filter(|lock| lock.version < range.fence);
    let mut deleted =
        keys.iter().map(|it| Entity { keyspace, position: hashing.position(keyspace, &it.key) });
    let writing = older.find(|lock| lock.keys().any(in_range));
    writing.map(|lock| lock.entity).or_else(|| deleted.find(is_locked))
}

/// Returns the first keys of the range that are live at `version`, not newer than the fence, and
/// inside the arc. They have their values only if `writer` needs them.
fn live_keys(
    batch: &mut IndexedBatch,
    writer: &KeyWriter,
    descriptor: &Descriptor,
    (request, range): (&Write, &DeleteRange),
    version: u64,
    keys_max: usize,
) -> Result<Vec<ScanItem>, ApplyError> {
    let start = &request.operations[0].key;
    let mut keys = Vec::new();
    if !range.end.is_empty() && range.end <= *start {
        return Ok(keys);
    }
    let end = (!range.end.is_empty()).then(|| range.end.to_vec());
    let reader = batch.reader()?;
    let keyspace = request.keyspace;
    let found = reader.scan(keyspace, KeyRange { start: start.to_vec(), end }, false, version)?;
    for found in found {
        let mut found = found?;
        if found.version > range.fence {
            continue;
        }
        let owned = |owned: &crate::command::KeyHashing| {
            descriptor.owns(keyspace, owned.position(keyspace, &found.key))
        };
        if range.hashing.as_ref().is_none_or(owned) {
            if !writer.needs_old(keyspace, &found.key) {
                found.value = Bytes::new();
            }
            keys.push(found);
            if keys.len() == keys_max {
                break;
            }
        }
    }
    Ok(keys)
}

/// Returns the smallest key greater than `key`.
fn next_key(key: &Bytes) -> Bytes {
    let mut next_key = Vec::with_capacity(key.len() + 1);
    next_key.extend_from_slice(key);
    next_key.push(0);
    next_key.into()
}
