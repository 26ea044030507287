//! Decides how requests and events change the record of backups.
//!
//! A function that takes an [`AttemptId`] changes nothing unless that attempt runs and is at the
//! expected step. Repeating a call is therefore harmless.

use std::collections::BTreeMap;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::{peer, v1};
use v1::OperationState;

use super::record::{AttemptId, Backups, ERASURE_INTERVAL_MS, Entry};
use super::settings::{ValidSettings, ring_name};
use super::state::Progress;

/// Maximum backups. With the limits of their settings, they fill less than half of one value.
/// Beyond: `CONFLICT`.
const BACKUPS_MAX: usize = 32;
/// Maximum continuous backups of a ring. Each reads every change of it. Beyond: `CONFLICT`.
const CONTINUOUS_MAX: usize = 2;
/// Ended jobs to keep, besides each backup's latest and complete one. Older ones are dropped.
const ENDED_MAX: usize = 16;
/// Ended backups whose marker is still due. Beyond: the oldest marker is never put.
const OWING_MAX: usize = 8;
/// Request ids kept for each backup. Retries come within seconds, and each request starts a base.
const REQUESTS_MAX: usize = 8;
/// Attempts of one job. Their pauses add up to half a minute, which outlasts a node's restart.
const ATTEMPTS_MAX: u32 = 6;
/// Pause after the first failed attempt. It doubles with each further one.
const BACKOFF_MS_MIN: u64 = 1_000;
/// Maximum pause after a failed attempt.
pub(super) const BACKOFF_MS_MAX: u64 = 5 * 60 * 1_000;
/// Nodes to avoid after failed attempts. Beyond: the oldest is no longer avoided.
const AVOIDED_MAX: usize = 8;
/// Maximum size of a recorded message. Beyond: truncated.
const MESSAGE_BYTES_MAX: usize = 1_024;
/// Time from an erasure's record to the base that it calls for, in which its keys are deleted.
const ERASURE_WAIT_MS: u64 = 10_000;
/// Resolution of the time in the name of a series.
pub(super) const NAME_STEP_MS: u64 = 1_000;

/// Why an attempt cannot be completed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failure {
    pub(super) why: String,
    /// The nodes that caused it, if any.
    pub(super) nodes: Vec<u64>,
}

impl Failure {
    /// Creates a failure that no particular node caused.
    pub(super) fn new(why: impl Into<String>) -> Failure {
        Failure { why: why.into(), nodes: Vec::new() }
    }
}

/// The sums over some complete arcs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) arcs: u64,
    pub(super) records: u64,
    pub(super) bytes: u64,
    pub(super) stored_bytes: u64,
}

/// A request to create a backup, or to start a base of an existing one.
pub(super) struct Creation<'a> {
    pub(super) valid: &'a ValidSettings,
    /// The request's id; 0 means none.
    pub(super) request: u64,
    /// The creation time, if the backup is new or becomes continuous.
    pub(super) created_ms: u64,
}

