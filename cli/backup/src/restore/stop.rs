//! Defines why a run of a restore stops.

use coracle_backup::Error as BucketError;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::source;
use coracle_client::ErrorKind;

use crate::loads::LoadError;

/// Why a run ends before the restore is complete.
#[derive(Debug)]
pub(super) enum Stop {
    /// An object is missing or damaged, so another run would stop there too.
    Damaged(BucketError),
    /// The job was cancelled, or another run has taken it over. The text is the cluster's.
    Superseded(String),
    /// A load has outlasted the history. Repeating all after the position at new versions helps.
    VersionGone(Failure),
    /// A restore in place cannot tell what was deleted since it began, so no run can continue it.
    HistoryGone(Failure),
    /// The user pressed Ctrl-C.
    Interrupted,
    /// Anything else.
    Failed(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Stop {
        Stop::Failed(failure)
    }
}

impl From<BucketError> for Stop {
    fn from(error: BucketError) -> Stop {
        match error {
            BucketError::Missing { .. } | BucketError::Damaged { .. } => Stop::Damaged(error),
            _ => Stop::Failed(source::failure("read the backup", &error)),
        }
    }
}

impl From<LoadError> for Stop {
    fn from(error: LoadError) -> Stop {
        let error = match error {
            LoadError::Bucket(error) => return error.into(),
            LoadError::Cluster(error) => error,
        };
        let failure = Failure::call("load the backup's records", &error);
        match error.kind() {
            ErrorKind::VersionGone => Stop::VersionGone(
                failure
                    .next("one file must load within an hour: raise --rate, or see coracle doctor"),
            ),
            _ => Stop::Failed(failure),
        }
    }
}
