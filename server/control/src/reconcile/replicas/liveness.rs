//! Refreshes node liveness, leaders and backoffs in the observed state before each round.

use coracle_proto::shard_map::NodeId;
use coracle_proto::v1;
use tokio::time::Instant;

use super::state::Reconciler;
use crate::controller::Controller;

impl Controller {
    pub(super) fn refresh_observed(&self, map: &v1::ShardMap, state: &mut Reconciler) {
        let mut observed = self.observed.lock();
        for node in &map.nodes {
            let age = self.nodes.commands.since_contact(NodeId(node.id));
            match observed.is_reachable(node.id, age, Instant::now()) {
                true => drop(state.no_contact.remove(&node.id)),
                false => drop(state.no_contact.entry(node.id).or_insert_with(Instant::now)),
            }
        }
        state.no_contact.retain(|node, _| map.nodes.iter().any(|it| it.id == *node));
        observed.note_nodes(map, Instant::now());
        state.unreachable = observed.unreachable_since(map, &state.no_contact);
        observed.unreachable.clone_from(&state.unreachable);
        observed.missed_at.extend(state.unreachable.keys().map(|node| (*node, Instant::now())));
        observed.prune(map);
        observed.note_dropped(map);
        observed.note_majorities(map, Instant::now());
        let is_new = |node: u64| {
            self.nodes
                .commands
                .known_nodes()
                .iter()
                .any(|it| it.node == node && it.start_count == 1)
        };
        observed.note_replaced(map, is_new, Instant::now());
        // Rediscover the leaders of these shards.
        for shard in std::mem::take(&mut observed.to_recheck) {
            state.last_turn.remove(&shard);
            state.leaders.remove(&shard);
        }
        let leaders = self.map.current();
        let leaders = leaders.iter().flat_map(|map| map.all_shards());
        let leaders = leaders.filter_map(|shard| Some((shard.id.0, shard.leader?.0)));
        observed.leaders = leaders.collect();
        // Prefer nodes that replied as leaders: hints cover only shards that this node hosts or
        // forwards to.
        observed.leaders.extend(state.leaders.iter().map(|(shard, node)| (*shard, node.0)));
        let avoided = state.backoff.avoided(Instant::now());
        (observed.avoided_nodes, observed.avoided_targets) = (avoided.nodes, avoided.targets);
        observed.removed.clone_from(&state.removed);
    }
}
