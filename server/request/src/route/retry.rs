//! Decides whether and when to retry a failed operation, and tracks a write's outcome across
//! attempts. Pure.

use std::time::Duration;

use coracle_proto::reason::{Fault, Outcome, Reason, Retry, metadata};

/// Maximum attempts per operation. The backoffs add up to about 1.5 s, longer than a failover (p99:
/// 1 s). The last error then goes to the client, which has its own retries.
const ATTEMPTS_MAX: u32 = 12;
/// Initial backoff after an attempt that revealed no new leader.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
/// Maximum backoff.
const BACKOFF_MAX: Duration = Duration::from_millis(200);

/// Retry state of one operation.
pub(crate) struct RetryState {
    is_write: bool,
    /// Whether this node generated the request id and so knows of every attempt.
    id_assigned_here: bool,
    /// Whether this node may forward and retry.
    may_retry: bool,
    /// Whether the caller chose the route, and so must handle a stale one itself.
    caller_routed: bool,
    failures: u32,
    /// Number of backoffs so far.
    backoffs: u32,
    /// Whether an earlier attempt of the write may still be applied.
    outcome_unknown: bool,
}

/// Decision after a failed attempt.
#[derive(Debug)]
pub(crate) enum RetryAction {
    /// Return the error to the caller.
    Fail(Fault),
    /// Retry after a backoff, or as soon as a new leader is known.
    Retry { backoff: Duration },
}

impl RetryState {
    pub(crate) fn new(
        is_write: bool,
        id_assigned_here: bool,
        may_retry: bool,
        caller_routed: bool,
    ) -> RetryState {
        RetryState {
            is_write,
            id_assigned_here,
            may_retry,
            caller_routed,
            failures: 0,
            backoffs: 0,
            outcome_unknown: false,
        }
    }

    /// Returns the number of failed attempts.
    pub(crate) fn failures(&self) -> u32 {
        self.failures
    }

    /// Records a failed attempt. `new_leader` means that it revealed a new leader, which is tried
    /// without backoff.
    pub(crate) fn on_failure(
        &mut self,
        fault: Fault,
        new_leader: bool,
        remaining: Duration,
    ) -> RetryAction {
        self.failures += 1;
        // `RETRY_WINDOW_PASSED` rejects this attempt, so it adds no uncertainty.
        let is_unknown =
            fault.outcome == Outcome::Unknown && fault.reason != Reason::RetryWindowPassed;
        self.outcome_unknown |= self.is_write && is_unknown;
        if !self.may_retry || !self.is_retryable(&fault) || self.failures >= ATTEMPTS_MAX {
            return RetryAction::Fail(self.final_error(fault));
        }
        let backoff = if new_leader { Duration::ZERO } else { self.next_backoff() };
        if backoff >= remaining {
            return RetryAction::Fail(self.final_error(fault));
        }
        RetryAction::Retry { backoff }
    }

    fn is_retryable(&self, fault: &Fault) -> bool {
        match fault.reason {
            Reason::StaleRoute => !self.caller_routed,
            // The caller must look for the primary.
            Reason::NoQuorum if fault.number(coracle_proto::cluster::ROLE).is_some() => false,
            // Let the caller back off, which relieves the leader.
            Reason::Overloaded | Reason::WriteStalled | Reason::ClockOutOfBound => false,
            // The request has had its wait for the lock.
            Reason::KeyLocked => false,
            _ => matches!(
                fault.reason.retry(),
                Retry::Redirect | Retry::BackOff | Retry::SameRequestId
            ),
        }
    }

    fn next_backoff(&mut self) -> Duration {
        let backoff = BACKOFF_MIN.saturating_mul(1 << self.backoffs.min(10)).min(BACKOFF_MAX);
        self.backoffs += 1;
        backoff
    }

