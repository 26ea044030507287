//! Validates a `Commit` and divides its items by entity. A pure function of the request and the
//! shard map.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::{Keyspace, RingId, SYSTEM_KEYSPACE, ShardMap};
use coracle_proto::v1::commit_item::Kind;
use coracle_proto::{append, entity, limits, v1};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{Change, Entity, Operation, RangeCheck, RequestId, Write};
use coracle_storage_env::Mutant;

use super::Work;
use crate::call::context::Origin;
use crate::call::request_ids::required_id;
use crate::route::keyspaces::{open_keyspace, recreated_keyspace};
use crate::route::place::Place;
use crate::write::operations::checked_operation;

/// A validated batch.
pub(crate) struct Batch {
    /// The home, then the participants. Never empty.
    pub(super) parts: Vec<Part>,
    /// The ring of all its keyspaces.
    pub(super) ring: RingId,
    /// Whether it must fail rather than take two phases, for which it may have too many entities.
    pub(super) one_shard: bool,
    /// The sum of [`Write::weight`].
    pub(super) weight: usize,
    /// Whether one step may read the keys of all its range checks: as many as a delete-range does.
    /// Two phases can spread more over several entries.
    pub(super) checks_few_keys: bool,
}

/// One entity's share of a batch.
pub(super) struct Part {
    /// The keyspace as the request names it, with its fence.
    pub(super) keyspace: String,
    /// For any epoch: only the position must still belong to the shard.
    pub(super) write: Write,
    /// The index in the request of each operation.
    pub(super) items: Vec<usize>,
    /// If the batch stands for a round: each member's number, and its count of operations.
    pub(super) members: Vec<(u8, u32)>,
}

impl Batch {
    pub(super) fn new(parts: Vec<Part>, ring: RingId, one_shard: bool) -> Batch {
        let operations = parts.iter().flat_map(|part| &part.write.operations);
        let keys = operations.map(|operation| match &operation.change {
            Change::CheckRange(range) => range.keys as usize,
            _ => 0,
        });
        let checks_few_keys = keys.sum::<usize>() <= limits::DELETE_RANGE_KEYS_MAX;
        let weight = parts.iter().map(|part| part.write.weight()).sum();
        Batch { parts, ring, one_shard, weight, checks_few_keys }
    }

    pub(super) fn home(&self) -> &Write {
        &self.parts[0].write
    }

    pub(super) fn part(&self, entity: Entity) -> Option<&Part> {
        self.parts.iter().find(|part| part.write.entity() == entity)
    }

    /// Returns whether the commit of a round on the home's `shard` writes an entity without a lock.
    pub(super) fn is_local(&self, shard: &Descriptor, entity: Entity) -> bool {
        entity == self.home().entity()
            || (shard.owns(entity.keyspace, entity.position) && self.checks_few_keys)
    }
}

/// Validates a batch and finds the shard of its home.
pub(crate) fn resolve(
    map: &ShardMap,
    request: &v1::CommitRequest,
    origin: Origin,
) -> Result<(Place, Work), Fault> {
    limits::check_commit(&request.items)?;
    if request.one_shard {
        check_one_shard(&request.items)?;
    }
    let id = required_id(request.request_id.as_ref())?;
    let (mut parts, mut places) = (Vec::<Part>::new(), BTreeMap::new());
    let mut first = None;
    for (index, item) in request.items.iter().enumerate() {
        let authorized = request.keyspace_ids.get(index).copied();
        let keyspace = check_open(map, &item.keyspace, authorized, &id, origin)?;
        check_same_ring(map, first.get_or_insert(keyspace), keyspace)
            .map_err(|it| it.with(metadata::ITEM, index))?;
        let operation =
            convert(map, keyspace, item).map_err(|it| it.with(metadata::ITEM, index))?;
        let (keyspace, position) = (keyspace.id.0, map.position_of(keyspace, &operation.key).0);
        let place = *places.entry(Entity { keyspace, position }).or_insert(parts.len());
        // Only the home knows the order of the commits when it evaluates its share.
        if place != 0 && matches!(operation.change, Change::Append { .. }) {
            return Err(append::away_from_home().with(metadata::ITEM, index));
        }
        if place == parts.len() {
            let write = Write { id, keyspace, position, epoch: 0, operations: Vec::new() };
            let (items, members) = Default::default();
            parts.push(Part { keyspace: item.keyspace.clone(), write, items, members });
        }
        parts[place].write.operations.push(operation);
        parts[place].items.push(index);
    }
    if !request.one_shard {
        limits::check_commit_entities(parts.len())?;
    }
    let ring = first.expect("a checked batch has an item").ring;
    let batch = Batch::new(parts, ring, request.one_shard);
    Ok((Place::of_entity(map.ring(ring), batch.home().entity(), request.route), Work::Batch(batch)))
}

