//! Deduplicates writes by request id, using bounded tables of results and watermarks.
//!
//! A request id is in one of three states. *Known*: its result is stored. *Expired*: it is below
//! its client watermark, or was created at or before the eviction watermark. *New*: neither, which
//! guarantees that it was never applied here. The guarantee holds because a result is removed in
//! only two ways:
//!
//! - The client reports that it needs no results below a sequence. This *client watermark* is
//!   stored, and lower sequences are refused from then on.
//! - The result is evicted, oldest first, and the *eviction watermark* rises to its creation time.
//!   A client watermark is evicted like the client's newest result, so the eviction watermark then
//!   covers it.
//!
//! Creation times, watermarks and the time used for ageing (the group clock, raised to the leader
//! timestamp) are replicated, so all replicas evict the same records at the same entry. Replicas
//! with different values of the constants below would diverge: changing one requires a new command
//! format version.
//!
//! The `ResultAge` index orders results and client watermarks by creation time. A client watermark
//! is indexed at the end of the minute of the client's newest request, so a busy client moves it
//! only once a minute.

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};
use coracle_storage::state::{Key, Kind, Overlay, View, key};
use coracle_storage::{Error, Mutant};

use crate::command::RequestId;
use crate::wire::{Malformed, Reader};

mod recent;

use recent::{Recent, Stored};

/// Results per group: one minute of 3,300 writes/s from clients that never advance their watermark
/// (others leave very few). Beyond it the oldest are evicted; if all are younger than
/// [`AGE_MS_MIN`], new writes are refused as overload.
pub const RESULTS_MAX: u64 = 200_000;
/// Bytes of results per group. A typical result takes about 150 bytes, so the count limit is
/// reached first; a thousand failed conditions take 13 KB. Enforced like [`RESULTS_MAX`].
pub const RESULT_BYTES_MAX: u64 = 64 << 20;
/// Client watermarks per group. Each is about the size of a result, and an application that creates
/// a client per write leaves one per write. Enforced like [`RESULTS_MAX`], for new clients.
pub const MARKS_MAX: u64 = 200_000;
/// Dedup state that an absorbed group may have. It is copied in one batch, which blocks the
/// absorbing group's reads. A quarter of the limits, so it fits if that group uses at most three
/// quarters.
pub const MERGE_MEMORY_MAX: Remembered = Remembered {
    results: RESULTS_MAX / 4,
    result_bytes: RESULT_BYTES_MAX / 4,
    marks: MARKS_MAX / 4,
};
/// Age at which results and client watermarks are evicted even if space is free: twenty times the
/// longest write deadline.
pub const AGE_MS_MAX: u64 = 600_000;
/// Age below which results and client watermarks are never evicted, so retries within it find their
/// result: twice the longest write deadline.
pub const AGE_MS_MIN: u64 = 60_000;
/// Maximum lead of a creation time over the group clock; equals the servers' clock bound. Later ids
/// are refused, because they would push the eviction watermark far into the future.
pub const BIRTH_AHEAD_MS_MAX: u64 = 500;

/// Reserved sequence number that denotes the client watermark in the age index.
pub const SEQUENCE_OF_MARK: u64 = u64::MAX;

/// Records removed per scan; a write runs a few scans. More than the two records that a write adds,
/// so cleanup keeps up, and few enough to keep apply fast.
const WORK_MAX: usize = 64;
/// Advance of a client watermark that triggers deleting the results below it. Amortizes one seek
/// over this many writes.
const DROP_STEP: u64 = 64;
/// Span of creation times per scan of the age index. Most records are deleted early, and their
/// tombstones are costly to skip until compaction. So a scan covers one second, or 1/64 of the
/// backlog, and the next resumes from there.
const AGE_STEP_MS: u64 = 1_000;
const MINUTE_MS: u64 = 60_000;
/// Overhead per result: two 25-byte keys, the index value, and the store's overhead.
const RESULT_OVERHEAD_BYTES: u64 = 100;

