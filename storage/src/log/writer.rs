//! Implements the single log writer: group commit, segment rollover and shutdown. `cleaner` decides
//! what to delete.
//!
//! # Group commit
//!
//! Callers update the index and queue an operation under one lock, so queue order equals visibility
//! order. The writer puts all queued operations into one batch, writes it with one call, syncs
//! once, then completes them in order. The next batch accumulates during the sync: a slower disk
//! gets larger batches, and all replicas share each sync.
//!
//! At most one batch is in flight, so a batch's existence proves that all earlier data was synced;
//! its durable-end marker also records that. Known limit: until the next batch or probe, damage to
//! the last batch looks like a torn write.
//!
//! A failed write or sync leaves the disk in an unknown state (the kernel may drop the pages and
//! let the next sync succeed). It is never retried: the log stops and the process must exit. The
//! exception is a write that fails for lack of space. Nothing was acknowledged, so the batch is
//! requeued and a later one overwrites it.
//!
//! # Full disks
//!
//! Freeing the log requires appending to it, after everything already queued, so the next segment
//! is preallocated (see `spare`). If that fails the log is *full*: it keeps working in the last
//! segment, but callers should stop appending entries (`LogState::accepts_entries`). The writer retries
//! the preallocation after each batch.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use coracle_storage_env::exec::{Exec, NextStep};
use coracle_storage_env::failpoint::Failpoint;
use coracle_storage_env::fs::{check_space, is_full};
use coracle_storage_env::mutant::Mutant;
use tokio::time::Instant;

use super::cleaner;
use super::closer::Closer;
use super::drafts::{NewRecord, batch_records};
use super::index::{Damage, Location, WrittenRecord};
use super::queue::{Change, Done, LogOp, LogShared, LogState, PendingBatch, UsedSegment};
use super::record::{self, BLOCK, BatchHeader, Draft, HEADER_LEN, Kind, Origin, ReplicaId, align};
use super::segment::{Segment, SegmentHeader, segment_path};
use super::spare::Spare;
use crate::error::Error;

/// State private to the writer.
pub(crate) struct Writer {
    pub(crate) shared: Arc<LogShared>,
    pub(crate) active: Segment,
    /// The active segment is damaged and takes no more batches.
    pub(crate) sealed: bool,
    /// The preallocated next segment.
    pub(crate) spare: Option<Spare>,
    /// Offset of the next batch in the active segment.
    pub(crate) offset: u64,
    pub(crate) next_batch: u64,
    /// Header checksum of the last record.
    pub(crate) chain: u32,
    /// Offset and bytes of the last batch, if it was empty.
    pub(crate) last_empty: Option<(u64, Vec<u8>)>,
    /// End of the written part of the active segment, including zero padding.
    pub(crate) zeroed_end: u64,
    /// Moving average of the space that a batch uses.
    pub(crate) mean_batch_bytes: u64,
    /// End of any partial data from a write that ran out of space; 0 if none.
    pub(crate) torn_end: u64,
    /// The batch that is written but not synced.
    pub(crate) unsynced: Option<Unsynced>,
    pub(crate) closer: Closer,
    /// For failpoints and slow closes. Weak, because the executor may own this writer.
    pub(crate) exec: Weak<dyn Exec>,
}

/// A batch between its write and its sync.
pub(crate) struct Unsynced {
    pending: PendingBatch,
    write: BatchWrite,
    unreadable: Vec<(ReplicaId, Error)>,
    written_at: Instant,
}

/// Zero padding per write: enough for dozens of small batches, and cheap next to a sync.
const PADDING_BYTES: u64 = 256 << 10;
/// Mean batch size from which there is no padding: it would double the bytes written for the sake
/// of a few syncs.
const UNPADDED_BYTES_MIN: u64 = PADDING_BYTES / 8;
/// Fraction (1/n) of a segment to allocate if a whole one does not fit on the disk.
const SHORT_DIVISOR: u64 = 16;

/// Outcome of one writer iteration.
enum Progress {
    /// A batch is written and needs a sync.
    Written,
    /// A batch is durable; more may be queued.
    Done,
    /// The queue is empty.
    Idle,
    /// No disk space for the next batch.
    Full,
    /// The log was closed, or has stopped.
    Ended,
}

