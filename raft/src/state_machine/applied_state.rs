//! Shares a replica's store and replicated metadata between apply, reads and the host.
//!
//! Batches become visible atomically, so a view always matches its descriptor. The state machine
//! decides when to apply and write them.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use coracle_storage::ReplicaId;
use coracle_storage::state::{Batch, Engine, IndexedBatch, MetaName, Prefetcher, ReplicaState};
use coracle_storage_env::Mutant;
use coracle_storage_env::exec::Exec;
use openraft::EntryPayload;
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};
use tokio::sync::watch;

use super::backlog::Backlog;
use super::child_backlog::ChildBacklog;
use super::dead_ranges::DeadRange;
use super::key_observers::{KeyObservers, ObservedChange};
use super::live_state::{LiveState, Summary, applied_bytes, decode_applied, members, read_applied};
use super::lookups::lookups;
use super::recent_imports::AppliedImport;
use crate::apply::history::History;
use crate::apply::{
    Applied, GroupState, Indexes, Neighbour, Reply, SplitChild, apply, stored_reply,
};
use crate::command::descriptor::Descriptor;
use crate::command::entity_rules::EntityRules;
use crate::command::{self, AbsorbShard, Action, RequestId, Write};
use crate::entry::{encode_stored_membership, entry_bytes};
use crate::types::{Entry, LogId, Position, Replies, StoredMembership, position};

/// Entry bytes per batch. Bounds its memory and the time that it blocks reads.
pub(super) const BATCH_BYTES_MAX: usize = 4 << 20;
/// Keys from a slow disk after which a batch takes no further entry, so that its progress shows.
const BATCH_PREFETCHED_MAX: usize = 512;
/// Keys sampled to find the median: about 1% error, in a few milliseconds.
const SAMPLES_MAX: usize = 20_000;
/// Bytes that they may have. A busy disk must deliver them before the controller stops waiting.
const SAMPLE_BYTES_MAX: u64 = 64 << 20;
/// Wait of a retry's lookup for a batch to be written. A store that hangs must not hold threads.
const LOOKUP_WAIT: Duration = Duration::from_millis(20);
/// Interval at which an async task tries again to read the state.
const LOCK_POLL: Duration = Duration::from_millis(1);

/// A shared handle to a replica's applied state.
#[derive(Clone)]
pub(crate) struct AppliedState(pub(super) Arc<Inner>);

pub(super) struct Inner {
    /// The store and its metadata. Locked during store writes, so only blocking threads may wait
    /// for it.
    pub(super) current: RwLock<LiveState>,
    /// A summary as of the last batch, for async tasks; never locked during a write. Updated under
    /// `current`, so it is never older than an earlier view.
    pub(super) summary: RwLock<Summary>,
    applied: watch::Sender<Position>,
    /// See [`AppliedState::inherited_at`].
    pub(super) inherited_at: watch::Sender<u64>,
    /// Whether the store is permanently closed. Locked throughout a swap, so closing waits for it
    /// and prevents later swaps.
    closed: Mutex<bool>,
    /// Whether the state machine is waiting on another local group, for an unbounded time.
    busy: AtomicBool,
    /// Whether the last flush failed for lack of disk space.
    pub(super) disk_full: AtomicBool,
    /// See [`AppliedState::arc_bytes`]; `None` until it is known. Set under `current`.
    pub(super) arc_bytes: Mutex<Option<u64>>,
    /// See [`AppliedState::apply_time`].
    pub(super) apply_time: Mutex<Duration>,
    /// See [`AppliedState::applied_bytes`].
    applied_bytes: AtomicU64,
    /// See [`AppliedState::behind_for`].
    pub(super) backlog: Mutex<Backlog>,
    /// See [`AppliedState::prefetch_on`].
    exec: OnceLock<Arc<dyn Exec>>,
    /// See [`AppliedState::add_dead_range`].
    pub(super) dead_ranges: Mutex<Vec<DeadRange>>,
    /// Signals a change of the locks, records, descriptor or freeze, once the summary has it.
    pub(super) locks_changed: watch::Sender<()>,
    /// See [`AppliedState::observe`].
    pub(super) observers: KeyObservers,
}

