//! Creates marked values, and finds them in files of any format.
//!
//! A value consists of pieces, each a mark followed by random characters. LZ4 leaves them as they
//! are, and one piece identifies the value, so a file may also hold it in fragments. A value needs
//! no escapes as a text in JSON, so an index can have it as a field.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::testbed::noise::noise;

/// First byte of each piece. It begins a character of two bytes in UTF-8.
const MARK: u8 = 0xC7;
/// Size of a piece: too long to occur by chance.
const PIECE_BYTES: usize = 16;
const VALUE_BYTES: usize = 32 * PIECE_BYTES;
/// Bytes that are skipped at once if they have no mark. Most of a log segment is empty.
const BLOCK_BYTES: usize = 4_096;

/// For each value that was found, by its number: a file that contains it.
pub(crate) type Found = BTreeMap<usize, PathBuf>;

/// A numbered set of marked values.
pub(crate) struct MarkedValues {
    values: Vec<Bytes>,
    /// The number of the value that each piece belongs to.
    pieces: HashMap<Vec<u8>, usize>,
}

impl MarkedValues {
    /// Creates `count` values.
    pub(crate) fn new(count: usize, seed: u64) -> MarkedValues {
        let mut all = noise(seed, count * VALUE_BYTES).to_vec();
        for (at, byte) in all.iter_mut().enumerate() {
            *byte = match at % PIECE_BYTES {
                0 => MARK,
                1 => 0x80 + *byte % 0x40,
                _ => b'#' + *byte % (b'\\' - b'#'),
            };
        }
        let pieces = all.chunks(PIECE_BYTES).enumerate();
        let pieces = pieces.map(|(at, piece)| (piece.to_vec(), at * PIECE_BYTES / VALUE_BYTES));
        let values = all.chunks(VALUE_BYTES).map(Bytes::copy_from_slice).collect();
        MarkedValues { values, pieces: pieces.collect() }
    }

    /// Returns a value.
    pub(crate) fn get(&self, number: usize) -> Bytes {
        self.values[number].clone()
    }

    /// Searches all files under `dir`. Fails with `NotFound` if one is removed meanwhile, since its
    /// content may have moved to a file that the search has missed. Blocks.
    pub(crate) fn search(&self, dir: &Path) -> io::Result<Found> {
        let mut found = Found::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let (path, kind) = (entry.path(), entry.file_type()?);
            if kind.is_dir() {
                found.extend(self.search(&path)?);
            } else if kind.is_file() {
                let numbers = self.within(&fs::read(&path)?);
                found.extend(numbers.into_iter().map(|number| (number, path.clone())));
            }
        }
        Ok(found)
    }

    /// Returns the value's number for each piece in `content`.
    fn within(&self, content: &[u8]) -> Vec<usize> {
        let blocks = content.chunks(BLOCK_BYTES).enumerate();
        blocks
            .filter(|(_, block)| block.contains(&MARK))
            .flat_map(|(at, block)| (at * BLOCK_BYTES..).zip(block))
            .filter(|(_, byte)| **byte == MARK)
            .filter_map(|(at, _)| self.pieces.get(content.get(at..at + PIECE_BYTES)?).copied())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_and_partial_values_are_found_in_any_file() {
        let (values, dir) = (MarkedValues::new(4, 1), tempfile::tempdir().unwrap());
        let (whole, partial) = (dir.path().join("whole"), dir.path().join("sub/partial"));
        fs::create_dir(dir.path().join("sub")).unwrap();
        fs::write(&whole, [&values.get(0)[..], &values.get(1)[..PIECE_BYTES - 1]].concat())
            .unwrap();
        // The piece crosses the end of a block.
        let piece = values.get(3).slice(VALUE_BYTES - PIECE_BYTES..);
        fs::write(&partial, [&[0; 2 * BLOCK_BYTES - 3][..], &piece[..]].concat()).unwrap();
        assert_eq!(values.search(dir.path()).unwrap(), Found::from([(0, whole), (3, partial)]));
        assert!(MarkedValues::new(4, 2).search(dir.path()).unwrap().is_empty());
    }
}