/// Checks whether a request may start a base. If it has already started one, returns the backup
/// with that job as its latest.
pub(super) fn admit(
    backups: &Backups,
    settings: &v1::BackupSettings,
    request: u64,
) -> Result<Option<v1::Backup>, Fault> {
    let (name, conflict) = (&settings.name, |why: String| Err(Fault::new(Reason::Conflict, why)));
    let all = || backups.entries.values().map(|entry| &entry.settings);
    if let Some(existing) = all().find(|it| it.name == *name && it.ring != settings.ring) {
        let ring = ring_name(existing);
        return conflict(format!(
            "backup {name} exists and covers ring {ring}, which never changes: add --ring {ring}, \
             which needs a current program, or choose another name"
        ));
    }
    let others = all().filter(|it| it.name != *name && it.continuous && it.ring == settings.ring);
    if settings.continuous && others.count() >= CONTINUOUS_MAX {
        let owner = match all().all(|it| it.ring.is_empty()) {
            true => "the cluster".to_owned(),
            false => format!("ring {}", ring_name(settings)),
        };
        return conflict(format!(
            "{owner} has {CONTINUOUS_MAX} continuous backups, the maximum: end one, which keeps \
             its objects: coracle backup end NAME"
        ));
    }
    let Some(entry) = backups.entries.get(name) else {
        if backups.entries.len() < BACKUPS_MAX {
            return Ok(None);
        }
        return conflict(format!(
            "the cluster has {BACKUPS_MAX} backups, the maximum: end one, which keeps its objects: \
             coracle backup end NAME"
        ));
    };
    if let Some(asked) = entry.requests.iter().find(|asked| asked.request == request) {
        // If that job was dropped, the latest one began later and covers the request too.
        let job = backups.jobs().into_iter().find(|job| job.id == asked.operation);
        let latest = job.unwrap_or_else(|| entry.job.clone());
        return Ok(Some(v1::Backup { latest: Some(latest), ..entry.to_backup() }));
    }
    if entry.is_superseded() {
        return conflict(entry.superseded_message());
    }
    if entry.settings.url != settings.url {
        return conflict(format!(
            "backup {name} exists and writes to {}: choose another name, or first: coracle backup \
             end {name}",
            entry.settings.url
        ));
    }
    if entry.is_running() {
        // Its version may lie below writes that were acknowledged before this request.
        let id = entry.job.id;
        return conflict(format!(
            "backup {name} is writing a base as operation {id}: wait for it (coracle backup \
             status), or: coracle operation cancel {id}"
        ));
    }
    Ok(None)
}

/// Records a backup or replaces its settings, and starts a base as job `id`.
pub(super) fn create(
    backups: &mut Backups,
    creation: &Creation<'_>,
    id: u64,
    now_ms: u64,
) -> Result<v1::Backup, Fault> {
    let Creation { valid, request, created_ms } = *creation;
    if let Some(retried) = admit(backups, &valid.settings, request)? {
        return Ok(retried);
    }
    let is_new = !backups.entries.contains_key(&valid.settings.name);
    let entry = backups.entries.entry(valid.settings.name.clone());
    let entry = entry.or_insert_with(|| Entry { created_ms, ..Entry::default() });
    // The series may have the marker of a drill, which would now retire the cluster.
    if !is_new && valid.settings.continuous && !entry.settings.continuous {
        leave_series(entry, created_ms);
    }
    entry.settings = valid.settings.clone();
    entry.job.url = valid.url.to_string();
    entry.failures = 0;
    if entry.settings.keep_ms == 0 {
        entry.prune_error.clear();
    }
    if !entry.settings.continuous {
        entry.chain = peer::DeltaChain::default();
    }
    if request != 0 {
        entry.requests.push(peer::AskedOperation { request, operation: id });
        keep_last(&mut entry.requests, REQUESTS_MAX);
    }
    start(entry, id, now_ms);
    Ok(entry.to_backup())
}

/// Moves a backup to an empty series that begins at `created_ms`, or else just after its own.
pub(super) fn leave_series(entry: &mut Entry, created_ms: u64) {
    entry.created_ms = created_ms.max(entry.created_ms + NAME_STEP_MS);
    (entry.complete, entry.chain) = (None, peer::DeltaChain::default());
    entry.prune_due = false;
}

/// Starts the next base as job `id`, unless job `after` is no longer the backup's latest.
pub(super) fn start_next(backups: &mut Backups, after: u64, id: u64, now_ms: u64) {
    let is_next =
        |entry: &&mut Entry| entry.job.id == after && !entry.is_running() && !entry.is_superseded();
    if let Some(entry) = backups.entries.values_mut().find(is_next) {
        start(entry, id, now_ms);
    }
}

