//! Sweeps a store part by part: reads every entry, compacts where there is garbage, and reads again
//! to verify that none is left.
//!
//! A compaction alone proves nothing. To RocksDB a key's versions are unrelated entries, so it may
//! put them in adjacent files and compact those separately. The filter then keeps the old version,
//! because it never sees the newer one. For the same reason RocksDB's `ttl` and periodic
//! compactions give no deadline.

use std::ops::Range;
use std::sync::Arc;

use rocksdb::LiveFile;

use super::RocksEngine;
use super::rewrite::overlaps;
use crate::error::Error;
use crate::state::engine::{SweepMode, View};
use crate::state::filter::{Coverage, Filter, FilterDecision, FilterState};
use crate::state::key;
use crate::state::rocks_filter::BOTTOM_LEVEL;
use crate::state::rocks_options::{COMPACTION_BYTES, MANIFEST_BYTES, MANIFEST_GROWTH_PERCENT};
use crate::state::rocks_view::RocksView;

/// File bytes per part. They leave room for the files at both ends within one compaction, which
/// then sees all versions of each key.
const PART_BYTES: u64 = COMPACTION_BYTES / 3 * 2;
/// Compactions of the garbage that a part still has. One drops old versions, and the next the
/// tombstones that hid them. Beyond this number the sweep fails.
const ROUNDS_MAX: usize = 6;

impl RocksEngine {
    /// See [`Engine::sweep`](crate::state::Engine::sweep).
    pub(super) fn sweep_part(
        &self,
        range: Range<Vec<u8>>,
        mode: SweepMode,
    ) -> Result<Option<Vec<u8>>, Error> {
        let failed = |why| Error::Engine { why: format!("{}: {why}", self.dir.display()) };
        if range.is_empty() {
            return Ok(None);
        }
        // A copy, so that versions that become garbage meanwhile do not prolong the sweep.
        let filter = Arc::new(Filter::default());
        filter.set(FilterState::clone(&self.filter.state()));
        if filter.state().paused {
            return Err(failed("a merge has paused compaction"));
        }
        let files = self.map_err(self.db.live_files())?;
        let ends = files.iter().filter_map(|file| Some((file.end_key.clone()?, file.size as u64)));
        let rest = part_end(ends.collect(), &range);
        let mut part = range.start..rest.clone().unwrap_or(range.end);
        if mode != SweepMode::Visible && files.iter().any(|file| may_hide_entries(file, &part)) {
            self.compact_part(&part, mode)?;
        }
        for _ in 0..ROUNDS_MAX {
            let Some(garbage) = self.garbage_in(part, &filter)? else { return Ok(rest) };
            self.compact_part(&garbage, mode)?;
            part = garbage;
        }
        Err(failed("compactions repeatedly left old versions"))
    }

    /// See [`Engine::rewrite_manifest`](crate::state::Engine::rewrite_manifest). RocksDB has no
    /// call for that, but begins a new manifest when it adds a file to one that is at its limits.
    pub(super) fn roll_manifest(&self) -> Result<(), Error> {
        let set_limits = |bytes: usize, percent: u32| {
            let (bytes, percent) = (bytes.to_string(), percent.to_string());
            self.map_err(self.db.set_db_options(&[
                ("max_manifest_file_size", bytes.as_str()),
                ("max_manifest_space_amp_pct", percent.as_str()),
            ]))
        };
        let flushed = set_limits(1, 0).and_then(|()| self.prepare_compaction());
        // RocksDB applies options even if it fails to store them, so this follows any outcome.
        let restored = set_limits(MANIFEST_BYTES, MANIFEST_GROWTH_PERCENT);
        flushed.and(restored)
    }

    fn compact_part(&self, part: &Range<Vec<u8>>, mode: SweepMode) -> Result<(), Error> {
        match (mode, &self.space) {
            (SweepMode::Visible, _) => return self.compact_range(Some(part.clone())),
            (SweepMode::ThoroughSparingReserve, Some(space)) => {
                let mut files = self.map_err(self.db.live_files())?;
                files.retain(|file| overlaps(file, Some(part)));
                let bytes: u64 = files.iter().map(|file| file.size as u64).sum();
                space.check_reserve(&self.dir, bytes.min(COMPACTION_BYTES), self.reserve_bytes)?;
                // Shared files stay on the disk, so this cannot help one that is under its reserve.
                let shared = self.list_data_files()?.into_iter().filter(|file| file.links > 1);
                let kept_bytes = shared.map(|file| file.bytes).sum::<u64>().min(bytes);
                if kept_bytes > 0 {
                    space.check(&self.dir, self.reserve_bytes + 2 * kept_bytes)?;
                }
            }
            _ => {}
        }
        self.merge_levels(Some(part))
    }

    /// Returns the range from the first to the last key with an entry that `filter` may drop.
    fn garbage_in(
        &self,
        range: Range<Vec<u8>>,
        filter: &Arc<Filter>,
    ) -> Result<Option<Range<Vec<u8>>>, Error> {
        let view = RocksView::without_cache_fill(self.db.clone());
        let mut cursor = view.seek(range, false)?;
        let mut pass = filter.pass(Coverage::All);
        let (mut first, mut last) = (None, Vec::new());
        while let Some((physical, stored)) = cursor.entry()? {
            self.check_not_closing()?;
            if pass.decide(physical, stored) != FilterDecision::Keep {
                let start = key::split_data(physical).map_or(physical, |(prefix, _)| prefix);
                first.get_or_insert_with(|| start.to_vec());
                physical.clone_into(&mut last);
            }
            cursor.advance();
        }
        Ok(first.map(|first| first..key_end(&last)))
    }
}

/// Returns the end of the first part of `range`, or `None` if the range is a single part. It never
/// lies between two versions of a key. `files` has the last key and the size of each file.
fn part_end(mut files: Vec<(Vec<u8>, u64)>, range: &Range<Vec<u8>>) -> Option<Vec<u8>> {
    files.retain(|(last, _)| range.contains(last));
    files.sort();
    let mut bytes = 0;
    let (last, _) = files.into_iter().find(|(_, size)| {
        bytes += size;
        bytes >= PART_BYTES
    })?;
    let end = key_end(&last);
    (end < range.end).then_some(end)
}

/// Returns the exclusive upper bound of a record, or of all versions of a data key.
fn key_end(physical: &[u8]) -> Vec<u8> {
    match key::split_data(physical) {
        Some((prefix, _)) => key::data_prefix_end(prefix),
        None => [physical, &[0]].concat(),
    }
}

/// Returns whether the file may overwrite or delete other entries in `range`, which no read finds.
fn may_hide_entries(file: &LiveFile, range: &Range<Vec<u8>>) -> bool {
    overlaps(file, Some(range)) && (file.level != BOTTOM_LEVEL as i32 || file.num_deletions > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_the_range_and_never_divide_a_key() {
        // The second key has versions in three files.
        let files: Vec<(Vec<u8>, u64)> = [(b"a", 1), (b"c", 9), (b"c", 5), (b"c", 1), (b"d", 1)]
            .into_iter()
            .chain([(b"e", 1), (b"f", 1)])
            .map(|(user_key, version)| (key::data(1, user_key, version).to_vec(), PART_BYTES / 2))
            .collect();
        let mut range = key::data_range(1, b"", None);
        let mut ends = Vec::new();
        while let Some(end) = part_end(files.clone(), &range) {
            ends.push(end.clone());
            range.start = end;
        }
        let after = |user_key: &[u8]| key::data_prefix_end(&key::data_prefix(1, user_key));
        assert_eq!(ends, [after(b"c"), after(b"e")]);
    }
}
