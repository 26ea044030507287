//! Prepares the folder into which the demo's nodes may write backups. It outlives the demo, so that
//! another demo can restore from it.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use coracle_backup::BucketUrl;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::source::{parse_url, words};
use etcetera::base_strategy::{BaseStrategy, Xdg};

/// Creates the given or the default folder, and returns its URL.
///
/// Any user of the machine can send requests to a demo, so the nodes may write only here, and a new
/// folder is readable only by its owner. The default is not in the temporary directory, where
/// another user could create it first.
pub(super) fn prepare(dir: Option<&Path>) -> Result<BucketUrl, Failure> {
    let default = || Some(Xdg::new().ok()?.data_dir().join("coracle/demo-backups"));
    let dir = dir.map(Path::to_owned).or_else(default);
    let dir = dir.ok_or_else(|| Failure::failed("HOME is not set"))?;
    let unusable = || {
        let what = format!("{} is not a folder, or has a comma in its path", dir.display());
        Failure::usage(what).next("pass another --backup-dir")
    };
    let url = parse_url(dir.to_str().ok_or_else(unusable)?)?;
    // A comma separates the entries of the setting.
    let path = url.to_path().filter(|_| !url.to_string().contains(',')).ok_or_else(unusable)?;
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&path);
    created.map_err(|error| Failure::io("create", &path, &error))?;
    Ok(url)
}

/// Returns the nodes' setting that allows the folder.
pub(super) fn setting(url: &BucketUrl) -> String {
    format!("backup.allow={url}")
}

/// Returns the lines that say how to back up and restore.
pub(super) fn instructions(url: &BucketUrl) -> [String; 4] {
    [
        "  Backups outlive the demo:".to_owned(),
        format!("    coracle backup create main --to {}", words(url, &[])),
        "  To restore one, start a new demo with --load 0:".to_owned(),
        format!("    coracle restore {} --all", words(&url.join("main"), &[])),
    ]
}

/// Returns the lines that say how to back up one of several rings.
pub(super) fn ring_instructions(url: &BucketUrl, ring: &str) -> [String; 2] {
    [
        "  A backup covers one ring, and outlives the demo:".to_owned(),
        format!("    coracle backup create {ring} --ring {ring} --to {}", words(url, &[])),
    ]
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_new_folder_is_private_and_is_the_only_one_allowed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backups");
        let url = prepare(Some(&path)).unwrap();
        assert_eq!(setting(&url), format!("backup.allow={}", path.display()));
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o077, 0);
        assert!(prepare(Some(&dir.path().join("a,/b"))).is_err());
    }
}
