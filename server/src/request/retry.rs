//! Decides whether and when to retry a failed operation, and tracks a write's outcome across
//! attempts. Pure.

use std::time::Duration;

use coracle_proto::reason::{Fault, Outcome, Reason, Retry};

/// Maximum attempts per operation. The backoffs add up to about 1.5 s, longer than a failover (p99:
/// 1 s). The last error then goes to the client, which has its own retries.
const ATTEMPTS_MAX: u32 = 12;
/// Initial backoff after an attempt that revealed no new leader.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// Maximum backoff.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Retry state of one operation.
pub(crate) struct RetryState {
    write: bool,
    /// Whether this node generated the request id and so knows of every attempt.
    own_id: bool,
    /// Whether this node may forward and retry.
    retries: bool,
    /// Whether the caller chose the route, and so must handle a stale one itself.
    route_named: bool,
    made: u32,
    /// Number of backoffs so far.
    pauses: u32,
    /// Whether an earlier attempt of the write may still be applied.
    unresolved: bool,
}

/// Decision after a failed attempt.
#[derive(Debug)]
pub(crate) enum RetryAction {
    /// Return the error to the caller.
    Fail(Fault),
    /// Try again after a pause, or as soon as the map changes.
    Again { pause: Duration },
}

impl RetryState {
    pub(crate) fn new(write: bool, own_id: bool, retries: bool, route_named: bool) -> RetryState {
        RetryState { write, own_id, retries, route_named, made: 0, pauses: 0, unresolved: false }
    }

    /// Returns the number of failed attempts.
    pub(crate) fn made(&self) -> u32 {
        self.made
    }

    /// Records a failed attempt. `learned` means that it revealed a new leader, which is tried
    /// without backoff.
    pub(crate) fn failed(&mut self, fault: Fault, learned: bool, left: Duration) -> RetryAction {
        self.made += 1;
        // `RETRY_WINDOW_PASSED` rejects this attempt, so it adds no uncertainty.
        let open = fault.outcome == Outcome::Unknown && fault.reason != Reason::RetryWindowPassed;
        self.unresolved |= self.write && open;
        if !self.retries || !self.is_retryable(&fault) || self.made >= ATTEMPTS_MAX {
            return RetryAction::Fail(self.final_error(fault));
        }
        let pause = if learned { Duration::ZERO } else { self.pause() };
        if pause >= left {
            return RetryAction::Fail(self.final_error(fault));
        }
        RetryAction::Again { pause }
    }

    fn is_retryable(&self, fault: &Fault) -> bool {
        match fault.reason {
            Reason::StaleRoute => !self.route_named,
            // Let the caller back off, which relieves the leader.
            Reason::Overloaded | Reason::WriteStalled | Reason::ClockOutOfBound => false,
            _ => matches!(
                fault.reason.retry(),
                Retry::Redirect | Retry::BackOff | Retry::SameRequestId
            ),
        }
    }

    fn pause(&mut self) -> Duration {
        let pause = PAUSE_MIN.saturating_mul(1 << self.pauses.min(10)).min(PAUSE_MAX);
        self.pauses += 1;
        pause
    }

