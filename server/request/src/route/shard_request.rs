//! Validates an operation and resolves its keyspace, entity, ring position and shard. A pure
//! function of the operation and the shard map.

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::ring::Position;
use coracle_proto::shard_map::{
    Keyspace, KeyspaceId, Ring, RingId, SYSTEM_KEYSPACE, ShardId, ShardMap, split_fence,
};
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::{limits, v1};
use coracle_raft::command::{self, Change, Condition};

use super::rings;
use crate::call::context::Origin;
use crate::call::error;
use crate::call::request_ids::required_id;
use crate::call::response::WriteKind;
use crate::commit::{batch, step};
use crate::delete_range::step::RangeSpec;
use crate::get::consistency::{Lookup, ReadConsistency, required_consistency};
use crate::queue::{self, QueueCall};
use crate::scan::page::{FixSpec, PageSpec};

pub(crate) use crate::call::fields::{
    first_key, has_route, is_wait, name_of, queue_keyspace, request_id, requested_keyspace,
    shard_of_first_key, with_route,
};
pub use crate::call::fields::{is_write, queue_keyspace_name};

/// A validated operation and its target shard.
pub(crate) struct ShardRequest {
    pub(crate) shard: ShardId,
    /// Epoch in the caller's route; 0 if none.
    pub(crate) epoch: u64,
    /// Ring position of the keys; `None` if the operation addresses the whole shard.
    pub(crate) position: Option<u64>,
    pub(crate) keyspace: KeyspaceId,
    /// The keyspace's ring; `None` if any shard may serve the operation.
    pub(crate) ring: Option<RingId>,
    pub(crate) op: ShardOp,
}

/// Work to do on a shard.
pub(crate) enum ShardOp {
    /// One key.
    Get(Lookup),
    /// Several keys of the shard.
    BatchGet(Lookup),
    /// An atomic write.
    Write { write: command::Write, kind: WriteKind },
    /// An atomic delete-range, or one step of a non-atomic one.
    DeleteRange(RangeSpec),
    /// A page of a scan.
    Page(PageSpec),
    /// A version to read at.
    Fix(FixSpec),
    /// A version to keep readable.
    Pin { version: u64, until_ms: u64, holder: u64, keep_ms: u64 },
    /// A standby's records.
    Import(command::Import),
    /// A batch over any keys, whose home is on the shard.
    Commit(batch::Batch),
    /// A step of such a batch.
    Step(Box<command::Step>),
    /// A call of a queue.
    Queue(Box<QueueCall>),
}

/// A shard that owns a key according to its replica's descriptor.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct NewerOwner {
    pub(crate) shard: ShardId,
    pub(crate) epoch: u64,
}

impl ShardRequest {
    /// Returns whether any replica may serve this. A follower gets a read index or fixed version
    /// from the leader when needed.
    pub(crate) fn allows_follower(&self) -> bool {
        use ShardOp::{Commit, DeleteRange, Import, Pin, Queue, Step, Write};
        !matches!(
            self.op,
            Write { .. } | DeleteRange(_) | Pin { .. } | Import(_) | Commit(_) | Step(_) | Queue(_)
        )
    }

    /// Returns whether a follower could only relay this to the leader.
    pub(crate) fn is_for_leader(&self) -> bool {
        matches!(self.op, ShardOp::Fix(_))
    }

    /// Returns whether this read accepts any local state and never waits.
    pub(crate) fn accepts_stale(&self) -> bool {
        match &self.op {
            ShardOp::Get(lookup) | ShardOp::BatchGet(lookup) => {
                lookup.consistency == ReadConsistency::Any
            }
            _ => false,
        }
    }

    /// Returns whether this reads keys by ring position. Such reads are checked against the view's
    /// arc only, so an epoch mismatch caused by a membership change does not reject them.
    pub(crate) fn reads_keys(&self) -> bool {
        let reads = matches!(self.op, ShardOp::Get(_) | ShardOp::BatchGet(_) | ShardOp::Page(_));
        reads && self.position.is_some()
    }