const FORMAT_VERSION: u8 = 1;

/// The limits as values, so that tests can lower them. Every group uses [`Bounds::DEFAULT`].
#[doc(hidden)]
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Bounds {
    pub results: u64,
    pub result_bytes: u64,
    pub marks: u64,
}

impl Bounds {
    pub const DEFAULT: Bounds =
        Bounds { results: RESULTS_MAX, result_bytes: RESULT_BYTES_MAX, marks: MARKS_MAX };
}

/// Counters and eviction watermark of a group's dedup table. The records themselves are in the
/// store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dedup {
    /// The eviction watermark in milliseconds. Ids created at or before it are refused unless their
    /// result is stored.
    pub floor_ms: u64,
    /// Stored results.
    pub results: u64,
    /// Estimated size of the stored results.
    pub result_bytes: u64,
    /// Stored client watermarks.
    pub marks: u64,
    /// Lower bound of the age index, where the next scan starts.
    oldest_ms: u64,
    bounds: Bounds,
    recent: Recent,
}

/// The size of a group's dedup table.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Remembered {
    /// Stored results.
    pub results: u64,
    /// Estimated size of the stored results.
    pub result_bytes: u64,
    /// Stored client watermarks.
    pub marks: u64,
}

impl Remembered {
    /// Returns whether the table is small enough to be absorbed in a merge.
    pub(crate) fn may_come_along(&self) -> bool {
        self.fits_in(&MERGE_MEMORY_MAX)
    }

    /// Returns whether the table has space for a neighbour's.
    pub(crate) fn has_room_for_another(&self) -> bool {
        self.fits_in(&Remembered {
            results: RESULTS_MAX - MERGE_MEMORY_MAX.results,
            result_bytes: RESULT_BYTES_MAX - MERGE_MEMORY_MAX.result_bytes,
            marks: MARKS_MAX - MERGE_MEMORY_MAX.marks,
        })
    }

    fn fits_in(&self, most: &Remembered) -> bool {
        self.results <= most.results
            && self.result_bytes <= most.result_bytes
            && self.marks <= most.marks
    }
}

/// The classification of a request id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// Never applied here. The caller applies it and calls [`Dedup::remember`], in the same batch.
    New,
    /// Applied before, with this result.
    Known(Bytes),
    /// Too old to know whether it was applied; it is not applied now.
    WindowPassed,
    /// The creation time is ahead of every server's clock.
    BirthBeyondClock,
    /// The table is full and nothing is old enough to evict.
    Overloaded,
}

/// A client's watermark record.
///
/// Invariants:
/// - no result stored since this record was created remains with a sequence in `..dropped_below`
/// - no result of the client was created after `newest_ms`
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
struct Mark {
    lowest_unanswered: u64,
    /// At most `lowest_unanswered`: results below were dropped.
    dropped_below: u64,
    /// End of the minute of the newest creation time. This is the record's key in the age index,
    /// and evicting the record raises the eviction watermark to it.
    newest_ms: u64,
}

impl Default for Dedup {
    fn default() -> Dedup {
        Dedup {
            floor_ms: 0,
            results: 0,
            result_bytes: 0,
            marks: 0,
            oldest_ms: 0,
            bounds: Bounds::DEFAULT,
            recent: Recent::default(),
        }
    }
}

impl Dedup {
    /// Replaces the bounds, for tests. They are not stored.
    #[doc(hidden)]
    pub fn set_bounds(&mut self, bounds: Bounds) {
        self.bounds = bounds;
    }

    /// Returns the table's size.
    pub(crate) fn remembered(&self) -> Remembered {
        let Dedup { results, result_bytes, marks, .. } = *self;
        Remembered { results, result_bytes, marks }
    }

