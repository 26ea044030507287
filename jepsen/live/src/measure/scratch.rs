//! Finds the binary and creates the directory of a test that runs an operator's commands.

use std::fs;
use std::path::{Path, PathBuf};

use crate::cluster::process::server_binary;

/// Returns a binary's absolute path, because commands run in another directory.
pub(super) fn binary(named: Option<PathBuf>) -> Result<PathBuf, String> {
    std::path::absolute(server_binary(named)?).map_err(|error| error.to_string())
}

/// Returns the absolute path of an empty directory: `named`, or a new one with this prefix.
pub(super) fn create_dir(named: Option<&Path>, prefix: &str) -> Result<PathBuf, String> {
    let dir = match named {
        Some(dir) => dir.to_owned(),
        None => {
            let dir = tempfile::Builder::new().prefix(prefix).tempdir();
            dir.map_err(|error| format!("create a scratch directory: {error}"))?.keep()
        }
    };
    let failed = |error: std::io::Error| format!("{}: {error}", dir.display());
    fs::create_dir_all(&dir).map_err(failed)?;
    if fs::read_dir(&dir).map_err(failed)?.next().is_some() {
        return Err(format!("{} is not empty: pass another --dir", dir.display()));
    }
    std::path::absolute(&dir).map_err(failed)
}
