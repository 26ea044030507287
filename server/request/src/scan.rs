//! Coordinates a scan across the shards of a keyspace: one version, one key order, resumable pages.
//! `lanes` fetches each shard's pages and `merge` orders the keys.
//!
//! **One version.** The coordinator proposes a version from its own clock. Each shard's leader
//! fixes it, or the lowest higher version that covers all acknowledged writes. Once the arcs
//! reported by the groups tile the ring, the highest version becomes the scan's, and every shard is
//! read at it, nearly always within that first request. A scan thus includes every write
//! acknowledged before it began. Of two concurrent writes on different shards, it may show only the
//! later one.
//!
//! **Short scans** of one shard need no fixed version if their caller ignores it (`short`).
//!
//! **Splits and moves.** Page requests carry their shard's epoch. If a shard has changed, the scan
//! reopens all shards at the same version and continues after the last key returned, without gaps
//! or duplicates.
//!
//! **Long gaps.** A page ends after [`PAGE_TIME`], even if empty, and its token advances to the
//! last key that all shards have examined. Any run of deleted keys is thus crossed in steps, and a
//! reader whose node fails resumes from the last step.
//!
//! **Slow readers.** A scan counts as a request in flight only while it builds a requested page, or
//! prefetches one for a returning reader ([`Scan::prefetch`]). Prefetched data counts against the
//! byte budget; an idle scan drops it ([`Scan::release`]), rereads it later, and meanwhile does not
//! count as active. No iterator or view outlives a page, so a scan retains no file or log. After
//! [`IDLE_MAX`] without a read the scan ends, and its token resumes it.
//!
//! **Long scans** keep their version while their readers ask for pages, on one stream or with
//! tokens. `stream` records that progress, and `holds` passes it on to the shards.
//!
//! **A query** is a scan of an index's entries, which lie in the shards of their keys. Each shard
//! returns the keys that its entries stand for. Pages, tokens and the merge go by the entries, which
//! callers see as positions.
//!
//! The proposed version is not rounded up for concurrent scans, because keys would expire early.

mod lanes;
mod merge;
pub(crate) mod shard;
pub(crate) mod query;
pub(crate) mod page;
mod short;
pub mod fix_version;
mod stream;

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::limits::{self, SCAN_PAGE_BYTES};
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::{RingId, SYSTEM_KEYSPACE};
use coracle_proto::token::ScanToken;
use coracle_proto::v1;
use coracle_storage_env::Exec;
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::Instant;

use super::admission::{Reservation, ScanSlot};
use crate::call::context::RequestContext;
use crate::call::response::entry_bytes;
use crate::route::Router;
use crate::route::keyspaces::open_keyspace;
use lanes::{ScanLanes, fetch_page, fix, open_lanes, out_of_order, page_memory, token_of};
use page::{PAGE_BYTES_MIN, PageSpec, page_entries, sort_key};

pub use stream::{IDLE_MAX, RELEASE_AFTER, ScanStream, open};

/// Time after which a page ends, provided that every empty lane was read at least once. Far above
/// the cost of a normal page, and well below a client's failover timeout, so any gap can be
/// crossed.
pub const PAGE_TIME: Duration = Duration::from_millis(250);
/// How long one page retries after stale routes. The last error is then returned; the token stays
/// valid.
const REOPEN_TIME: Duration = Duration::from_secs(1);
/// Backoff from the second stale route on, doubling up to the maximum. A newer shard map ends it
/// early; a split takes a moment to reach the map.
const REOPEN_BACKOFF_MIN: Duration = Duration::from_millis(10);
const REOPEN_BACKOFF_MAX: Duration = Duration::from_millis(200);

