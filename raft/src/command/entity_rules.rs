//! Maps stored keys to ring positions, using the keyspaces' entity rules and the cluster's hash
//! seed.
//!
//! Writes carry their position. The rules are needed only to find out-of-range keys after a split
//! and to select keys in a merge, so those commands carry them into the log. A keyspace's rule
//! never changes.

use std::collections::BTreeMap;

use bytes::{BufMut, BytesMut};
use coracle_proto::entity::EntityRule;
use coracle_proto::shard_map::{SYSTEM_KEYSPACE, ShardMap};
use coracle_proto::{index, ring};

use crate::wire::{Malformed, Reader};

const FORMAT_VERSION: u8 = 1;

const RULE_WHOLE: u8 = 1;
const RULE_DELIMITER: u8 = 2;
const RULE_PREFIX: u8 = 3;

/// The entity rules of keyspaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EntityRules {
    /// The cluster's hash seed.
    pub hash_seed: u64,
    /// Rules by keyspace, excluding the system keyspace.
    pub keyspaces: BTreeMap<u32, EntityRule>,
}

impl EntityRules {
    /// Returns the rules of all keyspaces in a shard map. The controller must read the map *after*
    /// the epoch that it plans for, so that it includes every keyspace in which earlier splits may
    /// have left out-of-range keys.
    pub fn of(map: &ShardMap) -> EntityRules {
        let user_keyspaces = map.keyspaces().filter(|keyspace| keyspace.id != SYSTEM_KEYSPACE);
        let keyspaces = user_keyspaces.map(|keyspace| (keyspace.id.0, keyspace.rule)).collect();
        EntityRules { hash_seed: map.hash_seed(), keyspaces }
    }

    /// Adds each keyspace's hidden twin, for a reader of the listed keyspaces that wants the index
    /// entries too.
    pub fn with_entries(mut self) -> EntityRules {
        let hidden = self.keyspaces.iter().map(|(id, rule)| (index::hidden_keyspace(*id), *rule));
        let hidden = Vec::from_iter(hidden);
        self.keyspaces.extend(hidden);
        self
    }

    /// Returns a key's ring position, which is also that of its index entries. `None` if the
    /// keyspace's rule is unknown.
    pub fn position(&self, keyspace: u32, key: &[u8]) -> Option<u64> {
        let (keyspace, key) = match index::owner_of(keyspace) {
            Some(owner) => (owner, index::key_of(key)?),
            None => (keyspace, key),
        };
        let rule = self.keyspaces.get(&keyspace)?;
        Some(ring::position(self.hash_seed, keyspace, rule.entity(key)).0)
    }

    /// Adds the rules of `others`. The seed is cluster-wide, but that of an empty rule set is
    /// ignored.
    pub(crate) fn extend(&mut self, others: &EntityRules) {
        if others.keyspaces.is_empty() {
            return;
        }
        self.hash_seed = others.hash_seed;
        for (keyspace, rule) in &others.keyspaces {
            self.keyspaces.entry(*keyspace).or_insert(*rule);
        }
    }

    pub(crate) fn size(&self) -> usize {
        1 + 8 + 4 + self.keyspaces.len() * 9
    }

    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_u8(FORMAT_VERSION);
        out.put_u64(self.hash_seed);
        out.put_u32(self.keyspaces.len() as u32);
        for (keyspace, rule) in &self.keyspaces {
            out.put_u32(*keyspace);
            put_rule(out, rule);
        }
    }

    pub(crate) fn get(reader: &mut Reader) -> Result<EntityRules, Malformed> {
        if reader.u8()? != FORMAT_VERSION {
            return Err(Malformed("unknown entity rules format version"));
        }
        let hash_seed = reader.u64()?;
        let mut keyspaces = BTreeMap::new();
        for _ in 0..reader.count(9)? {
            let keyspace = reader.u32()?;
            keyspaces.insert(keyspace, get_rule(reader)?);
        }
        Ok(EntityRules { hash_seed, keyspaces })
    }
}

pub(crate) fn put_rule(out: &mut BytesMut, rule: &EntityRule) {
    let (kind, detail) = match *rule {
        EntityRule::Whole => (RULE_WHOLE, 0),
        EntityRule::Delimiter(byte) => (RULE_DELIMITER, byte.into()),
        EntityRule::Prefix(bytes) => (RULE_PREFIX, bytes),
    };
    out.put_u8(kind);
    out.put_u32(detail);
}

pub(crate) fn get_rule(reader: &mut Reader) -> Result<EntityRule, Malformed> {
    let (kind, detail) = (reader.u8()?, reader.u32()?);
    Ok(match kind {
        RULE_WHOLE if detail == 0 => EntityRule::Whole,
        RULE_DELIMITER => EntityRule::Delimiter(
            u8::try_from(detail).map_err(|_| Malformed("delimiter is not a byte"))?,
        ),
        RULE_PREFIX => EntityRule::Prefix(detail),
        _ => return Err(Malformed("unknown entity rule")),
    })
}
