//! Decides how often, and after what wait, a task or a change that fails comes again.

use std::time::Duration;

use crate::error::Error;

/// Longest wait between attempts that can be set. A change's partition stands still meanwhile.
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(24 * 3_600);

/// The attempts at a task or a change. The default of ten outlasts an outage of 50 s.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Retries {
    /// Attempts after which it is dead, or [`Retries::FOREVER`]. Default 10.
    pub attempts: u32,
    /// Wait after the first failure. It doubles with each further one. Default 0.1 s.
    pub backoff_min: Duration,
    /// Longest wait, up to a day. Default 30 s.
    pub backoff_max: Duration,
}

impl Default for Retries {
    fn default() -> Retries {
        let (backoff_min, backoff_max) = (Duration::from_millis(100), Duration::from_secs(30));
        Retries { attempts: 10, backoff_min, backoff_max }
    }
}

impl Retries {
    /// The number of attempts that means "never give up".
    pub const FOREVER: u32 = u32::MAX;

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
        let retries = Retries::default();
        let total: Duration = (1..retries.attempts).map(|failed| retries.backoff(failed)).sum();
        assert_eq!(total, Duration::from_millis(51_100));
        assert_eq!(retries.backoff(u32::MAX), retries.backoff_max);
    }
}
