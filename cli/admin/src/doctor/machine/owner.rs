//! Checks that the node's user may use the files in the data directory. One start as root leaves
//! files that it may not.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};
use rustix::io::Errno;

use super::check::{Check, Verdict};

/// Files examined, the outer directories first. A start as root leaves files in those too.
const FILES_MAX: usize = 10_000;

/// Permission bits with which a group may read and write, as Kubernetes sets them on a volume.
const GROUP_ACCESS: u32 = 0o060;

/// Checks the files for the current user, or as root for the directory's owner. Returns `None` if
/// the directory is missing or not this user's, which the check of its sync reports.
pub(super) fn check(data_dir: &Path) -> Option<Check> {
    access(data_dir, Access::READ_OK | Access::WRITE_OK).ok()?;
    let user = rustix::process::geteuid();
    Some(match user.is_root() {
        true => check_for_owner(data_dir, fs::metadata(data_dir).ok()?.uid()),
        false => {
            let is_denied = |path: &Path, _: &Metadata| {
                access(path, Access::READ_OK | Access::WRITE_OK) == Err(Errno::ACCESS)
            };
            judge(data_dir, user.as_raw(), find(data_dir, is_denied), Verdict::Critical)
        }
    })
}

/// Only warns, because the node may run as root although another user owns its directory.
fn check_for_owner(data_dir: &Path, owner: u32) -> Check {
    let is_foreign = |_: &Path, file: &Metadata| {
        owner != 0 && file.uid() != owner && file.mode() & GROUP_ACCESS != GROUP_ACCESS
    };
    judge(data_dir, owner, find(data_dir, is_foreign), Verdict::Warning)
}

fn judge(data_dir: &Path, user: u32, found: Option<(PathBuf, u32)>, verdict: Verdict) -> Check {
    let dir = data_dir.display();
    let Some((path, owner)) = found else {
        return Check::new("file_owner", Verdict::Ok, format!("user {user} may use {dir}"));
    };
    let evidence = format!("user {user} may not use {}, of user {owner}", path.display());
    Check::new("file_owner", verdict, evidence).advice(format!(
        "stop the node, and give all files to the user that runs it: chown -R USER: {dir}"
    ))
}

/// Returns the first wrong file or directory, with its owner.
fn find(data_dir: &Path, is_wrong: impl Fn(&Path, &Metadata) -> bool) -> Option<(PathBuf, u32)> {
    let mut dirs = std::collections::VecDeque::from([data_dir.to_owned()]);
    let mut left = FILES_MAX;
    while let Some(dir) = dirs.pop_front() {
        // A running node removes files meanwhile.
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            left = left.checked_sub(1)?;
            let path = entry.path();
            match entry.metadata() {
                // The file system owns it, and the node ignores it.
                _ if entry.file_name() == "lost+found" => {}
                Ok(file) if is_wrong(&path, &file) => return Some((path, file.uid())),
                Ok(file) if file.is_dir() => dirs.push_back(path),
                _ => {}
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_private_file_of_another_user_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let (log, file) = (dir.path().join("log"), dir.path().join("log/1"));
        fs::create_dir(&log).unwrap();
        fs::write(&file, "").unwrap();
        fs::set_permissions(&log, fs::Permissions::from_mode(0o770)).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        assert_eq!(check(dir.path()).unwrap().verdict, Verdict::Ok);
        let found = check_for_owner(dir.path(), file.metadata().unwrap().uid() + 1);
        assert!(found.is_problem() && found.evidence.contains("log/1"), "{found:?}");
        assert!(check(&dir.path().join("missing")).is_none());
    }
}
