//! Names, creates and reads segment files, and encodes their headers.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_storage_env::fs::{File, Fs, OpenMode, read_exact_at};

use super::record::{BLOCK, u32_at, u64_at};
use crate::error::Error;

const MAGIC: [u8; 8] = *b"coraclog";
/// The one version of the log that this program reads and writes.
pub(crate) const LOG_VERSION: u32 = 1;
/// Bytes of the segment header, its checksum included. The rest of its block is zero.
const HEADER_LEN: usize = 68;

/// The first block of a segment. Written and synced before the first batch of the segment is.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) struct SegmentHeader {
    /// Consecutive, from 1.
    pub(crate) number: u64,
    pub(crate) salt: u64,
    /// Number of the first batch in it.
    pub(crate) first_batch: u64,
    /// Header checksum of the last record before it.
    pub(crate) chain: u32,
    /// Durable-end marker: the end of the previous segment.
    pub(crate) durable_segment: u64,
    pub(crate) durable_offset: u64,
}

/// Result of decoding a segment header.
pub(crate) enum HeaderRead {
    Good(SegmentHeader),
    /// Torn during creation, or damaged.
    Bad(&'static str),
}

impl SegmentHeader {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut block = Vec::with_capacity(BLOCK as usize);
        block.extend_from_slice(&MAGIC);
        block.extend_from_slice(&LOG_VERSION.to_le_bytes());
        block.extend_from_slice(&(BLOCK as u32).to_le_bytes());
        block.extend_from_slice(&self.number.to_le_bytes());
        block.extend_from_slice(&self.salt.to_le_bytes());
        block.extend_from_slice(&self.first_batch.to_le_bytes());
        block.extend_from_slice(&self.durable_segment.to_le_bytes());
        block.extend_from_slice(&self.durable_offset.to_le_bytes());
        block.extend_from_slice(&self.chain.to_le_bytes());
        block.extend_from_slice(&[0; 4]);
        let crc = crc32fast::hash(&block);
        block.extend_from_slice(&crc.to_le_bytes());
        assert_eq!(block.len(), HEADER_LEN, "the layout of the segment header is fixed");
        block.resize(BLOCK as usize, 0);
        block
    }

    /// Decodes a header. A valid header of another version is an error: another release wrote the
    /// file, so it must not be interpreted or truncated.
    pub(crate) fn decode(path: &Path, number: u64, block: &[u8]) -> Result<HeaderRead, Error> {
        if block.len() < BLOCK as usize {
            return Ok(HeaderRead::Bad("the segment is shorter than its first block"));
        }
        let bytes = &block[..HEADER_LEN];
        if u32_at(bytes, HEADER_LEN - 4) != Some(crc32fast::hash(&bytes[..HEADER_LEN - 4])) {
            return Ok(HeaderRead::Bad("the checksum of the segment header does not match"));
        }
        if bytes[..8] != MAGIC {
            return Ok(HeaderRead::Bad("this is not a log segment"));
        }
        let u32_of = |at| u32_at(bytes, at).expect("inside the header, whose length was checked");
        let u64_of = |at| u64_at(bytes, at).expect("inside the header, whose length was checked");
        if u32_of(8) != LOG_VERSION || u32_of(12) != BLOCK as u32 {
            return Err(Error::Format {
                file: path.to_path_buf(),
                found: u32_of(8),
                known: LOG_VERSION,
            });
        }
        if u64_of(16) != number {
            return Ok(HeaderRead::Bad("the segment number does not match the file name"));
        }
        Ok(HeaderRead::Good(SegmentHeader {
            number,
            salt: u64_of(24),
            first_batch: u64_of(32),
            durable_segment: u64_of(40),
            durable_offset: u64_of(48),
            chain: u32_of(56),
        }))
    }
}

/// Returns a segment's path.
pub(crate) fn segment_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016}.log"))
}

