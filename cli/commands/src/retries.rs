//! Repeats calls to the cluster and the bucket while their errors may pass, for restores and loads.

use std::time::Duration;

use coracle_backup::Error as BucketError;
use coracle_client::{Error, ErrorKind, Outcome};
use tokio::time::Instant;

use crate::outage::Outage;
use crate::world::Environment;

/// How long one call is repeated: a failover, a node's restart or a write stall. Beyond: the
/// restore pauses.
pub(crate) const OUTAGE_MAX: Duration = Duration::from_secs(300);

/// How long a node or the client may be unaware of a new keyspace or fence.
const STALE_MAP_MAX: Duration = Duration::from_secs(5);

/// First wait after the client's own retries have failed. It doubles each time.
const BACKOFF_MIN: Duration = Duration::from_millis(50);

/// Longest wait, and so the delay with which a restore notices the end of an outage.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// The retries of one call.
pub(crate) struct Retries {
    outage_max: Duration,
    failing_since: Option<Instant>,
    backoff: Duration,
}

impl Retries {
    pub(crate) fn new() -> Retries {
        Retries::within(OUTAGE_MAX)
    }

    /// Creates retries that end after `outage_max` at the latest.
    pub(crate) fn within(outage_max: Duration) -> Retries {
        Retries { outage_max, failing_since: None, backoff: BACKOFF_MIN }
    }

    /// Waits before the next attempt, or returns the error if there is to be none.
    pub(crate) async fn after(&mut self, error: Error) -> Result<(), Error> {
        let limit = retry_limit(error.kind(), error.outcome());
        if self.wait(limit, error.retry_after()).await { Ok(()) } else { Err(error) }
    }

    /// Like [`Retries::after`], for an error of the bucket.
    pub(crate) async fn after_read(&mut self, error: BucketError) -> Result<(), BucketError> {
        let may_pass = matches!(error, BucketError::Unavailable { .. });
        if may_pass && self.wait(OUTAGE_MAX, None).await { Ok(()) } else { Err(error) }
    }

    async fn wait(&mut self, limit: Duration, asked: Option<Duration>) -> bool {
        if self.failing_since.get_or_insert_with(Instant::now).elapsed()
            >= limit.min(self.outage_max)
        {
            return false;
        }
        // The jitter keeps a thousand failed writes from returning at once.
        let backoff = self.backoff.mul_f64(0.5 + Environment::current().fraction() / 2.0);
        tokio::time::sleep(backoff.max(asked.unwrap_or_default())).await;
        self.backoff = BACKOFF_MAX.min(self.backoff * 2);
        true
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
pub(crate) async fn call<T, F>(attempt: impl Fn() -> F) -> Result<T, Error>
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

/// Reads from the bucket until it succeeds or its error is final.
pub(crate) async fn fetch<T, F>(attempt: impl Fn() -> F) -> Result<T, BucketError>
where
    F: Future<Output = Result<T, BucketError>>,
{
    let mut retries = Retries::new();
    loop {
        let error = match attempt().await {
            Ok(output) => return Ok(output),
            Err(error) => error,
        };
        retries.after_read(error).await?;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::ready;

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

    #[tokio::test]
    async fn only_an_unreachable_bucket_is_asked_again() {
        let (object, attempts) = ("a".to_owned(), Cell::new(0));
        let away = BucketError::Unavailable { object: object.clone(), why: String::new() };
        let missing = BucketError::Missing { object };
        let result: Result<(), _> = fetch(|| {
            attempts.set(attempts.get() + 1);
            ready(Err(if attempts.get() < 3 { away.clone() } else { missing.clone() }))
        })
        .await;
        assert_eq!((result, attempts.get()), (Err(missing), 3));
    }
}
