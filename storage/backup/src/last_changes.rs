//! Keeps the last change of each key in a temporary file, so that any number of deltas can be
//! merged with a base.
//!
//! The file holds the values, and an index that is sorted by a hash of the keys. So the order of
//! the records depends only on the keys, and not on how the deltas were cut. The index is sorted in
//! 256 partitions, and memory holds one of them and one key of each page: for 100 million keys,
//! about 100 MiB.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write};
use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use coracle_proto::credentials::Sha256;

use crate::data::Record;
use crate::delta::Change;
use crate::scratch::Scratch;

/// One for each value of an [`Id`]'s first byte.
const PARTITIONS: usize = 256;

/// Entries that are written or read at once. A lookup reads one such page.
const PAGE_ENTRIES: usize = 128;

/// Size of an encoded [`Entry`].
const ENTRY_BYTES: usize = ID_BYTES + 8 + 8 + 4 + 1;

/// Bytes before a record's key: the keyspace, the expiry and the key's length.
const HEADER_BYTES: usize = 4 + 8 + 4;

const ID_BYTES: usize = 24;

/// A key's identity: one byte of its hash, its keyspace, and more of the hash. So the keys of one
/// keyspace are neighbours within a partition, and form batches.
type Id = [u8; ID_BYTES];

/// One change in the index.
#[derive(Clone, Copy)]
pub struct Entry {
    id: Id,
    version: u64,
    /// Where its record begins in the file.
    offset: u64,
    /// The record's size. That of a deletion has no value.
    size: u32,
    is_deletion: bool,
}

/// Collects changes in any order.
pub struct Collector {
    file: BufWriter<Scratch>,
    size: u64,
    partitions: Vec<Partition>,
}

#[derive(Clone, Default)]
struct Partition {
    written: Vec<Range<u64>>,
    pending: Vec<Entry>,
}

/// The last change of each key.
pub struct LastChanges {
    file: Scratch,
    /// The first id of each page of the index, and its place. Ascending.
    pages: Vec<(Id, Range<u64>)>,
    /// For each page, the bytes of the keys and values that it writes.
    page_bytes: Vec<u64>,
    /// The keyspaces that were deleted since the base: the name and last moment of each.
    pub deleted: Vec<(String, u64)>,
}

impl Collector {
    /// Creates an empty one, in a [`Scratch`] file.
    pub fn new(is_encrypted: bool) -> io::Result<Collector> {
        let file = BufWriter::new(Scratch::new(is_encrypted)?);
        Ok(Collector { file, size: 0, partitions: vec![Partition::default(); PARTITIONS] })
    }

    /// Adds a change. A deletion ignores the record's value.
    pub fn push(&mut self, record: &Record, is_deletion: bool) -> io::Result<()> {
        let offset = self.size;
        self.append(&record.keyspace.to_be_bytes())?;
        self.append(&record.expires_at_ms.to_be_bytes())?;
        self.append(&(record.key.len() as u32).to_be_bytes())?;
        self.append(&record.key)?;
        if !is_deletion {
            self.append(&record.value)?;
        }
        let (id, size) = (id_of(record.keyspace, &record.key), (self.size - offset) as u32);
        let index = usize::from(id[0]);
        let pending = &mut self.partitions[index].pending;
        pending.push(Entry { id, version: record.version, offset, size, is_deletion });
        if pending.len() == PAGE_ENTRIES {
            let page = encode(&std::mem::take(pending));
            let place = self.append(&page)?;
            self.partitions[index].written.push(place);
        }
        Ok(())
    }

    /// Sorts the index. Of two changes with the same key and version, the later one counts.
    pub fn finish(mut self) -> io::Result<LastChanges> {
        self.file.flush()?;
        let (mut pages, mut page_bytes) = (Vec::new(), Vec::new());
        for Partition { written, pending } in std::mem::take(&mut self.partitions) {
            let mut last = BTreeMap::<Id, Entry>::new();
            let mut offer = |entry: Entry| {
                let known = last.entry(entry.id).or_insert(entry);
                if entry.version >= known.version {
                    *known = entry;
                }
            };
            for place in &written {
                read_page(self.file.get_ref(), place)?.into_iter().for_each(&mut offer);
            }
            pending.into_iter().for_each(offer);
            for page in last.into_values().collect::<Vec<_>>().chunks(PAGE_ENTRIES) {
                pages.push((page[0].id, self.append(&encode(page))?));
                let puts = page.iter().filter(|it| !it.is_deletion);
                page_bytes
                    .push(puts.map(|it| u64::from(it.size) - HEADER_BYTES as u64).sum::<u64>());
            }
        }
        let file = self.file.into_inner().map_err(io::IntoInnerError::into_error)?;
        Ok(LastChanges { file, pages, page_bytes, deleted: Vec::new() })
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<Range<u64>> {
        self.file.write_all(bytes)?;
        let start = self.size;
        self.size += bytes.len() as u64;
        Ok(start..self.size)
    }
}

impl LastChanges {
    /// Returns the number of pages of the index.
    pub fn pages(&self) -> usize {
        self.pages.len()
    }

    /// Returns the bytes of keys and values that the changes on some pages write.
    pub fn bytes(&self, pages: Range<usize>) -> u64 {
        self.page_bytes[pages].iter().sum()
    }

