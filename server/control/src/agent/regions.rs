//! Keeps other regions' replicas off this node, tells the local ones which regions should lead, and
//! notes the nodes that should not yet.

use std::sync::Arc;

use coracle_proto::shard_map::{META_SHARD, Node, RingId, Shard, ShardMap};
use coracle_proto::{rings, v1};
use coracle_server_planner::observed::ObservedState;
use coracle_storage_env::Mutant;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::agent::Agent;

impl Agent {
    /// Refuses a new replica of a ring that omits this node's region, whatever the controller says.
    pub(super) fn check_region(&self, shard: &v1::Shard) -> Result<(), String> {
        let map = self.map.current();
        let local = self.commands.local_node();
        // A node that has restarted without a region keeps the recorded one.
        let recorded = map.iter().flat_map(|map| map.nodes()).find(|node| node.id.0 == local.node);
        let region =
            recorded.filter(|_| local.region.is_empty()).map_or(&local.region, |it| &it.region);
        match Mutant::PlansByDefaultLayout.enabled() {
            true => Ok(()),
            false => check_region(map.as_deref(), shard, region),
        }
    }

    /// Passes the layouts' order of regions on to the local replicas.
    pub(super) fn rank_successors(&self) {
        let Some(map) = self.map.current().filter(|map| has_layout(map)) else { return };
        let own = self.identity_store.identity().map_or("", |(_, node)| map.region_of(node));
        let order = region_order(&map, own);
        let rank =
            |node: &Node| order.iter().position(|it| *it == node.region).unwrap_or(order.len());
        self.host.rank_leaders(map.nodes().map(|node| (node.id, rank(node))).collect());
    }

    /// Notes the nodes that are silent. Every node does, since it may soon be the controller.
    pub(super) fn note_silences(&self) {
        let Some(map) = self.map.current().filter(|map| has_layout(map)) else { return };
        let silence = |node: &Node| Some((node.id.0, self.commands.since_contact(node.id)?));
        let silences = map.nodes().filter_map(silence).collect();
        let local = self.identity_store.identity().map(|(_, node)| node);
        let votes = |shard: &&Shard| shard.voters().any(|voter| Some(voter.node) == local);
        let followed = map.all_shards().filter(votes).filter_map(|it| Some(it.leader?.0)).collect();
        let meta: Vec<u64> = map.meta().voters().map(|voter| voter.node.0).collect();
        let lease = self.host.timing().lease();
        let observed = self.observed.lock().clone();
        observed.lock().note_silences(&silences, &followed, &meta, lease, Instant::now());
    }

    /// Returns the observed state for a new controller. So far it has only the silences.
    pub(crate) fn observed(&self) -> Arc<Mutex<ObservedState>> {
        self.observed.lock().clone()
    }

    /// Leaves the observed state to a controller whose term has ended, and begins the next one's.
    pub(crate) fn renew_observed(&self) {
        let mut observed = self.observed.lock();
        let next = observed.lock().for_next_term(Instant::now());
        *observed = Arc::new(Mutex::new(next));
    }
}

fn has_layout(map: &ShardMap) -> bool {
    !map.default_ring().layout().is_empty()
}

/// Checks that a node in `region` may hold a replica of a shard. A map that is older than the command
/// may lack the ring or the region. The controller then repeats the command.
fn check_region(map: Option<&ShardMap>, shard: &v1::Shard, region: &str) -> Result<(), String> {
    let is_only_ring = shard.ring == rings::DEFAULT && !map.is_some_and(ShardMap::has_rings);
    let layout = map.map_or(&[][..], |map| map.ring(RingId(shard.ring)).layout());
    if shard.id == META_SHARD.0 || is_only_ring || layout.iter().any(|it| it.region == region) {
        return Ok(());
    }
    Err(format!(
        "by this node's shard map, the ring of s{} has no place in region {region:?}: see coracle \
         ring ls",
        shard.id
    ))
}

/// Orders the regions as leaders prefer them on a node in region `own`. The rings that vote there
/// come first. If two of them disagree, the controller brings the leaders of the later one home.
fn region_order<'a>(map: &'a ShardMap, own: &str) -> Vec<&'a str> {
    let mut layouts: Vec<_> = map.rings().map(|ring| ring.layout()).collect();
    // A ring within one region has no preference.
    layouts.sort_by_key(|layout| {
        let mut voting = layout.iter().filter(|it| it.voters > 0);
        voting.clone().count() < 2 || voting.all(|it| it.region != own)
    });
    layouts.into_iter().flatten().map(|it| it.region.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use coracle_server_planner::testing;

    use super::*;

    #[test]
    fn a_node_takes_only_the_replicas_of_the_rings_in_its_region() {
        let (records, us) = testing::two_rings();
        let mut earlier = records.map.clone();
        rings::keep_default(&mut earlier);
        let [now, earlier] = [&records.map, &earlier].map(|it| ShardMap::from_proto(it).unwrap());
        let shard = |id: u64| records.map.shards.iter().find(|it| it.id == id).unwrap();
        let takes = |map, id, region| check_region(map, shard(id), region).is_ok();
        assert!(takes(Some(&now), us, "iad") && !takes(Some(&now), us, "fra"));
        assert!(takes(Some(&now), 1, "fra") && !takes(Some(&now), 1, "iad"));
        assert!(takes(Some(&now), 0, "iad"), "the meta group has no keys of a ring");
        assert!(!takes(Some(&earlier), us, "iad") && !takes(None, us, "iad"));
        assert!(takes(Some(&earlier), 1, "iad") && takes(None, 1, ""), "one ring has no guard");
    }

    #[test]
    fn a_node_ranks_the_regions_by_the_ring_that_votes_there() {
        let (mut records, us) = testing::two_rings();
        let shares = ["sfo", "iad", "fra"].map(|region| testing::share(region, 1)).to_vec();
        coracle_proto::layout::set(&mut records.map, us, shares);
        let map = ShardMap::from_proto(&records.map).unwrap();
        assert_eq!(region_order(&map, "fra")[..3], ["sfo", "iad", "fra"]);
        assert_eq!(region_order(&map, "elsewhere")[0], "fra");
    }
}
