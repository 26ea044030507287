//! Decides what to do after a failed attempt. The policy is a pure function: time and randomness
//! are inputs, and `attempts` keeps the state between decisions.

use std::time::Duration;

use coracle_proto::reason::{Fault, Reason, metadata};

use crate::topology::NodeId;

/// Consecutive retries without backoff. One or two redirects find the leader; more mean that nodes
/// disagree, as in an election, and faster retries do not help.
pub(crate) const FAST_RETRIES_MAX: u32 = 5;

/// Maximum first backoff: about one round trip within a zone plus a commit.
const BACKOFF_FIRST: Duration = Duration::from_millis(10);

/// Maximum backoff: about one election. Calls wake when a new leader becomes known, so this only
/// bounds the load while there is none.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Minimum remaining time for another attempt to complete.
const ATTEMPT_MIN: Duration = Duration::from_millis(1);

/// Classification of a failed attempt.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Failure {
    /// The node does not lead the shard. `leader` is its hint, if that node has a known address and
    /// is not down.
    NotLeader { leader: Option<NodeId> },
    /// The route was older than the node's: the shard has been split, merged or moved.
    StaleRoute,
    /// The shard cannot serve now, the node is unreachable, or the connection broke.
    Unavailable,
    /// This replica cannot serve the read, but others may.
    ReplicaFailed,
    /// The node is shedding load.
    Overloaded,
    /// The caller or the keyspace is over its rate limit, or the key is locked. Either passes
    /// with time, and the node is not overloaded.
    RateLimited,
    /// The node refused the credentials. `refusals` limits the retries.
    Unauthenticated,
    /// The response did not arrive in time.
    TimedOut,
    /// Another node became the shard's leader while the request was in flight.
    LeaderChanged,
    /// The leader's clock disagrees with its peers or with the request id's creation time.
    ClockOutOfBound,
    /// The request id is too old for the shard to deduplicate.
    RetryWindowPassed,
    /// The write's condition failed on an earlier attempt, and the compared value is gone.
    ComparedValueGone,
    /// A retry would fail the same way.
    Fatal,
}

impl Failure {
    /// Classifies a node's error. `leader` is its leader hint, if usable.
    pub(crate) fn of(reason: Reason, leader: Option<NodeId>) -> Failure {
        match reason {
            Reason::NotLeader | Reason::Draining | Reason::TooStale => {
                Failure::NotLeader { leader }
            }
            Reason::StaleRoute => Failure::StaleRoute,
            Reason::NoQuorum
            | Reason::OutcomeUnknown
            | Reason::Unreachable
            | Reason::WrongCluster => Failure::Unavailable,
            // The client has a map, so the cluster exists; this node has not received the map yet.
            Reason::NotInitialized => Failure::Unavailable,
            Reason::Overloaded | Reason::WriteStalled => Failure::Overloaded,
            Reason::RateLimited | Reason::KeyLocked => Failure::RateLimited,
            Reason::Unauthenticated => Failure::Unauthenticated,
            Reason::ClockOutOfBound => Failure::ClockOutOfBound,
            // The attempt's deadline passed, not necessarily the call's.
            Reason::DeadlineNotApplied => Failure::TimedOut,
            Reason::RetryWindowPassed => Failure::RetryWindowPassed,
            Reason::InvalidArgument
            | Reason::TooLarge
            | Reason::CrossEntity
            | Reason::CrossRing
            | Reason::UnknownKeyspace
            | Reason::KeyspaceExists
            | Reason::UnknownShard
            | Reason::UnknownNode
            | Reason::IndexNotFound
            | Reason::IndexNotFilled
            | Reason::VersionGone
            | Reason::Conflict
            | Reason::TransactionAborted
            | Reason::NotAllowed
            | Reason::Unsupported
            | Reason::AlreadyInitialized
            | Reason::QuotaExceeded
            | Reason::KeyspaceClosed
            | Reason::BucketUnusable
            | Reason::DiskFull
            | Reason::Corruption
            | Reason::Internal => Failure::Fatal,
        }
    }
}

/// Returns whether an error is the result of the write's log entry, as for a range with too many
/// keys or a counter that overflows. Every attempt with its request id has that result.
pub(crate) fn is_stored_rejection(fault: &Fault) -> bool {
    match fault.reason {
        Reason::TransactionAborted => true,
        Reason::TooLarge | Reason::InvalidArgument | Reason::CrossEntity => {
            fault.number(metadata::INDEX).is_some()
        }
        _ => false,
    }
}

