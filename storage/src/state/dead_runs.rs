//! Remembers long runs of deleted and expired keys, so that scans seek past them. Such keys stay for
//! the whole history, and pile up before a range that is worked off in order, as in an index by
//! status.
//!
//! **A run never changes a scan's result.** It uses the batch numbers of `row_cache`:
//!
//! 1. A run says that the newest version of each key in its range is dead from some version on. It
//!    serves only scans at that version or later, whose views see the batch of its proof.
//! 2. A key leaves its run before a batch writes it.
//! 3. A scan proves a run by passing its keys. The proof counts only if no batch after the scan's
//!    view has written into the range, so the store lists its latest writes.
//! 4. Whatever invalidates all rows also forgets all runs.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::state::batch::{Batch, BatchOp};
use crate::state::key;
use crate::state::physical::PhysicalKey;

/// Runs that a store keeps when a scan adds one. The least recently used are forgotten.
const RUNS_KEPT: usize = 256;
/// Runs per store, with the parts into which writes cut them. Further parts are forgotten.
const RUNS_MAX: usize = 2 * RUNS_KEPT;
/// Memory for the latest writes: about a thousand keys, which a busy store writes during a page.
const WRITTEN_BYTES_MAX: usize = 96 << 10;
/// Dead keys from which a run is worth recording, and by which it grows.
const RUN_KEYS: usize = 64;
/// Dead keys between two searches for a run. A seek costs about as many steps.
const SEARCH_KEYS: usize = 8;
/// Batches after its proof from which a run is joined to its neighbour. Any earlier, the whole
/// would be too new for the scans in flight, which would pass every key again.
const SETTLED_BATCHES: u64 = 32;

#[derive(Clone)]
struct Run {
    /// Physical keys. It includes all versions of a key or none.
    range: Range<Vec<u8>>,
    /// The version from which all are dead.
    since: u64,
    /// The number of the view that has proved it.
    batch: u64,
    /// An estimate of its keys.
    keys: usize,
    /// The value of [`DeadRuns::uses`] at its last use.
    used: u64,
}

/// The runs of one store.
#[derive(Default)]
pub(crate) struct DeadRuns {
    /// Disjoint, and in order.
    runs: Vec<Run>,
    /// Counts the records and skips.
    uses: u64,
    /// Whether a scan has met a long run. Until then, writes are not listed.
    is_needed: bool,
    /// The latest written data keys, each with its batch.
    written: VecDeque<(u64, PhysicalKey)>,
    written_bytes: usize,
    /// The batch after which `written` is complete.
    listed_after: u64,
}

impl DeadRuns {
    /// Takes the keys of a batch out of their runs, before it is written.
    pub(crate) fn begin_write(&mut self, number: u64, batch: &Batch) {
        if !self.is_needed {
            self.listed_after = number;
            return;
        }
        for physical in batch.ops.iter().filter_map(BatchOp::key) {
            let Some((prefix, _)) = key::split_data(physical) else { continue };
            if let Some(at) = self.position(prefix) {
                self.cut(at, prefix);
            }
            self.written_bytes += listed_bytes(physical);
            self.written.push_back((number, physical.clone()));
            while self.written_bytes > WRITTEN_BYTES_MAX
                && let Some((number, oldest)) = self.written.pop_front()
            {
                self.written_bytes -= listed_bytes(&oldest);
                self.listed_after = number;
            }
        }
    }

    /// Forgets all runs, and accepts no proof from a view before the batch `number`.
    pub(crate) fn invalidate(&mut self, number: u64) {
        *self = DeadRuns { listed_after: number, ..DeadRuns::default() };
    }

    /// Forgets the runs that meet a compacted range, whose keys they would still count. It also
    /// forgets the latest writes, so that no erased key stays in memory.
    pub(crate) fn forget(&mut self, swept: Range<&[u8]>) {
        self.runs
            .retain(|run| run.range.end[..] <= *swept.start || run.range.start[..] >= *swept.end);
        self.listed_after = self.written.back().map_or(self.listed_after, |(batch, _)| *batch);
        (self.written, self.written_bytes) = Default::default();
    }

    /// Replaces a run by its parts before and after a key.
    fn cut(&mut self, at: usize, prefix: &[u8]) {
        let run = self.runs.remove(at);
        let Range { start, end } = run.range;
        for range in [key::data_prefix_end(prefix)..end, start..prefix.to_vec()] {
            if !range.is_empty() && self.runs.len() < RUNS_MAX {
                self.runs.insert(at, Run { range, keys: run.keys / 2, ..run });
            }
        }
    }

    /// Returns the run that has a data prefix, if it serves a scan.
    fn find(&mut self, prefix: &[u8], batch: u64, version: u64) -> Option<Run> {
        let at = self.position(prefix)?;
        let run = &mut self.runs[at];
        self.uses += 1;
        run.used = self.uses;
        (run.batch <= batch && run.since <= version).then(|| run.clone())
    }

