//! Encodes and decodes the physical keys of a replica's store. `value` encodes the values.
//!
//! The layouts are listed in `FORMAT.md`, pinned by golden bytes below, and never change within a
//! format version.

use std::ops::Range;

use bytes::BufMut;

use crate::state::physical::PhysicalKey;

/// The record kinds: the first byte of every physical key.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Hash, Debug)]
#[repr(u8)]
pub enum Kind {
    /// Singleton records of the replica (applied position, membership, clock, …).
    Meta = 0x01,
    /// The stored result of one request id.
    Result = 0x02,
    /// Index over `Result` in the order in which results are evicted.
    ResultAge = 0x03,
    /// Client watermark: a client's lowest unanswered sequence number.
    Watermark = 0x04,
    /// An entity's lock, with its provisional writes.
    Lock = 0x05,
    /// The record of a committed batch over several entities.
    Transaction = 0x06,
    /// The indexes of one keyspace, with their progress.
    Indexes = 0x07,
    /// One version of one user key.
    Data = 0x10,
    /// A record of the change log: keys that one Raft entry changed in one keyspace.
    Change = 0x11,
}

impl Kind {
    /// Returns the physical key range of this kind.
    pub fn range(self) -> Range<Vec<u8>> {
        vec![self as u8]..vec![self as u8 + 1]
    }
}

/// Name of a `Meta` record. The numbers never change; each record's writer defines its content.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Hash, Debug)]
pub struct MetaName(pub u8);

impl MetaName {
    /// Format version of the store. Written by this crate at the first open.
    pub const FORMAT: MetaName = MetaName(0x01);
    /// The log id that was applied last.
    pub const APPLIED: MetaName = MetaName(0x02);
    /// The last applied membership and its log id.
    pub const MEMBERSHIP: MetaName = MetaName(0x03);
    /// The group clock.
    pub const CLOCK: MetaName = MetaName(0x04);
    /// The version ceiling.
    pub const VERSION_CEILING: MetaName = MetaName(0x05);
    /// Eviction watermark: unknown requests created at or before it are refused.
    pub const EVICTION_WATERMARK: MetaName = MetaName(0x06);
    /// The group's own descriptor: shard, arc, epoch.
    pub const DESCRIPTOR: MetaName = MetaName(0x07);
    /// Progress of a merge.
    pub const MERGE: MetaName = MetaName(0x08);
    /// Versions pinned by running scans.
    pub const PINS: MetaName = MetaName(0x09);
    /// Keyspace settings that the group has adopted.
    pub const KEYSPACES: MetaName = MetaName(0x0a);
    /// Epoch since which the store has no out-of-range keys.
    pub const IN_RANGE_SINCE: MetaName = MetaName(0x0b);
    /// The cluster format version that the group may write.
    pub const ACTIVE_VERSION: MetaName = MetaName(0x0c);
    /// The groups that this group's keys came from.
    pub const LINEAGE: MetaName = MetaName(0x0d);
    /// The keyspaces' entity rules.
    pub const RULES: MetaName = MetaName(0x0e);
    /// Marks that deferred records are missing from RocksDB. Valid only in memory: a store that
    /// opens with it is damaged.
    pub(crate) const DEFERRED: MetaName = MetaName(0x0f);
    /// The version above which the change log is complete.
    pub const CHANGE_LOG: MetaName = MetaName(0x10);
    /// History held for subscriptions.
    pub const HOLDS: MetaName = MetaName(0x11);
    /// The progress of a standby's imports.
    pub const IMPORTS: MetaName = MetaName(0x12);
    /// Marks that the store may have held index entries, whose keys contain parts of values.
    pub const HAS_HAD_INDEXES: MetaName = MetaName(0x13);
}

