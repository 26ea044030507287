//! Records the regions that members name, and tells the local replicas which regions should lead.

use coracle_proto::{layout, peer, v1};

use crate::controller::Controller;

impl Controller {
    /// Gives each member that has no region yet the one that it names.
    pub(crate) async fn record_regions(&self, map: &v1::ShardMap) {
        let known = self.commands.known_nodes();
        if next_region(map, &known).is_none() {
            return;
        }
        let changed = self.records.change(|map, _| {
            let mut changed = false;
            while let Some((at, region)) = next_region(map, &known) {
                map.nodes[at].region = region;
                changed = true;
            }
            Ok(changed)
        });
        self.note_round("record the nodes' regions", &changed.await);
    }

    /// Passes the layout's order of regions on to the local replicas.
    pub(crate) fn rank_successors(&self) {
        let Some(map) = self.map.current().filter(|map| !map.layout().is_empty()) else { return };
        let ranks = map.nodes().map(|node| (node.id, layout::rank(map.layout(), &node.region)));
        self.host.rank_leaders(ranks.collect());
    }
}

/// Returns the index of a node without a region, and the one that it names and may have.
fn next_region(map: &v1::ShardMap, known: &[peer::KnownNode]) -> Option<(usize, String)> {
    known.iter().filter(|peer| !peer.region.is_empty()).find_map(|peer| {
        let is_unset = |node: &v1::Node| {
            node.id == peer.node && node.zone == peer.zone && node.region.is_empty()
        };
        let at = map.nodes.iter().position(is_unset)?;
        layout::check_region(map, peer.node, &peer.zone, &peer.region).ok()?;
        Some((at, peer.region.clone()))
    })
}

#[cfg(test)]
mod tests {
    use coracle_server_planner::testing;

    use super::*;

    #[test]
    fn a_region_is_set_once_and_only_at_version_4() {
        let mut map = testing::records(std::iter::empty(), 2).map;
        let names = |node, region: &str| {
            [peer::KnownNode { node, region: region.to_owned(), ..Default::default() }]
        };
        assert_eq!(next_region(&map, &names(1, "a")), None);
        map.active_version = coracle_proto::formats::FULLER_RECORDS;
        assert_eq!(next_region(&map, &names(1, "a")), Some((0, "a".to_owned())));
        map.nodes[0].region = "a".to_owned();
        assert_eq!(next_region(&map, &names(1, "b")), None);
        assert_eq!(next_region(&map, &names(2, "b")), None, "its zone is in a");
    }
}