    /// Classifies an id at `now_ms` and, if it is new, frees space for its result. Advances the
    /// client watermark whatever the outcome.
    pub(crate) fn admit(
        &mut self,
        overlay: &mut Overlay,
        id: &RequestId,
        now_ms: u64,
    ) -> Result<Admission, Error> {
        let mark = self.raise_mark(overlay, id)?;
        if mark.is_some_and(|mark| id.sequence < mark.lowest_unanswered) {
            return Ok(Admission::WindowPassed);
        }
        // A client without a watermark has no results.
        let surely_new = mark.is_none() || self.recent.lacks(id.client, id.sequence);
        let has_older = id.lowest_unanswered < id.sequence;
        let forgets =
            Mutant::ForgetsRequestIds.is_in() || (Mutant::ForgetsBesideOlder.is_in() && has_older);
        if !forgets
            && !surely_new
            && let Some(result) = overlay.get(&key::result(id.client, id.sequence, id.birth_ms))?
        {
            return Ok(Admission::Known(result));
        }
        if id.birth_ms > now_ms.saturating_add(BIRTH_AHEAD_MS_MAX) {
            return Ok(Admission::BirthBeyondClock);
        }
        self.evict_aged(overlay, now_ms)?;
        if self.is_full(mark.is_none()) {
            self.drop_answered(overlay, id.client)?;
        }
        if self.is_full(mark.is_none()) {
            self.evict_before(overlay, now_ms.saturating_sub(AGE_MS_MIN))?;
        }
        // Checked after eviction, which may raise the eviction watermark.
        if id.birth_ms <= self.floor_ms {
            return Ok(Admission::WindowPassed);
        }
        if self.is_full(mark.is_none()) {
            return Ok(Admission::Overloaded);
        }
        Ok(Admission::New)
    }

    /// Stores the result of an id that was admitted as new.
    pub(crate) fn remember(
        &mut self,
        overlay: &mut Overlay,
        id: &RequestId,
        result: Bytes,
    ) -> Result<(), Error> {
        assert!(id.sequence != SEQUENCE_OF_MARK, "sequence is reserved for the client watermark");
        let newest_ms = end_of_minute(id.birth_ms);
        let mut mark = match self.mark(overlay, id.client)? {
            Some(mark) => mark,
            None => {
                self.index(id.birth_ms);
                self.marks += 1;
                put_mark_age(overlay, newest_ms, id.client);
                let lowest_unanswered = id.lowest_unanswered;
                let mark = Mark { lowest_unanswered, dropped_below: lowest_unanswered, newest_ms };
                self.recent.learn(id.client, mark, Vec::new());
                self.put_mark(overlay, id.client, mark);
                mark
            }
        };
        if newest_ms > mark.newest_ms {
            overlay.delete_raw(key::result_age(mark.newest_ms, id.client, SEQUENCE_OF_MARK));
            put_mark_age(overlay, newest_ms, id.client);
            mark.newest_ms = newest_ms;
            self.put_mark(overlay, id.client, mark);
        }
        self.put_result(overlay, (id.client, id.sequence, id.birth_ms), result);
        Ok(())
    }

    /// Returns whether there is no space for a new result and, if `mark` is set, a new client
    /// watermark.
    fn is_full(&self, mark: bool) -> bool {
        self.results >= self.bounds.results
            || self.result_bytes >= self.bounds.result_bytes
            || (mark && self.marks >= self.bounds.marks)
    }

    /// Lowers the scan start for a new age index record at `birth_ms` or later.
    fn index(&mut self, birth_ms: u64) {
        let empty = self.results == 0 && self.marks == 0;
        self.oldest_ms = if empty { birth_ms } else { self.oldest_ms.min(birth_ms) };
    }

    /// Advances the client watermark from `id` and returns it. Only storing a result creates a
    /// watermark, so refused writes leave no records.
    fn raise_mark(&mut self, overlay: &mut Overlay, id: &RequestId) -> Result<Option<Mark>, Error> {
        let Some(mut mark) = self.mark(overlay, id.client)? else {
            return Ok(None);
        };
        if id.lowest_unanswered <= mark.lowest_unanswered {
            return Ok(Some(mark));
        }
        mark.lowest_unanswered = id.lowest_unanswered;
        if mark.lowest_unanswered - mark.dropped_below >= DROP_STEP {
            self.drop_below_mark(overlay, id.client, &mut mark)?;
        }
        self.put_mark(overlay, id.client, mark);
        Ok(Some(mark))
    }

