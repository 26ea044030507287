//! Pins a version on one local group, after checking its epoch.

use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use coracle_raft::apply::history::{PIN_MS_MAX, PINS_MAX, Pin, PinOutcome};
use coracle_raft::error::GroupError;
use coracle_raft::group::Group;
use tokio::time::Instant;

use crate::request::error::ServeError;

/// Retry delay when a group is at its pin limit; pins expire continually.
const FULL_RETRY: Duration = Duration::from_secs(1);

/// Pins a version on the shard's leader. Returns the pin's expiry time.
pub(crate) async fn pin_version(
    group: &Group,
    pin: Pin,
    epoch: u64,
    deadline: Instant,
) -> Result<u64, ServeError> {
    let descriptor = group.descriptor();
    let meant = descriptor.as_ref().filter(|known| epoch == 0 || epoch == known.epoch);
    if meant.is_none_or(|known| known.arc.is_none()) {
        return Err(ServeError::Stale(descriptor));
    }
    let pinned = tokio::time::timeout_at(deadline, group.pin(pin)).await;
    match pinned.unwrap_or(Err(GroupError::Expired)) {
        Ok(PinOutcome::Held { until_ms }) => Ok(until_ms),
        Ok(PinOutcome::Gone { oldest }) => Err(ServeError::Gone { oldest }),
        Ok(PinOutcome::Full) => {
            let message = format!("the shard is at its limit of {PINS_MAX} pinned versions");
            let fault = Fault::new(Reason::Overloaded, message);
            Err(fault.with_retry_after(FULL_RETRY).into())
        }
        Ok(PinOutcome::OutOfRange) => {
            let message = format!(
                "a pin must end in the future, at most {PIN_MS_MAX} ms from now and from its \
                 version"
            );
            Err(Fault::invalid("until_ms", message).into())
        }
        // Pinning is idempotent, so a retry is safe.
        Err(GroupError::Unknown(_)) => Err(GroupError::TooStale.into()),
        Err(error) => Err(error.into()),
    }
}
