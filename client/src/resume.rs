//! Retries streaming calls. After a failure, it picks a node and reopens the stream with the resume
//! token of the last part.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::{trace_context, v1};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status, Streaming};

use crate::cluster_header::Era;
use crate::connection::{Connection, fault_of};
use crate::driver::{Driver, UNREACHABLE_AFTER};
use crate::map_watcher::MapWatcher;
use crate::pipeline::Pipeline;
use crate::refusals::{AfterRefusal, Refusals};
use crate::retry::{AttemptInfo, Decision, Failure, decide};
use crate::span::CallSpan;

/// Divisor from a part's timeout to that of its first attempt. Three attempts then fit, and the
/// third gets half the time, enough for a 1 MiB page on any working disk.
const TIMEOUT_DIVISOR: u32 = 4;
/// Minimum attempt timeout: a server may search for keys for 250 ms before it ends a page.
const ATTEMPT_MIN: Duration = Duration::from_millis(300);

/// What a scan does with the pages of a stream. With any of these it promises to resume only after
/// the last page that it has read, so that its hold can end with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reading {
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

/// Reason why the next part could not be fetched.
pub(crate) enum StreamError {
    /// The client has been closed.
    Closed,
    /// The last error and the number of attempts.
    Fault(Box<Fault>, u32),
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
    /// Addresses that failed since the last part, oldest first.
    failed_nodes: Vec<String>,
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
        let (stream, failed_nodes) = (None, Vec::new());
        ResumingCall {
            driver,
            timeout,
            request,
            stream,
            era: None,
            failed_nodes,
            streams_opened: 0,
            outcome_unknown: false,
            done: false,
            reading: None,
        }
    }

    /// Returns the next part from any node, or `None` after the last.
    pub(crate) async fn next(&mut self) -> Result<Option<R::Part>, StreamError> {
        if self.done {
            return Ok(None);
        }
        let span = self.driver.settings.trace.as_ref().map(|source| {
            source.begin(&R::NAMES.0.replace('-', "_"), &self.request.range().keyspace, 1)
        });
        let result = self.retry(span.as_deref()).await;
        match (&span, &result) {
            (Some(span), Err(StreamError::Closed)) => span.fail(None, "Closed"),
            (Some(span), Err(StreamError::Fault(it, _))) => span.fail(Some(it.reason.as_str()), ""),
            _ => {}
        }
        result
    }

    async fn retry(&mut self, span: Option<&CallSpan>) -> Result<Option<R::Part>, StreamError> {
        let driver = self.driver.clone();
        let deadline = Instant::now() + self.timeout;
        let mut attempts = 0u32;
        let mut backoffs = 0;
        let mut refusals = Refusals::default();
        loop {
            if driver.is_closed() {
                return Err(StreamError::Closed);
            }
            driver.watcher.idleness.record_call(Instant::now());
            let checked = driver.watcher.check_seeds(deadline).await;
            checked.map_err(|fault| StreamError::Fault(Box::new(fault), attempts))?;
            attempts += 1;
            refusals.begin_attempt(self.generation());
            let time_limit = time_limit(driver.watcher.attempt_timeout(), self.timeout, attempts);
            // A healthy node accepts a call immediately, however long its first part takes.
            let accept_by = Instant::now() + UNREACHABLE_AFTER.max(time_limit / 2);
            let until = deadline.min(Instant::now() + time_limit);
            let (failure, fault) =
                match self.attempt([until.min(accept_by), until, deadline], span).await {
                    Ok(part) => return Ok(Some(part)),
                    Err(fault) => {
                        let keyspace = self.request.range().keyspace;
                        if fault.reason == Reason::UnknownKeyspace {
                            // Without an answer, the cached map decides.
                            drop(driver.watcher.look_up_keyspace(&keyspace, deadline).await);
                        }
                        let failure = driver.failure_of(&fault, &keyspace, None);
                        (failure, driver.watcher.routes.table().closed_if_awaited(fault))
                    }
                };
            self.stream = None;
            self.outcome_unknown |= fault.outcome == Outcome::Unknown;
            if failure == Failure::Unauthenticated {
                // `choose_node` moves on by itself.
                let address = self.failed_nodes.last().cloned().unwrap_or_default();
                let next = refusals.record(&driver.watcher, &address, deadline).await;
                if matches!(next, AfterRefusal::Stop) {
                    return Err(StreamError::Fault(Box::new(fault), attempts));
                }
            }
            let retry_after_ms = fault.retry_after_ms;
            let step = decide(&AttemptInfo {
                failure,
                backoffs,
                fast_retries: attempts - 1,
                // The token makes every attempt safe.
                unresolved: false,
                has_token: true,
                retry_after: (retry_after_ms > 0).then(|| Duration::from_millis(retry_after_ms)),
                remaining: deadline.saturating_duration_since(Instant::now()),
                jitter: driver.watcher.random(),
            });
            let (call, part) = R::NAMES;
            tracing::debug!(attempts, failure = %fault, ?step, "{part} of a {call} failed");
            if step.decision == Decision::Stop {
                return Err(StreamError::Fault(Box::new(fault), attempts));
            }
            if !step.wait.is_zero() {
                backoffs += 1;
                sleep(step.wait).await;
            }
        }
    }

    /// Records the log positions of the last part, and the version that it wrote or read.
    pub(crate) fn observe<'a>(&self, served: impl Iterator<Item = &'a v1::Served>, version: u64) {
        let (watcher, Some(era)) = (&self.driver.watcher, self.era) else { return };
        watcher.observe_in(era, || served.for_each(|at| watcher.session.observe(at, version)));
    }

    /// Returns the generation of the next attempt's credentials. An open stream keeps its own.
    fn generation(&self) -> u64 {
        match &self.stream {
            Some((pipeline, _)) => pipeline.connection().generation(),
            None => self.driver.watcher.pool.dialer().generation(),
        }
    }

    /// Picks the node of the next stream: that of the last page, unless anything has failed.
    fn next_node(&self) -> Result<Arc<Pipeline>, Fault> {
        let (watcher, range) = (&self.driver.watcher, self.request.range());
        let stays = self.reading.is_some() && self.failed_nodes.is_empty();
        let last = stays.then(|| self.driver.page_nodes.get(&range.resume_token)).flatten();
        let last = last.filter(|address| watcher.is_healthy(&watcher.routes.table(), address));
        match last.and_then(|address| watcher.pool.get(&address)) {
            Some(pipeline) => Ok(pipeline),
            None => choose_node(watcher, &range, &self.failed_nodes),
        }
    }

    /// Waits for one part. Opens a stream if needed, which the node must accept by `accept_by`.
    /// While pages arrive, only the `deadline` ends either wait.
    async fn attempt(
        &mut self,
        [accept_by, until, deadline]: [Instant; 3],
        span: Option<&CallSpan>,
    ) -> Result<R::Part, Fault> {
        let started = Instant::now();
        // Count the node as failed until it delivers. This also covers a stream that broke while
        // the reader was idle.
        if let Some((pipeline, _)) = &self.stream {
            record_failure(&mut self.failed_nodes, pipeline.connection().address());
        } else {
            let pipeline = self.next_node()?;
            if self.era.is_some_and(|era| era != pipeline.connection().era()) {
                // Restored keys have higher versions than the token, so it would skip them all.
                let message = format!(
                    "a restored cluster has replaced the one where this {} began: start it again",
                    R::NAMES.0
                );
                return Err(Fault::new(Reason::VersionGone, message));
            }
            record_failure(&mut self.failed_nodes, pipeline.connection().address());
            let mut request = Request::new(self.request.clone());
            if let Some(context) = span.and_then(|it| it.attempt(pipeline.connection().address())) {
                let header = context.to_string().parse().expect("it is ASCII");
                request.metadata_mut().insert(trace_context::HEADER, header);
            }
            if let Some((name, value)) = self.reading.map(Reading::header) {
                request.metadata_mut().insert(name, MetadataValue::from_static(value));
            }
            let opening = R::open(request, pipeline.connection());
            let answer = match while_moving(&pipeline, (accept_by, deadline), opening).await {
                Ok(answer) => answer.map_err(|status| {
                    let fault = status_fault(&pipeline, &status);
                    if matches!(fault.reason, Reason::Unreachable | Reason::WrongCluster) {
                        pipeline.connection().mark_down();
                    }
                    fault
                }),
                Err(_) => Err(timeout_fault::<R>(&pipeline, started)),
            };
            self.stream = Some((pipeline, answer?.into_inner()));
            self.streams_opened += 1;
        }
        let (pipeline, stream) = self.stream.as_mut().expect("the stream was opened above");
        let part = match while_moving(pipeline, (until, deadline), stream.message()).await {
            Ok(Ok(Some(part))) => part,
            Ok(Ok(None)) => {
                let message = format!("the node ended the {} midway", R::NAMES.0);
                return Err(Fault::new(Reason::Unreachable, message));
            }
            Ok(Err(status)) => return Err(status_fault(pipeline, &status)),
            Err(_) => return Err(timeout_fault::<R>(pipeline, started)),
        };
        pipeline.connection().record_response();
        self.era = Some(pipeline.connection().era());
        self.failed_nodes.clear();
        let after = self.request.advance(&part);
        if after == AfterPart::Continue
            && matches!(self.reading, Some(Reading::Page | Reading::ToEnd))
        {
            let token = self.request.range().resume_token;
            self.driver.page_nodes.add(&token, pipeline.connection().address());
        }
        match after {
            AfterPart::Continue => {}
            AfterPart::Reopen => self.stream = None,
            AfterPart::End => (self.stream, self.done) = (None, true),
            AfterPart::NoToken => {
                let message = format!("a {} came without a resume token", R::NAMES.1);
                return Err(Fault::new(Reason::Internal, message));
            }
        }
        Ok(part)
    }
}

