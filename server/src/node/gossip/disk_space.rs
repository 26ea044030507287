//! Decides, as pure functions, which writes proceed while voters' disks are under their reserve.
//! Refused writes get `DISK_FULL` through `WriteGate`.
//!
//! One full disk is treated like one failed node: the remaining majority continues. The full node's
//! replicas keep replicating down to half of the reserve, which is left for deletes and
//! compactions.

use std::time::Duration;

use coracle_raft::types::NodeId;

/// Divisor of the reserve below which a disk is critically full ("nearly full" in messages). Its
/// node then rejects entries that the group can commit without it.
const CRITICAL_DIVISOR: u64 = 2;
/// Period of the probing pause.
const PROBE_PERIOD: Duration = Duration::from_secs(10);
/// Time per period in which a replica on a critically full disk rejects entries, to test whether
/// its group commits without it. If so, it falls behind and keeps rejecting them.
const PROBE_PAUSE: Duration = Duration::from_secs(1);

/// Last known state of a voter's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Disk {
    /// Its reserve is free.
    HasSpace,
    /// It is under its reserve.
    Full,
    /// Its node is unreachable or has not reported yet.
    Unknown,
}

/// Returns whether a shard accepts all writes rather than only deletes: no voter's disk is full, or
/// a majority has free space.
pub(super) fn accepts_writes(voters: &[Disk]) -> bool {
    let count = |state: Disk| voters.iter().filter(|disk| **disk == state).count();
    count(Disk::Full) == 0 || 2 * count(Disk::HasSpace) > voters.len()
}

/// Picks a successor for a leader with a critically full disk, rotating through the voters with
/// free space. Returns `None` if they are not a majority, since no leader could then write.
pub(super) fn successor(voters: &[(NodeId, Disk)], attempt: usize) -> Option<NodeId> {
    let disks: Vec<Disk> = voters.iter().map(|(_, disk)| *disk).collect();
    let eligible = voters.iter().filter(|(_, disk)| *disk == Disk::HasSpace);
    let eligible: Vec<NodeId> = eligible.map(|(node, _)| *node).collect();
    accepts_writes(&disks).then(|| eligible.get(attempt % eligible.len().max(1)).copied()).flatten()
}

/// Returns whether free space is so low that the node rejects entries.
pub(super) fn is_critically_full(free_bytes: u64, reserve_bytes: u64) -> bool {
    free_bytes < reserve_bytes / CRITICAL_DIVISOR
}

/// Returns whether a replica on a critically full disk accepts entries although the others have
/// space, which it does only while its group may need it. `committed` is the leader's commit index
/// and `last` the replica's last index.
pub(super) fn accepts_entries(committed: u64, last: u64, uptime: Duration) -> bool {
    let phase_ms = uptime.as_millis() % PROBE_PERIOD.as_millis();
    committed <= last && phase_ms >= PROBE_PAUSE.as_millis()
}

#[cfg(test)]
mod tests {
    use super::Disk::{Full, HasSpace, Unknown};
    use super::*;

    #[test]
    fn writes_continue_while_a_majority_has_space() {
        assert!(accepts_writes(&[HasSpace, HasSpace, Full]));
        assert!(accepts_writes(&[Full, HasSpace, HasSpace, HasSpace, Full]));
        assert!(accepts_writes(&[HasSpace, Unknown, Unknown]), "an unreachable node is not full");
        assert!(!accepts_writes(&[HasSpace, Full, Full]));
        assert!(!accepts_writes(&[HasSpace, Full, Unknown]), "the quorum needs the full disk");
        assert!(!accepts_writes(&[HasSpace, HasSpace, Full, Full]));
        assert!(!accepts_writes(&[Full]));
    }

    #[test]
    fn full_leader_rotates_through_successors_with_space() {
        let voters = |disks: [Disk; 3]| [NodeId(1), NodeId(2), NodeId(3)].into_iter().zip(disks);
        let successors = |disks| -> Vec<Option<NodeId>> {
            let voters: Vec<_> = voters(disks).collect();
            (0..3).map(|attempt| successor(&voters, attempt)).collect()
        };
        let [second, third] = [Some(NodeId(2)), Some(NodeId(3))];
        assert_eq!(successors([Full, HasSpace, HasSpace]), [second, third, second]);
        assert_eq!(
            successors([Full, HasSpace, Unknown]),
            [None; 3],
            "the quorum needs the full disk"
        );
    }

    /// Simulates three voters, one critically full, for a minute at ten entries per second. Returns
    /// the number of entries that this voter accepted.
    fn accepted_entries(others_are_a_majority: bool) -> u64 {
        let (mut committed, mut last, mut accepted, mut log) = (0, 0, 0, 0);
        for tenth in 0..600 {
            let uptime = Duration::from_millis(tenth * 100);
            // Without a majority nothing more is proposed.
            log += u64::from(others_are_a_majority || committed == log);
            if accepts_entries(committed, last, uptime) {
                accepted += log - last;
                last = log;
            }
            if others_are_a_majority || last == log {
                committed = log;
            }
        }
        accepted
    }

    #[test]
    fn critically_full_disk_accepts_only_needed_entries() {
        assert_eq!(accepted_entries(true), 0, "the others commit without it");
        assert!(
            accepted_entries(false) > 500,
            "needed for the quorum: {}",
            accepted_entries(false)
        );
        // The replica keeps up until the next pause shows that it is not needed.
        assert!(accepts_entries(70, 70, Duration::from_secs(5)));
        assert!(!accepts_entries(70, 70, Duration::from_secs(10)));
        assert!(!accepts_entries(71, 70, Duration::from_secs(15)));
    }
}
