//! Prepares a store's manifest for RocksDB, whose reader never returns from some record headers.
//!
//! A power cut between an append and its sync can leave zeros at the end of the file. RocksDB skips
//! plain zeros, but decryption turns them into noise, so they are cut off first. Any other header
//! that would stop the reader is reported as damage. RocksDB judges all the rest.

use std::io;
use std::path::{Path, PathBuf};

use coracle_storage_env::fs::{Fs, OpenMode, RealFs, read_file};

use crate::encryption::SALT_BYTES;
use crate::error::Error;
use crate::state::encrypted_env::EncryptedEnv;

/// Size of the blocks that no record crosses. The layout is that of RocksDB's `db/log_format.h`.
const BLOCK_BYTES: usize = 32 << 10;
/// Size of a record's header: checksum (4), length (2) and type (1).
const HEADER_BYTES: usize = 7;
/// The record types of a manifest: a whole record, and its first, middle and last fragment.
const USED_TYPES: [u8; 4] = [1, 2, 3, 4];
/// The record types of recycled logs. In any other file, the reader does not advance past them.
const ENDLESS_TYPES: [u8; 6] = [5, 6, 7, 8, 11, 131];

/// Cuts the zeros of a power cut off an encrypted manifest, and then runs [`check`]. The store must
/// be closed.
pub(super) fn repair(dir: &Path, env: Option<&EncryptedEnv>) -> Result<(), Error> {
    let Some(mut manifest) = Manifest::read(dir, env) else { return Ok(()) };
    if env.is_some()
        && let Some(len) = manifest.unwritten_from()
    {
        let path = &manifest.path;
        tracing::warn!(file = %path.display(), len, "cutting off the zeros that a power cut has left");
        truncate(path, (SALT_BYTES + len) as u64).map_err(|error| Error::io(path, error))?;
        manifest.plain.truncate(len);
    }
    manifest.check()
}

/// Fails if RocksDB would read the manifest forever. Changes nothing.
pub(super) fn check(dir: &Path, env: Option<&EncryptedEnv>) -> Result<(), Error> {
    Manifest::read(dir, env).map_or(Ok(()), |manifest| manifest.check())
}

fn truncate(path: &Path, len: u64) -> io::Result<()> {
    let file = RealFs.open(path, OpenMode::ReadWrite)?;
    file.set_len(len)?;
    file.sync()
}

/// The manifest that a store's file `CURRENT` names. Offsets exclude the salt.
struct Manifest {
    path: PathBuf,
    plain: Vec<u8>,
    /// Offset from which all stored bytes are zero.
    zeros_from: usize,
}

impl Manifest {
    /// Returns `None` if a file is missing or unreadable, which RocksDB then reports.
    fn read(dir: &Path, env: Option<&EncryptedEnv>) -> Option<Manifest> {
        let key = env.map(EncryptedEnv::key);
        let decrypt = |stored: &[u8]| match key {
            Some(key) => key.decrypt_file(stored),
            None => stored.to_vec(),
        };
        let current = decrypt(&read_file(&RealFs, &dir.join("CURRENT")).ok()?);
        let name = str::from_utf8(&current).ok()?.strip_suffix('\n')?;
        name.strip_prefix("MANIFEST-")?.parse::<u64>().ok()?;
        let path = dir.join(name);
        let stored = read_file(&RealFs, &path).ok()?;
        let (plain, zeros) = (decrypt(&stored), stored.iter().rev().take_while(|it| **it == 0));
        Some(Manifest { path, zeros_from: plain.len().saturating_sub(zeros.count()), plain })
    }

    /// Lists the offset and type of each header that RocksDB may read.
    fn headers(&self) -> Vec<(usize, u8)> {
        let mut headers = Vec::new();
        for (number, block) in self.plain.chunks(BLOCK_BYTES).enumerate() {
            let mut at = 0;
            while let Some(&[.., low, high, kind]) = block.get(at..at + HEADER_BYTES) {
                headers.push((number * BLOCK_BYTES + at, kind));
                at += HEADER_BYTES + usize::from(u16::from_le_bytes([low, high]));
            }
        }
        headers
    }

    /// Returns the offset of the first header that never reached the disk whole, if only zeros
    /// follow it. The ciphertext of a synced record may end in zeros, but has a used type, and is
    /// not zero from its checksum on.
    fn unwritten_from(&self) -> Option<usize> {
        let is_unwritten = |(at, kind): &(usize, u8)| match USED_TYPES.contains(kind) {
            true => self.zeros_from <= *at,
            false => self.zeros_from < at + HEADER_BYTES,
        };
        self.headers().into_iter().find(is_unwritten).map(|(at, _)| at)
    }

    fn check(&self) -> Result<(), Error> {
        match self.headers().into_iter().find(|(_, kind)| ENDLESS_TYPES.contains(kind)) {
            Some((at, kind)) => {
                let why = format!("a record has the type {kind}, which no manifest uses");
                Err(Error::corruption(&self.path, at as u64, why))
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(kind: u8, len: u16) -> Vec<u8> {
        [&[9; 4][..], &len.to_le_bytes(), &[kind], &vec![9; len.into()]].concat()
    }

    fn manifest(records: &[Vec<u8>], zeros_from: usize) -> Manifest {
        Manifest { path: PathBuf::new(), plain: records.concat(), zeros_from }
    }

    #[test]
    fn a_record_is_cut_only_if_its_header_was_not_written() {
        for kind in 0..=u8::MAX {
            for zeros_from in 0..=34 {
                let cut = manifest(&[record(1, 10), record(kind, 10)], zeros_from).unwritten_from();
                let expected = match zeros_from {
                    0 => Some(0),
                    1..=17 => Some(17),
                    18..=23 if !USED_TYPES.contains(&kind) => Some(17),
                    _ => None,
                };
                assert_eq!(cut, expected, "type {kind}, zeros from {zeros_from}");
            }
        }
    }

    #[test]
    fn each_block_begins_with_a_header() {
        let padded = [record(2, 32_755), vec![5; 6]].concat();
        let overlong = record(1, 40_000)[..BLOCK_BYTES].to_vec();
        let manifest = manifest(&[padded, overlong, record(5, 0)], usize::MAX);
        assert_eq!(manifest.headers(), [(0, 2), (BLOCK_BYTES, 1), (2 * BLOCK_BYTES, 5)]);
        assert!(matches!(manifest.check(), Err(Error::Corruption { .. })));
    }
}