/// A guard that marks the state machine as waiting on another group.
pub(super) struct BusyGuard(AppliedState);

impl BusyGuard {
    pub(super) fn new(state: &AppliedState) -> BusyGuard {
        state.0.busy.store(true, Ordering::Release);
        BusyGuard(state.clone())
    }
}

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.0.0.busy.store(false, Ordering::Release);
    }
}

/// A group's replicated clock and version ceiling.
pub(crate) struct ClockAndCeiling {
    pub(crate) clock: u64,
    pub(crate) ceiling: u64,
    /// Term of the last applied entry.
    pub(crate) term: u64,
    /// Whether the group is frozen and cannot raise the ceiling.
    pub(crate) frozen: bool,
}

impl AppliedState {
    /// Loads the durable state from a store.
    pub(crate) fn open(store: ReplicaState) -> io::Result<Self> {
        let current = LiveState::load(store)?;
        let at = current.last_applied.as_ref().map(position).unwrap_or_default();
        let summary = current.summary();
        let (applied, inherited_at) =
            (watch::Sender::new(at), watch::Sender::new(current.inherited_at()));
        let (current, summary, closed) =
            (RwLock::new(current), RwLock::new(summary), Mutex::default());
        let (busy, disk_full, backlog, dead_ranges) = Default::default();
        let inner = Inner {
            current,
            summary,
            applied,
            inherited_at,
            closed,
            busy,
            disk_full,
            backlog,
            dead_ranges,
            locks_changed: watch::Sender::new(()),
            observers: KeyObservers::default(),
            arc_bytes: Mutex::default(),
            apply_time: Mutex::default(),
            applied_bytes: AtomicU64::new(0),
            exec: OnceLock::new(),
        };
        Ok(Self(Arc::new(inner)))
    }

    /// Returns whether the last flush failed for lack of disk space.
    pub(crate) fn disk_full(&self) -> bool {
        self.0.disk_full.load(Ordering::Acquire)
    }

    /// Returns the time spent applying entries since the replica started.
    pub(crate) fn apply_time(&self) -> Duration {
        *self.0.apply_time.lock()
    }

    /// Returns the bytes of the entries applied since the replica started.
    pub(crate) fn applied_bytes(&self) -> u64 {
        self.0.applied_bytes.load(Ordering::Relaxed)
    }

    /// Lets apply and views read a slow store in parallel, on the threads of `exec`.
    pub(super) fn prefetch_on(&self, exec: Arc<dyn Exec>) {
        self.0.exec.get_or_init(|| exec);
    }

    pub(super) fn prefetcher(&self, store: &ReplicaState) -> Option<Prefetcher> {
        self.0.exec.get().map(|exec| store.prefetcher(exec.clone()))
    }

    /// Returns a prefetcher of the open store. Never waits for a write.
    pub(super) fn current_prefetcher(&self) -> Option<Prefetcher> {
        let exec = self.0.exec.get()?.clone();
        self.0.summary.read().cached_reads.as_ref()?.prefetcher(exec)
    }

    /// Returns whether a flush would wait for a split or merge with another local group.
    pub(crate) fn is_busy(&self) -> bool {
        self.0.busy.load(Ordering::Acquire)
    }

    pub(crate) fn applied(&self) -> Position {
        *self.0.applied.borrow()
    }

    pub(crate) async fn wait_for_index(&self, index: u64) {
        let mut applied = self.0.applied.subscribe();
        // The sender lives in `self`, so the wait can only end by reaching the index.
        let _ = applied.wait_for(|applied| applied.index >= index).await;
    }

    pub(crate) async fn wait_for_term(&self, term: u64, timeout: Duration) {
        let mut applied = self.0.applied.subscribe();
        let reached = applied.wait_for(|applied| applied.term >= term);
        // After a timeout, the caller checks the term again.
        let _ = tokio::time::timeout(timeout, reached).await;
    }

