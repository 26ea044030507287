//! Creates files and directories with the owner, group and group permissions of a bucket's root.
//!
//! Neither the writer's user nor its umask then decides who can use them. Users outside the group
//! get no permission, because backups hold all data. Nor does the group of a root that a plain `mkdir`
//! has made.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

/// Modes at creation, less the umask. They stay if the writer cannot set the root's group.
const FILE_MODE: u32 = 0o640;
const DIRECTORY_MODE: u32 = 0o750;

/// The bits that show whether a directory was set up for its group: setgid, the group's right to
/// write, and the right of others to read.
const SHARING_BITS: u32 = 0o2024;
/// Those bits after a plain `mkdir`, whose group may be that of all users.
const READ_BY_ALL: u32 = 0o004;

/// What new files and directories take from a bucket's root.
pub(super) struct Ownership {
    /// `None` while the root is missing.
    user: Option<u32>,
    group: u32,
    mode: u32,
}

impl Ownership {
    /// Reads it from the root, or else from the nearest directory above it.
    pub(super) fn of(root: &Path) -> io::Result<Ownership> {
        for directory in root.ancestors() {
            match fs::metadata(directory) {
                Ok(found) => {
                    let user = (directory == root).then(|| found.uid());
                    let is_shared = found.mode() & SHARING_BITS != READ_BY_ALL;
                    let mode = if is_shared { found.mode() } else { 0o700 };
                    return Ok(Ownership { user, group: found.gid(), mode });
                }
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Err(ErrorKind::NotFound.into())
    }

    /// Creates a file that must not exist. Its group may at most read it.
    pub(super) fn create_file(&self, path: &Path) -> io::Result<File> {
        let file = OpenOptions::new().write(true).create_new(true).mode(FILE_MODE).open(path)?;
        self.apply(&file, 0o600 | (self.mode & 0o040));
        Ok(file)
    }

    /// Creates a directory and those above it, unless they exist.
    pub(super) fn create_directories(&self, path: &Path) -> io::Result<()> {
        let missing: Vec<&Path> = path.ancestors().take_while(|path| !path.is_dir()).collect();
        for path in missing.into_iter().rev() {
            match DirBuilder::new().mode(DIRECTORY_MODE).create(path) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists && path.is_dir() => continue,
                result => result?,
            }
            let directory = File::open(path)?;
            // Root must not give away the target of a link that has replaced the directory.
            let (opened, named) = (directory.metadata()?, fs::symlink_metadata(path)?);
            if opened.is_dir() && (opened.dev(), opened.ino()) == (named.dev(), named.ino()) {
                self.apply(&directory, 0o700 | (self.mode & 0o2070));
            }
        }
        Ok(())
    }

    /// Ignores failures: only root may set the user, only members the group, and some file systems
    /// have neither.
    fn apply(&self, file: &File, mode: u32) {
        let group = Some(self.group);
        let has_group = fchown(file, self.user, group).or_else(|_| fchown(file, None, group));
        // For a writer outside the group, even an unchanged mode clears an inherited setgid bit.
        if has_group.is_ok() && !file.metadata().is_ok_and(|it| it.mode() & 0o7777 == mode) {
            let _ = file.set_permissions(Permissions::from_mode(mode));
        }
    }
}
