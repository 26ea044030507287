//! Decides how far a hold yields once most of its shard's disks are full, which stops writes.
//!
//! The rule is the same for every reader, because a shard has one hold for each keyspace. The leader
//! measures that hold, and raises it past its oldest versions if that frees space. Readers that
//! needed those get `VERSION_GONE`. A later round may lower the hold again, which brings nothing
//! back.

use std::sync::Arc;

use coracle_proto::shard_map::ShardId;
use coracle_storage::state::OldVersions;

/// Age up to which no held version is given up. A backup or subscription that keeps up is that far
/// behind at most, even if the history is shorter.
pub(crate) const KEPT_MS: u64 = 60_000;
/// Divisor of a keyspace's bytes that a hold may keep even on full disks.
const KEPT_DIVISOR: u64 = 100;

/// Names a shard's voters whose disks are full, if the others are no majority.
pub type FullDisks = Arc<dyn Fn(ShardId) -> Option<String> + Send + Sync>;

/// Returns the lowest version at which a hold on `old` keeps no more than it may; `None` if it can
/// stay.
pub(crate) fn yields_to(old: OldVersions) -> Option<u64> {
    let (mut held, mut kept) = ([old.values, old.records].concat(), 0);
    held.sort_unstable();
    held.into_iter().rev().find_map(|(end, bytes)| {
        kept += bytes;
        (kept > old.keyspace_bytes / KEPT_DIVISOR).then_some(end)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_gives_up_only_the_oldest_of_what_exceeds_its_room() {
        let old = |keyspace_bytes| {
            let (values, records) = (vec![(30, 60), (10, 60), (20, 30)], vec![(40, 20)]);
            OldVersions { keyspace_bytes, values, records }
        };
        assert_eq!([17_000, 10_000, 1_000].map(old).map(yields_to), [None, Some(20), Some(40)]);
        assert_eq!(yields_to(OldVersions::default()), None);
    }
}