    /// Returns whether the cached map assigns the key to a different shard than the caller did.
    /// Only the replica's descriptor can show which is outdated.
    pub(crate) fn differs_from(&self, map: &ShardMap) -> bool {
        let located = match (self.keyspace, self.ring.zip(self.position)) {
            (SYSTEM_KEYSPACE, _) => Some(map.meta().id),
            (_, Some((ring, position))) => Some(map.ring(ring).locate(Position(position)).id),
            (_, None) => map.shard(self.shard).map(|shard| shard.id),
        };
        located != Some(self.shard)
    }

    /// Returns whether a shard of this ring may serve the operation.
    pub(crate) fn is_for_ring(&self, of_shard: RingId) -> bool {
        self.ring.is_none_or(|wanted| rings::may_serve(of_shard, wanted))
    }

    /// Checks that the keyspace is the one for which the caller was authorized, unless that is 0.
    pub(crate) fn check_keyspace(&self, authorized: u32) -> Result<(), Fault> {
        let has_keyspace = !matches!(self.op, ShardOp::Fix(FixSpec { page: None, .. }));
        if has_keyspace && ![0, self.keyspace.0].contains(&authorized) {
            return Err(recreated_keyspace());
        }
        Ok(())
    }

    /// Returns whether this addresses a single entity, so that it can follow a change of owner.
    pub(crate) fn is_single_entity(&self) -> bool {
        use ShardOp::{Commit, Get, Queue, Step, Write};
        matches!(self.op, Get(_) | Write { .. } | Commit(_) | Step(_) | Queue(_))
    }

    /// Redirects the request to the key's new owner, if any.
    pub(crate) fn with_owner(self, owner: Option<NewerOwner>) -> ShardRequest {
        let Some(NewerOwner { shard, epoch }) = owner else { return self };
        let mut resolved = ShardRequest { shard, epoch, ..self };
        match &mut resolved.op {
            ShardOp::Write { write, .. } => write.epoch = epoch,
            // The session's index refers to the old shard's log.
            ShardOp::Get(lookup) => {
                if let ReadConsistency::Session { expiry_version_min, .. } = lookup.consistency {
                    lookup.consistency = ReadConsistency::Linearizable { expiry_version_min };
                }
            }
            _ => {}
        }
        resolved
    }
}

/// Validates an operation and finds its shard. A batch's keys must already belong to one shard.
pub(crate) fn resolve(
    map: &ShardMap,
    operation: &Operation,
    origin: Origin,
) -> Result<ShardRequest, Fault> {
    match operation {
        Operation::Get(request) => {
            limits::check_key(&request.key)?;
            let keyspace = open_keyspace(map, &request.keyspace, origin)?;
            let location = locate(map, keyspace, &request.key, request.route.as_ref());
            let consistency = required_consistency(
                request.read.as_ref(),
                (location.shard, location.epoch),
                Some(map),
            )?;
            let keys = vec![(location.position.unwrap_or(0), request.key.clone())];
            Ok(location.with_op(ShardOp::Get(Lookup::new(keyspace, keys, consistency)?)))
        }
        Operation::BatchGet(request) => batch_get(map, request, origin),
        Operation::Put(request) => {
            limits::check_put(request)?;
            let change = Change::Put { value: request.value.clone(), ttl_ms: request.ttl_ms };
            let operations = single_operation(&request.key, request.condition.as_ref(), change)?;
            let write = UnroutedWrite {
                keyspace: open_keyspace(map, &request.keyspace, origin)?,
                operations,
                id: request.request_id.as_ref(),
                route: request.route.as_ref(),
            };
            write.resolve(map, WriteKind::Put)
        }
        Operation::Delete(request) => {
            limits::check_delete(request)?;
            let write = UnroutedWrite {
                keyspace: open_keyspace(map, &request.keyspace, origin)?,
                operations: single_operation(
                    &request.key,
                    request.condition.as_ref(),
                    Change::Delete,
                )?,
                id: request.request_id.as_ref(),
                route: request.route.as_ref(),
            };
            write.resolve(map, WriteKind::Delete)
        }
        Operation::Write(request) => {
            limits::check_batch(&request.operations)?;
            let keyspace = open_keyspace(map, &request.keyspace, origin)?;
            check_one_entity(keyspace, &request.operations)?;
            let write = UnroutedWrite {
                keyspace,
                operations: request
                    .operations
                    .iter()
                    .map(operation_of)
                    .collect::<Result<_, _>>()?,
                id: request.request_id.as_ref(),
                route: request.route.as_ref(),
            };
            write.resolve(map, WriteKind::Write)
        }
        Operation::Scan(request) => page(map, request, origin),
        Operation::FixVersion(request) => fix_version(map, request, origin),
        Operation::DeleteRange(request) => delete_range(map, request, origin),
        Operation::PinVersion(request) => pin_version(map, request, origin),
        Operation::ImportArc(request) => crate::import::resolve(map, request, origin),
        Operation::Commit(request) => batch::resolve(map, request, origin),
        Operation::Step(request) => step::resolve(map, request, origin),
        Operation::Queue(request) => queue::resolve(map, request, origin),
    }
}

