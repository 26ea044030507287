//! Opens one lane per shard at a scan's version, and fetches the lanes' pages.
//!
//! A scan fetches on demand until it is known to continue. From then on each lane reads its next
//! page in a task, so that shards read while the coordinator merges and the client decodes. Such a
//! background fetch reserves its memory first. Without that memory, or after any error, the lane
//! fetches on demand.

use std::sync::Arc;

use coracle_proto::limits::SCAN_PAGE_BYTES;
use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::shard_map::{Ring, RingId, Shard};
use coracle_proto::token::ScanToken;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_storage_env::Exec;
use futures_util::stream::{StreamExt, TryStreamExt};
use tokio::sync::oneshot;

use super::fix_version::{self, ShardVersion};
use super::merge::{ENTRY_OVERHEAD_BYTES, OutOfOrder, ScanMerge};
use super::page::{PAGE_BYTES_MIN, page_entries};
use super::shard::Pages;
use crate::admission::Reservation;
use crate::call::context::RequestContext;
use crate::call::error::mismatched;
use crate::call::response::entry_bytes;
use crate::route::{FAN_OUT_MAX, Router};

/// Key and value bytes that a scan prefetches across all shards; up to 50 % more while pages
/// overlap, background fetches included. Small entries take twice that in memory, and as much again
/// in transit. With many shards, pages shrink down to [`PAGE_BYTES_MIN`], so from 128 shards on
/// a scan needs more.
const PREFETCH_BYTES: usize = 2 << 20;
/// Key limit up to which the first pages usually complete a scan. Such a scan refills only empty
/// lanes; a longer one refills all low lanes together.
const SHORT_SCAN_KEYS: u64 = 128;
/// Bytes in flight on a node, per scan slot, up to which background fetches start: at most half of
/// the byte budget. They are optional, so the rest is left to requests that would fail without it.
const BACKGROUND_BYTES_PER_SLOT: usize = 2 * SCAN_PAGE_BYTES;

/// The buffers and cursors of a scan's shards.
///
/// Invariant: a lane has at most one fetch, and that fetch starts at its cursor's `token`.
pub(super) struct ScanLanes {
    pub(super) merge: ScanMerge,
    cursors: Vec<ShardCursor>,
    page_bytes: u32,
    /// Whether so few keys remain that only empty lanes are refilled.
    short: bool,
    /// Log positions of the shard pages received since the last merged page, for the session mark.
    pub(super) positions: Vec<v1::Served>,
}

/// Scan cursor on one shard.
struct ShardCursor {
    shard: u64,
    epoch: u64,
    token: ScanToken,
    /// Entry limit of the next page; 0 selects the default.
    page_entries: u32,
    fetch: Option<BackgroundFetch>,
}

/// A lane's next page, in flight or arrived. Dropping it aborts the task.
struct BackgroundFetch {
    /// The page, with a reservation for what exceeds `_reservation`: a page holds at least one
    /// entry of any size. Closed if the fetch failed.
    page: oneshot::Receiver<(v1::ScanResponse, Reservation)>,
    _reservation: Reservation,
}

impl ShardCursor {
    /// Builds the request for the next page.
    fn next_request(&self, request: &v1::ScanRequest, page_bytes: u32) -> v1::ScanRequest {
        v1::ScanRequest {
            only_shard: Some(v1::Route { shard: self.shard, shard_epoch: self.epoch }),
            resume_token: self.token.encode(),
            page_bytes,
            page_entries: lane_page_entries(self.page_entries, page_bytes),
            ..request.clone()
        }
    }
}

