//! Judges nodes by their regions and rings: those that a layout has dropped, those whose ring has
//! been cut off, and those that are not where they claim to be.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_proto::v1::NodeState;
use coracle_proto::{layout, rings, v1};
use tokio::time::Instant;

use super::{ObservedState, has_majority};
use crate::record_set::is_voter;

/// Longest round trip from a node to most of its region. Zones are a few milliseconds apart.
pub const REGION_ROUND_TRIP_MAX: Duration = Duration::from_millis(20);

impl ObservedState {
    /// Finds the unreachable nodes in regions that the layouts of all their rings have dropped. They
    /// count as lost at once: their replicas must move anyway, and a repair waits for no other
    /// operation.
    pub fn note_dropped(&mut self, map: &v1::ShardMap) {
        if map.rings.is_empty() || self.unreachable.is_empty() {
            return self.dropped.clear();
        }
        // By node and ring.
        let mut has_no_place: BTreeMap<(u64, u64), bool> = BTreeMap::new();
        for shard in &map.shards {
            let regions = layout::of(map, shard.ring);
            for out in shard.replicas.iter().filter(|it| self.unreachable.contains_key(&it.node)) {
                let share = regions.get(layout::rank(regions, layout::region_of(map, out.node)));
                *has_no_place.entry((out.node, shard.ring)).or_default() |=
                    !regions.is_empty() && share.is_none_or(|it| it.voters == 0 && is_voter(out));
            }
        }
        let nodes = |wanted: bool| -> BTreeSet<u64> {
            let found = has_no_place.iter().filter(|(_, it)| **it == wanted);
            found.map(|((node, _), _)| *node).collect()
        };
        self.dropped = &nodes(true) - &nodes(false);
    }

    /// Notes the rings that have no majority, and starts the wait for lost nodes anew in those that
    /// regain one. A link returns node by node, and the last nodes need no repair.
    pub fn note_majorities(&mut self, map: &v1::ShardMap, now: Instant) {
        if !rings::has_several(map) {
            return self.stopped_rings.clear();
        }
        let unreachable: BTreeSet<u64> = self.unreachable.keys().copied().collect();
        let works = |ring: u64| rings::shards(map, ring).any(|it| has_majority(it, &unreachable));
        let stopped: BTreeSet<u64> = rings::ids(map).filter(|ring| !works(*ring)).collect();
        for ring in self.stopped_rings.difference(&stopped) {
            self.resumed_at.extend(rings::nodes(map, *ring).into_iter().map(|node| (node, now)));
        }
        self.stopped_rings = stopped;
    }

    /// Returns the nodes that seem to name a wrong region, and so get no replicas. There are none
    /// with one ring, nor in a region of which half or more are far from the rest: it is merely wide.
    pub fn mislabelled(&self, map: &v1::ShardMap) -> BTreeSet<u64> {
        if self.far.is_empty() || !rings::has_several(map) {
            return BTreeSet::new();
        }
        let stays =
            |it: &&v1::Node| !matches!(it.state(), NodeState::Gone | NodeState::Decommissioned);
        let members = map.nodes.iter().filter(stays);
        let is_odd = |node: &&v1::Node| {
            let region = members.clone().filter(|it| it.region == node.region);
            2 * region.clone().filter(|it| self.far.contains(&it.id)).count() < region.count()
        };
        let far = members.clone().filter(|node| self.far.contains(&node.id));
        far.filter(is_odd).map(|node| node.id).collect()
    }
}
