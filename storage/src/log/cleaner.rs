//! Implements the log cleaner: chooses segments to delete and live records to copy forward. The
//! writer does the I/O.
//!
//! A segment is free when neither it nor an earlier one holds a live record. Segments are deleted
//! oldest first. Truncations and purges affect only records in the same or earlier segments, so
//! they need no copies.
//!
//! The index may be ahead of the disk, so deletion takes three steps. First, everything queued when
//! the segment became free must be durable. Then a batch records the new `log_start`, which lets
//! recovery distinguish a missing segment from a freed one. Once that batch is durable, the file is
//! removed.
//!
//! A copy goes through the queue like any other operation. It holds the records that were live when
//! it was queued, follows all earlier operations, and never truncates on replay, so it cannot
//! resurrect what a later operation removed. The rule above frees the old record after the copy is
//! durable.
//!
//! Callers' batches earn the credit that copies spend. Write amplification is thus at most 2, and
//! an idle log copies nothing, for any segment and record size. Two cases need no credit: nearly
//! free segments on a full disk, and the segments that `Log::free_before` names.
//!
//! Callers wait for the copy in their batch, which often has to be read from disk first. So a copy
//! is about as large as what callers wrote in the batch before it, however much credit is saved, but
//! at least `STEP_BYTES_MIN`. A full disk takes whole steps, and so does `Log::free_before` while
//! no caller writes.

use bytes::{BufMut, Bytes, BytesMut};

use super::index::{Damage, Location, ReplicaLog, Slot, Stored};
use super::queue::{Change, LogOp, LogState, Rewrite};
use super::record::{BLOCK, Kind, ReplicaId};
use super::segment::Segment;
use crate::options::LogOptions;

/// The cleaner shortens a long log only if at most a quarter of it is live. Otherwise a log full of
/// live data would copy itself forever.
const LIVE_DIVISOR: u64 = 4;

/// Size of a copy when callers write less. Each copy may cost a sync, so it must not be tiny.
const STEP_BYTES_MIN: u64 = 256 << 10;

/// Advances `log_start` and queues copies; runs after each batch, which has `earned` some credit.
/// Returns the segments to remove.
pub(crate) fn advance(state: &mut LogState, earned: u64, options: &LogOptions) -> Vec<Segment> {
    if let Some((planned, seq)) = state.log_start_planned
        && seq <= state.durable_seq
    {
        state.log_start = state.log_start.max(planned);
        state.log_start_planned = None;
    }
    if state.rewrite_seq.is_some_and(|seq| seq <= state.durable_seq) {
        state.rewrite_seq = None;
    }
    let newest = *state.segments.keys().next_back().expect("there is always an active segment");
    let needed = state.index.live.oldest().map_or(newest, |oldest| oldest.min(newest));
    if needed > state.log_start && state.log_start_planned.is_none() {
        if state.durable_seq == state.last_seq {
            state.log_start = needed;
        } else {
            state.log_start_planned = Some((needed, state.last_seq));
        }
    }
    queue_rewrite(state, earned, options, newest);
    if state.log_start > state.log_start_durable && state.queue.is_empty() {
        // No other batch is queued that could record the new log start.
        let seq = state.next_seq();
        state.push_internal(ReplicaId(0), Change::Probe, seq);
    }
    let kept = state.segments.split_off(&state.log_start_durable);
    let freed = std::mem::replace(&mut state.segments, kept);
    freed.into_values().map(|used| used.segment).collect()
}

/// Updates the copy credit for a batch of `batch_bytes`: callers' bytes add, copies subtract.
/// Returns the callers' bytes.
pub(crate) fn update_credit(
    state: &mut LogState,
    ops: &[LogOp],
    batch_bytes: u64,
    options: &LogOptions,
) -> u64 {
    let copied: u64 = ops
        .iter()
        .filter_map(|op| match &op.change {
            Change::Rewrite(rewrites) => Some(rewrites),
            _ => None,
        })
        .flatten()
        .map(|rewrite| rewrite.from.record_len())
        .sum();
    let by_callers = ops.iter().any(|op| op.done.is_some());
    let cost = if by_callers { copied } else { batch_bytes };
    let earned = batch_bytes - cost.min(batch_bytes);
    let max = options.log_bytes_target as i64;
    state.copy_credit = (state.copy_credit + earned as i64 - cost as i64).min(max);
    earned
}

fn queue_rewrite(state: &mut LogState, earned: u64, options: &LogOptions, newest: u64) {
    if state.rewrite_seq.is_some() {
        return;
    }
    let Some(oldest) = state.index.live.oldest().filter(|&oldest| oldest < newest) else {
        return;
    };
    let is_requested = oldest < state.free_before;
    let is_worthwhile = if state.full {
        frees_space(state, oldest)
    } else {
        is_requested || state.copy_credit > 0 && should_copy(state, oldest, options)
    };
    if !is_worthwhile {
        return;
    }
    let is_idle = earned == 0 && state.queue.is_empty();
    // On a full disk, each further batch would take space that `frees_space` did not count.
    let is_whole = state.full || is_requested && is_idle;
    let step_bytes = if is_whole { u64::MAX } else { earned.max(STEP_BYTES_MIN) };
    let rewrites = collect_live(state, oldest, step_bytes.min(options.rewrite_step_bytes));
    assert!(!rewrites.is_empty(), "a segment with live bytes has live records");
    let seq = state.next_seq();
    state.rewrite_seq = Some(seq);
    state.push_internal(ReplicaId(0), Change::Rewrite(rewrites), seq);
}

