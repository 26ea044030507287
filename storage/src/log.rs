//! Provides the API of the node's shared Raft log, with its preconditions and limits. It has no
//! Raft logic and no timer, and calls never wait for the writer.
//!
//! A mutating call becomes visible to readers immediately, is queued for the single writer, and
//! returns. Its `done` callback runs once it is durable. The durable state is always a prefix of
//! the queue, across all replicas.
//!
//! Backpressure: appenders wait for [`Log::has_queue_space`], that is, until at most
//! `LogOptions::queue_bytes` are queued. Raft treats a rejected append as a broken log, so
//! rejection (`Overloaded`, or `Full` on a full disk) is the last resort. `append` is rejected at
//! 16 times that limit, because many callers can pass the check at once. Other operations are small
//! and needed for recovery, and are rejected at 24 times. A rejected call changes nothing.
//!
//! The marker that proves the last batch durable is written by the next batch or by [`Log::probe`],
//! which the node calls periodically to check its disk.
//!
//! A failed write or sync is final: the log stops and reports the failure once.

mod record;
mod segment;
mod cache;
mod index;
mod queue;
mod spare;
mod cleaner;
mod closer;
mod drafts;
mod writer;
mod replay;
mod scan;
mod recovery;
mod old_segments;
#[doc(hidden)]
pub mod testing;

use std::fmt;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use coracle_storage_env::exec::{Exec, Wake};
use coracle_storage_env::fs::Fs;

use crate::encryption::TAG_BYTES;
use crate::error::Error;
use crate::options::LogOptions;
use index::{Location, OpSeq, ReplicaLog, SLOT_BYTES};
use queue::{Change, LogOp, LogShared, LogState};
use segment::Segment;
use spare::Spare;

pub use coracle_storage_env::ReplicaId;
pub use index::Damage;
pub use queue::Done;
pub use record::LogEntry;
pub use recovery::Recovery;

/// Quarters of the last segment that entries may fill on a full disk.
const ENTRY_QUARTERS: u64 = 2;
/// The same limit for the first entries of a new leader, without which its group cannot read.
const FIRST_ENTRY_QUARTERS: u64 = 3;

/// Per-operation overhead charged against the queue limit. It covers an entry's header, id and tag.
const OP_BYTES: u64 = 64;
/// Upper limit of the size settings: offsets within a batch are 32 bits wide.
const BATCH_BYTES_MAX: u64 = 1 << 30;

/// A node's log. Cheap to clone; the writer exits when the last clone is dropped.
#[derive(Clone)]
pub struct Log {
    shared: Arc<LogShared>,
    wake: Wake,
}

/// Log state of one replica.
#[derive(Clone, Eq, PartialEq, Debug, Default)]
pub struct ReplicaLogState {
    /// The newest vote.
    pub vote: Option<Bytes>,
    /// The newest committed position. Only a hint: after a crash it may be older or missing.
    pub committed: Option<Bytes>,
    /// Index and id of the last purged entry.
    pub purged: Option<(u64, [u8; 16])>,
    /// The last entry; the purge position when there is none.
    pub last: Option<(u64, [u8; 16])>,
    /// Index of the first entry; without entries, the next index if known.
    pub first_index: u64,
    /// Bytes of the entries' payloads.
    pub bytes: u64,
}

/// Log space that one replica keeps from being freed.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub struct SegmentPin {
    /// The replica.
    pub replica: ReplicaId,
    /// The oldest segment with entries of the replica.
    pub oldest_segment: u64,
    /// Bytes of its entries' records.
    pub live_bytes: u64,
}

/// Log statistics, for metrics and flush decisions.
#[derive(Clone, Eq, PartialEq, Debug)]
pub struct LogStats {
    /// Bytes of all segment files.
    pub bytes_on_disk: u64,
    /// Bytes of records that are still needed.
    pub live_bytes: u64,
    /// Number of segment files.
    pub segments: usize,
    /// The oldest segment.
    pub oldest_segment: u64,
    /// Bytes of cached payloads.
    pub cache_bytes: u64,
    /// Index memory, excluding payloads: [`Log::ENTRY_INDEX_BYTES`] per entry.
    pub index_bytes: u64,
    /// Bytes queued for the writer.
    pub queue_bytes: u64,
    /// Duration of the last sync.
    pub last_sync: Duration,
    /// The disk has no space for another segment; the last one is reserved for records that free
    /// the log.
    pub full: bool,
    /// The last segment is full too, so the queue is blocked. False while the disk hangs.
    pub waits_for_space: bool,
    /// Replicas with entries on disk, in the order of their ids.
    pub pins: Vec<SegmentPin>,
}

