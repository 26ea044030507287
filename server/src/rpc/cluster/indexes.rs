//! Finds out how far a keyspace's indexes are filled, from the statuses of its shards' replicas.
//!
//! Any replica's word counts, because it reports only what its shard has committed. So the other
//! nodes are asked only while the local replicas leave a doubt.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;

use coracle_proto::shard_map::{Keyspace, NodeId, ShardId, ShardMap};
use coracle_proto::v1;
use coracle_server_request::route::FAN_OUT_MAX;
use futures_util::stream::{self, StreamExt};

use super::Keyspaces;

/// Returns the status of each index. A shard without a replica that answers counts as not filled.
pub(super) async fn statuses(
    keyspaces: &dyn Keyspaces,
    local: NodeId,
    map: &ShardMap,
    keyspace: &Keyspace,
) -> Vec<v1::IndexStatus> {
    let voters = map.ring(keyspace.ring).shards().iter().flat_map(|shard| shard.voters());
    let others: BTreeSet<NodeId> = voters.map(|it| it.node).filter(|it| *it != local).collect();
    let others: Vec<_> = others.into_iter().map(|node| keyspaces.replicas_on(node)).collect();
    let others = stream::iter(others).buffer_unordered(FAN_OUT_MAX);
    let mut answers = pin!(stream::once(keyspaces.replicas_on(local)).chain(others));
    let mut progress = Progress { map, keyspace, best: BTreeMap::new() };
    while progress.statuses().iter().any(|status| !status.filled)
        && let Some(replicas) = answers.next().await
    {
        replicas.iter().for_each(|replica| progress.add(replica));
    }
    progress.statuses()
}

struct Progress<'a> {
    map: &'a ShardMap,
    keyspace: &'a Keyspace,
    /// For each index and shard: whether its furthest replica is filled, and the keys that it read.
    best: BTreeMap<(u32, u64), (bool, u64)>,
}

impl Progress<'_> {
    fn add(&mut self, replica: &v1::GroupStatus) {
        // With another arc, the replica says nothing about some keys of the map's shard.
        let shard = self.map.shard(ShardId(replica.shard));
        let arc = shard.filter(|shard| shard.ring == self.keyspace.ring).and_then(|it| it.arc);
        if arc.is_none_or(|arc| (arc.start().0, arc.end()) != (replica.start, replica.end)) {
            return;
        }
        for fill in replica.indexes.iter().filter(|fill| fill.keyspace == self.keyspace.id.0) {
            let best = self.best.entry((fill.index, replica.shard)).or_default();
            *best = (fill.filled, fill.keys_read).max(*best);
        }
    }

    fn statuses(&self) -> Vec<v1::IndexStatus> {
        let shards = self.map.ring(self.keyspace.ring).shards().len() as u32;
        let status = |index: &v1::Index| {
            let fills = self.best.range((index.id, 0)..=(index.id, u64::MAX)).map(|(_, it)| it);
            let shards_filled = fills.clone().filter(|(filled, _)| *filled).count() as u32;
            v1::IndexStatus {
                index: Some(index.clone()),
                filled: shards_filled == shards,
                shards,
                shards_filled,
                keys_read: fills.map(|(_, keys_read)| keys_read).sum(),
            }
        };
        self.keyspace.indexes.iter().map(status).collect()
    }
}
