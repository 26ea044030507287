//! Creates an index, waits until the shards have filled it, and begins its queries, which are scans.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::{index, v1};
use futures_util::stream::try_unfold;
use futures_util::{Stream, TryStreamExt};
use tokio::time::{Instant, sleep, timeout_at};

use crate::admin::Admin;
pub use crate::admin::IndexInfo;
use crate::answer::Version;
use crate::cache_store::plain_name;
use crate::driver::TIMEOUT_MAX;
use crate::error::{Error, ErrorKind};
use crate::request::{CallContext, Pending};
pub use crate::scan::{FieldValue, FieldValues};
use crate::scan::{Listing, Scan};

/// The first pause between two polls of a fill, about what a small keyspace needs.
const PAUSE_FIRST: Duration = Duration::from_millis(10);

/// The pause grows by half up to this. Each poll asks all shards of the keyspace.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Time for which the polls of a fill may fail in a row, in operation timeouts: enough for several
/// failovers. Beyond it, the wait ends with the last error, and the fill goes on.
const PATIENCE_OPERATIONS: u32 = 6;

/// A handle to one index of a keyspace. Its existence is checked on use. Cheap to clone.
///
/// A query returns what a scan at its version would, filtered and ordered by the index's fields and
/// then by key. It fails with [`ErrorKind::NotFound`] if there is no such index, and with
/// [`ErrorKind::IndexNotFilled`] instead of giving a partial answer.
#[derive(Clone)]
pub struct Index {
    context: CallContext,
    name: String,
    /// The version of its snapshot, if it has one.
    at: Option<Version>,
}

/// Builder of an index's creation. Awaiting it yields [`IndexInfo`] once the index is filled,
/// however long that takes. Dropping it ends only the wait, which the same call takes up again.
#[must_use = "a call does nothing unless awaited"]
pub struct CreateIndex {
    index: Index,
    fields: Vec<String>,
    matching: String,
    timeout: Option<Duration>,
}

/// Reports on an index until it is filled, about once a second. Ends after an error, such as
/// [`ErrorKind::NotFound`] if the index is dropped meanwhile.
#[must_use = "a stream does nothing unless polled"]
pub struct FillStream(Pin<Box<dyn Stream<Item = Result<IndexInfo, Error>> + Send>>);

impl Index {
    pub(crate) fn new(context: CallContext, name: String, at: Option<Version>) -> Index {
        Index { context, name, at }
    }

    /// Reads the keys whose first fields have these values: `scan("ada")`, `scan(("ada", 17))`, or
    /// `scan(())` for all. [`Scan::gt`] and its like bound the next field. It takes no prefix.
    pub fn scan(&self, values: impl FieldValues) -> Scan {
        let equal = values.into_values().into_iter().map(FieldValue::into_wire).collect();
        self.query(v1::IndexQuery { equal, ..Default::default() })
    }

    /// Returns one page of [`Index::scan`]. For bounds or the other direction, see [`Scan::list`].
    pub fn list(
        &self,
        values: impl FieldValues,
        limit: usize,
        cursor: Option<&str>,
    ) -> Pending<Listing> {
        let (scan, cursor) = (self.scan(values), cursor.map(str::to_owned));
        Box::pin(async move { scan.list(limit, cursor.as_deref()).await })
    }

    /// Reads the keys that no query finds because their value is no JSON, or a field is an array or
    /// an object. Keys that merely lack a field are not among them.
    pub fn left_out(&self) -> Scan {
        self.query(v1::IndexQuery { left_out: true, ..Default::default() })
    }

    /// Returns the index's definition, and how far it is filled now.
    pub async fn info(&self) -> Result<IndexInfo, Error> {
        let indexes = self.admin().indexes(&self.context.keyspace).await?;
        indexes.into_iter().find(|it| it.name == self.name).ok_or_else(|| self.not_found())
    }

    fn query(&self, query: v1::IndexQuery) -> Scan {
        let index = Some(Box::new(v1::IndexQuery { name: self.name.clone(), ..query }));
        let keyspace = self.context.keyspace.to_string();
        let request = v1::ScanRequest { keyspace, index, ..Default::default() };
        let scan = Scan::of(self.context.clone(), request);
        match self.at {
            Some(version) => scan.at(version),
            None => scan,
        }
    }

    fn admin(&self) -> Admin {
        Admin::new(self.context.driver.clone())
    }

    fn not_found(&self) -> Error {
        let fault = index::not_found(plain_name(&self.context.keyspace), &self.name);
        Error::from_fault(fault, 1, false)
    }
}

impl fmt::Debug for Index {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Index")
            .field("keyspace", &self.context.keyspace)
            .field("name", &self.name)
            .field("at", &self.at)
            .finish()
    }
}

