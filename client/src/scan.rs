//! Streams a range or an index's query as keys or pages, without gaps or duplicates. The serving
//! node merges the shards; `resume` handles failures.

use std::collections::VecDeque;
use std::ops::{Range, RangeFrom, RangeFull, RangeTo};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::{features, limits, v1};
use futures_util::Stream;
use futures_util::stream::try_unfold;
use tonic::{Response, Status, Streaming};

use crate::answer::{KeyValue, Version};
use crate::attempts::Effect;
use crate::cache_store::CacheStore;
use crate::connection::Connection;
use crate::driver::TIMEOUT_MAX;
use crate::error::Error;
use crate::request::{CallContext, version_zero_error};
use crate::resume::{AfterPart, Reading, Resumable, ResumingCall};

mod list;
mod query;
mod renewal;

use list::Freshness;
pub use list::Listing;
pub use query::{FieldValue, FieldValues};
use renewal::Renewal;

/// A range of keys: `a..b`, `a..`, `..b` or `..`.
pub trait KeyRange {
    /// Returns the inclusive start and the exclusive end; `None` means unbounded.
    fn bounds(self) -> (Bytes, Option<Bytes>);
}

impl<K: Into<Bytes>> KeyRange for Range<K> {
    fn bounds(self) -> (Bytes, Option<Bytes>) {
        (self.start.into(), Some(self.end.into()))
    }
}

impl<K: Into<Bytes>> KeyRange for RangeFrom<K> {
    fn bounds(self) -> (Bytes, Option<Bytes>) {
        (self.start.into(), None)
    }
}

impl<K: Into<Bytes>> KeyRange for RangeTo<K> {
    fn bounds(self) -> (Bytes, Option<Bytes>) {
        (Bytes::new(), Some(self.end.into()))
    }
}

impl KeyRange for RangeFull {
    fn bounds(self) -> (Bytes, Option<Bytes>) {
        (Bytes::new(), None)
    }
}

/// Builder of a scan, which reads a range in key order at one version across all shards. A scan
/// sees every write acknowledged before it began. It keeps its version while its reader goes on,
/// and through pauses of up to five minutes.
///
/// A scan of an [index](crate::Index) has the order of that index instead.
#[must_use = "a scan begins when its stream is polled"]
pub struct Scan {
    context: CallContext,
    request: v1::ScanRequest,
    /// The range is empty. Tracked here because an empty end means unbounded on the wire.
    is_empty: bool,
    freshness: Freshness,
}

/// Consecutive entries of a scan. They share one buffer, so copy any that you keep for long.
#[derive(Clone, Debug)]
pub struct Page {
    /// Entries in scan order. May be empty even before the last page.
    pub entries: Vec<KeyValue>,
    /// The version at which the whole scan reads.
    pub version: Version,
    /// Token for [`Scan::resume`], to continue after this page.
    pub resume_token: Bytes,
    /// Whether this is the last page.
    pub is_last: bool,
}

impl Scan {
    pub(crate) fn new(context: CallContext, range: impl KeyRange) -> Scan {
        let (start, end) = range.bounds();
        let is_empty = end.as_ref().is_some_and(|end| *end <= start);
        let request = v1::ScanRequest {
            keyspace: context.keyspace.as_ref().to_owned(),
            start,
            end: end.unwrap_or_default(),
            ..Default::default()
        };
        Scan { context, request, is_empty, freshness: Freshness::default() }
    }

    /// Scans with a complete request.
    pub(crate) fn of(context: CallContext, request: v1::ScanRequest) -> Scan {
        Scan { context, request, is_empty: false, freshness: Freshness::default() }
    }

    /// Restricts the range to keys with this prefix.
    pub fn prefix(mut self, prefix: impl Into<Bytes>) -> Scan {
        self.request.prefix = prefix.into();
        self
    }

    /// Limits the number of keys.
    pub fn limit(mut self, limit: u64) -> Scan {
        self.request.limit = limit;
        self.is_empty |= limit == 0;
        self
    }

