//! Encodes changes, and writes and reads the files that hold them.

use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Buf, BufMut, Bytes};

use super::{ChangeFile, DeltaName};
use crate::data::{FULL_BYTES, FULL_RECORDS, FULL_STORED_BYTES, KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::data::{put_varint, take_length, take_varint};
use crate::error::Error;
use crate::keys::Keys;
use crate::manifest::ObjectRef;
use crate::object::{BLOCK_BYTES, Kind, Reader, Writer, damaged};

/// A write or deletion of one key. A delta orders only the changes of the same key, and may repeat
/// one. Key and value share memory with neighbouring changes: copy them to keep a few of many.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Change {
    /// The keyspace's id.
    pub keyspace: u32,
    /// The key.
    pub key: Bytes,
    /// The new value; `None` for a deletion.
    pub value: Option<Bytes>,
    /// The version of the change.
    pub version: u64,
    /// Expiry in milliseconds since 1970; 0 means never.
    pub expires_at_ms: u64,
}

impl Change {
    /// Returns the bytes of its key and value.
    pub fn bytes(&self) -> u64 {
        (self.key.len() + self.value.as_ref().map_or(0, Bytes::len)) as u64
    }
}

/// Appends a change to `to`. The encodings of several nodes may be joined.
///
/// # Panics
/// Unless the key and the value are within the API's size limits.
pub fn encode(change: &Change, to: &mut Vec<u8>) {
    let value = change.value.as_deref().unwrap_or_default();
    assert!(
        change.key.len() <= KEY_BYTES_MAX && value.len() <= VALUE_BYTES_MAX,
        "keys and values are within the API's size limits"
    );
    put_varint(to, change.keyspace.into());
    put_varint(to, change.key.len() as u64);
    put_varint(to, value.len() as u64 + u64::from(change.value.is_some()));
    put_varint(to, change.expires_at_ms);
    to.put_u64_le(change.version);
    to.put_slice(&change.key);
    to.put_slice(value);
}

/// Decodes whole changes of the delta `name`. An error quotes no key, which may be personal data.
pub(super) fn decode(mut encoded: Bytes, name: DeltaName) -> Result<Vec<Change>, String> {
    let mut changes = Vec::new();
    while !encoded.is_empty() {
        let change = take(&mut encoded).ok_or("a change is malformed")?;
        if change.version <= name.from || change.version > name.to {
            return Err(format!("a change has version {}, outside its delta", change.version));
        }
        changes.push(change);
    }
    Ok(changes)
}

fn take(encoded: &mut Bytes) -> Option<Change> {
    let mut rest = &encoded[..];
    let keyspace = u32::try_from(take_varint(&mut rest)?).ok()?;
    let key_bytes = take_length(&mut rest, KEY_BYTES_MAX)?;
    let value_bytes = take_length(&mut rest, VALUE_BYTES_MAX + 1)?.checked_sub(1);
    let expires_at_ms = take_varint(&mut rest)?;
    let version = rest.try_get_u64_le().ok()?;
    if key_bytes + value_bytes.unwrap_or(0) > rest.len() {
        return None;
    }
    let numbers_bytes = encoded.len() - rest.len();
    encoded.advance(numbers_bytes);
    let key = encoded.split_to(key_bytes);
    let value = value_bytes.map(|bytes| encoded.split_to(bytes));
    Some(Change { keyspace, key, value, version, expires_at_ms })
}

/// Builds one change file in memory. It compresses, encrypts and hashes on the caller's thread.
pub struct ChangeWriter {
    name: String,
    writer: Writer,
    /// Hash of the first `hashed_bytes` of the object. It grows with each block, so that no call
    /// takes long.
    hash: Context,
    hashed_bytes: usize,
    /// The changes of the unfinished block.
    block: Vec<u8>,
    changes: u64,
    bytes: u64,
}

