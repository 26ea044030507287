//! Defines a subscription's changeable settings, and converts them to and from its record.

use std::time::Duration;

use coracle_proto::feed_keys::KEEP_MS_MAX;
use coracle_proto::v1;

use crate::error::Error;
use crate::queue::Retries;
use crate::queue::retries::BACKOFF_MAX;
use crate::queue::store::millis;

/// Longest timeout for acknowledging a change, during which its entity stands still.
pub(super) const ACK_TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3_600);

/// The attempts that clients up to 0.6.0 store if their user names none, and so has asked for no
/// dead letters.
const ATTEMPTS_UNASKED: u32 = 10;

/// The timeout that those clients store likewise. Their members need one, so it is still stored.
const ACK_TIMEOUT_UNASKED_MS: u64 = 30_000;

/// The settings that [`Subscription::set`](super::Subscription::set) can change.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Settings {
    /// How long unacknowledged changes are kept, up to seven days. Default 24 h.
    pub keep: Duration,
    /// The time after which a delivery without an answer fails, up to a day. By default it is
    /// [`Settings::NO_ACK_TIMEOUT`].
    pub ack_timeout: Duration,
    /// The attempts at a change before it becomes a dead letter. By default it never does.
    pub retries: Retries,
}

impl Default for Settings {
    fn default() -> Settings {
        let (keep, ack_timeout) = (Duration::from_secs(24 * 3_600), Settings::NO_ACK_TIMEOUT);
        Settings { keep, ack_timeout, retries: Retries::OF_CHANGES }
    }
}

impl Settings {
    /// The `ack_timeout` with which a delivery lasts for as long as its program holds it.
    pub const NO_ACK_TIMEOUT: Duration = Duration::MAX;

    /// Returns the acknowledgement timeout, or 30 s without one, for waits that need a limit.
    pub(super) fn patience(self) -> Duration {
        self.chosen_ack_timeout().unwrap_or(Duration::from_millis(ACK_TIMEOUT_UNASKED_MS))
    }

    pub(super) fn chosen_ack_timeout(self) -> Option<Duration> {
        (self.ack_timeout != Settings::NO_ACK_TIMEOUT).then_some(self.ack_timeout)
    }

    /// Reads a record. Anybody may have written it, so the times are capped.
    pub(super) fn of(record: &v1::SubscriptionRecord) -> Settings {
        let Settings { ack_timeout, retries, .. } = Settings::default();
        let span = |span_ms: u64, default: Duration, max: Duration| match span_ms {
            0 => default,
            _ => Duration::from_millis(span_ms).min(max),
        };
        Settings {
            keep: Duration::from_millis(record.keep_ms.min(KEEP_MS_MAX)),
            ack_timeout: match (record.ack_timeout_ms, record.ack_timeout_chosen) {
                (ACK_TIMEOUT_UNASKED_MS, false) => ack_timeout,
                (timeout_ms, _) => span(timeout_ms, ack_timeout, ACK_TIMEOUT_MAX),
            },
            retries: Retries {
                attempts: match (record.attempts_max, record.attempts_chosen) {
                    (0, _) | (ATTEMPTS_UNASKED, false) => retries.attempts,
                    (attempts, _) => attempts,
                },
                backoff_min: span(record.backoff_min_ms, retries.backoff_min, BACKOFF_MAX),
                backoff_max: span(record.backoff_max_ms, retries.backoff_max, BACKOFF_MAX),
            },
        }
    }

    /// Checks the settings, and writes them into a record.
    pub(super) fn store(self, record: &mut v1::SubscriptionRecord) -> Result<(), Error> {
        let retries = self.retries.or(Retries::OF_CHANGES);
        retries.check()?;
        for (name, span, max) in [
            ("keep", self.keep, Duration::from_millis(KEEP_MS_MAX)),
            ("ack_timeout", self.patience(), ACK_TIMEOUT_MAX),
        ] {
            if span.is_zero() || span > max {
                return Err(Error::invalid(format!(
                    "{name} is {span:?}, must be above zero and at most {} h",
                    max.as_secs() / 3_600
                )));
            }
        }
        record.keep_ms = millis(self.keep);
        record.ack_timeout_ms = millis(self.patience());
        record.ack_timeout_chosen = self.chosen_ack_timeout().is_some();
        record.attempts_max = retries.attempts;
        record.attempts_chosen = retries.attempts != Retries::FOREVER;
        record.backoff_min_ms = millis(retries.backoff_min);
        record.backoff_max_ms = millis(retries.backoff_max);
        Ok(())
    }
}
