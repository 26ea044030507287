//! Names, locks and atomically writes the files of a certificate directory.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::authority::{Authority, now};
use super::pem::{PemFile, read_bytes};
use crate::failure::Failure;
use crate::files::{PRIVATE, replace_with_mode as replace};
use crate::quote::shell_word;

/// The CA with its key.
pub(super) const CA: &str = "ca.pem";
/// The old CA with its key, during a rotation.
pub(super) const OLD_CA: &str = "ca.previous.pem";
/// The credentials of all nodes.
pub(super) const NODE: &str = "node.pem";
/// The trusted CAs, without a key.
pub(super) const TRUST: &str = "trust.pem";

/// Mode of a file without a key.
const PUBLIC: u32 = 0o644;

/// A certificate directory. Other commands wait until it is dropped.
pub(super) struct Directory {
    path: PathBuf,
    _lock: File,
}

impl Directory {
    /// Opens a directory, and creates it if it is missing.
    pub(super) fn create(path: &Path) -> Result<Directory, Failure> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
        created.map_err(|error| unwritable("create", path, &error))?;
        Directory::open(path)
    }

    /// Opens an existing directory.
    pub(super) fn open(path: &Path) -> Result<Directory, Failure> {
        let lock = File::open(path)
            .map_err(|error| Failure::io("open", path, &error).next(find_or_create(path)))?;
        // Some network file systems cannot lock a directory; one command at a time works there too.
        let _ = lock.lock();
        Ok(Directory { path: path.to_owned(), _lock: lock })
    }

    /// Returns the path of a file in it.
    pub(super) fn file(&self, name: &str) -> PathBuf {
        if self.path == Path::new(".") { name.into() } else { self.path.join(name) }
    }

    /// Formats a `coracle cert` command for this directory.
    pub(super) fn command(&self, arguments: &str) -> String {
        command(&self.path, arguments)
    }

    /// Loads the CA.
    pub(super) fn authority(&self) -> Result<Authority, Failure> {
        let path = self.file(CA);
        if !exists(&path) {
            let what = format!("there is no CA: {} does not exist", path.display());
            return Err(Failure::failed(what).next(find_or_create(&self.path)));
        }
        let unusable = format!("{} has no self-signed CA with its key", path.display());
        let loaded = PemFile::read(&path)
            .and_then(|file| Authority::from_file(file).ok_or(Failure::failed(unusable)));
        loaded.map_err(|failure| {
            failure.next("restore it from a backup, or start over: coracle cert new --dir NEW_DIR")
        })
    }

    /// Reads the nodes' credentials.
    pub(super) fn node(&self) -> Result<PemFile, Failure> {
        PemFile::read(&self.file(NODE)).map_err(|failure| {
            failure.next(format!("create it again: {}", self.command("node HOST…")))
        })
    }
}

/// Says how to get a directory with a CA.
pub(super) fn find_or_create(dir: &Path) -> String {
    format!("pass the directory of {CA} as --dir, or create a CA: {}", command(dir, "new HOST…"))
}

fn command(dir: &Path, arguments: &str) -> String {
    match dir == Path::new(".") {
        true => format!("coracle cert {arguments}"),
        false => format!("coracle cert {arguments} --dir {}", shell_word(&dir.to_string_lossy())),
    }
}

/// Returns whether anything has this name, including a broken link.
pub(super) fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// Returns whether a client's file must not have this name. Some file systems ignore letter case.
pub(super) fn is_reserved(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    ["", CA, NODE, TRUST].contains(&name.as_str()) || name.contains(".previous.")
}

/// Writes a file atomically. Only its owner can read one with a key.
pub(super) fn write(path: &Path, file: &PemFile) -> Result<(), Failure> {
    let mode = if file.key.is_some() { PRIVATE } else { PUBLIC };
    replace(path, file.text().as_bytes(), mode).map_err(|error| unwritable("write", path, &error))
}

/// Copies `NAME.pem`, if it exists, to `NAME.previous.pem` and returns that path. An earlier copy
/// that has not expired moves to `NAME.previous.HASH.pem`, because revoking it needs the file.
pub(super) fn keep_previous(path: &Path) -> Result<Option<PathBuf>, Failure> {
    if !exists(path) {
        return Ok(None);
    }
    let bytes = read_bytes(path).map_err(|error| Failure::io("read", path, &error))?;
    let stem = match path.extension().is_some_and(|extension| extension == "pem") {
        true => path.with_extension(""),
        false => path.to_owned(),
    };
    let previous = stem.with_added_extension("previous.pem");
    if read_bytes(&previous).is_ok_and(|earlier| earlier != bytes)
        && let Ok(earlier) = PemFile::read(&previous)
        && earlier.first().expires_at_ms.is_none_or(|end| u128::from(end) > now().as_millis())
    {
        let key_hash = earlier.first().key_hash.to_string();
        let older = stem.with_added_extension(format!("previous.{key_hash:.8}.pem"));
        fs::rename(&previous, &older).map_err(|error| unwritable("write", &older, &error))?;
    }
    replace(&previous, &bytes, PRIVATE).map_err(|error| unwritable("write", &previous, &error))?;
    Ok(Some(previous))
}

/// Deletes a file, and returns whether it existed.
pub(super) fn remove(path: &Path) -> Result<bool, Failure> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        removed => removed.map(|()| true).map_err(|error| unwritable("delete", path, &error)),
    }
}

fn unwritable(action: &str, path: &Path, error: &io::Error) -> Failure {
    Failure::io(action, path, error)
        .next("check the directory, its permissions and its free space, then repeat the command")
}
