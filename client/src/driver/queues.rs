//! Sends the calls of a queue to its leader, and orders a client's pushes.
//!
//! A wait for a task has the retry loop of a read, but is a gRPC call of its own on a channel for
//! watches. So it holds no slot of the pipeline, any number fit, and only an unanswered ping shows
//! that its node is dead.

use std::time::Duration;

use coracle_proto::limits::CLOCK_BOUND;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::v1::queue_request::Kind;
use coracle_proto::{queue_keys, v1};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use super::{AttemptError, Call, Driver, RetryLoop, closed_error};
use crate::connection::{Connection, fault_of};
use crate::error::{Error, ErrorKind, Outcome};
use crate::node_health::Event;
use crate::retry::Failure;
use crate::route::Route;
use crate::session::Consistency;
use crate::stats::Counters;
use crate::topology::NodeId;

/// Largest step back of the estimated time through which pushes keep their order: the distance of
/// two good clocks. After a larger one, a bad clock must not delay the later tasks.
const STEP_BACK_MS_MAX: u64 = 2 * CLOCK_BOUND.as_millis() as u64;

/// Time after which a wait that a node has refused ends, as if a task were due.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);

/// Pause before a patient call goes on after an error.
const PATIENT_PAUSE: Duration = Duration::from_millis(100);

/// How long a call of a queue goes on under its request id, beyond its timeout.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Patience {
    #[default]
    None,
    /// For this time, while an attempt may have been applied.
    WhileUnknown(Duration),
    /// For this time, unless its error is final.
    Always(Duration),
}

impl Patience {
    fn outlasts(self, error: &Error, elapsed: Duration) -> bool {
        let limit = match self {
            Patience::WhileUnknown(limit) if error.outcome() == Outcome::Unknown => limit,
            Patience::Always(limit) => limit,
            _ => return false,
        };
        elapsed < limit && !error.is_final() && error.kind() != ErrorKind::RetryWindowPassed
    }
}

/// The time and id of a client's last push.
#[derive(Default)]
pub(super) struct PushOrder(Mutex<(u64, u128)>);

impl PushOrder {
    /// Returns a time and an id above the last ones. Each id has at least 64 new random bits.
    fn next(&self, now_ms: u64, random: u128) -> (u64, u128) {
        let mut last = self.0.lock();
        *last = match last.0.checked_sub(now_ms) {
            Some(0..=STEP_BACK_MS_MAX) => (last.0, last.1.wrapping_add((random >> 64) + 1)),
            _ => (now_ms, random),
        };
        *last
    }
}

impl Driver {
    /// Returns the time and id of a push at about `now_ms`. They rise with each push.
    pub(crate) fn next_push(&self, now_ms: u64) -> (u64, u128) {
        let (high, low) = (self.watcher.random_bits(), self.watcher.random_bits());
        self.pushes.next(now_ms, u128::from(high) << 64 | u128::from(low))
    }

    /// Runs a call of a queue in `keyspace`. The timeout of a wait begins at its end.
    pub(crate) fn call_queue(
        &self,
        keyspace: &str,
        kind: Kind,
        patience: Patience,
    ) -> BoxFuture<'_, Result<v1::QueueResponse, Error>> {
        let wait = match &kind {
            Kind::Wait(request) => Some(Duration::from_millis(request.wait_ms)),
            _ => None,
        };
        let request = v1::QueueRequest { route: None, kind: Some(kind) };
        let call = Call {
            keyspace: keyspace.into(),
            key: queue_keys::prefix(request.queue()),
            operation: Operation::Queue(request),
            timeout: wait.map(|wait| wait.saturating_add(self.operation_timeout())),
            consistency: Consistency::Linearizable,
            any_replica: false,
            after_write: None,
        };
        Box::pin(async move {
            let answer = if wait.is_some() {
                // A waiting worker needs a current map as soon as its node fails.
                let _busy = self.watcher.idleness.keep_busy();
                let waiting = self.tasks.stop.run_until_cancelled(self.call(call));
                waiting.await.ok_or_else(closed_error)?
            } else {
                self.call_patiently(call, patience).await
            };
            match answer? {
                Answer::Queue(response) => Ok(response),
                _ => Err(Error::wrong_response(wait.is_none())),
            }
        })
    }

    async fn call_patiently(&self, call: Call, patience: Patience) -> Result<Answer, Error> {
        Counters::add(&self.counters.calls);
        let mut retry_loop = RetryLoop::new(self, call, Instant::now());
        loop {
            let error = match retry_loop.run().await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            if !patience.outlasts(&error, retry_loop.began.elapsed()) {
                if let Some(span) = &retry_loop.span {
                    span.fail(error.reason(), &format!("{:?}", error.kind()));
                }
                return Err(error);
            }
            tracing::debug!(%error, "a call of a queue goes on under its request id");
            sleep(PATIENT_PAUSE.max(error.retry_after().unwrap_or_default())).await;
            retry_loop.attempts.deadline =
                Instant::now() + self.operation_timeout().min(super::TIMEOUT_MAX);
        }
    }
}