/// A decoded physical key.
#[derive(Clone, Eq, PartialEq, Debug)]
pub enum Key {
    /// See [`Kind::Meta`].
    Meta(MetaName),
    /// See [`Kind::Result`].
    Result {
        /// The client id.
        client: u64,
        /// The client's sequence number.
        sequence: u64,
        /// Creation time of the request id.
        created: u64,
    },
    /// See [`Kind::ResultAge`]: the fields of a result key, in eviction order.
    ResultAge {
        /// Creation time of the request id.
        created: u64,
        /// The client id.
        client: u64,
        /// The client's sequence number.
        sequence: u64,
    },
    /// See [`Kind::Watermark`].
    Watermark {
        /// The client id.
        client: u64,
    },
    /// See [`Kind::Lock`].
    Lock {
        /// The keyspace id.
        keyspace: u32,
        /// The entity's ring position.
        position: u64,
        /// The version at which it was locked.
        version: u64,
    },
    /// See [`Kind::Transaction`].
    Transaction {
        /// The keyspace id of the batch's first entity.
        keyspace: u32,
        /// That entity's ring position.
        position: u64,
        /// Client, sequence and creation time of the request id.
        id: [u64; 3],
    },
    /// See [`Kind::Indexes`].
    Indexes {
        /// The keyspace id.
        keyspace: u32,
    },
    /// See [`Kind::Data`].
    Data {
        /// The keyspace id.
        keyspace: u32,
        /// The user key, unescaped.
        key: Vec<u8>,
        /// The version; newer versions of a key are ordered before older ones.
        version: u64,
    },
    /// See [`Kind::Change`].
    Change {
        /// The keyspace id.
        keyspace: u32,
        /// The version of the record's first change.
        first: u64,
        /// The shard that wrote it. Splits and merges copy records under their own keys.
        shard: u64,
        /// Its number among the records of its entry and keyspace.
        part: u16,
    },
}

/// Highest distance of a change's version from the first version of its record. It tells a reader
/// how far below its cursor to start; further changes go into the next record.
pub const CHANGE_OFFSET_MAX: u64 = 1_023;
/// The bit that turns a keyspace's id into that of its hidden twin, which holds the entries of its
/// indexes. The two have one GC threshold.
pub const HIDDEN_BIT: u32 = 1 << 31;
/// Size of the key of a result or age index record.
pub(crate) const RESULT_KEY_BYTES: usize = 1 + 3 * 8;
/// Kind, keyspace, first version, shard and part.
const CHANGE_KEY_BYTES: usize = 1 + 4 + 8 + 8 + 2;

const VERSION_BYTES: usize = 8;
/// Offset of the escaped user key, after kind and keyspace.
const DATA_KEY_AT: usize = 5;
const ESCAPE: u8 = 0x00;
const ESCAPED_ZERO: u8 = 0xff;
const TERMINATOR: u8 = 0x01;

impl Key {
    /// Encodes the physical key.
    pub fn encode(&self) -> PhysicalKey {
        match self {
            Key::Meta(name) => meta(*name),
            Key::Result { client, sequence, created } => result(*client, *sequence, *created),
            Key::ResultAge { created, client, sequence } => {
                result_age(*created, *client, *sequence)
            }
            Key::Watermark { client } => watermark(*client),
            Key::Lock { keyspace, position, version } => lock(*keyspace, *position, *version),
            Key::Transaction { keyspace, position, id } => transaction(*keyspace, *position, *id),
            Key::Indexes { keyspace } => indexes(*keyspace),
            Key::Data { keyspace, key, version } => data(*keyspace, key, *version),
            Key::Change { keyspace, first, shard, part } => {
                change(*keyspace, *first, *shard, *part)
            }
        }
    }

