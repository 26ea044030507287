//! Applies a restore's reports and its cancellation to the records, and closes and opens keyspaces
//! for operators. After a refusal the caller discards the records.

use coracle_proto::reason::Fault;
use coracle_proto::shard_map::DEFAULT_KEYSPACE_NAME;
use coracle_proto::{limits, v1};
use v1::{OperationState, RestoreStep, UpdateRestoreRequest};

use super::checks::{
    Context, check_name, check_running, conflict, unknown_keyspace, unknown_restore,
};
use super::record::{Restore, Restores};
use crate::records::mark_deleted;

/// Erasures in a report, which one batch records. Beyond it: `INVALID_ARGUMENT`.
const ERASURES_MAX: usize = limits::BATCH_OPERATIONS_MAX;
/// Size of a SHA-256 hash.
const PREFIX_HASH_BYTES: usize = 32;

/// Returns whether a report would open keyspaces, and so needs a version for [`update`].
pub(super) fn opens_keyspaces(restores: &Restores, request: &UpdateRestoreRequest) -> bool {
    let is_run = |it: &Restore| (it.job.id, it.fence) == (request.id, request.fence);
    request.step() == RestoreStep::Finish
        && restores.list.iter().any(|it| is_run(it) && !it.has_ended() && !it.is_in_place())
}

/// Applies a run's report, and returns the job. Repeating the last step of a run changes nothing.
/// Keyspaces that it opens are readable from the version `readable_from`.
pub(super) fn update(
    map: &mut v1::ShardMap,
    restores: &mut Restores,
    request: &UpdateRestoreRequest,
    readable_from: u64,
    ctx: Context<'_>,
) -> Result<v1::Job, Fault> {
    limits::check_update_restore(request)?;
    let state = match request.step() {
        RestoreStep::Progress => OperationState::Running,
        RestoreStep::Pause => OperationState::Paused,
        RestoreStep::Finish => OperationState::Done,
        RestoreStep::Abandon => OperationState::Failed,
        RestoreStep::Unspecified => {
            return Err(Fault::invalid("step", "the step is missing or unknown to this version"));
        }
    };
    let restore = restores.find_mut(request.id).ok_or_else(|| unknown_restore(request.id))?;
    restore.named_keyspaces().try_for_each(|(id, name)| ctx.authorize(Some(id), name))?;
    if restore.has_ended() && (restore.fence, restore.job.state()) == (request.fence, state) {
        return Ok(restore.job.clone());
    }
    check_running(restore, request.fence)?;
    match request.step() {
        RestoreStep::Abandon => undo(map, restore)?,
        RestoreStep::Finish => open_filled(map, restore, readable_from),
        _ => {}
    }
    note_progress(restore, request, ctx.now_ms);
    restore.job.set_state(state);
    if restore.has_ended() {
        restore.end(state, request.message.clone(), ctx.now_ms);
    }
    Ok(restore.job.clone())
}

/// Validates the erasures of a report, and gives them the ids of the restore's keyspaces.
pub(super) fn erasures(
    restores: &Restores,
    request: &UpdateRestoreRequest,
) -> Result<Vec<v1::Erasure>, Fault> {
    let invalid = |message: String| Fault::invalid("erasures", message);
    if request.erasures.len() > ERASURES_MAX {
        return Err(invalid(format!("a report can have at most {ERASURES_MAX} erasures")));
    }
    let restore = restores.list.iter().find(|restore| restore.job.id == request.id);
    let restore = restore.ok_or_else(|| unknown_restore(request.id))?;
    let mut resolved = request.erasures.clone();
    for erasure in &mut resolved {
        let is_valid = erasure.prefix_hash.len() == PREFIX_HASH_BYTES
            && (1..=limits::KEY_BYTES_MAX).contains(&(erasure.prefix_length as usize));
        if !is_valid {
            return Err(invalid("an erasure needs its prefix's length and SHA-256".to_owned()));
        }
        let keyspace = erasure.keyspace.get_or_insert_default();
        let found = restore.named_keyspaces().find(|(_, name)| *name == keyspace.name);
        let foreign =
            || invalid(format!("an erasure is for no keyspace of restore {}", request.id));
        keyspace.id = found.ok_or_else(foreign)?.0;
        // A later time would erase, from this cluster's backups, keys that are restored or new.
        erasure.erased_at_ms = erasure.erased_at_ms.min(restore.job.began_ms);
    }
    Ok(resolved)
}

/// Copies what a report states. One that only pauses or ends the run may leave out the progress.
fn note_progress(restore: &mut Restore, request: &UpdateRestoreRequest, now_ms: u64) {
    restore.reported_ms = now_ms;
    if !request.position.is_empty() {
        restore.position = request.position.clone();
    }
    let job = &mut restore.job;
    job.message.clone_from(&request.message);
    let done = (request.bytes_done, request.records_done, request.parts_done);
    if done != (0, 0, 0) {
        (job.bytes_done, job.records_done, job.parts_done) = done;
    }
}

/// Opens the keyspaces of a complete restore.
fn open_filled(map: &mut v1::ShardMap, restore: &Restore, readable_from: u64) {
    for keyspace in map.keyspaces.iter_mut().filter(|_| !restore.is_in_place()) {
        let Some(entry) = restore.keyspaces.iter().find(|it| it.id == keyspace.id) else {
            continue;
        };
        // A history that an operator has set meanwhile stays.
        if keyspace.history_ms == entry.history_ms.max(entry.history_ms_before) {
            keyspace.history_ms = entry.history_ms;
        }
        keyspace.readable_from = readable_from;
        keyspace.fence = 0;
        keyspace.revision += 1;
    }
}

