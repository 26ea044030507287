//! Decides whether work that needs disk space may start. Such work leaves the node's reserve free,
//! because below it the node refuses writes.
//!
//! Work that gives space back is the exception: on a disk that is under its reserve already, it
//! always starts, and the store ends a rewrite that does not fit. Otherwise a full node could never
//! recover.

use std::io;
use std::sync::Arc;

/// Input of one compaction of RocksDB, and so the space that it needs at most.
pub(crate) const STEP_BYTES_MAX: u64 = 384 << 20;
/// Divisor of the reserve up to which a snapshot ignores it. A full node must still be able to
/// catch up with the meta group.
const SMALL_SNAPSHOT_DIVISOR: u64 = 16;
/// Space that a snapshot leaves for the log until it has replaced a store, at most half the reserve.
const SNAPSHOT_MARGIN_BYTES_MAX: u64 = 256 << 20;

/// Start of a refusal for lack of space, by which a leader recognizes it.
pub(crate) const NO_ROOM: &str = "waiting for disk space";

/// The space that a compaction needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Need {
    /// Bytes that it gives back after each step.
    pub(crate) step_bytes: u64,
    /// Bytes of its inputs that stay on the disk, because another store or a checkpoint links them.
    pub(crate) kept_bytes: u64,
}

impl Need {
    /// Returns the free space at which the compaction may start. What it does not give back may
    /// take half of the space above the reserve, so that writes have the other half.
    fn free_bytes_min(self, reserve_bytes: u64) -> u64 {
        reserve_bytes + self.step_bytes + 2 * self.kept_bytes
    }
}

/// The disk of a node's stores.
#[derive(Clone)]
pub(crate) struct Room {
    /// Source of its free bytes, which blocks.
    pub(crate) free_bytes: Arc<dyn Fn() -> io::Result<u64> + Send + Sync>,
    pub(crate) reserve_bytes: u64,
}

impl Room {
    /// Returns whether a compaction fits above the reserve. Blocks.
    pub(crate) fn fits(&self, need: Need) -> bool {
        (self.free_bytes)().is_ok_and(|free| free >= need.free_bytes_min(self.reserve_bytes))
    }

    /// Fails with [`io::ErrorKind::StorageFull`] if a compaction must wait. Blocks.
    pub(crate) fn check(&self, need: Need) -> io::Result<()> {
        if need == Need::default() {
            return Ok(());
        }
        let free = (self.free_bytes)()?;
        let needed = need.free_bytes_min(self.reserve_bytes);
        let is_recovery = free < self.reserve_bytes && need.kept_bytes == 0;
        if free >= needed || is_recovery {
            return Ok(());
        }
        let mut why = no_room(free, needed, self.reserve_bytes);
        if need.kept_bytes > 0 {
            let mib = need.kept_bytes.div_ceil(1 << 20);
            why += &format!("; a checkpoint or another replica shares {mib} MiB of the files");
        }
        Err(io::Error::new(io::ErrorKind::StorageFull, why))
    }
}

/// What a replica knows about the room for a snapshot.
#[derive(Clone, Copy, Default)]
pub(crate) struct SnapshotRoom {
    pub(crate) reserve_bytes: u64,
    /// Bytes that become free with the store that the snapshot replaces.
    pub(crate) store_bytes: u64,
}

impl SnapshotRoom {
    /// Refuses a snapshot of `bytes` that must wait.
    ///
    /// Installing frees the old store, so only the growth must fit above the reserve. A replica
    /// that waits may be the one that its group needs for a quorum.
    pub(crate) fn check(self, bytes: u64, free: u64) -> Result<(), String> {
        let reserve = self.reserve_bytes;
        if reserve == 0 || bytes <= reserve / SMALL_SNAPSHOT_DIVISOR {
            return Ok(());
        }
        let during = bytes.saturating_add((reserve / 2).min(SNAPSHOT_MARGIN_BYTES_MAX));
        let needed = match bytes.saturating_sub(self.store_bytes) {
            0 => during,
            growth => during.max(reserve.saturating_add(growth)),
        };
        if free >= needed { Ok(()) } else { Err(no_room(free, needed, reserve)) }
    }
}

fn no_room(free: u64, needed: u64, reserve: u64) -> String {
    let (free, needed, reserve) = (free >> 20, needed.div_ceil(1 << 20), reserve >> 20);
    format!(
        "{NO_ROOM}: {free} MiB are free, and {needed} MiB are needed with a reserve of {reserve} MiB"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn compactions_enter_the_reserve_only_to_leave_it() {
        for (free, step, kept, starts) in [
            (1_032, 32, 0, true),
            (1_031, 32, 0, false),
            (999, 32, 0, true),
            (531, 32, 0, true),
            (1, 32, 0, true),
            (0, 0, 0, true),
            (1_232, 32, 100, true),
            (1_231, 32, 100, false),
            (999, 0, 1, false),
        ] {
            let free_bytes = Arc::new(move || Ok(free * MIB));
            let room = Room { free_bytes, reserve_bytes: 1_000 * MIB };
            let checked = room.check(Need { step_bytes: step * MIB, kept_bytes: kept * MIB });
            assert_eq!(checked.is_ok(), starts, "{free} {step} {kept}");
        }
    }

    #[test]
    fn only_small_or_replacing_snapshots_enter_the_reserve() {
        for (free, bytes, store, starts) in [
            (1_200, 200, 0, true),
            (1_199, 200, 0, false),
            (1_199, 200, 900, true),
            (700, 200, 900, true),
            (456, 200, 200, true),
            (455, 200, 900, false),
            (10_752, 10_342, 10_240, true),
            (10_597, 10_342, 10_240, false),
            (1_100, 200, 100, true),
            (1_099, 200, 100, false),
            (999, 200, 199, false),
            (100, 62, 0, true),
        ] {
            let room = SnapshotRoom { reserve_bytes: 1_000 * MIB, store_bytes: store * MIB };
            let checked = room.check(bytes * MIB, free * MIB);
            assert_eq!(checked.is_ok(), starts, "{free} {bytes} {store}");
        }
    }
}
