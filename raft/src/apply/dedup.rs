//! Deduplicates writes by request id, using bounded tables of results and watermarks.
//!
//! A client that gets no response sends its write again, so the group stores each result together
//! with the write. It cannot keep them all. But if it simply dropped old results, a late retry
//! would look new and be applied twice. Let a client increment a counter that is 40:
//!
//! 1. Request 7 makes it 41, and the response is lost. The retry finds the result, and returns 41.
//! 2. Request 8, created at 12:00:05, makes it 42 and reports that all below 8 are answered. Result
//!    7 may now be removed. A delayed copy of request 7 is refused, because it is below 8.
//! 3. The client falls silent. Over ten minutes later, other writes evict result 8, and the group
//!    notes 12:00:05. A retry of request 8 is refused, because it was not created after that time.
//!    The client does not learn the outcome, but the counter stays at 42.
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
//!
//! From active version 7 the table is *shared* (see `shares`). That changes how soon released
//! results are deleted and which new ids are refused, but not which ids are new.

mod recent;
mod shares;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};
use coracle_storage::Error;
use coracle_storage::state::{IndexedBatch, Key, Kind, ResultOp, View, key};
use coracle_storage_env::Mutant;

use super::result::PLAIN_RESULT_BYTES;
use crate::command::RequestId;
use crate::wire::{Malformed, Reader};
use recent::{ClientWatermark, DROP_STEP, DedupCache, ResultInfo};
use shares::{Share, Shares};

pub use shares::RefusedClient;

/// Results per group: one minute of 3,300 writes/s from clients that never advance their watermark
/// (others leave very few). Beyond it the oldest are evicted; if all are younger than
/// [`AGE_MS_MIN`], new writes are refused as overload. One client gets at most half.
pub const RESULTS_MAX: u64 = 200_000;
/// Bytes of results per group. A typical result takes about 150 bytes, so the count limit is
/// reached first; a thousand failed conditions take 13 KB. Enforced like [`RESULTS_MAX`].
pub const RESULT_BYTES_MAX: u64 = 64 << 20;
/// Client watermarks per group. Each is about the size of a result, and an application that creates
/// a client per write leaves one per write. Enforced like [`RESULTS_MAX`], for new clients.
pub const WATERMARKS_MAX: u64 = 200_000;
/// Factor on these three limits once the table is shared. A small cluster then has one shard, which
/// must hold the results of three. Changing it needs a new command format too.
pub const SHARED_FACTOR: u64 = 3;
/// Dedup state that an absorbed group may have. It is copied in one batch, which blocks the
/// absorbing group's reads. A quarter of the limits, so it fits if that group uses at most three
/// quarters.
pub const MERGE_DEDUP_MAX: DedupSize = DedupSize {
    results: RESULTS_MAX / 4,
    result_bytes: RESULT_BYTES_MAX / 4,
    watermarks: WATERMARKS_MAX / 4,
};
/// Age at which results and client watermarks are evicted even if space is free: twenty times the
/// longest write deadline.
pub const AGE_MS_MAX: u64 = 600_000;
/// Age below which results and client watermarks are never evicted, so retries within it find their
/// result: twice the longest write deadline.
pub const AGE_MS_MIN: u64 = 60_000;
/// Maximum lead of a creation time over the group clock; equals the servers' clock bound. Later ids
/// are refused, because they would push the eviction watermark far into the future.
pub const CREATED_AHEAD_MS_MAX: u64 = 500;

/// Reserved sequence number that denotes the client watermark in the age index.
pub const WATERMARK_SEQUENCE: u64 = u64::MAX;

/// Records removed per scan; a write runs a few scans. More than the two records that a write adds,
/// so cleanup keeps up, and few enough to keep apply fast.
const SCAN_RECORDS_MAX: usize = 64;
/// Span of creation times per scan of the age index. Most records are deleted early, and their
/// tombstones are costly to skip until compaction. So a scan covers one second, or 1/64 of the
/// backlog, and the next resumes from there.
const AGE_STEP_MS: u64 = 1_000;
const MINUTE_MS: u64 = 60_000;
/// Overhead per result: two 25-byte keys, the index value, and the store's overhead.
const RESULT_OVERHEAD_BYTES: u64 = 100;

