//! Decides, as pure functions, which writes proceed while voters' disks are under their reserve.
//! Refused writes get `DISK_FULL` through `WriteGate`.
//!
//! One full disk is treated like one failed node: the remaining majority continues. The full node's
//! replicas keep replicating down to half of the reserve, which is left for deletes and
//! compactions.
//!
//! A nearly full leader transfers its leadership by itself, since the controller may be
//! unavailable.

use std::time::Duration;

use coracle_raft::types::NodeId;
use coracle_server_request::call::growth::Growth;
use tokio::time::Instant;

/// Divisor of the reserve below which a disk is critically full ("nearly full" in messages). Its
/// node then rejects entries that the group can commit without it.
const CRITICAL_DIVISOR: u64 = 2;
/// Period of the probing pause.
const PROBE_PERIOD: Duration = Duration::from_secs(10);
/// Time per period in which a replica on a critically full disk rejects entries, to test whether
/// its group commits without it. If so, it falls behind and keeps rejecting them.
const PROBE_PAUSE: Duration = Duration::from_secs(1);

/// Spare space below which rewrites wait, unless half of the reserve is less: two log segments of the
/// default size. A large reserve must not stop the workers that could empty the disk.
const REWRITES_WAIT_BELOW_BYTES: u64 = 128 << 20;
/// Spare space below which range deletes are paced. They write tombstones, and free nothing until a
/// flush after their history has passed.
const PACED_BELOW_BYTES: u64 = 16 << 20;
/// Interval between a node's paced range deletes. At this rate, they take minutes to use up
/// [`PACED_BELOW_BYTES`].
pub(super) const PACE_INTERVAL: Duration = Duration::from_secs(1);

/// Limit on the writes that pass a full disk, so that they leave room for their own flush.
#[derive(Default)]
pub(super) struct Pacer {
    /// Time of the last paced range delete.
    last: Option<Instant>,
}

impl Pacer {
    /// Returns whether a write may proceed in a shard whose disks are full, and counts it.
    /// `spare_bytes` is the least free space among the voters, less their unflushed data.
    pub(super) fn admits(
        &mut self,
        growth: Growth,
        (spare_bytes, reserve_bytes): (u64, u64),
        now: Instant,
    ) -> bool {
        match growth {
            Growth::Adds => false,
            Growth::Rewrites => {
                spare_bytes >= REWRITES_WAIT_BELOW_BYTES.min(reserve_bytes / CRITICAL_DIVISOR)
            }
            Growth::DeletesRange if spare_bytes < PACED_BELOW_BYTES => {
                let is_due = self.last.is_none_or(|last| now >= last + PACE_INTERVAL);
                if is_due {
                    self.last = Some(now);
                }
                is_due
            }
            Growth::DeletesRange | Growth::Deletes => true,
        }
    }
}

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

/// Returns whether a disk counts as full: it is under its reserve, or flushes would take it below
/// the half that is left for deletes and compactions.
pub(super) fn is_full(free_bytes: u64, unflushed_bytes: u64, reserve_bytes: u64) -> bool {
    free_bytes < reserve_bytes
        || is_critically_full(free_bytes.saturating_sub(unflushed_bytes), reserve_bytes)
}

/// Returns whether a shard accepts writes that add data: no voter's disk is full, or a majority has
/// free space.
pub(super) fn accepts_writes(voters: &[Disk]) -> bool {
    let count = |state: Disk| voters.iter().filter(|disk| **disk == state).count();
    count(Disk::Full) == 0 || 2 * count(Disk::HasSpace) > voters.len()
}

/// Returns whether full disks alone stop a shard's writes. Only then do its holds yield: a voter
/// that is unreachable may only be restarting, and a gap is for good.
pub(super) fn is_mostly_full(voters: &[Disk]) -> bool {
    let full = voters.iter().filter(|disk| **disk == Disk::Full).count();
    full > 0 && 2 * full >= voters.len()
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

    const MIB: u64 = 1 << 20;

    #[test]
    fn unflushed_data_may_claim_half_of_the_reserve() {
        for (free, unflushed, expected) in
            [(63, 0, true), (64, 32, false), (64, 33, true), (150, 120, true), (150, 100, false)]
        {
            assert_eq!(is_full(free * MIB, unflushed * MIB, 64 * MIB), expected, "{free}");
        }
    }

    #[test]
    fn writes_that_pass_a_full_disk_leave_room_for_their_flush() {
        use Growth::{Adds, Deletes, DeletesRange, Rewrites};
        // Of 100 writes in each of two intervals.
        let admitted = |growth, space: (u64, u64)| {
            let (mut pacer, now) = (Pacer::default(), Instant::now());
            let times = [now, now + PACE_INTERVAL].into_iter().flat_map(|at| [at; 100]);
            times.filter(|at| pacer.admits(growth, space, *at)).count()
        };
        for (spare_mib, reserve_mib, expected) in [
            (32, 64, [0, 200, 200, 200]),
            (31, 64, [0, 0, 200, 200]),
            (15, 64, [0, 0, 2, 200]),
            (128, 16 << 20, [0, 200, 200, 200]),
            (127, 1_024, [0, 0, 200, 200]),
        ] {
            let space = (spare_mib * MIB, reserve_mib * MIB);
            let found = [Adds, Rewrites, DeletesRange, Deletes].map(|it| admitted(it, space));
            assert_eq!(found, expected, "{spare_mib} of {reserve_mib} MiB");
        }
    }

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
    fn holds_give_wayonly_if_no_majority_could_have_space() {
        let stay: [&[Disk]; 4] =
            [&[], &[HasSpace, HasSpace, Full], &[HasSpace, Unknown, Full], &[Unknown; 3]];
        assert_eq!(stay.map(is_mostly_full), [false; 4]);
        let give_way: [&[Disk]; 3] =
            [&[Full], &[HasSpace, Full, Full], &[HasSpace, HasSpace, Full, Full]];
        assert_eq!(give_way.map(is_mostly_full), [true; 3]);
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