    pub(crate) fn clock_and_ceiling(&self) -> ClockAndCeiling {
        let summary = self.0.summary.read();
        ClockAndCeiling {
            clock: summary.clock,
            ceiling: summary.ceiling,
            term: summary.position.term,
            frozen: summary.merge.frozen.is_some(),
        }
    }

    pub(crate) fn descriptor(&self) -> Option<Descriptor> {
        self.0.summary.read().descriptor.clone()
    }

    /// Returns a keyspace's GC threshold and the descriptor, which is `None` while frozen.
    pub(crate) fn threshold_and_descriptor(&self, keyspace: u32) -> (u64, Option<Descriptor>) {
        let summary = self.0.summary.read();
        let descriptor = summary.descriptor.clone().filter(|_| summary.merge.frozen.is_none());
        (summary.history.threshold(keyspace), descriptor)
    }

    /// Returns the retention state as of the last batch.
    pub(crate) fn history(&self) -> History {
        self.0.summary.read().history.clone()
    }

    pub(crate) fn indexes(&self) -> Indexes {
        self.0.summary.read().indexes.clone()
    }

    pub(crate) fn change_log_from(&self) -> Option<u64> {
        self.0.summary.read().change_log_from
    }

    pub(crate) fn settings_revision(&self, keyspace: u32) -> u64 {
        self.0.summary.read().history.revision(keyspace)
    }

    /// Returns true only if no result is stored under `id`. Never blocks.
    pub(crate) fn is_surely_new(&self, id: &RequestId) -> bool {
        self.0.current.try_read().is_some_and(|current| current.group.dedup.is_surely_new(id))
    }

    /// Returns the reply to the retry of an applied write. `None` leaves the write to apply, which
    /// also reports a store's errors. Blocks.
    pub(crate) fn stored_reply(&self, request: &Write, action: &Action) -> Option<Reply> {
        let current = self.0.current.try_read_for(LOOKUP_WAIT)?;
        let mut batch = current.store.as_ref()?.indexed_batch();
        stored_reply(&mut batch, &current.group, request, action).ok().flatten()
    }

    /// Flushes and compacts the whole store. Returns its size before and after. Blocks.
    pub(crate) fn reclaim(&self) -> io::Result<(u64, u64)> {
        let store = self.store()?;
        self.flush()?;
        let before = store.engine().approximate_bytes();
        store.compact(None).map_err(io::Error::other)?;
        Ok((before, store.engine().approximate_bytes()))
    }

    /// Creates a checkpoint of the store in a new directory. Blocks.
    pub(crate) fn checkpoint(&self, dir: &Path) -> io::Result<()> {
        self.store()?.engine().checkpoint(dir).map_err(io::Error::other)
    }

    /// Returns whether an entry after `index` may have written at or below `version`. It covers
    /// every earlier checkpoint, because a batch is written and published under one lock. Blocks.
    pub(crate) fn has_imported(&self, index: u64, version: u64) -> bool {
        self.0.current.read().imports.reach(index, version)
    }

    /// Returns the ranges that are worth a [`AppliedState::compact_range`]. Blocks.
    pub(crate) fn garbage_ranges(&self) -> io::Result<Vec<Range<Vec<u8>>>> {
        self.store()?.garbage().map_err(io::Error::other)
    }

    /// Returns whether the applied GC thresholds make a range worth compacting. If so it flushes,
    /// which passes them to the compaction filter. Blocks.
    pub(crate) fn flush_for_garbage(&self) -> io::Result<bool> {
        let (store, applied) = (self.store()?, self.0.current.read().filter());
        let has_garbage = store.engine().has_garbage_at(applied).map_err(io::Error::other)?;
        if has_garbage {
            self.flush()?;
        }
        Ok(has_garbage)
    }

