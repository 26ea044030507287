//! Sorts the cluster's errors by whether waiting helps. A restore and a standby follower share this
//! table, and each chooses how long it waits.

use coracle_client::{ErrorKind, Outcome};

/// The cause of an error that may pass.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Outage {
    /// An election, a restart or overload, or a scan that has outlasted its version.
    Transient,
    /// A node or the client may not know a new keyspace or fence yet.
    StaleMap,
    /// The cluster needs an operator or a repair.
    NeedsRepair,
}

impl Outage {
    /// Sorts an error of a call that may be repeated after an unknown outcome, because it is
    /// idempotent or conditional. Returns `None` if waiting does not help.
    pub fn of(kind: ErrorKind, outcome: Outcome) -> Option<Outage> {
        match (kind, outcome) {
            (
                ErrorKind::Unavailable
                | ErrorKind::Overloaded
                | ErrorKind::TimedOut
                | ErrorKind::RateLimited
                | ErrorKind::RetryWindowPassed
                | ErrorKind::VersionGone,
                _,
            ) => Some(Outage::Transient),
            (ErrorKind::KeyspaceClosed | ErrorKind::NotFound, _) => Some(Outage::StaleMap),
            (ErrorKind::Closed, _) => None,
            (ErrorKind::Corruption, Outcome::Unknown) => Some(Outage::NeedsRepair),
            (_, Outcome::Unknown) => Some(Outage::Transient),
            (ErrorKind::DiskFull | ErrorKind::NotInitialized, _) => Some(Outage::NeedsRepair),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_outcome_is_an_outage_while_the_client_is_open() {
        let both = |kind| [Outcome::NotApplied, Outcome::Unknown].map(|it| Outage::of(kind, it));
        assert_eq!(both(ErrorKind::Internal), [None, Some(Outage::Transient)]);
        assert_eq!(both(ErrorKind::Corruption), [None, Some(Outage::NeedsRepair)]);
        assert_eq!(both(ErrorKind::DiskFull), [Some(Outage::NeedsRepair), Some(Outage::Transient)]);
        assert_eq!(both(ErrorKind::Closed), [None, None]);
    }
}
