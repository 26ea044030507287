//! Refreshes node liveness, leaders and backoffs in the observed state before each round.

use coracle_proto::shard_map::NodeId;
use coracle_proto::v1;
use tokio::time::Instant;

use super::state::Reconciler;
use crate::control::controller::Controller;

impl Controller {
    pub(super) fn refresh_observed(&self, map: &v1::ShardMap, state: &mut Reconciler) {
        let mut known = self.observed.lock();
        for node in &map.nodes {
            let silence = self.commands.since_contact(NodeId(node.id));
            match known.is_reachable(node.id, silence, Instant::now()) {
                true => drop(state.no_contact.remove(&node.id)),
                false => drop(state.no_contact.entry(node.id).or_insert_with(Instant::now)),
            }
        }
        state.no_contact.retain(|node, _| map.nodes.iter().any(|known| known.id == *node));
        state.silent = known.silent_since(map, &state.no_contact);
        known.silent.clone_from(&state.silent);
        let nodes: Vec<u64> = map.nodes.iter().map(|node| node.id).collect();
        if known.nodes.as_ref().is_none_or(|(before, _)| *before != nodes) {
            known.nodes = Some((nodes, Instant::now()));
        }
        known.prune(map);
        // Rediscover the leaders of these shards.
        for shard in std::mem::take(&mut known.to_recheck) {
            state.worked.remove(&shard);
            state.leaders.remove(&shard);
        }
        let leaders = self.map.current();
        let leaders = leaders.iter().flat_map(|map| map.all_shards());
        let leaders = leaders.filter_map(|shard| Some((shard.id.0, shard.leader?.0)));
        known.leaders = leaders.collect();
        // Prefer nodes that replied as leaders: hints cover only shards that this node hosts or
        // forwards to.
        known.leaders.extend(state.leaders.iter().map(|(shard, node)| (*shard, node.0)));
        let avoided = state.backoff.avoided(Instant::now());
        (known.avoided_nodes, known.avoided_places) = (avoided.nodes, avoided.places);
        known.removed.clone_from(&state.removed);
    }
}