impl BackgroundFetch {
    /// Reserves memory for a page and fetches it in a task. Returns `None` if too many bytes are
    /// in flight.
    fn start(
        exec: &dyn Exec,
        router: &Arc<Router>,
        request: v1::ScanRequest,
        ctx: RequestContext,
    ) -> Option<BackgroundFetch> {
        let reserved = request.page_bytes as usize + page_entries(&request) * ENTRY_OVERHEAD_BYTES;
        let admission = router.admission();
        let (_, in_flight) = admission.in_flight();
        let in_flight_max = admission.scans_max() * BACKGROUND_BYTES_PER_SLOT;
        if in_flight + reserved as u64 > in_flight_max as u64 {
            return None;
        }
        let mut reservation = admission.force_reserve(0);
        reservation.resize(reserved as u64).ok()?;
        let (mut sender, page) = oneshot::channel();
        let router = router.clone();
        let task = async move {
            let fetched = tokio::select! {
                biased;
                () = sender.closed() => return,
                fetched = fetch_page(&router, request, &ctx) => fetched,
            };
            // The fetch on demand reports an error that persists.
            let Ok(page) = fetched else { return };
            let mut excess = router.admission().force_reserve(0);
            if excess.resize(page_memory(&page).saturating_sub(reserved) as u64).is_ok() {
                // The scan may have been released.
                let _ = sender.send((page, excess));
            }
        };
        exec.spawn("scan fetch", Box::pin(task));
        Some(BackgroundFetch { page, _reservation: reservation })
    }
}

impl ScanLanes {
    /// Starts a background fetch for each lane that has none and has room for its page. Does
    /// nothing without `exec`, for a short scan, or with more than [`FAN_OUT_MAX`] lanes.
    pub(super) async fn start_fetches(
        &mut self,
        exec: Option<&Arc<dyn Exec>>,
        router: &Arc<Router>,
        request: &v1::ScanRequest,
        ctx: &RequestContext,
    ) {
        let Some(exec) = exec else { return };
        if self.short || self.cursors.len() > FAN_OUT_MAX {
            return;
        }
        // Two pages share a lane's limit: one is merged while the next is read.
        let limit = self.page_bytes as usize * 3 / 2;
        let page_bytes = (limit / 2).max(PAGE_BYTES_MIN);
        let mut started = false;
        for index in self.merge.needs_refill(limit - page_bytes + 1) {
            let cursor = &mut self.cursors[index];
            if cursor.fetch.is_none() {
                let request = cursor.next_request(request, page_bytes as u32);
                cursor.fetch = BackgroundFetch::start(&**exec, router, request, *ctx);
                started |= cursor.fetch.is_some();
            }
        }
        if started {
            // A new task waits for this thread, which the merge would occupy.
            tokio::task::yield_now().await;
        }
    }

    /// Adds the next page to each empty lane, and to each low lane without a background fetch. A
    /// failed background fetch is repeated under `ctx`.
    pub(super) async fn refill(
        &mut self,
        router: &Arc<Router>,
        request: &v1::ScanRequest,
        ctx: &RequestContext,
    ) -> Result<(), Fault> {
        let low = if self.short { 0 } else { self.page_bytes as usize / 2 };
        let empty = self.merge.needs_refill(0);
        let mut fetches = Vec::new();
        for index in self.merge.needs_refill(low) {
            let cursor = &mut self.cursors[index];
            if cursor.fetch.is_some() && !empty.contains(&index) {
                continue;
            }
            let mut background = cursor.fetch.take();
            let request = cursor.next_request(request, self.page_bytes);
            fetches.push(async move {
                let arrived = match &mut background {
                    Some(fetch) => (&mut fetch.page).await.ok(),
                    None => None,
                };
                let (page, excess) = match arrived {
                    Some((page, excess)) => (page, Some(excess)),
                    None => (fetch_page(router, request, ctx).await?, None),
                };
                // The page stays reserved while other lanes are awaited.
                Ok::<_, Fault>((index, page, (background, excess)))
            });
        }
        let pages = futures_util::stream::iter(fetches).buffer_unordered(FAN_OUT_MAX);
        let pages: Vec<_> = pages.try_collect().await?;
        for (index, page, _reservations) in pages {
            self.push_page(index, page)?;
        }
        Ok(())
    }