/// Addresses work to the shard in `route`, or else to the entity's in `ring`.
pub(crate) fn at_entity(
    ring: Ring<'_>,
    entity: command::Entity,
    route: Option<v1::Route>,
    op: ShardOp,
) -> ShardRequest {
    let (shard, epoch) = match route.filter(|route| route.shard != 0) {
        Some(route) => (ShardId(route.shard), route.shard_epoch),
        None => (ring.locate(Position(entity.position)).id, 0),
    };
    let (position, keyspace) = (Some(entity.position), KeyspaceId(entity.keyspace));
    ShardRequest { shard, epoch, position, keyspace, ring: Some(ring.id()), op }
}

/// Builds the error for a name that no longer stands for the keyspace that the sender meant.
pub(crate) fn recreated_keyspace() -> Fault {
    Fault::new(Reason::StaleRoute, "the keyspace was deleted and created again")
}

/// Looks up a keyspace to read or write, and checks the fence in `name`. The check ignores the
/// origin, which a forwarded request loses.
pub(crate) fn open_keyspace<'a>(
    map: &'a ShardMap,
    name: &str,
    origin: Origin,
) -> Result<&'a Keyspace, Fault> {
    let (keyspace, fence) = find_keyspace(map, name, origin)?;
    super::closed::check_role(map, keyspace, fence, origin)?;
    match keyspace.check_fence(fence) {
        // Only the cleanup can address a deleted keyspace.
        Err(fault) if !keyspace.is_deleted() => Err(fault.with(metadata::MAP_EPOCH, map.epoch())),
        _ => Ok(keyspace),
    }
}

/// Looks up a keyspace, open or closed, and checks that the caller may address it. Also returns the
/// fence in `name`, or 0.
pub(crate) fn find_keyspace<'a>(
    map: &'a ShardMap,
    name: &str,
    origin: Origin,
) -> Result<(&'a Keyspace, u64), Fault> {
    let is_hidden = |keyspace: &Keyspace| keyspace.is_deleted() && origin == Origin::Client;
    let found = map.requested_keyspace(name).filter(|(keyspace, _)| !is_hidden(keyspace));
    let Some((keyspace, fence)) = found else {
        // The primary may have the keyspace.
        if origin == Origin::Client {
            map.check_primary()?;
        }
        let fault = Fault::new(Reason::UnknownKeyspace, "there is no keyspace of this name");
        let (name, _) = split_fence(name);
        let truncated: String = name.chars().take(limits::KEYSPACE_NAME_MAX).collect();
        return Err(fault.with(metadata::KEYSPACE, truncated));
    };
    if keyspace.id == SYSTEM_KEYSPACE && origin == Origin::Client {
        let message = "the keyspace system is reserved for the cluster";
        return Err(Fault::new(Reason::NotAllowed, message));
    }
    Ok((keyspace, fence))
}

