//! Decides which nodes may write the parts of a delta, and divides its arcs among them.

use std::collections::BTreeMap;

use coracle_proto::peer::PartArc;
use coracle_proto::shard_map::NodeId;

use super::part::NODE_PARTS_MAX;

/// The nodes that may see a delta's changes. No other reads or holds one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Writers {
    /// Never empty. The first writes a delta's sole part, and repeats the parts of the others.
    nodes: Vec<NodeId>,
    /// Whether the first is the controller, so that a sole part may stay in the delta itself.
    pub(super) may_inline: bool,
}

/// Some arcs of a delta, and the node that writes their changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Part {
    pub(super) node: NodeId,
    pub(super) arcs: Vec<PartArc>,
}

impl Writers {
    /// Chooses among a controller inside the ring and its `healthy` nodes.
    pub(super) fn choose(controller: NodeId, healthy: &[NodeId]) -> Writers {
        let mut nodes = vec![controller];
        nodes.extend(healthy.iter().filter(|node| **node != controller));
        Writers { nodes, may_inline: true }
    }

    /// Takes these nodes for a controller outside the ring. Returns `None` if there is none.
    pub(super) fn among(nodes: Vec<NodeId>) -> Option<Writers> {
        (!nodes.is_empty()).then_some(Writers { nodes, may_inline: false })
    }

    /// Divides arcs, each with its shard's leader, into at least one and at most `wanted` parts. A
    /// part goes to the leader of its first arc if possible, which spares the network.
    pub(super) fn divide(
        &self,
        mut arcs: Vec<(Option<NodeId>, PartArc)>,
        wanted: u64,
    ) -> Vec<Part> {
        let count = (wanted as usize).min(arcs.len()).min(self.nodes.len() * NODE_PARTS_MAX);
        let without_leaders = |arcs: &[(_, PartArc)]| arcs.iter().map(|(_, arc)| *arc).collect();
        if count <= 1 {
            return vec![Part { node: self.nodes[0], arcs: without_leaders(&arcs) }];
        }
        arcs.sort_by_key(|(leader, _)| *leader);
        let mut loads: BTreeMap<NodeId, usize> = self.nodes.iter().map(|it| (*it, 0)).collect();
        let mut parts = Vec::new();
        for number in 0..count {
            let arcs = &arcs[number * arcs.len() / count..(number + 1) * arcs.len() / count];
            let has_room = |node: &NodeId| loads.get(node).is_some_and(|it| *it < NODE_PARTS_MAX);
            let least_loaded = || self.nodes.iter().copied().min_by_key(|node| loads[node]);
            let node = arcs[0].0.filter(has_room).or_else(least_loaded).expect("there is a node");
            *loads.entry(node).or_default() += 1;
            parts.push(Part { node, arcs: without_leaders(arcs) });
        }
        parts
    }

    /// Returns the node that repeats a part of `failed`.
    pub(super) fn substitute(&self, failed: NodeId) -> NodeId {
        self.nodes.iter().copied().find(|node| *node != failed).unwrap_or(failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the node and the number of arcs of each part. The controller is n2.
    fn divided(leaders: &[u64], wanted: u64) -> Vec<(u64, usize)> {
        let arc = |(start, node)| (Some(NodeId(node)), PartArc { start, ..PartArc::default() });
        let arcs = (0..).zip(leaders.iter().copied()).map(arc).collect();
        let writers = Writers::choose(NodeId(2), &[1, 2, 3].map(NodeId));
        writers.divide(arcs, wanted).iter().map(|it| (it.node.0, it.arcs.len())).collect()
    }

    #[test]
    fn a_sole_part_stays_on_the_controller_and_several_go_to_their_leaders() {
        assert_eq!(divided(&[], 0), [(2, 0)]);
        assert_eq!(divided(&[3, 1], 1), [(2, 2)]);
        assert_eq!(divided(&[3], 9), [(2, 1)], "an arc has one part");
        assert_eq!(divided(&[3, 1, 3, 1, 3], 2), [(1, 2), (3, 3)]);
        assert_eq!(divided(&[7, 7], 2), [(2, 1), (1, 1)], "their leader is no writer");
        assert_eq!(divided(&[3; 5], 5), [(3, 1), (3, 1), (3, 1), (3, 1), (2, 1)]);
        assert_eq!(divided(&[3; 99], 99).len(), 3 * NODE_PARTS_MAX);
    }
}
