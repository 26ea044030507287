//! Decides whether and when a call of any kind tries again, and pays for that from the retry budget.
//!
//! The caller chooses a node, sends, and waits out the pause: `driver` for the calls of a shard,
//! `any_node` for scans, watches and snapshots, and `in_turn` for administration and maps. The
//! policy is in `retry`.

use std::time::Duration;

use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::shard_map::RingId;
use tokio::time::Instant;

use crate::map_watcher::MapWatcher;
use crate::node_health::Verdict;
use crate::refusals::Refusals;
use crate::retry::{
    AttemptInfo, Decision, FAST_RETRIES_MAX, Failure, RetryStep, decide, is_stored_rejection,
};
use crate::topology::NodeId;

/// Effect of a call on the cluster, which decides its retries and the outcome of its error.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Effect {
    /// No change.
    Read,
    /// A change whose attempts carry one request id.
    Write,
    /// A change that may be sent again, whatever became of earlier attempts.
    IdempotentChange,
    /// A change that must not be applied twice.
    Change,
}

/// The nodes that get a call's attempts, which decides how soon a retry may follow.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Target {
    /// The leader or a replica. A few retries in a row follow hints at once.
    Shard,
    /// Any node. Thousands of watches may fail together, so none retries without jitter.
    AnyNode,
    /// Each node once. A backoff, or a delay that one node names, would only hold up the next.
    InTurn,
}

/// A failed attempt.
pub(crate) struct AttemptError {
    pub(crate) failure: Failure,
    pub(crate) fault: Fault,
    /// Set only for the calls of a shard.
    pub(crate) node: Option<NodeId>,
    /// The call's deadline came before the attempt's own.
    pub(crate) cut_short: bool,
}

/// The state of one call across its attempts. It allocates nothing before an attempt fails.
pub(crate) struct Attempts<'a> {
    pub(crate) watcher: &'a MapWatcher,
    target: Target,
    /// The ring whose keys the call carries, once that is known. Only its nodes get an attempt.
    pub(crate) ring: Option<RingId>,
    pub(crate) effect: Effect,
    pub(crate) deadline: Instant,
    /// Attempts sent so far.
    pub(crate) count: u32,
    /// An attempt may have been applied. Cleared only when its stored result is a rejection.
    pub(crate) unresolved: bool,
    pub(crate) backoffs: u32,
    /// Immediate retries since the last backoff.
    fast_retries: u32,
    pub(crate) refusals: Refusals,
    /// The failure that the call reports if it ends now.
    pub(crate) last: Option<AttemptError>,
}

impl AttemptError {
    pub(crate) fn new(failure: Failure, fault: Fault) -> AttemptError {
        AttemptError { failure, fault, node: None, cut_short: false }
    }

    /// Creates the error of an attempt that was sent and has no response.
    pub(crate) fn timed_out(message: String) -> AttemptError {
        AttemptError::new(Failure::TimedOut, Fault::new(Reason::OutcomeUnknown, message))
    }
}

impl From<Fault> for AttemptError {
    fn from(fault: Fault) -> AttemptError {
        AttemptError::new(Failure::of(fault.reason, None), fault)
    }
}

impl<'a> Attempts<'a> {
    pub(crate) fn new(
        watcher: &'a MapWatcher,
        target: Target,
        effect: Effect,
        deadline: Instant,
    ) -> Attempts<'a> {
        Attempts {
            watcher,
            target,
            ring: None,
            effect,
            deadline,
            count: 0,
            unresolved: false,
            backoffs: 0,
            fast_retries: 0,
            refusals: Refusals::default(),
            last: None,
        }
    }

    /// Records a failed attempt on the node at `address`, and pays for the retry. Returns that, or
    /// `None` if the call ends with [`Attempts::last`].
    pub(crate) async fn failed(
        &mut self,
        address: &str,
        failed: AttemptError,
    ) -> Option<RetryStep> {
        self.track_doubt(&failed);
        let is_final = match failed.failure {
            Failure::Unauthenticated => {
                !self.refusals.record(self.watcher, self.ring, address, self.deadline).await
            }
            _ => self.effect == Effect::Change && self.unresolved,
        };
        let step = if is_final { None } else { self.pay_for_retry(address, &failed) };
        tracing::debug!(
            node = address,
            attempt = self.count,
            failure = %failed.fault,
            ?step,
            "attempt failed"
        );
        // An attempt that the deadline cut short says less than the one before it.
        if step.is_some() || !failed.cut_short || self.last.is_none() {
            self.last = Some(failed);
        }
        step
    }

    /// Returns whether an attempt has timed out on a node that no longer responds. Its retry is part
    /// of a failover, which an empty budget must not delay.
    pub(crate) fn is_failover(&self, address: &str, failed: &AttemptError) -> bool {
        failed.failure == Failure::TimedOut
            // A refusal may have come through a gateway, whatever the node's own connection shows.
            && (self.unresolved || failed.fault.reason == Reason::OutcomeUnknown)
            && self.watcher.pool.verdict(address) != Verdict::Serving
    }

    fn track_doubt(&mut self, failed: &AttemptError) {
        let has_result =
            failed.failure == Failure::ComparedValueGone || is_stored_rejection(&failed.fault);
        match self.effect {
            Effect::Read => {}
            // The write was evaluated once for all attempts with this id.
            Effect::Write if has_result => self.unresolved = false,
            // An expired request id rejects this attempt. Only earlier attempts remain in doubt.
            Effect::Write if failed.failure == Failure::RetryWindowPassed => {}
            _ => self.unresolved |= failed.fault.outcome == Outcome::Unknown,
        }
    }

    fn pay_for_retry(&mut self, address: &str, failed: &AttemptError) -> Option<RetryStep> {
        let (now, budget) = (Instant::now(), self.watcher.budget(self.ring));
        let delay = Some(Duration::from_millis(failed.fault.retry_after_ms));
        let delay = delay.filter(|delay| !delay.is_zero());
        let (fast_retries, retry_after) = match self.target {
            Target::Shard => (self.fast_retries, delay),
            Target::AnyNode => (FAST_RETRIES_MAX, delay),
            Target::InTurn => (0, None),
        };
        // An empty budget ends only the calls of a shard. It slows all others down.
        let persists = self.target != Target::Shard;
        let has_token = if persists { budget.has_spare_token(now) } else { budget.has_token(now) };
        let is_free = self.is_failover(address, failed);
        let step = decide(&AttemptInfo {
            failure: failed.failure,
            backoffs: self.backoffs,
            fast_retries,
            unresolved: self.unresolved,
            persists,
            has_token: has_token || is_free,
            retry_after,
            remaining: self.deadline.saturating_duration_since(now),
            jitter: self.watcher.random(),
        });
        if step.costs_token && !is_free && (has_token || !persists) {
            budget.spend(now);
        }
        (self.fast_retries, self.backoffs) = match step.wait.is_zero() {
            true => (self.fast_retries.saturating_add(1), self.backoffs),
            false => (0, self.backoffs.saturating_add(1)),
        };
        (step.decision != Decision::Stop).then_some(step)
    }
}
