//! Adapts `filter` to RocksDB's compaction filter API and gives it lookups into the rest of the
//! store.

use std::cell::Cell;
use std::ffi::CStr;
use std::sync::{Arc, OnceLock, Weak};

use rocksdb::compaction_filter::{CompactionFilter, Decision};
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use rocksdb::{ReadOptions, ReadTier};

use crate::state::engine::View;
use crate::state::filter::{Coverage, Filter, FilterDecision, FilterPass, VersionLookup};
use crate::state::key;
use crate::state::rocks_view::{OpenDb, RocksView};
use crate::state::value;

const FILTER_NAME: &CStr = c"coracle.filter.1";
/// The last of RocksDB's seven levels, where every manual compaction ends.
pub(crate) const BOTTOM_LEVEL: u32 = 6;

/// What a rewrite does about versions that are superseded in other files.
#[derive(Copy, Clone, Eq, PartialEq)]
pub(crate) enum OldVersions {
    /// It finds them with [`Coverage::Rewrite`].
    LookedUp,
    /// It keeps them, like any manual compaction.
    MayStay,
}

type OnBegun = Box<dyn FnOnce()>;

thread_local! {
    /// Set from the start of this thread's rewrite until its pass begins (see [`as_rewrite`]).
    static REWRITE: Cell<Option<(OldVersions, OnBegun)>> = const { Cell::new(None) };
}

/// Runs `compact`, which compacts files on the calling thread. Calls `on_begun` before the first
/// entry. RocksDB passes nothing from a caller to the filter's factory.
pub(crate) fn as_rewrite<T>(old: OldVersions, on_begun: OnBegun, compact: impl FnOnce() -> T) -> T {
    REWRITE.set(Some((old, on_begun)));
    let result = compact();
    REWRITE.set(None);
    result
}

/// Factory that creates a filter pass for each compaction.
pub(crate) struct FilterFactory {
    pub(crate) filter: Arc<Filter>,
    /// Set once the database is open.
    pub(crate) db: Arc<OnceLock<Weak<OpenDb>>>,
}

impl CompactionFilterFactory for FilterFactory {
    type Filter = RocksFilter;

    fn create(&mut self, context: CompactionFilterContext) -> RocksFilter {
        let finds_newer = REWRITE.take().is_some_and(|(old, on_begun)| {
            on_begun();
            old == OldVersions::LookedUp
        });
        let coverage = if context.is_full_compaction {
            self.filter.full_coverage(context.is_manual_compaction)
        } else if context.is_manual_compaction
            // The caller of a manual compaction keeps the database open. An automatic one could
            // drop the last reference and then wait for itself.
            && let Some(db) = self.db.get().and_then(Weak::upgrade)
        {
            let lookup = Box::new(StoreLookup::new(db));
            if finds_newer { Coverage::Rewrite(lookup) } else { Coverage::Lookup(lookup) }
        } else {
            Coverage::Partial
        };
        RocksFilter(self.filter.pass(coverage))
    }

    fn name(&self) -> &CStr {
        FILTER_NAME
    }
}

pub(crate) struct RocksFilter(FilterPass);

impl CompactionFilter for RocksFilter {
    fn filter(&mut self, level: u32, key: &[u8], value: &[u8]) -> Decision {
        if level != BOTTOM_LEVEL {
            // Hidden versions are usually in lower levels, and each lookup would read a block.
            self.0.disable_lookups();
        }
        match self.0.evaluate(key, value) {
            FilterDecision::Keep => Decision::Keep,
            FilterDecision::Tombstone => Decision::Change(&value::TOMBSTONE),
            FilterDecision::Drop => Decision::Remove,
        }
    }

    fn name(&self) -> &CStr {
        FILTER_NAME
    }
}

/// Lookup into the whole store, through a view taken at first use.
pub(crate) struct StoreLookup {
    db: Arc<OpenDb>,
    view: Option<RocksView>,
}

impl StoreLookup {
    pub(crate) fn new(db: Arc<OpenDb>) -> StoreLookup {
        StoreLookup { db, view: None }
    }

    fn view(&mut self) -> &RocksView {
        self.view.get_or_insert_with(|| RocksView::without_cache_fill(self.db.clone()))
    }
}

impl VersionLookup for StoreLookup {
    fn may_have_older(&mut self, prefix: &[u8], version: u64) -> bool {
        let from = key::data_at(prefix, version.saturating_sub(1));
        // On a read error, assume that an older version exists.
        self.view().first(&from, prefix).map_or(true, |found| found.is_some())
    }

