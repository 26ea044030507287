//! Writes audit lines to the node's log, or to a file that it rotates.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_storage_env::fs::read_exact_at;
use coracle_storage_env::{File, Fs, OpenMode};

/// The target of audit lines in the node's log.
pub const LOG_TARGET: &str = "coracle::audit";

/// Size at which the file is rotated.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// Number of files, including the current one. Rotation deletes the oldest.
const FILES_MAX: usize = 8;

/// An open destination.
pub(super) enum Sink {
    Log,
    File(AuditFile),
}

impl Sink {
    /// Writes whole lines. `sync` makes a file durable.
    pub(super) fn write(&self, text: &str, sync: bool) -> Result<(), String> {
        match self {
            Sink::File(file) => file
                .append(text, sync)
                .map_err(|error| format!("cannot write {}: {error}", file.path.display())),
            Sink::Log => {
                for line in text.lines() {
                    if !tracing::enabled!(target: LOG_TARGET, tracing::Level::INFO) {
                        return Err(format!(
                            "observability.log_filter hides them: add {LOG_TARGET}=info to it"
                        ));
                    }
                    tracing::info!(target: LOG_TARGET, "{line}");
                }
                Ok(())
            }
        }
    }
}

/// The audit file. Each append opens it again, so an operator may move, truncate or delete it.
pub(super) struct AuditFile {
    fs: Arc<dyn Fs>,
    path: PathBuf,
    pub(super) bytes_max: u64,
}

impl AuditFile {
    /// Creates the file if it is missing, and checks that it is writable.
    pub(super) fn new(fs: Arc<dyn Fs>, path: PathBuf) -> Result<AuditFile, String> {
        let file = AuditFile { fs, path, bytes_max: FILE_BYTES_MAX };
        // The sync rejects pipes and devices, which cannot be rotated.
        match file.open().and_then(|opened| opened.sync()) {
            Ok(()) => Ok(file),
            Err(error) => Err(format!(
                "cannot write the audit log {}: {error}; set observability.audit to a regular \
                 file in a writable directory, or to \"log\"",
                file.path.display()
            )),
        }
    }

    /// Appends whole lines, in one file.
    pub(super) fn append(&self, text: &str, sync: bool) -> io::Result<()> {
        let mut file = self.open()?;
        let mut end = file.len()?;
        if end > 0 && end + text.len() as u64 >= self.bytes_max {
            self.rotate()?;
            file = self.open()?;
            end = file.len()?;
        }
        if ends_in_torn_line(&*file, end)? {
            file.write_at(b"\n", end)?;
            end += 1;
        }
        if let Err(error) = file.write_at(text.as_bytes(), end) {
            // If this fails too, the next append ends the torn line.
            let _ = file.set_len(end);
            return Err(error);
        }
        if sync { file.sync() } else { Ok(()) }
    }

    fn open(&self) -> io::Result<Arc<dyn File>> {
        match self.fs.open(&self.path, OpenMode::ReadWrite) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let file = self.fs.open(&self.path, OpenMode::CreateNew)?;
                let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty());
                self.fs.sync_dir(dir.unwrap_or(Path::new(".")))?;
                Ok(file)
            }
            opened => opened,
        }
    }

    /// Renames each file to the next number. Stops at the first free number, so that repeating a
    /// failed rotation deletes nothing more.
    fn rotate(&self) -> io::Result<()> {
        let mut free = 1;
        while free < FILES_MAX - 1 && self.fs.try_exists(&self.numbered(free))? {
            free += 1;
        }
        (0..free).rev().try_for_each(|n| self.fs.rename(&self.numbered(n), &self.numbered(n + 1)))
    }

    /// Returns the path of a rotated file, or of the current one for 0.
    fn numbered(&self, number: usize) -> PathBuf {
        let mut path = self.path.clone().into_os_string();
        if number > 0 {
            path.push(format!(".{number}"));
        }
        path.into()
    }
}

fn ends_in_torn_line(file: &dyn File, end: u64) -> io::Result<bool> {
    let mut last = *b"\n";
    if end > 0 {
        read_exact_at(file, &mut last, end - 1)?;
    }
    Ok(last != *b"\n")
}