    /// Compacts a range of the store. Blocks for a few seconds.
    pub(crate) fn compact_range(&self, range: Range<Vec<u8>>) -> io::Result<()> {
        self.store()?.compact(Some(range)).map_err(io::Error::other)
    }

    /// Estimates the position that halves the bytes, and the total bytes, by sampling. Blocks.
    pub(crate) fn median(&self, rules: &EntityRules) -> io::Result<(Option<u64>, u64)> {
        let (store, group) = {
            let current = self.0.current.read();
            (current.store.clone().ok_or_else(no_store)?, current.group.clone())
        };
        // Flush so that the sample includes recent writes.
        store.flush().map_err(io::Error::other)?;
        let samples = store.sample(SAMPLES_MAX, SAMPLE_BYTES_MAX).map_err(io::Error::other)?;
        Ok(group.median(&samples, rules))
    }

    /// Returns the bytes that recovery would replay; 0 if the state is fully durable.
    pub(crate) fn unflushed_bytes(&self) -> u64 {
        self.engine().map_or(0, |engine| engine.unflushed_bytes())
    }

    /// Returns a marker that expires when the store is closed.
    pub(crate) fn store_marker(&self) -> Weak<()> {
        self.0.summary.read().open_marker.clone()
    }

    /// Cancels compactions so that they do not delay closing. Blocks briefly.
    pub(crate) fn cancel_compactions(&self) {
        if let Some(engine) = self.engine() {
            engine.cancel_compactions();
        }
    }

    /// Releases the store permanently, after any swap in progress. Other handles may remain
    /// briefly, see [`AppliedState::store_marker`]. Blocks.
    pub(crate) fn close(&self) {
        self.cancel_compactions();
        *self.0.closed.lock() = true;
        if let Some(store) = self.take_store() {
            // Another store may have been swapped in meanwhile.
            store.engine().cancel_compactions();
        }
    }

    /// Removes the store, so that no new read can use it.
    pub(super) fn take_store(&self) -> Option<ReplicaState> {
        let mut current = self.0.current.write();
        self.0.summary.write().cached_reads = None;
        current.store.take()
    }

    /// Replaces the closed store with the one that `open` returns. Blocks.
    pub(super) fn swap(&self, open: impl FnOnce() -> io::Result<LiveState>) -> io::Result<()> {
        let closed = self.0.closed.lock();
        if *closed {
            return Err(no_store());
        }
        let current = open()?;
        let at = current.last_applied.as_ref().map(position).unwrap_or_default();
        let (summary, inherited_at) = (current.summary(), current.inherited_at());
        {
            let mut slot = self.0.current.write();
            *slot = current;
            *self.0.arc_bytes.lock() = None;
            *self.0.summary.write() = summary;
        }
        self.0.inherited_at.send_replace(inherited_at);
        self.0.applied.send_replace(at);
        self.0.locks_changed.send_replace(());
        Ok(())
    }

    /// Checks for background errors and corruption. For errors other than corruption, the engine
    /// factory's handler stops the node.
    pub(crate) fn check_store(&self) -> Result<(), coracle_storage::Error> {
        self.engine().map_or(Ok(()), |engine| engine.health())
    }

    /// Returns the error that [`Self::check_store`] would, but never waits for the file system.
    pub(crate) fn known_failure(&self) -> Result<(), coracle_storage::Error> {
        self.engine().map_or(Ok(()), |engine| engine.known_failure())
    }

    /// Estimates the store's size, including out-of-range keys.
    pub(crate) fn store_bytes(&self) -> u64 {
        self.engine().map_or(0, |engine| engine.approximate_bytes())
    }

    fn engine(&self) -> Option<Arc<dyn Engine>> {
        self.0.summary.read().engine.upgrade()
    }

    /// Reads the state on an async thread. A sweep may hold the lock during a slow write, and the
    /// node may have no other thread for its heartbeats.
    pub(super) async fn read_without_blocking<T>(&self, read: impl FnOnce(&LiveState) -> T) -> T {
        loop {
            if let Some(current) = self.0.current.try_read() {
                return read(&current);
            }
            tokio::time::sleep(LOCK_POLL).await;
        }
    }