/// Parses the number from a segment's file name; `None` for other files.
pub(crate) fn segment_number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".log")?;
    if digits.len() != 16 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok()
}

/// An open segment. It stays readable after it is unlinked.
#[derive(Clone)]
pub(crate) struct Segment {
    pub(crate) number: u64,
    pub(crate) salt: u64,
    pub(crate) path: Arc<Path>,
    pub(crate) file: Arc<dyn File>,
    /// File length in bytes.
    pub(crate) capacity: u64,
}

impl Segment {
    /// Creates a segment of `capacity` bytes. File and directory entry are durable when it returns.
    /// On failure it tries to remove the file.
    pub(crate) fn create(
        fs: &dyn Fs,
        dir: &Path,
        header: SegmentHeader,
        capacity: u64,
    ) -> io::Result<Segment> {
        let path = segment_path(dir, header.number);
        if fs.exists(&path) {
            // Left over from a failed attempt; it never held a batch.
            fs.remove_file(&path)?;
        }
        let file = fs.open(&path, OpenMode::CreateNew)?;
        if let Err(error) = file.allocate(capacity) {
            // Recovery discards a file without a header, so the removal may fail.
            let _ = fs.remove_file(&path);
            return Err(error);
        }
        let written = file
            .write_at(&header.encode(), 0)
            .and_then(|()| file.sync())
            .and_then(|()| fs.sync_dir(dir));
        if let Err(error) = written {
            // The header records where the previous segment ends. That segment may grow again
            // only once this file is durably gone, so a failure here is fatal.
            fs.remove_file(&path).and_then(|()| fs.sync_dir(dir)).map_err(io::Error::other)?;
            return Err(error);
        }
        Ok(Segment { number: header.number, salt: header.salt, path: path.into(), file, capacity })
    }

    /// Reads a record body and verifies its checksum.
    pub(crate) fn read_body(&self, offset: u64, len: u32, crc: u32) -> Result<Vec<u8>, Error> {
        let mut body = vec![0; len as usize];
        read_exact_at(&*self.file, &mut body, offset).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => {
                Error::corruption(&self.path, offset, "the file ends inside the record")
            }
            _ => Error::io(&self.path, error),
        })?;
        if crc32fast::hash(&body) != crc {
            return Err(Error::corruption(
                &self.path,
                offset,
                "the checksum of the record's body does not match",
            ));
        }
        Ok(body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers_agree() {
        let path = segment_path(Path::new("log"), 42);
        let name = path.file_name().and_then(|name| name.to_str()).expect("a plain name");
        assert_eq!(segment_number(name), Some(42));
        for name in
            ["42.log", "000000000000004x.log", "0000000000000042.tmp", "+000000000000042.log"]
        {
            assert_eq!(segment_number(name), None, "{name}");
        }
    }

    #[test]
    fn a_header_reads_back_and_a_newer_version_is_refused() {
        let header = SegmentHeader {
            number: 3,
            salt: 4,
            first_batch: 5,
            chain: 6,
            durable_segment: 2,
            durable_offset: 8192,
        };
        let block = header.encode();
        let path = Path::new("segment");
        let read = SegmentHeader::decode(path, 3, &block).expect("a known version");
        assert!(matches!(read, HeaderRead::Good(read) if read == header));
        let mut newer = block.clone();
        newer[8] = 2;
        let crc = crc32fast::hash(&newer[..64]);
        newer[64..68].copy_from_slice(&crc.to_le_bytes());
        let refused = SegmentHeader::decode(path, 3, &newer);
        assert!(matches!(refused, Err(Error::Format { found: 2, known: 1, .. })));
        for bit in 0..HEADER_LEN * 8 {
            let mut bad = block.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            let read = SegmentHeader::decode(path, 3, &bad)
                .expect("damage is not reported as a version mismatch");
            assert!(matches!(read, HeaderRead::Bad(_)), "bit {bit}");
        }
    }
}
