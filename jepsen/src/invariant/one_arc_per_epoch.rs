//! Checks that all replicas of a shard report the same ring and arc for the same epoch.

use std::collections::BTreeMap;

use super::{Invariant, Sample};

/// A ring, and an arc of it.
type Place = (u64, Option<(u64, u64)>);

/// The first arc observed for each epoch.
#[derive(Default)]
pub(super) struct OneArcPerEpoch {
    /// By shard and epoch.
    arcs: BTreeMap<(u64, u64), Place>,
}

impl Invariant for OneArcPerEpoch {
    fn rule(&self) -> &'static str {
        "a shard has one arc per epoch"
    }

    fn sample(&mut self, sample: &Sample) -> Option<String> {
        let descriptor = sample.descriptor.as_ref()?;
        if descriptor.shard != sample.shard {
            return Some(format!(
                "replica {} has the descriptor of shard {}",
                sample.replica, descriptor.shard
            ));
        }
        let arc = (descriptor.ring, descriptor.arc);
        let first = *self.arcs.entry((sample.shard, descriptor.epoch)).or_insert(arc);
        (first != arc).then(|| {
            let (node, epoch) = (sample.node + 1, descriptor.epoch);
            format!("the ring and arc at epoch {epoch} are {first:?}, but {arc:?} on n{node}")
        })
    }
}