    /// Sets the final error's outcome from all attempts. A later rejection says nothing about an
    /// earlier attempt. That includes `RETRY_WINDOW_PASSED`, which a client would read as a
    /// rejection of all of them.
    fn final_error(&self, fault: Fault) -> Fault {
        let passed = fault.reason == Reason::RetryWindowPassed;
        // For a write, this means that the condition was evaluated once for this request id and
        // failed.
        let is_judged = fault.reason == Reason::VersionGone;
        if !self.write || is_judged || (passed && self.own_id && !self.unresolved) {
            return fault.with_outcome(Outcome::NotApplied);
        }
        if !self.unresolved || (fault.outcome != Outcome::NotApplied && !passed) {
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
        let mut attempts = RetryState::new(true, false, true, false);
        let mut pauses = Vec::new();
        for learned in [true, false, false, true, false] {
            match attempts.failed(fault(Reason::NotLeader), learned, LONG) {
                RetryAction::Again { pause } => pauses.push(pause.as_millis()),
                RetryAction::Fail(fault) => panic!("{fault}"),
            }
        }
        assert_eq!(pauses, [0, 10, 20, 0, 40]);
    }

    #[test]
    fn attempts_end_within_a_bound() {
        let mut attempts = RetryState::new(false, false, true, false);
        let mut total = Duration::ZERO;
        while let RetryAction::Again { pause } =
            attempts.failed(fault(Reason::NoQuorum), false, LONG)
        {
            total += pause;
        }
        assert_eq!(attempts.made(), ATTEMPTS_MAX);
        assert!((Duration::from_secs(1)..Duration::from_secs(2)).contains(&total), "{total:?}");
    }

    #[test]
    fn later_refusal_does_not_hide_an_unresolved_send() {
        let mut attempts = RetryState::new(true, false, true, false);
        let lost = attempts.failed(fault(Reason::Unreachable), false, LONG);
        assert!(matches!(lost, RetryAction::Again { .. }));
        for refusal in [Reason::Overloaded, Reason::DeadlineNotApplied, Reason::InvalidArgument] {
            let RetryAction::Fail(error) = attempts.failed(fault(refusal), false, LONG) else {
                panic!("{refusal} is final")
            };
            assert_eq!((error.reason, error.outcome), (Reason::OutcomeUnknown, Outcome::Unknown));
        }
        let RetryAction::Fail(error) =
            attempts.failed(fault(Reason::RetryWindowPassed), false, LONG)
        else {
            panic!("final")
        };
        assert_eq!((error.reason, error.outcome), (Reason::OutcomeUnknown, Outcome::Unknown));
    }

    #[test]
    fn failed_condition_resolves_all_attempts() {
        let mut attempts = RetryState::new(true, false, true, false);
        let lost = attempts.failed(fault(Reason::Unreachable), false, LONG);
        assert!(matches!(lost, RetryAction::Again { .. }));
        let RetryAction::Fail(error) = attempts.failed(fault(Reason::VersionGone), false, LONG)
        else {
            panic!("final")
        };
        assert_eq!((error.reason, error.outcome), (Reason::VersionGone, Outcome::NotApplied));
    }

    #[test]
    fn refusal_of_the_only_send_is_not_applied() {
        let mut attempts = RetryState::new(true, false, true, false);
        let redirected = attempts.failed(fault(Reason::NotLeader), false, LONG);
        assert!(matches!(redirected, RetryAction::Again { .. }));
        let RetryAction::Fail(error) = attempts.failed(fault(Reason::Overloaded), false, LONG)
        else {
            panic!("final")
        };
        assert_eq!((error.reason, error.outcome), (Reason::Overloaded, Outcome::NotApplied));
    }

    #[test]
    fn passed_window_is_not_applied_only_where_every_send_is_known() {
        let passed = |own_id, lost: bool| {
            let mut attempts = RetryState::new(true, own_id, true, false);
            if lost {
                let lost = attempts.failed(fault(Reason::Unreachable), false, LONG);
                assert!(matches!(lost, RetryAction::Again { .. }));
            }
            match attempts.failed(fault(Reason::RetryWindowPassed), false, LONG) {
                RetryAction::Fail(error) => (error.reason, error.outcome),
                RetryAction::Again { .. } => panic!("final"),
            }
        };
        let (passed_by, unknown) = (Reason::RetryWindowPassed, Reason::OutcomeUnknown);
        assert_eq!(passed(true, false), (passed_by, Outcome::NotApplied));
        assert_eq!(passed(true, true), (unknown, Outcome::Unknown));
        let by_client = "only the client knows its earlier attempts";
        assert_eq!(passed(false, false), (passed_by, Outcome::Unknown), "{by_client}");
        assert_eq!(passed(false, true), (unknown, Outcome::Unknown), "one attempt is open");
    }

    #[test]
    fn a_read_that_failed_has_changed_nothing() {
        let mut attempts = RetryState::new(false, false, false, false);
        let RetryAction::Fail(error) = attempts.failed(fault(Reason::Unreachable), false, LONG)
        else {
            panic!("retries are disabled")
        };
        assert_eq!((error.sent_as(), error.outcome), (Reason::Unreachable, Outcome::NotApplied));
    }

    #[test]
    fn stale_route_is_retried_only_without_a_caller_route() {
        let failed = |route_named| {
            let mut attempts = RetryState::new(true, false, true, route_named);
            attempts.failed(fault(Reason::StaleRoute), false, LONG)
        };
        assert!(matches!(failed(true), RetryAction::Fail(_)));
        assert!(matches!(failed(false), RetryAction::Again { .. }));
    }

    #[test]
    fn forwarded_request_and_passed_deadline_are_never_tried_again() {
        let once =
            RetryState::new(true, false, false, false).failed(fault(Reason::NotLeader), true, LONG);
        assert!(matches!(once, RetryAction::Fail(fault) if fault.reason == Reason::NotLeader));
        let mut late = RetryState::new(true, false, true, false);
        let late = late.failed(fault(Reason::Unreachable), false, Duration::ZERO);
        assert!(matches!(late, RetryAction::Fail(fault) if fault.outcome == Outcome::Unknown));
    }
}
