//! Adds definitions to the shard map, and removes them.
//!
//! Each change raises the keyspace's revision, which carries it to the groups and into the map's
//! sum. A new index takes that revision as its id, so no id returns, not even after a recovery.

use super::definition::Index;
use crate::formats;
use crate::limits::{CLUSTER_INDEXES_MAX, INDEXES_MAX};
use crate::reason::{Fault, Reason, metadata};
use crate::shard_map::{Keyspace, KeyspaceId, SYSTEM_KEYSPACE, index_not_found};
use crate::v1;

/// Validates a request, and returns the index if the keyspace already has it. Fails with `CONFLICT`
/// if its name has another definition.
pub fn existing(
    keyspace: &Keyspace,
    request: &v1::CreateIndexRequest,
) -> Result<Option<v1::Index>, Fault> {
    if keyspace.id == SYSTEM_KEYSPACE {
        return Err(Fault::new(Reason::NotAllowed, "the system keyspace takes no index"));
    }
    Index::parse(&definition(request, 0), keyspace.rule)?;
    let Ok(stored) = keyspace.index(&request.name) else { return Ok(None) };
    if *stored == definition(request, stored.id) {
        return Ok(Some(stored.clone()));
    }
    let pattern = match stored.r#match.as_str() {
        "" => "no match".to_owned(),
        pattern => format!("the match {pattern}"),
    };
    let message = format!(
        "keyspace {} has another index {}: choose a new name, or drop it first; it has the fields \
         {} and {pattern}",
        keyspace.name,
        stored.name,
        stored.fields.join(", ")
    );
    Err(Fault::new(Reason::Conflict, message)
        .with(metadata::KEYSPACE, &keyspace.name)
        .with(metadata::INDEX_NAME, &stored.name))
}

/// Adds an index, unless the keyspace already has it, and returns it. An error changes nothing.
pub fn create(
    map: &mut v1::ShardMap,
    keyspace: KeyspaceId,
    request: &v1::CreateIndexRequest,
) -> Result<v1::Index, Fault> {
    formats::require(map.active_version, formats::INDEXES, "an index")?;
    let in_cluster = map.keyspaces.iter().map(|it| it.indexes.len()).sum();
    let keyspace = find(map, keyspace)?;
    let checked = Keyspace::from_proto(keyspace)
        .map_err(|error| Fault::new(Reason::Internal, error.to_string()))?;
    if let Some(index) = existing(&checked, request)? {
        return Ok(index);
    }
    let owner = format!("keyspace {}", keyspace.name);
    check_room(&owner, keyspace.indexes.len(), "INDEXES_MAX", INDEXES_MAX)?;
    check_room("the cluster", in_cluster, "CLUSTER_INDEXES_MAX", CLUSTER_INDEXES_MAX)?;
    let id = u32::try_from(keyspace.revision.saturating_add(1)).map_err(|_| {
        let message = format!("{owner} has used up the ids of its indexes: use a new keyspace");
        Fault::new(Reason::TooLarge, message)
    })?;
    let index = definition(request, id);
    keyspace.revision = id.into();
    keyspace.indexes.push(index.clone());
    Ok(index)
}

/// Removes an index and returns it, or fails with `INDEX_NOT_FOUND`.
pub fn remove(
    map: &mut v1::ShardMap,
    keyspace: KeyspaceId,
    name: &str,
) -> Result<v1::Index, Fault> {
    let keyspace = find(map, keyspace)?;
    let at = keyspace.indexes.iter().position(|index| index.name == name);
    let at = at.ok_or_else(|| index_not_found(&keyspace.name, name))?;
    keyspace.revision = keyspace.revision.saturating_add(1);
    Ok(keyspace.indexes.remove(at))
}

fn definition(request: &v1::CreateIndexRequest, id: u32) -> v1::Index {
    let v1::CreateIndexRequest { name, fields, r#match, .. } = request.clone();
    v1::Index { id, name, fields, r#match }
}

fn find(map: &mut v1::ShardMap, id: KeyspaceId) -> Result<&mut v1::Keyspace, Fault> {
    let found = map.keyspaces.iter_mut().find(|keyspace| keyspace.id == id.0);
    found.ok_or_else(|| Fault::new(Reason::UnknownKeyspace, format!("no keyspace has the id {id}")))
}

fn check_room(owner: &str, count: usize, limit: &str, max: usize) -> Result<(), Fault> {
    if count < max {
        return Ok(());
    }
    let message = format!(
        "{owner} has {count} indexes, and the limit is {max} ({limit}): remove one with `coracle \
         index drop`"
    );
    Err(Fault::new(Reason::TooLarge, message)
        .with(metadata::LIMIT, limit)
        .with(metadata::MAX, max)
        .with(metadata::GOT, count + 1))
}
