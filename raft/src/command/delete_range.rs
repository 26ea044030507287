//! Defines the delete-range command and its encoding (FORMAT.md). `apply::delete_range` executes
//! it.

use bytes::{BufMut, Bytes, BytesMut};
use coracle_proto::entity::EntityRule;
use coracle_proto::ring;

use super::encoding::{DecodeError, put_bytes};
use super::entity_rules::{get_rule, put_rule};
use crate::wire::{Malformed, Reader};

/// Bytes charged per key that a delete-range may delete: a tombstone with a short key, plus batch
/// overhead. Limits an entry to about ten thousand keys and a group's queue to a few hundred
/// thousand.
pub(super) const KEY_WEIGHT_BYTES: usize = 100;

/// Disables the fence. An atomic delete-range needs none, because its request id prevents repeats.
pub const NO_FENCE: u64 = u64::MAX;

/// A deletion of live keys in key order, starting at the operation's key. Tombstones get the
/// write's version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteRange {
    /// Exclusive end key; empty means the end of the keyspace.
    pub end: Bytes,
    /// Maximum number of live keys to delete; at least 1.
    pub limit: u32,
    /// Keys with a newer version are neither counted nor deleted. Must be below the write's
    /// version. A repeated or delayed step therefore has no effect on keys that were already
    /// covered. [`NO_FENCE`] disables it.
    pub fence: u64,
    /// Whether the deletion is atomic: nothing is deleted if the range has more than `limit` live
    /// keys.
    pub atomic: bool,
    /// Maps keys to ring positions if the range spans entities; out-of-range keys are neither
    /// counted nor deleted. `None` if all keys have the write's position.
    pub hashing: Option<KeyHashing>,
}

/// The constants that map a keyspace's keys to the ring. Commands carry them because apply reads
/// no shard map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyHashing {
    /// The keyspace's entity rule.
    pub rule: EntityRule,
    /// The cluster's hash seed.
    pub hash_seed: u64,
}

impl KeyHashing {
    /// Returns a key's ring position.
    pub fn position(&self, keyspace: u32, key: &[u8]) -> u64 {
        ring::position(self.hash_seed, keyspace, self.rule.entity(key)).0
    }

    pub(crate) fn put(&self, out: &mut BytesMut) {
        put_rule(out, &self.rule);
        out.put_u64(self.hash_seed);
    }

    pub(crate) fn get(reader: &mut Reader) -> Result<KeyHashing, Malformed> {
        Ok(KeyHashing { rule: get_rule(reader)?, hash_seed: reader.u64()? })
    }
}

impl DeleteRange {
    pub(super) fn size(&self) -> usize {
        4 + self.end.len() + 4 + 8 + 1 + 1 + self.hashing.map_or(0, |_| 1 + 4 + 8)
    }

    pub(super) fn weight(&self) -> usize {
        self.limit as usize * KEY_WEIGHT_BYTES
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        put_bytes(out, &self.end);
        out.put_u32(self.limit);
        out.put_u64(self.fence);
        out.put_u8(u8::from(self.atomic));
        out.put_u8(u8::from(self.hashing.is_some()));
        self.hashing.iter().for_each(|hashing| hashing.put(out));
    }

    pub(super) fn get(reader: &mut Reader) -> Result<DeleteRange, DecodeError> {
        let (end, limit, fence) = (reader.bytes()?, reader.u32()?, reader.u64()?);
        let atomic = match reader.u8()? {
            0 => false,
            1 => true,
            found => return Err(DecodeError::UnknownKind { what: "delete-range", found }),
        };
        let hashing = match reader.u8()? {
            0 => None,
            1 => Some(KeyHashing::get(reader)?),
            found => return Err(DecodeError::UnknownKind { what: "ownership", found }),
        };
        Ok(DeleteRange { end, limit, fence, atomic, hashing })
    }
}