/// A scan in progress. It holds no iterator, so dropping it is free.
pub struct Scan {
    router: Arc<Router>,
    request: v1::ScanRequest,
    ctx: RequestContext,
    /// The keyspace's ring.
    ring: RingId,
    /// Scan position after the last page built.
    token: ScanToken,
    /// The prefetched page, and the scan position before it.
    prefetched: Option<(v1::ScanResponse, ScanToken)>,
    scope: ScanScope,
    page_bytes: usize,
    /// The scan's version, published as soon as it is fixed, before the first page completes.
    version: watch::Sender<Option<u64>>,
    /// Reservation for the lanes' buffers and the prefetched page.
    reservation: Reservation,
    /// Executor for background fetches; `None` unless the scan runs behind a stream.
    exec: Option<Arc<dyn Exec>>,
    /// Whether the scan has prefetched since its last release, so that its reader likely continues.
    continues: bool,
    done: bool,
    slot: ScanSlot,
}

enum ScanScope {
    /// The range is on one shard, whose pages are returned unchanged.
    OneShard,
    /// The range spans all shards; `None` until the lanes are opened.
    AllShards(Option<ScanLanes>),
}

impl Scan {
    /// Validates and admits a scan. Reads nothing yet.
    pub fn begin(
        router: Arc<Router>,
        request: v1::ScanRequest,
        ctx: RequestContext,
    ) -> BoxFuture<'static, Result<Scan, Fault>> {
        Box::pin(Self::begin_unboxed(router, request, ctx))
    }

    async fn begin_unboxed(
        router: Arc<Router>,
        mut request: v1::ScanRequest,
        ctx: RequestContext,
    ) -> Result<Scan, Fault> {
        limits::check_scan(&request)?;
        limits::check_read(request.read.as_ref())?;
        request.read.iter().try_for_each(|read| router.check_read_version(read))?;
        router.check_fence(&request.keyspace, &ctx).await?;
        let resolve = || {
            let map = router.current_map()?;
            let keyspace = open_keyspace(&map, &request.keyspace, ctx.origin)?;
            let spec = PageSpec::new(&map, keyspace, &request)?;
            let has_route = request.only_shard.is_some_and(|route| route.shard != 0);
            // The cluster's own records are one entity by definition, outside the ring.
            let one_shard =
                has_route || keyspace.id == SYSTEM_KEYSPACE || spec.entity(keyspace).is_some();
            Ok((one_shard, keyspace.ring, spec))
        };
        let (one_shard, ring, spec) = match resolve() {
            Err(Fault { reason: Reason::UnknownKeyspace | Reason::StaleRoute, .. }) => {
                router.refresh(ctx.deadline).await;
                resolve()?
            }
            resolved => resolved?,
        };
        // Only a first page can be short.
        request.ignores_version &= spec.token().version == 0;
        let page_bytes = match request.page_bytes as usize {
            0 => SCAN_PAGE_BYTES,
            requested => requested.clamp(PAGE_BYTES_MIN, SCAN_PAGE_BYTES),
        };
        // A node that is shutting down would not reach the second page.
        router.admission().admit_part(0, ctx.origin)?;
        let (slot, reservation) =
            (router.admission().open_scan(ctx.origin)?, router.admission().force_reserve(0));
        let token = spec.token().clone();
        Ok(Scan {
            // An exhausted range gets a last page too: clients take a stream without one as broken.
            done: false,
            version: watch::Sender::new((token.version > 0).then_some(token.version)),
            token,
            prefetched: None,
            scope: if one_shard { ScanScope::OneShard } else { ScanScope::AllShards(None) },
            router,
            request,
            ctx,
            ring,
            page_bytes,
            reservation,
            exec: None,
            continues: false,
            slot,
        })
    }

    /// Returns the next page, or `None` after the last. An error ends this call; the last page's
    /// token resumes it on any node.
    pub fn next_page(&mut self) -> BoxFuture<'_, Result<Option<v1::ScanResponse>, Fault>> {
        Box::pin(self.next_page_unboxed())
    }

    async fn next_page_unboxed(&mut self) -> Result<Option<v1::ScanResponse>, Fault> {
        if self.done {
            return Ok(None);
        }
        let ctx = self.ctx.next_page();
        // A page that is prefetched or built from buffered entries does not pass the router.
        if let Err(fault) = self.router.check_fence(&self.request.keyspace, &ctx).await {
            self.done = true;
            self.release();
            return Err(fault);
        }
        let page = match self.prefetched.take() {
            Some((page, _)) => {
                let bytes = self.buffered_bytes() as u64;
                self.reservation.resize(bytes).expect("shrinking always succeeds");
                Ok(page)
            }
            None => self.admitted_page(&ctx).await,
        };
        self.done = page.as_ref().map_or(true, |page| page.done);
        if self.done {
            self.release();
        }
        page.map(Some)
    }

    /// Prefetches the next page. Returns false on any failure, including an exhausted budget. After
    /// failure or cancellation the caller must call [`Scan::release`]; the page is then rebuilt on
    /// demand.
    pub async fn prefetch(&mut self) -> bool {
        if self.done || self.prefetched.is_some() {
            return true;
        }
        self.continues = true;
        let before = self.token.clone();
        let Ok(page) = self.admitted_page(&self.ctx.next_page()).await else {
            return false;
        };
        let bytes = page_memory(&page) + self.buffered_bytes();
        self.prefetched = Some((page, before));
        self.reservation.resize(bytes as u64).is_ok()
    }

    fn buffered_bytes(&self) -> usize {
        match &self.scope {
            ScanScope::AllShards(Some(lanes)) => lanes.merge.buffered_bytes(),
            _ => 0,
        }
    }

    /// Drops prefetched data, aborts background fetches, and releases their reservations. The next
    /// page rereads the data.
    pub fn release(&mut self) {
        self.continues = false;
        if let Some((_, before)) = self.prefetched.take() {
            self.token = before;
        }
        if let ScanScope::AllShards(lanes) = &mut self.scope {
            *lanes = None;
        }
        self.reservation.resize(0).expect("shrinking always succeeds");
    }

    /// Subscribes to the scan's version.
    pub fn version(&self) -> watch::Receiver<Option<u64>> {
        self.version.subscribe()
    }

    async fn admitted_page(&mut self, ctx: &RequestContext) -> Result<v1::ScanResponse, Fault> {
        self.slot.activate()?;
        let bytes = self.page_bytes as u64;
        let _permit = self.router.admission().admit_part(bytes, ctx.origin)?;
        let page = match self.scope {
            ScanScope::OneShard => self.single_shard_page(ctx).await,
            ScanScope::AllShards(_) => self.multi_shard_page(ctx).await,
        };
        page.map_err(|fault| {
            // If the caller sent no token, a refused one is this node's own.
            let refuses_token = fault.text(metadata::FIELD) == Some("resume_token");
            match refuses_token && self.request.resume_token.is_empty() {
                true => {
                    Fault::new(Reason::StaleRoute, "the keyspace was deleted and created again")
                }
                false => fault,
            }
        })
    }

    async fn single_shard_page(&mut self, ctx: &RequestContext) -> Result<v1::ScanResponse, Fault> {
        let mut request =
            v1::ScanRequest { page_bytes: self.page_bytes as u32, ..self.request.clone() };
        if self.token.version > 0 {
            request.resume_token = self.token.encode();
        }
        let page = fetch_page(&self.router, request, ctx).await?;
        self.token = token_of(&page)?;
        self.version.send_replace(Some(self.token.version));
        Ok(page)
    }

    /// Reads the first page from the ring's only shard. Returns `None` if the ring has several.
    async fn sole_shard_page(
        &mut self,
        ctx: &RequestContext,
    ) -> Option<Result<v1::ScanResponse, Fault>> {
        shard::sole_shard(&*self.router.map().current()?, self.ring)?;
        let page = self.single_shard_page(ctx).await;
        let has_split = |fault: &Fault| {
            fault.reason == Reason::StaleRoute || fault.text(metadata::FIELD) == Some("only_shard")
        };
        (!page.as_ref().is_err_and(has_split)).then_some(page)
    }

    async fn multi_shard_page(&mut self, ctx: &RequestContext) -> Result<v1::ScanResponse, Fault> {
        if self.request.ignores_version {
            let page = self.sole_shard_page(ctx).await;
            // A lane's shard has only a part of the range.
            self.request.ignores_version = false;
            if let Some(page) = page {
                return page;
            }
        }
        let (began, mut backoff) = (Instant::now(), Duration::ZERO);
        loop {
            let epoch = self.router.map().epoch();
            match self.merged_page(ctx).await {
                Err(fault) if fault.reason == Reason::StaleRoute => {
                    self.scope = ScanScope::AllShards(None);
                    if ctx.remaining() <= backoff
                        || began.elapsed() >= self.router.timing().stretch(REOPEN_TIME, 8)
                    {
                        return Err(fault);
                    }
                    self.router.refresh(ctx.deadline).await;
                    // The first retry does not wait: usually only a shard's membership changed, and
                    // its new epoch works.
                    self.router.map().wait_for_newer(epoch, backoff).await;
                    backoff = (backoff * 2).clamp(REOPEN_BACKOFF_MIN, REOPEN_BACKOFF_MAX);
                }
                result => return result,
            }
        }
    }

    async fn merged_page(&mut self, ctx: &RequestContext) -> Result<v1::ScanResponse, Fault> {
        let ScanScope::AllShards(slot) = &mut self.scope else {
            unreachable!("only multi-shard scans merge")
        };
        let until = Instant::now() + PAGE_TIME;
        let lanes = match slot {
            Some(lanes) => lanes,
            None => {
                let (router, request) = (&self.router, &self.request);
                let (version, fixed) = fix(router, self.ring, &self.token, request, ctx).await?;
                self.token.version = version;
                self.version.send_replace(Some(version));
                let lanes = open_lanes(router, &self.token, request, fixed, ctx).await?;
                self.reservation.resize(lanes.merge.buffered_bytes() as u64)?;
                slot.insert(lanes)
            }
        };
        let exec = self.exec.as_ref().filter(|_| self.continues);
        lanes.start_fetches(exec, &self.router, &self.request, ctx).await;
        let entries_max =
            self.token.remaining.and_then(|remaining| usize::try_from(remaining).ok());
        let page_entries = page_entries(&self.request);
        let entries_max = entries_max.map_or(page_entries, |remaining| remaining.min(page_entries));
        let (mut entries, mut bytes) =
            (Vec::with_capacity(lanes.merge.buffered().min(entries_max)), 0);
        // Whether the page contains every entry that can be emitted so far.
        let drained = loop {
            if entries.len() >= entries_max || bytes >= self.page_bytes {
                break false;
            }
            if let Some(entry) = lanes.merge.next().map_err(out_of_order)? {
                bytes += entry_bytes(&entry);
                entries.push(entry);
            } else if !lanes.merge.starved()
                || (lanes.merge.frontier().is_some() && Instant::now() >= until)
            {
                break true;
            } else {
                lanes.start_fetches(exec, &self.router, &self.request, ctx).await;
                lanes.refill(&self.router, &self.request, ctx).await?;
                self.reservation.resize(lanes.merge.buffered_bytes() as u64)?;
                lanes.start_fetches(exec, &self.router, &self.request, ctx).await;
            }
        };
        self.reservation.resize(lanes.merge.buffered_bytes() as u64)?;
        // Entries still buffered in the merge come after the token.
        let examined = lanes.merge.frontier().filter(|_| drained).cloned();
        if let Some(last) = examined.or_else(|| entries.last().map(|last| sort_key(last).clone())) {
            self.token = self.token.advance(last, entries.len() as u64);
        }
        Ok(v1::ScanResponse {
            done: drained && !lanes.merge.starved() || self.token.remaining == Some(0),
            entries,
            version: self.token.version,
            resume_token: self.token.encode(),
            served: None,
            steps: std::mem::take(&mut lanes.positions),
        })
    }
}
