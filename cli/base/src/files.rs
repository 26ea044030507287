//! Writes the files that commands share, such as exports, state files and contexts.
//!
//! New content goes to `FILE.part`, which replaces `FILE` when it is complete. Its writer holds a
//! lock on `FILE.part`, so a file has one writer at a time, and readers need no lock. The name is
//! fixed, so that the next writer resumes or removes what a killed one has left.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::OFlags;

use crate::failure::{Exit, Failure};

/// Mode of a new file, which may hold keys, values or secrets.
pub const PRIVATE: u32 = 0o600;

/// Wait for the other writers of a small file, each of which takes milliseconds. A command that is
/// suspended meanwhile makes the others fail after it.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// Pause between two tries for a lock.
const WAIT_STEP: Duration = Duration::from_millis(5);

/// The new content of a file. Dropping it before [`Replacement::commit`] keeps the old content.
#[derive(Debug)]
pub struct Replacement {
    file: File,
    path: PathBuf,
    /// The name of `file`. `None` once that is `path`, and always for a pipe or device.
    part: Option<PathBuf>,
    /// Whether the part outlasts a failure, for the next run.
    is_resumable: bool,
}

impl Replacement {
    /// Starts a long write, and fails if another command writes the file. A resumable one begins
    /// with what an earlier run has left.
    pub fn begin(path: &Path, is_resumable: bool) -> Result<Replacement, Failure> {
        let opened = Replacement::open(resolved(path), PRIVATE, is_resumable, Duration::ZERO);
        opened.map_err(|error| unwritable(path, &error))
    }

    fn open(path: PathBuf, mode: u32, is_resumable: bool, wait: Duration) -> io::Result<Self> {
        if fs::metadata(&path).is_ok_and(|metadata| !metadata.is_file()) {
            let file = OpenOptions::new().write(true).open(&path)?;
            return Ok(Replacement { file, path, part: None, is_resumable });
        }
        let (part, deadline) = (part_of(&path), Instant::now() + wait);
        let mut options = OpenOptions::new();
        options.read(true).write(true).mode(mode);
        options.custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
        loop {
            let (file, is_new) = match options.clone().create_new(true).open(&part) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => match options.open(&part)
                {
                    Err(error) if error.kind() == ErrorKind::NotFound => continue,
                    opened => (opened.map_err(|error| about(&part, &error))?, false),
                },
                created => (created?, true),
            };
            lock(&file, deadline)?;
            // The lock's previous holder may have renamed or removed the file.
            if !is_named(&file, &part)? {
                continue;
            }
            if is_new || is_resumable {
                return Ok(Replacement { file, path, part: Some(part), is_resumable });
            }
            // A leftover may have another mode or owner.
            fs::remove_file(&part).map_err(|error| about(&part, &error))?;
        }
    }

    /// Returns the file being written, unless it is a pipe or device, or has been committed.
    pub fn part(&self) -> Option<&File> {
        self.part.as_ref().map(|_| &self.file)
    }

    /// Makes the content so far durable.
    pub fn sync(&self) -> io::Result<()> {
        self.part().map_or(Ok(()), File::sync_data)
    }

    /// Replaces the old file, whose permissions stay. A crash leaves the old or the new content.
    pub fn commit(&mut self) -> io::Result<()> {
        if let (Some(file), Ok(old)) = (self.part(), fs::metadata(&self.path)) {
            // Some file systems have no permissions.
            let _ = file.set_permissions(old.permissions());
        }
        self.rename()
    }

    fn rename(&mut self) -> io::Result<()> {
        let Some(part) = &self.part else { return Ok(()) };
        self.file.sync_all()?;
        // Somebody may have removed the part, after which another command could make its own.
        if !is_named(&self.file, part)? {
            return Err(io::Error::other(format!("{} was removed meanwhile", part.display())));
        }
        fs::rename(part, &self.path)?;
        self.part = None;
        let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty());
        // The file is replaced, and some directories cannot be read or synced.
        let _ = File::open(dir.unwrap_or(Path::new("."))).and_then(|dir| dir.sync_all());
        Ok(())
    }
}

impl Write for Replacement {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        let Some(part) = &self.part else { return };
        let is_kept = self.is_resumable && self.file.metadata().is_ok_and(|it| it.len() > 0);
        if !is_kept && is_named(&self.file, part).unwrap_or(false) {
            // The command is already failing, and the next writer removes a leftover.
            let _ = fs::remove_file(part);
        }
    }
}

/// Replaces a small file with what `content` returns. No other command writes the file meanwhile,
/// so `content` may read it, and loses no change.
pub fn update(
    path: &Path,
    content: impl FnOnce() -> Result<Vec<u8>, Failure>,
) -> Result<(), Failure> {
    let failed = |error: io::Error| unwritable(path, &error);
    let mut new = Replacement::open(resolved(path), PRIVATE, false, WAIT_MAX).map_err(failed)?;
    new.write_all(&content()?).and_then(|()| new.commit()).map_err(failed)
}

