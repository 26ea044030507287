//! Tells the local replicas which regions should lead, and notes the nodes that should not yet.

use std::sync::Arc;

use coracle_proto::layout;
use coracle_proto::shard_map::{Node, Shard};
use coracle_server_planner::observed::ObservedState;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::agent::Agent;

impl Agent {
    /// Passes the layout's order of regions on to the local replicas.
    pub(super) fn rank_successors(&self) {
        let Some(map) = self.map.current().filter(|map| !map.layout().is_empty()) else { return };
        let ranks = map.nodes().map(|node| (node.id, layout::rank(map.layout(), &node.region)));
        self.host.rank_leaders(ranks.collect());
    }

    /// Notes the nodes that are silent. Every node does, since it may soon be the controller.
    pub(super) fn note_silences(&self) {
        let Some(map) = self.map.current().filter(|map| !map.layout().is_empty()) else { return };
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