    /// Adds a lane's next page to the merge.
    fn push_page(&mut self, index: usize, page: v1::ScanResponse) -> Result<(), Fault> {
        let cursor = &mut self.cursors[index];
        (cursor.token, cursor.page_entries) = (token_of(&page)?, 0);
        self.positions.extend(page.served);
        let examined = cursor.token.last_key.clone();
        self.merge.push_page(index, page.entries, !page.done, examined).map_err(out_of_order)
    }
}

/// Fixes the scan's version on every shard of its ring. Shards that accept the proposed version
/// also return their first page.
pub(super) async fn fix(
    router: &Arc<Router>,
    ring: RingId,
    token: &ScanToken,
    request: &v1::ScanRequest,
    ctx: &RequestContext,
) -> Result<(u64, Vec<ShardVersion>), Fault> {
    let from = if token.version > 0 { 0 } else { router.newest_version() };
    let request_for = |ring: Ring<'_>, shard: &Shard| {
        let length = shard.arc.map_or(0, |arc| arc.end().wrapping_sub(arc.start().0));
        let page = Some(Box::new(first_page(token, request, ring.shards().len(), length)));
        v1::FixVersionRequest { route: None, version: token.version, from, page }
    };
    let fixed = fix_version::fix_on_ring(router, ring, request_for, ctx).await?;
    let highest = fixed.iter().map(|(_, fixed)| fixed.version).max().unwrap_or(0);
    Ok((if token.version > 0 { token.version } else { highest }, fixed))
}

/// Opens one lane per shard, with its first page. `token` carries the fixed version.
pub(super) async fn open_lanes(
    router: &Arc<Router>,
    token: &ScanToken,
    request: &v1::ScanRequest,
    fixed: Vec<ShardVersion>,
    ctx: &RequestContext,
) -> Result<ScanLanes, Fault> {
    let (count, remaining, version) = (fixed.len(), token.remaining, token.version);
    // If one shard chose a higher version, the other shards' leaders read again. A follower would
    // first have to catch up with its leader.
    let is_read =
        |(_, fixed): &ShardVersion| fixed.page.as_ref().is_some_and(|page| page.version == version);
    let (mut read, others): (Vec<ShardVersion>, Vec<ShardVersion>) =
        fixed.into_iter().partition(is_read);
    let rereads = others.into_iter().map(|(shard, fixed)| {
        let length = fixed.end.wrapping_sub(fixed.start);
        let page = Some(Box::new(first_page(token, request, count, length)));
        let route = Some(v1::Route { shard, shard_epoch: fixed.epoch });
        v1::FixVersionRequest { route, version, from: 0, page }
    });
    read.extend(fix_version::fix(router, rereads.collect(), ctx).await?);
    read.sort_by_key(|(_, fixed)| fixed.start);

    let mut lanes = ScanLanes {
        merge: ScanMerge::new(count, request.reverse),
        cursors: Vec::with_capacity(count),
        page_bytes: lane_page_bytes(count),
        short: remaining.is_some_and(|remaining| remaining <= SHORT_SCAN_KEYS),
        positions: Vec::with_capacity(count),
    };
    for (index, (shard, fixed)) in read.into_iter().enumerate() {
        lanes.cursors.push(ShardCursor {
            shard,
            epoch: fixed.epoch,
            token: token.clone(),
            page_entries: remaining.map_or(0, |remaining| {
                expected_keys(remaining, fixed.end.wrapping_sub(fixed.start))
            }),
            fetch: None,
        });
        if let Some(page) = fixed.page {
            lanes.push_page(index, *page)?;
        }
    }
    Ok(lanes)
}