    /// Decodes a physical key; `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Key> {
        let (&kind, rest) = bytes.split_first()?;
        match kind {
            k if k == Kind::Meta as u8 && rest.len() == 1 => Some(Key::Meta(MetaName(rest[0]))),
            k if k == Kind::Result as u8 => {
                let [client, sequence, created] = numbers(rest)?;
                Some(Key::Result { client, sequence, created })
            }
            k if k == Kind::ResultAge as u8 => {
                let [created, client, sequence] = numbers(rest)?;
                Some(Key::ResultAge { created, client, sequence })
            }
            k if k == Kind::Watermark as u8 => {
                numbers(rest).map(|[client]| Key::Watermark { client })
            }
            k if k == Kind::Lock as u8 => {
                let [keyspace, position, version] = numbers(rest)?;
                Some(Key::Lock { keyspace: keyspace.try_into().ok()?, position, version })
            }
            k if k == Kind::Transaction as u8 => {
                let [keyspace, position, client, sequence, created] = numbers(rest)?;
                let id = [client, sequence, created];
                Some(Key::Transaction { keyspace: keyspace.try_into().ok()?, position, id })
            }
            k if k == Kind::Indexes as u8 => {
                let [keyspace] = numbers(rest)?;
                Some(Key::Indexes { keyspace: keyspace.try_into().ok()? })
            }
            k if k == Kind::Data as u8 => {
                let (prefix, version) = split_data(bytes)?;
                let (keyspace, key) = decode_prefix(prefix)?;
                Some(Key::Data { keyspace, key, version })
            }
            k if k == Kind::Change as u8 => {
                let (keyspace, first) = split_change(bytes)?;
                let (rest, part) = rest.split_last_chunk::<2>()?;
                let shard = u64::from_be_bytes(*rest.last_chunk::<8>()?);
                Some(Key::Change { keyspace, first, shard, part: u16::from_be_bytes(*part) })
            }
            _ => None,
        }
    }
}

fn numbers<const N: usize>(mut bytes: &[u8]) -> Option<[u64; N]> {
    let mut numbers = [0; N];
    for number in &mut numbers {
        let (head, rest) = bytes.split_first_chunk()?;
        *number = u64::from_be_bytes(*head);
        bytes = rest;
    }
    bytes.is_empty().then_some(numbers)
}

fn join(kind: Kind, numbers: &[u64]) -> PhysicalKey {
    PhysicalKey::build(1 + numbers.len() * 8, |mut out| {
        out.put_u8(kind as u8);
        numbers.iter().for_each(|number| out.put_u64(*number));
    })
}

/// Returns the key of a `Meta` record.
pub fn meta(name: MetaName) -> PhysicalKey {
    PhysicalKey::from(&[Kind::Meta as u8, name.0][..])
}

/// Returns the key of a `Result` record.
pub fn result(client: u64, sequence: u64, created: u64) -> PhysicalKey {
    join(Kind::Result, &[client, sequence, created])
}

/// Returns the key of a `ResultAge` record.
pub fn result_age(created: u64, client: u64, sequence: u64) -> PhysicalKey {
    join(Kind::ResultAge, &[created, client, sequence])
}

/// Returns the key of a client watermark.
pub fn watermark(client: u64) -> PhysicalKey {
    join(Kind::Watermark, &[client])
}

/// Returns the key of a `Lock` record.
pub fn lock(keyspace: u32, position: u64, version: u64) -> PhysicalKey {
    join(Kind::Lock, &[keyspace.into(), position, version])
}

/// Returns the key of a `Transaction` record.
pub fn transaction(keyspace: u32, position: u64, id: [u64; 3]) -> PhysicalKey {
    join(Kind::Transaction, &[keyspace.into(), position, id[0], id[1], id[2]])
}

/// Returns the key of an `Indexes` record.
pub fn indexes(keyspace: u32) -> PhysicalKey {
    join(Kind::Indexes, &[keyspace.into()])
}

/// Returns the key of one version of a user key.
pub fn data(keyspace: u32, key: &[u8], version: u64) -> PhysicalKey {
    PhysicalKey::build(prefix_bytes(key) + VERSION_BYTES, |mut out| {
        put_prefix(&mut out, keyspace, key);
        out.put_u64(!version);
    })
}

