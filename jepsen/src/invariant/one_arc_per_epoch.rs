//! Checks that all replicas of a shard report the same arc for the same epoch.

use std::collections::BTreeMap;

use super::{Invariant, Sample};

/// The first arc observed for each epoch.
#[derive(Default)]
pub(super) struct OneArcPerEpoch {
    /// By shard and epoch.
    arcs: BTreeMap<(u64, u64), Option<(u64, u64)>>,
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
        let first = *self.arcs.entry((sample.shard, descriptor.epoch)).or_insert(descriptor.arc);
        (first != descriptor.arc).then(|| {
            let (node, epoch, arc) = (sample.node + 1, descriptor.epoch, descriptor.arc);
            format!("the arc at epoch {epoch} is {first:?}, but {arc:?} on n{node}")
        })
    }
}
