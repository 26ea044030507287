//! Reads the files of `storage.keys` at the start, and finds the settings that would defeat the
//! encryption of the data directory. `coracle_storage::encryption` does the rest.
#![allow(clippy::disallowed_methods, reason = "only the OS knows a file's real path and device")]

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use coracle_proto::v1::{NodeProblem, ProblemCause};
use coracle_server_base::config::{Config, check_outside, read_storage_key, real_path};
use coracle_server_diagnosis::Problem;
use coracle_storage::encryption::{Encryption, Entropy, StorageKey};
use coracle_storage_env::fs::Fs;
use rustix::process::{Resource, Rlimit, setrlimit};

use super::context::NodeContext;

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
        if !config.storage.keys.is_empty() {
            // A core dump would put the keys and the caches on a disk.
            setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) })
                .map_err(|error| format!("cannot disable core dumps: {error}"))?;
        }
        let (encryption, skipped) = open(config, fs)?;
        for why in skipped {
            tracing::warn!(why, "starting without a key that the data directory does not need");
        }
        Ok(AtRest { warnings: warnings(config, encryption.key_id().is_some()), encryption })
    }
}

/// Opens the data key. Only the first key and the directory's own must be readable: the defects of
/// the others are returned.
pub(super) fn open(config: &Config, fs: &dyn Fs) -> Result<(Encryption, Vec<String>), String> {
    let (dir, storage) = (&config.node.data_dir, &config.storage);
    if !storage.keys.is_empty() {
        check_outside(config)?;
    }
    let (mut keys, mut skipped) = (Vec::new(), Vec::new());
    for path in &storage.keys {
        let describe = |why| format!("cannot use {} (storage.keys): {why}", path.display());
        match read_storage_key(path).map_err(describe) {
            Ok(secret) => keys.push(StorageKey::new(secret)),
            Err(why) if keys.is_empty() => return Err(why),
            Err(why) => skipped.push(why),
        }
    }
    match Encryption::read(fs, dir, &keys, storage.allow_unencrypted, Entropy::system()) {
        Ok(encryption) => Ok((encryption, skipped)),
        Err(why) => Err([vec![why], skipped].concat().join("; ")),
    }
}

impl NodeContext {
    /// Lists what the node's settings leave unprotected, and why it could not start again.
    pub(super) fn at_rest_warnings(&self) -> Vec<NodeProblem> {
        let obstacle = self.restart_obstacle.lock().clone();
        let blocked = obstacle.map(|why| {
            warning(Problem::RestartBlocked, &format!("it could not start again: {why}"))
        });
        self.parts.at_rest.warnings.iter().cloned().chain(blocked).collect()
    }
}

fn warning(problem: Problem, detail: &str) -> NodeProblem {
    let (name, next) = (problem.to_string(), format!("coracle doctor --explain {problem}"));
    NodeProblem { name, detail: detail.to_owned(), next, ..Default::default() }
}

fn not_encrypted(cause: ProblemCause, detail: &str) -> NodeProblem {
    NodeProblem { cause: cause.into(), ..warning(Problem::NotEncrypted, detail) }
}

/// Returns the file system that holds a path, or would hold it.
fn device(path: &Path) -> Option<u64> {
    real_path(path).ancestors().find_map(|part| Some(part.metadata().ok()?.dev()))
}

fn warnings(config: &Config, is_encrypted: bool) -> Vec<NodeProblem> {
    let mut found = Vec::new();
    let (keys, backup) = (&config.storage.keys, &config.backup);
    if !is_encrypted && !keys.is_empty() {
        let detail = "its data directory is older than its key, and not encrypted";
        found.push(not_encrypted(ProblemCause::PlainData, detail));
    }
    if is_encrypted && !backup.allow.is_empty() && backup.keys.is_empty() {
        let detail = "its data directory is encrypted, but its backups are not";
        found.push(not_encrypted(ProblemCause::PlainBackups, detail));
    }
    let is_beside = |key: &Path| key.exists() && device(key) == device(&config.node.data_dir);
    if let Some(key) = keys.iter().find(|key| is_beside(key)) {
        let detail = format!("{} is on the file system of its data directory", key.display());
        found.push(warning(Problem::KeyBesideData, &detail));
    }
    found
}