const FORMAT_VERSION: u8 = 1;
/// The format of a record that ends with [`Shares`] or a [`Share`].
const FORMAT_SHARED: u8 = 2;

/// The age index value of a plain result, shared to save an allocation per write.
static PLAIN_AGE: [u8; 9] = encode_age(RESULT_OVERHEAD_BYTES + PLAIN_RESULT_BYTES as u64);

/// The limits as values, so that tests can lower them. Every group has [`Bounds::DEFAULT`], which
/// alone grows by [`SHARED_FACTOR`].
#[doc(hidden)]
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Bounds {
    pub results: u64,
    pub result_bytes: u64,
    pub watermarks: u64,
}

impl Bounds {
    pub const DEFAULT: Bounds =
        Bounds { results: RESULTS_MAX, result_bytes: RESULT_BYTES_MAX, watermarks: WATERMARKS_MAX };
}

/// Counters and eviction watermark of a group's dedup table. The records themselves are in the
/// store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dedup {
    /// The eviction watermark in milliseconds. Ids created at or before it are refused unless their
    /// result is stored.
    pub evicted_ms: u64,
    /// Stored results.
    pub results: u64,
    /// Estimated size of the stored results.
    pub result_bytes: u64,
    /// Stored client watermarks.
    pub watermarks: u64,
    /// Lower bound of the age index, where the next scan starts.
    oldest_ms: u64,
    /// `None` until the table is shared.
    shares: Option<Shares>,
    bounds: Bounds,
    cache: DedupCache,
    /// Changed client watermarks that are not in the batch yet. Empty between entries.
    unwritten: BTreeMap<u64, ClientWatermark>,
}

/// The size of a group's dedup table.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct DedupSize {
    /// Stored results.
    pub results: u64,
    /// Estimated size of the stored results.
    pub result_bytes: u64,
    /// Stored client watermarks.
    pub watermarks: u64,
}

impl DedupSize {
    /// Returns whether the table is small enough to be absorbed in a merge.
    pub(crate) fn can_be_absorbed(&self) -> bool {
        self.fits_in(&MERGE_DEDUP_MAX)
    }

    /// Returns whether the table has space for a neighbour's.
    pub(crate) fn can_absorb(&self) -> bool {
        self.fits_in(&DedupSize {
            results: RESULTS_MAX - MERGE_DEDUP_MAX.results,
            result_bytes: RESULT_BYTES_MAX - MERGE_DEDUP_MAX.result_bytes,
            watermarks: WATERMARKS_MAX - MERGE_DEDUP_MAX.watermarks,
        })
    }

    fn fits_in(&self, limit: &DedupSize) -> bool {
        self.results <= limit.results
            && self.result_bytes <= limit.result_bytes
            && self.watermarks <= limit.watermarks
    }
}

/// The classification of a request id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum IdStatus {
    /// Never applied here. The caller applies it and calls [`Dedup::store_result`], in the same
    /// batch.
    New,
    /// Applied before, with this result.
    Known(Bytes),
    /// Too old to know whether it was applied; it is not applied now.
    Expired,
    /// The creation time is ahead of every server's clock.
    CreatedInFuture,
    /// The table or the client's share of it is full, and nothing is old enough to evict.
    Overloaded {
        /// The results that count in the client's share.
        results: u64,
    },
}

