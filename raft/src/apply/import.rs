//! Applies imports, which write another cluster's records with their own versions and expiry times.
//!
//! An import reads no key and stores no result. Each record has one physical key, so a repeated or
//! late import writes what is there already, or a version that a newer one hides.
//!
//! # Why compaction revives nothing
//!
//! Compaction drops a tombstone at or below the GC threshold T, and assumes that no older version
//! appears later. An import is refused unless its position P is at least T. Changes lie above P, and
//! so above that tombstone. A base's record may lie below T, but it is its key's newest version at
//! P, so every newer tombstone lies above T and still exists.
//!
//! To keep the follower from being refused, T waits at the keyspace's highest position, and at 0
//! before its first import. Unlike a hold, this has no time limit. It lasts until `EndImports`.
//!
//! `BeginImports` is the only entry that lowers T, because a standby's first base is older than its
//! groups. No key exists yet. The state is flushed before the next entry, which gives compaction the
//! lower threshold before it can meet an imported key.

use coracle_storage::state::IndexedBatch;

use super::group_state::GroupState;
use super::reply::Outcome;
use crate::command::descriptor::Descriptor;
use crate::command::{Import, ImportRecord};

const NOT_IMPORTING: &str = "the shard accepts no imports: its cluster is no standby";
const ABOVE_BASE: &str = "a base's record has version 0 or is newer than the base";
const BELOW_POSITION: &str = "a change is not newer than the import's position";

/// Makes a group accept imports, unless it has no arc or has done so before.
pub(super) fn begin(state: &mut GroupState) {
    let has_arc = state.descriptor.as_ref().is_some_and(|descriptor| descriptor.arc.is_some());
    if has_arc && state.history.begin_imports() {
        state.change_log.start_for_imports();
    }
}

/// Writes an import's records, or nothing if it is refused.
pub(super) fn apply(batch: &mut IndexedBatch, state: &mut GroupState, import: Import) -> Outcome {
    if let Some(refusal) = refusal(state, &import) {
        return refusal;
    }
    let version = import.highest_version();
    let Import { keyspace, position, is_base, mut records, .. } = import;
    if !is_base {
        // The base covers these. One of them could revive a key that the base lacks.
        let base = state.history.imported_base(keyspace);
        records.retain(|record| record.version > base);
        records.sort_by_key(|record| record.version);
    }
    let mut changes = state.change_log.begin_import(&state.history, records.len());
    for ImportRecord { key, version, put } in &records {
        match put {
            Some((value, expires_at)) => batch.put(keyspace, key, *version, value, *expires_at),
            None => batch.delete(keyspace, key, *version),
        }
        if !is_base {
            changes.add(batch, keyspace, key, *version);
        }
    }
    changes.finish(batch);
    state.history.record_import(keyspace, position, is_base);
    state.clock = state.clock.max(version);
    Outcome::Applied { version, results: Vec::new() }
}

fn refusal(state: &GroupState, import: &Import) -> Option<Outcome> {
    let Import { keyspace, arc: (start, end), position, is_base, .. } = *import;
    let holds_arc = |descriptor: &Descriptor| {
        let ends = [start, end.wrapping_sub(1)];
        descriptor.arc.is_some() && ends.iter().all(|at| descriptor.owns(keyspace, *at))
    };
    if !state.descriptor.as_ref().is_some_and(holds_arc) {
        return Some(Outcome::StaleRoute { descriptor: state.descriptor.clone() });
    }
    if !state.history.is_importing() {
        return Some(Outcome::Invalid { why: NOT_IMPORTING });
    }
    if let Some(lock) = state.locks().in_keyspace(keyspace).next() {
        return Some(Outcome::Locked { entity: lock.entity });
    }
    let (versions, why) = match is_base {
        true => (1..=position, ABOVE_BASE),
        false => (position.saturating_add(1)..=u64::MAX, BELOW_POSITION),
    };
    if import.records.iter().any(|record| !versions.contains(&record.version)) {
        return Some(Outcome::Invalid { why });
    }
    let base = state.history.imported_base(keyspace);
    let oldest = state.history.threshold(keyspace).max(base);
    // Changes up to the newest base are skipped, so they need no history below it.
    let needed = if is_base { position } else { position.max(base) };
    (needed < oldest).then_some(Outcome::ImportTooOld { oldest })
}