impl RetryLoop<'_> {
    /// Returns the request for the rest of the wait, if this call is one.
    pub(super) fn wait_request(&self) -> Option<v1::WaitRequest> {
        let Operation::Queue(call) = &self.call.operation else { return None };
        let Some(Kind::Wait(request)) = &call.kind else { return None };
        let wait_ms = request.wait_ms.saturating_sub(self.began.elapsed().as_millis() as u64);
        Some(v1::WaitRequest { wait_ms, ..request.clone() })
    }

    /// Waits on `node` until it answers, is found dead, or no longer leads the queue.
    pub(super) async fn attempt_wait(
        &self,
        route: &Route,
        node: NodeId,
        connection: &Connection,
        request: v1::WaitRequest,
    ) -> Result<Answer, AttemptError> {
        Counters::add(&self.driver.counters.requests);
        let (routes, address) = (&self.driver.watcher.routes, connection.address());
        let end = Instant::now() + Duration::from_millis(request.wait_ms);
        let until = end + self.attempt_limit();
        let slot = connection.watch_slot();
        let mut queues = slot.queues();
        let cluster = Some(route.map.cluster_id());
        let (failure, reason, what) = tokio::select! {
            biased;
            result = queues.wait(request) => {
                return match self.end_wait(route, node, connection, result) {
                    // A node that has no room for the wait may well have a task, so the worker polls.
                    Err(failed) if failed.fault.reason == Reason::Overloaded => {
                        sleep_until(end.min(Instant::now() + REFUSED_PAUSE)).await;
                        Ok(Answer::Queue(v1::QueueResponse { applied: true, ..Default::default() }))
                    }
                    ended => ended,
                };
            }
            () = routes.wait_for_new_leader(route.shard, route.leader, Some(node)) => {
                (Failure::LeaderChanged, Reason::NotLeader, "no longer leads")
            }
            () = routes.wait(|table| (table.cluster_id() != cluster).then_some(())) => {
                (Failure::LeaderChanged, Reason::NotLeader, "belongs to a replaced cluster")
            }
            () = connection.went_down() => {
                (Failure::Unavailable, Reason::Unreachable, "is unreachable")
            }
            () = sleep_until(until.min(self.attempts.deadline)) => {
                (Failure::Unavailable, Reason::DeadlineNotApplied, "has not ended a wait in time")
            }
        };
        let fault = Fault::new(reason, format!("{address} {what}"));
        Err(AttemptError {
            failure,
            fault,
            node: Some(node),
            cut_short: until > self.attempts.deadline,
        })
    }

    fn end_wait(
        &self,
        route: &Route,
        node: NodeId,
        connection: &Connection,
        result: Result<tonic::Response<v1::WaitResponse>, tonic::Status>,
    ) -> Result<Answer, AttemptError> {
        let status = match result {
            Ok(response) => {
                connection.report(Event::Answered);
                let applied = response.into_inner().is_due;
                return Ok(Answer::Queue(v1::QueueResponse { applied, ..Default::default() }));
            }
            Err(status) => status,
        };
        connection.report_error(&status);
        let fault = fault_of(&status, connection.address());
        Err(self.classify(route, (node, connection.era()), fault))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pushes_rise_unless_the_time_steps_far_back() {
        let order = PushOrder::default();
        let pushes = [(5_000, 9), (5_000, 0), (4_000, 2 << 64), (5_001, 3), (4_000, 4)];
        let pushes = pushes.map(|(now_ms, random)| order.next(now_ms, random));
        assert_eq!(pushes, [(5_000, 9), (5_000, 10), (5_000, 13), (5_001, 3), (4_000, 4)]);
    }
}