fn pin_version(
    map: &ShardMap,
    request: &v1::PinVersionRequest,
    origin: Origin,
) -> Result<ShardRequest, Fault> {
    if origin == Origin::Client {
        let message = "clients cannot pin versions: a long scan keeps its version by itself";
        return Err(Fault::new(Reason::NotAllowed, message));
    }
    let route = request.route.unwrap_or_default();
    if route.shard == 0 {
        return Err(Fault::invalid("route.shard", "pinning a version requires a shard id"));
    }
    // A pin reads and writes no key, so it needs no fence.
    let Keyspace { id: keyspace, ring, .. } = *find_keyspace(map, &request.keyspace, origin)?.0;
    let (shard, epoch) = (ShardId(route.shard), route.shard_epoch);
    let v1::PinVersionRequest { version, until_ms, holder, keep_ms, .. } = *request;
    let op = ShardOp::Pin { version, until_ms, holder, keep_ms };
    Ok(ShardRequest { shard, epoch, position: None, keyspace, ring: Some(ring), op })
}

fn delete_range(
    map: &ShardMap,
    request: &v1::DeleteRangeRequest,
    origin: Origin,
) -> Result<ShardRequest, Fault> {
    let keyspace = open_keyspace(map, &request.keyspace, origin)?;
    let spec = RangeSpec::new(map, keyspace, request)?;
    let entity = command::Entity { keyspace: keyspace.id.0, position: spec.position().0 };
    Ok(at_entity(map.ring(keyspace.ring), entity, request.only_shard, ShardOp::DeleteRange(spec)))
}

fn fix_version(
    map: &ShardMap,
    request: &v1::FixVersionRequest,
    origin: Origin,
) -> Result<ShardRequest, Fault> {
    let route = request.route.unwrap_or_default();
    if route.shard == 0 {
        return Err(Fault::invalid("route.shard", "fixing a version requires a shard id"));
    }
    let (shard, epoch) = (ShardId(route.shard), route.shard_epoch);
    let (keyspace, ring, page) = match request.page.as_deref() {
        Some(page) => {
            limits::check_scan(page)?;
            let keyspace = open_keyspace(map, &page.keyspace, origin)?;
            keyspace.check_version(request.version)?;
            (keyspace.id, Some(keyspace.ring), Some(PageSpec::new(map, keyspace, page)?))
        }
        // Never sent to the meta group.
        None => (coracle_proto::shard_map::DEFAULT_KEYSPACE, None, None),
    };
    let op = ShardOp::Fix(FixSpec { version: request.version, proposed: request.from, page });
    Ok(ShardRequest { shard, epoch, position: None, keyspace, ring, op })
}

/// Location of a key or entity.
struct Location {
    shard: ShardId,
    epoch: u64,
    position: Option<u64>,
    keyspace: KeyspaceId,
    ring: RingId,
}

impl Location {
    fn with_op(self, op: ShardOp) -> ShardRequest {
        let Location { shard, epoch, position, keyspace, ring } = self;
        ShardRequest { shard, epoch, position, keyspace, ring: Some(ring), op }
    }
}

fn locate(map: &ShardMap, keyspace: &Keyspace, key: &[u8], route: Option<&v1::Route>) -> Location {
    let position = map.position_of(keyspace, key);
    let route = route.filter(|route| route.shard != 0);
    let shard = match route {
        Some(route) => ShardId(route.shard),
        None if keyspace.id == SYSTEM_KEYSPACE => map.meta().id,
        None => map.ring(keyspace.ring).locate(position).id,
    };
    let epoch = route.map_or(0, |route| route.shard_epoch);
    Location {
        shard,
        epoch,
        position: Some(position.0),
        keyspace: keyspace.id,
        ring: keyspace.ring,
    }
}

