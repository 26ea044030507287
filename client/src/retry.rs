//! Decides what to do after a failed attempt. The policy is a pure function: time and randomness
//! are inputs, and `driver` does the waiting and sending.

use std::time::Duration;

use coracle_proto::reason::Reason;

use crate::topology::NodeId;

/// Consecutive redirects to follow without backoff. One or two find the leader; more mean that
/// nodes disagree, as in an election, and faster retries do not help.
pub(crate) const REDIRECTS_MAX: u32 = 5;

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
    /// The response did not arrive in time.
    TimedOut,
    /// Another node became the shard's leader while the request was in flight.
    LeaderChanged,
    /// The leader's clock disagrees with its peers or with the request id's creation time.
    ClockOutOfBound,
    /// The request id is too old for the shard to deduplicate.
    WindowPassed,
    /// The write's condition failed on an earlier attempt, and the compared value is gone.
    ConditionFailed,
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
            Reason::ClockOutOfBound => Failure::ClockOutOfBound,
            // The attempt's deadline passed, not necessarily the call's.
            Reason::DeadlineNotApplied => Failure::TimedOut,
            Reason::RetryWindowPassed => Failure::WindowPassed,
            Reason::InvalidArgument
            | Reason::TooLarge
            | Reason::CrossEntity
            | Reason::UnknownKeyspace
            | Reason::KeyspaceExists
            | Reason::UnknownShard
            | Reason::UnknownNode
            | Reason::VersionGone
            | Reason::Conflict
            | Reason::NotAllowed
            | Reason::Unsupported
            | Reason::AlreadyInitialized
            | Reason::DiskFull
            | Reason::Corruption
            | Reason::Internal => Failure::Fatal,
        }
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
    /// The retry budget has a token.
    pub(crate) budget: bool,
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
    SameNode,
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
    pub(crate) paid: bool,
}

impl RetryStep {
    const STOP: RetryStep =
        RetryStep { decision: Decision::Stop, wait: Duration::ZERO, paid: false };

    fn immediate(decision: Decision) -> RetryStep {
        RetryStep { decision, wait: Duration::ZERO, paid: false }
    }
}

/// Decides the next step of a call.
///
/// - Never retries past the deadline.
/// - Only retries that worsen an overload cost a token. An empty budget never stops an unresolved
///   write, which must learn its outcome.
/// - After `WindowPassed` the shard may have evicted the result, so an unresolved write cannot
///   learn its outcome. Any other write was not applied and restarts under a new id.
pub(crate) fn decide(info: &AttemptInfo) -> RetryStep {
    if info.remaining < ATTEMPT_MIN {
        return RetryStep::STOP;
    }
    match info.failure {
        Failure::Fatal => RetryStep::STOP,
        Failure::WindowPassed if info.unresolved => RetryStep::STOP,
        Failure::WindowPassed | Failure::ConditionFailed => {
            fast_retry(info, Decision::FreshRequestId)
        }
        Failure::NotLeader { leader: Some(node) } => fast_retry(info, Decision::Redirect(node)),
        Failure::NotLeader { leader: None } => back_off(info, Decision::OtherReplica),
        Failure::StaleRoute => fast_retry(info, Decision::RefreshRoute),
        Failure::Unavailable => back_off(info, Decision::OtherReplica),
        Failure::ReplicaFailed => fast_retry(info, Decision::OtherReplica),
        // A new id fixes a bad creation time; waiting or a new leader fixes a bad clock.
        Failure::ClockOutOfBound if info.unresolved => back_off(info, Decision::SameNode),
        Failure::ClockOutOfBound => back_off(info, Decision::FreshRequestId),
        Failure::LeaderChanged => fast_retry(info, Decision::OtherReplica),
        Failure::Overloaded => paid(info, back_off(info, Decision::SameNode)),
        // No backoff: the call has already waited a whole attempt timeout.
        Failure::TimedOut => paid(info, RetryStep::immediate(Decision::OtherReplica)),
    }
}

