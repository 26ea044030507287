//! Handles a failed attempt: waits, chooses the node and the request id of the next attempt, or
//! builds the call's error.

use coracle_proto::reason::{Outcome, Reason, metadata};
use coracle_proto::v1::pipeline_request::Operation;
use tokio::time::sleep;

use super::{AttemptError, RetryLoop};
use crate::error::{Error, ErrorInner, ErrorKind};
use crate::retry::{Decision, Failure};
use crate::route::Route;
use crate::session::OpenWrite;
use crate::topology::NodeId;

/// Size up to which a late write is retried through another replica: half a second at 1 Mbit/s.
const DETOUR_BYTES_MAX: usize = 64 << 10;

impl RetryLoop<'_> {
    /// Decides how to retry a failed attempt, waits if needed, and prepares the retry.
    pub(super) async fn handle_failure(
        &mut self,
        route: &Route,
        mut failed: AttemptError,
    ) -> Result<(), Error> {
        let (watcher, table) = (&self.driver.watcher, self.driver.watcher.routes.table());
        let id_expired = failed.failure == Failure::RetryWindowPassed;
        if id_expired && self.write.as_ref().is_some_and(|it| watcher.session.has_ids_of(it)) {
            watcher.renew_client_ids();
        }
        let address = failed.node.and_then(|node| table.address(node)).unwrap_or_default();
        let lacks_leader =
            matches!(failed.failure, Failure::Unavailable | Failure::NotLeader { .. });
        if self.stays_with_leader(route, address, &failed) {
            // Such a retry adds to the leader's load, and so pays like one after a refusal.
            failed.failure = Failure::Overloaded;
        }
        let previous = self.attempts.last.as_ref().and_then(|last| last.node);
        let Some(step) = self.attempts.failed(address, failed).await else {
            return Err(self.error(route));
        };
        if let Some(address) = self.attempts.refusals.next.take() {
            // That node needs no replica of the shard, because it forwards the request.
            self.next_node = table.node_at(&address);
        }
        if !step.wait.is_zero() {
            let leader_known = watcher.routes.wait_for_new_leader(route.shard, route.leader, None);
            tokio::select! {
                biased;
                () = leader_known, if lacks_leader => {}
                () = sleep(step.wait) => {}
            }
        }
        self.prepare_retry(route, step.decision, previous).await;
        Ok(())
    }

    /// Returns whether a write has merely outlasted an attempt on the leader, because it is large or
    /// the leader is overloaded or busy with other calls to its shard. Another replica would only
    /// forward it there again, outside this client's window.
    fn stays_with_leader(&self, route: &Route, address: &str, failed: &AttemptError) -> bool {
        let is_late =
            failed.failure == Failure::TimedOut || failed.fault.reason == Reason::OutcomeUnknown;
        let is_serving = || {
            let pipeline = self.driver.watcher.pool.get(address);
            pipeline
                .is_some_and(|it| it.limiter().has_window() || it.limiter().is_busy(route.shard))
        };
        is_late
            && failed.node == route.leader.node
            && self.is_write()
            && !self.attempts.is_failover(address, failed)
            && (self.call.operation.encoded_len() > DETOUR_BYTES_MAX || is_serving())
    }

    /// Prepares the attempt after the last failure. `previous` is the node of the one before that.
    async fn prepare_retry(&mut self, route: &Route, decision: Decision, previous: Option<NodeId>) {
        let failed = self.attempts.last.as_ref().expect("an attempt has failed");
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
                let is_repeat = previous == failed.node;
                let has_new_map = map_epoch.is_some_and(|epoch| epoch > route.map.epoch().0);
                let source = failed.node.filter(|_| has_new_map || !is_repeat);
                let preferred = source.and_then(|node| table.address(node));
                let until = self.attempts.deadline;
                watcher.refresh(table.maps_received(), preferred, until).await;
            }
            Decision::FreshRequestId => {
                assert!(!self.attempts.unresolved, "an unresolved write keeps its request id");
                // Close the old id first: it is never sent again.
                self.write = None;
            }
            Decision::OtherReplica | Decision::Stop => {}
        }
    }

    /// Builds the error of a call whose attempts or time have run out.
    pub(super) fn error(&mut self, route: &Route) -> Error {
        let Some(failed) = self.attempts.last.take() else {
            return self.give_up(ErrorKind::TimedOut, "deadline passed before sending");
        };
        let is_invalid = failed.fault.reason == Reason::InvalidArgument;
        let key = match &self.call.operation {
            Operation::Write(write) if is_invalid && write.operations.len() == 1 => {
                Some(write.operations[0].key.clone())
            }
            _ => None,
        };
        Error::new(ErrorInner {
            key,
            kind: ErrorKind::of(failed.fault.reason),
            outcome: self.outcome(failed.fault.outcome),
            message: failed.fault.message.clone(),
            is_write: self.is_write(),
            shard: Some(route.shard),
            node: failed.node,
            attempts: self.attempts.count,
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
            is_write: self.is_write(),
            shard: None,
            node: None,
            attempts: self.attempts.count,
            request_id: self.write.as_ref().map(OpenWrite::id),
            fault: None,
            key: None,
        })
    }

    /// Returns the outcome of the whole call, given that of its last attempt.
    fn outcome(&self, last: Outcome) -> Outcome {
        match last {
            _ if !self.is_write() => Outcome::NotApplied,
            Outcome::Applied => Outcome::Applied,
            _ if self.attempts.unresolved => Outcome::Unknown,
            _ => Outcome::NotApplied,
        }
    }
}
