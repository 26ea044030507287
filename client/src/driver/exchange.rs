//! Sends one operation to a node: acquires an in-flight slot, waits for the response and, if none
//! arrives, reports whether the operation may have been applied.
//!
//! The node has a limit for each attempt, and answers within it. The client does not time that: it
//! waits while the stream moves (see [`InFlight::lost`]), because a retry would only queue behind
//! the same bytes. An attempt that a live node could not finish doubles the limit of the next. A
//! longer attempt still ends one attempt timeout after its node stops responding.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tonic::Status;

use super::RetryLoop;
use crate::connection::{refusal_of, unreachable_message};
use crate::node_health::silence_min;
use crate::node_limiter::Slot;
use crate::pipeline::{CHECKS_PER_LIMIT, Completion, InFlight, Pipeline, WhenFull};
use crate::retry::Failure;
use crate::route::Route;
use crate::stats::Counters;
use crate::topology::{NodeId, ShardId};

/// Times that an attempt's limit doubles.
const DOUBLINGS_MAX: u32 = 3;

impl RetryLoop<'_> {
    /// Acquires an in-flight slot on a node. `shard` is the shard whose quorum the call needs.
    /// `route` is set if the node is the presumed leader; after a wait, the current route is
    /// returned.
    pub(super) async fn acquire_slot(
        &self,
        shard: Option<ShardId>,
        route: Option<&Route>,
        node: NodeId,
        pipeline: &Arc<Pipeline>,
    ) -> Result<(Slot, Option<Route>), (Failure, Fault)> {
        if let Some(slot) = pipeline.limiter().try_acquire(shard) {
            return Ok((slot, None));
        }
        // An unresolved write always waits, because it must learn its outcome.
        if self.driver.settings.when_full == WhenFull::Refuse
            && !self.attempts.unresolved
            && pipeline.limiter().is_full()
        {
            let message = format!("the pipeline to node {node} is full");
            return Err((Failure::Fatal, Fault::new(Reason::Overloaded, message)));
        }
        // Box the rare paths to keep the future small.
        match route {
            Some(route) => Box::pin(self.wait_for_leader_slot(shard, route, node, pipeline)).await,
            None => Box::pin(self.wait_for_replica_slot(shard, node, pipeline)).await,
        }
    }

    /// Waits in FIFO order for a slot on the shard's leader. Another node would only forward the
    /// call to the same leader, bypassing the concurrency limit.
    ///
    /// If the node loses leadership or goes down, each waiter releases its slot immediately, so the
    /// queue drains quickly.
    async fn wait_for_leader_slot(
        &self,
        shard: Option<ShardId>,
        route: &Route,
        node: NodeId,
        pipeline: &Arc<Pipeline>,
    ) -> Result<(Slot, Option<Route>), (Failure, Fault)> {
        // Reserve time for the response. An unresolved write uses all the time it has.
        let remaining = self.attempts.deadline.saturating_duration_since(Instant::now());
        let reserved = match self.attempts.unresolved {
            true => Duration::ZERO,
            false => self.driver.watcher.attempt_timeout().min(remaining / 4),
        };
        let limiter = pipeline.limiter();
        let acquired = timeout_at(self.attempts.deadline - reserved, limiter.acquire(shard)).await;
        let table = self.driver.watcher.routes.table();
        let current_route =
            table.route(&self.call.keyspace, &self.call.key).unwrap_or_else(|_| route.clone());
        let (failure, reason, why) = match acquired {
            Err(_) if self.attempts.unresolved => {
                (Failure::TimedOut, Reason::DeadlineNotApplied, "none was free in time")
            }
            Err(_) => {
                let why = match shard.is_some_and(|shard| limiter.is_unresponsive(shard)) {
                    true => "the shard is unresponsive",
                    false => "the node is overloaded",
                };
                (Failure::Fatal, Reason::DeadlineNotApplied, why)
            }
            Ok(_) if current_route.leader.node.is_some_and(|leader| leader != node) => {
                (Failure::LeaderChanged, Reason::NotLeader, "the leader changed")
            }
            Ok(_) if !pipeline.connection().is_usable() => {
                (Failure::Unavailable, Reason::Unreachable, "the node is unreachable")
            }
            Ok(slot) => return Ok((slot, Some(current_route))),
        };
        let message = format!("no slot on the pipeline to node {node}: {why}");
        Err((failure, Fault::new(reason, message).with_outcome(Outcome::NotApplied)))
    }

    /// Waits up to the attempt timeout for a slot on one of several eligible replicas.
    async fn wait_for_replica_slot(
        &self,
        shard: Option<ShardId>,
        node: NodeId,
        pipeline: &Arc<Pipeline>,
    ) -> Result<(Slot, Option<Route>), (Failure, Fault)> {
        let until =
            self.attempts.deadline.min(Instant::now() + self.driver.watcher.attempt_timeout());
        let limiter = pipeline.limiter();
        let slot = timeout_at(until, limiter.acquire(shard)).await.map_err(|_| {
            // Nothing was sent, so there is nothing to report about the node.
            match shard.filter(|shard| limiter.is_unresponsive(*shard)) {
                Some(shard) => {
                    let message = format!("shard {shard} is unresponsive on node {node}");
                    let fault = Fault::new(Reason::NoQuorum, message);
                    (Failure::Unavailable, fault.with_outcome(Outcome::NotApplied))
                }
                None => {
                    let message = format!("no slot on the pipeline to node {node} in time");
                    (Failure::TimedOut, Fault::new(Reason::DeadlineNotApplied, message))
                }
            }
        })?;
        Ok((slot, None))
    }

    /// Sends one operation at once. The future is that of [`RetryLoop::await_answer`].
    pub(super) fn exchange(
        &self,
        route: Option<&Route>,
        node: NodeId,
        pipeline: &Arc<Pipeline>,
        slot: Slot,
        operation: Operation,
    ) -> impl Future<Output = Result<Answer, (Failure, Fault)>> {
        Counters::add(&self.driver.counters.requests);
        // Time spent queueing does not count against the attempt timeout.
        let started = Instant::now();
        let limit =
            self.attempt_limit().min(self.attempts.deadline.saturating_duration_since(started));
        let trace = self.span.as_ref().and_then(|it| it.attempt(pipeline.connection().address()));
        let in_flight = pipeline.clone().submit(slot, operation, (started, limit), trace);
        self.await_answer(route, node, pipeline, in_flight, started)
    }

    /// Waits for an operation's response until it is lost or the call's deadline passes. With a
    /// `route`, also stops when another node becomes leader, since the old one may never respond.
    pub(super) async fn await_answer(
        &self,
        route: Option<&Route>,
        node: NodeId,
        pipeline: &Pipeline,
        mut in_flight: InFlight,
        started: Instant,
    ) -> Result<Answer, (Failure, Fault)> {
        let routes = &self.driver.watcher.routes;
        let leader_changed = async {
            match route {
                Some(route) => {
                    routes.wait_for_new_leader(route.shard, route.leader, Some(node)).await
                }
                None => std::future::pending().await,
            }
        };
        let lost = in_flight.lost(self.attempt_limit());
        let timed_out = async {
            // Nearly all responses come sooner. The rest is boxed to keep the future small.
            if self.doublings == 0 {
                let first_check = started + self.attempt_limit() / CHECKS_PER_LIMIT;
                sleep_until(self.attempts.deadline.min(first_check)).await;
            }
            Box::pin(self.runs_out(pipeline, lost)).await;
        };
        tokio::select! {
            biased;
            completion = in_flight.answer() => match completion {
                Completion::Answer(answer) => Ok(answer),
                Completion::Broken { was_sent, why } => {
                    Err(broken_stream(&why, pipeline.connection().address(), was_sent))
                }
            },
            () = leader_changed => {
                let was_sent = in_flight.withdraw();
                let fault = Fault::new(Reason::NotLeader, format!("node {node} no longer leads"))
                    .with_outcome(outcome_of(was_sent));
                Err((Failure::LeaderChanged, fault))
            }
            () = timed_out => Err((Failure::TimedOut, self.time_out(in_flight, started))),
        }
    }

    /// Doubles the next attempt's limit if this one, sent at `sent_at`, ran out of time on a node
    /// that is slow: it said so itself, or its responses come late.
    pub(super) fn lengthen_if_slow(
        &mut self,
        pipeline: &Pipeline,
        sent_at: Instant,
        result: &Result<Answer, (Failure, Fault)>,
    ) {
        let is_slow = match result {
            Ok(Answer::Error(_)) => sent_at.elapsed() >= self.attempt_limit() * 3 / 4,
            Err((Failure::TimedOut, _)) => pipeline.was_late_since(self.began),
            _ => false,
        };
        self.doublings = (self.doublings + u32::from(is_slow)).min(DOUBLINGS_MAX);
    }

    pub(super) fn attempt_limit(&self) -> Duration {
        self.driver.watcher.attempt_timeout() * (1u32 << self.doublings)
    }

    /// Completes when an attempt is `lost`, or the call's deadline passes, or the node of a longer
    /// attempt falls silent.
    async fn runs_out(&self, pipeline: &Pipeline, lost: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = lost => {}
            () = sleep_until(self.attempts.deadline) => {}
            () = self.falls_silent(pipeline), if self.doublings > 0 => {}
        }
    }

    /// Completes when the node has shown no life for an attempt timeout.
    async fn falls_silent(&self, pipeline: &Pipeline) {
        let (half, connection) = (self.driver.watcher.attempt_timeout() / 2, pipeline.connection());
        loop {
            let since = Instant::now();
            // On a narrow link, a probe waits behind the bytes that are moving.
            let has_moved = move || {
                connection.progress_at() >= Some(since) || !connection.is_silent_since(since)
            };
            sleep(half).await;
            let is_alive =
                has_moved() || timeout(half, connection.shows_life_since(since)).await == Ok(true);
            if !is_alive && !has_moved() {
                return;
            }
        }
    }

    /// Ends an attempt without a response, and returns its error. If the stream was silent, later
    /// calls get a new one.
    fn time_out(&self, in_flight: InFlight, started: Instant) -> Fault {
        let (watcher, pipeline) = (&self.driver.watcher, in_flight.pipeline());
        let still = in_flight.leave_if_silent(silence_min(watcher.attempt_timeout()));
        watcher.report_timeout(pipeline, started, Some(still));
        let message = format!("no answer from {} in time", pipeline.connection().address());
        match in_flight.withdraw() {
            true => Fault::new(Reason::OutcomeUnknown, message),
            false => Fault::new(Reason::DeadlineNotApplied, message),
        }
    }
}

/// Classifies the end of a stream for one of its operations. Even if the node ended it with a
/// refusal, it may have applied what was sent before.
fn broken_stream(why: &Status, address: &str, was_sent: bool) -> (Failure, Fault) {
    let fault = refusal_of(why)
        .unwrap_or_else(|| Fault::new(Reason::Unreachable, unreachable_message(why, address)));
    (Failure::of(fault.reason, None), fault.with_outcome(outcome_of(was_sent)))
}

fn outcome_of(was_sent: bool) -> Outcome {
    match was_sent {
        true => Outcome::Unknown,
        false => Outcome::NotApplied,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_stream_leaves_sent_operations_unknown() {
        let status = Fault::new(Reason::Unauthenticated, "the token has expired").to_status();
        for (was_sent, outcome) in [(true, Outcome::Unknown), (false, Outcome::NotApplied)] {
            let (failure, fault) = broken_stream(&status, "n1:7400", was_sent);
            assert_eq!((failure, fault.outcome), (Failure::Unauthenticated, outcome));
        }
    }
}
