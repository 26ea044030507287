//! Decides when a hold yields: when the room that its old versions take is needed.
//!
//! The rule is the same for every reader, because a shard has one hold for each keyspace. A leader
//! measures that hold only while the keyspace is above its quota or the shard's disks are short of
//! space. If it keeps more than it may, the leader raises it past its oldest versions, and readers
//! that needed those get `VERSION_GONE`. A later round may lower the hold again, which brings
//! nothing back.

use std::sync::Arc;

use coracle_proto::shard_map::ShardId;
use coracle_storage::state::OldVersions;

/// Age up to which no held version is given up. A backup or subscription that keeps up is that far
/// behind at most, even if the history is shorter.
pub(super) const KEPT_MS: u64 = 60_000;
/// Divisor of a keyspace's bytes that a hold may keep above the quota. For less, its readers would
/// lose their place while the live keys may still exceed the quota.
const QUOTA_DIVISOR: u64 = 10;
/// Divisor of a keyspace's bytes that a hold may keep even on a full disk.
const DISK_DIVISOR: u64 = 100;

/// Returns a shard's share of the bytes that are left above the disk reserve, if its voters are
/// short of space.
pub type SpareBytes = Arc<dyn Fn(ShardId) -> Option<u64> + Send + Sync>;
/// Check of whether a keyspace is above its quota.
pub type IsOverQuota = Arc<dyn Fn(u32) -> bool + Send + Sync>;

/// Why a keyspace needs room on a shard.
#[derive(Clone, Copy, Debug)]
pub(super) enum Shortage {
    Quota,
    Disk { spare_bytes: u64 },
}

impl Shortage {
    pub(super) fn cause(self) -> &'static str {
        match self {
            Shortage::Quota => "the keyspace is above its quota",
            Shortage::Disk { .. } => "a disk is short of space",
        }
    }

    /// Returns the lowest version at which a hold on `old` keeps no more than it may; `None` if it
    /// can stay.
    pub(super) fn yields_to(self, old: &OldVersions) -> Option<u64> {
        let (mut held, allowed) = match self {
            // A quota does not count the change log.
            Shortage::Quota => (old.values.clone(), old.keyspace_bytes / QUOTA_DIVISOR),
            Shortage::Disk { spare_bytes } => (
                [&old.values[..], &old.records[..]].concat(),
                spare_bytes.max(old.keyspace_bytes / DISK_DIVISOR),
            ),
        };
        held.sort_unstable();
        let mut kept = 0;
        held.into_iter().rev().find_map(|(end, bytes)| {
            kept += bytes;
            (kept > allowed).then_some(end)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_gives_up_only_the_oldest_of_what_exceeds_its_room() {
        let (values, records) = (vec![(30, 60), (10, 60), (20, 30)], vec![(40, 20)]);
        let old = OldVersions { keyspace_bytes: 1_000, values, records };
        let disk = |spare_bytes| Shortage::Disk { spare_bytes };
        let shortages = [Shortage::Quota, disk(170), disk(100), disk(0)];
        assert_eq!(shortages.map(|it| it.yields_to(&old)), [Some(10), None, Some(20), Some(40)]);
        let unchanged = OldVersions { keyspace_bytes: 1_000, ..OldVersions::default() };
        assert_eq!(shortages.map(|it| it.yields_to(&unchanged)), [None; 4]);
    }
}
