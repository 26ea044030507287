//! Sorts the errors of the bucket and the cluster by what a standby follower does next, and repeats
//! calls to the cluster.

use std::time::Duration;

use coracle_backup::Error as BucketError;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::outage::Outage;
use coracle_cli_base::source;
use coracle_client::{Client, Error, ErrorKind};
use coracle_proto::v1;
use coracle_proto::v1::change_standby_request::Step;
use tokio::time::{Instant, sleep};

use crate::loads::LoadError;

/// How long one call is repeated: an election or a node's restart. Beyond: `follow` reports the
/// outage and continues from its position, and the other commands fail.
pub(super) const OUTAGE_MAX: Duration = Duration::from_secs(30);

/// Pause before a call is repeated. It is short, because writes may be waiting for a promotion.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Why a follower cannot go on.
#[derive(Debug)]
pub(super) enum Stop {
    /// The bucket or the cluster is away.
    Outage(Failure),
    /// An object is missing or damaged, or the deltas have a gap. A newer base leads past it.
    Blocked(Failure),
    /// The step does not fit the record, normally because another run has taken over.
    Conflict(Failure),
    /// Another standby has taken over, or the primary has lost writes that this one has.
    Outdated(Failure),
    /// Waiting does not help.
    Failed(Failure),
}

impl Stop {
    /// Creates the stop at a gap.
    pub(super) fn gap(what: impl Into<String>) -> Stop {
        let next = "the standby continues from the next base; on the primary: coracle backup now \
                    NAME";
        Stop::Blocked(Failure::new(Exit::Unhealthy, what).next(next))
    }

    /// Sorts an error of the cluster. A follower runs unattended, so it waits out every outage.
    /// `what` completes "cannot …".
    pub(super) fn call(what: &str, error: &Error) -> Stop {
        let failure = Failure::change(what, error);
        match error.kind() {
            ErrorKind::Conflict => Stop::Conflict(failure),
            kind if Outage::of(kind, error.outcome()).is_some() => Stop::Outage(failure),
            _ => Stop::Failed(failure),
        }
    }
}

impl From<BucketError> for Stop {
    fn from(error: BucketError) -> Stop {
        let failure = source::failure("read the backup", &error);
        match error {
            BucketError::Unavailable { .. } => Stop::Outage(failure),
            BucketError::Missing { .. } | BucketError::Damaged { .. } => Stop::gap(failure.what),
            _ => Stop::Failed(failure),
        }
    }
}

impl From<LoadError> for Stop {
    fn from(error: LoadError) -> Stop {
        match error {
            LoadError::Bucket(error) => error.into(),
            LoadError::Cluster(error) => Stop::call("import records", &error),
        }
    }
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Stop {
        Stop::Failed(failure)
    }
}

impl From<Stop> for Failure {
    fn from(stop: Stop) -> Failure {
        let (Stop::Outage(it)
        | Stop::Blocked(it)
        | Stop::Conflict(it)
        | Stop::Outdated(it)
        | Stop::Failed(it)) = stop;
        it
    }
}

/// Converts the stop of a promotion. `next` says what its state requires, before the error's own
/// hint.
pub(super) fn with_next(stop: Stop, next: &str) -> Failure {
    let failure = refusal(stop);
    let own = failure.next.as_ref().map(|own| format!(" ({own})")).unwrap_or_default();
    failure.next(format!("{next}{own}"))
}

/// Converts the stop of a promotion. What a follower reports as a problem is a precondition here.
pub(super) fn refusal(stop: Stop) -> Failure {
    match stop {
        Stop::Outdated(failure) => Failure { exit: Exit::Precondition, ..failure },
        stop => stop.into(),
    }
}

/// Repeats an idempotent call to a cluster during a short outage. `what` completes "cannot …".
pub(super) async fn call<T, F>(what: &str, attempt: impl Fn() -> F) -> Result<T, Stop>
where
    F: Future<Output = Result<T, Error>>,
{
    let deadline = Instant::now() + OUTAGE_MAX;
    loop {
        match attempt().await.map_err(|error| Stop::call(what, &error)) {
            Err(Stop::Outage(_)) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
            result => return result,
        }
    }
}

/// Returns a cluster's role and record.
pub(super) async fn state_of(client: &Client) -> Result<v1::StandbyState, Stop> {
    let admin = client.admin();
    call("read the cluster's role", || admin.standby()).await
}

/// Performs a step, and returns the state after it. `what` completes "cannot …".
pub(super) async fn change(
    client: &Client,
    what: &str,
    fence: u64,
    step: Step,
) -> Result<v1::StandbyState, Stop> {
    let admin = client.admin();
    call(what, || admin.change_standby(fence, step.clone())).await
}

/// Performs a step that only checks.
pub(super) async fn check(client: &Client, what: &str, step: Step) -> Result<(), Stop> {
    change(client, what, 0, step).await.map(drop)
}
