//! Indexes the rings of a shard map: their nodes and voters, and which of them matter to one node.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::v1::{self, NodeState, ReplicaRole};
use coracle_proto::{layout, rings};

/// One ring. The meta group counts as a shard of `default`.
#[derive(Debug, Default)]
pub(super) struct RingView<'a> {
    pub(super) id: u64,
    /// Its name; `None` if it is the only ring, which no finding names.
    pub(super) name: Option<&'a str>,
    pub(super) layout: &'a [v1::RegionReplicas],
    /// The nodes that hold one of its voters.
    pub(super) voters: BTreeSet<u64>,
    /// Those, and the nodes of the regions that have voters. The only ring has all nodes.
    pub(super) nodes: BTreeSet<u64>,
    /// The most voters that any of its shards has.
    pub(super) voters_max: usize,
    /// The configured number of voters per shard.
    pub(super) voters_configured: usize,
    /// The number of voters below which a shard is under-replicated. A cluster may be small by
    /// choice, but not after a recovery, which drops the lost voters without replacing them.
    pub(super) voters_expected: usize,
}

impl<'a> RingView<'a> {
    /// Indexes all rings by their id. `default` is always among them.
    pub(super) fn all(map: Option<&'a v1::ShardMap>) -> BTreeMap<u64, RingView<'a>> {
        match map {
            Some(map) => rings::ids(map).map(|id| (id, RingView::new(map, id))).collect(),
            None => [(rings::DEFAULT, RingView::default())].into(),
        }
    }

    fn new(map: &'a v1::ShardMap, id: u64) -> RingView<'a> {
        let name = rings::has_several(map).then(|| rings::name(map, id));
        let mut ring = RingView { id, name, layout: layout::of(map, id), ..RingView::default() };
        for shard in map.shards.iter().filter(|shard| shard.ring == id) {
            let voters = shard.replicas.iter().filter(|it| it.role() == ReplicaRole::Voter);
            ring.voters_max = ring.voters_max.max(voters.clone().count());
            ring.voters.extend(voters.map(|voter| voter.node));
        }
        let belongs = |node: &&v1::Node| {
            name.is_none() || ring.voters.contains(&node.id) || ring.votes_in(&node.region)
        };
        let nodes: Vec<&v1::Node> = map.nodes.iter().filter(belongs).collect();
        let stays = |it: &&&v1::Node| !has_left(it) && it.state() != NodeState::Decommissioning;
        let is_recovered = map.losses.as_ref().is_some_and(|losses| !losses.nodes.is_empty());
        ring.voters_configured = rings::voters(map, id) as usize;
        ring.voters_expected = match is_recovered {
            true => ring.voters_configured,
            false => ring.voters_configured.min(nodes.iter().filter(stays).count()),
        };
        ring.nodes = nodes.iter().map(|node| node.id).collect();
        ring
    }

    /// Returns whether the layout has voters in a region.
    pub(super) fn votes_in(&self, region: &str) -> bool {
        self.layout.iter().any(|it| it.region == region && it.voters > 0)
    }

    /// Returns whether the layout has any replicas in a region.
    pub(super) fn names(&self, region: &str) -> bool {
        self.layout.iter().any(|it| it.region == region)
    }

    /// Begins evidence with the ring's name, unless it is the only ring.
    pub(super) fn label(&self, evidence: String) -> String {
        match self.name {
            Some(name) => format!("ring {name}: {evidence}"),
            None => evidence,
        }
    }

    /// Returns the flag that selects the ring, after a space; empty for the only ring.
    pub(super) fn flag(&self) -> String {
        self.name.map(|name| format!(" --ring {name}")).unwrap_or_default()
    }
}

/// Returns the rings in which a node votes or could vote. Failing those, it returns the rings that
/// have read replicas in its region, or else all.
pub(super) fn own_rings<'a, 'b>(
    rings: &'a BTreeMap<u64, RingView<'b>>,
    node: u64,
    region: &str,
) -> Vec<&'a RingView<'b>> {
    let mut own: Vec<_> = rings.values().filter(|ring| ring.nodes.contains(&node)).collect();
    if own.is_empty() {
        own.extend(rings.values().filter(|ring| ring.names(region)));
    }
    if own.is_empty() { rings.values().collect() } else { own }
}

/// Returns the nodes of which `node` must reach a majority not to be isolated, itself among them.
///
/// With one ring, these are all members with replicas. With several, they are the voters of the
/// node's own rings, so a cut between two continents isolates nobody.
pub fn fellow_nodes(map: &v1::ShardMap, node: u64) -> BTreeSet<u64> {
    fellows_in(map, &RingView::all(Some(map)), node)
}

/// Does the same with the rings already indexed.
pub(super) fn fellows_in(
    map: &v1::ShardMap,
    rings: &BTreeMap<u64, RingView<'_>>,
    node: u64,
) -> BTreeSet<u64> {
    let mut fellows: BTreeSet<u64> = match rings.len() {
        1 => map.shards.iter().flat_map(|shard| &shard.replicas).map(|it| it.node).collect(),
        _ => {
            let own = own_rings(rings, node, layout::region_of(map, node));
            own.into_iter().flat_map(|ring| ring.voters.iter().copied()).collect()
        }
    };
    for left in map.nodes.iter().filter(|it| has_left(it)) {
        fellows.remove(&left.id);
    }
    fellows.insert(node);
    fellows
}

pub(super) fn has_left(node: &v1::Node) -> bool {
    matches!(node.state(), NodeState::Decommissioned | NodeState::Gone)
}
