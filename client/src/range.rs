//! Runs delete-ranges: atomically within one entity, or in steps across all shards. A node
//! coordinates the steps; if it fails, the client continues elsewhere with the resume token.
//!
//! A stepwise delete removes every key that existed when the call began and was not written since.
//! Its first progress report deletes nothing and returns a token with a fixed version. Later writes
//! survive, however late a step with that token arrives. A resumed call is part of the call that
//! issued the token. The tokens hold names of keys, so a stepwise delete needs the role `scan` too.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::reason::Outcome;
use coracle_proto::v1::pipeline_request::Operation as WireOperation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{delete_range, entity, limits, v1};
use futures_util::stream::try_unfold;
use futures_util::{Stream, TryStreamExt};
use tonic::{Response, Status, Streaming};

use crate::answer::{Served, Version};
use crate::attempts::Effect;
use crate::connection::Connection;
use crate::driver::{Call, TIMEOUT_MAX};
use crate::error::{Error, ErrorInner, ErrorKind};
use crate::request::{CallContext, Pending};
use crate::resume::{AfterPart, Resumable, ResumingCall};
use crate::scan::KeyRange;

/// Builder of a delete-range. Awaiting it yields [`DeletedRange`]; [`DeleteRange::stream`] reports
/// progress.
#[must_use = "a call does nothing unless awaited"]
pub struct DeleteRange {
    context: CallContext,
    request: v1::DeleteRangeRequest,
    /// The range is empty. Tracked here because an empty end means unbounded on the wire.
    is_empty: bool,
}

/// Result of a delete-range.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct DeletedRange {
    /// Number of deleted keys, excluding steps whose responses were lost.
    pub deleted: u64,
    /// Version of the deletion or its last step; 0 if none was needed.
    pub version: Version,
    /// Log position of the deletion or its last step; `None` if none was needed.
    pub served: Option<Served>,
}

/// Progress of a delete-range.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct DeleteProgress {
    /// Keys that this call has deleted so far.
    pub deleted: u64,
    /// The version of the last step.
    pub version: Version,
    /// Log position of the last step.
    pub served: Option<Served>,
    /// Token for [`DeleteRange::resume`].
    pub resume_token: Bytes,
    /// Whether the whole range has been deleted.
    pub done: bool,
}

impl DeleteProgress {
    fn from_wire(answer: v1::DeleteRangeResponse) -> DeleteProgress {
        DeleteProgress {
            deleted: answer.deleted,
            version: Version(answer.version),
            served: answer.served.as_ref().map(|served| Served::from_wire(Some(served))),
            resume_token: answer.resume_token,
            done: answer.done,
        }
    }
}

impl DeleteRange {
    pub(crate) fn new(context: CallContext, range: impl KeyRange) -> DeleteRange {
        let (start, end) = range.bounds();
        let is_empty = end.as_ref().is_some_and(|end| *end <= start);
        let request = v1::DeleteRangeRequest {
            keyspace: context.keyspace.as_ref().to_owned(),
            start,
            end: end.unwrap_or_default(),
            ..Default::default()
        };
        DeleteRange { context, request, is_empty }
    }

    /// Restricts the range to keys with this prefix.
    pub fn prefix(mut self, prefix: impl Into<Bytes>) -> DeleteRange {
        self.request.prefix = prefix.into();
        self
    }

    /// Allows a range that reaches an end of the keyspace, such as `..` or `"a"..`. Otherwise the
    /// call fails with `InvalidArgument` unless it has a prefix or two bounds that are not empty.
    pub fn all(mut self) -> DeleteRange {
        self.request.all = true;
        self
    }

    /// Deletes the range atomically, at one version. Fails with `CrossEntity` unless the range lies
    /// within one entity. Fails with `TooLarge`, deleting nothing, if it holds more than
    /// `DELETE_RANGE_KEYS_MAX` (10,000) keys.
    pub fn atomic(mut self) -> DeleteRange {
        self.request.atomic = true;
        self
    }

    /// Limits the keys that one step deletes on a shard, up to 10,000. Default: 1,000.
    pub fn step_keys(mut self, keys: u32) -> DeleteRange {
        self.request.step_keys = keys.max(1);
        self
    }

    /// Sets the timeout, retries included, of each progress report or of an atomic call. A stepwise
    /// delete has no overall deadline.
    pub fn timeout(mut self, timeout: Duration) -> DeleteRange {
        self.context.timeout = Some(timeout);
        self
    }

