//! Runs manual compactions and verifies that they skip no file. Writes and automatic compactions
//! continue meanwhile.

use std::cmp::Reverse;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use rocksdb::{BottommostLevelCompaction, CompactOptions, LiveFile, WriteBatch};

use super::RocksEngine;
use crate::error::Error;
use crate::state::disk_space::SpaceManager;
use crate::state::engine::Engine;
use crate::state::filter::{Coverage, Filter};
use crate::state::garbage::{self, SstFile};
use crate::state::key::{self, MetaName};
use crate::state::rocks_filter::StoreLookup;
use crate::state::rocks_options::COMPACTION_BYTES;
use crate::state::rocks_view::RocksView;

/// Interval of checks for a closing store while waiting for an automatic compaction.
pub(super) const CLOSE_POLL: Duration = Duration::from_millis(100);
/// Attempts to compact all files of a range; other compactions may be using some of them.
pub(super) const COMPACTION_ROUNDS: usize = 8;
/// Approximate number of concurrent compactions on a node, each of which needs disk space.
const CONCURRENT_COMPACTIONS: u64 = 4;
/// Free space from which a large store leaves the choice of files to RocksDB. With less, that may
/// refuse the compaction of level 0, which comes first.
const AMPLE_BYTES: u64 = 2 * COMPACTION_BYTES;

impl RocksEngine {
    /// See [`Engine::compact`].
    pub(super) fn compact_range(&self, range: Option<Range<Vec<u8>>>) -> Result<(), Error> {
        if range.as_ref().is_some_and(|range| range.is_empty()) {
            return Ok(());
        }
        let bytes = self.approximate_bytes().min(AMPLE_BYTES);
        let spares_reserve =
            |space: &SpaceManager| space.check_reserve(&self.dir, bytes, self.reserve_bytes);
        let merged = self
            .check_compaction_space(bytes)
            .and_then(|()| self.space.as_ref().map_or(Ok(()), spares_reserve))
            .and_then(|()| self.merge_levels(range.as_ref()));
        match (merged, &self.space) {
            (Err(Error::Full { .. }), Some(space)) => {
                let newest = match self.prepare_compaction() {
                    // The garbage in the existing files may make room for the flush.
                    Err(Error::Full { .. }) => {
                        self.rewrite_files(space, range.as_ref(), self.newest_file()?)?;
                        self.prepare_compaction()?
                    }
                    newest => newest?,
                };
                self.rewrite_files(space, range.as_ref(), newest)
            }
            (merged, _) => merged,
        }
    }

    /// Flushes, and returns the highest number of a file that may not have been through the current
    /// filter.
    pub(super) fn prepare_compaction(&self) -> Result<u64, Error> {
        self.check_not_closing()?;
        // The output of older passes has not been through the current filter.
        let generation = self.filter.generation();
        while self.filter.wait_for_older(generation, CLOSE_POLL) {
            self.check_not_closing()?;
        }
        let _write_through = self.write_through()?;
        self.flush_new_file()
    }

    /// Compacts a range into the bottom level, which also removes entries that no read finds. Fails
    /// with [`Error::Full`] unless the input of each step fits on the disk once more.
    pub(super) fn merge_levels(&self, range: Option<&Range<Vec<u8>>>) -> Result<(), Error> {
        let newest = self.prepare_compaction()?;
        let _write_through = self.write_through()?;
        let mut options = CompactOptions::default();
        // An exclusive compaction would block the store's other compactions, and so its writes.
        options.set_exclusive_manual_compaction(false);
        // Also rewrite the bottom level, including this compaction's output: a tombstone is dropped
        // only after the versions it hides.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        let (mut start, mut end) =
            range.map(|range| (range.start.clone(), range.end.clone())).unzip();
        for _ in 0..COMPACTION_ROUNDS {
            // RocksDB first flushes the writes made during the previous round.
            let space = self.reserve_flush()?;
            if let Some(space) = &self.space {
                space.update_limit(&self.dir);
            }
            let compact = || self.db.compact_range_opt(start.as_ref(), end.as_ref(), &options);
            self.with_auto_flush(|| self.filter.during_request(compact));
            drop(space);
            self.check_not_closing()?;
            self.check()?;
            // The binding discards RocksDB's status, so check that no input file is left.
            let skipped = self.files_up_to(range, newest)?;
            if skipped.is_empty() {
                return Ok(());
            }
            let bytes: u64 = skipped.iter().map(|file| file.size as u64).sum();
            self.check_compaction_space(bytes.min(COMPACTION_BYTES))?;
            start = skipped.iter().filter_map(|file| file.start_key.clone()).min();
            end = skipped.iter().filter_map(|file| file.end_key.clone()).max();
        }
        // Other compactions may have reserved the free space.
        self.check_compaction_space(CONCURRENT_COMPACTIONS * COMPACTION_BYTES)?;
        let why = "compaction repeatedly skipped files";
        Err(Error::Engine { why: format!("{}: {why}", self.dir.display()) })
    }