    /// Returns the last change of a key, if it has one.
    pub fn find(&self, keyspace: u32, key: &[u8]) -> io::Result<Option<Entry>> {
        let id = id_of(keyspace, key);
        let after = self.pages.partition_point(|(first, _)| *first <= id);
        match self.pages[..after].last() {
            Some((first, place)) if first[0] == id[0] => {
                Ok(read_page(&self.file, place)?.into_iter().find(|entry| entry.id == id))
            }
            _ => Ok(None),
        }
    }

    /// Lists the changes of a page.
    pub fn page(&self, page: usize) -> io::Result<Vec<Entry>> {
        read_page(&self.file, &self.pages[page].1)
    }

    /// Reads the record that a change wrote; `None` for a deletion.
    pub fn record(&self, entry: Entry) -> io::Result<Option<Record>> {
        if entry.is_deletion { Ok(None) } else { self.stored(entry).map(Some) }
    }

    /// Reads a change, which may be a deletion.
    pub fn change(&self, entry: Entry) -> io::Result<Change> {
        let Record { keyspace, key, value, version, expires_at_ms } = self.stored(entry)?;
        let value = (!entry.is_deletion).then_some(value);
        Ok(Change { keyspace, key, value, version, expires_at_ms })
    }

    fn stored(&self, entry: Entry) -> io::Result<Record> {
        let mut bytes = read(&self.file, &(entry.offset..entry.offset + u64::from(entry.size)))?;
        let (keyspace, expires_at_ms, length) = (bytes.get_u32(), bytes.get_u64(), bytes.get_u32());
        let key = bytes.split_to(length as usize);
        Ok(Record { keyspace, key, value: bytes, version: entry.version, expires_at_ms })
    }
}

impl Entry {
    /// Returns whether the change deleted its key.
    pub fn is_deletion(self) -> bool {
        self.is_deletion
    }
}

fn id_of(keyspace: u32, key: &[u8]) -> Id {
    let mut id = [0; ID_BYTES];
    id.copy_from_slice(&Sha256::of(key).0[..ID_BYTES]);
    id[1..5].copy_from_slice(&keyspace.to_be_bytes());
    id
}

fn encode(entries: &[Entry]) -> Vec<u8> {
    let mut page = Vec::with_capacity(entries.len() * ENTRY_BYTES);
    for entry in entries {
        page.put_slice(&entry.id);
        page.put_u64(entry.version);
        page.put_u64(entry.offset);
        page.put_u32(entry.size);
        page.put_u8(u8::from(entry.is_deletion));
    }
    page
}

fn read_page(file: &Scratch, place: &Range<u64>) -> io::Result<Vec<Entry>> {
    let page = read(file, place)?;
    let mut rest = &page[..];
    let mut entries = Vec::with_capacity(rest.len() / ENTRY_BYTES);
    while !rest.is_empty() {
        let mut id = [0; ID_BYTES];
        rest.copy_to_slice(&mut id);
        let (version, offset, size) = (rest.get_u64(), rest.get_u64(), rest.get_u32());
        entries.push(Entry { id, version, offset, size, is_deletion: rest.get_u8() != 0 });
    }
    Ok(entries)
}

fn read(file: &Scratch, place: &Range<u64>) -> io::Result<Bytes> {
    let mut bytes = vec![0; (place.end - place.start) as usize];
    file.read_exact_at(&mut bytes, place.start)?;
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_version_of_each_key_wins_in_any_order() {
        const KEYS: u64 = 20_000;
        let record = |keyspace, number: u64, version: u64| Record {
            keyspace,
            key: number.to_string().into(),
            value: version.to_string().into(),
            version,
            expires_at_ms: number,
        };
        let mut collector = Collector::new(true).unwrap();
        for (keyspace, version) in [(1, 2), (1, 3), (2, 1), (1, 1)] {
            for number in 0..KEYS {
                let is_deletion = version == 3 && number.is_multiple_of(2);
                collector.push(&record(keyspace, number, version), is_deletion).unwrap();
            }
        }
        let last = collector.finish().unwrap();
        assert!(last.pages() > PARTITIONS);
        let found = |keyspace, number: u64| {
            let entry = last.find(keyspace, number.to_string().as_bytes()).unwrap();
            entry.map(|entry| last.record(entry).unwrap())
        };
        for number in (0..KEYS).step_by(37) {
            let kept = (!number.is_multiple_of(2)).then(|| record(1, number, 3));
            assert_eq!(found(1, number), Some(kept));
            assert_eq!(found(2, number), Some(Some(record(2, number, 1))));
            assert_eq!((found(3, number), found(1, KEYS + number)), (None, None));
        }
        let deletion = last.change(last.find(1, b"2").unwrap().unwrap()).unwrap();
        assert_eq!((&deletion.key[..], deletion.value, deletion.version), (&b"2"[..], None, 3));
        let put = last.change(last.find(1, b"1").unwrap().unwrap()).unwrap();
        assert_eq!(put.value, Some(Bytes::from("3")));
        let entries: usize = (0..last.pages()).map(|page| last.page(page).unwrap().len()).sum();
        assert_eq!(entries as u64, 2 * KEYS);
    }
}