fn batch_get(
    map: &ShardMap,
    request: &v1::BatchGetRequest,
    origin: Origin,
) -> Result<ShardRequest, Fault> {
    limits::check_batch_get(&request.keys)?;
    let keyspace = open_keyspace(map, &request.keyspace, origin)?;
    let first = request.keys.first();
    let first = first.ok_or_else(|| Fault::invalid("keys", "the batch has no keys"))?;
    let location = locate(map, keyspace, first, None);
    let consistency =
        required_consistency(request.read.as_ref(), (location.shard, location.epoch), Some(map))?;
    let keys = request.keys.iter().map(|key| (map.position_of(keyspace, key).0, key.clone()));
    Ok(location.with_op(ShardOp::BatchGet(Lookup::new(keyspace, keys.collect(), consistency)?)))
}

fn page(map: &ShardMap, request: &v1::ScanRequest, origin: Origin) -> Result<ShardRequest, Fault> {
    limits::check_scan(request)?;
    let keyspace = open_keyspace(map, &request.keyspace, origin)?;
    let spec = PageSpec::new(map, keyspace, request)?;
    let entity = spec.entity(keyspace);
    let route = request.only_shard.as_ref().filter(|route| route.shard != 0);
    let location = match (&entity, route) {
        (Some(entity), route) => locate(map, keyspace, entity, route),
        (None, _) if keyspace.id == SYSTEM_KEYSPACE => locate(map, keyspace, b"", None),
        (None, Some(route)) => {
            let (shard, epoch) = (ShardId(route.shard), route.shard_epoch);
            Location { shard, epoch, position: None, keyspace: keyspace.id, ring: keyspace.ring }
        }
        (None, None) => {
            let message =
                "a page covers one shard: specify the shard, or a range within one entity";
            return Err(Fault::invalid("only_shard", message));
        }
    };
    Ok(location.with_op(ShardOp::Page(spec)))
}

/// A write whose shard is not resolved yet.
struct UnroutedWrite<'a> {
    keyspace: &'a Keyspace,
    operations: Vec<command::Operation>,
    id: Option<&'a v1::RequestId>,
    route: Option<&'a v1::Route>,
}

impl UnroutedWrite<'_> {
    fn resolve(self, map: &ShardMap, kind: WriteKind) -> Result<ShardRequest, Fault> {
        let id = required_id(self.id)?;
        self.keyspace.check_request_id(id.created_ms)?;
        let location = locate(map, self.keyspace, &self.operations[0].key, self.route);
        let write = command::Write {
            id,
            keyspace: self.keyspace.id.0,
            position: location.position.unwrap_or(0),
            epoch: location.epoch,
            operations: self.operations,
        };
        Ok(location.with_op(ShardOp::Write { write, kind }))
    }
}

fn single_operation(
    key: &Bytes,
    condition: Option<&v1::Condition>,
    change: Change,
) -> Result<Vec<command::Operation>, Fault> {
    let condition = condition.map(condition_of).transpose()?;
    Ok(vec![command::Operation { key: key.clone(), condition, change }])
}