    /// Fails if RocksDB would postpone a compaction of `bytes` for lack of space.
    fn check_compaction_space(&self, bytes: u64) -> Result<(), Error> {
        self.space.as_ref().map_or(Ok(()), |space| space.check_compaction(&self.dir, bytes))
    }

    /// Returns the ranges of [`Engine::garbage`] as `filter` sees them.
    pub(super) fn find_garbage(&self, filter: &Arc<Filter>) -> Result<Vec<Range<Vec<u8>>>, Error> {
        let file = |file: LiveFile| {
            let (first, last) = (file.start_key?, file.end_key?);
            Some(SstFile { level: file.level, first, last, bytes: file.size as u64 })
        };
        let mut files: Vec<SstFile> =
            self.map_err(self.db.live_files())?.into_iter().filter_map(file).collect();
        let view = RocksView::without_cache_fill(self.db.clone());
        let bytes = |first: &[u8], last: &[u8]| -> Result<u64, Error> {
            let range = rocksdb::Range::new(first, last);
            let bytes = self.map_err(self.db.get_approximate_sizes(&[range]))?;
            Ok(bytes.into_iter().sum())
        };
        let old_records = garbage::old_record_ranges(&files, &view, bytes, &filter.state())?;
        garbage::end_at_data(&mut files, &view)?;
        let mut ranges = garbage::ranges(&files, &view, bytes, || {
            self.check_not_closing()?;
            Ok(filter.pass(Coverage::Lookup(Box::new(StoreLookup::new(self.db.clone())))))
        })?;
        ranges.extend(old_records);
        Ok(ranges)
    }

    /// See [`Engine::tables_by_stability`].
    ///
    /// Each level is replaced ten times as often as the one below. Within a level, RocksDB compacts
    /// into the range above which most has gathered. Under scattered writes that is the range of
    /// its oldest files, so the newest ones last longest.
    pub(super) fn list_stable_first(&self) -> Result<Vec<String>, Error> {
        let mut files = self.map_err(self.db.live_files())?;
        files.sort_by_cached_key(|file| Reverse((file.level, file_number(file))));
        Ok(files.iter().map(|file| file.name.trim_start_matches('/').to_owned()).collect())
    }

    /// Flushes a new file and returns the highest file number. Every file that RocksDB started
    /// earlier has a lower one.
    fn flush_new_file(&self) -> Result<u64, Error> {
        {
            let mut deferred = self.db.deferred.lock();
            self.check_not_failed()?;
            // A flush needs at least one write. This one is invisible to readers.
            let mut ops = WriteBatch::default();
            ops.delete(key::meta(MetaName::DEFERRED));
            self.write_ops(&mut deferred, ops)?;
        }
        self.flush()?;
        self.newest_file()
    }

    /// Returns the highest number of a live file.
    fn newest_file(&self) -> Result<u64, Error> {
        let files = self.map_err(self.db.live_files())?;
        Ok(files.iter().map(file_number).max().unwrap_or(0))
    }

    /// Returns the files numbered up to `newest` whose first or last key is in the range.
    fn files_up_to(
        &self,
        range: Option<&Range<Vec<u8>>>,
        newest: u64,
    ) -> Result<Vec<LiveFile>, Error> {
        let ends_in_range = |file: &LiveFile| {
            let Some(range) = range else {
                return true;
            };
            let within =
                |key: &Option<Vec<u8>>| key.as_ref().is_some_and(|key| range.contains(key));
            within(&file.start_key) || within(&file.end_key)
        };
        let mut files = self.map_err(self.db.live_files())?;
        files.retain(|file| file_number(file) <= newest && ends_in_range(file));
        Ok(files)
    }
}

