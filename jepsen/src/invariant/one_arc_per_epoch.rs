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
        let held = sample.descriptor.as_ref()?;
        if held.shard != sample.shard {
            return Some(format!(
                "replica {} has the descriptor of shard {}",
                sample.replica, held.shard
            ));
        }
        let known = *self.arcs.entry((sample.shard, held.epoch)).or_insert(held.arc);
        (known != held.arc).then(|| {
            let (node, epoch, arc) = (sample.node + 1, held.epoch, held.arc);
            format!("the arc at epoch {epoch} is {known:?}, but {arc:?} on n{node}")
        })
    }
}
