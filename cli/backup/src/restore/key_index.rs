//! Answers whether a backup holds a key, for keys in ascending order, in bounded memory.
//!
//! A base is sorted only within each arc. So its keys go to a temporary file as one sorted run per
//! arc, and the runs are merged.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::ops::Range;
use std::sync::Arc;

use coracle_backup::scratch::Scratch;

/// Read buffer of one run: 32 MiB for the largest number of shards.
const RUN_BUFFER_BYTES: usize = 8 << 10;

/// Bytes before each key: the keyspace and the key's length.
const HEADER_BYTES: u64 = 8;

/// Writer of the runs.
pub(super) struct IndexWriter {
    file: BufWriter<Scratch>,
    runs: Vec<Range<u64>>,
    last: (u32, Vec<u8>),
}

/// The merged runs.
pub(super) struct KeyIndex {
    runs: Vec<BufReader<Run>>,
    /// The next keyspace and key of each unfinished run, and the run's index.
    heads: BinaryHeap<Reverse<(u32, Vec<u8>, usize)>>,
}

/// The unread part of a run.
struct Run {
    file: Arc<Scratch>,
    unread: Range<u64>,
}

impl IndexWriter {
    pub(super) fn new(is_encrypted: bool) -> io::Result<IndexWriter> {
        let file = BufWriter::new(Scratch::new(is_encrypted)?);
        Ok(IndexWriter { file, runs: Vec::new(), last: (0, Vec::new()) })
    }

    /// Appends a key. One that is lower than the previous one starts a new run.
    pub(super) fn push(&mut self, keyspace: u32, key: &[u8]) -> io::Result<()> {
        self.file.write_all(&keyspace.to_be_bytes())?;
        self.file.write_all(&(key.len() as u32).to_be_bytes())?;
        self.file.write_all(key)?;
        let start = self.runs.last().map_or(0, |run| run.end);
        let end = start + HEADER_BYTES + key.len() as u64;
        match self.runs.last_mut() {
            Some(run) if (keyspace, key) >= (self.last.0, &self.last.1[..]) => run.end = end,
            _ => self.runs.push(start..end),
        }
        self.last.0 = keyspace;
        key.clone_into(&mut self.last.1);
        Ok(())
    }

    pub(super) fn finish(self) -> io::Result<KeyIndex> {
        let file = Arc::new(self.file.into_inner().map_err(io::IntoInnerError::into_error)?);
        let open =
            |unread| BufReader::with_capacity(RUN_BUFFER_BYTES, Run { file: file.clone(), unread });
        let runs = self.runs.into_iter().map(open).collect();
        let mut index = KeyIndex { runs, heads: BinaryHeap::new() };
        for run in 0..index.runs.len() {
            index.advance(run, Vec::new())?;
        }
        Ok(index)
    }
}

impl KeyIndex {
    /// Returns whether the key was pushed. Calls must ascend by keyspace and key.
    pub(super) fn contains(&mut self, keyspace: u32, key: &[u8]) -> io::Result<bool> {
        while let Some(Reverse((head_keyspace, head_key, _))) = self.heads.peek() {
            let order = (*head_keyspace, &head_key[..]).cmp(&(keyspace, key));
            if order.is_ge() {
                return Ok(order.is_eq());
            }
            let Reverse((_, buffer, run)) = self.heads.pop().expect("the heap has a head");
            self.advance(run, buffer)?;
        }
        Ok(false)
    }

    /// Adds a run's next key to the heads, reusing the buffer of its previous one.
    fn advance(&mut self, run: usize, mut key: Vec<u8>) -> io::Result<()> {
        let reader = &mut self.runs[run];
        if reader.fill_buf()?.is_empty() {
            return Ok(());
        }
        let (mut keyspace, mut length) = ([0; 4], [0; 4]);
        reader.read_exact(&mut keyspace)?;
        reader.read_exact(&mut length)?;
        key.resize(u32::from_be_bytes(length) as usize, 0);
        reader.read_exact(&mut key)?;
        self.heads.push(Reverse((u32::from_be_bytes(keyspace), key, run)));
        Ok(())
    }
}

impl Read for Run {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = (self.unread.end - self.unread.start).min(buffer.len() as u64);
        // A short file is an error, not the run's end: its keys would be deleted.
        self.file.read_exact_at(&mut buffer[..length as usize], self.unread.start)?;
        self.unread.start += length;
        Ok(length as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_exactly_the_keys_of_all_runs() {
        let key = |number: u32| format!("{number:05}").into_bytes();
        let is_held = |keyspace: u32, number: u32| !(number + keyspace).is_multiple_of(3);
        let mut writer = IndexWriter::new(true).unwrap();
        for arc in 0..5 {
            for keyspace in [2, 4] {
                for number in (arc..9_000).step_by(5).filter(|it| is_held(keyspace, *it)) {
                    writer.push(keyspace, &key(number)).unwrap();
                }
            }
        }
        let mut index = writer.finish().unwrap();
        assert_eq!(index.runs.len(), 5);
        for keyspace in 1..=5 {
            for number in (0..9_100).step_by(7) {
                let held =
                    [2, 4].contains(&keyspace) && number < 9_000 && is_held(keyspace, number);
                assert_eq!(index.contains(keyspace, &key(number)).unwrap(), held, "{number}");
            }
        }
    }

    #[test]
    fn an_empty_backup_holds_no_key() {
        assert!(!IndexWriter::new(false).unwrap().finish().unwrap().contains(1, b"a").unwrap());
    }
}