/// Starts a base as job `id`.
pub(super) fn start(entry: &mut Entry, id: u64, now_ms: u64) {
    entry.job = running_job(id, std::mem::take(&mut entry.job.url), now_ms, 1);
    (entry.has_checkpoints, entry.not_before_ms) = (false, 0);
    let every_ms = entry.settings.every_ms;
    entry.next_ms = if every_ms == 0 { 0 } else { now_ms + every_ms };
    entry.erasures.next_due_ms = 0;
    if entry.erasures.due_ms != 0 {
        entry.erasures.began_ms = now_ms;
    }
}

/// Returns the backups of a ring that get neither deltas nor bases unless an operator asks.
pub(super) fn unscheduled(backups: &Backups, ring: &str) -> Vec<String> {
    let all = backups.entries.values().filter(|it| !it.is_superseded()).map(|it| &it.settings);
    let idle = all.filter(|it| ring_name(it) == ring && !it.continuous && it.every_ms == 0);
    idle.map(|it| it.name.clone()).collect()
}

/// Makes a base due in each scheduled backup of a ring that has no deltas to list an erasure.
/// Returns the time by which all begin; 0 if there is no such backup.
pub(super) fn erased(backups: &mut Backups, ring: &str, now_ms: u64) -> u64 {
    let mut latest_ms = 0;
    for entry in backups.entries.values_mut().filter(|it| ring_name(&it.settings) == ring) {
        let has_base = entry.complete.is_some() || entry.job.state() == OperationState::Done;
        // A further base would displace a snapshot that an operator has taken on purpose.
        let takes_bases = entry.settings.every_ms > 0 && !entry.settings.continuous;
        if !takes_bases || entry.is_superseded() || !(has_base || entry.writes()) {
            continue;
        }
        let (is_running, bases) = (entry.is_running(), &mut entry.erasures);
        let allowed_ms = match bases.began_ms {
            0 => 0,
            began_ms => began_ms.min(now_ms) + ERASURE_INTERVAL_MS,
        };
        let due_ms = allowed_ms.max(now_ms + ERASURE_WAIT_MS);
        if bases.due_ms == 0 {
            bases.due_ms = due_ms;
        }
        // The controller may have read the erasures for this base's manifest already.
        if is_running && bases.next_due_ms == 0 {
            bases.next_due_ms = due_ms;
        }
        latest_ms = latest_ms.max(entry.next_base_ms().unwrap_or(0).max(now_ms));
    }
    latest_ms
}

fn running_job(id: u64, url: String, began_ms: u64, attempts: u32) -> v1::Job {
    let (kind, state) = (v1::JobKind::Backup.into(), OperationState::Running.into());
    v1::Job { id, kind, state, url, began_ms, attempts, ..Default::default() }
}

/// Records an attempt's version. Returns whether the attempt now follows `plan`.
pub(super) fn fix(
    backups: &mut Backups,
    id: AttemptId,
    version: u64,
    plan: &peer::BasePlan,
) -> bool {
    let entry = running(&mut backups.entries, id).filter(|entry| entry.job.version == 0);
    let Some(entry) = entry else { return false };
    (entry.job.version, entry.last_version) = (version, version);
    entry.job.parts_all = plan.arcs.len() as u64;
    entry.job.bytes_all = plan.arcs.iter().map(|arc| arc.bytes).sum();
    true
}

/// Records that every arc has a checkpoint, which lets the nodes upload.
pub(super) fn allow_uploads(backups: &mut Backups, id: AttemptId) {
    if let Some(entry) = running(&mut backups.entries, id) {
        entry.has_checkpoints = true;
        entry.job.message.clear();
    }
}

/// Counts complete arcs, if exactly `before` were counted so far. Returns whether it did.
pub(super) fn add_arcs(backups: &mut Backups, id: AttemptId, before: u64, totals: Totals) -> bool {
    let entry = running(&mut backups.entries, id).filter(|entry| entry.job.parts_done == before);
    let Some(Entry { job, .. }) = entry else { return false };
    job.parts_done += totals.arcs;
    job.records_done += totals.records;
    job.bytes_done += totals.bytes;
    job.stored_bytes += totals.stored_bytes;
    job.bytes_all = match job.parts_done == job.parts_all {
        true => job.bytes_done,
        false => job.bytes_all.max(job.bytes_done),
    };
    true
}

