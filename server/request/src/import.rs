//! Divides the import of a standby or a restore among the shards, and serves each part on its leader.
//!
//! A part names its arc instead of an epoch, so only a split makes it stale. The whole import is
//! then divided and sent again, which is harmless.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{
    Keyspace, KeyspaceId, RingId, SYSTEM_KEYSPACE, ShardId, ShardMap, fenced_name,
};
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{limits, v1};
use coracle_raft::apply::Outcome;
use coracle_raft::clock::HybridTime;
use coracle_raft::command::{Import, ImportKind, ImportRecord};
use coracle_raft::error::GroupError;
use coracle_raft::group::Group;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use prost::Message;
use tokio::time::{Instant, timeout, timeout_at};

use crate::call::context::{Origin, RequestContext};
use crate::call::error::{ServeError, locked, mismatched};
use crate::call::growth::Growth;
use crate::route::feature::{Feature, Replica};
use crate::route::keyspaces::open_keyspace;
use crate::route::place::Place;
use crate::route::{FAN_OUT_MAX, Router, VERSION_AHEAD_MS, rings};
use crate::scan::fix_version::retry_stale_routes;

/// Records per import, which bound the time to apply its entry. More are refused with `TOO_LARGE`.
const RECORDS_MAX: usize = 65_536;
/// The highest millisecond that a version can represent.
const LAST_MS: u64 = u64::MAX >> 16;
/// Timeout for ending a shard's imports. The next call tries again.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// Writes an import's records to their shards.
pub fn import<'a>(
    router: &'a Arc<Router>,
    request: &'a v1::ImportRequest,
    ctx: &'a RequestContext,
) -> BoxFuture<'a, Result<v1::ImportResponse, Fault>> {
    Box::pin(async move {
        check_records(router, request)?;
        if find_keyspace(&*router.current_map()?, request).is_err() {
            // The caller may have just created the keyspace, or replaced its fence.
            router.refresh(ctx.deadline).await;
        }
        let ctx = RequestContext { origin: Origin::Node, keyspace_id: request.keyspace_id, ..*ctx };
        retry_stale_routes(router, &ctx, || send_parts(router, request, &ctx)).await
    })
}

async fn send_parts(
    router: &Router,
    request: &v1::ImportRequest,
    ctx: &RequestContext,
) -> Result<v1::ImportResponse, Fault> {
    let parts = divide(&*router.current_map()?, request)?;
    let mut sends = Vec::with_capacity(parts.len());
    for part in parts {
        sends.push(router.execute(&Imports, Operation::ImportArc(part), ctx));
    }
    let answers: Vec<_> = stream::iter(sends).buffer_unordered(FAN_OUT_MAX).try_collect().await?;
    let mut version = 0;
    for answer in answers {
        let Answer::ImportArc(answer) = answer else { return Err(mismatched()) };
        version = version.max(answer.version);
    }
    Ok(v1::ImportResponse { version })
}

fn check_records(router: &Router, request: &v1::ImportRequest) -> Result<(), Fault> {
    let bytes_max = limits::BATCH_BYTES_MAX;
    if request.records.len() > RECORDS_MAX || request.encoded_len() > bytes_max {
        let message = format!(
            "an import has at most {RECORDS_MAX} records and {bytes_max} bytes: send it in parts"
        );
        return Err(Fault::new(Reason::TooLarge, message));
    }
    for record in &request.records {
        limits::check_key(&record.key)?;
        limits::check_value(&record.value)?;
    }
    let (at_version, field, remedy) = if request.is_restore {
        check_restore(request)?;
        (position_of(request), "position", "take it from the response to an import without records")
    } else {
        let versions = request.records.iter().map(|record| record.version);
        let highest = versions.fold(request.position, u64::max);
        (highest, "records.version", "compare the clocks of both clusters")
    };
    // A version from the future would move the shard's clock there for good.
    let read = v1::ReadOptions { at_version, ..Default::default() };
    let checked = router.check_read_version(&read);
    checked.map_err(|fault| Fault::invalid(field, format!("{}: {remedy}", fault.message)))
}

fn check_restore(request: &v1::ImportRequest) -> Result<(), Fault> {
    let records = &request.records;
    if request.is_base {
        return Err(Fault::invalid("is_base", "only a standby imports a base, and no restore"));
    }
    if request.position == 0 && !records.is_empty() {
        return Err(Fault::invalid("position", "a restore's records need a version"));
    }
    // Most loads send sorted keys, which need no set.
    let mut keys = BTreeSet::new();
    if records.is_sorted_by(|first, second| first.key < second.key)
        || records.iter().all(|record| keys.insert(&record.key[..]))
    {
        return Ok(());
    }
    Err(Fault::invalid("records", "a restore's import names a key twice: send its last record"))
}