    /// Sets the final error's outcome from all attempts. A later rejection says nothing about an
    /// earlier attempt. That includes `RETRY_WINDOW_PASSED`, which a client would read as a
    /// rejection of all of them.
    fn final_error(&self, fault: Fault) -> Fault {
        let window_passed = fault.reason == Reason::RetryWindowPassed;
        // For a write, this means that the condition was evaluated once for this request id and
        // failed.
        let condition_failed = fault.reason == Reason::VersionGone;
        // So does a rejection that names the log entry which decided it.
        let is_decided =
            fault.reason == Reason::TransactionAborted || fault.number(metadata::INDEX).is_some();
        if !self.is_write
            || condition_failed
            || is_decided
            || (window_passed && self.id_assigned_here && !self.outcome_unknown)
        {
            return fault.with_outcome(Outcome::NotApplied);
        }
        if !self.outcome_unknown || (fault.outcome != Outcome::NotApplied && !window_passed) {
            return fault;
        }
        let message = format!("an earlier attempt may have been applied; the last one: {fault}");
        let mut unknown = Fault::new(Reason::OutcomeUnknown, message);
        unknown.metadata = fault.metadata;
        unknown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(30);

    fn fault(reason: Reason) -> Fault {
        Fault::new(reason, "test")
    }

    #[test]
    fn new_leader_is_followed_at_once_and_silence_backs_off() {
        let mut retry = RetryState::new(true, false, true, false);
        let mut backoffs = Vec::new();
        for new_leader in [true, false, false, true, false] {
            match retry.on_failure(fault(Reason::NotLeader), new_leader, LONG) {
                RetryAction::Retry { backoff } => backoffs.push(backoff.as_millis()),
                RetryAction::Fail(fault) => panic!("{fault}"),
            }
        }
        assert_eq!(backoffs, [0, 10, 20, 0, 40]);
    }

    #[test]
    fn attempts_end_within_a_bound() {
        let mut retry = RetryState::new(false, false, true, false);
        let mut total = Duration::ZERO;
        while let RetryAction::Retry { backoff } =
            retry.on_failure(fault(Reason::NoQuorum), false, LONG)
        {
            total += backoff;
        }
        assert_eq!(retry.failures(), ATTEMPTS_MAX);
        assert!((Duration::from_secs(1)..Duration::from_secs(2)).contains(&total), "{total:?}");
    }

    #[test]
    fn later_refusal_does_not_hide_an_unresolved_send() {
        let mut retry = RetryState::new(true, false, true, false);
        let lost = retry.on_failure(fault(Reason::Unreachable), false, LONG);
        assert!(matches!(lost, RetryAction::Retry { .. }));
        for refusal in [Reason::Overloaded, Reason::DeadlineNotApplied, Reason::InvalidArgument] {
            let RetryAction::Fail(error) = retry.on_failure(fault(refusal), false, LONG) else {
                panic!("{refusal} is final")
            };
            assert_eq!((error.reason, error.outcome), (Reason::OutcomeUnknown, Outcome::Unknown));
        }
        let RetryAction::Fail(error) =
            retry.on_failure(fault(Reason::RetryWindowPassed), false, LONG)
        else {
            panic!("final")
        };
        assert_eq!((error.reason, error.outcome), (Reason::OutcomeUnknown, Outcome::Unknown));
    }

    #[test]
    fn failed_condition_resolves_all_attempts() {
        let mut retry = RetryState::new(true, false, true, false);
        let lost = retry.on_failure(fault(Reason::Unreachable), false, LONG);
        assert!(matches!(lost, RetryAction::Retry { .. }));
        let RetryAction::Fail(error) = retry.on_failure(fault(Reason::VersionGone), false, LONG)
        else {
            panic!("final")
        };
        assert_eq!((error.reason, error.outcome), (Reason::VersionGone, Outcome::NotApplied));
    }

    #[test]
    fn rejection_by_a_log_entry_resolves_all_attempts() {
        let mut retry = RetryState::new(true, false, true, false);
        let lost = retry.on_failure(fault(Reason::Unreachable), false, LONG);
        assert!(matches!(lost, RetryAction::Retry { .. }));
        let stored = fault(Reason::TooLarge).with(metadata::INDEX, 7);
        let RetryAction::Fail(error) = retry.on_failure(stored, false, LONG) else {
            panic!("final")
        };
        assert_eq!((error.reason, error.outcome), (Reason::TooLarge, Outcome::NotApplied));
    }

    #[test]
    fn stored_abort_resolves_all_attempts_and_a_lock_does_not() {
        for (reason, outcome) in [
            (Reason::TransactionAborted, Outcome::NotApplied),
            (Reason::KeyLocked, Outcome::Unknown),
        ] {
            let mut retry = RetryState::new(true, false, true, false);
            retry.on_failure(fault(Reason::Unreachable), false, LONG);
            let RetryAction::Fail(error) = retry.on_failure(fault(reason), false, LONG) else {
                panic!("{reason} is final")
            };
            assert_eq!(error.outcome, outcome, "{reason}");
        }
    }

    #[test]
    fn refusal_of_the_only_send_is_not_applied() {
        let mut retry = RetryState::new(true, false, true, false);
        let redirected = retry.on_failure(fault(Reason::NotLeader), false, LONG);
        assert!(matches!(redirected, RetryAction::Retry { .. }));
        let RetryAction::Fail(error) = retry.on_failure(fault(Reason::Overloaded), false, LONG)
        else {
            panic!("final")
        };
        assert_eq!((error.reason, error.outcome), (Reason::Overloaded, Outcome::NotApplied));
    }

    #[test]
    fn passed_window_is_not_applied_only_where_every_send_is_known() {
        let passed = |id_assigned_here, lost: bool| {
            let mut retry = RetryState::new(true, id_assigned_here, true, false);
            if lost {
                let lost = retry.on_failure(fault(Reason::Unreachable), false, LONG);
                assert!(matches!(lost, RetryAction::Retry { .. }));
            }
            match retry.on_failure(fault(Reason::RetryWindowPassed), false, LONG) {
                RetryAction::Fail(error) => (error.reason, error.outcome),
                RetryAction::Retry { .. } => panic!("final"),
            }
        };
        let (window_passed, unknown) = (Reason::RetryWindowPassed, Reason::OutcomeUnknown);
        assert_eq!(passed(true, false), (window_passed, Outcome::NotApplied));
        assert_eq!(passed(true, true), (unknown, Outcome::Unknown));
        let by_client = "only the client knows its earlier attempts";
        assert_eq!(passed(false, false), (window_passed, Outcome::Unknown), "{by_client}");
        assert_eq!(passed(false, true), (unknown, Outcome::Unknown), "one attempt is open");
    }

    #[test]
    fn a_read_that_failed_has_changed_nothing() {
        let mut retry = RetryState::new(false, false, false, false);
        let RetryAction::Fail(error) = retry.on_failure(fault(Reason::Unreachable), false, LONG)
        else {
            panic!("retries are disabled")
        };
        assert_eq!((error.sent_as(), error.outcome), (Reason::Unreachable, Outcome::NotApplied));
    }

    #[test]
    fn stale_route_is_retried_only_without_a_caller_route() {
        let failed = |caller_routed| {
            let mut retry = RetryState::new(true, false, true, caller_routed);
            retry.on_failure(fault(Reason::StaleRoute), false, LONG)
        };
        assert!(matches!(failed(true), RetryAction::Fail(_)));
        assert!(matches!(failed(false), RetryAction::Retry { .. }));
    }

    #[test]
    fn forwarded_request_and_passed_deadline_are_never_tried_again() {
        let once = RetryState::new(true, false, false, false).on_failure(
            fault(Reason::NotLeader),
            true,
            LONG,
        );
        assert!(matches!(once, RetryAction::Fail(fault) if fault.reason == Reason::NotLeader));
        let mut late = RetryState::new(true, false, true, false);
        let late = late.on_failure(fault(Reason::Unreachable), false, Duration::ZERO);
        assert!(matches!(late, RetryAction::Fail(fault) if fault.outcome == Outcome::Unknown));
    }
}
