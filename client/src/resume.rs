//! Reads a scan or a delete-range part by part. After a failure, it reopens the stream on any node
//! with the resume token of the last part.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::{trace_context, v1};
use tokio::time::{Instant, timeout_at};
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status, Streaming};

use crate::any_node::AnyNode;
use crate::attempts::{AttemptError, Effect};
use crate::cluster_header::Era;
use crate::connection::{Connection, fault_of};
use crate::driver::Driver;
use crate::error::Error;
use crate::node_health::{Event, UNREACHABLE_AFTER};
use crate::pipeline::Pipeline;
use crate::span::CallSpan;

/// What a scan does with the pages of a stream. Except with `First`, it promises to resume only
/// after the last page that it has read, so that its hold can end with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reading {
    /// It reads the first, whose token its caller gets.
    First,
    /// It reads all.
    ToEnd,
    /// It reads the first, and opens another stream for the next.
    Page,
    /// It drops the first, and reads no other.
    Renewal,
}

impl Reading {
    fn header(self) -> (&'static str, &'static str) {
        match self {
            Reading::First => ("coracle-reads-first", "1"),
            Reading::ToEnd => ("coracle-reads-to-end", "1"),
            Reading::Page => ("coracle-reads-page", "next"),
            Reading::Renewal => ("coracle-reads-page", "renewal"),
        }
    }
}

/// A request with a streamed response that a token can resume.
pub(crate) trait Resumable: Clone + Send + Sync + 'static {
    type Part: Send + 'static;

    /// Names of the call and of one part, for messages.
    const NAMES: (&'static str, &'static str);

    const EFFECT: Effect;

    fn open(
        request: Request<Self>,
        connection: &Connection,
    ) -> impl Future<Output = Result<Response<Streaming<Self::Part>>, Status>> + Send;

    /// Returns the key range and a scan's token, for routing.
    fn range(&self) -> v1::ScanRequest;

    /// Stores the part's resume token in the request and returns how to continue.
    fn advance(&mut self, part: &Self::Part) -> AfterPart;
}

/// The continuation after a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AfterPart {
    /// Keep reading the same stream.
    Continue,
    /// Open a new stream with the token.
    Reopen,
    /// The call is complete.
    End,
    /// Protocol error: a part before the last has no token.
    NoToken,
}

/// A streaming call in progress. `request` always resumes after the last returned part.
pub(crate) struct ResumingCall<R: Resumable> {
    driver: Arc<Driver>,
    /// Timeout of each part, retries included.
    timeout: Duration,
    pub(crate) request: R,
    stream: Option<(Arc<Pipeline>, Streaming<R::Part>)>,
    /// Era of the last part, and so of the resume token; `None` before the first.
    era: Option<Era>,
    /// Number of streams opened.
    pub(crate) streams_opened: u64,
    /// An attempt that failed may have had an effect.
    pub(crate) outcome_unknown: bool,
    pub(crate) done: bool,
    /// `None` unless it is a scan that makes that promise.
    pub(crate) reading: Option<Reading>,
}

impl<R: Resumable> ResumingCall<R> {
    pub(crate) fn new(driver: Arc<Driver>, timeout: Duration, request: R) -> ResumingCall<R> {
        ResumingCall {
            driver,
            timeout,
            request,
            stream: None,
            era: None,
            streams_opened: 0,
            outcome_unknown: false,
            done: false,
            reading: None,
        }
    }

    /// Returns the next part from any node, or `None` after the last.
    pub(crate) async fn next(&mut self) -> Result<Option<R::Part>, Error> {
        if self.done {
            return Ok(None);
        }
        let (driver, range) = (self.driver.clone(), self.request.range());
        let trace = driver.settings.trace.as_ref();
        let span = trace.map(|it| it.begin(&R::NAMES.0.replace('-', "_"), &range.keyspace, 1));
        let mut nodes = AnyNode::new(&driver.watcher, &range, R::EFFECT, self.timeout);
        let result = self.retry(&mut nodes, self.last_node(&range), span.as_deref()).await;
        self.outcome_unknown |= nodes.attempts.unresolved;
        if let (Some(span), Err(error)) = (&span, &result) {
            span.fail(error.reason(), &format!("{:?}", error.kind()));
        }
        result.map(Some)
    }

    async fn retry(
        &mut self,
        nodes: &mut AnyNode<'_>,
        mut preferred: Option<Arc<Pipeline>>,
        span: Option<&CallSpan>,
    ) -> Result<R::Part, Error> {
        loop {
            let (pipeline, limit) = nodes.begin(preferred.take()).await?;
            match self.attempt(&pipeline, limit, nodes.attempts.deadline, span).await {
                Ok(part) => return Ok(part),
                Err(failed) => {
                    self.stream = None;
                    nodes.failed(pipeline.connection().address(), failed).await?;
                }
            }
        }
    }

