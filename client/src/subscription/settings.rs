//! Defines a subscription's changeable settings, and converts them to and from its record.

use std::time::Duration;

use coracle_proto::feed_keys::KEEP_MS_MAX;
use coracle_proto::v1;

use crate::error::Error;
use crate::queue::Retries;
use crate::queue::retries::BACKOFF_MAX;
use crate::queue::store::millis;

/// Longest time to acknowledge a change, during which its entity stands still.
pub(super) const ACK_TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3_600);

/// The attempts that clients up to 0.6.0 store if their user names none, and so has asked for no
/// dead letters.
const ATTEMPTS_UNASKED: u32 = 10;

/// The settings that [`Subscription::set`](super::Subscription::set) can change.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Settings {
    /// How long unacknowledged changes are kept, up to seven days. Default 24 h.
    pub keep: Duration,
    /// The time after which a delivery without an answer fails, up to a day. Default 30 s.
    pub ack_timeout: Duration,
    /// The attempts at a change before it becomes a dead letter. By default it never does.
    pub retries: Retries,
}

impl Default for Settings {
    fn default() -> Settings {
        let (keep, ack_timeout) = (Duration::from_secs(24 * 3_600), Duration::from_secs(30));
        Settings { keep, ack_timeout, retries: Retries::OF_CHANGES }
    }
}

impl Settings {
    /// Reads a record. Anybody may have written it, so the times are capped.
    pub(super) fn of(record: &v1::SubscriptionRecord) -> Settings {
        let Settings { ack_timeout, retries, .. } = Settings::default();
        let span = |span_ms: u64, default: Duration, max: Duration| match span_ms {
            0 => default,
            _ => Duration::from_millis(span_ms).min(max),
        };
        Settings {
            keep: Duration::from_millis(record.keep_ms.min(KEEP_MS_MAX)),
            ack_timeout: span(record.ack_timeout_ms, ack_timeout, ACK_TIMEOUT_MAX),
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
            ("ack_timeout", self.ack_timeout, ACK_TIMEOUT_MAX),
        ] {
            if span.is_zero() || span > max {
                return Err(Error::invalid(format!(
                    "{name} is {span:?}, must be above zero and at most {} h",
                    max.as_secs() / 3_600
                )));
            }
        }
        record.keep_ms = millis(self.keep);
        record.ack_timeout_ms = millis(self.ack_timeout);
        record.attempts_max = retries.attempts;
        record.attempts_chosen = retries.attempts != Retries::FOREVER;
        record.backoff_min_ms = millis(retries.backoff_min);
        record.backoff_max_ms = millis(retries.backoff_max);
        Ok(())
    }
}