    /// Deletes the client's answered results, however few, to free space.
    fn drop_answered(&mut self, overlay: &mut Overlay, client: u64) -> Result<(), Error> {
        let Some(mut mark) = self.mark(overlay, client)? else {
            return Ok(());
        };
        if mark.dropped_below < mark.lowest_unanswered {
            self.drop_below_mark(overlay, client, &mut mark)?;
            self.put_mark(overlay, client, mark);
        }
        Ok(())
    }

    /// Deletes results below the client watermark. The eviction watermark stays, because the client
    /// watermark still refuses their ids.
    fn drop_below_mark(
        &mut self,
        overlay: &mut Overlay,
        client: u64,
        mark: &mut Mark,
    ) -> Result<(), Error> {
        let below = mark.dropped_below..mark.lowest_unanswered;
        let at_hand = self.recent.results(client, below.clone(), WORK_MAX);
        let is_at_hand = at_hand.is_some();
        let found = at_hand.map_or_else(|| stored(overlay, client, below, WORK_MAX), Ok)?;
        let all = found.len() < WORK_MAX;
        mark.dropped_below = mark.lowest_unanswered;
        for Stored { sequence, birth_ms, bytes } in found {
            overlay.delete_raw(key::result(client, sequence, birth_ms));
            overlay.delete_raw(key::result_age(birth_ms, client, sequence));
            self.recent.forget_result(client, (sequence, birth_ms));
            self.forget_result(bytes)?;
            if !all {
                // Results with this sequence and another creation time may remain.
                mark.dropped_below = sequence;
            }
        }
        if all && !is_at_hand && self.recent.may_learn(client, *mark) {
            // Usually runs once per busy client after a restart.
            let left = mark.dropped_below..SEQUENCE_OF_MARK;
            let left = stored(overlay, client, left, recent::LEARNT_MAX + 1)?;
            self.recent.learn(client, *mark, left);
        }
        Ok(())
    }

    fn forget_result(&mut self, bytes: u64) -> Result<(), Error> {
        let left = self.results.checked_sub(1).zip(self.result_bytes.checked_sub(bytes));
        let (results, result_bytes) = left.ok_or_else(|| damaged("result count"))?;
        (self.results, self.result_bytes) = (results, result_bytes);
        Ok(())
    }

    /// Evicts records older than [`AGE_MS_MAX`], scanning a bounded part of the index per call.
    fn evict_aged(&mut self, overlay: &mut Overlay, now_ms: u64) -> Result<(), Error> {
        let horizon = now_ms.saturating_sub(AGE_MS_MAX);
        let behind = horizon.saturating_sub(self.oldest_ms);
        if behind < AGE_STEP_MS || (self.results == 0 && self.marks == 0) {
            return Ok(());
        }
        self.evict_before(overlay, self.oldest_ms.saturating_add(AGE_STEP_MS.max(behind / 64)))
    }

