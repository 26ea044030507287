//! Checks that all replicas of a shard report the same arc for the same epoch.

use std::collections::BTreeMap;

use super::{Invariant, Look};

/// The first arc observed for each epoch.
#[derive(Default)]
pub(super) struct OneArcPerEpoch {
    /// By shard and epoch.
    arcs: BTreeMap<(u64, u64), Option<(u64, u64)>>,
}

impl Invariant for OneArcPerEpoch {
    fn sentence(&self) -> &'static str {
        "a shard has one arc per epoch"
    }

    fn look(&mut self, look: &Look) -> Option<String> {
        let held = look.descriptor.as_ref()?;
        if held.shard != look.shard {
            return Some(format!(
                "replica {} has the descriptor of shard {}",
                look.replica, held.shard
            ));
        }
        let known = *self.arcs.entry((look.shard, held.epoch)).or_insert(held.arc);
        (known != held.arc).then(|| {
            let (node, epoch, arc) = (look.node + 1, held.epoch, held.arc);
            format!("the arc at epoch {epoch} is {known:?}, but {arc:?} on n{node}")
        })
    }
}