/// State of a call after a failed attempt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AttemptInfo {
    /// How the attempt failed.
    pub(crate) failure: Failure,
    /// Number of backoffs so far.
    pub(crate) backoffs: u32,
    /// Immediate retries since the last backoff.
    pub(crate) fast_retries: u32,
    /// The call is a write, and this or an earlier attempt may have been applied.
    pub(crate) unresolved: bool,
    /// An empty budget does not end the call.
    pub(crate) persists: bool,
    /// The retry budget has a token.
    pub(crate) has_token: bool,
    /// Minimum wait that the server requested.
    pub(crate) retry_after: Option<Duration>,
    /// Time until the call's deadline.
    pub(crate) remaining: Duration,
    /// Uniform in `[0, 1)`.
    pub(crate) jitter: f64,
}

/// Target of the next attempt.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Decision {
    /// The known leader, usually the same node. If no leader is known, the same node.
    KnownLeader,
    /// Another replica of the shard.
    OtherReplica,
    /// The node that a refreshed map names.
    RefreshRoute,
    /// This node.
    Redirect(NodeId),
    /// Any node, under a new request id. The old one was not applied and never will be.
    FreshRequestId,
    /// None: the call fails.
    Stop,
}

/// A decision with its delay and cost.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct RetryStep {
    /// Target of the retry.
    pub(crate) decision: Decision,
    /// Delay before the retry; may be zero.
    pub(crate) wait: Duration,
    /// Whether the retry costs a token of the retry budget.
    pub(crate) costs_token: bool,
}

impl RetryStep {
    const STOP: RetryStep =
        RetryStep { decision: Decision::Stop, wait: Duration::ZERO, costs_token: false };

    fn immediate(decision: Decision) -> RetryStep {
        RetryStep { decision, wait: Duration::ZERO, costs_token: false }
    }
}

/// Decides the next step of a call.
///
/// - Never retries past the deadline.
/// - Only retries that worsen an overload cost a token. An empty budget never stops an unresolved
///   write, which must learn its outcome, or a call that persists. It gives them the longest
///   backoff.
/// - After `RetryWindowPassed` the shard may have evicted the result, so an unresolved write cannot
///   learn its outcome. Any other write was not applied and restarts under a new id.
pub(crate) fn decide(info: &AttemptInfo) -> RetryStep {
    if info.remaining < ATTEMPT_MIN {
        return RetryStep::STOP;
    }
    match info.failure {
        Failure::Fatal => RetryStep::STOP,
        Failure::RetryWindowPassed if info.unresolved => RetryStep::STOP,
        Failure::RetryWindowPassed | Failure::ComparedValueGone => {
            fast_retry(info, Decision::FreshRequestId)
        }
        Failure::NotLeader { leader: Some(node) } => fast_retry(info, Decision::Redirect(node)),
        Failure::NotLeader { leader: None } => back_off(info, Decision::OtherReplica),
        Failure::StaleRoute => fast_retry(info, Decision::RefreshRoute),
        Failure::Unavailable => back_off(info, Decision::OtherReplica),
        Failure::ReplicaFailed | Failure::Unauthenticated => {
            fast_retry(info, Decision::OtherReplica)
        }
        // A new id fixes a bad creation time; waiting or a new leader fixes a bad clock.
        Failure::ClockOutOfBound if info.unresolved => back_off(info, Decision::KnownLeader),
        Failure::ClockOutOfBound => back_off(info, Decision::FreshRequestId),
        Failure::LeaderChanged => fast_retry(info, Decision::OtherReplica),
        Failure::Overloaded => charge_budget(info, back_off(info, Decision::KnownLeader)),
        // The node is not overloaded, and its delay paces the retries. Jitter would separate those
        // that it wants together.
        Failure::RateLimited if info.retry_after.is_some() => {
            back_off(&AttemptInfo { jitter: 0.0, ..*info }, Decision::KnownLeader)
        }
        Failure::RateLimited => back_off(info, Decision::KnownLeader),
        // No backoff: the call has already waited a whole attempt timeout.
        Failure::TimedOut => charge_budget(info, RetryStep::immediate(Decision::OtherReplica)),
    }
}

