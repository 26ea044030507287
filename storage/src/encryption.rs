//! Encrypts a data directory, from its creation or never. `FORMAT.md` specifies the bytes.
//!
//! ```text
//! storage key          the operator's, from a file of `storage.keys`
//!   └─ data key        random, one for each directory; sealed in the file ENCRYPTION
//!        ├─ log key    seals each entry's payload with AES-256-GCM-SIV
//!        └─ file keys  one for the random salt of each other file; AES-256-CTR
//! ```
//!
//! CTR reveals data if one offset of a file is encrypted twice with different bytes. Both of its
//! users refuse such a write: `fs` for our own files, and `state::encrypted_env` for RocksDB's. The
//! log overwrites torn tails and repeats indexes, so it has a cipher that tolerates this.
//!
//! RocksDB's files have no room for authentication tags. A conversion in place might never finish,
//! and keys for single keyspaces are impossible, because shards mix keyspaces. Leaving encryption
//! to the volume would need root, and would leave copies of the files readable.

mod keys;
mod envelope;
mod fs;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_storage_env::fs::{Fs, read_file, write_file_atomic};

use fs::EncryptedFs;

pub use envelope::StorageKey;
pub use keys::{DataKey, Entropy};
pub(crate) use keys::{FileKey, SALT_BYTES, TAG_BYTES};

/// The file with the sealed data key. A directory is encrypted if it has this file.
pub const ENCRYPTION: &str = "ENCRYPTION";

/// What a directory may hold and still be new: leftovers of a first start, and of `mkfs`.
const LEFTOVERS: [&str; 4] = ["LOCK", "PROBE", "ENCRYPTION.new", "lost+found"];
/// Text files that every member with an encrypted directory has.
const TEXT_FILES: [&str; 2] = ["IDENTITY", "VERSION"];

/// Whether and how a data directory is encrypted. The default is a plain directory.
///
/// [`Encryption::read`] changes nothing, so a wrong key leaves no trace. The node then locks the
/// directory, and calls [`Encryption::store`] before it stores anything in a new one.
#[derive(Default)]
pub struct Encryption(Option<Unlocked>);

struct Unlocked {
    dir: PathBuf,
    data_key: Arc<DataKey>,
    /// Id of the storage key that seals `wanted`.
    key_id: String,
    /// The content of [`ENCRYPTION`] as it was read; `None` in a new directory.
    found: Option<Vec<u8>>,
    /// Its content under the first storage key.
    wanted: Vec<u8>,
}

impl Encryption {
    /// Opens the data key of `dir` with one of `keys`, or draws one for a new directory. With keys,
    /// it refuses a plain directory unless `allows_unencrypted`. The error includes the remedy.
    pub fn read(
        fs: &dyn Fs,
        dir: &Path,
        keys: &[StorageKey],
        allows_unencrypted: bool,
        entropy: Entropy,
    ) -> Result<Encryption, String> {
        let (found, name) = (read_envelope(fs, dir)?, dir.display());
        let secret = match &found {
            Some(sealed) => envelope::open(&dir.join(ENCRYPTION), sealed, keys)?,
            None if is_noise(fs, dir, |stored| stored) => {
                return Err(format!(
                    "{name} seems to be encrypted, but its file {ENCRYPTION} is missing. Restore \
                     that file, or start this node empty in a new directory"
                ));
            }
            None if keys.is_empty() => return Ok(Encryption(None)),
            None if is_new(fs, dir)? => entropy.draw(),
            None if allows_unencrypted => return Ok(Encryption(None)),
            None => {
                return Err(format!(
                    "{name} holds unencrypted files, and storage.keys encrypts only a new \
                     directory. Replace this node by a new one; until then, set \
                     storage.allow_unencrypted"
                ));
            }
        };
        let first = keys.first().expect("without keys, every case above has returned");
        let current = found.clone().filter(|sealed| envelope::is_sealed_by(sealed, first));
        let wanted = current.unwrap_or_else(|| envelope::seal(&secret, first, &entropy));
        let (dir, data_key) = (dir.to_owned(), DataKey::new(secret, entropy));
        if is_noise(fs, &dir, |stored| data_key.decrypt_file(&stored)) {
            return Err(format!(
                "the file {ENCRYPTION} in {name} belongs to another directory: each has its own, \
                 even under one key. Restore it from a copy of this directory, or start this node \
                 empty in a new directory"
            ));
        }
        Ok(Encryption(Some(Unlocked { dir, data_key, key_id: first.id(), found, wanted })))
    }

    /// Stores the data key under the first storage key, unless it is stored so already. Atomic, and
    /// durable when it returns. The caller must hold the directory's lock.
    pub fn store(&self, fs: &dyn Fs, dir: &Path) -> Result<(), String> {
        let (path, stored) = (dir.join(ENCRYPTION), read_envelope(fs, dir)?);
        if stored.as_ref() != self.0.as_ref().and_then(|it| it.found.as_ref()) {
            return Err(format!(
                "another process has just changed {}: start again",
                path.display()
            ));
        }
        match &self.0 {
            Some(Unlocked { wanted, .. }) if stored.as_ref() != Some(wanted) => {
                write_file_atomic(fs, &path, wanted)
                    .map_err(|error| format!("{}: {error}", path.display()))
            }
            _ => Ok(()),
        }
    }

    /// Returns the file system through which the directory's files are plain.
    pub fn wrap(&self, fs: Arc<dyn Fs>) -> Arc<dyn Fs> {
        let Some(Unlocked { dir, data_key, .. }) = &self.0 else { return fs };
        Arc::new(EncryptedFs { inner: fs, dir: dir.clone(), key: data_key.clone() })
    }

    /// Returns the data key of an encrypted directory.
    pub fn data_key(&self) -> Option<Arc<DataKey>> {
        self.0.as_ref().map(|it| it.data_key.clone())
    }

    /// Returns the id of the storage key that an encrypted directory needs after
    /// [`Encryption::store`].
    pub fn key_id(&self) -> Option<&str> {
        self.0.as_ref().map(|it| it.key_id.as_str())
    }
}

fn read_envelope(fs: &dyn Fs, dir: &Path) -> Result<Option<Vec<u8>>, String> {
    let path = dir.join(ENCRYPTION);
    let read = match fs.try_exists(&path) {
        Ok(true) => read_file(fs, &path).map(Some),
        // Opening the directory fails too, with a better remedy.
        Err(_) if fs.read_dir(dir).is_err() => Ok(None),
        absent => absent.map(|_| None),
    };
    read.map_err(|error| format!("{}: {error}", path.display()))
}

fn is_new(fs: &dyn Fs, dir: &Path) -> Result<bool, String> {
    let failed = |error| format!("{}: {error}", dir.display());
    if !fs.try_exists(dir).map_err(failed)? {
        return Ok(true);
    }
    Ok(fs.read_dir(dir).map_err(failed)?.iter().all(|name| LEFTOVERS.contains(&name.as_str())))
}

/// Tells a lost or foreign [`ENCRYPTION`] from damage, which seldom turns several files into noise.
fn is_noise(fs: &dyn Fs, dir: &Path, decrypt: impl Fn(Vec<u8>) -> Vec<u8>) -> bool {
    let is_noise = |bytes: Vec<u8>| !bytes.starts_with(b"# ") && str::from_utf8(&bytes).is_err();
    TEXT_FILES.iter().all(|name| read_file(fs, &dir.join(name)).map(&decrypt).is_ok_and(is_noise))
}