impl Default for Dedup {
    fn default() -> Dedup {
        Dedup {
            evicted_ms: 0,
            results: 0,
            result_bytes: 0,
            watermarks: 0,
            oldest_ms: 0,
            shares: None,
            bounds: Bounds::DEFAULT,
            cache: DedupCache::default(),
            unwritten: BTreeMap::new(),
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
    pub(crate) fn size(&self) -> DedupSize {
        let Dedup { results, result_bytes, watermarks, .. } = *self;
        DedupSize { results, result_bytes, watermarks }
    }

    /// Shares the table from `now_ms` on, unless it is shared.
    pub(crate) fn share(&mut self, now_ms: u64) {
        // The marker of a withdrawal is a millisecond younger than its batch.
        let newest_ms = if self.results == 0 { 0 } else { now_ms + CREATED_AHEAD_MS_MAX + 1 };
        self.shares
            .get_or_insert(Shares { counted_above_ms: newest_ms, releasing: BTreeSet::new() });
    }

    /// Returns a recent refusal for lack of room, preferring a client with many results.
    pub(crate) fn refused(&self) -> Option<RefusedClient> {
        self.cache.refused()
    }

    /// Notes a refusal for [`Dedup::refused`].
    pub(crate) fn note_refused(&mut self, refused: RefusedClient) {
        self.cache.note_refused(refused);
    }

    /// Returns whether the cache suffices to admit `id` at `now_ms`: it is no retry, its client's
    /// records are cached, and a few more writes evict nothing.
    pub(crate) fn admits_from_cache(&self, id: &RequestId, now_ms: u64) -> bool {
        let oldest_ms = self.oldest_ms.min(id.created_ms);
        now_ms.saturating_sub(oldest_ms) < AGE_MS_MAX + AGE_STEP_MS
            && !self.is_half_full()
            && self.shares.as_ref().is_none_or(|shares| shares.releasing.is_empty())
            && self.is_surely_new(id)
    }

    /// Returns whether the cache has all results of the client, and none for `id`.
    pub(crate) fn is_surely_new(&self, id: &RequestId) -> bool {
        self.cache.is_complete_without(id.client, id.sequence)
    }

    /// Classifies an id at `now_ms` and, if it is new, frees space for its result. Advances the
    /// client watermark whatever the outcome. The entry must end with [`Dedup::write_watermarks`].
    pub(crate) fn admit(
        &mut self,
        batch: &mut IndexedBatch,
        id: &RequestId,
        now_ms: u64,
    ) -> Result<IdStatus, Error> {
        let watermark = self.raise_watermark(batch, id)?;
        if watermark.is_some_and(|watermark| id.sequence < watermark.lowest_unanswered) {
            return Ok(IdStatus::Expired);
        }
        // A client without a watermark has no results.
        let surely_new = watermark.is_none() || self.cache.proves_absent(id.client, id.sequence);
        let has_older = id.lowest_unanswered < id.sequence;
        let skips_dedup = Mutant::ForgetsRequestIds.enabled()
            || (Mutant::SkipsDedupWithOlderCall.enabled() && has_older);
        if !skips_dedup
            && !surely_new
            && let Some(result) = batch.get(&key::result(id.client, id.sequence, id.created_ms))?
        {
            return Ok(IdStatus::Known(result));
        }
        if id.created_ms > now_ms.saturating_add(CREATED_AHEAD_MS_MAX) {
            return Ok(IdStatus::CreatedInFuture);
        }
        self.evict_aged(batch, now_ms)?;
        if let Some(client) = self.shares.as_mut().and_then(|it| it.releasing.pop_first()) {
            self.drop_answered(batch, client)?;
        }
        if self.is_full(watermark.is_none()) {
            self.drop_answered(batch, id.client)?;
        }
        if self.is_full(watermark.is_none()) || self.exceeds_share(batch, id)? {
            self.evict_before(batch, now_ms.saturating_sub(AGE_MS_MIN))?;
        }
        // Checked after eviction, which may raise the eviction watermark.
        if id.created_ms <= self.evicted_ms {
            return Ok(IdStatus::Expired);
        }
        if self.is_full(watermark.is_none()) || self.exceeds_share(batch, id)? {
            let results = self.watermark(batch, id.client)?.map_or(0, |it| it.share.results);
            return Ok(IdStatus::Overloaded { results });
        }
        Ok(IdStatus::New)
    }

    /// Returns the stored result of an id, without admitting it.
    pub(crate) fn result(
        &mut self,
        batch: &mut IndexedBatch,
        id: &RequestId,
    ) -> Result<Option<Bytes>, Error> {
        if self.cache.proves_absent(id.client, id.sequence) {
            return Ok(None);
        }
        batch.get(&key::result(id.client, id.sequence, id.created_ms))
    }

    /// Stores the result of an id that was admitted as new.
    pub(crate) fn store_result(
        &mut self,
        batch: &mut IndexedBatch,
        id: &RequestId,
        result: Bytes,
    ) -> Result<(), Error> {
        assert!(id.sequence != WATERMARK_SEQUENCE, "sequence is reserved for the client watermark");
        let newest_ms = end_of_minute(id.created_ms);
        let mut watermark = match self.watermark(batch, id.client)? {
            Some(watermark) => watermark,
            None => {
                self.lower_scan_start(id.created_ms);
                self.watermarks += 1;
                put_watermark_age(batch, newest_ms, id.client);
                let lowest_unanswered = id.lowest_unanswered;
                let watermark = ClientWatermark {
                    lowest_unanswered,
                    dropped_below: lowest_unanswered,
                    newest_ms,
                    share: Share::default(),
                };
                self.cache.load(id.client, watermark, Vec::new());
                self.put_watermark(id.client, watermark);
                watermark
            }
        };
        if newest_ms > watermark.newest_ms {
            batch.delete_raw(key::result_age(watermark.newest_ms, id.client, WATERMARK_SEQUENCE));
            put_watermark_age(batch, newest_ms, id.client);
            watermark.newest_ms = newest_ms;
            self.put_watermark(id.client, watermark);
        }
        self.put_result(batch, (id.client, id.sequence, id.created_ms), result)
    }

    /// Returns the limits that apply now.
    fn bounds(&self) -> Bounds {
        let grows = self.shares.is_some() && self.bounds == Bounds::DEFAULT;
        let factor = if grows { SHARED_FACTOR } else { 1 };
        Bounds {
            results: self.bounds.results * factor,
            result_bytes: self.bounds.result_bytes * factor,
            watermarks: self.bounds.watermarks * factor,
        }
    }

    /// Returns whether there is no space for a new result or, for a new client, its watermark.
    fn is_full(&self, new_client: bool) -> bool {
        self.results >= self.bounds().results
            || self.result_bytes >= self.bounds().result_bytes
            || (new_client && self.watermarks >= self.bounds().watermarks)
    }

    fn is_half_full(&self) -> bool {
        self.results >= self.bounds().results / 2
            || self.result_bytes >= self.bounds().result_bytes / 2
    }

    fn is_nearly_full(&self) -> bool {
        self.results >= self.bounds().results / 10 * 9
            || self.result_bytes >= self.bounds().result_bytes / 10 * 9
    }

    /// Returns whether the client has as many unreleased results as the table has room left. The
    /// write that holds back its watermark passes, because until then it can release nothing.
    fn exceeds_share(&mut self, batch: &mut IndexedBatch, id: &RequestId) -> Result<bool, Error> {
        if self.shares.is_none() || !self.is_half_full() {
            return Ok(false);
        }
        let Some(watermark) = self.watermark(batch, id.client)? else {
            return Ok(false);
        };
        let has_room = self.results + watermark.share.results < self.bounds().results
            && self.result_bytes + watermark.share.bytes < self.bounds().result_bytes
            && (watermark.share.results < shares::SMALL_SHARE || !self.is_nearly_full());
        // With released results left, this write has just dropped many more than it adds.
        if has_room || watermark.dropped_below < watermark.lowest_unanswered {
            return Ok(false);
        }
        if id.sequence > watermark.lowest_unanswered {
            return Ok(true);
        }
        // A client may repeat one sequence with ever new creation times. The marker of a withdrawn
        // batch, a millisecond after its id, is no such repeat.
        let same = id.sequence..id.sequence + 1;
        let cached = self.cache.results(id.client, same.clone(), 2);
        let found = cached.map_or_else(|| read_results(batch, id.client, same, 2), Ok)?;
        Ok(found.iter().any(|it| it.created_ms != id.created_ms.saturating_add(1)))
    }

    /// Returns whether a result with this creation time counts in its client's share.
    fn is_counted(&self, created_ms: u64) -> bool {
        self.shares.as_ref().is_some_and(|shares| created_ms > shares.counted_above_ms)
    }

    /// Lowers the scan start for a new age index record at `created_ms` or later.
    fn lower_scan_start(&mut self, created_ms: u64) {
        let empty = self.results == 0 && self.watermarks == 0;
        self.oldest_ms = if empty { created_ms } else { self.oldest_ms.min(created_ms) };
    }

    /// Advances the client watermark from `id` and returns it. Only storing a result creates a
    /// watermark, so refused writes leave no records.
    fn raise_watermark(
        &mut self,
        batch: &mut IndexedBatch,
        id: &RequestId,
    ) -> Result<Option<ClientWatermark>, Error> {
        let Some(mut watermark) = self.watermark(batch, id.client)? else {
            return Ok(None);
        };
        let rises = id.lowest_unanswered > watermark.lowest_unanswered;
        watermark.lowest_unanswered = watermark.lowest_unanswered.max(id.lowest_unanswered);
        let undropped = watermark.lowest_unanswered - watermark.dropped_below;
        let drops = match self.shares {
            Some(_) => undropped > 0,
            None => rises && undropped >= DROP_STEP,
        };
        if drops {
            self.drop_below_watermark(batch, id.client, &mut watermark)?;
        }
        if rises || drops {
            self.put_watermark(id.client, watermark);
        }
        Ok(Some(watermark))
    }

    /// Deletes the client's answered results, however few, to free space.
    fn drop_answered(&mut self, batch: &mut IndexedBatch, client: u64) -> Result<(), Error> {
        let Some(mut watermark) = self.watermark(batch, client)? else {
            return Ok(());
        };
        if watermark.dropped_below < watermark.lowest_unanswered {
            self.drop_below_watermark(batch, client, &mut watermark)?;
            self.put_watermark(client, watermark);
        }
        Ok(())
    }

    /// Deletes results below the client watermark. The eviction watermark stays, because the client
    /// watermark still refuses their ids.
    fn drop_below_watermark(
        &mut self,
        batch: &mut IndexedBatch,
        client: u64,
        watermark: &mut ClientWatermark,
    ) -> Result<(), Error> {
        let below = watermark.dropped_below..watermark.lowest_unanswered;
        let cached = self.cache.results(client, below.clone(), SCAN_RECORDS_MAX);
        let is_cached = cached.is_some();
        let found =
            cached.map_or_else(|| read_results(batch, client, below, SCAN_RECORDS_MAX), Ok)?;
        let is_complete = found.len() < SCAN_RECORDS_MAX;
        let dropped = found.len();
        watermark.dropped_below = watermark.lowest_unanswered;
        for ResultInfo { sequence, created_ms, bytes } in found {
            batch.change_result(ResultOp { client, sequence, created: created_ms, values: None });
            self.cache.remove_result(client, (sequence, created_ms));
            self.uncount_result(bytes)?;
            if self.is_counted(created_ms) {
                watermark.share.remove(bytes);
            }
            if !is_complete {
                // Results with this sequence and another creation time may remain.
                watermark.dropped_below = sequence;
            }
        }
        if let Some(Shares { releasing, .. }) = &mut self.shares {
            match is_complete {
                true => releasing.remove(&client),
                false => releasing.insert(client),
            };
        }
        if is_complete && !is_cached && self.cache.should_load(client, dropped) {
            // Usually runs once per busy client after a restart.
            let remaining = watermark.dropped_below..WATERMARK_SEQUENCE;
            let remaining = read_results(batch, client, remaining, recent::LOADED_MAX + 1)?;
            self.cache.load(client, *watermark, remaining);
        }
        Ok(())
    }

    fn uncount_result(&mut self, bytes: u64) -> Result<(), Error> {
        let remaining = self.results.checked_sub(1).zip(self.result_bytes.checked_sub(bytes));
        let (results, result_bytes) = remaining.ok_or_else(|| corruption("result count"))?;
        (self.results, self.result_bytes) = (results, result_bytes);
        Ok(())
    }

    /// Evicts records older than [`AGE_MS_MAX`], scanning a bounded part of the index per call.
    fn evict_aged(&mut self, batch: &mut IndexedBatch, now_ms: u64) -> Result<(), Error> {
        let horizon = now_ms.saturating_sub(AGE_MS_MAX);
        let backlog_ms = horizon.saturating_sub(self.oldest_ms);
        if backlog_ms < AGE_STEP_MS || (self.results == 0 && self.watermarks == 0) {
            return Ok(());
        }
        self.evict_before(batch, self.oldest_ms.saturating_add(AGE_STEP_MS.max(backlog_ms / 64)))
    }

    /// Evicts up to [`SCAN_RECORDS_MAX`] of the oldest results and client watermarks created before
    /// `end_ms`.
    fn evict_before(&mut self, batch: &mut IndexedBatch, end_ms: u64) -> Result<(), Error> {
        if end_ms <= self.oldest_ms {
            return Ok(());
        }
        let range =
            key::result_age(self.oldest_ms, 0, 0).into()..key::result_age(end_ms, 0, 0).into();
        let found = batch.range(range, SCAN_RECORDS_MAX)?;
        let is_complete = found.len() < SCAN_RECORDS_MAX;
        self.oldest_ms = end_ms;
        for (raw_key, age) in found {
            let Some(Key::ResultAge { created, client, sequence }) = Key::decode(&raw_key) else {
                return Err(corruption("age index key"));
            };
            batch.delete_raw(raw_key);
            if sequence == WATERMARK_SEQUENCE {
                batch.delete_raw(key::watermark(client));
                self.unwritten.remove(&client);
                self.cache.remove_client(client);
                self.watermarks = self
                    .watermarks
                    .checked_sub(1)
                    .ok_or_else(|| corruption("the client watermark count"))?;
                self.raise_eviction_watermark(created);
            } else {
                batch.delete_raw(key::result(client, sequence, created));
                self.cache.remove_result(client, (sequence, created));
                let bytes = decode_age(age).map_err(|_| corruption("age index value"))?;
                self.uncount_result(bytes)?;
                let watermark = self.watermark(batch, client)?;
                if let Some(mut watermark) = watermark.filter(|_| self.is_counted(created)) {
                    watermark.share.remove(bytes);
                    self.put_watermark(client, watermark);
                }
                if watermark.is_none_or(|watermark| sequence >= watermark.lowest_unanswered) {
                    self.raise_eviction_watermark(created);
                }
            }
            if !is_complete {
                self.oldest_ms = created;
            }
        }
        Ok(())
    }

    /// Merges another group's table: the union of results, and the higher client and eviction
    /// watermarks. Then evicts any excess that is old enough at `now_ms`. It is shared if this one
    /// is, and counts the other's results by its own rule.
    pub(crate) fn merge(
        &mut self,
        batch: &mut IndexedBatch,
        other: &Dedup,
        view: &dyn View,
        now_ms: u64,
    ) -> Result<(), Error> {
        self.cache = DedupCache::default();
        let mut cursor = view.seek(Kind::Watermark.range(), false)?;
        while let Some((raw_key, bytes)) = cursor.next()? {
            let Some(Key::Watermark { client }) = Key::decode(&raw_key) else {
                return Err(corruption("a client watermark's key"));
            };
            let theirs = decode_watermark(bytes).map_err(|_| corruption("a client watermark"))?;
            let watermark = match self.watermark(batch, client)? {
                None => {
                    self.lower_scan_start(theirs.newest_ms);
                    self.watermarks += 1;
                    ClientWatermark { share: Share::default(), ..theirs }
                }
                Some(ours) => {
                    let old = key::result_age(ours.newest_ms, client, WATERMARK_SEQUENCE);
                    batch.delete_raw(old);
                    ClientWatermark {
                        lowest_unanswered: ours.lowest_unanswered.max(theirs.lowest_unanswered),
                        // Neither group has results below the lower value.
                        dropped_below: ours.dropped_below.min(theirs.dropped_below),
                        newest_ms: ours.newest_ms.max(theirs.newest_ms),
                        share: ours.share,
                    }
                }
            };
            put_watermark_age(batch, watermark.newest_ms, client);
            self.put_watermark(client, watermark);
        }
        let mut cursor = view.seek(Kind::Result.range(), false)?;
        while let Some((raw_key, result)) = cursor.next()? {
            let Some(Key::Result { client, sequence, created }) = Key::decode(&raw_key) else {
                return Err(corruption("a result's key"));
            };
            if batch.get(&raw_key)?.is_none() {
                self.put_result(batch, (client, sequence, created), result)?;
            }
        }
        if let Some((ours, theirs)) = self.shares.as_mut().zip(other.shares.as_ref()) {
            ours.releasing.extend(&theirs.releasing);
        }
        self.raise_eviction_watermark(other.evicted_ms);
        // Otherwise writes would be refused until their incremental evictions had freed enough
        // space.
        let end_ms = now_ms.saturating_sub(AGE_MS_MIN);
        while self.is_full(true) && self.oldest_ms < end_ms {
            self.evict_before(batch, end_ms)?;
        }
        self.write_watermarks(batch);
        Ok(())
    }

    /// Stores a new result and its age index record, and counts it in its client's share.
    fn put_result(
        &mut self,
        batch: &mut IndexedBatch,
        (client, sequence, created_ms): (u64, u64, u64),
        result: Bytes,
    ) -> Result<(), Error> {
        let bytes = RESULT_OVERHEAD_BYTES + result.len() as u64;
        if self.is_counted(created_ms)
            && let Some(mut watermark) = self.watermark(batch, client)?
        {
            watermark.share.add(bytes);
            self.put_watermark(client, watermark);
        }
        self.lower_scan_start(created_ms);
        self.cache.store(client, ResultInfo { sequence, created_ms, bytes });
        self.results += 1;
        self.result_bytes += bytes;
        let age = match result.len() {
            PLAIN_RESULT_BYTES => Bytes::from_static(&PLAIN_AGE),
            _ => Bytes::copy_from_slice(&encode_age(bytes)),
        };
        let values = Some([result, age]);
        batch.change_result(ResultOp { client, sequence, created: created_ms, values });
        Ok(())
    }

    fn raise_eviction_watermark(&mut self, created_ms: u64) {
        self.evicted_ms = self.evicted_ms.max(created_ms);
    }

    fn watermark(
        &mut self,
        batch: &mut IndexedBatch,
        client: u64,
    ) -> Result<Option<ClientWatermark>, Error> {
        let cached = self.cache.watermark(client);
        if let Some(watermark) = cached.or_else(|| self.unwritten.get(&client).copied()) {
            return Ok(Some(watermark));
        }
        let Some(bytes) = batch.get(&key::watermark(client))? else {
            return Ok(None);
        };
        decode_watermark(bytes).map(Some).map_err(|_| corruption("a client watermark"))
    }

    fn put_watermark(&mut self, client: u64, watermark: ClientWatermark) {
        self.unwritten.insert(client, watermark);
        self.cache.set_watermark(client, watermark);
    }

    /// Adds the changed client watermarks to the batch. Runs once per entry, because most writes of
    /// a busy client raise its watermark.
    pub(crate) fn write_watermarks(&mut self, batch: &mut IndexedBatch) {
        while let Some((client, watermark)) = self.unwritten.pop_first() {
            let has_share = watermark.share != Share::default();
            let mut out = BytesMut::with_capacity(41);
            out.put_u8(if has_share { FORMAT_SHARED } else { FORMAT_VERSION });
            out.put_u64(watermark.lowest_unanswered);
            out.put_u64(watermark.dropped_below);
            out.put_u64(watermark.newest_ms);
            if has_share {
                out.put_u64(watermark.share.results);
                out.put_u64(watermark.share.bytes);
            }
            batch.put_raw(key::watermark(client), out.freeze());
        }
    }

    /// Returns a working copy for the next batch, moving the cache into it.
    pub(crate) fn for_next_batch(&self) -> Dedup {
        Dedup { cache: self.cache.take(), ..self.clone() }
    }

    pub(crate) fn put(&self, out: &mut BytesMut) {
        assert!(self.unwritten.is_empty(), "no client watermark is unwritten between entries");
        out.put_u8(if self.shares.is_some() { FORMAT_SHARED } else { FORMAT_VERSION });
        out.put_u64(self.evicted_ms);
        out.put_u64(self.results);
        out.put_u64(self.result_bytes);
        out.put_u64(self.watermarks);
        out.put_u64(self.oldest_ms);
        self.shares.iter().for_each(|shares| shares.put(out));
    }

    pub(crate) fn get(reader: &mut Reader) -> Result<Dedup, Malformed> {
        let is_shared = is_shared_format(reader)?;
        Ok(Dedup {
            evicted_ms: reader.u64()?,
            results: reader.u64()?,
            result_bytes: reader.u64()?,
            watermarks: reader.u64()?,
            oldest_ms: reader.u64()?,
            shares: is_shared.then(|| Shares::get(reader)).transpose()?,
            bounds: Bounds::DEFAULT,
            cache: DedupCache::default(),
            unwritten: BTreeMap::new(),
        })
    }
}

/// Reads up to `max` of a client's results in a sequence range from the store, in order.
fn read_results(
    batch: &mut IndexedBatch,
    client: u64,
    sequences: Range<u64>,
    max: usize,
) -> Result<Vec<ResultInfo>, Error> {
    let range = key::result(client, sequences.start, 0).into()
        ..key::result(client, sequences.end, 0).into();
    let found = batch.range(range, max)?.into_iter().map(|(raw_key, result)| {
        let Some(Key::Result { sequence, created: created_ms, .. }) = Key::decode(&raw_key) else {
            return Err(corruption("a result's key"));
        };
        Ok(ResultInfo { sequence, created_ms, bytes: RESULT_OVERHEAD_BYTES + result.len() as u64 })
    });
    found.collect()
}

fn end_of_minute(created_ms: u64) -> u64 {
    (created_ms / MINUTE_MS * MINUTE_MS).saturating_add(MINUTE_MS - 1)
}

/// Returns whether an id is known or below its client watermark, without admitting it. `None` proves
/// nothing.
pub(super) fn peek(batch: &mut IndexedBatch, id: &RequestId) -> Result<Option<IdStatus>, Error> {
    let Some(bytes) = batch.get(&key::watermark(id.client))? else {
        return Ok(None);
    };
    let watermark = decode_watermark(bytes).map_err(|_| corruption("a client watermark"))?;
    if id.sequence < watermark.lowest_unanswered {
        return Ok(Some(IdStatus::Expired));
    }
    Ok(batch.get(&key::result(id.client, id.sequence, id.created_ms))?.map(IdStatus::Known))
}

fn decode_watermark(bytes: Bytes) -> Result<ClientWatermark, Malformed> {
    let mut reader = Reader::new(bytes);
    let has_share = is_shared_format(&mut reader)?;
    let watermark = ClientWatermark {
        lowest_unanswered: reader.u64()?,
        dropped_below: reader.u64()?,
        newest_ms: reader.u64()?,
        share: match has_share {
            true => Share { results: reader.u64()?, bytes: reader.u64()? },
            false => Share::default(),
        },
    };
    reader.end()?;
    Ok(watermark)
}

fn put_watermark_age(batch: &mut IndexedBatch, newest_ms: u64, client: u64) {
    let age = key::result_age(newest_ms, client, WATERMARK_SEQUENCE);
    batch.put_raw(age, Bytes::from_static(&[FORMAT_VERSION]));
}

const fn encode_age(result_bytes: u64) -> [u8; 9] {
    let [a, b, c, d, e, f, g, h] = result_bytes.to_be_bytes();
    [FORMAT_VERSION, a, b, c, d, e, f, g, h]
}

fn decode_age(bytes: Bytes) -> Result<u64, Malformed> {
    let mut reader = Reader::new(bytes);
    check_format(&mut reader)?;
    let result_bytes = reader.u64()?;
    reader.end()?;
    Ok(result_bytes)
}

fn is_shared_format(reader: &mut Reader) -> Result<bool, Malformed> {
    match reader.u8()? {
        FORMAT_VERSION => Ok(false),
        FORMAT_SHARED => Ok(true),
        _ => Err(Malformed("unknown record format version")),
    }
}

fn check_format(reader: &mut Reader) -> Result<(), Malformed> {
    if reader.u8()? != FORMAT_VERSION {
        return Err(Malformed("unknown record format version"));
    }
    Ok(())
}

fn corruption(what: &str) -> Error {
    Error::corruption("state".as_ref(), 0, format!("{what} is invalid"))
}
