//! Keeps the machine's other users from a node's files.
//!
//! That includes an existing data directory, because its files bypass access control.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use coracle_server_base::config::{AuditTarget, Config};
use rustix::fs::Mode;

/// Permission bits of a file's group, and of all other users.
const GROUP: u32 = 0o070;
const OTHERS: u32 = 0o007;

/// Closes to other users all files that this process creates.
///
/// The group may still read, since a directory in a backup's folder must get that right at its
/// creation: a later `chmod` can clear its setgid bit. `RealFs` keeps the group from the node's own
/// files, and from the directories that hold those of RocksDB.
pub(super) fn protect_new_files() {
    rustix::process::umask(Mode::WGRP | Mode::RWXO);
}

/// Makes the existing data directory and audit files private. Call it after the node has accepted
/// them: a mistyped path may name a directory of others.
pub(super) fn protect_existing_files(config: &Config) {
    let warn = |path: &Path, result: io::Result<()>| {
        if let Err(error) = result {
            tracing::warn!(%error, path = %path.display(), "cannot keep other users out");
        }
    };
    let dir = &config.node.data_dir;
    if !config.test.in_memory {
        // The root of a volume often belongs to another user.
        warn(dir, withdraw(dir, GROUP | OTHERS).or_else(|_| protect_entries(dir)));
    }
    if let AuditTarget::File(path) = &config.observability.audit {
        let rotated = (1..).map(|number: u32| path.with_added_extension(number.to_string()));
        // The group's bits also carry the ACL of a log shipper.
        for file in [path.clone()].into_iter().chain(rotated).take_while(|file| file.exists()) {
            warn(&file, withdraw(&file, OTHERS));
        }
    }
}

fn protect_entries(dir: &Path) -> io::Result<()> {
    let entries = fs::read_dir(dir)?.flatten().filter(|entry| entry.file_name() != "lost+found");
    // One failure must not leave the other entries open.
    let results: Vec<_> = entries.map(|entry| withdraw(&entry.path(), GROUP | OTHERS)).collect();
    results.into_iter().collect()
}

/// Clears permission bits. The running node may have removed the file.
fn withdraw(path: &Path, bits: u32) -> io::Result<()> {
    let cleared = fs::metadata(path).and_then(|file| match file.permissions().mode() {
        mode if mode & bits == 0 => Ok(()),
        mode => fs::set_permissions(path, Permissions::from_mode(mode & !bits)),
    });
    cleared.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