/// Selector of the queue limit for an operation.
enum OpClass {
    Append,
    /// Small, rare, and needed for recovery.
    Control,
}

/// An entry to read: cached, or only on disk.
enum EntrySource {
    Cached(LogEntry),
    OnDisk(u64, Segment, Location),
}

impl Log {
    /// Memory per unpurged entry, excluding its payload.
    pub const ENTRY_INDEX_BYTES: u64 = SLOT_BYTES;

    /// Opens the log in `dir`, creating what is missing, and starts its writer.
    ///
    /// Everything that `Recovery` and `state` report is durable when it returns. Fails with
    /// `Format` if a newer release wrote the log. `Io` and `Full` discard nothing and can be
    /// retried. A full disk fails only a new log.
    pub fn open(
        fs: Arc<dyn Fs>,
        exec: Arc<dyn Exec>,
        dir: &Path,
        options: LogOptions,
    ) -> Result<(Log, Recovery), Error> {
        check_options(&options)?;
        let (mut writer, recovery) = recovery::open(fs, &exec, dir, options)?;
        let shared = writer.shared.clone();
        let wake = exec.worker("raft-log", Box::new(move || writer.step()));
        // The log cleaner may have queued work.
        wake.wake();
        Ok((Log { shared, wake }, recovery))
    }

    /// Releases the spare segment so that the node can start on a completely full disk. Returns
    /// whether it did. Call it before opening the log, and only as the owner of the data directory.
    pub fn release_spare(fs: &dyn Fs, dir: &Path) -> bool {
        Spare::release_for_startup(fs, dir).unwrap_or(false)
    }

    /// Creates a replica. Fails with `Invalid` if it exists or existed: ids are never reused.
    pub fn create(&self, replica: ReplicaId, done: Done) {
        self.submit(replica, OP_BYTES, done, OpClass::Control, |state, seq| {
            if state.index.destroyed.contains_key(&replica) {
                return Err(Error::invalid(format!("replica {replica} was destroyed")));
            }
            if state.index.replicas.contains_key(&replica) {
                return Err(Error::invalid(format!("replica {replica} exists")));
            }
            state.index.create(replica, seq);
            Ok(Change::Create)
        });
    }

    /// Permanently removes a replica, even a recovering one. A tombstone stays until
    /// [`Log::forget`], so that a late message cannot revive it.
    pub fn destroy(&self, replica: ReplicaId, done: Done) {
        self.submit(replica, OP_BYTES, done, OpClass::Control, |state, seq| {
            if !state.index.replicas.contains_key(&replica) {
                return Err(Error::UnknownReplica(replica));
            }
            state.index.destroy(replica, seq);
            Ok(Change::Destroy)
        });
    }

    /// Returns whether the replica has a tombstone.
    pub fn was_destroyed(&self, replica: ReplicaId) -> Result<bool, Error> {
        let state = self.shared.state.lock();
        state.check_open()?;
        Ok(state.index.destroyed.contains_key(&replica))
    }

    /// Returns the replicas with tombstones, sorted by id.
    pub fn destroyed(&self) -> Vec<ReplicaId> {
        self.shared.state.lock().index.destroyed.keys().copied().collect()
    }

    /// Removes a replica's tombstone. Call it only when nothing in the cluster can refer to the
    /// replica any more.
    pub fn forget(&self, replica: ReplicaId, done: Done) {
        self.submit(replica, OP_BYTES, done, OpClass::Control, |state, _| {
            if !state.index.destroyed.contains_key(&replica) {
                return Err(Error::invalid(format!("replica {replica} was not destroyed")));
            }
            state.index.forget(replica);
            Ok(Change::Forget)
        });
    }

