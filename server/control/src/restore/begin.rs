//! Decides whether a restore begins, continues an earlier run or is refused, and edits the records
//! accordingly. After a refusal the caller discards the records.

use std::collections::BTreeSet;

use coracle_backup::BucketUrl;
use coracle_proto::entity::EntityRule;
use coracle_proto::limits::{self, CLOCK_BOUND};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::ShardMap;
use coracle_proto::{peer, rings, v1};
use coracle_raft::clock::HybridTime;
use coracle_server_planner::decide::planning;
use coracle_server_planner::observed::ObservedState;
use coracle_server_planner::placement::model::Goal;
use coracle_server_planner::record_set::RecordSet;
use v1::{BeginRestoreRequest, JobKind, NodeState, OperationState};

use super::checks::{Context, check_name, check_running, conflict, named, unknown_keyspace};
use super::record::{KEYSPACE_ENTRIES_MAX, RESTORES_MAX, Restore, Restores, keyspace_entries};
use super::ring;

/// Unfinished restores, which never leave the record. Beyond it: `CONFLICT`.
pub(super) const UNFINISHED_MAX: usize = RESTORES_MAX / 2;
/// Size up to which a restore needs no check of the disks: less than one write buffer, and within
/// the reserve of any node.
const UNCHECKED_BYTES_MAX: u64 = 16 << 20;

/// Validates a request, independently of the records.
pub(super) fn check(request: &BeginRestoreRequest) -> Result<(), Fault> {
    limits::check_begin_restore(request)?;
    if request.fence == 0 && !request.validate_only {
        return Err(Fault::invalid("fence", "the fence must be random and not 0"));
    }
    if request.fingerprint.is_empty() {
        return Err(Fault::invalid("fingerprint", "the restore has no fingerprint"));
    }
    if request.keyspaces.is_empty() {
        return Err(Fault::invalid("keyspaces", "the restore names no keyspace"));
    }
    let mut names = BTreeSet::new();
    for keyspace in &request.keyspaces {
        check_name(&keyspace.name)?;
        limits::check_history(keyspace.history_ms)?;
        rule_of(keyspace)?;
        if !names.insert(&keyspace.name) {
            let message = format!("the restore names keyspace {} twice", keyspace.name);
            return Err(Fault::invalid("keyspaces", message));
        }
    }
    Ok(())
}

/// Returns the time from which no request id can be in a backup of this version: an id may be
/// created one clock bound ahead of its write's version.
pub(super) fn after_backup_ms(version: u64) -> u64 {
    HybridTime(version).ms() + CLOCK_BOUND.as_millis() as u64
}

/// Begins or continues the restore of a request that has passed [`check`]. Returns its index in
/// `restores`. A retry changes nothing.
pub(super) fn begin(
    records: &mut RecordSet,
    restores: &mut Restores,
    request: &BeginRestoreRequest,
    observed: &ObservedState,
    ctx: Context<'_>,
) -> Result<usize, Fault> {
    for wanted in &request.keyspaces {
        ctx.authorize(named(&records.map, &wanted.name).map(|it| it.id), &wanted.name)?;
    }
    let ring = ring::check(&records.map, request)?;
    if let Some(index) = find_run(restores, request)? {
        check_closable(&records.map, restores, request, ctx)?;
        return Ok(index);
    }
    check_fence_is_new(&records.map, request.fence)?;
    for other in restores.list.iter().filter(|other| competes(other, request)) {
        ctx.check_not_overtaken(other)?;
    }
    check_clock(request, ctx.now_ms)?;
    let continues = |it: &Restore| is_same_work(it, request) && it.can_continue(&records.map);
    let continued = restores.list.iter().rposition(continues);
    if continued.is_none() {
        check_keyspaces(&records.map, restores, request)?;
        check_record_space(restores, request)?;
        check_disk_space(records, ring, observed, request)?;
    }
    check_closable(&records.map, restores, request, ctx)?;
    let index = match continued {
        Some(index) => index,
        None => {
            restores.list.push(new_restore(records, ring, request, ctx.now_ms)?);
            restores.list.len() - 1
        }
    };
    start_run(&mut restores.list[index], request, ctx);
    if !request.in_place {
        close_keyspaces(&mut records.map, restores, request, ctx.now_ms);
    }
    Ok(index)
}

/// Finds the restore that this run has already begun. Fails if the run is over.
fn find_run(restores: &Restores, request: &BeginRestoreRequest) -> Result<Option<usize>, Fault> {
    let has_run = |it: &Restore| it.has_used(request.fence);
    let Some(index) = restores.list.iter().position(has_run) else { return Ok(None) };
    let restore = &restores.list[index];
    if !is_same_work(restore, request) {
        let message = format!("restore {} has used this fence: draw another", restore.job.id);
        return Err(Fault::invalid("fence", message));
    }
    check_running(restore, request.fence).map(|()| Some(index))
}