/// Result of writing a batch.
#[derive(Default)]
struct BatchWrite {
    records: Vec<WrittenRecord>,
    /// Space used in the segment.
    bytes: u64,
    /// Whether there is anything to sync.
    needs_sync: bool,
}

impl Writer {
    /// Syncs the written batch, then writes the next. Returns between a write and its sync: that is
    /// the longest phase on a real disk, so the simulation must run other work there.
    pub(crate) fn step(&mut self) -> NextStep {
        let _guard = StopOnPanic(self.shared.clone());
        loop {
            match self.run_once() {
                Progress::Done => {}
                Progress::Written => return NextStep::Immediately,
                Progress::Idle | Progress::Full => return NextStep::AfterWake,
                Progress::Ended => return NextStep::Never,
            }
        }
    }

    fn run_once(&mut self) -> Progress {
        if let Some(Unsynced { pending, write, unreadable, written_at }) = self.unsynced.take() {
            let synced = self.sync_written(&write, written_at);
            return match synced.and_then(|()| self.check_path(&pending)) {
                Ok(()) => {
                    self.finish(pending, write, unreadable);
                    Progress::Done
                }
                Err(error) => {
                    self.stop(pending, error);
                    Progress::Ended
                }
            };
        }
        let mut pending = {
            let mut state = self.shared.state.lock();
            if state.stopped.is_some() {
                return Progress::Ended;
            }
            state.retry_since = state.waits_for_space.then(Instant::now);
            match state.take_batch(self.shared.options.batch_bytes) {
                Some(pending) => pending,
                None if state.closing => {
                    state.stopped = Some("the log was closed".to_owned());
                    return Progress::Ended;
                }
                None => return Progress::Idle,
            }
        };
        let unreadable = self.read_rewrites(&mut pending);
        match self.write(&mut pending) {
            Ok(write) => {
                let written_at = Instant::now();
                self.unsynced = Some(Unsynced { pending, write, unreadable, written_at });
                Progress::Written
            }
            Err(error @ Error::Full { .. }) => self.wait_for_space(pending, error),
            Err(error) => {
                self.stop(pending, error);
                Progress::Ended
            }
        }
    }

    /// Requeues a batch that ran out of disk space.
    fn wait_for_space(&mut self, pending: PendingBatch, error: Error) -> Progress {
        if self.closer.close_all() {
            self.shared.state.lock().requeue(pending);
            return Progress::Done;
        }
        if let Some(spare) = self.spare.take() {
            // A copy-on-write file system needs free space even to write into a preallocated
            // segment. Releasing the spare provides some.
            self.shared.state.lock().requeue(pending);
            // If this fails, the next attempt reports the full disk.
            let _ = spare.release(&*self.shared.fs);
            return Progress::Done;
        }
        let mut state = self.shared.state.lock();
        if state.closing {
            drop(state);
            self.stop(pending, error);
            return Progress::Ended;
        }
        if !state.waits_for_space {
            tracing::error!(%error, "the disk is full: the log is waiting for free space");
        }
        (state.full, state.waits_for_space, state.retry_since) = (true, true, None);
        state.requeue(pending);
        Progress::Full
    }

