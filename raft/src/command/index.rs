//! Defines a keyspace's indexes as a group replicates them, the step that fills one, and their
//! encodings (FORMAT.md). `apply::indexes` gives them their effects.

use bytes::{BufMut, Bytes, BytesMut};
use coracle_proto::entity::EntityRule;
use coracle_proto::index::Index;
use coracle_proto::shard_map::{Keyspace, ShardMap};
use coracle_proto::v1;

use super::delete_range::KeyHashing;
use super::encoding::{get_list, put_bytes, put_list};
use crate::wire::{Malformed, Reader};

/// All indexes of a keyspace at one revision of its settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndexSet {
    /// The constants that tell a step which keys lie in the arc.
    pub hashing: KeyHashing,
    /// The definitions, parsed with that entity rule.
    pub indexes: Vec<Index>,
}

/// A bounded part of the work on one index. It has no effect unless the index is still in the phase
/// and at the key for which it was planned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndexStep {
    /// The keyspace.
    pub keyspace: u32,
    /// The id of the index.
    pub index: u32,
    /// Whether it deletes the index's entries. Otherwise it reads keys, and writes their entries.
    pub clears: bool,
    /// The first entry or key; empty at the beginning of the phase.
    pub start: Bytes,
    /// The exclusive end, which the leader has chosen; empty for the end of the phase.
    pub end: Bytes,
    /// The most live entries or keys that it handles.
    pub limit: u32,
}

impl IndexSet {
    /// Returns the indexes of a keyspace in a shard map; `None` if it has none.
    pub fn of(map: &ShardMap, keyspace: &Keyspace) -> Option<IndexSet> {
        let hashing = KeyHashing { rule: keyspace.rule, hash_seed: map.hash_seed() };
        // The controller stores only valid definitions. A query of any other fails in the same way.
        let parsed = keyspace.indexes.iter().filter_map(|it| Index::parse(it, keyspace.rule).ok());
        Some(IndexSet { hashing, indexes: parsed.collect() }).filter(|set| !set.indexes.is_empty())
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        self.hashing.put(out);
        put_list(out, &self.indexes, |index, out| {
            out.put_u32(index.id());
            put_definition(out, index);
        });
    }

    pub(super) fn get(reader: &mut Reader) -> Result<IndexSet, Malformed> {
        let hashing = KeyHashing::get(reader)?;
        let indexes = get_list(reader, |reader| {
            let id = reader.u32()?;
            get_definition(reader, id, hashing.rule)
        })?;
        Ok(IndexSet { hashing, indexes })
    }
}

impl IndexStep {
    pub(super) fn size(&self) -> usize {
        4 + 4 + 1 + 4 + self.start.len() + 4 + self.end.len() + 4
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.keyspace);
        out.put_u32(self.index);
        out.put_u8(u8::from(self.clears));
        put_bytes(out, &self.start);
        put_bytes(out, &self.end);
        out.put_u32(self.limit);
    }

    pub(super) fn get(reader: &mut Reader) -> Result<IndexStep, Malformed> {
        Ok(IndexStep {
            keyspace: reader.u32()?,
            index: reader.u32()?,
            clears: reader.bool()?,
            start: reader.bytes()?,
            end: reader.bytes()?,
            limit: reader.u32()?,
        })
    }
}

/// Writes a definition without its id.
pub(crate) fn put_definition(out: &mut BytesMut, index: &Index) {
    let v1::Index { name, fields, r#match, .. } = index.definition();
    put_bytes(out, name.as_bytes());
    put_list(out, fields, |field, out| put_bytes(out, field.as_bytes()));
    put_bytes(out, r#match.as_bytes());
}

pub(crate) fn get_definition(
    reader: &mut Reader,
    id: u32,
    rule: EntityRule,
) -> Result<Index, Malformed> {
    let invalid = Malformed("invalid definition of an index");
    let text = |reader: &mut Reader| {
        String::from_utf8(reader.bytes()?.to_vec()).map_err(|_| invalid.clone())
    };
    let (name, fields, r#match) = (text(reader)?, get_list(reader, text)?, text(reader)?);
    Index::parse(&v1::Index { id, name, fields, r#match }, rule).map_err(|_| invalid)
}
