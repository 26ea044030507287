//! Keeps records of a backup in a temporary file, which has no name and disappears with the
//! process.
//!
//! A disk keeps the blocks of a deleted file. So if the backup is encrypted, the file is too: each
//! sector is sealed with AES-256-GCM, under a random key that exists only in this process's memory.
//! A sector is written once, when it is full; the last one stays in memory.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;

use crate::sectors::SectorCipher;

/// Bytes that are sealed together. Small, because a read decrypts all sectors that it touches.
const SECTOR_BYTES: usize = 1 << 10;
const SEALED_BYTES: usize = SECTOR_BYTES + SectorCipher::TAG_BYTES;

/// A temporary file that only grows.
pub struct Scratch {
    file: File,
    cipher: Option<Box<SectorCipher>>,
    /// The number of sealed sectors.
    sectors: u64,
    /// The bytes after them.
    tail: Vec<u8>,
}

impl Scratch {
    /// Creates an empty file in the system's temporary directory. Its key affects only the bytes on
    /// the disk, so a simulation need not reproduce it.
    pub fn new(is_encrypted: bool) -> io::Result<Scratch> {
        let cipher = is_encrypted.then(|| Box::new(SectorCipher::new(&rand::random::<[u8; 32]>())));
        Ok(Scratch { file: tempfile::tempfile()?, cipher, sectors: 0, tail: Vec::new() })
    }

    /// Fills `bytes` with what was written from `offset` on.
    pub fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let Some(cipher) = &self.cipher else { return self.file.read_exact_at(bytes, offset) };
        let first = self.sectors.min(offset / SECTOR_BYTES as u64);
        let end = self.sectors.min((offset + bytes.len() as u64).div_ceil(SECTOR_BYTES as u64));
        let mut sealed = vec![0; (end - first) as usize * SEALED_BYTES];
        self.file.read_exact_at(&mut sealed, first * SEALED_BYTES as u64)?;
        let mut plain = Vec::with_capacity(sealed.len());
        for (number, sector) in (first..).zip(sealed.chunks_mut(SEALED_BYTES)) {
            let changed = || io::Error::other("the temporary file was changed or is damaged");
            plain.extend_from_slice(cipher.open(number, sector).ok_or_else(changed)?);
        }
        if end == self.sectors {
            plain.extend_from_slice(&self.tail);
        }
        let skipped = (offset - first * SECTOR_BYTES as u64) as usize;
        let wanted = plain.get(skipped..skipped + bytes.len());
        bytes.copy_from_slice(wanted.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

impl Write for Scratch {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(cipher) = &self.cipher else { return self.file.write(bytes) };
        self.tail.extend_from_slice(bytes);
        let (offset, mut sealed) = (self.sectors * SEALED_BYTES as u64, Vec::new());
        for sector in self.tail.as_chunks::<SECTOR_BYTES>().0 {
            let mut sector = sector.to_vec();
            cipher.seal(self.sectors, &mut sector);
            sealed.append(&mut sector);
            // It also rises if the write fails, so that no number is used twice.
            self.sectors += 1;
        }
        self.tail.drain(..sealed.len() / SEALED_BYTES * SECTOR_BYTES);
        self.file.write_all_at(&sealed, offset)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_encrypted_file_shows_no_value_is_read_from_any_offset_and_notices_changes() {
        let plain = b"a secret".repeat(SECTOR_BYTES / 2 + 10);
        let mut scratch = Scratch::new(true).unwrap();
        plain.chunks(1_500).for_each(|part| scratch.write_all(part).unwrap());
        let mut stored = vec![0; 4 * SEALED_BYTES];
        scratch.file.read_exact_at(&mut stored, 0).unwrap();
        assert!(!stored.windows(8).any(|it| it == b"a secret"));
        for (start, end) in [(0, plain.len()), (7, 7), (1_023, 1_025), (4_100, 4_170)] {
            let mut read = vec![0; end - start];
            scratch.read_exact_at(&mut read, start as u64).unwrap();
            assert_eq!(read, plain[start..end], "from {start}");
        }
        assert!(scratch.read_exact_at(&mut [0; 2], plain.len() as u64 - 1).is_err());
        scratch.file.write_all_at(&stored[SEALED_BYTES..2 * SEALED_BYTES], 0).unwrap();
        assert!(scratch.read_exact_at(&mut [0; 1], 0).is_err(), "a sector has moved");
    }
}
