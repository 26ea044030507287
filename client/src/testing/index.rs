//! Implements indexes for the fake cluster. It stores no entries: a query computes those of all keys,
//! with the server's functions.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_proto::index::{self, Query};
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{Keyspace, KeyspaceId};
use coracle_proto::v1;

use super::model::Model;

/// The fills of all indexes.
#[derive(Default)]
pub(super) struct Fills {
    /// The version from which an index answers, by keyspace and id. Without one, it is filling.
    filled_at: BTreeMap<(KeyspaceId, u32), u64>,
    /// Whether new indexes stay unfilled.
    pub(super) is_held: bool,
}

impl Model {
    pub(super) fn create_index(
        &mut self,
        request: &v1::CreateIndexRequest,
    ) -> Result<v1::Index, Fault> {
        let id = self.keyspace(&request.keyspace)?.id;
        let created = self.change_indexes(|map| index::create(map, id, request))?;
        if !self.fills.is_held {
            self.finish_fills();
        }
        Ok(created)
    }

    pub(super) fn drop_index(
        &mut self,
        request: &v1::DropIndexRequest,
    ) -> Result<v1::Index, Fault> {
        let keyspace = self.keyspace(&request.keyspace)?;
        let is_gone = (1..=keyspace.revision).contains(&request.id.into())
            && keyspace.indexes.iter().all(|index| index.id != request.id);
        if is_gone {
            return Ok(v1::Index { id: request.id, ..Default::default() });
        }
        let (id, found) = (keyspace.id, keyspace.index(&request.name)?.clone());
        if ![0, found.id].contains(&request.id) {
            return Err(index::not_found(&keyspace.name, &request.name));
        }
        if !request.validate_only {
            self.change_indexes(|map| index::remove(map, id, &request.name))?;
            self.fills.filled_at.remove(&(id, found.id));
        }
        Ok(found)
    }

    pub(super) fn list_indexes(&self, keyspace: &str) -> Result<Vec<v1::IndexStatus>, Fault> {
        let keyspace = self.keyspace(keyspace)?;
        let shards = self.map.ring(keyspace.ring).shards().len() as u32;
        let status = |index: &v1::Index| {
            let filled = self.fills.filled_at.contains_key(&(keyspace.id, index.id));
            let (index, shards_filled) = (Some(index.clone()), if filled { shards } else { 0 });
            v1::IndexStatus { index, filled, shards, shards_filled, keys_read: 0 }
        };
        Ok(keyspace.indexes.iter().map(status).collect())
    }

    /// Fills every index at a new version, so that earlier snapshots cannot query it, as on servers.
    pub(super) fn finish_fills(&mut self) {
        self.fills.is_held = false;
        let clocks = self.groups.values().map(|group| group.clock);
        let version = clocks.fold(self.now_version(), u64::max) + 1;
        self.groups.values_mut().for_each(|group| group.clock = version);
        for keyspace in self.map.keyspaces() {
            for index in &keyspace.indexes {
                self.fills.filled_at.entry((keyspace.id, index.id)).or_insert(version);
            }
        }
    }

    /// Returns the entries that a query finds at a version, in ascending order.
    pub(super) fn find_entries(
        &self,
        keyspace: &Keyspace,
        query: &Query,
        version: u64,
    ) -> Result<Vec<Bytes>, Fault> {
        let (index, (start, end)) = (query.index(), query.range());
        let filled_at = self.fills.filled_at.get(&(keyspace.id, index.id()));
        if filled_at.is_none_or(|filled_at| version < *filled_at) {
            return Err(index::not_filled(&keyspace.name, &index.definition().name));
        }
        let keys = self.keys_after(&v1::ScanRequest::default(), keyspace.id, &Bytes::new());
        let found = keys.filter_map(|key| {
            let value = self.live(keyspace.id, key, version)?.value.as_deref()?;
            let entry = index.entry(key, value)?;
            let is_found = (start..end).contains(&&entry[..]) && query.accepts(&entry, value);
            is_found.then(|| Bytes::from(entry))
        });
        let mut found: Vec<Bytes> = found.collect();
        found.sort_unstable();
        Ok(found)
    }

    /// Edits the map, and raises its epoch if that has changed it.
    fn change_indexes(
        &mut self,
        edit: impl FnOnce(&mut v1::ShardMap) -> Result<v1::Index, Fault>,
    ) -> Result<v1::Index, Fault> {
        self.change_map(|map| {
            let before = map.keyspaces.clone();
            let index = edit(map)?;
            map.epoch += u64::from(map.keyspaces != before);
            Ok(index)
        })
    }
}