    /// Resumes an earlier delete-range of the same range. Cannot be combined with `atomic`.
    pub fn resume(mut self, resume_token: impl Into<Bytes>) -> DeleteRange {
        self.request.resume_token = resume_token.into();
        self
    }

    /// Returns a stream that deletes as it is polled and reports progress. The first report has
    /// deleted nothing, and writes after it survive. An atomic delete reports once. Dropping the
    /// stream starts no further step.
    pub fn stream(self) -> DeleteStream {
        let CallContext { driver, timeout, .. } = self.context.clone();
        let timeout = timeout.unwrap_or(driver.operation_timeout()).min(TIMEOUT_MAX);
        let may_be_more = Arc::new(AtomicBool::new(false));
        let deleter = RangeDeleter {
            may_be_more: may_be_more.clone(),
            has_empty_end: self.is_empty && self.request.end.is_empty(),
            first_key: (!self.is_empty).then(|| first_key(&self.request)).flatten(),
            context: self.context,
            call: ResumingCall::new(driver, timeout, self.request),
            last_stream: 0,
            deleted_before: 0,
            deleted: 0,
            may_have_deleted: false,
            needs_check: true,
        };
        let progress = try_unfold(deleter, |mut deleter| async move {
            let progress = deleter.next().await?;
            Ok(progress.map(|progress| (progress, deleter)))
        });
        DeleteStream { progress: Box::pin(progress), may_be_more }
    }
}

impl IntoFuture for DeleteRange {
    type Output = Result<DeletedRange, Error>;
    type IntoFuture = Pending<DeletedRange>;

    fn into_future(self) -> Pending<DeletedRange> {
        let mut progress = self.stream();
        Box::pin(async move {
            let mut last = DeletedRange { deleted: 0, version: Version(0), served: None };
            while let Some(progress) = progress.try_next().await? {
                let DeleteProgress { deleted, version, served, .. } = progress;
                last = DeletedRange { deleted, version, served };
            }
            Ok(last)
        })
    }
}

/// Progress reports of a delete-range. Ends after an error; resume with the last report's token.
#[must_use = "a stream deletes nothing unless polled"]
pub struct DeleteStream {
    progress: Pin<Box<dyn Stream<Item = Result<DeleteProgress, Error>> + Send>>,
    may_be_more: Arc<AtomicBool>,
}

impl DeleteStream {
    /// Returns whether a step's response was lost, so that the reported count may be too low.
    pub fn may_be_more(&self) -> bool {
        self.may_be_more.load(Ordering::Relaxed)
    }
}

impl Stream for DeleteStream {
    type Item = Result<DeleteProgress, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.progress.as_mut().poll_next(context)
    }
}

/// Returns the first key of the range, or `None` if the range is empty.
fn first_key(request: &v1::DeleteRangeRequest) -> Option<Bytes> {
    let bounds = entity::bounds(&request.start, &request.end, &request.prefix);
    bounds.map(|(first, _)| first.into())
}

/// A delete-range in progress.
struct RangeDeleter {
    context: CallContext,
    call: ResumingCall<v1::DeleteRangeRequest>,
    /// First key of the range; `None` if it is empty.
    first_key: Option<Bytes>,
    /// Whether the caller has passed an empty end, which plain gRPC reads as none.
    has_empty_end: bool,
    /// Number of the stream that delivered the last report.
    last_stream: u64,
    /// Keys deleted by earlier streams.
    deleted_before: u64,
    deleted: u64,
    may_have_deleted: bool,
    /// See [`DeleteStream::may_be_more`].
    may_be_more: Arc<AtomicBool>,
    needs_check: bool,
}

impl RangeDeleter {
    /// Returns the next progress report, or `None` after the last.
    async fn next(&mut self) -> Result<Option<DeleteProgress>, Error> {
        if std::mem::take(&mut self.needs_check) {
            limits::check_delete_range(&self.call.request)?;
            if self.has_empty_end {
                return Err(Error::invalid(
                    "the end of a delete-range is empty, so it would delete nothing: to delete \
                     every later key, leave the end out and set `all`",
                ));
            }
            if self.first_key.is_some() {
                delete_range::check_bounded(&self.call.request, "add `.all()`")
                    .map_err(|fault| Error::invalid(fault.message))?;
            }
        }
        if self.call.done {
            return Ok(None);
        }
        let Some(first) = &self.first_key else {
            self.call.done = true;
            return Ok(Some(DeleteProgress::from_wire(v1::DeleteRangeResponse {
                done: true,
                ..Default::default()
            })));
        };
        if self.call.request.atomic {
            self.call.done = true;
            let key = first.clone();
            return self.delete_atomic(key).await.map(Some);
        }
        self.next_report().await
    }

