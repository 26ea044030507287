//! Repeats calls to the cluster while their errors may pass, for restores and loads.

use std::time::Duration;

use coracle_client::{Error, ErrorKind, Outcome};
use tokio::time::Instant;

use crate::outage::Outage;
use crate::world::Environment;

/// How long one call is repeated: a failover, a node's restart or a write stall. Beyond: the
/// restore pauses.
pub const OUTAGE_MAX: Duration = Duration::from_secs(300);

/// How long a node or the client may be unaware of a new keyspace or fence.
const STALE_MAP_MAX: Duration = Duration::from_secs(5);

/// First wait after the client's own retries have failed. It doubles each time.
const BACKOFF_MIN: Duration = Duration::from_millis(50);

/// Longest wait, and so the delay with which a restore notices the end of an outage.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// The retries of one call.
pub struct Retries {
    outage_max: Duration,
    failing_since: Option<Instant>,
    backoff: Duration,
}

impl Retries {
    /// Creates retries that end after [`OUTAGE_MAX`] at the latest.
    #[allow(clippy::new_without_default, reason = "no caller needs the trait")]
    pub fn new() -> Retries {
        Retries::within(OUTAGE_MAX)
    }

    /// Creates retries that end after `outage_max` at the latest.
    pub fn within(outage_max: Duration) -> Retries {
        Retries { outage_max, failing_since: None, backoff: BACKOFF_MIN }
    }

    /// Waits before the next attempt, or returns the error if there is to be none.
    pub async fn after(&mut self, error: Error) -> Result<(), Error> {
        let limit = retry_limit(error.kind(), error.outcome());
        if self.failing_since.get_or_insert_with(Instant::now).elapsed()
            >= limit.min(self.outage_max)
        {
            return Err(error);
        }
        // The jitter keeps a thousand failed writes from returning at once.
        let backoff = self.backoff.mul_f64(0.5 + Environment::current().fraction() / 2.0);
        tokio::time::sleep(backoff.max(error.retry_after().unwrap_or_default())).await;
        self.backoff = BACKOFF_MAX.min(self.backoff * 2);
        Ok(())
    }
}

/// Returns how long a call is repeated after such an error. A restore does not wait for a repair:
/// its operator is present, and the next run resumes it.
fn retry_limit(kind: ErrorKind, outcome: Outcome) -> Duration {
    match Outage::of(kind, outcome) {
        Some(Outage::Transient) => OUTAGE_MAX,
        Some(Outage::StaleMap) => STALE_MAP_MAX,
        Some(Outage::NeedsRepair) | None => Duration::ZERO,
    }
}

/// Calls the cluster until it succeeds or its error is final.
pub async fn call<T, F>(attempt: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut retries = Retries::new();
    loop {
        let error = match attempt().await {
            Ok(output) => return Ok(output),
            Err(error) => error,
        };
        retries.after(error).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outages_are_waited_out_and_refusals_are_not() {
        let limit = |kind| retry_limit(kind, Outcome::NotApplied);
        assert_eq!(limit(ErrorKind::Unavailable), OUTAGE_MAX);
        assert_eq!(limit(ErrorKind::NotFound), STALE_MAP_MAX);
        assert_eq!(limit(ErrorKind::KeyspaceClosed), STALE_MAP_MAX);
        for kind in [ErrorKind::Conflict, ErrorKind::NotAllowed, ErrorKind::DiskFull] {
            assert_eq!(limit(kind), Duration::ZERO, "{kind:?}");
        }
    }
}