    fn has_newer(&mut self, prefix: &[u8], version: u64, threshold: u64) -> bool {
        let found = self.view().first(&key::data_at(prefix, threshold), prefix);
        let Ok(Some((physical, stored))) = found else { return false };
        let is_newer = key::split_data(&physical).is_some_and(|(_, found)| found > version);
        // A transaction or an import can write below the flushed clock, so T proves no flush.
        let is_flushed = || {
            let mut options = ReadOptions::default();
            options.set_read_tier(ReadTier::Persisted);
            options.fill_cache(false);
            self.db.get_pinned_opt(&physical, &options).is_ok_and(|found| found.is_some())
        };
        is_newer && value::decode_header(&stored).is_ok() && is_flushed()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;
    use crate::state::filter::FilterState;

    /// Mock that reports no older version and counts lookups.
    struct CountingLookup(Arc<AtomicU32>);

    impl VersionLookup for CountingLookup {
        fn may_have_older(&mut self, _: &[u8], _: u64) -> bool {
            self.0.fetch_add(1, Ordering::Relaxed);
            false
        }

        fn has_newer(&mut self, _: &[u8], _: u64, _: u64) -> bool {
            unreachable!("only rewrites look for newer versions")
        }
    }

    /// Returns which tombstones, of versions 3 and 7, a full compaction drops if it starts now.
    fn dropped_by_full(filter: &Arc<Filter>, is_manual_compaction: bool) -> [bool; 2] {
        let mut factory = FilterFactory { filter: filter.clone(), db: Arc::default() };
        let context = CompactionFilterContext { is_full_compaction: true, is_manual_compaction };
        let mut pass = factory.create(context);
        [(b"a", 3), (b"b", 7)].map(|(user_key, version)| {
            let physical = key::data(1, user_key, version);
            matches!(pass.filter(BOTTOM_LEVEL, &physical, &value::TOMBSTONE), Decision::Remove)
        })
    }

    fn set_threshold(filter: &Filter, threshold: u64) {
        filter.set(FilterState { clock: 9, threshold, ..FilterState::default() });
    }

    /// While the compaction waits for a thread, an import may write version 6 into a new file.
    #[test]
    fn queued_full_compaction_keeps_tombstones_above_the_threshold_of_its_request() {
        let filter = Arc::new(Filter::default());
        set_threshold(&filter, 5);
        filter.during_request(|| {
            set_threshold(&filter, 9);
            filter.catch_up_if(|| true);
            filter.during_request(|| assert_eq!(dropped_by_full(&filter, true), [true, false]));
            assert_eq!(dropped_by_full(&filter, true), [true, false]);
        });
        filter.during_request(|| assert_eq!(dropped_by_full(&filter, true), [true, true]));
    }

    #[test]
    fn automatic_full_compaction_keeps_tombstones_above_the_last_idle_threshold() {
        let filter = Arc::new(Filter::default());
        set_threshold(&filter, 5);
        filter.catch_up_if(|| true);
        set_threshold(&filter, 9);
        filter.catch_up_if(|| false);
        assert_eq!(dropped_by_full(&filter, false), [true, false]);
        filter.catch_up_if(|| true);
        assert_eq!(dropped_by_full(&filter, false), [true, true]);
    }

    #[test]
    fn thresholds_from_before_a_standby_began_drop_no_tombstone() {
        let filter = Arc::new(Filter::default());
        set_threshold(&filter, 9);
        filter.catch_up_if(|| true);
        filter.during_request(|| {
            set_threshold(&filter, 0);
            set_threshold(&filter, 9);
            for is_manual in [false, true] {
                assert_eq!(dropped_by_full(&filter, is_manual), [false, false]);
            }
        });
    }

    #[test]
    fn lookups_happen_only_at_the_bottom_level() {
        let filter = Arc::new(Filter::default());
        filter.set(FilterState { clock: 9, threshold: 9, ..FilterState::default() });
        for (level, expected) in [(0, 0), (5, 0), (BOTTOM_LEVEL, 1)] {
            let lookups = Arc::new(AtomicU32::new(0));
            let coverage = Coverage::Lookup(Box::new(CountingLookup(lookups.clone())));
            let mut pass = RocksFilter(filter.pass(coverage));
            let decision = pass.filter(level, &key::data(1, b"k", 5), &value::TOMBSTONE);
            assert_eq!(matches!(decision, Decision::Remove), expected > 0, "level {level}");
            assert_eq!(lookups.load(Ordering::Relaxed), expected, "level {level}");
        }
    }
}
