//! Compares the stores of a group's replicas during the run, whenever one reaches a chosen index.
//!
//! Apply depends only on the log, so equal indexes mean equal records. Left out is what each store
//! drops or adds on its own schedule: keys outside the arc, hidden versions at or below the GC
//! threshold, other shards' change records, and the metadata that describes one store.
//!
//! The first store at an index also has the entries of its filled indexes compared with its keys. A
//! key and its entries change in one batch, so they agree at every index, whatever is locked.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use coracle_proto::index;
use coracle_raft::apply::GroupState;
use coracle_storage::Error;
use coracle_storage::state::{Engine, IndexedBatch, Key, KeyRange, Kind, MetaName, Reader, key};
use xxhash_rust::xxh3::Xxh3;

use super::Checked;
use super::decode::Applied;
use super::entries::{ENTRIES_MATCH, Records};

/// Distance between the compared indexes. A comparison reads the whole store, and empties its
/// queues of results, which other runs of entries must leave filled.
const INDEX_STEP: u64 = 32;

/// The replicated metadata.
const META: [MetaName; 13] = [
    MetaName::MEMBERSHIP,
    MetaName::CLOCK,
    MetaName::VERSION_CEILING,
    MetaName::EVICTION_WATERMARK,
    MetaName::DESCRIPTOR,
    MetaName::MERGE,
    MetaName::PINS,
    MetaName::KEYSPACES,
    MetaName::LINEAGE,
    MetaName::RULES,
    MetaName::CHANGE_LOG,
    MetaName::HOLDS,
    MetaName::IMPORTS,
];

/// The parts of a store that have a hash each.
const PARTS: [&str; 4] = ["metadata", "results, locks or live keys", "ages of results", "history"];

/// The hashes of the first store at each shard and index.
#[derive(Default)]
pub(super) struct Replicas(BTreeMap<(u64, u64), [u64; PARTS.len()]>);

pub(super) fn is_due(applied: &Applied) -> bool {
    applied.position.index.is_multiple_of(INDEX_STEP)
}

impl Replicas {
    pub(super) fn compare(&mut self, applied: &Applied, store: &Arc<dyn Engine>) -> Checked {
        let (shard, index) = (applied.descriptor.shard, applied.position.index);
        let violated = |why: String| {
            (
                "replicas store the same records at one index",
                format!("shard {shard} at {index}: {why}"),
            )
        };
        let group = GroupState::load(&mut IndexedBatch::new(store.clone()));
        let group = group.map_err(|error| violated(error.to_string()))?;
        let hashes =
            hashes(shard, &group, &**store).map_err(|error| violated(error.to_string()))?;
        let Some(first) = self.0.get(&(shard, index)) else {
            self.0.insert((shard, index), hashes);
            let wrong =
                wrong_entry(&group, &**store).map_err(|error| violated(error.to_string()))?;
            return wrong.map_or(Ok(()), |why| Err((ENTRIES_MATCH, violated(why).1)));
        };
        match (0..PARTS.len()).find(|part| first[*part] != hashes[*part]) {
            Some(part) => Err(violated(format!("they differ in their {}", PARTS[part]))),
            None => Ok(()),
        }
    }
}

fn wrong_entry(group: &GroupState, store: &dyn Engine) -> Result<Option<String>, Error> {
    let (reader, in_arc) = (Reader::new(store.view()?), group.arc_filter());
    let records = Records { reader: &reader, in_arc: in_arc.as_ref(), clock: group.clock };
    let mut differences = group.filled_indexes().map(|(keyspace, filled)| {
        let range = index::range_of(filled.id());
        let range = KeyRange { start: range.start, end: Some(range.end) };
        records.difference(keyspace, std::slice::from_ref(filled), range)
    });
    differences.find_map(Result::transpose).transpose()
}

fn hashes(shard: u64, group: &GroupState, store: &dyn Engine) -> Result<[u64; PARTS.len()], Error> {
    let (reader, in_arc) = (Reader::new(store.view()?), group.arc_filter());
    let (mut meta, mut ages, mut history) = (Xxh3::new(), Xxh3::new(), Xxh3::new());
    for name in META {
        store.get(&key::meta(name))?.hash(&mut meta);
    }
    let mut cursor = reader.view().seek(Kind::ResultAge.range(), false)?;
    while let Some(record) = cursor.next()? {
        record.hash(&mut ages);
    }
    let is_recent = |keyspace, version| {
        version > group.history.threshold(index::owner_of(keyspace).unwrap_or(keyspace))
    };
    for kind in [Kind::Data, Kind::Change] {
        let mut cursor = reader.view().seek(kind.range(), false)?;
        while let Some(record) = cursor.entry()? {
            let is_replicated = match Key::decode(record.0) {
                Some(Key::Data { keyspace, key, version }) => {
                    is_recent(keyspace, version)
                        && in_arc.as_ref().is_none_or(|it| it(keyspace, &key))
                }
                Some(Key::Change { keyspace, first, shard: writer, .. }) => {
                    is_recent(keyspace, first) && writer == shard
                }
                _ => true,
            };
            if is_replicated {
                record.hash(&mut history);
            }
            cursor.advance();
        }
    }
    let live = reader.state_hash(in_arc.as_ref(), group.clock)?;
    Ok([meta.finish(), live, ages.finish(), history.finish()])
}
