//! Creates and drops indexes in the records.
//!
//! A definition reaches the groups with its keyspace's settings. They alone know how far it is
//! filled. A closed keyspace takes both changes, since a restore declares its indexes before it
//! opens the keyspace.

use bytes::Bytes;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::KeyspaceId;
use coracle_proto::{index, v1};
use coracle_server_planner::record_set::RecordSet;

use super::keyspaces::{may_change, unknown_keyspace};
use crate::api::Api;
use crate::reply::{decode, encode};

impl Api<'_> {
    pub(crate) async fn handle_create_index(&self, body: Bytes) -> Result<Bytes, Fault> {
        let request: v1::CreateIndexRequest = decode(body)?;
        self.change_indexes(&request.keyspace, |map, id| index::create(map, id, &request)).await
    }

    pub(crate) async fn handle_drop_index(&self, body: Bytes) -> Result<Bytes, Fault> {
        let request: v1::DropIndexRequest = decode(body)?;
        if request.validate_only {
            // Queries ask this, so it must not wait for a node that lacks the map.
            let mut map = self.records.load().await?.map;
            let id = KeyspaceId(named(&map, &request.keyspace)?.id);
            return encode(&drop_index(&mut map, id, &request)?);
        }
        self.change_indexes(&request.keyspace, |map, id| drop_index(map, id, &request)).await
    }

    /// Records what `edit` does to a keyspace, and replies with the index that it returns.
    async fn change_indexes(
        &self,
        keyspace: &str,
        edit: impl Fn(&mut v1::ShardMap, KeyspaceId) -> Result<v1::Index, Fault> + Sync,
    ) -> Result<Bytes, Fault> {
        let (mut edited, mut changed_ring) = (v1::Index::default(), None);
        let changed = self.records.change_or_refuse(|RecordSet { map, .. }| {
            let &v1::Keyspace { id, revision, ring, .. } = named(map, keyspace)?;
            edited = edit(map, KeyspaceId(id))?;
            changed_ring = (named(map, keyspace)?.revision != revision).then_some(ring);
            Ok(changed_ring.is_some())
        });
        let map = changed.await?.map;
        // This also serves the retry of a change that a former controller did not publish.
        self.publisher.publish(&map).await;
        if let Some(ring) = changed_ring {
            // The fill of a small keyspace then ends before the caller has polled twice.
            self.nodes.store_on_ring(&map, ring).await;
        }
        encode(&edited)
    }
}

fn named<'a>(map: &'a v1::ShardMap, name: &str) -> Result<&'a v1::Keyspace, Fault> {
    let found = map.keyspaces.iter().find(|it| it.name == name && may_change(it));
    found.ok_or_else(|| unknown_keyspace(name))
}

/// Removes the requested index, and returns it as it was.
fn drop_index(
    map: &mut v1::ShardMap,
    id: KeyspaceId,
    request: &v1::DropIndexRequest,
) -> Result<v1::Index, Fault> {
    let keyspace = named(map, &request.keyspace)?;
    // An index's id is the revision that created it.
    let is_gone = (1..=keyspace.revision).contains(&request.id.into())
        && keyspace.indexes.iter().all(|it| it.id != request.id);
    let is_match = |it: &&v1::Index| it.name == request.name && [0, it.id].contains(&request.id);
    match keyspace.indexes.iter().find(is_match) {
        Some(found) if request.validate_only => Ok(found.clone()),
        Some(_) => index::remove(map, id, &request.name),
        // This may be a retry after a lost reply.
        None if is_gone => Ok(v1::Index { id: request.id, ..Default::default() }),
        None => Err(index::not_found(&request.keyspace, &request.name)),
    }
}

#[cfg(test)]
mod tests {
    use coracle_proto::formats;
    use coracle_proto::reason::Reason;

    use super::*;

    #[test]
    fn an_index_is_dropped_once_and_its_successor_stays() {
        let index = |id| v1::Index { id, name: "by-age".to_owned(), ..Default::default() };
        let users = v1::Keyspace {
            id: 7,
            name: "users".to_owned(),
            indexes: vec![index(1)],
            revision: 1,
            ..Default::default()
        };
        let (keyspaces, active_version) = (vec![users], formats::INDEXES);
        let mut map = v1::ShardMap { keyspaces, active_version, ..Default::default() };
        let dropped = |map: &mut v1::ShardMap, id, validate_only| {
            let (keyspace, name) = ("users".to_owned(), "by-age".to_owned());
            let request = v1::DropIndexRequest { keyspace, name, id, validate_only };
            drop_index(map, KeyspaceId(7), &request).map(|it| it.id).map_err(|it| it.reason)
        };
        assert_eq!(dropped(&mut map, 0, true), Ok(1));
        assert_eq!(dropped(&mut map, 2, false), Err(Reason::IndexNotFound), "an unassigned id");
        assert_eq!(map.keyspaces[0].revision, 1);
        assert_eq!(dropped(&mut map, 1, false), Ok(1));
        assert_eq!(dropped(&mut map, 0, true), Err(Reason::IndexNotFound));

        map.keyspaces[0].indexes.push(index(3));
        map.keyspaces[0].revision = 3;
        let before = map.clone();
        assert_eq!(dropped(&mut map, 1, false), Ok(1), "a retry");
        assert_eq!(map, before);
    }
}
