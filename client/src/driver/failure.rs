//! Handles a failed attempt: tracks whether the write may have been applied, waits, prepares the
//! next attempt, or builds the call's error.

use std::time::Duration;

use coracle_proto::reason::{Outcome, Reason, metadata};
use tokio::time::{Instant, sleep};

use super::{AttemptError, RetryLoop};
use crate::error::{Error, ErrorInner, ErrorKind};
use crate::refusals::AfterRefusal;
use crate::retry::{AttemptInfo, Decision, Failure, RetryStep, decide, is_stored_rejection};
use crate::route::Route;
use crate::session::OpenWrite;

/// Size up to which a late write is retried through another replica: half a second at 1 Mbit/s.
const DETOUR_BYTES_MAX: usize = 64 << 10;

impl RetryLoop<'_> {
    /// Decides how to retry a failed attempt, waits if needed, and prepares the retry.
    pub(super) async fn handle_failure(
        &mut self,
        route: &Route,
        failed: AttemptError,
    ) -> Result<(), Error> {
        // An expired request id rejects this attempt. Only earlier attempts remain in doubt.
        let id_expired = failed.failure == Failure::RetryWindowPassed;
        let watcher = &self.driver.watcher;
        if id_expired && self.write.as_ref().is_some_and(|it| watcher.session.has_ids_of(it)) {
            watcher.renew_client_ids();
        }
        if self.is_write && !id_expired && failed.fault.outcome == Outcome::Unknown {
            self.unresolved = true;
        }
        if failed.failure == Failure::ComparedValueGone || is_stored_rejection(&failed.fault) {
            // The write was evaluated once for all attempts with this id.
            self.unresolved = false;
        }
        if failed.failure == Failure::Unauthenticated && !self.survives_refusal(&failed).await {
            return Err(self.error(route, failed));
        }
        let now = Instant::now();
        let retry_after_ms = failed.fault.retry_after_ms;
        let is_failover = self.has_fallen_silent(&failed, now);
        let stays_with_leader = !is_failover && self.stays_with_leader(route, &failed);
        let step = decide(&AttemptInfo {
            // Such a retry adds to the leader's load, and so pays like one after a refusal.
            failure: if stays_with_leader { Failure::Overloaded } else { failed.failure },
            backoffs: self.backoffs,
            fast_retries: self.fast_retries,
            unresolved: self.unresolved,
            has_token: self.driver.budget.has_token(now) || is_failover,
            retry_after: (retry_after_ms > 0).then(|| Duration::from_millis(retry_after_ms)),
            remaining: self.deadline.saturating_duration_since(now),
            jitter: self.driver.watcher.random(),
        });
        tracing::debug!(
            shard = route.shard.0,
            node = failed.node.map(|node| node.0),
            attempt = self.attempts,
            failure = %failed.fault,
            ?step,
            "attempt failed"
        );
        if step.decision == Decision::Stop {
            let last_error = match failed.cut_short {
                true => self.last_error.take().unwrap_or(failed),
                false => failed,
            };
            return Err(self.error(route, last_error));
        }
        if step.costs_token {
            self.driver.budget.spend(now);
        }
        self.back_off(route, &failed, step).await;
        self.prepare_retry(route, &failed, step.decision).await;
        self.last_error = Some(failed);
        Ok(())
    }

    /// Returns whether a write has merely outlasted an attempt on the leader, because it is large or
    /// the leader is overloaded or busy with other calls to its shard. Another replica would only
    /// forward it there again, outside this client's window.
    fn stays_with_leader(&self, route: &Route, failed: &AttemptError) -> bool {
        let is_late =
            failed.failure == Failure::TimedOut || failed.fault.reason == Reason::OutcomeUnknown;
        let is_serving = || {
            let (watcher, table) = (&self.driver.watcher, self.driver.watcher.routes.table());
            let pipeline = failed.node.and_then(|node| watcher.pool.get(table.address(node)?));
            pipeline
                .is_some_and(|it| it.limiter().has_window() || it.limiter().is_busy(route.shard))
        };
        is_late
            && failed.node == route.leader.node
            && self.is_write
            && (self.call.operation.encoded_len() > DETOUR_BYTES_MAX || is_serving())
    }

    /// Returns whether an attempt has timed out on a node that no longer responds. Its retry is part
    /// of a failover, which an empty budget must not delay. The node may not be avoided yet, because
    /// that takes an attempt which began after its last response.
    fn has_fallen_silent(&self, failed: &AttemptError, now: Instant) -> bool {
        let (watcher, table) = (&self.driver.watcher, self.driver.watcher.routes.table());
        let pipeline = || failed.node.and_then(|node| watcher.pool.get(table.address(node)?));
        let since = now.checked_sub(watcher.attempt_timeout() / 2).unwrap_or(self.began);
        failed.failure == Failure::TimedOut
            // A refusal may have come through a gateway, whatever the node's own connection shows.
            && (self.unresolved || failed.fault.reason == Reason::OutcomeUnknown)
            && pipeline().is_some_and(|it| it.connection().is_silent_since(since))
    }

    /// Returns whether the call goes on after `UNAUTHENTICATED`, and chooses the next node. That
    /// node needs no replica of the shard, because it forwards the request.
    async fn survives_refusal(&mut self, failed: &AttemptError) -> bool {
        let watcher = &self.driver.watcher;
        let table = watcher.routes.table();
        let address = failed.node.and_then(|node| table.address(node)).unwrap_or_default();
        self.next_node = match self.refusals.record(watcher, address, self.deadline).await {
            AfterRefusal::Renewed => failed.node,
            AfterRefusal::OtherNode(address) => table.node_at(&address),
            AfterRefusal::Stop => return false,
        };
        true
    }

    /// Backs off. A call that found no leader wakes early when one becomes known.
    async fn back_off(&mut self, route: &Route, failed: &AttemptError, step: RetryStep) {
        if step.wait.is_zero() {
            self.fast_retries = self.fast_retries.saturating_add(1);
            return;
        }
        self.fast_retries = 0;
        self.backoffs = self.backoffs.saturating_add(1);
        let leader_known =
            self.driver.watcher.routes.wait_for_new_leader(route.shard, route.leader, None);
        match failed.failure {
            Failure::Unavailable | Failure::NotLeader { .. } => tokio::select! {
                biased;
                () = leader_known => {}
                () = sleep(step.wait) => {}
            },
            _ => sleep(step.wait).await,
        }
    }

    async fn prepare_retry(&mut self, route: &Route, failed: &AttemptError, decision: Decision) {
        // A cut-off node keeps its old map, and would refuse every retry.
        let map_epoch = failed.fault.number(metadata::MAP_EPOCH);
        let has_old_map = failed.fault.reason == Reason::UnknownKeyspace
            || map_epoch.is_some_and(|epoch| epoch < route.map.epoch().0);
        self.avoid = None;
        if decision == Decision::OtherReplica || (decision == Decision::RefreshRoute && has_old_map)
        {
            self.avoid = failed.node.map(|node| (node, route.leader));
            self.rotation = self.rotation.wrapping_add(1);
        }
        match decision {
            // An overloaded follower must not hold a call that the leader can serve.
            Decision::KnownLeader if route.leader.node.is_some() => {}
            Decision::KnownLeader => self.next_node = failed.node,
            Decision::Redirect(node) => self.next_node = Some(node),
            Decision::RefreshRoute => {
                let watcher = &self.driver.watcher;
                let table = watcher.routes.table();
                // A node that refuses again without a newer map may be cut off, so ask any node.
                let is_repeat =
                    self.last_error.as_ref().is_some_and(|last| last.node == failed.node);
                let has_new_map = map_epoch.is_some_and(|epoch| epoch > route.map.epoch().0);
                let source = failed.node.filter(|_| has_new_map || !is_repeat);
                let preferred = source.and_then(|node| table.address(node));
                let until = self.deadline;
                watcher.refresh(table.maps_received(), preferred, until).await;
            }
            Decision::FreshRequestId => {
                assert!(!self.unresolved, "an unresolved write keeps its request id");
                // Close the old id first: it is never sent again.
                self.write = None;
            }
            Decision::OtherReplica | Decision::Stop => {}
        }
    }

    pub(super) fn error(&self, route: &Route, failed: AttemptError) -> Error {
        Error::new(ErrorInner {
            kind: ErrorKind::of(failed.fault.reason),
            outcome: self.outcome(failed.fault.outcome),
            message: failed.fault.message.clone(),
            is_write: self.is_write,
            shard: Some(route.shard),
            node: failed.node,
            attempts: self.attempts,
            request_id: self.write.as_ref().map(OpenWrite::id),
            fault: Some(failed.fault),
        })
    }

    /// Builds the error of a call that ends without another attempt.
    pub(super) fn give_up(&self, kind: ErrorKind, message: impl Into<String>) -> Error {
        Error::new(ErrorInner {
            kind,
            outcome: self.outcome(Outcome::NotApplied),
            message: message.into(),
            is_write: self.is_write,
            shard: None,
            node: None,
            attempts: self.attempts,
            request_id: self.write.as_ref().map(OpenWrite::id),
            fault: None,
        })
    }

    /// Returns the outcome of the whole call, given that of its last attempt.
    fn outcome(&self, last: Outcome) -> Outcome {
        match last {
            _ if !self.is_write => Outcome::NotApplied,
            Outcome::Applied => Outcome::Applied,
            _ if self.unresolved => Outcome::Unknown,
            _ => Outcome::NotApplied,
        }
    }
}
