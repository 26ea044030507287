//! Applies imports, which write the records of a backup with given versions and expiry times.
//!
//! An import reads no key and stores no result. Each record has one physical key, so a repeated or
//! late import writes what is there already, or a version that a newer one hides. Nor does it
//! write index entries, so its keyspace's indexes must be filled anew (`indexes`).
//!
//! A key's versions may arrive in any order until the GC threshold passes them. The store's
//! `filter` explains how a compaction that picked its files earlier allows for that.
//!
//! # A standby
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
//!
//! # A restore
//!
//! All records of a restore's import have one recent version, which must lie above T. Every
//! tombstone that could hide one of them therefore still exists. T does not wait.
//!
//! The import also names the revision of its keyspace, which every change of the fence raises. Once
//! the group has another revision, it refuses the imports of that run. A run begins with an import
//! without records on every shard, and takes its versions from above the replies, so they exceed
//! whatever earlier runs and clients have written. Each import moves the group clock past its own
//! version, so later writes hide its records and all their copies.
//!
//! The records stay out of the change log, which then counts as complete only above the group clock.
//! Its readers thus learn of the gap however the keyspace is opened.

use coracle_storage::state::IndexedBatch;
use coracle_storage_env::Mutant;

use super::group_state::GroupState;
use super::reply::{ApplyError, EntryContext, Outcome};
use crate::command::{Import, ImportKind, ImportRecord};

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
pub(super) fn apply(
    batch: &mut IndexedBatch,
    state: &mut GroupState,
    context: &EntryContext,
    import: Import,
) -> Result<Outcome, ApplyError> {
    if let Some(refusal) = refusal(state, &import) {
        return Ok(refusal);
    }
    if !import.records.is_empty() {
        state.indexes.invalidate(import.keyspace);
    }
    let version = match import.is_restore() {
        true => write_for_restore(batch, state, context, &import)?,
        false => write_for_standby(batch, state, import),
    };
    state.clock = state.clock.max(version);
    Ok(Outcome::Applied { version, results: Vec::new() })
}

/// Returns a new version. A replica whose clock has reached it has the records, so the version at
/// which the keyspace opens tells a stale replica from a complete one.
fn write_for_restore(
    batch: &mut IndexedBatch,
    state: &mut GroupState,
    context: &EntryContext,
    import: &Import,
) -> Result<u64, ApplyError> {
    let version = context.next_version(state.clock.max(import.position))?;
    batch.reserve(import.records.len());
    import.records.iter().for_each(|record| write(batch, import.keyspace, record));
    if !import.records.is_empty() {
        state.history.skip_log(import.keyspace, version);
    }
    Ok(version)
}

/// Returns the import's highest version.
fn write_for_standby(batch: &mut IndexedBatch, state: &mut GroupState, import: Import) -> u64 {
    let (version, is_base) = (import.highest_version(), import.kind == ImportKind::Base);
    let Import { keyspace, position, mut records, .. } = import;
    if !is_base {
        // The base covers these. One of them could revive a key that the base lacks.
        let base = state.history.imported_base(keyspace);
        records.retain(|record| record.version > base);
        records.sort_by_key(|record| record.version);
    }
    let mut changes = state.change_log.begin_import(&state.history, records.len());
    for record in &records {
        write(batch, keyspace, record);
        if !is_base {
            changes.add(batch, keyspace, &record.key, record.version);
        }
    }
    changes.finish(batch);
    state.history.record_import(keyspace, position, is_base);
    version
}

fn write(batch: &mut IndexedBatch, keyspace: u32, record: &ImportRecord) {
    let ImportRecord { key, version, put } = record;
    match put {
        Some((value, expires_at)) => batch.put(keyspace, key, *version, value, *expires_at),
        None => batch.delete(keyspace, key, *version),
    }
}

fn refusal(state: &GroupState, import: &Import) -> Option<Outcome> {
    let keyspace = import.keyspace;
    let is_current = match import.kind {
        // Without settings, the group could not record the gap in the change log.
        ImportKind::Restore { revision } => {
            revision != 0 && revision == state.history.revision(keyspace)
        }
        ImportKind::Changes | ImportKind::Base => true,
    };
    if !is_current || !state.descriptor.as_ref().is_some_and(|it| import.lies_in(it)) {
        return Some(Outcome::StaleRoute { descriptor: state.descriptor.clone() });
    }
    if !import.is_restore() && !state.history.is_importing() {
        return Some(Outcome::Invalid { why: NOT_IMPORTING });
    }
    if let Some(lock) = state.locks().in_keyspace(keyspace).next() {
        return Some(Outcome::Locked { entity: lock.entity });
    }
    if !import.is_restore() {
        return refusal_for_standby(state, import);
    }
    let threshold = state.history.threshold(keyspace);
    let is_too_old = !import.records.is_empty() && import.position <= threshold;
    (is_too_old && !Mutant::ImportPassesThreshold.enabled())
        .then_some(Outcome::ImportTooOld { oldest: threshold + 1 })
}

fn refusal_for_standby(state: &GroupState, import: &Import) -> Option<Outcome> {
    let Import { keyspace, position, .. } = *import;
    let is_base = import.kind == ImportKind::Base;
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