    /// Returns the last index whose state survives a crash. Blocks while a batch is written.
    pub(crate) fn durable_index(&self) -> Option<u64> {
        let applied = self.store().ok()?.applied_bytes()?;
        decode_applied(applied).ok().flatten().map(|id| id.index())
    }

    pub(super) fn store(&self) -> io::Result<ReplicaState> {
        self.0.current.read().store.clone().ok_or_else(no_store)
    }

    /// Applies entries in one batch, or several if their output is large: a small entry may delete
    /// many keys. Stops at a batch that needs extra steps and returns it unwritten.
    pub(super) fn apply_batch(
        &self,
        mut entries: &[Entry],
    ) -> io::Result<(Vec<Replies>, Option<PreparedBatch>)> {
        let mut replies = Vec::with_capacity(entries.len());
        while !entries.is_empty() {
            let prepared = self.prepare(entries, None)?;
            if prepared.extra_step.is_some() {
                return Ok((replies, Some(prepared)));
            }
            entries = &entries[prepared.replies.len()..];
            replies.extend(self.write_and_publish(prepared)?);
        }
        Ok((replies, None))
    }

    /// Evaluates a non-empty prefix of `entries` into one batch. A split, freeze or absorb gets its
    /// own batch.
    pub(super) fn prepare(
        &self,
        entries: &[Entry],
        neighbour: Option<&Neighbour<'_>>,
    ) -> io::Result<PreparedBatch> {
        let draft = self.0.current.read().draft()?;
        let mut indexed = draft.store.indexed_batch();
        if let Some(prefetcher) = self.prefetcher(&draft.store) {
            indexed.expect_reads(prefetcher, lookups(entries, &draft.group));
        }
        draft.evaluate(indexed, entries, neighbour)
    }

    /// Writes a batch and makes it visible.
    pub(super) fn write_and_publish(
        &self,
        mut prepared: PreparedBatch,
    ) -> io::Result<Vec<Replies>> {
        let is_ready = prepared.extra_step.is_none();
        assert!(is_ready, "a batch's prerequisite must be met before it is written");
        let mut current = self.0.current.write();
        if current.store.is_none() {
            return Err(no_store());
        }
        let batch = std::mem::take(&mut prepared.batch);
        current.backlog.take_if(|backlog| !backlog.push(prepared.last, &batch));
        let observed = self.0.observers.select(&batch);
        prepared.store.write(batch).map_err(io::Error::other)?;
        Ok(self.publish(current, prepared, observed))
    }

    /// Makes a batch visible. It must have been written under this lock, so that a read sees both
    /// the batch and its descriptor, or neither.
    pub(super) fn publish(
        &self,
        mut current: RwLockWriteGuard<'_, LiveState>,
        prepared: PreparedBatch,
        observed: Vec<ObservedChange>,
    ) -> Vec<Replies> {
        let PreparedBatch { store, group, membership, last, replies, splits, bytes, .. } = prepared;
        self.0.applied_bytes.fetch_add(bytes, Ordering::Relaxed);
        prepared.imports.into_iter().for_each(|import| current.imports.push(import));
        // Reset only on a split: a cleanup may have finished since the batch was prepared.
        if splits {
            *self.0.arc_bytes.lock() = Some(self.bytes_of_part(&group));
            current.clean_epoch = None;
        }
        if splits || group.merge.merging.is_some() {
            current.provisional_epoch = None;
        }
        let ends_a_merge = current.group.merge.merging.is_some() && group.merge.merging.is_none();
        let wakes_waiters = !current.group.locks().is_same(group.locks())
            || current.group.descriptor != group.descriptor
            || current.group.is_frozen() != group.is_frozen();
        current.group = group;
        if ends_a_merge && current.may_resume_compaction() {
            // The merge was cancelled. After an absorb, the flush resumes compaction instead.
            store.filter().set_paused(false);
        }
        current.membership = membership;
        current.last_applied = Some(last);
        *self.0.summary.write() = current.summary();
        observed.into_iter().for_each(ObservedChange::report);
        let index = current.inherited_at();
        self.0.inherited_at.send_if_modified(|at| std::mem::replace(at, index) != index);
        // After the unlock this could be the last handle, and closing the store blocks.
        drop(store);
        drop(current);
        self.0.applied.send_replace(position(&last));
        if wakes_waiters {
            self.0.locks_changed.send_replace(());
        }
        replies
    }
}