/// Records that the manifest of an attempt with this plan is in the bucket.
pub(super) fn complete(backups: &mut Backups, id: AttemptId, plan: &peer::BasePlan, now_ms: u64) {
    let Some(entry) = running(&mut backups.entries, id) else { return };
    let mut unasked = plan.without.clone();
    unasked.retain(|name| !entry.settings.without.contains(name));
    let message = match unasked.is_empty() {
        true => String::new(),
        false => format!("left out, because their restore is unfinished: {}", unasked.join(", ")),
    };
    end_job(entry, &mut backups.ended, OperationState::Done, shortened(message), now_ms);
    entry.complete = Some(entry.job.clone());
    (entry.encrypted, entry.prune_due, entry.failures) = (!plan.key_id.is_empty(), true, 0);
    entry.avoided.clear();
    entry.chain.bytes = 0;
    entry.erasures.due_ms = std::mem::take(&mut entry.erasures.next_due_ms);
}

/// Ends an attempt. The job tries again after a pause, or fails if it has no attempt left.
pub(super) fn fail(backups: &mut Backups, id: AttemptId, failure: &Failure, now_ms: u64) {
    let Some(entry) = running(&mut backups.entries, id) else { return };
    // An avoided node got an arc for lack of others, so the others get another chance.
    if failure.nodes.iter().any(|node| entry.avoided.contains(node)) {
        entry.avoided.clear();
    }
    entry.avoided.extend(&failure.nodes);
    keep_last(&mut entry.avoided, AVOIDED_MAX);
    // Its files may be what fills the bucket. With all arcs done, a manifest may still arrive.
    entry.prune_due |= entry.has_checkpoints && entry.job.parts_done < entry.job.parts_all;
    let doubled = BACKOFF_MS_MIN.saturating_mul(2u64.saturating_pow(entry.failures));
    let retry_ms = now_ms + doubled.min(BACKOFF_MS_MAX);
    entry.failures = entry.failures.saturating_add(1);
    let (attempt, why) = (id.attempt, &failure.why);
    if attempt < ATTEMPTS_MAX {
        let url = std::mem::take(&mut entry.job.url);
        entry.job = running_job(id.job, url, entry.job.began_ms, attempt + 1);
        entry.job.message = shortened(format!("attempt {attempt} failed: {why}"));
        (entry.has_checkpoints, entry.not_before_ms) = (false, retry_ms);
        return;
    }
    let message = shortened(format!("{attempt} attempts failed, the last one because {why}"));
    end_job(entry, &mut backups.ended, OperationState::Failed, message, now_ms);
    if entry.settings.every_ms > 0 {
        entry.next_ms = retry_ms;
    }
}

/// Cancels job `id` if it runs, and returns it. A schedule continues with its next base.
pub(super) fn cancel(backups: &mut Backups, id: u64, now_ms: u64) -> Option<v1::Job> {
    let mut entries = backups.entries.values_mut();
    if let Some(entry) = entries.find(|entry| entry.job.id == id && entry.is_running()) {
        let message = "cancelled by an operator".to_owned();
        end_job(entry, &mut backups.ended, OperationState::Cancelled, message, now_ms);
        // Otherwise an overdue base would take the cancelled one's place immediately.
        if entry.settings.every_ms > 0 && entry.next_ms <= now_ms {
            entry.next_ms = now_ms + entry.settings.every_ms;
        }
    }
    backups.jobs().into_iter().find(|job| job.id == id)
}