/// Picks the leader for a single-entity range, otherwise any node. Nodes that failed this call
/// come later, oldest failure first; nodes that are down come last.
pub(crate) fn choose_node(
    watcher: &MapWatcher,
    range: &v1::ScanRequest,
    failed_nodes: &[String],
) -> Result<Arc<Pipeline>, Fault> {
    let table = watcher.routes.table();
    let leader = table.route_of_range(range);
    let leader = leader.and_then(|route| route.leader.node);
    let leader = leader.and_then(|node| table.address(node)).map(str::to_owned);
    let leader = leader.filter(|address| watcher.pool.is_usable(address));
    let mut candidates: Vec<String> = leader.into_iter().collect();
    candidates.extend(watcher.candidates());
    let proven = watcher.proven();
    candidates.sort_by_key(|address| {
        let rank = failed_nodes.iter().position(|failed| failed == address);
        (!(watcher.is_healthy(&table, address) || proven.contains(address)), rank)
    });
    candidates.iter().find_map(|address| watcher.pool.get(address)).ok_or_else(|| {
        let fault = Fault::new(Reason::Unreachable, "no node is known");
        fault.with_outcome(Outcome::NotApplied)
    })
}

/// Waits for `future` until `until`, and then for as long as pages arrive from the node, up to the
/// `deadline`. On a narrow link, a page that is asked for again would queue behind them.
async fn while_moving<T>(
    pipeline: &Pipeline,
    (mut until, deadline): (Instant, Instant),
    future: impl Future<Output = T>,
) -> Result<T, Elapsed> {
    let (mut future, patience) = (pin!(future), until.saturating_duration_since(Instant::now()));
    loop {
        let result = timeout_at(until, &mut future).await;
        let extended =
            pipeline.connection().scan_progress_at().map(|at| deadline.min(at + patience));
        match extended.filter(|extended| result.is_err() && *extended > until) {
            Some(extended) => until = extended,
            None => return result,
        }
    }
}

