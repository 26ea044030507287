//! Rewrites single files: after a split, and on a disk that has no room for ordinary compactions.
//!
//! RocksDB admits a compaction only if its whole input fits on the disk once more, and a range's
//! first step includes all of level 0. A *rewrite* instead replaces one file by its live entries, in
//! the same level. It needs space only for those, and each one makes room for the next. To find old
//! versions, it costs a lookup per key (rule 5 in `filter`). Out-of-range keys need none.

use std::cmp::Reverse;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;

use rocksdb::{CompactionOptions, ErrorKind, LiveFile};

use super::RocksEngine;
use super::compact::{CLOSE_POLL, COMPACTION_ROUNDS, file_number};
use crate::error::Error;
use crate::state::disk_space::{Margin, SpaceManager, is_over_limit};
use crate::state::engine::DataFile;
use crate::state::key::Kind;
use crate::state::rocks_filter::{BOTTOM_LEVEL, OldVersions, as_rewrite};
use crate::state::rocks_view::is_disk_full;

/// Attempts to rewrite a file that another compaction uses, which take five minutes. Beyond them
/// the rewrite fails.
const BUSY_ATTEMPTS_MAX: usize = 3_000;

/// The outcome of a rewrite.
#[derive(Copy, Clone, Eq, PartialEq)]
enum Rewritten {
    Done,
    /// The output does not fit. The inputs are intact.
    NoSpace,
    /// Another compaction uses or has moved an input, or has reserved the space.
    Busy,
}

impl RocksEngine {
    /// See [`Engine::data_files`](crate::state::Engine::data_files).
    #[allow(clippy::disallowed_methods, reason = "RocksDB's files are on the real disk")]
    pub(super) fn list_data_files(&self) -> Result<Vec<DataFile>, Error> {
        if self.space.is_none() {
            return Ok(Vec::new());
        }
        let mut files = self.map_err(self.db.live_files())?;
        files.retain(|file| overlaps(file, Some(&Kind::Data.range())));
        let describe = |file: &LiveFile| {
            // A compaction may just have removed it. An unreadable file must stay in the list.
            let found = std::fs::metadata(self.dir.join(file.name.trim_start_matches('/')));
            let (inode, links) = found.map_or((0, 1), |found| (found.ino(), found.nlink()));
            DataFile { number: file_number(file), bytes: file.size as u64, inode, links }
        };
        Ok(files.iter().map(describe).collect())
    }

    /// See [`Engine::rewrite_file`](crate::state::Engine::rewrite_file).
    #[allow(clippy::disallowed_methods, reason = "compactions run on blocking threads")]
    pub(super) fn rewrite_numbered(&self, number: u64) -> Result<(), Error> {
        let space = self.space.as_ref().ok_or_else(|| Error::invalid("the store has no disk"))?;
        let margin = space.rewrite_margin(&self.dir)?;
        let mut old = OldVersions::MayStay;
        for _ in 0..BUSY_ATTEMPTS_MAX {
            // RocksDB may have moved the file to another level.
            let mut files = self.map_err(self.db.live_files())?;
            files.retain(|file| file_number(file) == number);
            let Some(file) = files.first() else { return Ok(()) };
            match self.rewrite(space, margin, &files, file.level, old)? {
                Rewritten::Done => return Ok(()),
                // The file may fit without its deleted keys.
                Rewritten::NoSpace if matches!(old, OldVersions::MayStay) => {
                    old = OldVersions::LookedUp;
                }
                Rewritten::NoSpace => return Err(Error::Full { path: self.dir.clone() }),
                Rewritten::Busy => std::thread::sleep(CLOSE_POLL),
            }
        }
        let why = format!("{}: compactions keep file {number} busy", self.dir.display());
        Err(Error::Engine { why })
    }

