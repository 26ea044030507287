//! Checks that a replica id always refers to the same shard on the same machine.

use std::collections::BTreeMap;

use super::{Invariant, Look};

/// The first observed location of each replica.
#[derive(Default)]
pub(super) struct AReplicaStays {
    /// By replica: shard and machine.
    places: BTreeMap<u64, (u64, usize)>,
}

impl Invariant for AReplicaStays {
    fn sentence(&self) -> &'static str {
        "a replica id is never reused"
    }

    fn look(&mut self, look: &Look) -> Option<String> {
        let here = (look.shard, look.node);
        let (shard, node) = *self.places.entry(look.replica).or_insert(here);
        ((shard, node) != here).then(|| {
            let (replica, now) = (look.replica, look.node + 1);
            format!(
                "replica {replica} belonged to shard {shard} on n{}, and is now on n{now}",
                node + 1
            )
        })
    }
}
