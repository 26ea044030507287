//! Writes and reads data files: the records of one arc, ascending by keyspace and key.

use std::fmt;
use std::iter::FusedIterator;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_proto::limits;

use crate::error::Error;
use crate::keys::Keys;
use crate::manifest::{FILE_BYTES_MAX, FileEntry, ObjectRef, Part};
use crate::object::{BLOCK_BYTES, BLOCK_BYTES_MAX, Kind, Reader, Writer, damaged};

/// Stored size at which a file is full. It fits one put, so a crash leaves no multipart upload.
pub const FULL_STORED_BYTES: u64 = 16 << 20;

/// Bytes of keys and values at which a file is full, however well it compresses. A file is the
/// unit of progress, and of the work that an interrupted restore repeats.
pub const FULL_BYTES: u64 = 64 << 20;

/// Number of records at which a file is full. The time to restore small records depends on their
/// number.
pub const FULL_RECORDS: u64 = 1 << 20;

/// Maximum key size in this format version. Beyond: the file is damaged.
pub(crate) const KEY_BYTES_MAX: usize = 4 << 10;

/// Maximum value size in this format version. Beyond: the file is damaged.
pub(crate) const VALUE_BYTES_MAX: usize = 1 << 20;

/// Maximum size of a record's numbers: five varints and the version.
const NUMBERS_BYTES_MAX: usize = 5 * 10 + 8;

/// Size of the allocations that the keys of decoded records share.
const KEY_ARENA_BYTES: usize = 16 << 10;

// Raising a limit of the API needs a new format version.
const _: () = assert!(limits::KEY_BYTES_MAX <= KEY_BYTES_MAX);
const _: () = assert!(limits::VALUE_BYTES_MAX <= VALUE_BYTES_MAX);
const _: () =
    assert!(BLOCK_BYTES + NUMBERS_BYTES_MAX + KEY_BYTES_MAX + VALUE_BYTES_MAX <= BLOCK_BYTES_MAX);

/// A key and its value at the base's version. Both share memory with neighbouring records: copy
/// them to keep a few of many.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// The keyspace's id in the manifest.
    pub keyspace: u32,
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The version of the write.
    pub version: u64,
    /// Expiry in milliseconds since 1970; 0 means never.
    pub expires_at_ms: u64,
}

/// Builds one data file in memory. It compresses, encrypts and hashes on the caller's thread.
pub struct FileWriter {
    name: String,
    writer: Writer,
    /// Hash of the first `hashed_bytes` of the object. It grows with each block, so that no call
    /// takes long.
    hash: Context,
    hashed_bytes: usize,
    /// The records of the unfinished block.
    block: Vec<u8>,
    /// The last one's `last_key` is set when the part ends.
    parts: Vec<Part>,
    last_key: Vec<u8>,
    records: u64,
    bytes: u64,
}

impl FileWriter {
    /// Starts the file to store under `name`, which the first key encrypts. `salt` must be random.
    pub fn new(name: String, keys: &Keys, salt: [u8; 32]) -> FileWriter {
        FileWriter {
            writer: Writer::new(Kind::Data, &name, keys, salt),
            name,
            hash: Context::new(&SHA256),
            hashed_bytes: 0,
            block: Vec::new(),
            parts: Vec::new(),
            last_key: Vec::new(),
            records: 0,
            bytes: 0,
        }
    }

    /// Appends a record. The caller finishes the file once it [is full](FileWriter::is_full).
    ///
    /// # Panics
    /// Unless records ascend strictly by keyspace and key, and are within the API's size limits.
    pub fn push(
        &mut self,
        keyspace: u32,
        key: &[u8],
        value: &[u8],
        version: u64,
        expires_at_ms: u64,
    ) {
        let previous = self.parts.last().map(|part| (part.keyspace, &self.last_key[..]));
        assert!(previous < Some((keyspace, key)), "records ascend by keyspace and key");
        assert!(
            key.len() <= KEY_BYTES_MAX && value.len() <= VALUE_BYTES_MAX,
            "keys and values are within the API's size limits"
        );
        if self.parts.last().is_none_or(|part| part.keyspace != keyspace) {
            self.end_part();
            let first_key = Bytes::copy_from_slice(key);
            self.parts.push(Part { keyspace, first_key, ..Part::default() });
        }
        if self.block.len() >= BLOCK_BYTES {
            self.writer.push(&self.block);
            self.block.clear();
            self.hash.update(&self.writer.stored()[self.hashed_bytes..]);
            self.hashed_bytes = self.writer.stored().len();
        }
        let shared = if self.block.is_empty() { 0 } else { shared_prefix(&self.last_key, key) };
        let suffix = &key[shared..];
        put_varint(&mut self.block, keyspace.into());
        for length in [shared, suffix.len(), value.len()] {
            put_varint(&mut self.block, length as u64);
        }
        put_varint(&mut self.block, expires_at_ms);
        self.block.put_u64_le(version);
        self.block.put_slice(suffix);
        self.block.put_slice(value);
        self.last_key.truncate(shared);
        self.last_key.put_slice(suffix);

        let bytes = (key.len() + value.len()) as u64;
        let part = self.parts.last_mut().expect("the record's part was added above");
        part.records += 1;
        part.bytes += bytes;
        self.records += 1;
        self.bytes += bytes;
    }

