//! Records a group's latest snapshot installation, so that a retry can wait for its result.

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::types::Vote;

pub(super) type InstallResult = Result<Vote, String>;

/// The latest installation.
#[derive(Default)]
pub(super) struct Installs(pub(super) Mutex<Option<Install>>);

pub(super) struct Install {
    /// The sending leader's vote.
    pub(super) vote: Vote,
    pub(super) transfer: u64,
    /// `None` while in progress.
    pub(super) outcome: watch::Receiver<Option<InstallResult>>,
}
