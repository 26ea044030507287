//! Tells the local replicas which regions should lead, and notes the nodes that should not yet.

use coracle_proto::layout;
use coracle_proto::shard_map::{Node, Shard};
use tokio::time::Instant;

use crate::controller::Controller;

impl Controller {
    /// Passes the layout's order of regions on to the local replicas.
    pub(crate) fn rank_successors(&self) {
        let Some(map) = self.map.current().filter(|map| !map.layout().is_empty()) else { return };
        let ranks = map.nodes().map(|node| (node.id, layout::rank(map.layout(), &node.region)));
        self.host.rank_leaders(ranks.collect());
    }

    /// Notes the nodes that are silent. Every node does, since it may soon be the controller.
    pub(crate) fn note_silences(&self) {
        let Some(map) = self.map.current().filter(|map| !map.layout().is_empty()) else { return };
        let silence = |node: &Node| Some((node.id.0, self.commands.since_contact(node.id)?));
        let silences = map.nodes().filter_map(silence).collect();
        let local = self.identity_store.identity().map(|(_, node)| node);
        let votes = |shard: &&Shard| shard.voters().any(|voter| Some(voter.node) == local);
        let followed = map.all_shards().filter(votes).filter_map(|it| Some(it.leader?.0)).collect();
        let meta: Vec<u64> = map.meta().voters().map(|voter| voter.node.0).collect();
        let lease = self.host.timing().lease();
        self.observed.lock().note_silences(&silences, &followed, &meta, lease, Instant::now());
    }
}
