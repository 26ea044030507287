//! Makes a running command of release 0.3.0 follow a switchover.
//!
//! Unless such a command found two clusters at its start, it accepts the map of any role. It would
//! watch a retired cluster for ever, and never ask its other endpoints. So a retired cluster ends
//! that watch, and refuses its continuation. A command that starts later still gets its map.

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1::ClusterRole;
use tonic::Request;

use super::have_epoch;

/// Start of such a command's user agent.
const USER_AGENT: &[u8] = b"coracle-cli/0.3.";

/// A watch of the map by such a command.
#[derive(Clone, Copy)]
pub(super) struct OldWatch;

impl OldWatch {
    /// Recognizes the request, unless it asks a retired cluster for a first map.
    pub(super) fn of<T>(request: &Request<T>, role: ClusterRole) -> Option<OldWatch> {
        let is_old = request.metadata().get("user-agent")?.as_bytes().starts_with(USER_AGENT);
        let is_first = have_epoch(request)? == 0;
        (is_old && !(is_first && role == ClusterRole::Retired)).then_some(OldWatch)
    }

    /// Fails if the cluster has retired.
    pub(super) fn check(self, role: ClusterRole) -> Result<(), Fault> {
        if role != ClusterRole::Retired {
            return Ok(());
        }
        // After any other reason, the command would take the node for down or its credentials for
        // wrong. But `standby promote` still has calls for this cluster.
        Err(Fault::new(Reason::RateLimited, "this cluster has retired: watch the primary's map"))
    }
}

#[cfg(test)]
mod tests {
    use ClusterRole::{Primary, Retired, Standby};
    use coracle_proto::cluster::HAVE_EPOCH;

    use super::*;

    #[test]
    fn only_an_old_command_that_was_running_loses_its_watch() {
        let ends = |release: &str, epoch: u64, at_start, later| {
            let mut request = Request::new(());
            let agent = format!("coracle-cli/{release} tonic/0.14.2");
            request.metadata_mut().insert("user-agent", agent.parse().unwrap());
            request.metadata_mut().insert(HAVE_EPOCH, epoch.into());
            OldWatch::of(&request, at_start).is_some_and(|it| it.check(later).is_err())
        };
        assert!(ends("0.3.0", 0, Primary, Retired));
        assert!(ends("0.3.0", 7, Retired, Retired));
        assert!(!ends("0.3.0", 0, Retired, Retired));
        assert!(!ends("0.3.0", 7, Standby, Standby));
        assert!(!ends("0.4.0", 7, Primary, Retired));
    }
}