    /// Returns the index of the run that has a data prefix.
    fn position(&self, prefix: &[u8]) -> Option<usize> {
        let at = self.runs.partition_point(|run| run.range.end[..] <= *prefix);
        self.runs.get(at).is_some_and(|run| run.range.start[..] <= *prefix).then_some(at)
    }

    /// Replaces the runs within a new one, unless its proof may be out of date or it would cut one.
    fn record(&mut self, new: Run) {
        self.is_needed = true;
        let Range { start, end } = &new.range;
        let mut later = self.written.iter().rev().take_while(|(batch, _)| *batch > new.batch);
        let first = self.runs.partition_point(|run| run.range.end <= *start);
        let met = first..self.runs.partition_point(|run| run.range.start < *end);
        let is_cut = |run: &Run| run.range.start < *start || run.range.end > *end;
        if self.listed_after <= new.batch
            && !self.runs[met.clone()].iter().any(is_cut)
            && !later.any(|(_, key)| (&start[..]..&end[..]).contains(&&key[..]))
        {
            self.uses += 1;
            self.runs.splice(met, [Run { used: self.uses, ..new }]);
        }
        while self.runs.len() > RUNS_KEPT {
            let oldest = (0..self.runs.len()).min_by_key(|at| self.runs[*at].used);
            self.runs.remove(oldest.expect("there are runs"));
        }
    }
}

fn listed_bytes(physical: &PhysicalKey) -> usize {
    size_of::<(u64, PhysicalKey)>() + physical.len()
}

/// Dead keys that a scan need not pass.
pub struct SkippedRun {
    /// Their physical keys. The scan's cursor goes on at the end, or in reverse at the start.
    pub range: Range<Vec<u8>>,
    /// An estimate of their number.
    pub keys: usize,
    /// The version from which all are dead.
    pub since: u64,
}

/// The part of one scan in a store's runs: it skips those that are known, and proves new ones.
pub struct DeadRunSkipper {
    runs: Arc<Mutex<DeadRuns>>,
    /// The last batch that the scan's view is sure to see.
    batch: u64,
    version: u64,
    /// The dead keys in a row since the last seek: their number, the prefix of the first, and the
    /// version from which all are dead.
    keys: usize,
    first: Vec<u8>,
    since: u64,
    /// The run that was skipped just before them, if it may be joined to the next.
    skipped: Option<Run>,
}

impl DeadRunSkipper {
    pub(crate) fn new(runs: Arc<Mutex<DeadRuns>>, batch: u64, version: u64) -> Self {
        let (keys, first, since, skipped) = Default::default();
        DeadRunSkipper { runs, batch, version, keys, first, since, skipped }
    }

    /// Notes a key that the scan has passed, by its data prefix. The scan must name every key,
    /// in either order. `dead_since` is the version from which the key is dead, if its newest
    /// version is dead at the scan's. Returns the run that the scan must now seek past.
    pub fn pass(&mut self, prefix: &[u8], dead_since: Option<u64>) -> Option<SkippedRun> {
        let Some(since) = dead_since else {
            (self.keys, self.skipped) = (0, None);
            return None;
        };
        let before = self.keys;
        if before == 0 {
            prefix.clone_into(&mut self.first);
            self.since = 0;
        }
        (self.keys, self.since) = (before + 1, self.since.max(since));
        if !before.is_multiple_of(SEARCH_KEYS) {
            return None;
        }
        // Cached reads must not wait for a write.
        let (mut runs, batch) = (self.runs.try_lock()?, self.batch);
        let Some(mut run) = runs.find(prefix, batch, self.version) else {
            if before > 0 && before.is_multiple_of(RUN_KEYS) {
                let (low, high) = (prefix.min(&self.first), prefix.max(&self.first));
                let range = low.to_vec()..key::data_prefix_end(high);
                runs.record(Run { range, since: self.since, batch, keys: self.keys, used: 0 });
                self.skipped = None;
            }
            return None;
        };
        let skipped = SkippedRun { range: run.range.clone(), keys: run.keys, since: run.since };
        let is_settled = run.batch + SETTLED_BATCHES <= batch;
        if let Some(Run { range, since, keys, .. }) = self.skipped.take().filter(|_| is_settled) {
            let range = range.start.min(run.range.start)..range.end.max(run.range.end);
            let (since, keys) = (since.max(self.since).max(run.since), keys + before + run.keys);
            run = Run { range, since, batch, keys, used: 0 };
            runs.record(run.clone());
        }
        (self.keys, self.skipped) = (0, is_settled.then_some(run));
        Some(skipped)
    }
}