/// Returns the prefix shared by all versions of a user key and by no other key.
pub fn data_prefix(keyspace: u32, key: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(prefix_bytes(key) + VERSION_BYTES);
    put_prefix(&mut bytes, keyspace, key);
    bytes
}

/// Returns the bytes with which the versions of all user keys with `prefix` begin.
pub fn data_start(keyspace: u32, prefix: &[u8]) -> Vec<u8> {
    let mut bytes = data_prefix(keyspace, prefix);
    bytes.truncate(bytes.len() - [ESCAPE, TERMINATOR].len());
    bytes
}

/// Appends a version to a prefix from [`data_prefix`].
pub fn data_at(prefix: &[u8], version: u64) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(prefix.len() + VERSION_BYTES);
    bytes.extend_from_slice(prefix);
    bytes.extend_from_slice(&(!version).to_be_bytes());
    bytes
}

/// Returns the exclusive upper bound of a prefix's versions. It increments the terminator to a byte
/// that no key has there.
pub fn data_prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    let last = end.last_mut().expect("a data prefix ends in its terminator");
    assert_eq!(*last, TERMINATOR, "a data prefix ends in its terminator");
    *last += 1;
    end
}

/// Returns the physical range of the user keys `start..end`; without `end`, up to the end of the
/// keyspace.
pub fn data_range(keyspace: u32, start: &[u8], end: Option<&[u8]>) -> Range<Vec<u8>> {
    let start = data_prefix(keyspace, start);
    let end = match (end, keyspace.checked_add(1)) {
        (Some(end), _) => data_prefix(keyspace, end),
        (None, Some(next)) => keyspace_start(next),
        (None, None) => vec![Kind::Data as u8 + 1],
    };
    start..end
}

/// Returns the key of a change record.
pub fn change(keyspace: u32, first: u64, shard: u64, part: u16) -> PhysicalKey {
    PhysicalKey::build(CHANGE_KEY_BYTES, |mut out| {
        out.put_u8(Kind::Change as u8);
        out.put_u32(keyspace);
        out.put_u64(first);
        out.put_u64(shard);
        out.put_u16(part);
    })
}

/// Returns the physical range of a keyspace's change records whose first versions are in `firsts`.
/// Its bounds are no keys of records.
pub(crate) fn change_range(keyspace: u32, firsts: Range<u64>) -> Range<Vec<u8>> {
    let bound = |first: u64| {
        let mut bytes = vec![Kind::Change as u8];
        bytes.put_u32(keyspace);
        bytes.put_u64(first);
        bytes
    };
    bound(firsts.start)..bound(firsts.end)
}

/// Returns the keyspace and the first version of a change record; `None` for other keys.
pub(crate) fn split_change(bytes: &[u8]) -> Option<(u32, u64)> {
    if bytes.len() != CHANGE_KEY_BYTES || bytes[0] != Kind::Change as u8 {
        return None;
    }
    let (keyspace, rest) = bytes[1..].split_first_chunk::<4>()?;
    Some((u32::from_be_bytes(*keyspace), u64::from_be_bytes(*rest.first_chunk::<8>()?)))
}

/// Returns the keyspace of a data key; `None` for other keys.
pub(crate) fn keyspace_of(bytes: &[u8]) -> Option<u32> {
    let kind = *bytes.first()?;
    let keyspace = bytes.get(1..DATA_KEY_AT)?.try_into().ok()?;
    (kind == Kind::Data as u8).then(|| u32::from_be_bytes(keyspace))
}

/// Splits a data key into prefix and version; `None` when it is not a data key.
pub fn split_data(bytes: &[u8]) -> Option<(&[u8], u64)> {
    let (prefix, rest) = bytes.split_at_checked(data_prefix_len(bytes)?)?;
    let inverted = u64::from_be_bytes(rest.try_into().ok()?);
    Some((prefix, !inverted))
}