impl ChangeWriter {
    /// Starts the file to store under `name`, from [`change_file`](crate::layout::change_file). The
    /// first key encrypts it. `salt` must be random.
    pub fn new(name: String, keys: &Keys, salt: [u8; 32]) -> ChangeWriter {
        ChangeWriter {
            writer: Writer::new(Kind::Changes, &name, keys, salt),
            name,
            hash: Context::new(&SHA256),
            hashed_bytes: 0,
            block: Vec::new(),
            changes: 0,
            bytes: 0,
        }
    }

    /// Appends a change, whose version must lie within the file's delta. The caller finishes the
    /// file once it [is full](ChangeWriter::is_full). Panics as [`encode`] does.
    pub fn push(&mut self, change: &Change) {
        if self.block.len() >= BLOCK_BYTES {
            self.writer.push(&self.block);
            self.block.clear();
            self.hash.update(&self.writer.stored()[self.hashed_bytes..]);
            self.hashed_bytes = self.writer.stored().len();
        }
        encode(change, &mut self.block);
        self.changes += 1;
        self.bytes += change.bytes();
    }

    /// Returns whether the file has reached the size of a full data file.
    pub fn is_full(&self) -> bool {
        (self.writer.stored().len() + self.block.len()) as u64 >= FULL_STORED_BYTES
            || self.bytes >= FULL_BYTES
            || self.changes >= FULL_RECORDS
    }

    /// Returns the bytes of its keys and values.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns whether the file has no change.
    pub fn is_empty(&self) -> bool {
        self.changes == 0
    }

    /// Returns the object, which the caller puts, and its entry for the delta.
    pub fn finish(mut self) -> (Bytes, ChangeFile) {
        let stored = self.writer.finish(&self.block);
        self.hash.update(&stored[self.hashed_bytes..]);
        let sha256 = self.hash.finish().as_ref().try_into().expect("SHA-256 has 32 bytes");
        let object = ObjectRef { name: self.name, size: stored.len() as u64, sha256 };
        (stored, ChangeFile { object, changes: self.changes, bytes: self.bytes })
    }
}

/// Decodes a change file one block at a time.
pub(crate) struct ChangeReader {
    reader: Reader,
    name: DeltaName,
    /// The changes and bytes that the delta lists.
    listed: (u64, u64),
    read: (u64, u64),
}

impl ChangeReader {
    pub(crate) fn new(reader: Reader, file: &ChangeFile, name: DeltaName) -> ChangeReader {
        ChangeReader { reader, name, listed: (file.changes, file.bytes), read: (0, 0) }
    }

    /// Returns the changes of the next block, or `None` after the last.
    pub(crate) fn next_block(&mut self) -> Result<Option<Vec<Change>>, Error> {
        let Some(block) = self.reader.next_block()? else {
            if self.read == self.listed {
                return Ok(None);
            }
            return Err(damaged(self.reader.object(), "its totals differ from those in its delta"));
        };
        let changes = decode(block, self.name).map_err(|why| damaged(self.reader.object(), why))?;
        self.read.0 += changes.len() as u64;
        self.read.1 += changes.iter().map(Change::bytes).sum::<u64>();
        Ok(Some(changes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_is_pinned_and_tells_an_empty_value_from_a_deletion() {
        let (key, value) = (Bytes::from("k"), Some(Bytes::new()));
        let empty = Change { keyspace: 3, key, value, version: 9, expires_at_ms: 128 };
        let deletion = Change { value: None, expires_at_ms: 0, ..empty.clone() };
        let mut encoded = Vec::new();
        encode(&empty, &mut encoded);
        encode(&deletion, &mut encoded);
        assert_eq!(
            encoded,
            b"\x03\x01\x01\x80\x01\x09\0\0\0\0\0\0\0k\x03\x01\0\0\x09\0\0\0\0\0\0\0k"
        );
        let (encoded, name) = (Bytes::from(encoded), DeltaName { from: 8, to: 9 });
        assert_eq!(decode(encoded.clone(), name).unwrap(), [empty, deletion]);
        assert!(decode(encoded.clone(), DeltaName { from: 9, to: 10 }).is_err());
        for cut in 1..14 {
            assert!(decode(encoded.slice(..cut), name).is_err(), "{cut}");
        }
    }
}
