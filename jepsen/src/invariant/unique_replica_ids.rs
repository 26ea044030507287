//! Checks that a replica id always refers to the same shard on the same machine.

use std::collections::BTreeMap;

use super::{Invariant, Sample};

/// The first observed location of each replica.
#[derive(Default)]
pub(super) struct UniqueReplicaIds {
    /// By replica: shard and machine.
    locations: BTreeMap<u64, (u64, usize)>,
}

impl Invariant for UniqueReplicaIds {
    fn rule(&self) -> &'static str {
        "a replica id is never reused"
    }

    fn sample(&mut self, sample: &Sample) -> Option<String> {
        let location = (sample.shard, sample.node);
        let (shard, node) = *self.locations.entry(sample.replica).or_insert(location);
        ((shard, node) != location).then(|| {
            let (replica, current) = (sample.replica, sample.node + 1);
            format!(
                "replica {replica} belonged to shard {shard} on n{}, and is now on n{current}",
                node + 1
            )
        })
    }
}