/// Returns a file's number. RocksDB numbers files in creation order.
pub(super) fn file_number(file: &LiveFile) -> u64 {
    let digits = file.name.trim_start_matches('/').split('.').next();
    digits.and_then(|digits| digits.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the tests use real threads, sleeps and links")]
mod tests {
    use std::path::Path;
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::thread;
    use std::time::Instant;

    use rocksdb::Env;

    use super::super::RocksEngines;
    use super::*;
    use crate::state::filter::{ArcFilter, FilterState, VersionLookup};
    use crate::state::{Batch, OpenState, StateOptions, value};

    /// Opens a store with three keys.
    fn store(dir: &Path) -> RocksEngine {
        let on_fatal = Arc::new(|error: &Error| panic!("unexpected fatal error: {error}"));
        // One flush thread and several compaction threads.
        let options = StateOptions { background_threads: 4, ..StateOptions::test_min() };
        let engines = RocksEngines::on_disk(&options, on_fatal).expect("valid options");
        let engine = engines.open_on_disk(dir, OpenState { create: true }).expect("a new store");
        for user_key in [b"a0", b"a1", b"a2"] {
            put(&engine, user_key, 1);
        }
        engine
    }

    fn put(engine: &RocksEngine, user_key: &[u8], version: u64) {
        let mut batch = Batch::new();
        batch.put(key::data(1, user_key, version), value::encode(false, 0, b"v"));
        engine.write(batch).expect("a write");
    }

    /// Compacts the three keys away as out of range, and runs `action` while the compaction is paused
    /// at the second.
    fn during_compaction<T>(engine: &RocksEngine, action: impl FnOnce() -> T) -> T {
        engine.compact(None).expect("a compaction that may drop nothing");
        let (barrier, is_first) = (Arc::new(Barrier::new(2)), AtomicBool::new(true));
        let filter_barrier = barrier.clone();
        let arc: ArcFilter = Arc::new(move |_, user_key| {
            if user_key == b"a1" && is_first.swap(false, Ordering::AcqRel) {
                filter_barrier.wait();
                filter_barrier.wait();
            }
            !user_key.starts_with(b"a")
        });
        engine.filter().set(FilterState { clock: 9, arc: Some(arc), ..FilterState::default() });
        thread::scope(|scope| {
            let range = key::data_prefix(1, b"a")..key::data_prefix(1, b"b");
            let compaction = scope.spawn(|| engine.compact(Some(range)));
            barrier.wait();
            let result = action();
            barrier.wait();
            compaction.join().expect("no panic").expect("a healthy disk");
            result
        })
    }

    #[test]
    fn automatic_compactions_run_during_a_manual_one() {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let engine = store(&temporary.path().join("1"));
        let compacted = during_compaction(&engine, || {
            for version in 1..=20 {
                put(&engine, b"b", version);
                put(&engine, b"c", version);
                engine.flush().expect("a healthy disk");
            }
            let deadline = Instant::now() + Duration::from_secs(30);
            let compacted = || engine.file_ranges().is_ok_and(|files| files.len() < 20);
            while !compacted() && Instant::now() < deadline {
                // The thread pool is process-wide, and other tests resize it.
                let mut threads = Env::new().expect("the default env");
                threads.set_low_priority_background_threads(3);
                thread::sleep(Duration::from_millis(50));
            }
            compacted()
        });
        assert!(compacted, "level 0 was not compacted during the manual compaction");
    }

    #[test]
    fn the_newest_table_of_the_lowest_level_is_the_most_stable() {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let engine = store(&temporary.path().join("1"));
        // A record of another kind gets its own table in the bottom level.
        let mut batch = Batch::new();
        batch.put(key::meta(MetaName::APPLIED), vec![0; 8]);
        engine.write(batch).expect("a write");
        engine.compact(None).expect("a healthy disk");
        put(&engine, b"a1", 2);
        engine.flush().expect("a healthy disk");
        let tables = engine.tables_by_stability().expect("readable");
        let [newer, older, flushed] = &tables[..] else { panic!("{tables:?}") };
        assert!(older < newer && newer < flushed, "{tables:?}");
        assert!(engine.dir.join(newer).exists());
    }

    /// A crash would undo the newer version, but not the removal of the older one.
    #[test]
    fn only_a_flushed_version_lets_a_rewrite_drop_an_older_one() {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let engine = store(&temporary.path().join("1"));
        engine.flush().expect("a healthy disk");
        let has_newer = |threshold| {
            StoreLookup::new(engine.db.clone()).has_newer(&key::data_prefix(1, b"a1"), 1, threshold)
        };
        put(&engine, b"a1", 5);
        assert!(!has_newer(5));
        engine.flush().expect("a healthy disk");
        assert_eq!([4, 5].map(has_newer), [false, true]);
    }

    /// A merge brings back keys that had moved to another shard.
    #[test]
    fn keys_ingested_during_compaction_survive() {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let engine = store(&temporary.path().join("1"));
        during_compaction(&engine, || {
            engine.filter().set_paused(true);
            put(&engine, b"a1", 9);
            put(&engine, b"a2", 1);
        });
        engine.compact(None).expect("a healthy disk");
        let found = [(b"a0", 1), (b"a1", 1), (b"a1", 9), (b"a2", 1)].map(|(user_key, version)| {
            engine.get(&key::data(1, user_key, version)).expect("readable").is_some()
        });
        assert_eq!(found, [false, false, true, true]);
    }

    /// Another process fills the disk after RocksDB's space limit was set.
    #[test]
    fn compaction_is_retried_after_full_disk() {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let dir = temporary.path().join("1");
        let engine = store(&dir);
        engine.flush().expect("a healthy disk");
        let newest = || {
            let files = engine.db.live_files().expect("readable");
            files.iter().map(file_number).max().expect("a file was flushed")
        };
        // One more file is flushed first. The next two, compaction outputs, hit a full disk.
        let first_failing = newest() + 2;
        for file in [first_failing, first_failing + 1] {
            let link = dir.join(format!("{file:06}.sst"));
            std::os::unix::fs::symlink("/dev/full", link).expect("a link");
        }
        engine.compact(None).expect("the retry has space");
        assert!(newest() > first_failing, "the compaction never hit the full disk");
        engine.health().expect("no permanent failure");
        assert!(engine.get(&key::data(1, b"a1", 1)).expect("readable").is_some());
    }
}