/// Returns the position that counts, which is 0 for a restore's import without records.
fn position_of(request: &v1::ImportRequest) -> u64 {
    if request.is_restore && request.records.is_empty() { 0 } else { request.position }
}

fn check_cluster(map: &ShardMap, is_restore: bool) -> Result<(), Fault> {
    if is_restore {
        if map.role() != v1::ClusterRole::Primary {
            let message = "only a primary accepts a restore: see `coracle standby status`";
            return Err(Fault::new(Reason::NotAllowed, message));
        }
        return Ok(());
    }
    if map.role() != v1::ClusterRole::Standby {
        let message = "only a standby accepts imports: see `coracle standby status`";
        return Err(Fault::new(Reason::NotAllowed, message));
    }
    Ok(())
}

/// Returns the keyspace of an import that the map allows.
fn find_keyspace<'a>(
    map: &'a ShardMap,
    request: &v1::ImportRequest,
) -> Result<&'a Keyspace, Fault> {
    check_cluster(map, request.is_restore)?;
    let id = KeyspaceId(request.keyspace_id);
    let found = map.keyspace_by_id(id).filter(|it| id != SYSTEM_KEYSPACE && !it.is_deleted());
    let Some(keyspace) = found else {
        let message = format!("the cluster has no keyspace with the id {}", id.0);
        return Err(Fault::new(Reason::UnknownKeyspace, message));
    };
    if request.fence == 0 {
        return Err(Fault::invalid("fence", "an import needs the fence that closes its keyspace"));
    }
    keyspace.check_fence(request.fence)?;
    Ok(keyspace)
}

/// Returns one part for each shard with records. An import without records goes to all of its
/// ring.
fn divide(map: &ShardMap, request: &v1::ImportRequest) -> Result<Vec<v1::ImportArcRequest>, Fault> {
    let keyspace = find_keyspace(map, request)?;
    let mut by_shard: BTreeMap<ShardId, Vec<v1::ImportRecord>> = BTreeMap::new();
    for record in &request.records {
        by_shard.entry(map.locate_key(keyspace, &record.key).id).or_default().push(record.clone());
    }
    let is_for_all = request.records.is_empty();
    let mut parts = Vec::new();
    for shard in map.ring(keyspace.ring).shards() {
        let records = by_shard.remove(&shard.id).unwrap_or_default();
        let Some(arc) = shard.arc.filter(|_| is_for_all || !records.is_empty()) else { continue };
        parts.push(v1::ImportArcRequest {
            shard: shard.id.0,
            start: arc.start().0,
            end: arc.end(),
            keyspace: fenced_name(&keyspace.name, request.fence),
            position: position_of(request),
            is_base: request.is_base,
            records,
            is_restore: request.is_restore,
        });
    }
    Ok(parts)
}

/// The parts of imports.
pub(crate) struct Imports;

impl Feature for Imports {
    type Work = Import;

    fn resolve(
        &self,
        map: &ShardMap,
        operation: &Operation,
        origin: Origin,
    ) -> Result<(Place, Self::Work), Fault> {
        let Operation::ImportArc(part) = operation else { return Err(mismatched()) };
        resolve(map, part, origin)
    }

    async fn serve(&self, at: Replica<'_>, part: Import) -> Result<Answer, Fault> {
        at.router.check_writable(&at.map, &at.group, at.place.keyspace, Growth::Adds)?;
        check_rule(&at.map, &at.group, &part)?;
        check_version(at.router, &part).map_err(|error| at.fault(error))?;
        let served = serve(&at.group, part, at.ctx.deadline).await;
        served.map(Answer::ImportArc).map_err(|error| at.fault(error))
    }
}

/// Validates a part under the map of the node that sends or serves it.
fn resolve(
    map: &ShardMap,
    part: &v1::ImportArcRequest,
    origin: Origin,
) -> Result<(Place, Import), Fault> {
    if origin == Origin::Client {
        let message = "only nodes import into single shards: call ImportService.Import";
        return Err(Fault::new(Reason::NotAllowed, message));
    }
    check_cluster(map, part.is_restore)?;
    let Keyspace { id: keyspace, ring, revision, .. } =
        *open_keyspace(map, &part.keyspace, origin)?;
    let kind = match (part.is_restore, part.is_base) {
        (true, _) => ImportKind::Restore { revision },
        (false, true) => ImportKind::Base,
        (false, false) => ImportKind::Changes,
    };
    let convert = |record: &v1::ImportRecord| {
        let expires_at = HybridTime::at_ms(record.expires_at_ms.min(LAST_MS)).0;
        let put = (!record.deleted).then(|| (record.value.clone(), expires_at));
        let version = if part.is_restore { part.position } else { record.version };
        ImportRecord { key: record.key.clone(), version, put }
    };
    let import = Import {
        keyspace: keyspace.0,
        arc: (part.start, part.end),
        position: part.position,
        kind,
        records: part.records.iter().map(convert).collect(),
    };
    let place =
        Place::of_shard(v1::Route { shard: part.shard, shard_epoch: 0 }, keyspace, Some(ring));
    Ok((Place { position: Some(part.start), ..place }, import))
}