/// Returns the keyspaces of a restore that has written nothing to what they were before it.
fn undo(map: &mut v1::ShardMap, restore: &Restore) -> Result<(), Fault> {
    if restore.is_in_place() {
        return Ok(());
    }
    let v1::Job { id, attempts, records_done, .. } = restore.job;
    if records_done > 0 || (attempts > 1 && !restore.position.is_empty()) {
        return Err(conflict(format!(
            "restore {id} may have written records, so its keyspaces stay closed: run it again, \
             or: coracle operation cancel {id}"
        )));
    }
    for keyspace in &mut map.keyspaces {
        match restore.keyspaces.iter().find(|entry| entry.id == keyspace.id) {
            Some(entry) if entry.created => mark_deleted(keyspace),
            Some(entry) => {
                keyspace.fence = entry.fence_before;
                keyspace.history_ms = entry.history_ms_before;
                keyspace.retries_from_ms = entry.retries_from_ms_before;
                keyspace.revision += 1;
            }
            None => {}
        }
    }
    Ok(())
}

/// Cancels a restore unless it has ended, and returns its job. The keyspaces keep their fence: they
/// are incomplete, and another run may continue. The client stops at its next report.
pub(super) fn cancel(restores: &mut Restores, id: u64, now_ms: u64) -> Option<v1::Job> {
    let restore = restores.find_mut(id)?;
    if restore.has_ended() {
        return Some(restore.job.clone());
    }
    let again = "run the same coracle restore again to continue";
    let message = match restore.job.keyspaces.as_slice() {
        _ if restore.is_in_place() => "cancelled; the keys restored so far stay".to_owned(),
        [name] if name == DEFAULT_KEYSPACE_NAME => format!(
            "cancelled; keyspace {name} stays closed and incomplete: {again}, or restore \
             another base with --replace"
        ),
        [name] => format!(
            "cancelled; keyspace {name} stays closed and incomplete: {again}, or: coracle keyspace \
             delete {name}"
        ),
        _ => format!(
            "cancelled; its keyspaces stay closed and incomplete: {again}, or for each: coracle \
             keyspace delete NAME, or coracle keyspace open NAME"
        ),
    };
    restore.end(OperationState::Cancelled, message, now_ms);
    Some(restore.job.clone())
}

/// Prepares opening a keyspace that a restore may have filled in part by imports: gives it `fence`,
/// and returns it. Returns `None` for any other keyspace.
pub(super) fn stop_imports(
    map: &mut v1::ShardMap,
    restores: &mut Restores,
    request: &v1::SetKeyspaceClosedRequest,
    fence: u64,
    ctx: Context<'_>,
) -> Result<Option<v1::Keyspace>, Fault> {
    let index = check_request(map, restores, request, ctx)?;
    let carried: Vec<u64> = map.keyspaces.iter().map(|keyspace| keyspace.fence).collect();
    let keyspace = &mut map.keyspaces[index];
    // No run writes before the closing is confirmed.
    if restores.may_seem_open(keyspace) {
        return Ok(None);
    }
    let closes = |it: &&mut Restore| !it.is_in_place() && it.has_used(keyspace.fence);
    let Some(restore) = restores.list.iter_mut().find(closes) else { return Ok(None) };
    // If the opening fails, the next attempt must recognize the keyspace. So the fences that still
    // close one are forgotten last.
    restore.earlier_fences.sort_by_key(|earlier| carried.contains(earlier));
    restore.remember_fence(fence);
    restores.set_fence(keyspace, fence, map.epoch);
    Ok(Some(keyspace.clone()))
}

/// Closes a keyspace under `fence` unless it is closed, or opens it. Returns the keyspace. One that
/// it opens is readable from `readable_from` at the earliest. [`Restores::settle`] then ends the
/// restores that this disturbs.
pub(super) fn set_closed(
    map: &mut v1::ShardMap,
    restores: &mut Restores,
    request: &v1::SetKeyspaceClosedRequest,
    (fence, readable_from): (u64, u64),
    ctx: Context<'_>,
) -> Result<v1::Keyspace, Fault> {
    let index = check_request(map, restores, request, ctx)?;
    let keyspace = &mut map.keyspaces[index];
    match (request.closed, keyspace.fence != 0) {
        (true, false) => restores.set_fence(keyspace, fence, map.epoch),
        (false, true) => {
            keyspace.readable_from = keyspace.readable_from.max(readable_from);
            keyspace.fence = 0;
            keyspace.revision += 1;
        }
        _ => {}
    }
    Ok(keyspace.clone())
}

/// Checks that the caller may close or open a keyspace, and returns its index in the map.
fn check_request(
    map: &v1::ShardMap,
    restores: &Restores,
    request: &v1::SetKeyspaceClosedRequest,
    ctx: Context<'_>,
) -> Result<usize, Fault> {
    let name = &request.name;
    check_name(name)?;
    let index = map.keyspaces.iter().position(|keyspace| keyspace.name == *name);
    let index = index.ok_or_else(|| unknown_keyspace(name))?;
    let id = map.keyspaces[index].id;
    ctx.authorize(Some(id), name)?;
    if request.closed {
        ctx.check_closable(map, restores, &map.keyspaces[index])?;
    } else if let Some(holder) = restores.list.iter().find(|restore| restore.holds(id)) {
        ctx.check_not_overtaken(holder)?;
    }
    Ok(index)
}
