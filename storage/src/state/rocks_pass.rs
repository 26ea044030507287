//! Adapts `filter` to RocksDB's compaction filter API and gives it lookups into the rest of the
//! store.

use std::ffi::CStr;
use std::sync::{Arc, OnceLock, Weak};

use rocksdb::compaction_filter::{CompactionFilter, Decision};
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};

use crate::state::engine::View;
use crate::state::filter::{Elsewhere, Filter, Pass, Sees, Verdict};
use crate::state::key;
use crate::state::rocks_view::{OpenDb, RocksView};
use crate::state::value;

const FILTER_NAME: &CStr = c"coracle.filter.1";
/// The last of RocksDB's seven levels, where every manual compaction ends.
const BOTTOM: u32 = 6;

/// Factory that creates a filter pass for each compaction.
pub(crate) struct PassFactory {
    pub(crate) filter: Arc<Filter>,
    /// Set once the database is open.
    pub(crate) db: Arc<OnceLock<Weak<OpenDb>>>,
}

impl CompactionFilterFactory for PassFactory {
    type Filter = RocksPass;

    fn create(&mut self, context: CompactionFilterContext) -> RocksPass {
        let sees = if context.is_full_compaction {
            Sees::All
        } else if context.is_manual_compaction
            // The caller of a manual compaction keeps the database open. An automatic one could
            // drop the last reference and then wait for itself.
            && let Some(db) = self.db.get().and_then(Weak::upgrade)
        {
            Sees::Asks(Box::new(Rest::new(db)))
        } else {
            Sees::Part
        };
        RocksPass(self.filter.pass(sees))
    }

    fn name(&self) -> &CStr {
        FILTER_NAME
    }
}

pub(crate) struct RocksPass(Pass);

impl CompactionFilter for RocksPass {
    fn filter(&mut self, level: u32, key: &[u8], value: &[u8]) -> Decision {
        if level != BOTTOM {
            // Hidden versions are usually in lower levels, and each lookup would read a block.
            self.0.ask_nobody();
        }
        match self.0.judge(key, value) {
            Verdict::Keep => Decision::Keep,
            Verdict::Bury => Decision::Change(&value::TOMBSTONE),
            Verdict::Drop => Decision::Remove,
        }
    }

    fn name(&self) -> &CStr {
        FILTER_NAME
    }
}

/// Lookup into the whole store, through a view taken at first use.
pub(crate) struct Rest {
    db: Arc<OpenDb>,
    view: Option<RocksView>,
}

impl Rest {
    pub(crate) fn new(db: Arc<OpenDb>) -> Rest {
        Rest { db, view: None }
    }
}

impl Elsewhere for Rest {
    fn may_have_older(&mut self, prefix: &[u8], version: u64) -> bool {
        let view = self.view.get_or_insert_with(|| RocksView::passing(self.db.clone()));
        let from = key::data_at(prefix, version.saturating_sub(1));
        // On a read error, assume that an older version exists.
        view.first(&from, prefix).map_or(true, |found| found.is_some())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;
    use crate::state::filter::FilterState;

    /// Mock that reports no older version and counts lookups.
    struct Asked(Arc<AtomicU32>);

    impl Elsewhere for Asked {
        fn may_have_older(&mut self, _: &[u8], _: u64) -> bool {
            self.0.fetch_add(1, Ordering::Relaxed);
            false
        }
    }

    #[test]
    fn only_at_the_bottom_the_rest_of_the_store_is_read() {
        let filter = Arc::new(Filter::default());
        filter.set(FilterState { clock: 9, threshold: 9, ..FilterState::default() });
        for (level, asked) in [(0, 0), (5, 0), (BOTTOM, 1)] {
            let questions = Arc::new(AtomicU32::new(0));
            let sees = Sees::Asks(Box::new(Asked(questions.clone())));
            let mut pass = RocksPass(filter.pass(sees));
            let decision = pass.filter(level, &key::data(1, b"k", 5), &value::TOMBSTONE);
            assert_eq!(matches!(decision, Decision::Remove), asked > 0, "level {level}");
            assert_eq!(questions.load(Ordering::Relaxed), asked, "level {level}");
        }
    }
}