/// A working copy of the state for the next batch. Only the state machine writes, one batch at a
/// time, so it stays current.
pub(super) struct Draft {
    store: ReplicaState,
    group: GroupState,
    membership: Arc<StoredMembership>,
    last_applied: Option<LogId>,
}

impl LiveState {
    /// Returns a working copy, moving the dedup cache into it.
    pub(super) fn draft(&self) -> io::Result<Draft> {
        // Swaps never overlap with apply.
        let store = self.store.clone().ok_or_else(no_store)?;
        let (group, membership) = (self.group.for_next_batch(), self.membership.clone());
        Ok(Draft { store, group, membership, last_applied: self.last_applied })
    }
}

impl Draft {
    /// Implements [`AppliedState::prepare`], with `indexed` as the empty batch.
    pub(super) fn evaluate(
        self,
        mut indexed: IndexedBatch,
        entries: &[Entry],
        neighbour: Option<&Neighbour<'_>>,
    ) -> io::Result<PreparedBatch> {
        let Draft { store, mut group, mut membership, last_applied } = self;
        let (was_frozen, members_before) = (group.is_frozen(), membership.clone());
        let (mut replies, mut extra_step) = (Vec::with_capacity(entries.len()), None);
        for entry in entries {
            let full = indexed.bytes() >= BATCH_BYTES_MAX as u64
                || indexed.prefetched() >= BATCH_PREFETCHED_MAX
                || needs_own_batch(entry);
            if !replies.is_empty() && full {
                break;
            }
            let at = position(&entry.log_id);
            replies.push(match &entry.payload {
                EntryPayload::Blank => Replies::default(),
                EntryPayload::Normal(command) => {
                    let applied = apply(&mut indexed, &mut group, at, &command.0, neighbour);
                    let applied: Applied = applied.map_err(io::Error::other)?;
                    let child = applied.child.map(ExtraStep::Child);
                    extra_step = child.or(applied.needs_neighbour.map(ExtraStep::Neighbour));
                    if command::begins_imports(&command.0) {
                        extra_step = Some(ExtraStep::Flush);
                    }
                    Replies(applied.replies)
                }
                EntryPayload::Membership(new) => {
                    group.apply_membership();
                    membership = Arc::new(StoredMembership::new(Some(entry.log_id), new.clone()));
                    group.membership = members(&membership);
                    Replies::default()
                }
            });
            if needs_own_batch(entry) {
                break;
            }
        }
        let entries = &entries[..replies.len()];
        let last = entries.last().expect("a batch holds at least one entry").log_id;
        check_order(last_applied, entries);
        if group.is_frozen() && !was_frozen {
            extra_step = Some(ExtraStep::Flush);
        }
        // A split leaves out-of-range keys. A merge copies only keys inside the arc.
        let splits = matches!(extra_step, Some(ExtraStep::Child(_)));
        group.store(&mut indexed);
        indexed.put_meta(MetaName::APPLIED, applied_bytes(&last));
        if !Arc::ptr_eq(&membership, &members_before) {
            indexed.put_meta(MetaName::MEMBERSHIP, encode_stored_membership(&membership));
        }
        let bytes = entries.iter().map(entry_bytes).sum::<usize>() as u64;
        let batch = indexed.into_batch();
        Ok(PreparedBatch {
            store,
            group,
            membership,
            last,
            bytes,
            batch,
            replies,
            splits,
            imports: entries.iter().filter_map(AppliedImport::of).collect(),
            extra_step,
        })
    }
}

