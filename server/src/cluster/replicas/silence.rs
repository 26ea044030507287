//! Refreshes node liveness, leaders and backoffs in the observed state before each round.

use coracle_proto::shard_map::NodeId;
use coracle_proto::v1;
use tokio::time::Instant;

use super::Tending;
use crate::cluster::Cluster;

impl Cluster {
    pub(super) fn note_silence(&self, map: &v1::ShardMap, tending: &mut Tending) {
        let mut known = self.knowledge.lock();
        for node in &map.nodes {
            let silence = self.commands.silence(NodeId(node.id));
            match known.hears(node.id, silence, Instant::now()) {
                true => drop(tending.unheard.remove(&node.id)),
                false => drop(tending.unheard.entry(node.id).or_insert_with(Instant::now)),
            }
        }
        tending.unheard.retain(|node, _| map.nodes.iter().any(|known| known.id == *node));
        tending.silent = known.silent_since(map, &tending.unheard);
        known.silent.clone_from(&tending.silent);
        let nodes: Vec<u64> = map.nodes.iter().map(|node| node.id).collect();
        if known.nodes.as_ref().is_none_or(|(before, _)| *before != nodes) {
            known.nodes = Some((nodes, Instant::now()));
        }
        known.follow(map);
        // Rediscover the leaders of these shards.
        for shard in std::mem::take(&mut known.handed_over) {
            tending.worked.remove(&shard);
            tending.leaders.remove(&shard);
        }
        let leaders = self.map.current();
        let leaders = leaders.iter().flat_map(|map| map.all_shards());
        let leaders = leaders.filter_map(|shard| Some((shard.id.0, shard.leader?.0)));
        known.leaders = leaders.collect();
        // Prefer nodes that replied as leaders: hints cover only shards that this node hosts or
        // forwards to.
        known.leaders.extend(tending.leaders.iter().map(|(shard, node)| (*shard, node.0)));
        let avoided = tending.patience.avoided(Instant::now());
        (known.avoided_nodes, known.avoided_places) = (avoided.nodes, avoided.places);
        known.let_go.clone_from(&tending.let_go);
    }
}