/// Refuses a keyspace whose keys the group would drop as out of range. A split or merge of a
/// release up to 0.5 has stored the rule for whole keys under each id that the map lacked, and a
/// standby gets such an id once its primary's backup stops leaving the keyspace out.
fn check_rule(map: &ShardMap, group: &Group, part: &Import) -> Result<(), Fault> {
    match map.keyspace_by_id(KeyspaceId(part.keyspace)).zip(group.entity_rule(part.keyspace)) {
        Some((keyspace, stored)) if keyspace.rule != stored && !part.is_restore() => {
            let message = format!(
                "shard {} would lose keys of keyspace {}, because a release up to 0.5 split or \
                 merged it while the backup left that keyspace out: wipe the standby's nodes and \
                 run coracle init --standby-of URL",
                group.shard().0,
                keyspace.name
            );
            Err(Fault::new(Reason::Conflict, message))
        }
        _ => Ok(()),
    }
}

/// Refuses a version from the future, which the sending node lets pass while its clock is wrong.
fn check_version(router: &Router, part: &Import) -> Result<(), ServeError> {
    router.parts.clock.check()?;
    if HybridTime(part.highest_version()).ms() > router.now_ms() + VERSION_AHEAD_MS {
        return Err(GroupError::ClockOutOfBound.into());
    }
    Ok(())
}

/// Serves a part on the local replica. That of a restore is read back.
async fn serve(
    group: &Group,
    part: Import,
    deadline: Instant,
) -> Result<v1::ImportArcResponse, ServeError> {
    let ImportKind::Restore { revision } = part.kind else {
        propose(group, part, deadline).await?;
        return Ok(v1::ImportArcResponse::default());
    };
    // Apply would refuse it as well. The group or this node's map will catch up soon.
    if group.settings_revision(part.keyspace) != revision {
        return Err(ServeError::StaleRoute(group.descriptor()));
    }
    if part.records.is_empty() {
        return Ok(v1::ImportArcResponse { version: propose(group, part, deadline).await? });
    }
    propose(group, part.clone(), deadline).await?;
    let count = part.records.len();
    let wrong = group.read_back(part, deadline).await.map_err(|error| {
        // Any other error would claim that nothing was applied.
        GroupError::Unknown(format!("the import was applied, but not read back: {error}"))
    })?;
    if wrong > 0 {
        let message = format!(
            "{wrong} of {count} imported records differ when the leader of shard {} reads them \
             back: run coracle doctor, and test that node's disk and memory",
            group.shard().0
        );
        return Err(Fault::new(Reason::Corruption, message).into());
    }
    Ok(v1::ImportArcResponse::default())
}

/// Proposes a part, and returns its entry's version once it is applied.
async fn propose(group: &Group, part: Import, deadline: Instant) -> Result<u64, ServeError> {
    let unknown = |_| GroupError::Unknown("the import was not applied in time".to_owned());
    match timeout_at(deadline, group.import(part)).await.map_err(unknown)?? {
        Outcome::Applied { version, .. } => Ok(version),
        Outcome::StaleRoute { descriptor } => Err(ServeError::StaleRoute(descriptor)),
        Outcome::ImportTooOld { oldest } => Err(ServeError::VersionGone { oldest }),
        Outcome::Locked { entity } => Err(locked(group.shard(), entity).into()),
        Outcome::Invalid { why } => Err(Fault::invalid("records", why).into()),
        other => {
            let message = format!("unexpected reply to an import: {other:?}");
            Err(Fault::new(Reason::Internal, message).into())
        }
    }
}

/// Returns the shards of a ring that this node leads, unless the cluster is a standby.
pub(crate) fn groups_past_imports(router: &Router, ring: RingId) -> Vec<Arc<Group>> {
    // No cluster becomes a standby after its start, so an old map only delays the end.
    if router.parts.map.current().is_none_or(|map| map.role() == v1::ClusterRole::Standby) {
        return Vec::new();
    }
    let mut groups = router.parts.host.groups();
    groups.retain(|group| group.leads() && rings::of_group(group) == Some(ring));
    groups
}

/// Ends the imports of a promoted standby's shards. Until then they keep all history.
pub(crate) async fn end_imports(groups: &[Arc<Group>]) {
    let mut ends = Vec::new();
    for group in groups {
        ends.push(timeout(END_TIMEOUT, group.end_imports()));
    }
    join_all(ends).await;
}
