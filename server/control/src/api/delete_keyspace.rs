//! Records the deletion of keyspaces in the shard map.
//!
//! Deletion takes two changes. The first renames the keyspace, which frees its name and hides it
//! from clients. The second removes it once its keys are gone (see `node::keyspace_cleanup`). Ids
//! are never reused, so a removed keyspace stays unreachable.

use bytes::Bytes;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{Keyspace, KeyspaceId};
use coracle_proto::{peer, v1};
use coracle_server_planner::record_set::{RecordSet, RecordsError};
use futures_util::future::BoxFuture;
use peer::cluster_command::Kind;
use prost::Message;
use tokio::time::Instant;

use super::keyspaces::unknown_keyspace;
use crate::controller::Controller;
use crate::records::mark_deleted;
use crate::reply::decode;

impl Controller {
    /// Deletes a keyspace through the controller. Callable on any node.
    pub async fn delete_keyspace(
        &self,
        mut request: v1::DeleteKeyspaceRequest,
        deadline: Instant,
    ) -> Result<v1::Keyspace, Fault> {
        if request.id == 0 && !request.validate_only {
            // Without the id, a retried or delayed attempt could delete a new keyspace of the same
            // name.
            let lookup = v1::DeleteKeyspaceRequest { validate_only: true, ..request.clone() };
            let kind = Kind::DeleteKeyspace(Bytes::from(lookup.encode_to_vec()));
            request.id = self.call_controller::<v1::Keyspace>(kind, deadline).await?.id;
        }
        let kind = Kind::DeleteKeyspace(Bytes::from(request.encode_to_vec()));
        self.call_controller(kind, deadline).await
    }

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
            self.restore.end_orphaned_restores().await;
        }
        self.keyspace_reply(&map, &deleted, request.validate_only).await
    }

    /// Removes a deleted, emptied keyspace from the map. Runs on the controller.
    pub fn forget_keyspace(&self, id: KeyspaceId) -> BoxFuture<'_, Result<(), RecordsError>> {
        Box::pin(async move {
            let name = Keyspace::deleted_name(id);
            let changed = self.records.change(|map, _| {
                let before = map.keyspaces.len();
                map.keyspaces.retain(|keyspace| (keyspace.id, &keyspace.name) != (id.0, &name));
                Ok(map.keyspaces.len() < before)
            });
            let records = changed.await?;
            self.publisher.publish(&records.map).await;
            Ok(())
        })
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