/// Replaces a small file, or a link, with a file that has `mode` whatever the old one had.
pub(crate) fn replace_with_mode(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let mut new = Replacement::open(path.to_owned(), mode, false, WAIT_MAX)?;
    new.write_all(bytes).and_then(|()| new.rename())
}

/// Opens a file that grows while others may read it, and fails if another command writes it.
pub fn append(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    let file = options.append(true).mode(PRIVATE).open(path)?;
    // All commands may write to /dev/null.
    if file.metadata()?.is_file() {
        lock(&file, Instant::now())?;
    }
    Ok(file)
}

/// Returns the path to which a file's new content is written.
pub fn part_of(path: &Path) -> PathBuf {
    path.with_added_extension("part")
}

/// Resolves symlinks and relative components in the path of a file that may not exist yet.
pub fn resolved(path: &Path) -> PathBuf {
    let by_directory = || -> Option<PathBuf> {
        let absolute = std::path::absolute(path).ok()?;
        let dir = fs::canonicalize(absolute.parent()?).ok()?;
        Some(dir.join(absolute.file_name()?))
    };
    fs::canonicalize(path).ok().or_else(by_directory).unwrap_or_else(|| path.to_owned())
}

/// Builds the error for a file that cannot be written, perhaps because of another command.
pub fn unwritable(path: &Path, error: &io::Error) -> Failure {
    let failure = Failure::io("write", path, error);
    match error.kind() {
        ErrorKind::ResourceBusy => Failure { exit: Exit::Precondition, ..failure }
            .next("wait for that command, end it, or name another file"),
        _ => failure,
    }
}

/// Locks a file until it is closed.
fn lock(file: &File, deadline: Instant) -> io::Result<()> {
    // Some network file systems have no locks. One command at a time works there too.
    while matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
        if Instant::now() >= deadline {
            return Err(io::Error::new(ErrorKind::ResourceBusy, "another command is writing it"));
        }
        std::thread::sleep(WAIT_STEP);
    }
    Ok(())
}

/// Returns whether `path` still leads to the open file.
fn is_named(file: &File, path: &Path) -> io::Result<bool> {
    let open = file.metadata()?;
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        named => named.map(|named| (named.dev(), named.ino()) == (open.dev(), open.ino())),
    }
}

/// Names the part in an error, because the caller names only the file.
fn about(part: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", part.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn begin(path: &Path, text: &str) -> Replacement {
        let mut new = Replacement::begin(path, false).unwrap();
        new.write_all(text.as_bytes()).unwrap();
        new
    }

    fn mode(path: &Path) -> u32 {
        path.metadata().unwrap().mode() & 0o777
    }

    #[test]
    fn a_second_writer_is_refused_under_any_name_and_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let (path, link) = (dir.path().join("all"), dir.path().join("latest"));
        fs::write(&path, "old").unwrap();
        symlink(&path, &link).unwrap();
        let mut first = begin(&link, "first");
        for is_resumable in [false, true] {
            let refused = Replacement::begin(&path, is_resumable).unwrap_err();
            assert_eq!(refused.exit, Exit::Precondition, "{refused:?}");
        }
        assert_eq!(fs::read(&path).unwrap(), b"old");
        first.commit().unwrap();
        let second = begin(&path, "second");
        drop(first);
        assert!(part_of(&path).exists() && link.is_symlink());
        drop(second);
        assert!(!part_of(&path).exists());
        assert_eq!(fs::read(&path).unwrap(), b"first");
    }

    #[test]
    fn a_writer_whose_part_was_removed_publishes_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("all");
        let mut first = begin(&path, "first");
        fs::remove_file(part_of(&path)).unwrap();
        let mut second = begin(&path, "second");
        assert!(first.commit().is_err() && !path.exists());
        drop(first);
        second.commit().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"second");
    }

    #[test]
    fn concurrent_updates_lose_no_change() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("count");
        let add = || update(&path, || Ok([fs::read(&path).unwrap_or_default(), vec![1]].concat()));
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| (0..10).for_each(|_| add().unwrap()));
            }
        });
        assert_eq!(fs::read(&path).unwrap(), [1; 80]);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }

    #[test]
    fn a_new_file_is_private_whatever_a_killed_writer_left() {
        let dir = tempfile::tempdir().unwrap();
        let (path, public) = (dir.path().join("all"), fs::Permissions::from_mode(0o644));
        fs::write(part_of(&path), "a longer leftover").unwrap();
        fs::set_permissions(part_of(&path), public.clone()).unwrap();
        begin(&path, "new").commit().unwrap();
        assert_eq!((fs::read(&path).unwrap(), mode(&path)), (b"new".to_vec(), PRIVATE));
        fs::set_permissions(&path, public).unwrap();
        begin(&path, "newer").commit().unwrap();
        assert_eq!(mode(&path), 0o644);
        replace_with_mode(&path, b"a key", PRIVATE).unwrap();
        assert_eq!(mode(&path), PRIVATE);
    }

    #[test]
    fn a_device_is_written_in_place_by_any_number_of_commands() {
        let null = Path::new("/dev/null");
        let (first, second) = (begin(null, "a"), begin(null, "b"));
        assert!(first.part().is_none() && second.part().is_none());
    }
}