/// Decodes a data prefix into keyspace and user key; `None` if it is malformed.
pub fn decode_prefix(prefix: &[u8]) -> Option<(u32, Vec<u8>)> {
    let mut key = Vec::with_capacity(prefix.len());
    let keyspace = decode_prefix_into(prefix, &mut key)?;
    Some((keyspace, key))
}

/// Decodes like [`decode_prefix`], appending the user key to `key`.
pub fn decode_prefix_into(prefix: &[u8], key: &mut impl BufMut) -> Option<u32> {
    if data_prefix_len(prefix)? != prefix.len() {
        return None;
    }
    let keyspace = keyspace_of(prefix)?;
    let mut escaped = prefix.get(DATA_KEY_AT..prefix.len() - 2)?;
    while let Some(zero) = escaped.iter().position(|byte| *byte == ESCAPE) {
        key.put_slice(&escaped[..=zero]);
        escaped = escaped.get(zero + 2..)?;
    }
    key.put_slice(escaped);
    Some(keyspace)
}

/// Returns the prefix length including the terminator; `None` if `bytes` is not a data key or
/// prefix.
///
/// It ignores bytes after the terminator, so prefix extraction is idempotent, as the bloom filter
/// requires.
pub(crate) fn data_prefix_len(bytes: &[u8]) -> Option<usize> {
    if bytes.first() != Some(&(Kind::Data as u8)) {
        return None;
    }
    let mut at = DATA_KEY_AT;
    loop {
        let zero = bytes.get(at..)?.iter().position(|byte| *byte == ESCAPE)? + at;
        match bytes.get(zero + 1) {
            Some(&ESCAPED_ZERO) => at = zero + 2,
            Some(&TERMINATOR) => return Some(zero + 2),
            _ => return None,
        }
    }
}

fn keyspace_start(keyspace: u32) -> Vec<u8> {
    let mut bytes = vec![Kind::Data as u8];
    bytes.extend_from_slice(&keyspace.to_be_bytes());
    bytes
}

fn prefix_bytes(key: &[u8]) -> usize {
    let zeros = key.iter().filter(|byte| **byte == ESCAPE).count();
    DATA_KEY_AT + key.len() + zeros + 2
}

