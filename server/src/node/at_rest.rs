//! Reads the files of `storage.keys` at the start, and finds the settings that would defeat the
//! encryption of the data directory. `coracle_storage::encryption` does the rest.
#![allow(clippy::disallowed_methods, reason = "only the OS knows a file's real path and device")]

use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use coracle_proto::v1::NodeProblem;
use coracle_server_base::config::{Config, check_outside, real_path};
use coracle_server_diagnosis::Problem;
use coracle_storage::encryption::{Encryption, Entropy, StorageKey};
use coracle_storage_env::fs::Fs;
use rustix::process::{Resource, Rlimit, setrlimit};

/// Bytes read from a key file. A longer file is no key, and fails to parse.
const FILE_BYTES_MAX: u64 = 4_096;

/// A node's encryption at rest. The default is none.
#[derive(Default)]
pub struct AtRest {
    /// The keys of the data directory. The node's files and stores must use them.
    pub encryption: Encryption,
    /// What the node's settings leave unprotected.
    pub warnings: Vec<NodeProblem>,
}

impl AtRest {
    /// Opens the data key of the directory in `fs`. Changes no file.
    pub(super) fn read(config: &Config, fs: &dyn Fs) -> Result<AtRest, String> {
        let (dir, storage) = (&config.node.data_dir, &config.storage);
        if !storage.keys.is_empty() {
            check_outside(config)?;
            // A core dump would put the keys and the caches on a disk.
            setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) })
                .map_err(|error| format!("cannot disable core dumps: {error}"))?;
        }
        let read = |path: &PathBuf| {
            read_key(path)
                .map_err(|why| format!("cannot use {} (storage.keys): {why}", path.display()))
        };
        let keys = storage.keys.iter().map(read).collect::<Result<Vec<_>, _>>()?;
        let encryption =
            Encryption::read(fs, dir, &keys, storage.allow_unencrypted, Entropy::system())?;
        Ok(AtRest { warnings: warnings(config, encryption.key_id().is_some()), encryption })
    }
}

fn read_key(path: &Path) -> Result<StorageKey, String> {
    let mut content = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut content))
        .map_err(|error| format!("{error}. Correct the file or the setting"))?;
    let secret = coracle_backup::Key::parse_secret(&content).map_err(|error| error.to_string())?;
    // Half of a key in hex, or a password, would pass for raw bytes.
    let is_text = |byte: &u8| byte.is_ascii_graphic() || byte.is_ascii_whitespace();
    if content == secret && content.iter().all(is_text) {
        return Err(
            "it holds 32 characters of text, but a key has 64 hex digits. Restore the file \
             if data uses this key; otherwise make one with `openssl rand -hex 32`"
                .to_owned(),
        );
    }
    Ok(StorageKey::new(secret))
}

/// Returns the file system that holds a path, or would hold it.
fn device(path: &Path) -> Option<u64> {
    real_path(path).ancestors().find_map(|part| Some(part.metadata().ok()?.dev()))
}

fn warnings(config: &Config, is_encrypted: bool) -> Vec<NodeProblem> {
    let mut found = Vec::new();
    let mut warn = |problem: Problem, detail: &str| {
        let (name, next) = (problem.to_string(), format!("coracle doctor --explain {problem}"));
        found.push(NodeProblem { name, detail: detail.to_owned(), next, shards: Vec::new() });
    };
    let (keys, backup) = (&config.storage.keys, &config.backup);
    if !is_encrypted && !keys.is_empty() {
        warn(Problem::NotEncrypted, "its data directory is older than its key, and not encrypted");
    }
    if is_encrypted && !backup.allow.is_empty() && backup.keys.is_empty() {
        warn(Problem::NotEncrypted, "its data directory is encrypted, but its backups are not");
    }
    if let Some(key) = keys.iter().find(|key| device(key) == device(&config.node.data_dir)) {
        let detail = format!("{} is on the file system of its data directory", key.display());
        warn(Problem::KeyBesideData, &detail);
    }
    found
}
