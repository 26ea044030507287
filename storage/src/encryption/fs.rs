//! Encrypts the files below a data directory as they pass through the env.
//!
//! A file begins with the salt of its key, so links and renames need nothing. Callers see neither
//! the salt nor its length. They must write each byte of a file once: a gap reads as noise.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_storage_env::fs::{File, Fs, OpenMode, Space, read_full_at};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use super::keys::{DataKey, FileKey, SALT_BYTES};

/// The names in the directory that pass unchanged. The log seals its entries itself. Listing the
/// exceptions means that a new kind of file is encrypted without anybody thinking of it.
const EXEMPT: [&str; 5] = ["log", "LOCK", "ENCRYPTION", "ENCRYPTION.new", ".."];

/// Offset of a file's content in the stored file.
const START: u64 = SALT_BYTES as u64;

/// A file system that encrypts each file whose path begins with `dir`, as it is spelled.
pub(super) struct EncryptedFs {
    pub(super) inner: Arc<dyn Fs>,
    pub(super) dir: PathBuf,
    pub(super) key: Arc<DataKey>,
}

/// Invariant: no offset is encrypted twice with different bytes.
struct EncryptedFile {
    inner: Arc<dyn File>,
    salt: [u8; SALT_BYTES],
    key: FileKey,
    /// The end and the hash of each write, by its offset. `None` unless this handle created the
    /// file.
    writes: Option<Mutex<BTreeMap<u64, (u64, u64)>>>,
}

impl Fs for EncryptedFs {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let is_covered = |below: &Path| !EXEMPT.iter().any(|name| below.starts_with(name));
        if !path.strip_prefix(&self.dir).is_ok_and(is_covered) {
            return self.inner.open(path, mode);
        }
        let inner = self.inner.open(path, mode)?;
        let (salt, writes) = match mode {
            OpenMode::CreateNew => (self.key.new_salt(), Some(Mutex::default())),
            OpenMode::Read => {
                let mut salt = [0; SALT_BYTES];
                read_full_at(&*inner, &mut salt, 0)?;
                (salt, None)
            }
            OpenMode::ReadWrite => return Err(written_once()),
        };
        Ok(Arc::new(EncryptedFile { inner, salt, key: self.key.file_key(&salt), writes }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.inner.create_dir_all(path)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.inner.remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.inner.remove_dir_all(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.hard_link(from, to)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.inner.sync_dir(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.inner.read_dir(path)
    }

    fn exists(&self, path: &Path) -> bool {
        self.inner.exists(path)
    }

    fn try_exists(&self, path: &Path) -> io::Result<bool> {
        self.inner.try_exists(path)
    }

    fn space(&self, path: &Path) -> io::Result<Space> {
        self.inner.space(path)
    }
}

impl EncryptedFile {
    /// Records a write, unless it overlaps another one. It may repeat one, as the chunks of a
    /// snapshot do.
    fn claim(&self, offset: u64, encrypted: &[u8]) -> io::Result<()> {
        let (end, hash) = (offset + encrypted.len() as u64, xxh3_64(encrypted));
        let mut writes = self.writes.as_ref().ok_or_else(written_once)?.lock();
        let overlap = writes.range(..end).next_back().filter(|(_, (until, _))| *until > offset);
        if overlap.is_some_and(|earlier| earlier != (&offset, &(end, hash))) {
            return Err(written_once());
        }
        writes.insert(offset, (end, hash));
        Ok(())
    }
}

impl File for EncryptedFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let read = self.inner.read_at(buf, START + offset)?;
        self.key.apply(START + offset, &mut buf[..read]);
        Ok(read)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        if data.is_empty() {
            return Ok(());
        }
        // The salt shares one write with the first byte.
        let salt: &[u8] = if offset == 0 { &self.salt } else { &[] };
        let mut stored = [salt, data].concat();
        let content = &mut stored[salt.len()..];
        self.key.apply(START + offset, content);
        self.claim(offset, content)?;
        self.inner.write_at(&stored, START + offset - salt.len() as u64)
    }

    fn sync(&self) -> io::Result<()> {
        self.inner.sync()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.inner.len()?.saturating_sub(START))
    }

    fn set_len(&self, _len: u64) -> io::Result<()> {
        Err(written_once())
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.inner.allocate(START + len)
    }
}

fn written_once() -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, "no offset is encrypted twice: replace the file")
}