/// Removes a backup and cancels its running base. Its marker stays due. Returns the backup.
pub(super) fn end(backups: &mut Backups, name: &str, now_ms: u64) -> Option<v1::Backup> {
    let mut entry = backups.entries.remove(name)?;
    interrupt(&mut entry, &mut backups.ended, &format!("backup {name} was ended"), now_ms);
    (entry.next_ms, entry.erasures) = (0, peer::ErasureBases::default());
    let backup = entry.to_backup();
    if entry.marker.as_ref().is_some_and(|due| !due.series.is_empty()) {
        // A standby may now be promoted as a drill, which must not retire the cluster.
        (entry.settings.continuous, entry.chain) = (false, peer::DeltaChain::default());
        entry.job.ended_ms = now_ms;
        backups.owing.retain(|it| it.job.url != entry.job.url);
        backups.owing.push(entry);
        keep_last(&mut backups.owing, OWING_MAX);
    }
    Some(backup)
}

/// Cancels a backup's base if one runs.
pub(super) fn interrupt(entry: &mut Entry, ended: &mut Vec<v1::Job>, why: &str, now_ms: u64) {
    if entry.is_running() {
        end_job(entry, ended, OperationState::Cancelled, why.to_owned(), now_ms);
    }
}

/// Records the result of pruning that began while job `after` was the complete base.
pub(super) fn pruned(entry: &mut Entry, after: u64, result: &Result<(), String>, now_ms: u64) {
    entry.prune_due = entry.complete.as_ref().is_some_and(|job| job.id != after);
    match result {
        Ok(()) => (entry.pruned_ms, entry.prune_error) = (now_ms, String::new()),
        Err(why) => entry.prune_error = shortened(why.clone()),
    }
}

/// Adds what the nodes report to a running job, unless the record has moved on since.
pub(super) fn add_progress(job: &mut v1::Job, progress: &Progress) {
    if job.state() != OperationState::Running || progress.as_of != (job.attempts, job.parts_done) {
        return;
    }
    job.bytes_all = job.bytes_done + progress.bytes_all;
    job.bytes_done += progress.bytes;
    job.records_done += progress.records;
    job.stored_bytes += progress.stored_bytes;
    if !progress.message.is_empty() {
        job.message = shortened(progress.message.clone());
    }
}

/// Finds a backup in a later record, unless it was ended or has left its series meanwhile.
pub(super) fn same_backup<'a>(backups: &'a mut Backups, earlier: &Entry) -> Option<&'a mut Entry> {
    let entry = backups.entries.get_mut(&earlier.settings.name);
    entry.filter(|entry| entry.created_ms == earlier.created_ms)
}

/// Returns the time until `at_ms`. A time more than `ahead_ms_max` away was set by a clock that ran
/// ahead, and counts as reached.
pub(super) fn remaining_ms(at_ms: u64, ahead_ms_max: u64, now_ms: u64) -> u64 {
    let remaining = at_ms.saturating_sub(now_ms);
    if remaining > ahead_ms_max { 0 } else { remaining }
}

fn running(entries: &mut BTreeMap<String, Entry>, id: AttemptId) -> Option<&mut Entry> {
    entries.values_mut().find(|entry| entry.is_running() && entry.attempt() == id)
}

fn end_job(
    entry: &mut Entry,
    ended: &mut Vec<v1::Job>,
    state: OperationState,
    message: String,
    now_ms: u64,
) {
    entry.job.set_state(state);
    (entry.job.message, entry.job.ended_ms) = (message, now_ms);
    ended.push(entry.job.clone());
    keep_last(ended, ENDED_MAX);
}

fn keep_last<T>(items: &mut Vec<T>, count: usize) {
    items.drain(..items.len().saturating_sub(count));
}

/// Cuts a message to the size that the record allows.
pub(super) fn shortened(mut text: String) -> String {
    let end = (0..=MESSAGE_BYTES_MAX).rfind(|end| text.is_char_boundary(*end));
    text.truncate(end.unwrap_or(0));
    text
}

#[cfg(test)]
mod tests;
