//! Defines and checks the header that names a call's cluster. Without it, a node of another cluster
//! that took over an address would serve or delete its own data. Also refuses clients on a
//! cluster that is no primary.

use crate::reason::{Fault, Outcome, Reason};
use crate::v1::ClusterRole;

/// Header with the cluster id from the shard map. It covers a whole stream. Any cluster serves a
/// call without it.
pub const HEADER: &str = "coracle-cluster";

/// Header with which a command asks for the shard map even if the cluster is no primary. A client
/// that got such a map would stay with that cluster.
pub const ANY_ROLE: &str = "coracle-any-role";

/// Header with the epoch of the caller's shard map, in decimal digits. It allows a node to answer
/// with a [`MapDelta`](crate::v1::MapDelta).
pub const HAVE_EPOCH: &str = "coracle-have-epoch";

/// Header with which a caller says that it knows rings. Without it, a node of 0.6.0 sends only the
/// part of the shard map that belongs to `default`. Later nodes ignore it.
pub const RINGS: &str = "coracle-rings";

/// Key of the metadata that has the number of the role, in an error of [`check_primary`].
pub const ROLE: &str = "cluster_role";

/// Refuses a client unless `role` is the primary's. Clients of every release answer `NO_QUORUM` by
/// trying other nodes and their seeds, and so find the primary.
pub fn check_primary(role: ClusterRole, cluster_id: &str) -> Result<(), Fault> {
    let what = match role {
        ClusterRole::Primary => return Ok(()),
        ClusterRole::Standby => "a standby",
        ClusterRole::Retired => "retired",
    };
    let message = format!(
        "cluster {cluster_id} is {what} and serves no clients: use the primary, or see `coracle \
         standby status`"
    );
    Err(Fault::new(Reason::NoQuorum, message)
        .with_outcome(Outcome::NotApplied)
        .with(ROLE, role as u64))
}

/// Rejects a call addressed to a cluster other than `cluster_id`.
pub fn check(header: Option<&[u8]>, cluster_id: &str) -> Result<(), Fault> {
    match header {
        Some(expected) if expected != cluster_id.as_bytes() => {
            let message = format!(
                "this node belongs to cluster {cluster_id}, but the call is for cluster {}: the \
                 address was reassigned",
                expected.escape_ascii()
            );
            Err(Fault::new(Reason::WrongCluster, message))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_cluster_is_refused() {
        for header in [None, Some(&b"ours"[..])] {
            check(header, "ours").expect("accepted");
        }
        for header in ["theirs", "", "our", "ours "] {
            let fault = check(Some(header.as_bytes()), "ours").expect_err("wrong cluster");
            assert_eq!((fault.reason, fault.outcome), (Reason::WrongCluster, Outcome::NotApplied));
        }
    }
}