/// Refuses a fence that closes any keyspace. Backups would take that one for partly restored and
/// leave it out, although the caller may have no right to it.
fn check_fence_is_new(map: &v1::ShardMap, fence: u64) -> Result<(), Fault> {
    match fence != 0 && map.keyspaces.iter().any(|keyspace| keyspace.fence == fence) {
        true => Err(Fault::invalid("fence", "a closed keyspace has this fence: draw another")),
        false => Ok(()),
    }
}

/// Compares more than the fingerprint, which the caller chooses: its rights were checked only for
/// the keyspaces that it names.
fn is_same_work(restore: &Restore, request: &BeginRestoreRequest) -> bool {
    let names = request.keyspaces.iter().map(|keyspace| &keyspace.name);
    restore.fingerprint == request.fingerprint
        && restore.job.version == request.version
        && restore.is_in_place() == request.in_place
        && names.collect::<BTreeSet<_>>() == restore.job.keyspaces.iter().collect::<BTreeSet<_>>()
}

/// Returns whether the request would shut out a restore, or close a keyspace that it has filled.
fn competes(restore: &Restore, request: &BeginRestoreRequest) -> bool {
    let is_shared = |wanted: &v1::Keyspace| restore.job.keyspaces.contains(&wanted.name);
    match request.in_place {
        true => is_same_work(restore, request),
        false => request.keyspaces.iter().any(is_shared),
    }
}

/// Refuses while restored records would get lower versions than they have in the backup.
fn check_clock(request: &BeginRestoreRequest, now_ms: u64) -> Result<(), Fault> {
    let ahead_ms = HybridTime(request.version).ms().saturating_sub(now_ms);
    if ahead_ms == 0 || request.lower_versions {
        return Ok(());
    }
    let seconds = ahead_ms.div_ceil(1_000);
    Err(conflict(format!(
        "the cluster's clock has not reached the backup's version, so versions would go back: \
         wait {seconds} s, or accept that with --lower-versions"
    )))
}

fn rule_of(keyspace: &v1::Keyspace) -> Result<EntityRule, Fault> {
    Ok(EntityRule::from_request(keyspace.entity_rule.as_ref())?)
}

/// Checks that the existing keyspaces can take a new restore.
fn check_keyspaces(
    map: &v1::ShardMap,
    restores: &Restores,
    request: &BeginRestoreRequest,
) -> Result<(), Fault> {
    for wanted in &request.keyspaces {
        let name = &wanted.name;
        let existing = match named(map, name) {
            Some(existing) => existing,
            None if request.in_place => return Err(unknown_keyspace(name)),
            None => continue,
        };
        if let Some(holder) = restores.list.iter().find(|other| other.holds(existing.id)) {
            let id = holder.job.id;
            return Err(conflict(format!(
                "the unfinished restore {id} holds keyspace {name}: run its command again to \
                 continue it, or: coracle operation cancel {id}"
            )));
        }
        if request.in_place && existing.fence != 0 {
            let message = format!("keyspace {name} is closed: coracle keyspace open {name}");
            return Err(Fault::new(Reason::KeyspaceClosed, message));
        }
        if rule_of(existing)? != rule_of(wanted)? {
            let message = format!(
                "keyspace {name} has another entity rule than in the backup: delete it, or restore \
                 under another name with --as"
            );
            return Err(Fault::new(Reason::KeyspaceExists, message));
        }
    }
    Ok(())
}

fn check_record_space(restores: &Restores, request: &BeginRestoreRequest) -> Result<(), Fault> {
    let unfinished = || restores.list.iter().filter(|restore| !restore.has_ended());
    let (count, entries) = (unfinished().count(), keyspace_entries(unfinished()));
    if count < UNFINISHED_MAX && entries + request.keyspaces.len() <= KEYSPACE_ENTRIES_MAX {
        return Ok(());
    }
    Err(conflict(format!(
        "{count} restores are unfinished: find them with coracle operation ls, then continue one \
         or: coracle operation cancel ID"
    )))
}

/// Refuses a restore that cannot fit even if it is spread perfectly and compresses as well as in
/// the bucket. Passes while a disk is unknown.
fn check_disk_space(
    records: &RecordSet,
    ring: u64,
    observed: &ObservedState,
    request: &BeginRestoreRequest,
) -> Result<(), Fault> {
    let bytes = if request.stored_bytes == 0 { request.bytes_all } else { request.stored_bytes };
    // In place, only the records that differ are written.
    if request.in_place || bytes <= UNCHECKED_BYTES_MAX {
        return Ok(());
    }
    let settings = planning::settings(records, ring, observed, Goal::Balance);
    let has_left = |state| matches!(state, NodeState::Gone | NodeState::Decommissioned);
    let (mut available, mut nodes) = (0_u64, 0);
    let inside = rings::nodes(&records.map, ring);
    for node in
        records.map.nodes.iter().filter(|it| inside.contains(&it.id) && !has_left(it.state()))
    {
        let Some(disk) = observed.disks.get(&node.id) else { return Ok(()) };
        available = available.saturating_add(settings.disk_limit(*disk).saturating_sub(disk.used));
        nodes += 1;
    }
    let replicas = settings.replicas.min(nodes);
    let needed = bytes.saturating_mul(replicas as u64);
    if needed <= available {
        return Ok(());
    }
    let message = format!(
        "the restore needs at least {} MiB for {replicas} replicas, and the nodes have {} MiB \
         below the disk limit: add nodes or disk space, or: coracle rebalance set --disk-max \
         PERCENT",
        needed >> 20,
        available >> 20
    );
    Err(Fault::new(Reason::DiskFull, message))
}