    /// Evicts up to [`WORK_MAX`] of the oldest results and client watermarks created before
    /// `end_ms`.
    fn evict_before(&mut self, overlay: &mut Overlay, end_ms: u64) -> Result<(), Error> {
        if end_ms <= self.oldest_ms {
            return Ok(());
        }
        let range =
            key::result_age(self.oldest_ms, 0, 0).into()..key::result_age(end_ms, 0, 0).into();
        let found = overlay.range(range, WORK_MAX)?;
        let all = found.len() < WORK_MAX;
        self.oldest_ms = end_ms;
        for (physical, age) in found {
            let Some(Key::ResultAge { birth, client, sequence }) = Key::decode(&physical) else {
                return Err(damaged("age index key"));
            };
            overlay.delete_raw(physical);
            if sequence == SEQUENCE_OF_MARK {
                overlay.delete_raw(key::mark(client));
                self.recent.forget(client);
                self.marks = self.marks.checked_sub(1).ok_or_else(|| damaged("marks"))?;
                self.raise_floor(birth);
            } else {
                overlay.delete_raw(key::result(client, sequence, birth));
                self.recent.forget_result(client, (sequence, birth));
                self.forget_result(decode_age(age).map_err(|_| damaged("age index value"))?)?;
                let mark = self.mark(overlay, client)?;
                if mark.is_none_or(|mark| sequence >= mark.lowest_unanswered) {
                    self.raise_floor(birth);
                }
            }
            if !all {
                self.oldest_ms = birth;
            }
        }
        Ok(())
    }

    /// Merges another group's table: the union of results, and the higher client and eviction
    /// watermarks. Then evicts any excess that is old enough at `now_ms`.
    pub(crate) fn unite(
        &mut self,
        overlay: &mut Overlay,
        other: &Dedup,
        view: &dyn View,
        now_ms: u64,
    ) -> Result<(), Error> {
        self.recent = Recent::default();
        let mut cursor = view.seek(Kind::Result.range(), false)?;
        while let Some((physical, result)) = cursor.next()? {
            let Some(Key::Result { client, sequence, birth }) = Key::decode(&physical) else {
                return Err(damaged("a result's key"));
            };
            if overlay.get(&physical)?.is_some() {
                continue;
            }
            self.put_result(overlay, (client, sequence, birth), result);
        }
        let mut cursor = view.seek(Kind::Mark.range(), false)?;
        while let Some((physical, bytes)) = cursor.next()? {
            let Some(Key::Mark { client }) = Key::decode(&physical) else {
                return Err(damaged("a mark's key"));
            };
            let theirs = decode_mark(bytes).map_err(|_| damaged("a mark"))?;
            let mark = match self.mark(overlay, client)? {
                None => {
                    self.index(theirs.newest_ms);
                    self.marks += 1;
                    theirs
                }
                Some(ours) => {
                    let old = key::result_age(ours.newest_ms, client, SEQUENCE_OF_MARK);
                    overlay.delete_raw(old);
                    Mark {
                        lowest_unanswered: ours.lowest_unanswered.max(theirs.lowest_unanswered),
                        // Neither group has results below the lower value.
                        dropped_below: ours.dropped_below.min(theirs.dropped_below),
                        newest_ms: ours.newest_ms.max(theirs.newest_ms),
                    }
                }
            };
            put_mark_age(overlay, mark.newest_ms, client);
            self.put_mark(overlay, client, mark);
        }
        self.raise_floor(other.floor_ms);
        // Otherwise writes would be refused until their incremental evictions had freed enough
        // space.
        let end_ms = now_ms.saturating_sub(AGE_MS_MIN);
        while self.is_full(true) && self.oldest_ms < end_ms {
            self.evict_before(overlay, end_ms)?;
        }
        Ok(())
    }

    /// Stores a new result and its age index record.
    fn put_result(
        &mut self,
        overlay: &mut Overlay,
        (client, sequence, birth_ms): (u64, u64, u64),
        result: Bytes,
    ) {
        let bytes = RESULT_OVERHEAD_BYTES + result.len() as u64;
        self.index(birth_ms);
        self.recent.store(client, Stored { sequence, birth_ms, bytes });
        self.results += 1;
        self.result_bytes += bytes;
        let mut age = BytesMut::with_capacity(9);
        age.put_u8(FORMAT_VERSION);
        age.put_u64(bytes);
        overlay.put_new(key::result_age(birth_ms, client, sequence), age.freeze());
        overlay.put_new(key::result(client, sequence, birth_ms), result);
    }

    fn raise_floor(&mut self, birth_ms: u64) {
        self.floor_ms = self.floor_ms.max(birth_ms);
    }