/// Retries immediately up to `FAST_RETRIES_MAX` times in a row, then backs off.
fn fast_retry(info: &AttemptInfo, decision: Decision) -> RetryStep {
    if info.retry_after.is_none() && info.fast_retries < FAST_RETRIES_MAX {
        return RetryStep::immediate(decision);
    }
    match decision {
        // The hints form a loop; another replica may know better.
        Decision::Redirect(_) => back_off(info, Decision::OtherReplica),
        other => back_off(info, other),
    }
}

/// Backs off with full jitter, at least as long as the server requested.
fn back_off(info: &AttemptInfo, decision: Decision) -> RetryStep {
    let requested = info.retry_after.unwrap_or(Duration::ZERO);
    if requested >= info.remaining {
        return RetryStep::STOP;
    }
    let cap = BACKOFF_FIRST.saturating_mul(1 << info.backoffs.min(16)).min(BACKOFF_MAX);
    // Leave half of the remaining time for the attempt.
    let jittered = cap.mul_f64(info.jitter).min(info.remaining / 2);
    RetryStep { decision, wait: requested.max(jittered), costs_token: false }
}

fn charge_budget(info: &AttemptInfo, step: RetryStep) -> RetryStep {
    let step = match (info.has_token, info.unresolved || info.persists) {
        (true, _) => step,
        (false, true) => back_off(&AttemptInfo { backoffs: u32::MAX, ..*info }, step.decision),
        (false, false) => RetryStep::STOP,
    };
    RetryStep { costs_token: step.decision != Decision::Stop, ..step }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const NODE: NodeId = NodeId(3);

    fn info(failure: Failure) -> AttemptInfo {
        AttemptInfo {
            failure,
            backoffs: 0,
            fast_retries: 0,
            unresolved: false,
            persists: false,
            has_token: true,
            retry_after: None,
            remaining: Duration::from_secs(5),
            jitter: 0.5,
        }
    }

    fn step(decision: Decision, wait: Duration, costs_token: bool) -> RetryStep {
        RetryStep { decision, wait, costs_token }
    }

    #[test]
    fn non_retryable_reasons_stop_the_call() {
        use coracle_proto::reason::Retry;
        for reason in Reason::ALL {
            let failure = Failure::of(*reason, None);
            let is_final = matches!(failure, Failure::Fatal | Failure::RetryWindowPassed);
            // The client retries these, because it has time left, a map, and files to read again.
            let is_retried = matches!(
                reason,
                Reason::DeadlineNotApplied | Reason::NotInitialized | Reason::Unauthenticated
            );
            assert_eq!(is_final, reason.retry() == Retry::Never && !is_retried, "{reason}");
        }
    }

    fn check(cases: impl IntoIterator<Item = (AttemptInfo, RetryStep)>) {
        for (info, expected) in cases {
            assert_eq!(decide(&info), expected, "{info:?}");
        }
    }

    #[test]
    fn each_failure_selects_its_retry_target() {
        let to_leader = info(Failure::NotLeader { leader: Some(NODE) });
        let no_leader = info(Failure::NotLeader { leader: None });
        let stale = info(Failure::StaleRoute);
        let zero = Duration::ZERO;
        let redirect = step(Decision::Redirect(NODE), zero, false);
        let other = step(Decision::OtherReplica, 5 * MS, false);
        let refresh = |wait| step(Decision::RefreshRoute, wait, false);
        let in_a_row = |fast_retries, info| AttemptInfo { fast_retries, ..info };
        check([
            (to_leader, redirect),
            (in_a_row(4, to_leader), redirect),
            (in_a_row(5, to_leader), other),
            (no_leader, other),
            (stale, refresh(zero)),
            (in_a_row(5, stale), refresh(5 * MS)),
            (info(Failure::Unavailable), other),
            (info(Failure::ReplicaFailed), step(Decision::OtherReplica, zero, false)),
            (in_a_row(5, info(Failure::ReplicaFailed)), other),
            (info(Failure::LeaderChanged), step(Decision::OtherReplica, zero, false)),
            (info(Failure::Overloaded), step(Decision::KnownLeader, 5 * MS, true)),
            (info(Failure::TimedOut), step(Decision::OtherReplica, zero, true)),
        ]);
    }

    #[test]
    fn unresolved_write_keeps_its_request_id() {
        let fresh = |wait| step(Decision::FreshRequestId, wait, false);
        let unresolved = |failure| AttemptInfo { unresolved: true, ..info(failure) };
        check([
            (info(Failure::RetryWindowPassed), fresh(Duration::ZERO)),
            (info(Failure::ComparedValueGone), fresh(Duration::ZERO)),
            (unresolved(Failure::RetryWindowPassed), RetryStep::STOP),
            (info(Failure::ClockOutOfBound), fresh(5 * MS)),
            (unresolved(Failure::ClockOutOfBound), step(Decision::KnownLeader, 5 * MS, false)),
        ]);
    }

    #[test]
    fn fatal_failure_also_stops_an_unresolved_write() {
        check([
            (info(Failure::Fatal), RetryStep::STOP),
            (AttemptInfo { unresolved: true, ..info(Failure::Fatal) }, RetryStep::STOP),
        ]);
    }

    #[test]
    fn waits_double_up_to_a_second_with_full_jitter() {
        let wait = |backoffs, jitter| {
            let info = AttemptInfo { backoffs, jitter, ..info(Failure::Unavailable) };
            decide(&info).wait
        };
        assert_eq!(wait(0, 0.0), Duration::ZERO);
        assert_eq!(wait(1, 0.5), 10 * MS);
        assert_eq!(wait(4, 0.5), 80 * MS);
        assert_eq!(wait(7, 0.5), 500 * MS);
        assert_eq!(wait(30, 0.5), 500 * MS);
        assert_eq!(wait(u32::MAX, 0.5), 500 * MS);
    }

    #[test]
    fn retry_after_is_honoured() {
        let decide_with = |retry_after, remaining| {
            let info = AttemptInfo {
                retry_after: Some(retry_after),
                remaining,
                ..info(Failure::Overloaded)
            };
            decide(&info)
        };
        assert_eq!(decide_with(300 * MS, 5_000 * MS), step(Decision::KnownLeader, 300 * MS, true));
        assert_eq!(decide_with(2 * MS, 5_000 * MS).wait, 5 * MS, "the longer wait wins");
        assert_eq!(decide_with(300 * MS, 300 * MS), RetryStep::STOP, "never past the deadline");
    }

    #[test]
    fn never_past_the_deadline() {
        for failure in [Failure::Unavailable, Failure::TimedOut, Failure::StaleRoute] {
            for unresolved in [false, true] {
                let info = AttemptInfo { remaining: Duration::ZERO, unresolved, ..info(failure) };
                assert_eq!(decide(&info), RetryStep::STOP);
            }
        }
        let late = AttemptInfo {
            remaining: 40 * MS,
            backoffs: 9,
            jitter: 0.99,
            ..info(Failure::Unavailable)
        };
        assert_eq!(decide(&late).wait, 20 * MS, "half the time is left for the attempt");
    }

    #[test]
    fn empty_budget_stops_only_resolved_calls() {
        for failure in [Failure::Overloaded, Failure::TimedOut] {
            let no_tokens = AttemptInfo { has_token: false, ..info(failure) };
            assert_eq!(decide(&no_tokens), RetryStep::STOP, "{failure:?}");
            let unresolved = AttemptInfo { unresolved: true, ..no_tokens };
            assert_ne!(decide(&unresolved).decision, Decision::Stop, "{failure:?}");
            assert_eq!(decide(&unresolved).wait, BACKOFF_MAX / 2, "{failure:?}");
            assert_eq!(decide(&AttemptInfo { persists: true, ..no_tokens }), decide(&unresolved));
        }
        // Retries that do not worsen an overload are free.
        for failure in [
            Failure::Unavailable,
            Failure::ReplicaFailed,
            Failure::RateLimited,
            Failure::Unauthenticated,
            Failure::ClockOutOfBound,
            Failure::StaleRoute,
            Failure::LeaderChanged,
            Failure::NotLeader { leader: Some(NODE) },
            Failure::RetryWindowPassed,
        ] {
            let no_tokens = AttemptInfo { has_token: false, ..info(failure) };
            assert_ne!(decide(&no_tokens).decision, Decision::Stop, "{failure:?}");
            assert!(!decide(&no_tokens).costs_token, "{failure:?}");
        }
    }
}
