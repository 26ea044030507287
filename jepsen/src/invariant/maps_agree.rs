//! Checks that shard maps with the same epoch are equal, and that a running node's map epoch never
//! decreases.

use std::collections::BTreeMap;

use coracle_proto::shard_map::ShardMap;

/// The observed maps, and each node's latest epoch.
#[derive(Default)]
pub(super) struct MapsAgree {
    /// By epoch.
    maps: BTreeMap<u64, String>,
    /// By machine and boot.
    epochs: BTreeMap<(usize, u64), u64>,
}

impl MapsAgree {
    /// Checks a node's map and returns any violation.
    pub(super) fn sample(&mut self, node: usize, boot: u64, map: &ShardMap) -> Option<String> {
        let epoch = map.epoch().0;
        // Leaders are only hints and differ between nodes.
        let arcs: Vec<_> =
            map.data_shards().iter().map(|one| (one.id, one.ring, one.arc, one.epoch)).collect();
        let current = format!("{arcs:?}");
        let before = self.epochs.insert((node, boot), epoch).unwrap_or(0);
        if epoch < before {
            return Some(format!(
                "a node's map epoch never decreases: n{} had {before}, has {epoch}",
                node + 1
            ));
        }
        let first = self.maps.entry(epoch).or_insert_with(|| current.clone());
        (*first != current).then(|| {
            format!("maps of epoch {epoch} are equal: {first}, but {current} on n{}", node + 1)
        })
    }
}