fn should_copy(state: &LogState, oldest: u64, options: &LogOptions) -> bool {
    let log_bytes = state.bytes_on_disk();
    let nearly_free = state.index.live.bytes_in(oldest) <= options.rewrite_small_bytes;
    let too_long = log_bytes > options.log_bytes_target
        && state.index.live.total().saturating_mul(LIVE_DIVISOR) <= log_bytes;
    nearly_free || too_long
}

/// Returns whether copying pays off on a full disk, where no writes earn credit. Copies must leave
/// most of the last segment free and reclaim much more than they use. They all go to the last
/// segment, so none is copied twice.
fn frees_space(state: &LogState, oldest: u64) -> bool {
    let live = state.index.live.bytes_in(oldest).saturating_mul(LIVE_DIVISOR);
    let (_, last) = state.segments.last_key_value().expect("there is always an active segment");
    // Copies may use the segment's last eighth, or a log that ends there could never free anything.
    // Two blocks stay for the batch header and for the batch that records the new log start.
    let space = last.segment.capacity.saturating_sub(last.used + 2 * BLOCK);
    live <= space.max(state.space_in_last()) && live <= state.segments[&oldest].segment.capacity
}

/// Collects a segment's live records up to `bytes_max`, but at least one.
fn collect_live(state: &LogState, segment: u64, bytes_max: u64) -> Vec<Rewrite> {
    let mut copies = CopySet { rewrites: Vec::new(), segment, bytes: 0, bytes_max };
    for (&id, stored) in &state.index.destroyed {
        copies.add_stored(id, Kind::Destroy, 0, stored, |()| Bytes::new());
    }
    for (&id, replica) in &state.index.replicas {
        copies.add_replica(id, replica);
    }
    copies.rewrites
}

struct CopySet {
    rewrites: Vec<Rewrite>,
    segment: u64,
    bytes: u64,
    bytes_max: u64,
}

impl CopySet {
    fn add_replica(&mut self, id: ReplicaId, replica: &ReplicaLog) {
        self.add_stored(id, Kind::Create, replica.created.value, &replica.created, |_| {
            Bytes::new()
        });
        if let Some(vote) = &replica.vote {
            self.add_stored(id, Kind::Vote, 0, vote, Bytes::clone);
        }
        if let Some(committed) = &replica.committed {
            self.add_stored(id, Kind::Committed, 0, committed, Bytes::clone);
        }
        if let Some(purged) = &replica.purged {
            let copy = |purged: &(u64, [u8; 16])| Bytes::copy_from_slice(&purged.1);
            self.add_stored(id, Kind::Purge, purged.value.0, purged, copy);
        }
        if let Some(damage) = &replica.damage {
            let copy = |damage: &Damage| Bytes::from(damage.encode());
            self.add_stored(id, Kind::Damaged, 0, damage, copy);
        }
        if replica.entries_live.bytes_in(self.segment) == 0 {
            return;
        }
        for (at, slot) in replica.entries.iter().enumerate() {
            if self.is_full() {
                return;
            }
            if let Some(location) =
                slot.location.filter(|location| location.segment == self.segment)
            {
                let (index, seq) = (replica.first + at as u64, slot.seq);
                self.add(id, Kind::Entry, index, seq, location, entry_body(slot));
            }
        }
    }

    fn add_stored<T>(
        &mut self,
        id: ReplicaId,
        kind: Kind,
        index: u64,
        stored: &Stored<T>,
        body: impl FnOnce(&T) -> Bytes,
    ) {
        if let Some(location) = stored.location.filter(|location| location.segment == self.segment)
        {
            self.add(id, kind, index, stored.seq, location, Some(body(&stored.value)));
        }
    }

    fn add(
        &mut self,
        replica: ReplicaId,
        kind: Kind,
        index: u64,
        seq: u64,
        from: Location,
        body: Option<Bytes>,
    ) {
        if !self.is_full() {
            self.bytes += u64::from(from.body_len);
            self.rewrites.push(Rewrite { replica, kind, index, seq, from, body });
        }
    }

    fn is_full(&self) -> bool {
        !self.rewrites.is_empty() && self.bytes >= self.bytes_max
    }
}

/// Builds an entry's record body if its payload is cached.
fn entry_body(slot: &Slot) -> Option<Bytes> {
    let payload = slot.payload.as_ref()?;
    let mut body = BytesMut::with_capacity(16 + payload.len());
    body.put_slice(&slot.id);
    body.put_slice(payload);
    Some(body.freeze())
}