    /// Appends entries. They can be read when it returns, and are durable when `done` is called
    /// with Ok.
    ///
    /// Fails with `Invalid` if they do not follow the last entry (or the purge position) or one is
    /// too large. Over the queue limit it fails with `Overloaded`, or `Full` on a full disk.
    pub fn append(&self, replica: ReplicaId, mut entries: Vec<LogEntry>, done: Done) {
        let entry_bytes = |entry: &LogEntry| entry.payload.len() as u64 + OP_BYTES;
        let bytes = OP_BYTES + entries.iter().map(entry_bytes).sum::<u64>();
        let options = &self.shared.options;
        // Limits apply before sealing, so that plain and encrypted nodes accept the same entries.
        let mut sizes = entries.iter().map(|entry| (entry.index, entry.payload.len() as u64));
        let oversized = sizes.find(|(_, len)| *len > options.entry_bytes);
        if let Some(key) = &options.key {
            for entry in &mut entries {
                entry.payload = key.seal(replica, entry.index, entry.id, &entry.payload);
            }
        }
        self.submit(replica, bytes, done, OpClass::Append, |state, seq| {
            if let Some((index, len)) = oversized {
                let max = options.entry_bytes;
                return Err(Error::invalid(format!(
                    "entry {index} of replica {replica} has {len} bytes, more than {max}"
                )));
            }
            if bytes > options.queue_bytes {
                let max = options.queue_bytes;
                return Err(Error::invalid(format!(
                    "an append of {bytes} bytes exceeds the queue limit of {max} bytes"
                )));
            }
            check_contiguous(state.replica(replica)?, replica, &entries)?;
            state.index.append(replica, &entries, seq);
            Ok(if entries.is_empty() { Change::Barrier } else { Change::Append(entries) })
        });
    }

    /// Returns the size of the largest payload that [`Log::append`] accepts.
    pub fn entry_bytes_max(&self) -> u64 {
        self.shared.options.entry_bytes
    }

    /// Returns whether at most `LogOptions::queue_bytes` are queued, so that an append may proceed.
    /// Also true once the log has stopped, so that waiters get the error.
    pub fn has_queue_space(&self) -> bool {
        let state = self.shared.state.lock();
        state.queue_bytes <= self.shared.options.queue_bytes || state.check_open().is_err()
    }

    /// Returns whether callers should append entries. On a full disk it is false once half of the
    /// last segment is used: the rest is for purges, which free the log, votes, and entries in
    /// flight. Advisory only. Also true once the log has stopped.
    pub fn accepts_entries(&self) -> bool {
        let state = self.shared.state.lock();
        // A short segment on a full disk holds overflow. If it admitted entries, they could overflow
        // it again, segment after segment, and use up the space that a restart needs.
        let capacity = state.segments.last_key_value().map_or(0, |(_, last)| last.segment.capacity);
        let is_overflow = state.full && capacity < self.shared.options.segment_bytes;
        state.accepts_entries(ENTRY_QUARTERS) && !is_overflow || state.check_open().is_err()
    }

    /// Returns whether to append a new leader's first entries, which reads depend on. On a full
    /// disk they may use another quarter of the last segment. False if `bytes` do not fit there: a
    /// new segment would use space that a restart needs, or block the log for all replicas.
    pub fn accepts_first_entries(&self, bytes: u64) -> bool {
        let state = self.shared.state.lock();
        let fits = !state.full || state.pending_bytes() + bytes <= state.space_in_last();
        state.accepts_entries(FIRST_ENTRY_QUARTERS) && fits || state.check_open().is_err()
    }

    /// Replaces the replica's vote.
    pub fn save_vote(&self, replica: ReplicaId, vote: Bytes, done: Done) {
        let bytes = OP_BYTES + vote.len() as u64;
        let max = self.shared.options.entry_bytes;
        self.submit(replica, bytes, done, OpClass::Control, |state, seq| {
            state.replica(replica)?;
            if vote.len() as u64 > max {
                return Err(Error::invalid(format!("the vote exceeds {max} bytes")));
            }
            state.index.set_vote(replica, vote.clone(), seq);
            Ok(Change::Vote(vote))
        });
    }

    /// Removes all entries after `last_kept`; None removes all entries. The purge position stays.
    pub fn truncate_after(&self, replica: ReplicaId, last_kept: Option<u64>, done: Done) {
        self.submit(replica, OP_BYTES, done, OpClass::Control, |state, _| {
            let log = state.replica(replica)?;
            let from = last_kept.map_or(0, |last| last.saturating_add(1));
            if log.entries.is_empty() || log.end() <= from {
                return Ok(Change::Barrier);
            }
            state.index.truncate(replica, from);
            Ok(Change::Truncate(from))
        });
    }