/// Refuses a batch over two rings. Its home would store values of the other ring, and a cut link
/// would leave keys locked. The home's leader validates a forwarded batch again.
fn check_same_ring(map: &ShardMap, first: &Keyspace, other: &Keyspace) -> Result<(), Fault> {
    if first.ring == other.ring || Mutant::AdmitsCrossRing.enabled() {
        return Ok(());
    }
    let place =
        |it: &Keyspace| format!("keyspace {} in ring {}", it.name, map.ring(it.ring).name());
    let message = format!(
        "a batch or a writing transaction must stay in one ring, but this one names {} and {}: \
         push a task in the local transaction, and let a worker apply it in the other ring; see \
         docs/regions.md",
        place(first),
        place(other)
    );
    Err(Fault::new(Reason::CrossRing, message).with(metadata::KEYSPACE, &other.name))
}

fn check_one_shard(items: &[v1::CommitItem]) -> Result<(), Fault> {
    match items.iter().position(|item| matches!(item.kind, Some(Kind::RangeCheck(_)))) {
        Some(index) => {
            let message = "a batch for one shard holds no range check: unset one_shard";
            Err(Fault::invalid("one_shard", message).with(metadata::ITEM, index))
        }
        None => Ok(()),
    }
}

/// Looks up a keyspace in which the batch `id` may write. It must have the id `expected`, if any.
pub(super) fn check_open<'a>(
    map: &'a ShardMap,
    name: &str,
    expected: Option<u32>,
    id: &RequestId,
    origin: Origin,
) -> Result<&'a Keyspace, Fault> {
    let keyspace = open_keyspace(map, name, origin)?;
    if keyspace.id == SYSTEM_KEYSPACE {
        return Err(Fault::new(Reason::NotAllowed, "the keyspace system takes part in no commit"));
    }
    if keyspace.is_deleted() || expected.is_some_and(|expected| expected != keyspace.id.0) {
        return Err(recreated_keyspace());
    }
    keyspace.check_request_id(id.created_ms)?;
    Ok(keyspace)
}

fn convert(map: &ShardMap, keyspace: &Keyspace, item: &v1::CommitItem) -> Result<Operation, Fault> {
    let range = match &item.kind {
        // A decision holds no values, and the home cannot read another shard's history.
        Some(Kind::Operation(v1::Operation {
            kind: Some(v1::operation::Kind::Get(_)), ..
        })) => {
            let message = "a get is valid only in a batch within one entity: use a transaction";
            return Err(Fault::invalid("operation.get", message));
        }
        Some(Kind::Operation(operation)) => return checked_operation(map, keyspace, operation),
        Some(Kind::RangeCheck(range)) => range,
        None => {
            let message = "the item's kind is missing or unknown to this version";
            return Err(Fault::invalid("items.kind", message));
        }
    };
    let Some((start, end)) = entity::bounds(&range.start, &range.end, &range.prefix) else {
        return Err(Fault::invalid("range_check.end", "the range is empty: no key can be in it"));
    };
    let end = Bytes::from(end.unwrap_or_default());
    if keyspace.rule.entity_of_range(&start, &end).is_none() {
        let message = format!(
            "a checked range spans several entities of keyspace {}: check each entity by itself",
            keyspace.name
        );
        return Err(Fault::new(Reason::CrossEntity, message)
            .with(metadata::KEYSPACE, &keyspace.name)
            .with(metadata::FIELD, "range_check"));
    }
    let change = Change::CheckRange(RangeCheck { end, keys: range.keys, version: range.version });
    Ok(Operation { key: start.into(), condition: None, change })
}
