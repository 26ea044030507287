//! Keeps the rings of a node apart. Their arcs overlap, so a replica that holds a position may
//! still belong to another ring than the key.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use coracle_proto::shard_map::{DEFAULT_RING_ID, KeyspaceId, Ring, RingId, ShardMap};
use coracle_raft::command::Entity;
use coracle_raft::group::Group;
use coracle_server_base::shard_map::MapCache;
use coracle_storage_env::Mutant;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::{FuturesUnordered, StreamExt};

/// Returns whether a shard of the ring `of_shard` may serve the keys of `wanted`. Ask before
/// proposing: when apply refuses a write, the log already holds it.
pub(crate) fn may_serve(of_shard: RingId, wanted: RingId) -> bool {
    of_shard == wanted || Mutant::ServesOtherRing.enabled()
}

/// Returns a replica's ring; `None` until it has its first entries or a snapshot.
pub(crate) fn of_group(group: &Group) -> Option<RingId> {
    group.descriptor().map(|descriptor| RingId(descriptor.ring))
}

/// Returns an entity's ring, or that of its batch if the map lacks the keyspace.
pub(crate) fn of_entity(map: &ShardMap, entity: Entity, of_batch: RingId) -> Ring<'_> {
    map.ring(map.keyspace_by_id(KeyspaceId(entity.keyspace)).map_or(of_batch, |it| it.ring))
}

/// Returns a ring's name for reports. That of `default` is empty, so that users of one ring never
/// see it.
pub(crate) fn label(ring: Ring<'_>) -> &str {
    if ring.id() == DEFAULT_RING_ID { "" } else { ring.name() }
}

/// Returns the ids of the rings in the cached map; `default` before there is one.
pub(crate) fn ids(cache: &MapCache) -> Vec<RingId> {
    cache.current().map_or(vec![DEFAULT_RING_ID], |map| map.rings().map(Ring::id).collect())
}

/// Runs `task` for each ring while the map has it, so that no ring waits for another. Never
/// returns.
pub(crate) async fn run_for_each<F: Future>(cache: &MapCache, task: impl Fn(RingId) -> F) {
    let mut changes = cache.watch();
    let (mut running, mut tasks) = (BTreeMap::<_, AbortHandle>::new(), FuturesUnordered::new());
    loop {
        let rings = ids(cache);
        running.iter().filter(|(id, _)| !rings.contains(id)).for_each(|(_, it)| it.abort());
        running.retain(|id, _| rings.contains(id));
        for id in rings {
            if let Entry::Vacant(place) = running.entry(id) {
                let (task, abort) = abortable(task(id));
                tasks.push(task);
                place.insert(abort);
            }
        }
        tokio::select! {
            biased;
            Some(_) = tasks.next() => {}
            changed = changes.changed() => changed.expect("the cache outlives this call"),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use coracle_proto::v1;
    use futures_util::FutureExt;

    use super::*;

    /// Returns a map with the ring `default` and these others, of one shard each.
    pub(crate) fn map(epoch: u64, others: &[u64]) -> v1::ShardMap {
        let shard = |id, ring| v1::Shard {
            id,
            ring,
            epoch: 1,
            replicas: vec![v1::Replica { id: 10 + id, node: 1, role: 1, ..Default::default() }],
            ..Default::default()
        };
        let mut shards = vec![shard(0, 0), shard(1, 0)];
        shards.extend(others.iter().map(|id| shard(*id, *id)));
        let ring = |id: &u64| v1::Ring { id: *id, name: format!("r{id}"), ..Default::default() };
        let rings = others.iter().map(ring).collect();
        v1::ShardMap { cluster_id: "c".to_owned(), epoch, shards, rings, ..Default::default() }
    }

    #[test]
    fn a_task_runs_as_long_as_its_ring_exists() {
        // Each running task holds a reference.
        let (cache, alive) = (MapCache::new(), [(); 4].map(Arc::new));
        let task = |ring: RingId| {
            let reference = alive[ring.0 as usize].clone();
            std::future::pending::<()>().map(move |()| drop(reference))
        };
        let mut all = Box::pin(run_for_each(&cache, task));
        let mut tasks = || {
            assert!(all.as_mut().now_or_never().is_none());
            alive.each_ref().map(|it| Arc::strong_count(it) - 1)
        };
        assert_eq!(tasks(), [1, 0, 0, 0]);
        cache.update_from_proto(&map(1, &[2, 3])).unwrap();
        assert_eq!(tasks(), [1, 0, 1, 1]);
        cache.update_from_proto(&map(2, &[3])).unwrap();
        assert_eq!(tasks(), [1, 0, 0, 1]);
    }
}
