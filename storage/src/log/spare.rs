//! Owns the segment that is reserved ahead: the room in which the log of a full disk records what frees it. Does not
//! decide when one is needed (see `writer`).
//!
//! It is a file of its own, `spare`, that becomes the next segment by a rename. Programs that know nothing of it ignore
//! the name.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::record::BLOCK;
use super::segment::{Segment, SegmentHeader, segment_path};
use crate::fs::{File, Fs, OpenMode, check_room};

const NAME: &str = "spare";
/// A start needs this part of a segment on the disk, about.
const NEEDED_PART: u64 = 4;

/// A segment without a number.
pub(crate) struct Spare {
    path: PathBuf,
    file: Arc<dyn File>,
    capacity: u64,
}

impl Spare {
    /// Reserves `capacity` bytes, unless that leaves less than as much again: the stores need room as well, for what they
    /// have to make durable before the log may let go of it. One that an earlier start has left is taken as it is where
    /// there is no room for more.
    pub(crate) fn reserve(fs: &dyn Fs, dir: &Path, capacity: u64) -> io::Result<Spare> {
        let path = dir.join(NAME);
        let is_left = fs.exists(&path);
        let mode = if is_left { OpenMode::ReadWrite } else { OpenMode::CreateNew };
        if !is_left {
            check_room(fs, dir, capacity, capacity)?;
        }
        let file = fs.open(&path, mode)?;
        let len = file.len()?;
        if len < capacity {
            let missing = check_room(fs, dir, capacity - len, capacity);
            let extended = missing.and_then(|()| file.allocate(capacity));
            if let Err(error) = extended
                && len < 2 * BLOCK
            {
                // The first error is the one that counts.
                let _ = fs.remove_file(&path);
                return Err(error);
            }
        }
        let capacity = file.len()?;
        Ok(Spare { path, file, capacity })
    }

    /// Makes it a segment with room for `needed` bytes. It and its name are durable when it returns.
    pub(crate) fn begin(
        &self,
        fs: &dyn Fs,
        dir: &Path,
        header: SegmentHeader,
        needed: u64,
    ) -> io::Result<Segment> {
        let capacity = self.capacity.max(needed);
        if capacity > self.capacity {
            check_room(fs, dir, capacity - self.capacity, 0)?;
            self.file.allocate(capacity)?;
        }
        self.file.write_at(&header.encode(), 0)?;
        self.file.sync()?;
        let path = segment_path(dir, header.number);
        fs.rename(&self.path, &path)?;
        // Fatal even on a full disk: the header now records where the previous segment ends, so
        // recovery would report any further batch in that segment as data loss.
        fs.sync_dir(dir).map_err(io::Error::other)?;
        let (SegmentHeader { number, salt, .. }, file) = (header, self.file.clone());
        Ok(Segment { number, salt, path: path.into(), file, capacity })
    }

    /// Gives the room to a start that finds next to none on the disk: a node writes a little even then, and each of its
    /// stores does. Whether it did. Only for whoever holds the data directory.
    pub(crate) fn yield_to_start(fs: &dyn Fs, dir: &Path) -> io::Result<bool> {
        let path = dir.join(NAME);
        if !fs.exists(&path) {
            return Ok(false);
        }
        let reserved = fs.open(&path, OpenMode::Read)?.len()?;
        let is_needed = fs.space(dir)?.free_bytes < reserved / NEEDED_PART;
        if is_needed {
            fs.remove_file(&path)?;
        }
        Ok(is_needed)
    }

    /// Gives its room back to the disk.
    pub(crate) fn release(self, fs: &dyn Fs) -> io::Result<()> {
        fs.remove_file(&self.path)
    }
}