/// Builds the first page request for one of `lanes` lanes, whose arc has the given `length`.
fn first_page(
    token: &ScanToken,
    request: &v1::ScanRequest,
    lanes: usize,
    length: u64,
) -> v1::ScanRequest {
    let expected = token.remaining.map_or(0, |remaining| expected_keys(remaining, length));
    let page_bytes = lane_page_bytes(lanes);
    v1::ScanRequest {
        resume_token: token.encode(),
        page_bytes,
        page_entries: lane_page_entries(expected, page_bytes),
        ..request.clone()
    }
}

/// Returns the page size per lane.
fn lane_page_bytes(lanes: usize) -> u32 {
    (PREFETCH_BYTES / lanes).clamp(PAGE_BYTES_MIN, SCAN_PAGE_BYTES) as u32
}

/// Returns the entry limit that keeps a lane's page within twice its size in memory. `wanted` is 0
/// for any number.
fn lane_page_entries(wanted: u32, page_bytes: u32) -> u32 {
    let affordable = page_bytes / ENTRY_OVERHEAD_BYTES as u32;
    if wanted == 0 { affordable } else { wanted.min(affordable) }
}

/// Estimates a likely upper bound of how many of the next `remaining` keys fall in an arc, given
/// that entities are hashed uniformly. Later pages fetch clustered keys, such as those of one
/// entity. A `length` of 0 is the whole ring.
fn expected_keys(remaining: u64, length: u64) -> u32 {
    let part = if length == 0 { 1.0 } else { length as f64 / 2_f64.powi(64) };
    let mean = remaining as f64 * part;
    // Three standard deviations, and one key to show that the lane has no earlier one.
    (mean + 3.0 * (mean * (1.0 - part)).sqrt() + 1.0).ceil() as u32
}

pub(super) async fn fetch_page(
    router: &Arc<Router>,
    request: v1::ScanRequest,
    ctx: &RequestContext,
) -> Result<v1::ScanResponse, Fault> {
    match router.execute(&Pages, Operation::Scan(request), ctx).await? {
        Answer::Scan(page) => Ok(page),
        _ => Err(mismatched()),
    }
}

/// Returns the memory used by a page's entries.
pub(super) fn page_memory(page: &v1::ScanResponse) -> usize {
    page.entries.iter().map(|entry| entry_bytes(entry) + ENTRY_OVERHEAD_BYTES).sum()
}

/// Decodes the scan position after a page.
pub(super) fn token_of(page: &v1::ScanResponse) -> Result<ScanToken, Fault> {
    ScanToken::decode(&page.resume_token).map_err(|_| mismatched())
}

/// Builds the error for a shard that returned out-of-range or unordered keys.
pub(super) fn out_of_order(_: OutOfOrder) -> Fault {
    let message =
        "two shards returned the same key, or one returned unordered keys or made no progress";
    Fault::new(Reason::Internal, message).with_outcome(Outcome::NotApplied)
}

#[cfg(test)]
mod tests {
    use coracle_proto::shard_map::DEFAULT_KEYSPACE;

    use super::*;

    #[test]
    fn a_short_scan_reads_few_surplus_keys() {
        let keys = |lanes: u64| expected_keys(21, (u64::MAX / lanes).wrapping_add(1));
        assert_eq!([1, 3, 24].map(keys), [22, 15, 5]);
    }

    #[test]
    fn first_pages_of_small_entries_take_4_mib_or_32_kib_for_each_shard() {
        for (lanes, limit) in [(1, 0), (16, 0), (128, u64::MAX), (4_096, 0), (4_096, 1 << 40)] {
            let request = v1::ScanRequest { limit, ..Default::default() };
            let token = ScanToken::begin(&request, DEFAULT_KEYSPACE, 0);
            let page = first_page(&token, &request, lanes, u64::MAX / lanes as u64);
            let bytes = page.page_bytes as usize + page_entries(&page) * ENTRY_OVERHEAD_BYTES;
            assert!(lanes * bytes <= (4 << 20).max(lanes << 15), "{lanes} lanes of {bytes} bytes");
        }
    }
}