    /// Writes the final batch of `open`, which marks all earlier data as durable. A failure fails
    /// `open`. On a full disk it stays queued and this returns false, which only extends the time
    /// in which damage to the last batch looks like a torn write.
    pub(crate) fn write_marker(&mut self) -> Result<bool, Error> {
        let pending = self.shared.state.lock().take_batch(u64::MAX);
        let mut pending = pending.expect("open has queued a probe");
        match self.write(&mut pending) {
            Ok(write) => {
                self.sync_written(&write, Instant::now())?;
                self.finish(pending, write, Vec::new());
                Ok(true)
            }
            Err(error @ Error::Full { .. }) => {
                self.wait_for_space(pending, error);
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Reads the uncached records to copy forward. Skips and returns unreadable ones.
    fn read_rewrites(&self, pending: &mut PendingBatch) -> Vec<(ReplicaId, Error)> {
        let mut unreadable = Vec::new();
        for op in &mut pending.ops {
            let Change::Rewrite(rewrites) = &mut op.change else {
                continue;
            };
            for rewrite in rewrites.iter_mut().filter(|rewrite| rewrite.body.is_none()) {
                match self.read(rewrite.from) {
                    Ok(body) => rewrite.body = Some(body.into()),
                    Err(error) => unreadable.push((rewrite.replica, error)),
                }
            }
        }
        unreadable
    }

    fn read(&self, location: Location) -> Result<Vec<u8>, Error> {
        let segment = {
            let state = self.shared.state.lock();
            let used = state.segments.get(&location.segment);
            used.expect("a segment stays until its copies are durable").segment.clone()
        };
        segment.read_body(location.body_offset(), location.body_len, location.body_crc)
    }

    /// Writes one batch. After `Error::Full` the whole batch counts as unwritten.
    fn write(&mut self, pending: &mut PendingBatch) -> Result<BatchWrite, Error> {
        let mutant = self.shared.options.mutant;
        let records = batch_records(pending, mutant);
        let has_probe = pending.ops.iter().any(|op| matches!(op.change, Change::Probe));
        let has_roll = pending.ops.iter().any(|op| matches!(op.change, Change::Roll));
        let needs_batch = !records.is_empty() || pending.advances_start || has_roll;
        if !needs_batch && !has_probe {
            return Ok(BatchWrite::default());
        }
        if !needs_batch && !self.sealed && self.last_empty.is_some() {
            self.rewrite_last()?;
            return Ok(BatchWrite { needs_sync: true, ..BatchWrite::default() });
        }
        let replicas: BTreeSet<ReplicaId> =
            records.iter().map(|record| record.draft.replica).collect();
        let body_bytes =
            |record: &NewRecord<'_>| record.draft.body.0.len() + record.draft.body.1.len();
        let records_len: usize = records.iter().map(|record| HEADER_LEN + body_bytes(record)).sum();
        let len = BatchHeader::record_len(replicas.len()) + records_len;
        if self.sealed || self.offset + align(len as u64) > self.active.capacity {
            self.roll_segment(len as u64)?;
        } else if has_roll {
            self.roll_early(len as u64)?;
        }
        let batch_header = BatchHeader {
            number: self.next_batch,
            len: u32::try_from(len).expect("the options bound a batch far below 4 GiB"),
            records: records.len() as u32,
            durable_segment: self.active.number,
            durable_offset: self.offset,
            log_start: pending.log_start,
            chain: self.chain,
            replicas: replicas.into_iter().collect(),
        };
        let (mut bytes, written, chain) = self.encode(&batch_header, &records);
        let is_empty = records.is_empty();
        drop(records);
        self.pad(&mut bytes);
        let end = self.offset + bytes.len() as u64;
        if let Err(error) = self.write_at(&bytes, self.offset) {
            // Part of it may be on disk. The next batch may be shorter, and only zeros may follow
            // it.
            self.torn_end = self.torn_end.max(end);
            return Err(error);
        }
        self.torn_end = 0;
        bytes.truncate(len);
        if mutant == Some(Mutant::AcknowledgesBeforeSync)
            || Mutant::AcknowledgesBeforeSync.enabled()
        {
            complete(take_callbacks(&mut pending.ops), &Ok(()));
        }
        self.last_empty = is_empty.then_some((self.offset, bytes));
        let bytes = align(len as u64);
        self.offset += bytes;
        self.next_batch += 1;
        self.chain = chain;
        Ok(BatchWrite { records: written, bytes, needs_sync: true })
    }

    /// Pads a batch with zeros if it extends the written part of the segment.
    ///
    /// The first write to a preallocated block needs a journal update before the sync can finish.
    /// Over zeroed blocks a sync waits only for its batch and takes a quarter less time. The
    /// content is unchanged, since preallocated blocks also read as zeros. There is no padding
    /// while batches are large, not even for a small one among them.
    fn pad(&mut self, bytes: &mut Vec<u8>) {
        let len = align(bytes.len() as u64);
        let end = self.offset + len;
        self.mean_batch_bytes = (7 * self.mean_batch_bytes + len) / 8;
        if end > self.zeroed_end {
            let padding =
                if self.mean_batch_bytes < UNPADDED_BYTES_MIN { PADDING_BYTES } else { 0 };
            self.zeroed_end = (end + padding).min(self.active.capacity);
            bytes.resize((self.zeroed_end - self.offset) as usize, 0);
        }
        let torn = self.torn_end.saturating_sub(self.offset) as usize;
        if torn > bytes.len() {
            bytes.resize(torn, 0);
        }
    }

    fn encode(
        &self,
        batch_header: &BatchHeader,
        records: &[NewRecord<'_>],
    ) -> (Vec<u8>, Vec<WrittenRecord>, u32) {
        let mut bytes = Vec::with_capacity(align(batch_header.len.into()) as usize);
        let mut origin =
            Origin { salt: self.active.salt, segment: self.active.number, offset: self.offset };
        let body = batch_header.encode();
        let draft = Draft {
            kind: Kind::Batch,
            rewritten: false,
            replica: ReplicaId(0),
            index: batch_header.number,
            body: (&body, &[]),
        };
        let mut chain = record::encode(&mut bytes, origin, 0, draft).header_crc;
        let mut written = Vec::with_capacity(records.len());
        for record in records {
            origin.offset = self.offset + bytes.len() as u64;
            let header = record::encode(&mut bytes, origin, chain, record.draft);
            chain = header.header_crc;
            written.push(WrittenRecord {
                replica: record.draft.replica,
                kind: record.draft.kind,
                index: record.draft.index,
                seq: record.seq,
                location: Location::new(origin.segment, origin.offset, &header),
            });
        }
        assert_eq!(bytes.len(), batch_header.len as usize, "the batch length matches its header");
        (bytes, written, chain)
    }

    /// Probes an idle log by rewriting its empty last batch in place, so that the log does not
    /// grow.
    fn rewrite_last(&mut self) -> Result<(), Error> {
        let (offset, bytes) = self.last_empty.as_ref().expect("the last batch is empty");
        self.write_at(bytes, *offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<(), Error> {
        self.failpoint(Failpoint::LogWrite)?;
        // The space is preallocated, but a copy-on-write file system can still run out.
        let written = self.active.file.write_at(bytes, offset);
        written.map_err(|source| Error::io(&self.active.path, source))
    }

    fn failpoint(&self, point: Failpoint) -> Result<(), Error> {
        let exec = self.exec.upgrade();
        exec.map_or(Ok(()), |exec| exec.sync_failpoint(point, 0))
            .map_err(|source| self.io_error(source))
    }

    fn sync_written(&self, write: &BatchWrite, written_at: Instant) -> Result<(), Error> {
        if !write.needs_sync {
            return Ok(());
        }
        self.failpoint(Failpoint::LogSync)?;
        self.active.file.sync().map_err(|source| self.io_error(source))?;
        let elapsed = written_at.elapsed();
        {
            let mut state = self.shared.state.lock();
            (state.last_sync, state.syncs) = (elapsed, state.syncs + 1);
        }
        (self.shared.options.on_sync)(elapsed);
        self.failpoint(Failpoint::LogSynced)
    }

    /// Fails a probe if the next start would not find the active segment. Writes to a removed file
    /// succeed. Any other error of the lookup proves nothing.
    fn check_path(&self, pending: &PendingBatch) -> Result<(), Error> {
        let Segment { path, file, .. } = &self.active;
        let has_probe = pending.ops.iter().any(|op| matches!(op.change, Change::Probe));
        let is_missing = || matches!(self.shared.fs.try_exists(path), Ok(false));
        if has_probe && (is_missing() || file.is_replaced(path)) {
            let why = "the file was removed, moved or replaced while the node was writing to it. \
                       Move the data directory back, or start this node in an empty one";
            return Err(self.io_error(io::Error::new(io::ErrorKind::NotFound, why)));
        }
        Ok(())
    }

    fn io_error(&self, source: io::Error) -> Error {
        Error::Io { path: self.active.path.to_path_buf(), source }
    }

    /// Rolls over to a new segment that fits a batch of `len` bytes.
    pub(crate) fn roll_segment(&mut self, len: u64) -> Result<(), Error> {
        self.failpoint(Failpoint::LogSegment)?;
        if self.torn_end > self.offset {
            // Recovery would mistake a partial write at the end of an older segment for a lost
            // batch.
            self.write_at(&vec![0; (self.torn_end - self.offset) as usize], self.offset)?;
            self.active.file.sync().map_err(|source| self.io_error(source))?;
            self.torn_end = 0;
        }
        let shared = &self.shared;
        let header = SegmentHeader {
            number: self.active.number + 1,
            salt: shared.options.salt,
            first_batch: self.next_batch,
            chain: self.chain,
            durable_segment: self.active.number,
            durable_offset: self.offset,
        };
        let segment = begin_segment(shared, self.spare.take(), header, BLOCK + align(len))
            .map_err(|error| Error::io(&segment_path(&shared.dir, header.number), error))?;
        let mut state = shared.state.lock();
        state.syncs += 1;
        state.waits_for_space = false;
        if let Some(used) = state.segments.get_mut(&self.active.number) {
            used.used = self.offset;
        }
        let used = UsedSegment { segment: segment.clone(), used: BLOCK };
        state.segments.insert(segment.number, used);
        drop(state);
        self.active = segment;
        self.offset = BLOCK;
        (self.zeroed_end, self.torn_end) = (0, 0);
        (self.sealed, self.last_empty) = (false, None);
        Ok(())
    }

    /// Rolls over although a batch of `len` bytes fits the active segment. On a full disk it stays
    /// there: the remaining space is for records that free the log.
    fn roll_early(&mut self, len: u64) -> Result<(), Error> {
        if self.spare.is_none() {
            return Ok(());
        }
        match self.roll_segment(len) {
            Err(Error::Full { .. }) => Ok(()),
            rolled => rolled,
        }
    }

    /// Preallocates the next segment if there is no spare.
    fn reserve_spare(&mut self) {
        if self.spare.is_some() {
            return;
        }
        let shared = self.shared.clone();
        let capacity = align(shared.options.segment_bytes);
        let reserved = Spare::reserve(&*shared.fs, &shared.dir, capacity);
        let is_full = reserved.is_err();
        let was_full = std::mem::replace(&mut shared.state.lock().full, is_full);
        match reserved {
            Ok(spare) => self.spare = Some(spare),
            Err(error) if !was_full => {
                // This failpoint only records coverage; there is nothing to fail.
                let _ = self.failpoint(Failpoint::LogFull);
                tracing::error!(%error, "no disk space for another log segment: the last one is reserved for purges");
            }
            Err(_) => {}
        }
        if was_full && !is_full {
            tracing::info!("the disk has space for the log again");
        }
    }

    /// Completes a durable batch: updates the index, runs callbacks and removes freed segments.
    fn finish(
        &mut self,
        mut pending: PendingBatch,
        write: BatchWrite,
        unreadable: Vec<(ReplicaId, Error)>,
    ) {
        let shared = self.shared.clone();
        let freed = {
            let mut state = shared.state.lock();
            state.durable_seq = pending.ops.last().expect("a batch has operations").seq;
            if pending.advances_start {
                state.log_start_durable = pending.log_start;
            }
            let batch = self.next_batch - 1;
            // An empty last batch does not count, because probes overwrite it.
            let durable = batch - u64::from(self.last_empty.is_some());
            shared.durable_batch.store(durable, Ordering::Release);
            for written in &write.records {
                state.index.set_location(written, batch);
            }
            state.index.evict();
            state.in_flight_bytes = 0;
            if let Some(used) = state.segments.get_mut(&self.active.number) {
                used.used = self.offset;
            }
            state.waits_for_space = false;
            for (replica, error) in unreadable {
                mark_damaged(&mut state, replica, &error);
            }
            let options = &shared.options;
            let earned = cleaner::update_credit(&mut state, &pending.ops, write.bytes, options);
            cleaner::advance(&mut state, earned, options)
        };
        complete(take_callbacks(&mut pending.ops), &Ok(()));
        self.remove_segments(&freed);
        self.closer.advance(freed, write.bytes, &shared, &self.exec);
        self.reserve_spare();
    }

    fn remove_segments(&self, freed: &[Segment]) {
        if freed.is_empty() {
            return;
        }
        let shared = &self.shared;
        if self.failpoint(Failpoint::LogFree).is_err() {
            return;
        }
        let mut removed = freed.iter().try_for_each(|segment| shared.fs.remove_file(&segment.path));
        if removed.is_ok() {
            removed = shared.fs.sync_dir(&shared.dir);
            shared.state.lock().syncs += 1;
        }
        if let Err(error) = removed {
            // Harmless: the next open removes segments before the log start.
            tracing::warn!(%error, "a freed log segment could not be removed");
        }
    }

    /// Stops the log, fails all pending operations and notifies the node once.
    fn stop(&self, mut pending: PendingBatch, error: Error) {
        let queued = {
            let mut state = self.shared.state.lock();
            state.stopped = Some(error.to_string());
            state.queue_bytes = 0;
            std::mem::take(&mut state.queue)
        };
        (self.shared.options.on_fatal)(&error);
        let error = Err(Arc::new(error));
        complete(take_callbacks(&mut pending.ops), &error);
        complete(take_callbacks(&mut Vec::from(queued)), &error);
    }
}

/// Starts the next segment from the spare, or else from the remaining disk space.
fn begin_segment(
    shared: &LogShared,
    spare: Option<Spare>,
    header: SegmentHeader,
    needed: u64,
) -> io::Result<Segment> {
    let (fs, dir) = (&*shared.fs, &shared.dir);
    let full_len = align(shared.options.segment_bytes).max(needed);
    if let Some(spare) = spare.or_else(|| Spare::reserve(fs, dir, full_len).ok()) {
        match spare.activate(fs, dir, header, needed, || shared.state.lock().syncs += 1) {
            // The spare is too small, or preallocation has no effect (see `wait_for_space`).
            Err(error) if is_full(&error) => drop(spare.release(fs)),
            // Another process deleted the spare during a failed start.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            activated => return activated,
        }
    }
    let create = |capacity, headroom| {
        check_space(fs, dir, capacity, headroom)?;
        Segment::create(fs, dir, header, capacity)
    };
    match create(full_len, full_len) {
        Err(error) if is_full(&error) => create((full_len / SHORT_DIVISOR).max(needed), 0),
        created => created,
    }
}

/// Guard that stops the log if a step panics.
struct StopOnPanic(Arc<LogShared>);

impl Drop for StopOnPanic {
    /// Fails queued operations after a writer panic, as they would never complete. The outcome of
    /// the batch in flight is unknown, and its callbacks are dropped.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let error = Error::Stopped { why: "the log writer panicked".to_owned() };
        let queued = {
            let mut state = self.0.state.lock();
            state.stopped = Some("the log writer panicked".to_owned());
            std::mem::take(&mut state.queue)
        };
        (self.0.options.on_fatal)(&error);
        complete(take_callbacks(&mut Vec::from(queued)), &Err(Arc::new(error)));
    }
}

/// Marks a replica as recovering after one of its records proved unreadable at run time.
pub(crate) fn mark_damaged(state: &mut LogState, replica: ReplicaId, error: &Error) {
    let healthy = state.index.replicas.get(&replica).is_some_and(|log| log.damage.is_none());
    if healthy {
        tracing::error!(%replica, %error, "a replica has lost log data and is recovering");
        set_damaged(state, Damage::from_error(replica, error));
    }
}

/// Marks a replica as recovering in the index and queues the record.
pub(crate) fn set_damaged(state: &mut LogState, damage: Damage) {
    let seq = state.next_seq();
    state.push_internal(damage.replica, Change::Damaged(damage.encode()), seq);
    state.index.set_damage(damage, seq);
}

/// Takes the callbacks out, in order.
fn take_callbacks(ops: &mut [LogOp]) -> Vec<Done> {
    ops.iter_mut().filter_map(|op| op.done.take()).collect()
}

fn complete(callbacks: Vec<Done>, outcome: &Result<(), Arc<Error>>) {
    for done in callbacks {
        done(outcome.clone());
    }
}
