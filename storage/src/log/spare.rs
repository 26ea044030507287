//! Preallocates the next segment, so that a log on a full disk can still write the records that
//! free it. `writer` decides when.
//!
//! The file is named `spare` and becomes the next segment by a rename. Older releases ignore it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_storage_env::fs::{File, Fs, OpenMode, check_space};

use super::record::BLOCK;
use super::segment::{Segment, SegmentHeader, segment_path};

const NAME: &str = "spare";
/// A node needs about this fraction (1/n) of a segment free to start.
const STARTUP_DIVISOR: u64 = 4;

/// A preallocated segment that has no number yet.
pub(crate) struct Spare {
    path: PathBuf,
    file: Arc<dyn File>,
    capacity: u64,
}

impl Spare {
    /// Preallocates `capacity` bytes if as much again stays free: the stores must flush before the
    /// log can be purged. A spare from an earlier run is used as it is if there is no space to
    /// extend it.
    pub(crate) fn reserve(fs: &dyn Fs, dir: &Path, capacity: u64) -> io::Result<Spare> {
        let path = dir.join(NAME);
        let exists = fs.exists(&path);
        let mode = if exists { OpenMode::ReadWrite } else { OpenMode::CreateNew };
        if !exists {
            check_space(fs, dir, capacity, capacity)?;
        }
        let file = fs.open(&path, mode)?;
        let len = file.len()?;
        if len < capacity {
            let space_check = check_space(fs, dir, capacity - len, capacity);
            let extended = space_check.and_then(|()| file.allocate(capacity));
            if let Err(error) = extended
                && len < 2 * BLOCK
            {
                // Best effort: report the original error.
                let _ = fs.remove_file(&path);
                return Err(error);
            }
        }
        let capacity = file.len()?;
        Ok(Spare { path, file, capacity })
    }

    /// Turns the spare into a segment of at least `needed` bytes. File and directory entry are
    /// durable when it returns. Calls `between_syncs` after the first of its two syncs.
    pub(crate) fn activate(
        &self,
        fs: &dyn Fs,
        dir: &Path,
        header: SegmentHeader,
        needed: u64,
        between_syncs: impl FnOnce(),
    ) -> io::Result<Segment> {
        let capacity = self.capacity.max(needed);
        if capacity > self.capacity {
            check_space(fs, dir, capacity - self.capacity, 0)?;
            self.file.allocate(capacity)?;
        }
        self.file.write_at(&header.encode(), 0)?;
        self.file.sync()?;
        between_syncs();
        let path = segment_path(dir, header.number);
        fs.rename(&self.path, &path)?;
        // Fatal even on a full disk: the header now records where the previous segment ends, so
        // recovery would report any further batch in that segment as data loss.
        fs.sync_dir(dir).map_err(io::Error::other)?;
        let (SegmentHeader { number, salt, .. }, file) = (header, self.file.clone());
        Ok(Segment { number, salt, path: path.into(), file, capacity })
    }

    /// Deletes the spare if the disk is too full for startup, when the node and each store write a
    /// little. Returns whether it did. The caller must own the data directory.
    pub(crate) fn release_for_startup(fs: &dyn Fs, dir: &Path) -> io::Result<bool> {
        let path = dir.join(NAME);
        if !fs.exists(&path) {
            return Ok(false);
        }
        let reserved = fs.open(&path, OpenMode::Read)?.len()?;
        let needs_space = fs.space(dir)?.free_bytes < reserved / STARTUP_DIVISOR;
        if needs_space {
            fs.remove_file(&path)?;
        }
        Ok(needs_space)
    }

    /// Deletes the spare to free its space.
    pub(crate) fn release(self, fs: &dyn Fs) -> io::Result<()> {
        fs.remove_file(&self.path)
    }
}