    /// Returns whether the file has reached [`FULL_STORED_BYTES`], [`FULL_BYTES`] or
    /// [`FULL_RECORDS`]. The unfinished block counts as if it did not compress.
    pub fn is_full(&self) -> bool {
        (self.writer.stored().len() + self.block.len()) as u64 >= FULL_STORED_BYTES
            || self.bytes >= FULL_BYTES
            || self.records >= FULL_RECORDS
    }

    /// Returns whether the file has no record.
    pub fn is_empty(&self) -> bool {
        self.records == 0
    }

    /// Returns the object and its entry for the file list.
    ///
    /// # Panics
    /// If the file exceeds [`FILE_BYTES_MAX`], so that no reader would accept it.
    pub fn finish(mut self) -> (Bytes, FileEntry) {
        self.end_part();
        let stored = self.writer.finish(&self.block);
        self.hash.update(&stored[self.hashed_bytes..]);
        let sha256 = self.hash.finish().as_ref().try_into().expect("SHA-256 has 32 bytes");
        let object = ObjectRef { name: self.name, size: stored.len() as u64, sha256 };
        assert!(object.size <= FILE_BYTES_MAX, "a data file never exceeds FILE_BYTES_MAX");
        (stored, FileEntry { object, parts: self.parts })
    }

    fn end_part(&mut self) {
        if let Some(part) = self.parts.last_mut() {
            part.last_key = Bytes::copy_from_slice(&self.last_key);
        }
    }
}

/// The records of a data file, decoded one block at a time on the caller's thread.
///
/// If the iterator ends without an error, the records ascended and matched the file's entry. It
/// returns nothing after an error.
pub struct Records {
    reader: Reader,
    /// The unread rest of the current block.
    block: Bytes,
    /// Keyspace of the previous record; `None` before the first.
    keyspace: Option<u32>,
    /// Key of the previous record.
    key: Vec<u8>,
    arena: BytesMut,
    /// The parts that have not begun.
    parts: std::vec::IntoIter<Part>,
    /// The current part, with the records and bytes that are still to come.
    part: Option<Part>,
    has_ended: bool,
}

impl Records {
    /// Checks the size, hash and header of a data file.
    pub fn open(bytes: Bytes, entry: &FileEntry, keys: &Keys) -> Result<Records, Error> {
        Records::open_as(bytes, entry.clone(), keys, &entry.object.name)
    }

    /// Works like [`Records::open`], with errors that name `object`.
    pub(crate) fn open_as(
        bytes: Bytes,
        entry: FileEntry,
        keys: &Keys,
        object: &str,
    ) -> Result<Records, Error> {
        Ok(Records {
            reader: entry.object.open(bytes, Kind::Data, keys, object)?,
            block: Bytes::new(),
            keyspace: None,
            key: Vec::new(),
            arena: BytesMut::new(),
            parts: entry.parts.into_iter(),
            part: None,
            has_ended: false,
        })
    }

    fn read(&mut self) -> Result<Option<Record>, Error> {
        let begins_block = self.block.is_empty();
        while self.block.is_empty() {
            match self.reader.next_block()? {
                Some(block) => self.block = block,
                None if self.part.is_none() && self.parts.as_slice().is_empty() => return Ok(None),
                None => {
                    return Err(damaged(self.reader.object(), "it has fewer records than listed"));
                }
            }
        }
        let record = self.decode(begins_block).and_then(|record| {
            self.subtract(&record)?;
            Ok(record)
        });
        record.map(Some).map_err(|why| damaged(self.reader.object(), why))
    }

