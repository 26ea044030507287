//! Retries a request that any node may serve and that is safe to repeat: the opening of a watch, or
//! a snapshot.

use std::sync::{Arc, Weak};
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;

use crate::connection::fault_of;
use crate::driver::{Driver, TIMEOUT_MAX, UNREACHABLE_AFTER, closed_error};
use crate::error::Error;
use crate::idleness::Busy;
use crate::map_watcher::MapWatcher;
use crate::pipeline::Pipeline;
use crate::refusals::{AfterRefusal, Refusals};
use crate::request::CallContext;
use crate::resume::{choose_node, record_failure, time_limit};
use crate::retry::{AttemptInfo, Decision, FAST_RETRIES_MAX, Failure, decide};

/// The retry state of one request. It does not keep the client alive.
pub(crate) struct AnyNode {
    driver: Weak<Driver>,
    pub(crate) watcher: Arc<MapWatcher>,
    attempt_timeout: Duration,
    /// Timeout of each [`AnyNode::run`], retries included.
    timeout: Duration,
    /// The keys concerned. The leader of a single entity is asked first.
    range: v1::ScanRequest,
    /// Addresses that failed since the last success, oldest first.
    failed_nodes: Vec<String>,
    /// Backoffs since [`AnyNode::reset_backoff`].
    backoffs: u32,
    /// A watch makes no calls, but needs a current map whenever its stream breaks.
    _busy: Busy,
}

impl AnyNode {
    pub(crate) fn new(context: &CallContext, range: v1::ScanRequest) -> AnyNode {
        let driver = &context.driver;
        AnyNode {
            driver: Arc::downgrade(driver),
            watcher: driver.watcher.clone(),
            attempt_timeout: driver.watcher.attempt_timeout(),
            timeout: context.timeout.unwrap_or(driver.operation_timeout()).min(TIMEOUT_MAX),
            range,
            failed_nodes: Vec::new(),
            backoffs: 0,
            _busy: driver.watcher.idleness.keep_busy(),
        }
    }

    /// Calls `send` with one node after another, until it succeeds, an error is final, or the
    /// timeout passes. `name` names the request in messages.
    pub(crate) async fn run<T, F: Future<Output = Result<T, Status>>>(
        &mut self,
        name: &str,
        send: impl Fn(Arc<Pipeline>) -> F,
    ) -> Result<T, Error> {
        let deadline = Instant::now() + self.timeout;
        let (mut attempts, mut refusals, mut previous) = (0u32, Refusals::default(), None);
        loop {
            let checked = self.watcher.check_seeds(deadline).await;
            checked.map_err(|fault| Error::from_fault(fault, attempts, false))?;
            attempts = attempts.saturating_add(1);
            refusals.begin_attempt(self.watcher.pool.dialer().generation());
            let time_limit = time_limit(self.attempt_timeout, self.timeout, attempts);
            let until = deadline.min(Instant::now() + time_limit);
            let pipeline = choose_node(&self.watcher, &self.range, &self.failed_nodes)
                .map_err(|fault| Error::from_fault(fault, attempts, false))?;
            let address = pipeline.connection().address();
            let fault = match attempt(name, &pipeline, until, send(pipeline.clone())).await {
                Ok(answer) => {
                    self.failed_nodes.clear();
                    return Ok(answer);
                }
                // An attempt that the deadline cut short says less than the one before it.
                Err(fault) if Instant::now() >= deadline => previous.take().unwrap_or(fault),
                Err(fault) => fault,
            };
            record_failure(&mut self.failed_nodes, address);
            let failure = self.classify(&fault, deadline).await?;
            let is_refused = failure == Failure::Unauthenticated && {
                let next = refusals.record(&self.watcher, address, deadline).await;
                matches!(next, AfterRefusal::Stop)
            };
            tracing::debug!(attempts, failure = %fault, "a {name} failed");
            if is_refused || !self.back_off(failure, &fault, deadline).await {
                let fault = self.watcher.routes.table().closed_if_awaited(fault);
                return Err(Error::from_fault(fault, attempts, false));
            }
            previous = Some(fault);
        }
    }

    /// Prepares another [`AnyNode::run`] after the stream from `address` has failed. Returns the
    /// error if it is final.
    pub(crate) async fn recover(&mut self, address: &str, fault: Fault) -> Result<(), Error> {
        record_failure(&mut self.failed_nodes, address);
        let (failure, deadline) = (Failure::of(fault.reason, None), Instant::now() + self.timeout);
        match self.back_off(failure, &fault, deadline).await {
            true => Ok(()),
            false => Err(Error::from_fault(fault, 1, false)),
        }
    }

    /// Makes the next backoff the shortest.
    pub(crate) fn reset_backoff(&mut self) {
        self.backoffs = 0;
    }

    async fn classify(&self, fault: &Fault, deadline: Instant) -> Result<Failure, Error> {
        let keyspace = &self.range.keyspace;
        if fault.reason == Reason::UnknownKeyspace {
            // Without an answer, the cached map decides.
            drop(self.watcher.look_up_keyspace(keyspace, deadline).await);
        }
        let driver = self.driver.upgrade().ok_or_else(closed_error)?;
        Ok(driver.failure_of(fault, keyspace, None))
    }

    /// Waits before the next attempt. Returns false if there is to be none.
    async fn back_off(&mut self, failure: Failure, fault: &Fault, deadline: Instant) -> bool {
        let retry_after_ms = fault.retry_after_ms;
        let step = decide(&AttemptInfo {
            failure,
            backoffs: self.backoffs,
            // Thousands of watches may fail together, so none retries without jitter.
            fast_retries: FAST_RETRIES_MAX,
            unresolved: false,
            has_token: true,
            retry_after: (retry_after_ms > 0).then(|| Duration::from_millis(retry_after_ms)),
            remaining: deadline.saturating_duration_since(Instant::now()),
            jitter: self.watcher.random(),
        });
        if step.decision == Decision::Stop {
            return false;
        }
        self.backoffs = self.backoffs.saturating_add(1);
        sleep(step.wait).await;
        true
    }
}

/// Awaits one attempt, and records what it shows of the node's health.
async fn attempt<T>(
    name: &str,
    pipeline: &Pipeline,
    until: Instant,
    sending: impl Future<Output = Result<T, Status>>,
) -> Result<T, Fault> {
    let (connection, started) = (pipeline.connection(), Instant::now());
    match timeout_at(until, sending).await {
        Ok(Ok(answer)) => {
            connection.record_response();
            Ok(answer)
        }
        Ok(Err(status)) => {
            connection.observe_error(&status);
            let fault = fault_of(&status, connection.address());
            if matches!(fault.reason, Reason::Unreachable | Reason::WrongCluster) {
                connection.mark_down();
            }
            Err(fault)
        }
        Err(_) => {
            if started.elapsed() >= UNREACHABLE_AFTER && connection.is_silent_since(started) {
                connection.mark_down();
            }
            let message = format!("{} did not answer a {name} in time", connection.address());
            Err(Fault::new(Reason::OutcomeUnknown, message))
        }
    }
}