/// Returns an attempt's timeout, chosen so that several attempts fit. Later attempts wait longer,
/// because a part can be slow on a healthy node.
pub(crate) fn time_limit(attempt_timeout: Duration, timeout: Duration, attempts: u32) -> Duration {
    let first = attempt_timeout.min((timeout / TIMEOUT_DIVISOR).max(ATTEMPT_MIN));
    first.saturating_mul(attempts.div_ceil(2))
}

/// Records `address` as the most recent failure.
pub(crate) fn record_failure(failed: &mut Vec<String>, address: &str) {
    failed.retain(|other| other != address);
    failed.push(address.to_owned());
}

fn status_fault(pipeline: &Pipeline, status: &Status) -> Fault {
    fault_of(status, pipeline.connection().address())
}

fn timeout_fault<R: Resumable>(pipeline: &Pipeline, started: Instant) -> Fault {
    let connection = pipeline.connection();
    if connection.is_silent_since(started) {
        connection.mark_down();
    }
    let message = format!("no {} from {} in time", R::NAMES.1, connection.address());
    Fault::new(Reason::OutcomeUnknown, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_attempts_fit_into_the_time_for_a_part() {
        let ms = Duration::from_millis;
        let of = |timeout| [1, 2, 3, 4, 5].map(|n| time_limit(ms(1_000), timeout, n).as_millis());
        assert_eq!(of(ms(2_000)), [500, 500, 1_000, 1_000, 1_500]);
        assert_eq!(of(ms(5_000)), [1_000, 1_000, 2_000, 2_000, 3_000], "not shortened");
        assert_eq!(of(ms(400)), [300, 300, 600, 600, 900], "the minimum applies");
    }

    #[test]
    fn latest_failure_is_retried_last() {
        let mut failed = Vec::new();
        for address in ["a", "b", "a"] {
            record_failure(&mut failed, address);
        }
        assert_eq!(failed, ["b", "a"]);
    }
}
