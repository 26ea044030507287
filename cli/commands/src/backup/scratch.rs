//! Keeps records of a backup in a temporary file, which has no name and disappears with the
//! process.
//!
//! A disk keeps the blocks of such a file, so those of an encrypted backup are encrypted with a
//! secret that exists only in memory. Nothing is authenticated: whoever can change the file can
//! also read that memory.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;

use coracle_proto::credentials::Sha256;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

/// Bytes that share one key stream. A read computes the streams of all sectors that it touches.
const SECTOR_BYTES: usize = 1 << 10;

/// A temporary file. It only grows, so no part of a key stream is used twice.
pub(crate) struct Scratch {
    file: File,
    size: u64,
    secret: Option<[u8; 32]>,
}

impl Scratch {
    pub(crate) fn new(is_encrypted: bool) -> io::Result<Scratch> {
        let secret = is_encrypted.then(rand::random::<[u8; 32]>);
        Ok(Scratch { file: tempfile::tempfile()?, size: 0, secret })
    }

    /// Fills `bytes` with what was written from `offset` on.
    pub(crate) fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(bytes, offset)?;
        self.mask(bytes, offset);
        Ok(())
    }

    /// Encrypts or decrypts the bytes at `offset`. `StdRng` is the stream cipher ChaCha, and each
    /// sector has its own key.
    fn mask(&self, bytes: &mut [u8], offset: u64) {
        let Some(secret) = &self.secret else { return };
        let (mut done, mut stream) = (0, [0u8; SECTOR_BYTES]);
        while done < bytes.len() {
            let at = offset + done as u64;
            let (sector, skipped) = (at / SECTOR_BYTES as u64, (at % SECTOR_BYTES as u64) as usize);
            let key = Sha256::of(&[&secret[..], &sector.to_be_bytes()[..]].concat());
            StdRng::from_seed(key.0).fill_bytes(&mut stream);
            for (byte, mask) in bytes[done..].iter_mut().zip(&stream[skipped..]) {
                *byte ^= *mask;
            }
            done += SECTOR_BYTES - skipped;
        }
    }
}

impl Write for Scratch {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut stored = bytes.to_vec();
        self.mask(&mut stored, self.size);
        self.file.write_all_at(&stored, self.size)?;
        self.size += stored.len() as u64;
        Ok(stored.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_encrypted_file_shows_no_value_and_is_read_from_any_offset() {
        let plain = b"a secret".repeat(SECTOR_BYTES / 2);
        let mut scratch = Scratch::new(true).unwrap();
        plain.chunks(1_500).for_each(|part| scratch.write_all(part).unwrap());
        let mut stored = vec![0; plain.len()];
        scratch.file.read_exact_at(&mut stored, 0).unwrap();
        assert!(!stored.windows(8).any(|it| it == b"a secret"));
        assert_ne!(stored[..SECTOR_BYTES], stored[SECTOR_BYTES..2 * SECTOR_BYTES]);
        for (start, end) in [(0, plain.len()), (7, 7), (1_023, 1_025), (1_499, 4_000)] {
            let mut read = vec![0; end - start];
            scratch.read_exact_at(&mut read, start as u64).unwrap();
            assert_eq!(read, plain[start..end], "from {start}");
        }
    }
}