    /// Sends an atomic delete as an ordinary write: routed to the leader, retried under one id.
    async fn delete_atomic(&self, key: Bytes) -> Result<DeleteProgress, Error> {
        let operation = WireOperation::DeleteRange(self.call.request.clone());
        let CallContext { driver, keyspace, timeout, consistency, .. } = self.context.clone();
        let any_replica = false;
        let after_write = None;
        let call =
            Call { keyspace, key, operation, timeout, consistency, any_replica, after_write };
        let answer = driver.call(call).await?;
        match answer {
            Answer::DeleteRange(answer) => Ok(DeleteProgress::from_wire(answer)),
            _ => Err(Error::wrong_response(true)),
        }
    }

    async fn next_report(&mut self) -> Result<Option<DeleteProgress>, Error> {
        // A call without a token only fixes the version and never deletes.
        let has_token = !self.call.request.resume_token.is_empty();
        let CallContext { driver, keyspace, .. } = &self.context;
        let cache = driver.cache.as_ref();
        let _write = cache.map(|cache| cache.begin_delete(keyspace, &self.call.request));
        let report = self.call.next().await;
        let response_lost = std::mem::take(&mut self.call.outcome_unknown) && has_token;
        self.may_have_deleted |= response_lost || (has_token && report.is_ok());
        self.may_be_more.fetch_or(response_lost, Ordering::Relaxed);
        let report = report.map_err(|error| match error.fault() {
            None => self.closed_error(),
            Some(fault) => {
                let outcome = match self.may_have_deleted {
                    true => Outcome::Unknown,
                    false if has_token => fault.outcome,
                    false => Outcome::NotApplied,
                };
                Error::from_fault(fault.clone().with_outcome(outcome), error.attempts(), true)
            }
        })?;
        let Some(report) = report else { return Ok(None) };
        if std::mem::replace(&mut self.last_stream, self.call.streams_opened) != self.last_stream {
            self.deleted_before = self.deleted;
        }
        self.call.observe(report.steps.iter(), report.version);
        self.deleted = self.deleted_before + report.deleted;
        Ok(Some(DeleteProgress { deleted: self.deleted, ..DeleteProgress::from_wire(report) }))
    }

    fn closed_error(&self) -> Error {
        Error::new(ErrorInner {
            kind: ErrorKind::Closed,
            outcome: match self.may_have_deleted {
                true => Outcome::Unknown,
                false => Outcome::NotApplied,
            },
            message: "the client has been closed".to_owned(),
            is_write: true,
            shard: None,
            node: None,
            attempts: 0,
            request_id: None,
            fault: None,
            key: None,
        })
    }
}

impl Resumable for v1::DeleteRangeRequest {
    type Part = v1::DeleteRangeResponse;

    const NAMES: (&'static str, &'static str) = ("delete-range", "progress");
    const EFFECT: Effect = Effect::IdempotentChange;

    async fn open(
        request: tonic::Request<Self>,
        connection: &Connection,
    ) -> Result<Response<Streaming<v1::DeleteRangeResponse>>, Status> {
        connection.kv().delete_range(request).await
    }

    fn range(&self) -> v1::ScanRequest {
        let (start, end) = (self.start.clone(), self.end.clone());
        let (keyspace, prefix) = (self.keyspace.clone(), self.prefix.clone());
        v1::ScanRequest { keyspace, start, end, prefix, ..Default::default() }
    }

    fn advance(&mut self, progress: &v1::DeleteRangeResponse) -> AfterPart {
        if progress.done {
            return AfterPart::End;
        }
        if progress.resume_token.is_empty() {
            return AfterPart::NoToken;
        }
        let old_token = std::mem::replace(&mut self.resume_token, progress.resume_token.clone());
        // The call that fixes the version deletes nothing, and ends.
        if old_token.is_empty() { AfterPart::Reopen } else { AfterPart::Continue }
    }
}
