//! Tells the local replicas which regions should lead.

use coracle_proto::layout;

use crate::controller::Controller;

impl Controller {
    /// Passes the layout's order of regions on to the local replicas.
    pub(crate) fn rank_successors(&self) {
        let Some(map) = self.map.current().filter(|map| !map.layout().is_empty()) else { return };
        let ranks = map.nodes().map(|node| (node.id, layout::rank(map.layout(), &node.region)));
        self.host.rank_leaders(ranks.collect());
    }
}
