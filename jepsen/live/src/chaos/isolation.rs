//! Runs one case in private namespaces and a scratch directory. However its process exits, nothing
//! remains except the logs and histories of a case that did not pass.

use std::fs;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::guard::Guard;
use crate::case::Report;
use crate::machines::{clock, slow_disk, tools};
use crate::testbed::block_on;

/// Performs a case in an empty directory, and sends its report. After an error it counts as not
/// tried. Unless this process is `inside` private namespaces, it first runs again there.
pub(super) fn run_case(
    name: &str,
    inside: bool,
    perform: impl AsyncFnOnce(&Path) -> Result<Report, String>,
) -> Result<bool, String> {
    // The parent has installed the tools.
    tools::enter(inside, &[])?;
    let scratch = tempfile::Builder::new().prefix("coracle-case-").tempdir();
    let scratch = scratch.map_err(|error| format!("create a scratch directory: {error}"))?;
    let dir = scratch.path().join(name);
    let _guard = Guard::start(scratch.path(), &[slow_disk::folder(&dir)])?;
    // Clusters create their own temporary directories. No earlier override exists.
    let _ = tempfile::env::override_temp_dir(scratch.path());
    clock::isolate_shm(scratch.path())?;
    fs::create_dir(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let mut report = block_on(perform(&dir)).unwrap_or_else(Report::not_tried);
    if !report.outcome.is_good() {
        report.notes.push(format!("logs: {}", keep_logs(scratch).join(name).display()));
    }
    report.send()
}

/// Keeps logs and histories and removes everything else.
fn keep_logs(scratch: TempDir) -> PathBuf {
    let dir = scratch.keep();
    let is_kept =
        |path: &Path| path.extension().is_some_and(|ending| ending == "log" || ending == "jsonl");
    for case in fs::read_dir(&dir).into_iter().flatten().flatten() {
        for entry in fs::read_dir(case.path()).into_iter().flatten().flatten() {
            let path = entry.path();
            // Cleanup is best effort.
            let _ = match path.is_dir() {
                true => fs::remove_dir_all(&path),
                false if is_kept(&path) => Ok(()),
                false => fs::remove_file(&path),
            };
        }
    }
    dir
}
