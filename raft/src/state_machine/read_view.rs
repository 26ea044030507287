//! Provides consistent views of a replica's state for reads.
//!
//! A view carries its descriptor and applied position, and can detect that compaction has removed
//! data from it.

use std::sync::Arc;

use coracle_storage::state::{CachedReads, Filter, FilterState, Prefetcher, Reader};

use super::applied_state::AppliedState;
use crate::apply::Indexes;
use crate::apply::history::History;
use crate::command::descriptor::Descriptor;
use crate::error::GroupError;
use crate::locks::Locks;
use crate::types::{Position, StoredMembership, position};

/// A consistent view of a replica's state.
pub struct ReadView {
    /// The reader of keys, versions and change records. Other records support only point lookups,
    /// which see the latest state.
    pub reader: Reader<'static>,
    /// Loads keys for the reader in parallel. A view for cached reads has none.
    pub prefetcher: Option<Prefetcher>,
    /// The descriptor of this view. `None` if the group has none yet or is frozen; it then serves
    /// nothing.
    pub descriptor: Option<Descriptor>,
    /// The descriptor, even while frozen.
    pub(crate) raw_descriptor: Option<Descriptor>,
    /// The last applied entry.
    pub position: Position,
    /// The group clock: the highest version in the view.
    pub clock: u64,
    /// The version above which the change log is complete; `None` until it has started.
    pub change_log_from: Option<u64>,
    /// The locks and transaction records of this view.
    pub locks: Locks,
    /// The indexes of this view.
    pub indexes: Indexes,
    history: History,
    filter: Arc<Filter>,
    /// The membership as of this view.
    pub(crate) membership: Arc<StoredMembership>,
}

impl ReadView {
    /// Returns a keyspace's GC threshold.
    pub fn threshold(&self, keyspace: u32) -> u64 {
        self.history.threshold(keyspace)
    }

    /// See [`History::unlogged_upto`].
    pub(crate) fn unlogged_upto(&self, keyspace: u32) -> u64 {
        self.history.unlogged_upto(keyspace)
    }

    /// Returns whether the view is still complete. Compaction follows the flushed state and ignores
    /// open views. With short retention it may drop a version that is the newest in this view, and
    /// after a split it drops the child's keys. Call this after reading the newest state; a read at
    /// a fixed version checks the GC threshold instead.
    pub fn is_complete(&self, keyspace: u32) -> bool {
        let filter = self.filter.state();
        filter.threshold(keyspace) <= self.clock && self.is_arc_kept_by(&filter)
    }

    /// Returns the GC threshold that compaction may have used so far. It can exceed the view's.
    pub fn compacted_threshold(&self, keyspace: u32) -> u64 {
        self.filter.state().threshold(keyspace)
    }

    /// Returns whether compaction has kept the whole arc of the view so far.
    pub(crate) fn is_arc_kept(&self) -> bool {
        self.is_arc_kept_by(&self.filter.state())
    }

    fn is_arc_kept_by(&self, filter: &FilterState) -> bool {
        let arc = self.descriptor.as_ref().and_then(|descriptor| descriptor.arc);
        // A paused filter drops nothing, and its extent may predate a merge.
        filter.paused
            || filter.arc.is_none()
            || match (filter.arc_bounds, arc) {
                (Some(bounds), Some(arc)) => covers(bounds, arc),
                (bounds, arc) => bounds == arc,
            }
    }
}

/// Returns whether `bounds` contains `arc`. The flushed arc is larger than the view's after a further
/// split.
fn covers(bounds: (u64, u64), arc: (u64, u64)) -> bool {
    let last = |(_, end): (u64, u64)| end.wrapping_sub(1);
    bounds.0 <= arc.0 && last(arc) <= last(bounds)
}

impl AppliedState {
    /// Returns the last applied entry and the group clock, both no older than any locks seen so
    /// far. [`AppliedState::applied`] follows a moment later.
    pub(crate) fn position_and_clock(&self) -> (Position, u64) {
        let summary = self.0.summary.read();
        (summary.position, summary.clock)
    }

    /// Returns whether the reads that miss the caches currently wait for a slow disk.
    pub(crate) fn are_misses_slow(&self) -> bool {
        self.0.summary.read().cached_reads.as_ref().is_some_and(CachedReads::are_misses_slow)
    }

    /// Returns whether the row cache has a key.
    pub(crate) fn has_row(&self, keyspace: u32, key: &[u8]) -> bool {
        self.0.summary.read().cached_reads.as_ref().is_some_and(|it| it.has_row(keyspace, key))
    }

    /// Returns a view of the state with its matching descriptor.
    pub(crate) fn read(&self) -> Result<ReadView, GroupError> {
        let current = self.0.current.read();
        let store = current.store.as_ref().ok_or(GroupError::TooStale)?;
        let reader = store.data_reader().map_err(|error| GroupError::Storage(error.to_string()))?;
        Ok(ReadView {
            reader,
            prefetcher: self.prefetcher(store),
            descriptor: current.group.descriptor.clone().filter(|_| !current.group.is_frozen()),
            raw_descriptor: current.group.descriptor.clone(),
            position: current.last_applied.as_ref().map(position).unwrap_or_default(),
            clock: current.group.clock,
            change_log_from: current.group.change_log_from(),
            locks: current.group.locks().clone(),
            indexes: current.group.indexes.clone(),
            history: current.group.history.clone(),
            filter: store.filter().clone(),
            membership: current.membership.clone(),
        })
    }

    /// Returns a view for cached reads, or `None` if the store is closing. Never waits for a write,
    /// so async tasks may call it. For `seeks_max`, see [`CachedReads::reader`].
    ///
    /// [`CachedReads::reader`]: coracle_storage::state::CachedReads::reader
    pub(crate) fn cached_view(&self, seeks_max: u32) -> Option<ReadView> {
        let summary = self.0.summary.read();
        // Create the reader last: it may see rows of later batches, whose versions exceed this
        // clock, but must not miss an earlier batch.
        let reader = summary.cached_reads.as_ref()?.reader(summary.clock, seeks_max);
        Some(ReadView {
            reader,
            prefetcher: None,
            descriptor: summary.descriptor.clone().filter(|_| summary.merge.frozen.is_none()),
            raw_descriptor: summary.descriptor.clone(),
            position: summary.position,
            clock: summary.clock,
            change_log_from: summary.change_log_from,
            locks: summary.locks.clone(),
            indexes: summary.indexes.clone(),
            history: summary.history.clone(),
            filter: summary.filter.clone(),
            membership: summary.membership.clone(),
        })
    }
}