    fn mark(&self, overlay: &mut Overlay, client: u64) -> Result<Option<Mark>, Error> {
        if let Some(mark) = self.recent.mark(client) {
            return Ok(Some(mark));
        }
        let Some(bytes) = overlay.get(&key::mark(client))? else {
            return Ok(None);
        };
        decode_mark(bytes).map(Some).map_err(|_| damaged("a mark"))
    }

    fn put_mark(&mut self, overlay: &mut Overlay, client: u64, mark: Mark) {
        let mut out = BytesMut::with_capacity(25);
        out.put_u8(FORMAT_VERSION);
        out.put_u64(mark.lowest_unanswered);
        out.put_u64(mark.dropped_below);
        out.put_u64(mark.newest_ms);
        overlay.put_raw(key::mark(client), out.freeze());
        self.recent.set_mark(client, mark);
    }

    /// Returns a working copy for the next batch, moving the cache into it.
    pub(crate) fn for_next_batch(&self) -> Dedup {
        Dedup { recent: self.recent.take(), ..self.clone() }
    }

    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_u8(FORMAT_VERSION);
        out.put_u64(self.floor_ms);
        out.put_u64(self.results);
        out.put_u64(self.result_bytes);
        out.put_u64(self.marks);
        out.put_u64(self.oldest_ms);
    }

    pub(crate) fn get(reader: &mut Reader) -> Result<Dedup, Malformed> {
        format(reader)?;
        Ok(Dedup {
            floor_ms: reader.u64()?,
            results: reader.u64()?,
            result_bytes: reader.u64()?,
            marks: reader.u64()?,
            oldest_ms: reader.u64()?,
            bounds: Bounds::DEFAULT,
            recent: Recent::default(),
        })
    }
}

/// Reads up to `max` of a client's results in a sequence range from the store, in order.
fn stored(
    overlay: &mut Overlay,
    client: u64,
    sequences: Range<u64>,
    max: usize,
) -> Result<Vec<Stored>, Error> {
    let range = key::result(client, sequences.start, 0).into()
        ..key::result(client, sequences.end, 0).into();
    let found = overlay.range(range, max)?.into_iter().map(|(physical, result)| {
        let Some(Key::Result { sequence, birth: birth_ms, .. }) = Key::decode(&physical) else {
            return Err(damaged("a result's key"));
        };
        Ok(Stored { sequence, birth_ms, bytes: RESULT_OVERHEAD_BYTES + result.len() as u64 })
    });
    found.collect()
}

fn end_of_minute(birth_ms: u64) -> u64 {
    (birth_ms / MINUTE_MS * MINUTE_MS).saturating_add(MINUTE_MS - 1)
}

fn decode_mark(bytes: Bytes) -> Result<Mark, Malformed> {
    let mut reader = Reader::new(bytes);
    format(&mut reader)?;
    let mark = Mark {
        lowest_unanswered: reader.u64()?,
        dropped_below: reader.u64()?,
        newest_ms: reader.u64()?,
    };
    reader.end()?;
    Ok(mark)
}

fn put_mark_age(overlay: &mut Overlay, newest_ms: u64, client: u64) {
    let age = key::result_age(newest_ms, client, SEQUENCE_OF_MARK);
    overlay.put_raw(age, Bytes::from_static(&[FORMAT_VERSION]));
}

fn decode_age(bytes: Bytes) -> Result<u64, Malformed> {
    let mut reader = Reader::new(bytes);
    format(&mut reader)?;
    let result_bytes = reader.u64()?;
    reader.end()?;
    Ok(result_bytes)
}

fn format(reader: &mut Reader) -> Result<(), Malformed> {
    if reader.u8()? != FORMAT_VERSION {
        return Err(Malformed("unknown record format version"));
    }
    Ok(())
}

fn damaged(what: &str) -> Error {
    Error::corruption("state".as_ref(), 0, format!("{what} is invalid"))
}