fn check_closable(
    map: &v1::ShardMap,
    restores: &Restores,
    request: &BeginRestoreRequest,
    ctx: Context<'_>,
) -> Result<(), Fault> {
    if request.in_place {
        return Ok(());
    }
    let mut existing = request.keyspaces.iter().filter_map(|wanted| named(map, &wanted.name));
    existing.try_for_each(|keyspace| ctx.check_closable(map, restores, keyspace))
}

/// Builds a restore that has had no run, and creates its missing keyspaces in `ring`.
fn new_restore(
    records: &mut RecordSet,
    ring: u64,
    request: &BeginRestoreRequest,
    now_ms: u64,
) -> Result<Restore, Fault> {
    let missing = request.keyspaces.iter().filter(|it| named(&records.map, &it.name).is_none());
    ShardMap::check_room_for_keyspaces(&records.map, missing.count())?;
    let mut keyspaces = Vec::new();
    for wanted in &request.keyspaces {
        let entry = peer::RestoredKeyspace { history_ms: wanted.history_ms, ..Default::default() };
        if let Some(existing) = named(&records.map, &wanted.name) {
            keyspaces.push(peer::RestoredKeyspace {
                id: existing.id,
                fence_before: existing.fence,
                history_ms_before: existing.history_ms,
                retries_from_ms_before: existing.retries_from_ms,
                ..entry
            });
            continue;
        }
        let id = records.ids.next_keyspace;
        records.ids.next_keyspace += 1;
        // It is closed from the start, so no node has to confirm that.
        records.map.keyspaces.push(v1::Keyspace {
            id,
            name: wanted.name.clone(),
            entity_rule: Some(rule_of(wanted)?.into()),
            fence: request.fence,
            ring,
            ..Default::default()
        });
        keyspaces.push(peer::RestoredKeyspace { id, created: true, ..entry });
    }
    records.operations.last_id += 1;
    let kind = if request.in_place { JobKind::RestoreInPlace } else { JobKind::Restore };
    let job = v1::Job {
        id: records.operations.last_id,
        kind: kind.into(),
        version: request.version,
        began_ms: now_ms,
        keyspaces: request.keyspaces.iter().map(|keyspace| keyspace.name.clone()).collect(),
        ..Default::default()
    };
    Ok(Restore { job, fingerprint: request.fingerprint.clone(), keyspaces, ..Default::default() })
}

/// Makes the request's run the restore's only one.
fn start_run(restore: &mut Restore, request: &BeginRestoreRequest, ctx: Context<'_>) {
    let previous = std::mem::replace(&mut restore.fence, request.fence);
    if previous != 0 {
        restore.remember_fence(previous);
    }
    // A time in the future would refuse every later request.
    restore.received_ms = ctx.call.received_ms.min(ctx.now_ms);
    restore.reported_ms = ctx.now_ms;
    let job = &mut restore.job;
    job.set_state(OperationState::Running);
    // An invalid URL may be long, or hold credentials.
    job.url = BucketUrl::parse(&request.url).map(|url| url.to_string()).unwrap_or_default();
    (job.bytes_all, job.parts_all) = (request.bytes_all, request.parts_all);
    (job.message, job.ended_ms) = (String::new(), 0);
    job.attempts = job.attempts.saturating_add(1);
}

fn close_keyspaces(
    map: &mut v1::ShardMap,
    restores: &mut Restores,
    request: &BeginRestoreRequest,
    now_ms: u64,
) {
    // A backup from the future must not block writes until then. Its request ids are refused
    // anyway while they are ahead of the clock.
    let is_ahead = HybridTime(request.version).ms() > now_ms;
    let retries_from_ms = if is_ahead { now_ms } else { after_backup_ms(request.version) };
    for keyspace in &mut map.keyspaces {
        let wanted = request.keyspaces.iter().find(|wanted| wanted.name == keyspace.name);
        let Some(wanted) = wanted else { continue };
        restores.set_fence(keyspace, request.fence, map.epoch);
        keyspace.retries_from_ms = keyspace.retries_from_ms.max(retries_from_ms);
        // A shorter history waits for the end: the client may yet find that the keyspace holds
        // keys, whose old versions would be gone by then.
        keyspace.history_ms = keyspace.history_ms.max(wanted.history_ms);
    }
}
