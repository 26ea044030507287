//! Records the deletion of keyspaces in the shard map.
//!
//! Deletion takes two changes. The first renames the keyspace, which frees its name and hides it
//! from clients. The second removes it once its keys are gone (see `reconcile`). Ids are never
//! reused, so a removed keyspace stays unreachable.

use bytes::Bytes;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{Keyspace, KeyspaceId};
use coracle_proto::v1;
use coracle_server_planner::record_set::RecordSet;

use super::keyspaces::unknown_keyspace;
use crate::api::Api;
use crate::records::mark_deleted;
use crate::reply::decode;

impl Api<'_> {
    pub(crate) async fn handle_delete_keyspace(&self, body: Bytes) -> Result<Bytes, Fault> {
        let request: v1::DeleteKeyspaceRequest = decode(body)?;
        let mut deleted = v1::Keyspace::default();
        let changed = self.records.change_or_refuse(|RecordSet { map, ids, .. }| {
            let previous = delete(map, ids.next_keyspace, &request)?;
            let is_change = previous.is_some() && !request.validate_only;
            let gone = || v1::Keyspace { id: request.id, ..Default::default() };
            deleted = previous.unwrap_or_else(gone);
            Ok(is_change)
        });
        let map = changed.await?.map;
        if !request.validate_only {
            self.controller.restore.end_orphaned_restores().await;
        }
        self.keyspace_reply(&map, &deleted, request.validate_only).await
    }
}

/// Renames the requested keyspace to mark it deleted. Returns its previous state, or `None` if it
/// was already deleted.
fn delete(
    map: &mut v1::ShardMap,
    next_id: u32,
    request: &v1::DeleteKeyspaceRequest,
) -> Result<Option<v1::Keyspace>, Fault> {
    let is_match = |keyspace: &&mut v1::Keyspace| {
        keyspace.name == request.name && [0, keyspace.id].contains(&request.id)
    };
    let Some(keyspace) = map.keyspaces.iter_mut().find(is_match) else {
        let id = KeyspaceId(request.id);
        let is_live = |keyspace: &v1::Keyspace| {
            keyspace.id == id.0 && keyspace.name != Keyspace::deleted_name(id)
        };
        return match request.id {
            // Already deleted: this may be a retry after a lost reply.
            1.. if request.id < next_id && !map.keyspaces.iter().any(is_live) => Ok(None),
            _ => Err(unknown_keyspace(&request.name)),
        };
    };
    let previous = keyspace.clone();
    mark_deleted(keyspace);
    Ok(Some(previous))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keyspace(id: u32, name: &str) -> v1::Keyspace {
        v1::Keyspace { id, name: name.to_owned(), revision: 1, ..Default::default() }
    }

    #[test]
    fn a_keyspace_is_deleted_once_and_its_successor_stays() {
        let mut map = v1::ShardMap {
            keyspaces: vec![keyspace(7, "orders"), keyspace(8, "users")],
            ..Default::default()
        };
        let request = |id, name: &str| v1::DeleteKeyspaceRequest {
            id,
            name: name.to_owned(),
            validate_only: false,
        };
        let unknown = |name| Err(unknown_keyspace(name));
        assert_eq!(delete(&mut map, 9, &request(0, "nothing")), unknown("nothing"));
        assert_eq!(delete(&mut map, 9, &request(8, "orders")), unknown("orders"), "another's id");
        assert_eq!(delete(&mut map, 9, &request(9, "orders")), unknown("orders"), "unassigned id");
        assert_eq!(delete(&mut map, 9, &request(7, "orders")), Ok(Some(keyspace(7, "orders"))));
        assert_eq!(map.keyspaces[0].name, "_deleted-7");
        assert_eq!(map.keyspaces[1], keyspace(8, "users"));

        map.keyspaces.push(keyspace(9, "orders"));
        let before = map.clone();
        assert_eq!(delete(&mut map, 10, &request(7, "orders")), Ok(None), "a retry");
        map.keyspaces.remove(0);
        assert_eq!(delete(&mut map, 10, &request(7, "orders")), Ok(None), "its keys are gone");
        assert_eq!(map.keyspaces, before.keyspaces[1..]);
    }
}
