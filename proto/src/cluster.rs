//! Defines and checks the header that names a call's cluster. Without it, a node of another cluster
//! that took over an address would serve or delete its own data.

use crate::reason::{Fault, Reason};

/// Header with the cluster id from the shard map. It covers a whole stream. Any cluster serves a
/// call without it.
pub const HEADER: &str = "coracle-cluster";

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
    use crate::reason::Outcome;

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