    /// Scans in descending order.
    pub fn reverse(mut self) -> Scan {
        self.request.reverse = true;
        self
    }

    /// Omits the values.
    pub fn keys_only(mut self) -> Scan {
        self.request.keys_only = true;
        self
    }

    /// Reads as of `version`, which must not be 0, instead of a version fixed when the scan begins.
    /// Fails with [`crate::ErrorKind::VersionGone`] if it is older than the keyspace's history.
    pub fn at(mut self, version: Version) -> Scan {
        self.request.read = Some(v1::ReadOptions { at_version: version.0, ..Default::default() });
        self
    }

    /// Sets the approximate page size. Default 1 MiB; servers use at least 16 KiB.
    pub fn page_bytes(mut self, bytes: u32) -> Scan {
        self.request.page_bytes = bytes;
        self
    }

    /// Sets the timeout of each page, retries included. A scan has no overall deadline.
    pub fn timeout(mut self, timeout: Duration) -> Scan {
        self.context.timeout = Some(timeout);
        self
    }

    /// Resumes after a page of an earlier scan with the same range or query, limit and direction.
    pub fn resume(mut self, resume_token: impl Into<Bytes>) -> Scan {
        self.request.resume_token = resume_token.into();
        self
    }

    /// Reads only one shard, for the follower of a standby. Fails once the shard's epoch differs.
    #[doc(hidden)]
    pub fn only_shard(mut self, shard: u64, shard_epoch: u64) -> Scan {
        self.request.only_shard = Some(v1::Route { shard, shard_epoch });
        self
    }

    /// Returns a stream of single entries.
    pub fn stream(self) -> ScanStream {
        // Its reader sees no token with which to come back.
        ScanStream { pages: self.ignoring_version().pages_to_end(), buffered: VecDeque::new() }
    }

    /// Returns a stream of pages, each within [`Scan::page_bytes`] (1 MiB) or a single entry.
    pub fn pages(self) -> Pages {
        self.open(None)
    }

    /// Like [`Scan::pages`], for a reader that does not come back with a page's token. The shards
    /// then hold its version only until the scan ends.
    pub fn pages_to_end(self) -> Pages {
        self.open(Some(Reading::ToEnd))
    }

    /// Like [`Scan::pages`], for the clients of other languages, which take only the first page.
    #[doc(hidden)]
    pub fn first_page(self) -> Pages {
        self.open(Some(Reading::First))
    }

    /// Like [`Scan::pages_to_end`], for the clients of other languages, which take one page and
    /// resume for the next. They drop a page of one byte, which only keeps the version, and show
    /// that version to nobody.
    #[doc(hidden)]
    pub fn page_to_end(self) -> Pages {
        let reading = if self.request.page_bytes == 1 { Reading::Renewal } else { Reading::Page };
        self.ignoring_version().open(Some(reading))
    }

    /// Lets one shard answer a short scan like a get.
    fn ignoring_version(mut self) -> Scan {
        let v1::ScanRequest { read, resume_token, only_shard, .. } = &self.request;
        let is_newest = read.is_none() && resume_token.is_empty();
        self.request.ignores_version = is_newest && only_shard.is_none();
        self
    }

    fn open(self, reading: Option<Reading>) -> Pages {
        let renewal = Renewal::new(self.context.driver.clone(), &self.request);
        let pages = try_unfold(self.pager(reading), |mut pager| async move {
            let page = pager.next_page().await?;
            Ok(page.map(|page| (Page::from_wire(page), pager)))
        });
        Pages { pages: Box::pin(pages), renewal }
    }

    fn pager(self, reading: Option<Reading>) -> Pager {
        let driver = self.context.driver;
        let timeout = self.context.timeout.unwrap_or(driver.operation_timeout());
        let cache = driver.cache.clone();
        let mut pages = ResumingCall::new(driver, timeout.min(TIMEOUT_MAX), self.request);
        (pages.done, pages.reading) = (self.is_empty, reading);
        Pager { pages, checked: false, cache }
    }
}