    /// Records the log positions of the last part, and the version that it wrote or read.
    pub(crate) fn observe<'a>(&self, served: impl Iterator<Item = &'a v1::Served>, version: u64) {
        let (watcher, Some(era)) = (&self.driver.watcher, self.era) else { return };
        watcher.observe_in(era, || served.for_each(|at| watcher.session.observe(at, version)));
    }

    /// Returns the node of the open stream, or else that of a scan's last page.
    fn last_node(&self, range: &v1::ScanRequest) -> Option<Arc<Pipeline>> {
        if let Some((pipeline, _)) = &self.stream {
            return Some(pipeline.clone());
        }
        let watcher = &self.driver.watcher;
        let last = self.reading.and_then(|_| self.driver.page_nodes.get(&range.resume_token));
        let last = last.filter(|address| watcher.is_healthy(&watcher.routes.table(), address));
        watcher.pool.get(&last?)
    }

    /// Waits for one part for `limit`, and opens a stream if needed. While pages arrive, only the
    /// `deadline` ends the wait.
    async fn attempt(
        &mut self,
        pipeline: &Arc<Pipeline>,
        limit: Duration,
        deadline: Instant,
        span: Option<&CallSpan>,
    ) -> Result<R::Part, AttemptError> {
        let (connection, started) = (pipeline.connection(), Instant::now());
        let (address, until) = (connection.address(), deadline.min(started + limit));
        let timed_out = || {
            self.driver.watcher.report_timeout(pipeline, started, None);
            AttemptError::timed_out(format!("no {} from {address} in time", R::NAMES.1))
        };
        if self.stream.is_none() {
            let opening = R::open(self.opening_request(connection, span)?, connection);
            // A healthy node accepts a call immediately, however long its first part takes.
            let accept_by = until.min(started + UNREACHABLE_AFTER.max(limit / 2));
            let answer = while_moving(connection, (accept_by, deadline), opening).await;
            let answer = answer.ok_or_else(timed_out)?.map_err(|status| {
                connection.report_error(&status);
                fault_of(&status, address)
            })?;
            self.stream = Some((pipeline.clone(), answer.into_inner()));
            self.streams_opened += 1;
        }
        let (_, stream) = self.stream.as_mut().expect("the stream was opened above");
        // A break is not reported, because it may have happened long ago, while the reader was idle.
        let part = while_moving(connection, (until, deadline), stream.message()).await;
        let part = part.ok_or_else(timed_out)?.map_err(|status| fault_of(&status, address))?;
        let part = part.ok_or_else(|| {
            Fault::new(Reason::Unreachable, format!("the node ended the {} midway", R::NAMES.0))
        })?;
        connection.report(Event::Answered);
        self.era = Some(connection.era());
        let after = self.request.advance(&part);
        if after == AfterPart::Continue
            && matches!(self.reading, Some(Reading::Page | Reading::ToEnd))
        {
            let token = self.request.range().resume_token;
            self.driver.page_nodes.add(&token, address);
        }
        match after {
            AfterPart::Continue => {}
            AfterPart::Reopen => self.stream = None,
            AfterPart::End => (self.stream, self.done) = (None, true),
            AfterPart::NoToken => {
                let message = format!("a {} came without a resume token", R::NAMES.1);
                return Err(Fault::new(Reason::Internal, message).into());
            }
        }
        Ok(part)
    }

    fn opening_request(
        &self,
        connection: &Connection,
        span: Option<&CallSpan>,
    ) -> Result<Request<R>, Fault> {
        if self.era.is_some_and(|era| era != connection.era()) {
            // Restored keys have higher versions than the token, so it would skip them all.
            let message = format!(
                "a restored cluster has replaced the one where this {} began: start it again",
                R::NAMES.0
            );
            return Err(Fault::new(Reason::VersionGone, message));
        }
        let mut request = Request::new(self.request.clone());
        if let Some(context) = span.and_then(|it| it.attempt(connection.address())) {
            let header = context.to_string().parse().expect("it is ASCII");
            request.metadata_mut().insert(trace_context::HEADER, header);
        }
        if let Some((name, value)) = self.reading.map(Reading::header) {
            request.metadata_mut().insert(name, MetadataValue::from_static(value));
        }
        Ok(request)
    }
}

/// Waits for `future` until `until`, and then for as long as pages arrive from the node, up to the
/// `deadline`. On a narrow link, a page that is asked for again would queue behind them.
async fn while_moving<T>(
    connection: &Connection,
    (mut until, deadline): (Instant, Instant),
    future: impl Future<Output = T>,
) -> Option<T> {
    let (mut future, patience) = (pin!(future), until.saturating_duration_since(Instant::now()));
    loop {
        let result = timeout_at(until, &mut future).await;
        let extended = connection.scan_progress_at().map(|at| deadline.min(at + patience));
        match extended.filter(|extended| result.is_err() && *extended > until) {
            Some(extended) => until = extended,
            None => return result.ok(),
        }
    }
}