    /// Removes all entries up to `upto_index` and records its id. After a snapshot the index may be
    /// past the last entry; the next append then follows it. Has no effect at or before an earlier
    /// purge. Disk space is reclaimed later.
    pub fn purge(&self, replica: ReplicaId, upto_index: u64, upto_id: [u8; 16], done: Done) {
        self.submit(replica, OP_BYTES, done, OpClass::Control, |state, seq| {
            let log = state.replica(replica)?;
            if log.purged().is_some_and(|(purged, _)| upto_index <= purged) {
                return Ok(Change::Barrier);
            }
            if upto_index == u64::MAX || !log.entries.is_empty() && upto_index + 1 < log.first {
                let first = log.first;
                return Err(Error::invalid(format!(
                    "a purge of replica {replica} up to {upto_index} leaves a gap before {first}"
                )));
            }
            state.index.purge(replica, (upto_index, upto_id), seq);
            Ok(Change::Purge(upto_index, upto_id))
        });
    }

    /// Records the committed position as a hint for the next start. It is piggybacked on a later
    /// batch and has no callback. Ignored for unknown replicas and above the entry size limit.
    pub fn save_committed(&self, replica: ReplicaId, committed: Bytes) {
        let mut state = self.shared.state.lock();
        let fits = committed.len() as u64 <= self.shared.options.entry_bytes;
        if state.check_open().is_ok() && state.replica(replica).is_ok() && fits {
            let seq = state.next_seq();
            state.index.set_committed(replica, committed, seq);
            state.committed_dirty.insert(replica);
        }
    }

    /// Returns the vote, positions and size of a replica's log.
    pub fn state(&self, replica: ReplicaId) -> Result<ReplicaLogState, Error> {
        let state = self.shared.state.lock();
        state.check_open()?;
        let log = state.replica(replica)?;
        let first_index = match (log.entries.is_empty(), log.purged()) {
            (false, _) => log.first,
            (true, Some((purged, _))) => purged + 1,
            (true, None) => 0,
        };
        Ok(ReplicaLogState {
            vote: log.vote.as_ref().map(|stored| stored.value.clone()),
            committed: log.committed.as_ref().map(|stored| stored.value.clone()),
            purged: log.purged(),
            last: log.last(),
            first_index,
            bytes: log.payload_bytes.saturating_sub((log.entries.len() * self.tag_bytes()) as u64),
        })
    }