    /// Rewrites each file numbered up to `newest` that overlaps `range`. Fails with [`Error::Full`]
    /// if one is left.
    #[allow(clippy::disallowed_methods, reason = "compactions run on blocking threads")]
    pub(super) fn rewrite_files(
        &self,
        space: &SpaceManager,
        range: Option<&Range<Vec<u8>>>,
        newest: u64,
    ) -> Result<(), Error> {
        let margin = space.rewrite_margin(&self.dir)?;
        let pending = || -> Result<Vec<LiveFile>, Error> {
            let mut files = self.map_err(self.db.live_files())?;
            files.retain(|file| file_number(file) <= newest && overlaps(file, range));
            // Oldest first, so that a tombstone finds nothing left to hide.
            files.sort_by_key(|file| (Reverse(file.level), file.largest_seqno));
            Ok(files)
        };
        for _ in 0..COMPACTION_ROUNDS {
            let mut outcomes = Vec::new();
            for file in pending()? {
                let level = file.level;
                outcomes.push(self.rewrite(
                    space,
                    margin,
                    &[file],
                    level,
                    OldVersions::LookedUp,
                )?);
            }
            if outcomes.contains(&Rewritten::Busy) {
                std::thread::sleep(CLOSE_POLL);
            } else if !outcomes.contains(&Rewritten::Done) {
                break;
            }
        }
        // Above the bottom level, RocksDB keeps a marker with the key of each dropped entry.
        let files = self.map_err(self.db.live_files())?;
        let markers: u64 = files.iter().map(|file| file.num_deletions).sum();
        let entries: u64 = files.iter().map(|file| file.num_entries).sum();
        if !pending()?.is_empty() || 2 * markers > entries {
            self.rewrite_store(space, margin)?;
        }
        match pending()?.is_empty() {
            true => Ok(()),
            false => Err(Error::Full { path: self.dir.clone() }),
        }
    }

    /// Rewrites all files into the bottom level at once, if the store's live entries fit.
    fn rewrite_store(&self, space: &SpaceManager, margin: Margin) -> Result<(), Error> {
        // A waiting compaction of level 0 would be admitted in its place. RocksDB applies the option
        // even if it fails to store it, and a store never opens with stored options.
        let pause = |value| drop(self.db.set_options(&[("disable_auto_compactions", value)]));
        pause("true");
        let files = self.map_err(self.db.live_files());
        let rewritten = files.and_then(|files| {
            self.rewrite(space, margin, &files, BOTTOM_LEVEL as i32, OldVersions::LookedUp)
        });
        pause("false");
        rewritten.map(drop)
    }

    /// Compacts `files` into `level` on this thread, unless the output reaches the margin.
    fn rewrite(
        &self,
        space: &SpaceManager,
        margin: Margin,
        files: &[LiveFile],
        level: i32,
        old: OldVersions,
    ) -> Result<Rewritten, Error> {
        self.check_not_closing()?;
        let input_bytes = files.iter().map(|file| file.size as u64).sum();
        // RocksDB does not divide an output in level 0.
        let file_bytes = if level == 0 { input_bytes } else { margin.file_bytes() };
        let Ok(turn) = space.begin_rewrite(&self.dir, margin, input_bytes, file_bytes) else {
            return Ok(Rewritten::NoSpace);
        };
        let mut options = CompactionOptions::default();
        options.unset_compression();
        options.set_output_file_size_limit(margin.file_bytes());
        let names = files.iter().map(|file| file.name.as_str());
        let compact = || self.db.compact_files(&options, names, level);
        let result = as_rewrite(old, turn.on_admitted(), || self.filter.during_request(compact));
        drop(turn);
        self.check_not_closing()?;
        self.check()?;
        let Err(error) = result else { return Ok(Rewritten::Done) };
        match error.kind() {
            _ if is_over_limit(error.as_ref()) || is_disk_full(error.as_ref()) => {
                Ok(Rewritten::NoSpace)
            }
            ErrorKind::Aborted | ErrorKind::InvalidArgument | ErrorKind::CompactionTooLarge => {
                Ok(Rewritten::Busy)
            }
            _ => Err(self.db.map_error(&error)),
        }
    }
}

/// Returns whether a file may hold keys of `range`; `None` stands for all keys.
pub(super) fn overlaps(file: &LiveFile, range: Option<&Range<Vec<u8>>>) -> bool {
    range.is_none_or(|range| {
        file.start_key.as_ref().is_none_or(|first| *first < range.end)
            && file.end_key.as_ref().is_none_or(|last| *last >= range.start)
    })
}