fn put_prefix(out: &mut impl BufMut, keyspace: u32, mut key: &[u8]) {
    out.put_u8(Kind::Data as u8);
    out.put_u32(keyspace);
    while let Some(zero) = key.iter().position(|byte| *byte == ESCAPE) {
        out.put_slice(&key[..=zero]);
        out.put_u8(ESCAPED_ZERO);
        key = &key[zero + 1..];
    }
    out.put_slice(key);
    out.put_slice(&[ESCAPE, TERMINATOR]);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Generates keys with many 0x00 and 0xff bytes, to exercise escapes next to terminators.
    fn user_key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop_oneof![Just(0u8), Just(1), Just(0xff), any::<u8>()], 0..8)
    }

    #[test]
    fn golden_bytes() {
        let golden: [(Key, &[u8]); 10] = [
            (Key::Indexes { keyspace: 7 }, b"\x07\0\0\0\0\0\0\0\x07"),
            (
                Key::Lock { keyspace: 7, position: 1, version: 2 },
                b"\x05\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02",
            ),
            (
                Key::Transaction { keyspace: 7, position: 1, id: [2, 3, 4] },
                b"\x06\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\
                  \0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x04",
            ),
            (
                Key::Change { keyspace: 7, first: 1, shard: 2, part: 3 },
                b"\x11\0\0\0\x07\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\x03",
            ),
            (Key::Meta(MetaName::APPLIED), b"\x01\x02"),
            (
                Key::Result { client: 1, sequence: 2, created: 3 },
                b"\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03",
            ),
            (
                Key::ResultAge { created: 3, client: 1, sequence: 2 },
                b"\x03\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02",
            ),
            (Key::Watermark { client: 0x0102 }, b"\x04\0\0\0\0\0\0\x01\x02"),
            (
                Key::Data { keyspace: 7, key: b"a\0b".to_vec(), version: 1 },
                b"\x10\0\0\0\x07a\0\xffb\0\x01\xff\xff\xff\xff\xff\xff\xff\xfe",
            ),
            (
                Key::Data { keyspace: u32::MAX, key: Vec::new(), version: u64::MAX },
                b"\x10\xff\xff\xff\xff\0\x01\0\0\0\0\0\0\0\0",
            ),
        ];
        for (key, bytes) in golden {
            assert_eq!(&key.encode()[..], bytes, "{key:?}");
            assert_eq!(Key::decode(bytes), Some(key));
        }
    }

    #[test]
    fn malformed_keys_are_rejected() {
        let refused: [&[u8]; 9] = [
            b"",
            b"\x00",
            b"\x01",
            b"\x01\x02\x03",
            b"\x02\0\0\0\0\0\0\0\x01",
            b"\x10\0\0\0\x07a\0\x01\xff",
            b"\x10\0\0\0\x07a",
            b"\x10\0\0\0\x07a\0\x05\xff\xff\xff\xff\xff\xff\xff\xff",
            b"\x99",
        ];
        for bytes in refused {
            assert_eq!(Key::decode(bytes), None, "{bytes:?}");
        }
    }

    #[test]
    fn range_of_the_last_keyspace_ends_with_the_kind() {
        let range = data_range(u32::MAX, b"", None);
        assert!(range.contains(&data(u32::MAX, &[0xff; 9], 0).to_vec()));
        assert_eq!(range.end, Kind::Data.range().end);
    }

    proptest! {
        #[test]
        fn order_is_keyspace_then_key_then_newest_first(
            a in (0u32..3, user_key(), 0u64..4), b in (0u32..3, user_key(), 0u64..4)
        ) {
            let physical = data(a.0, &a.1, a.2).cmp(&data(b.0, &b.1, b.2));
            let wanted = (a.0, &a.1).cmp(&(b.0, &b.1)).then(b.2.cmp(&a.2));
            prop_assert_eq!(physical, wanted);
        }

        #[test]
        fn decode_returns_what_was_encoded(
            keyspace in any::<u32>(), key in user_key(), version in any::<u64>()
        ) {
            let bytes = data(keyspace, &key, version);
            prop_assert_eq!(Key::decode(&bytes), Some(Key::Data { keyspace, key, version }));
        }

        #[test]
        fn prefixes_are_prefix_free_and_bound_their_versions(
            a in user_key(), b in user_key(), version in any::<u64>()
        ) {
            let (pa, pb) = (data_prefix(1, &a), data_prefix(1, &b));
            prop_assert_eq!(pa.starts_with(&pb), a == b);
            let physical = data_at(&pa, version);
            prop_assert_eq!(&physical[..], &data(1, &a, version)[..]);
            prop_assert!(pa < physical && physical < data_prefix_end(&pa));
            prop_assert_eq!(data_prefix_len(&physical), Some(pa.len()));
            prop_assert_eq!(data_prefix_len(&pa), Some(pa.len()));
            if a < b {
                prop_assert!(data_prefix_end(&pa) <= pb);
            }
        }

        #[test]
        fn range_holds_exactly_its_keys(
            start in user_key(), end in user_key(), key in user_key(), version in any::<u64>()
        ) {
            let range = data_range(1, &start, Some(&end));
            let physical = data(1, &key, version).to_vec();
            prop_assert_eq!(range.contains(&physical), start <= key && key < end);
        }

        #[test]
        fn decode_survives_any_bytes(bytes in prop::collection::vec(any::<u8>(), 0..40)) {
            if let Some(key) = Key::decode(&bytes) {
                prop_assert_eq!(&key.encode()[..], &bytes[..]);
            }
        }
    }
}