/// Asserts that entries are applied in order and only once. The log reader checks for gaps.
fn check_order(mut before: Option<LogId>, entries: &[Entry]) {
    for entry in entries {
        let this = Some(entry.log_id);
        assert!(
            before < this,
            "entries are applied in order, each once: {before:?}, then {this:?}"
        );
        before = this;
    }
}

/// The backlog of a prepared child store.
impl AppliedState {
    /// Starts a backlog for `child`, replacing any other. Returns the store to checkpoint.
    pub(crate) fn start_backlog(&self, child: ReplicaId) -> io::Result<ReplicaState> {
        let mut current = self.0.current.write();
        let store = current.store.clone().ok_or_else(no_store)?;
        let base = current.last_applied;
        current.backlog = Some(ChildBacklog { child, base, batches: Vec::new(), bytes: 0 });
        Ok(store)
    }

    /// Drops the backlog of `child`.
    pub(crate) fn drop_backlog(&self, child: ReplicaId) {
        let mut current = self.0.current.write();
        current.backlog.take_if(|backlog| backlog.child == child);
    }

    /// Replays the backlog into `store`, a checkpoint taken after [`AppliedState::start_backlog`].
    /// Returns false if the backlog is incomplete, which makes the store unusable. Blocks.
    pub(crate) fn replay_backlog(
        &self,
        child: ReplicaId,
        store: &ReplicaState,
    ) -> io::Result<bool> {
        let child_applied = read_applied(store)?;
        let batches = {
            let mut current = self.0.current.write();
            let applied = current.last_applied;
            let backlog = current.backlog.as_mut();
            // An earlier replay into another store leaves a gap.
            let Some(backlog) = backlog.filter(|it| it.child == child && it.base <= child_applied)
            else {
                return Ok(false);
            };
            (backlog.base, backlog.bytes) = (applied, 0);
            std::mem::take(&mut backlog.batches)
        };
        // The checkpoint may already contain the first batches.
        let lost = usize::from(Mutant::DropsChildBacklog.enabled() && batches.len() > 1);
        for (_, batch) in
            batches.into_iter().filter(|(last, _)| child_applied < Some(*last)).skip(lost)
        {
            store.write(batch).map_err(io::Error::other)?;
        }
        Ok(true)
    }

    /// Returns whether `store` is at exactly this replica's applied position.
    pub(crate) fn is_caught_up(&self, store: &ReplicaState) -> io::Result<bool> {
        Ok(read_applied(store)? == self.0.current.read().last_applied)
    }
}

/// A batch that is evaluated but not yet written.
pub(super) struct PreparedBatch {
    pub(super) store: ReplicaState,
    pub(super) group: GroupState,
    pub(super) membership: Arc<StoredMembership>,
    last: LogId,
    /// The bytes of its entries.
    bytes: u64,
    pub(super) batch: Batch,
    replies: Vec<Replies>,
    /// Whether the batch leaves out-of-range keys.
    splits: bool,
    imports: Vec<AppliedImport>,
    /// An extra step required before or right after the write.
    pub(super) extra_step: Option<ExtraStep>,
}

/// An extra step that a batch requires.
pub(super) enum ExtraStep {
    /// Create the split's child first.
    Child(Box<SplitChild>),
    /// Flush afterwards; only then may the group be reported as frozen, or apply imports.
    Flush,
    /// Copy the neighbour's keys, then evaluate the entry again.
    Neighbour(Box<AbsorbShard>),
}

fn needs_own_batch(entry: &Entry) -> bool {
    match &entry.payload {
        EntryPayload::Normal(command) => command::needs_own_batch(&command.0),
        _ => false,
    }
}

pub(super) fn no_store() -> io::Error {
    io::Error::other("the store is closed or being replaced by a snapshot")
}
