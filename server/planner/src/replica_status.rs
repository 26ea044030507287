//! Names the roles that nodes report for damaged, missing and stopped replicas.

use coracle_proto::v1;

/// Reported role of a replica that exists but does not run, or runs with damaged files.
pub const DAMAGED: &str = "recovering";
/// Reported role of a replica that is missing.
pub const ABSENT: &str = "absent";
/// Reported role of a replica that ran and has stopped.
pub const STOPPED: &str = "stopped";

/// Returns whether a replica with this role will not recover on its own.
pub fn is_lost_role(role: &str) -> bool {
    [DAMAGED, ABSENT, STOPPED].contains(&role)
}

/// Returns whether a damaged replica still votes. One that does not run reports no term.
pub(crate) fn is_damaged_voter(status: &v1::GroupStatus) -> bool {
    status.role == DAMAGED && status.term > 0
}