impl Page {
    fn from_wire(page: v1::ScanResponse) -> Page {
        Page {
            entries: page.entries.into_iter().map(KeyValue::from_wire).collect(),
            version: Version(page.version),
            resume_token: page.resume_token,
            is_last: page.done,
        }
    }
}

/// The pages of a scan. Ends after an error.
#[must_use = "a scan begins when its stream is polled"]
pub struct Pages {
    pages: Pin<Box<dyn Stream<Item = Result<Page, Error>> + Send>>,
    renewal: Renewal,
}

impl Stream for Pages {
    type Item = Result<Page, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        ready!(self.renewal.poll(context));
        let next = self.pages.as_mut().poll_next(context);
        self.renewal.follow(if let Poll::Ready(Some(Ok(page))) = &next {
            Some(page)
        } else {
            None
        });
        next
    }
}

/// The keys of a scan. Ends after an error.
#[must_use = "a scan begins when its stream is polled"]
pub struct ScanStream {
    pages: Pages,
    buffered: VecDeque<KeyValue>,
}

impl Stream for ScanStream {
    type Item = Result<KeyValue, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        ready!(self.pages.renewal.poll(context));
        loop {
            if let Some(pair) = self.buffered.pop_front() {
                return Poll::Ready(Some(Ok(pair)));
            }
            match Pin::new(&mut self.pages).poll_next(context) {
                Poll::Ready(Some(Ok(page))) => self.buffered = page.entries.into(),
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error))),
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Pending => return Poll::Pending,
            }
        }
    }
}

/// A scan in progress.
struct Pager {
    pages: ResumingCall<v1::ScanRequest>,
    checked: bool,
    /// The near cache, until the first page has removed the range from it.
    cache: Option<Arc<CacheStore>>,
}

impl Pager {
    /// Returns the next page, or `None` at the end.
    async fn next_page(&mut self) -> Result<Option<v1::ScanResponse>, Error> {
        if !self.checked {
            if self.pages.request.index.as_ref().is_some_and(|query| query.name.is_empty()) {
                return Err(Error::invalid(
                    "values and bounds of fields need an index's name: begin with index(NAME)",
                ));
            }
            limits::check_scan(&self.pages.request)?;
            // On the wire 0 would mean the newest.
            let is_zero =
                |read: &v1::ReadOptions| read.at_version == 0 && read.unchanged_since == 0;
            if self.pages.request.read.as_ref().is_some_and(is_zero) {
                return Err(version_zero_error());
            }
            self.checked = true;
        }
        let page = self.pages.next().await?;
        if let Some(page) = &page {
            self.pages.observe(page.served.iter().chain(&page.steps), page.version);
            if let Some(cache) = self.cache.take() {
                cache.observe_scan(&self.pages.request);
            }
        }
        Ok(page)
    }
}

impl Resumable for v1::ScanRequest {
    type Part = v1::ScanResponse;

    const NAMES: (&'static str, &'static str) = ("scan", "page");
    const EFFECT: Effect = Effect::Read;

    async fn open(
        mut request: tonic::Request<Self>,
        connection: &Connection,
    ) -> Result<Response<Streaming<v1::ScanResponse>>, Status> {
        // A node without the feature would answer with all keys.
        if request.get_ref().index.is_some() {
            request.metadata_mut().insert(features::HEADER, features::INDEX_QUERY.into());
        }
        connection.scans().scan(request).await
    }

    fn range(&self) -> v1::ScanRequest {
        let (start, end) = (self.start.clone(), self.end.clone());
        let (keyspace, prefix) = (self.keyspace.clone(), self.prefix.clone());
        let resume_token = self.resume_token.clone();
        v1::ScanRequest { keyspace, start, end, prefix, resume_token, ..Default::default() }
    }

    fn advance(&mut self, page: &v1::ScanResponse) -> AfterPart {
        if page.resume_token.is_empty() && !page.done {
            return AfterPart::NoToken;
        }
        self.resume_token = page.resume_token.clone();
        if page.done { AfterPart::End } else { AfterPart::Continue }
    }
}