/// Converts an operation of a batch.
pub(crate) fn operation_of(operation: &v1::Operation) -> Result<command::Operation, Fault> {
    use v1::operation::Kind;
    let change = match &operation.kind {
        Some(Kind::Put(put)) => Change::Put { value: put.value.clone(), ttl_ms: put.ttl_ms },
        Some(Kind::Delete(_)) => Change::Delete,
        Some(Kind::Increment(increment)) => {
            Change::IncrementKeepTtl { by: increment.by, ttl_ms: 0 }
        }
        Some(Kind::IncrementKeepTtl(increment)) => {
            Change::IncrementKeepTtl { by: increment.by, ttl_ms: increment.ttl_ms }
        }
        Some(Kind::IncrementClearTtl(increment)) => Change::Increment { by: increment.by },
        Some(Kind::Check(_)) => Change::Check,
        Some(Kind::Touch(touch)) => Change::Touch { ttl_ms: touch.ttl_ms },
        Some(Kind::PutKeepTtl(put)) => {
            Change::PutKeepTtl { value: put.value.clone(), ttl_ms: put.ttl_ms }
        }
        Some(Kind::IncrementWithin(increment)) => {
            let (min, max) = (increment.min.unwrap_or(i64::MIN), increment.max.unwrap_or(i64::MAX));
            if min > max {
                return Err(Fault::invalid("increment_within.min", "min is above max"));
            }
            Change::IncrementWithin { by: increment.by, ttl_ms: increment.ttl_ms, min, max }
        }
        Some(Kind::Get(_)) => Change::Get,
        None => {
            let message = "the operation kind is missing or unknown to this version";
            return Err(Fault::invalid("operations.kind", message));
        }
    };
    let condition = operation.condition.as_ref().map(condition_of).transpose()?;
    Ok(command::Operation { key: operation.key.clone(), condition, change })
}

/// Converts a condition. An unknown kind is an error: ignoring it would make the write
/// unconditional.
fn condition_of(condition: &v1::Condition) -> Result<Condition, Fault> {
    use v1::condition::Kind;
    match &condition.kind {
        Some(Kind::IfAbsent(true)) => Ok(Condition::IfAbsent),
        Some(Kind::IfVersion(version)) => Ok(Condition::IfVersion(*version)),
        Some(Kind::IfValue(value)) => Ok(Condition::IfValue(value.clone())),
        Some(Kind::IfPresent(true)) => Ok(Condition::IfPresent),
        Some(Kind::IfPresent(false)) => {
            Err(Fault::invalid("condition.if_present", "if_present must be true or unset"))
        }
        Some(Kind::IfAbsent(false)) => {
            Err(Fault::invalid("condition.if_absent", "if_absent must be true or unset"))
        }
        None => {
            let message = "the condition kind is missing or unknown to this version";
            Err(Fault::invalid("condition.kind", message))
        }
    }
}

/// Checks that all operations of an atomic batch belong to one entity.
fn check_one_entity(keyspace: &Keyspace, operations: &[v1::Operation]) -> Result<(), Fault> {
    let Some(first) = operations.first() else {
        return Ok(());
    };
    let entity = keyspace.rule.entity(&first.key);
    let other = operations.iter().find(|other| keyspace.rule.entity(&other.key) != entity);
    let Some(other) = other else { return Ok(()) };
    let quote = |key: &[u8]| {
        let prefix = &key[..key.len().min(64)];
        let more = if key.len() > prefix.len() { "…" } else { "" };
        format!("\"{}{more}\"", prefix.escape_ascii())
    };
    let message = format!(
        "the keys {} and {} belong to different entities of keyspace {}",
        quote(&first.key),
        quote(&other.key),
        keyspace.name
    );
    Err(Fault::new(Reason::CrossEntity, message)
        .with(metadata::KEYSPACE, &keyspace.name)
        .with(metadata::FIELD, "operations"))
}

/// Rejects a route older than `known`, the epoch from the descriptor or the shard map. Newer routes
/// are left to the leader, and key reads are exempt (see [`ShardRequest::reads_keys`]).
pub(crate) fn check_epoch(
    map: &ShardMap,
    resolved: &ShardRequest,
    current: Option<u64>,
) -> Result<(), Fault> {
    match current {
        _ if resolved.reads_keys() => Ok(()),
        Some(current) if resolved.epoch != 0 && resolved.epoch < current => {
            Err(error::stale_route(Some(map), resolved.shard, None).with(metadata::EPOCH, current))
        }
        _ => Ok(()),
    }
}