impl CreateIndex {
    pub(crate) fn new(index: Index, fields: Vec<String>) -> CreateIndex {
        CreateIndex { index, fields, matching: String::new(), timeout: None }
    }

    /// Indexes only the keys with these parts, where `*` is any one part: `*/member/*`.
    pub fn matching(mut self, pattern: impl Into<String>) -> CreateIndex {
        self.matching = pattern.into();
        self
    }

    /// Limits the whole wait, which then fails with [`ErrorKind::IndexNotFilled`]. The fill goes on.
    pub fn timeout(mut self, timeout: Duration) -> CreateIndex {
        self.timeout = Some(timeout);
        self
    }

    /// Returns a stream that declares the index, and then reports progress. The last report is that
    /// of the filled index.
    pub fn stream(self) -> FillStream {
        let CreateIndex { index, fields, matching, timeout } = self;
        let deadline = Instant::now() + timeout.unwrap_or(TIMEOUT_MAX).min(TIMEOUT_MAX);
        let fill = Fill { index, fields, matching, known: None, pause: None };
        FillStream(Box::pin(try_unfold(fill, move |mut fill| async move {
            if fill.known.as_ref().is_some_and(|info| info.filled) {
                return Ok(None);
            }
            let next = timeout_at(deadline, fill.next()).await;
            let info = next.map_err(|_| fill.timed_out())??;
            fill.known = Some(info.clone());
            Ok(Some((info, fill)))
        })))
    }
}

impl IntoFuture for CreateIndex {
    type Output = Result<IndexInfo, Error>;
    type IntoFuture = Pending<IndexInfo>;

    fn into_future(self) -> Pending<IndexInfo> {
        let last = self.stream().try_fold(None, async |_, info| Ok(Some(info)));
        Box::pin(async move { Ok(last.await?.expect("a fill ends with a report or an error")) })
    }
}

impl Stream for FillStream {
    type Item = Result<IndexInfo, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.as_mut().poll_next(context)
    }
}

/// A wait for an index in progress.
struct Fill {
    index: Index,
    fields: Vec<String>,
    matching: String,
    /// The index as it was declared or last reported; `None` until it is declared.
    known: Option<IndexInfo>,
    /// The pause before the next poll; `None` before the first.
    pause: Option<Duration>,
}

impl Fill {
    /// Polls until it has a report, or an error that has lasted too long.
    async fn next(&mut self) -> Result<IndexInfo, Error> {
        use ErrorKind::{NotFound, Overloaded, RateLimited, TimedOut, Unavailable};
        let (began, timeout) = (Instant::now(), self.index.context.driver.operation_timeout());
        loop {
            if let Some(pause) = self.pause {
                sleep(pause).await;
            }
            self.pause = Some(self.pause.map_or(PAUSE_FIRST, |it| (it + it / 2).min(PAUSE_MAX)));
            let error = match self.poll().await {
                Ok(info) => return Ok(info),
                Err(error) => error,
            };
            let patience = match (error.kind(), &self.known) {
                (Unavailable | TimedOut | Overloaded | RateLimited, Some(_)) => PATIENCE_OPERATIONS,
                (Unavailable | TimedOut | Overloaded | RateLimited, None) => 1,
                // The node's map may be older than the declaration.
                (NotFound, Some(_)) => 1,
                _ => 0,
            };
            if began.elapsed() >= timeout.saturating_mul(patience) {
                return Err(error);
            }
        }
    }

    async fn poll(&mut self) -> Result<IndexInfo, Error> {
        let Fill { index, fields, matching, known, .. } = self;
        let known = match known {
            Some(known) => known,
            None => {
                let (admin, keyspace) = (index.admin(), &index.context.keyspace);
                known.insert(admin.declare_index(keyspace, &index.name, fields, matching).await?)
            }
        };
        let info = index.info().await?;
        // An old map may show a filled predecessor. A successor serves if it is defined alike.
        let is_alike = info.fields == known.fields && info.matching == known.matching;
        if is_alike && info.id >= known.id { Ok(info) } else { Err(index.not_found()) }
    }

    fn timed_out(&self) -> Error {
        let name = &self.index.name;
        let Some(IndexInfo { keys_read, .. }) = self.known else {
            let message =
                format!("the creation of index {name:?} has no answer in time: call again");
            let fault = Fault::new(Reason::OutcomeUnknown, message);
            return Error::from_fault(fault, 1, true);
        };
        let message = format!(
            "index {name:?} is not filled yet, after {keys_read} keys: the fill goes on, so call \
             again to wait for it"
        );
        Error::from_fault(Fault::new(Reason::IndexNotFilled, message), 1, false)
    }
}
