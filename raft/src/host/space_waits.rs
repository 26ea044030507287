//! Lists the replicas that wait for disk space, and those among them that cannot catch up.

use coracle_storage::ReplicaId;

use super::Host;
use crate::space_wait::{SpaceWait, Work};

/// A replica that needs a snapshot which does not fit beside its store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StuckReplica {
    /// The replica.
    pub replica: ReplicaId,
    /// Free space above the reserve that a new replica would need.
    pub needed_bytes: u64,
    /// Bytes that its removal would free.
    pub freed_bytes: u64,
}

impl Host {
    /// Returns the waits of the running replicas, in shard order.
    pub fn space_waits(&self) -> Vec<SpaceWait> {
        self.groups().iter().filter_map(|group| group.space().current()).collect()
    }

    /// Returns the replicas that cannot catch up in place. There are none while a snapshot arrives,
    /// because the store that it replaces may make the room. A new replica has no store to give up.
    pub fn stuck_replicas(&self) -> Vec<StuckReplica> {
        let [_, receiving] = self.context.snapshot_slots.in_use();
        let stuck = self.groups().into_iter().filter_map(|group| {
            let Work::Snapshot { needed_bytes } = group.space().current()?.work else {
                return None;
            };
            let (replica, freed_bytes) = (group.replica(), group.snapshot_room().store_bytes);
            group.descriptor().map(|_| StuckReplica { replica, needed_bytes, freed_bytes })
        });
        if receiving > 0 { Vec::new() } else { stuck.collect() }
    }
}