    /// Reads consecutive entries of `range`, from the first that exists, up to `bytes_max` but at
    /// least one. Reads from disk on a cache miss.
    ///
    /// Fails with `Corruption` if a record is damaged; the replica is then recovering.
    pub fn read(
        &self,
        replica: ReplicaId,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, Error> {
        let sources = self.sources(replica, range, bytes_max)?;
        let entries = sources.into_iter().map(|source| self.fetch(replica, source));
        self.unseal(replica, entries.collect::<Result<_, _>>()?)
    }

    /// Reads like [`Log::read`], but returns `None` on a cache miss. For callers that must not
    /// block.
    pub fn read_cached(
        &self,
        replica: ReplicaId,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Option<Vec<LogEntry>>, Error> {
        let cached = |source| match source {
            EntrySource::Cached(entry) => Some(entry),
            EntrySource::OnDisk(..) => None,
        };
        let entries: Option<_> =
            self.sources(replica, range, bytes_max)?.into_iter().map(cached).collect();
        entries.map(|entries| self.unseal(replica, entries)).transpose()
    }

    /// Decrypts the entries of an encrypted log, which the cache holds as they are on disk.
    fn unseal(
        &self,
        replica: ReplicaId,
        mut entries: Vec<LogEntry>,
    ) -> Result<Vec<LogEntry>, Error> {
        let Some(key) = &self.shared.options.key else { return Ok(entries) };
        for LogEntry { index, id, payload } in &mut entries {
            let Some(plain) = key.open(replica, *index, *id, payload) else {
                let why = format!("entry {index} of replica {replica} fails authentication");
                let error = Error::corruption(&self.shared.dir, 0, why);
                self.mark_damaged(replica, &error);
                return Err(error);
            };
            *payload = plain;
        }
        Ok(entries)
    }

    /// Returns the bytes of each stored payload that callers do not see.
    fn tag_bytes(&self) -> usize {
        if self.shared.options.key.is_some() { TAG_BYTES } else { 0 }
    }

    fn mark_damaged(&self, replica: ReplicaId, error: &Error) {
        writer::mark_damaged(&mut self.shared.state.lock(), replica, error);
        self.wake.wake();
    }

    fn sources(
        &self,
        replica: ReplicaId,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<EntrySource>, Error> {
        let mut sources = Vec::new();
        {
            let state = self.shared.state.lock();
            state.check_open()?;
            let log = state.replica(replica)?;
            let mut bytes = 0;
            for index in range.start.max(log.first)..range.end.min(log.end()) {
                let slot = log.slot(index).expect("the range is clipped to existing entries");
                bytes += (slot.payload_len as usize).saturating_sub(self.tag_bytes());
                if bytes > bytes_max && !sources.is_empty() {
                    break;
                }
                sources.push(match (&slot.payload, slot.location) {
                    (Some(payload), _) => EntrySource::Cached(LogEntry {
                        index,
                        id: slot.id,
                        payload: payload.clone(),
                    }),
                    (None, location) => {
                        let location = location.expect("an unwritten entry is cached");
                        let used = state.segments.get(&location.segment);
                        let used = used.expect("a segment with live records is kept");
                        EntrySource::OnDisk(index, used.segment.clone(), location)
                    }
                });
            }
        }
        Ok(sources)
    }

    fn fetch(&self, replica: ReplicaId, source: EntrySource) -> Result<LogEntry, Error> {
        let (index, segment, location) = match source {
            EntrySource::Cached(entry) => return Ok(entry),
            EntrySource::OnDisk(index, segment, location) => (index, segment, location),
        };
        let body = segment.read_body(location.body_offset(), location.body_len, location.body_crc);
        if let Err(error @ Error::Corruption { .. }) = &body {
            self.mark_damaged(replica, error);
        }
        let body = Bytes::from(body?);
        let (id, _) = record::split_id(&body).expect("an entry's record holds an id");
        Ok(LogEntry { index, id, payload: body.slice(16..) })
    }

    /// Returns the id of the entry or purge position at `index`, if any.
    pub fn id_at(&self, replica: ReplicaId, index: u64) -> Result<Option<[u8; 16]>, Error> {
        let state = self.shared.state.lock();
        state.check_open()?;
        let log = state.replica(replica)?;
        let purged = log.purged().filter(|(purged, _)| *purged == index);
        Ok(log.slot(index).map(|slot| slot.id).or(purged.map(|(_, id)| id)))
    }

    /// Returns the number of completed syncs, and the duration of the last batch's.
    pub fn syncs(&self) -> (u64, Duration) {
        let state = self.shared.state.lock();
        (state.syncs, state.last_sync)
    }

    /// Returns statistics of the whole log.
    pub fn stats(&self) -> LogStats {
        let state = self.shared.state.lock();
        LogStats {
            bytes_on_disk: state.bytes_on_disk(),
            live_bytes: state.index.live.total(),
            segments: state.segments.len(),
            oldest_segment: state.segments.keys().next().copied().unwrap_or(0),
            cache_bytes: state.index.cache.bytes(),
            index_bytes: state.index.bytes(),
            queue_bytes: state.queue_bytes,
            last_sync: state.last_sync,
            full: state.full,
            waits_for_space: state.is_out_of_space(),
            pins: state.pins().collect(),
        }
    }

    /// Returns the number of the newest batch that is durable and will not be overwritten. It never
    /// decreases, even across restarts: a log that ends before a number it once reported is an
    /// older copy or has lost data.
    pub fn durable_batch(&self) -> u64 {
        self.shared.durable_batch.load(Ordering::Acquire)
    }

    /// Returns the replicas that retain segments, in the order to flush and purge them: oldest
    /// segment first, then most live bytes.
    pub fn pins_by_age(&self) -> Vec<SegmentPin> {
        let mut pins: Vec<SegmentPin> = self.shared.state.lock().pins().collect();
        pins.sort_by_key(|pin| {
            (pin.oldest_segment, std::cmp::Reverse(pin.live_bytes), pin.replica)
        });
        pins
    }

    /// Writes and syncs an empty batch, which checks the disk and marks the previous batch as
    /// durable. Does not grow an idle log.
    pub fn probe(&self, done: Done) {
        self.submit(ReplicaId(0), OP_BYTES, done, OpClass::Control, |_, _| Ok(Change::Probe));
    }

    /// Retries operations that wait for disk space.
    pub fn retry(&self) {
        self.wake.wake();
    }

    /// Stops the writer once the queue is drained. Later calls fail with `Stopped`.
    pub fn close(&self) {
        self.shared.state.lock().closing = true;
        self.wake.wake();
    }

    /// Validates and queues an operation under one lock. On rejection, calls `done` on the caller's
    /// thread.
    fn submit(
        &self,
        replica: ReplicaId,
        bytes: u64,
        done: Done,
        class: OpClass,
        apply: impl FnOnce(&mut LogState, OpSeq) -> Result<Change, Error>,
    ) {
        let queue_bytes = self.shared.options.queue_bytes;
        let bytes_max = match class {
            OpClass::Append => (16 * queue_bytes).saturating_sub(bytes),
            OpClass::Control => 24 * queue_bytes,
        };
        let rejected = {
            let mut state = self.shared.state.lock();
            match state.admit(bytes_max, &self.shared.dir) {
                Err(error) => Some((done, error)),
                Ok(()) => {
                    // A rejection skips a sequence number, which is harmless: they only have to
                    // increase.
                    let seq = state.next_seq();
                    match apply(&mut state, seq) {
                        Ok(change) => {
                            state.push(LogOp { seq, replica, change, bytes, done: Some(done) });
                            None
                        }
                        Err(error) => Some((done, error)),
                    }
                }
            }
        };
        match rejected {
            Some((done, error)) => done(Err(Arc::new(error))),
            None => self.wake.wake(),
        }
    }
}

impl LogState {
    /// Fails if the log is stopped or more than `bytes_max` are queued.
    fn admit(&self, bytes_max: u64, dir: &Path) -> Result<(), Error> {
        self.check_open()?;
        if self.queue_bytes <= bytes_max {
            return Ok(());
        }
        if self.full {
            return Err(Error::Full { path: dir.to_path_buf() });
        }
        let why = format!("{} bytes are queued for the log writer", self.queue_bytes);
        Err(Error::Overloaded { why })
    }

    fn check_open(&self) -> Result<(), Error> {
        match &self.stopped {
            Some(why) => Err(Error::Stopped { why: why.clone() }),
            None if self.closing => Err(Error::Stopped { why: "the log was closed".to_owned() }),
            None => Ok(()),
        }
    }

    /// Returns the replica unless it is unknown or recovering.
    fn replica(&self, replica: ReplicaId) -> Result<&ReplicaLog, Error> {
        let log = self.index.replicas.get(&replica).ok_or(Error::UnknownReplica(replica))?;
        match &log.damage {
            Some(damage) => Err(damage.value.error()),
            None => Ok(log),
        }
    }

    fn pins(&self) -> impl Iterator<Item = SegmentPin> + '_ {
        self.index.replicas.iter().filter_map(|(&replica, log)| {
            let oldest_segment = log.entries_live.oldest()?;
            Some(SegmentPin { replica, oldest_segment, live_bytes: log.entries_live.total() })
        })
    }
}

/// Checks that `entries` continue the replica's log without a gap.
fn check_contiguous(
    log: &ReplicaLog,
    replica: ReplicaId,
    entries: &[LogEntry],
) -> Result<(), Error> {
    let mut expected = match (log.entries.is_empty(), log.purged()) {
        (false, _) => Some(log.end()),
        (true, Some((purged, _))) => Some(purged + 1),
        (true, None) => None,
    };
    for entry in entries {
        let index = entry.index;
        if expected.is_some_and(|expected| expected != index) || index == u64::MAX {
            let wanted =
                expected.map_or("a valid index".to_owned(), |expected| expected.to_string());
            return Err(Error::invalid(format!(
                "entry {index} of replica {replica} is out of sequence: expected {wanted}"
            )));
        }
        expected = Some(index + 1);
    }
    Ok(())
}

fn check_options(options: &LogOptions) -> Result<(), Error> {
    let rules = [
        (options.segment_bytes >= 2 * record::BLOCK, "segment_bytes must be at least 8 KiB"),
        (options.segment_bytes <= BATCH_BYTES_MAX, "segment_bytes must be at most 1 GiB"),
        (options.batch_bytes <= BATCH_BYTES_MAX, "batch_bytes must be at most 1 GiB"),
        (options.queue_bytes <= BATCH_BYTES_MAX, "queue_bytes must be at most 1 GiB"),
        (options.entry_bytes < options.queue_bytes, "queue_bytes must be more than entry_bytes"),
        (
            options.rewrite_step_bytes <= options.batch_bytes,
            "rewrite_step_bytes must be at most batch_bytes",
        ),
    ];
    match rules.iter().find(|(is_valid, _)| !is_valid) {
        Some((_, why)) => Err(Error::invalid(*why)),
        None => Ok(()),
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Log").field("dir", &self.shared.dir).finish_non_exhaustive()
    }
}
