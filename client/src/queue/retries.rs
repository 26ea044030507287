//! Decides how often, and after what wait, a task or a change that fails comes again.

use std::time::Duration;

use coracle_proto::queue::{ATTEMPTS_DEFAULT, BACKOFF_MAX_MS_DEFAULT, BACKOFF_MIN_MS_DEFAULT};

use crate::error::Error;

/// Longest wait between attempts that can be set. A change's partition stands still meanwhile.
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(24 * 3_600);

/// The attempts at a task or a change. The fields that come from [`Retries::default`] get the
/// default of a queue or of a subscription, whichever they are given to.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Retries {
    /// Attempts after which it is dead, or [`Retries::FOREVER`]. By default a task has 100, which
    /// last for seven hours, and a change has no limit.
    pub attempts: u32,
    /// Wait after the first failure. It doubles with each further one. Default 0.1 s.
    pub backoff_min: Duration,
    /// Longest wait, up to a day. Default 5 min for a task, and 30 s for a change.
    pub backoff_max: Duration,
}

impl Default for Retries {
    fn default() -> Retries {
        Retries::UNSET
    }
}

impl Retries {
    /// The number of attempts that means "never give up".
    pub const FOREVER: u32 = u32::MAX;

    /// The defaults of a queue.
    pub(crate) const OF_TASKS: Retries = Retries {
        attempts: ATTEMPTS_DEFAULT,
        backoff_min: Duration::from_millis(BACKOFF_MIN_MS_DEFAULT),
        backoff_max: Duration::from_millis(BACKOFF_MAX_MS_DEFAULT),
    };

    /// The defaults of a subscription.
    pub(crate) const OF_CHANGES: Retries = Retries {
        attempts: Retries::FOREVER,
        backoff_max: Duration::from_secs(30),
        ..Retries::OF_TASKS
    };

    /// Values that nobody would choose, for the fields whose defaults differ.
    const UNSET: Retries =
        Retries { attempts: Retries::FOREVER - 1, backoff_max: Duration::MAX, ..Retries::OF_TASKS };

    /// Fills in the fields that the caller has left at their defaults.
    pub(crate) fn or(mut self, defaults: Retries) -> Retries {
        if self.attempts == Retries::UNSET.attempts {
            self.attempts = defaults.attempts;
        }
        if self.backoff_max == Retries::UNSET.backoff_max {
            self.backoff_max = defaults.backoff_max.max(self.backoff_min);
        }
        self
    }

    /// Returns whether no attempt is left after this many.
    pub(crate) fn is_used_up(self, attempts: u32) -> bool {
        self.attempts != Retries::FOREVER && attempts >= self.attempts
    }

    /// Returns the wait after this many failed attempts.
    pub(crate) fn backoff(self, attempts: u32) -> Duration {
        let factor = 2_u32.saturating_pow(attempts.saturating_sub(1));
        self.backoff_min.saturating_mul(factor).min(self.backoff_max)
    }

    pub(crate) fn check(self) -> Result<(), Error> {
        let Retries { attempts, backoff_min, backoff_max } = self;
        if attempts == 0 {
            return Err(Error::invalid("attempts is 0, must be at least 1"));
        }
        if backoff_min.is_zero() || backoff_min > backoff_max || backoff_max > BACKOFF_MAX {
            return Err(Error::invalid(format!(
                "the backoff runs from {backoff_min:?} to {backoff_max:?}: its minimum must be \
                 above zero, and its maximum between the minimum and 24 h"
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_doubles_up_to_its_maximum() {
        let retries = Retries::default().or(Retries::OF_TASKS);
        let total: Duration = (1..retries.attempts).map(|failed| retries.backoff(failed)).sum();
        assert_eq!(total, Duration::from_millis(26_509_500));
        assert_eq!(retries.backoff(u32::MAX), retries.backoff_max);
    }
}