/// Retries immediately up to `REDIRECTS_MAX` times in a row, then backs off.
fn fast_retry(info: &AttemptInfo, decision: Decision) -> RetryStep {
    if info.retry_after.is_none() && info.fast_retries < REDIRECTS_MAX {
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
    let ceiling = BACKOFF_FIRST.saturating_mul(1 << info.backoffs.min(16)).min(BACKOFF_MAX);
    // Leave half of the remaining time for the attempt.
    let jittered = ceiling.mul_f64(info.jitter).min(info.remaining / 2);
    RetryStep { decision, wait: requested.max(jittered), paid: false }
}

fn paid(info: &AttemptInfo, step: RetryStep) -> RetryStep {
    if step.decision == Decision::Stop || info.budget || info.unresolved {
        return RetryStep { paid: step.decision != Decision::Stop, ..step };
    }
    RetryStep::STOP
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
            budget: true,
            retry_after: None,
            remaining: Duration::from_secs(5),
            jitter: 0.5,
        }
    }

    fn step(decision: Decision, wait: Duration, paid: bool) -> RetryStep {
        RetryStep { decision, wait, paid }
    }

    #[test]
    fn non_retryable_reasons_stop_the_call() {
        use coracle_proto::reason::Retry;
        for reason in Reason::ALL {
            let failure = Failure::of(*reason, None);
            let is_final = matches!(failure, Failure::Fatal | Failure::WindowPassed);
            // The client retries these two, because it has time left and a map.
            let passes = matches!(reason, Reason::DeadlineNotApplied | Reason::NotInitialized);
            assert_eq!(is_final, reason.retry() == Retry::Never && !passes, "{reason}");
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
            (info(Failure::Overloaded), step(Decision::SameNode, 5 * MS, true)),
            (info(Failure::TimedOut), step(Decision::OtherReplica, zero, true)),
        ]);
    }

    #[test]
    fn unresolved_write_keeps_its_request_id() {
        let fresh = |wait| step(Decision::FreshRequestId, wait, false);
        let open = |failure| AttemptInfo { unresolved: true, ..info(failure) };
        check([
            (info(Failure::WindowPassed), fresh(Duration::ZERO)),
            (info(Failure::ConditionFailed), fresh(Duration::ZERO)),
            (open(Failure::WindowPassed), RetryStep::STOP),
            (info(Failure::ClockOutOfBound), fresh(5 * MS)),
            (open(Failure::ClockOutOfBound), step(Decision::SameNode, 5 * MS, false)),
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
        let wish = |retry_after, remaining| {
            let info = AttemptInfo {
                retry_after: Some(retry_after),
                remaining,
                ..info(Failure::Overloaded)
            };
            decide(&info)
        };
        assert_eq!(wish(300 * MS, 5_000 * MS), step(Decision::SameNode, 300 * MS, true));
        assert_eq!(wish(2 * MS, 5_000 * MS).wait, 5 * MS, "the longer wait wins");
        assert_eq!(wish(300 * MS, 300 * MS), RetryStep::STOP, "never past the deadline");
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
            let broke = AttemptInfo { budget: false, ..info(failure) };
            assert_eq!(decide(&broke), RetryStep::STOP, "{failure:?}");
            let unresolved = AttemptInfo { unresolved: true, ..broke };
            assert_ne!(decide(&unresolved).decision, Decision::Stop, "{failure:?}");
        }
        // Retries that do not worsen an overload are free.
        for failure in [
            Failure::Unavailable,
            Failure::ReplicaFailed,
            Failure::ClockOutOfBound,
            Failure::StaleRoute,
            Failure::LeaderChanged,
            Failure::NotLeader { leader: Some(NODE) },
            Failure::WindowPassed,
        ] {
            let broke = AttemptInfo { budget: false, ..info(failure) };
            assert_ne!(decide(&broke).decision, Decision::Stop, "{failure:?}");
            assert!(!decide(&broke).paid, "{failure:?}");
        }
    }
}