    fn decode(&mut self, begins_block: bool) -> Result<Record, &'static str> {
        let shared_max = if begins_block { 0 } else { self.key.len() };
        let mut rest = &self.block[..];
        let head = Head::take(&mut rest, shared_max).ok_or("a record is malformed")?;
        let suffix = &rest[..head.suffix_bytes];
        // The keys are equal up to `shared`.
        let previous = self.keyspace.map(|keyspace| (keyspace, &self.key[head.shared..]));
        if previous >= Some((head.keyspace, suffix)) {
            return Err("its records are out of order");
        }
        self.keyspace = Some(head.keyspace);
        self.key.truncate(head.shared);
        self.key.extend_from_slice(suffix);
        if self.arena.capacity() < self.key.len() {
            self.arena.reserve(KEY_ARENA_BYTES);
        }
        self.arena.extend_from_slice(&self.key);

        let before_value = self.block.len() - rest.len() + head.suffix_bytes;
        self.block.advance(before_value);
        Ok(Record {
            keyspace: head.keyspace,
            key: self.arena.split().freeze(),
            value: self.block.split_to(head.value_bytes),
            version: head.version,
            expires_at_ms: head.expires_at_ms,
        })
    }

    /// Checks a record against its part, and subtracts it.
    fn subtract(&mut self, record: &Record) -> Result<(), &'static str> {
        const DIFFERENT: &str = "its records differ from its entry in the file list";
        if self.part.is_none() {
            self.part = self.parts.next().filter(|part| part.first_key == record.key);
        }
        let part = self.part.as_mut().ok_or(DIFFERENT)?;
        let bytes = (record.key.len() + record.value.len()) as u64;
        part.records = part.records.checked_sub(1).ok_or(DIFFERENT)?;
        part.bytes = part.bytes.checked_sub(bytes).ok_or(DIFFERENT)?;
        if part.keyspace != record.keyspace {
            return Err(DIFFERENT);
        }
        if part.records == 0 {
            if part.bytes != 0 || part.last_key != record.key {
                return Err(DIFFERENT);
            }
            self.part = None;
        }
        Ok(())
    }
}

impl Iterator for Records {
    type Item = Result<Record, Error>;

    fn next(&mut self) -> Option<Result<Record, Error>> {
        if self.has_ended {
            return None;
        }
        let next = self.read().transpose();
        self.has_ended = !matches!(next, Some(Ok(_)));
        next
    }
}

impl FusedIterator for Records {}

impl fmt::Debug for Records {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Records").field("object", &self.reader.object()).finish_non_exhaustive()
    }
}

/// The numbers that precede a record's key suffix and value.
struct Head {
    keyspace: u32,
    shared: usize,
    suffix_bytes: usize,
    value_bytes: usize,
    expires_at_ms: u64,
    version: u64,
}

impl Head {
    /// Consumes the numbers. Returns `None` unless they are within their limits and `rest` still
    /// holds the suffix and the value.
    fn take(rest: &mut &[u8], shared_max: usize) -> Option<Head> {
        let keyspace = u32::try_from(take_varint(rest)?).ok()?;
        let shared = take_length(rest, shared_max)?;
        let suffix_bytes = take_length(rest, KEY_BYTES_MAX - shared)?;
        let value_bytes = take_length(rest, VALUE_BYTES_MAX)?;
        let expires_at_ms = take_varint(rest)?;
        let version = rest.try_get_u64_le().ok()?;
        let head = Head { keyspace, shared, suffix_bytes, value_bytes, expires_at_ms, version };
        (suffix_bytes + value_bytes <= rest.len()).then_some(head)
    }
}

fn shared_prefix(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

pub(crate) fn put_varint(to: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        to.push(number as u8 | 0x80);
        number >>= 7;
    }
    to.push(number as u8);
}

pub(crate) fn take_varint(rest: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let byte = rest.try_get_u8().ok()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            // The tenth byte has room for one bit.
            return (shift < 63 || byte <= 1).then_some(number);
        }
    }
    None
}

pub(crate) fn take_length(rest: &mut &[u8], max: usize) -> Option<usize> {
    usize::try_from(take_varint(rest)?).ok().filter(|length| *length <= max)
}

#[cfg(test)]
mod tests;
