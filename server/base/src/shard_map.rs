//! Caches the shard map for routing, which works without a quorum. A [`MapSource`] fetches newer
//! maps. A stale cache is safe, because every group rechecks arc and epoch.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use coracle_proto::peer::Elected;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{DeltaError, MarkedMap, NodeId, ShardId, ShardMap, ShardMapError};
use coracle_proto::v1;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a node gossips a leader change: several heartbeats, since one may be lost.
const GOSSIP_TTL: Duration = Duration::from_secs(1);
/// Maximum leader changes gossiped at once, a few bytes each: more shards than one node leads.
/// Nodes learn the rest from redirects.
const GOSSIP_MAX: usize = 1_024;

/// Source of newer shard maps.
pub trait MapSource: Send + Sync + 'static {
    /// Tries to fetch a newer map into the cache. Also completes on failure; the caller uses
    /// whatever the cache then holds.
    fn refresh(&self) -> BoxFuture<'static, ()>;

    /// Returns the id that the newest map gives an index, or `None` if it has no such index.
    fn index_id<'a>(
        &'a self,
        keyspace: &'a str,
        name: &'a str,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Option<u32>, Fault>>;
}

/// The cached shard map and its subscribers.
///
/// Invariants:
/// - neither the epoch nor a shard's leader term ever decreases;
/// - readers never block: updates are copy-on-write.
#[derive(Default)]
pub struct MapCache {
    /// `None` before init.
    map: ArcSwapOption<ShardMap>,
    /// The same map, with what has changed when.
    marked: ArcSwapOption<MarkedMap>,
    /// Serializes updates.
    update_lock: Mutex<()>,
    /// See [`MapCache::set_held`]. It changes only under `update_lock`.
    is_held: AtomicBool,
    changes: watch::Sender<u64>,
    /// Recent leader changes, newest first.
    recent: Mutex<VecDeque<(Instant, Elected)>>,
}

impl MapCache {
    /// An empty cache.
    pub fn new() -> Arc<MapCache> {
        Arc::default()
    }

    /// The newest map that this node has seen; `None` before init.
    pub fn current(&self) -> Option<Arc<ShardMap>> {
        self.map.load_full()
    }

    /// The newest map in the form that makes deltas; `None` before init.
    pub fn marked(&self) -> Option<Arc<MarkedMap>> {
        self.marked.load_full()
    }

    /// Merges a map into the cache: the higher epoch wins, and per shard the leader with the higher
    /// term. Returns whether anything changed.
    pub fn update(&self, mut map: ShardMap) -> Result<bool, ShardMapError> {
        let _guard = self.update_lock.lock();
        map.set_held(self.is_held());
        let Some(current) = self.map.load_full() else {
            self.publish(map);
            return Ok(true);
        };
        let mut merged = ShardMap::clone(&current);
        let changed = merged.merge(map)?;
        if changed {
            self.publish(merged);
        }
        Ok(changed)
    }

    /// Sets whether this and all later maps fail [`ShardMap::check_primary`], so that the node
    /// refuses requests as a standby does.
    pub fn set_held(&self, is_held: bool) {
        let _guard = self.update_lock.lock();
        if self.is_held.swap(is_held, Ordering::AcqRel) != is_held
            && let Some(current) = self.map.load_full()
        {
            let mut map = ShardMap::clone(&current);
            map.set_held(is_held);
            self.publish(map);
        }
    }

    /// Returns what [`MapCache::set_held`] has set.
    pub fn is_held(&self) -> bool {
        self.is_held.load(Ordering::Acquire)
    }

    /// Validates a map in wire format and passes it to [`MapCache::update`].
    pub fn update_from_proto(&self, map: &v1::ShardMap) -> Result<(), ShardMapError> {
        self.update(ShardMap::from_proto(map)?).map(drop)
    }

    /// Applies a delta from another node. After an error the cache is unchanged, and needs the
    /// whole map.
    pub fn apply(&self, delta: &v1::MapDelta) -> Result<(), DeltaError> {
        let current = self.current().ok_or(DeltaError::Cluster)?;
        if let Some(map) = current.apply(delta)? {
            self.update(map)?;
        } else {
            let hints = delta.all_leaders();
            let leaders = hints.map(|it| Elected { shard: it.shard, term: it.term, node: it.node });
            self.observe_leaders(&leaders.collect::<Vec<_>>());
        }
        Ok(())
    }

    /// Records a leader hint from a group's status. Returns whether it was new.
    pub fn observe_leader(&self, shard: ShardId, term: u64, node: NodeId) -> bool {
        self.observe_leaders(&[Elected { shard: shard.0, term, node: node.0 }])
    }

    /// Records leader hints from gossip. Returns whether any was new.
    pub fn observe_leaders(&self, leaders: &[Elected]) -> bool {
        // Nearly all hints are already known; detect that without locking or copying.
        let is_new = |map: &ShardMap, hint: &Elected| {
            let shard = map.shard(ShardId(hint.shard));
            shard.is_some_and(|shard| shard.is_news(NodeId(hint.node), hint.term))
        };
        let any = |map: &Arc<ShardMap>| leaders.iter().any(|hint| is_new(map, hint));
        if !self.map.load().as_ref().is_some_and(any) {
            return false;
        }
        let _guard = self.update_lock.lock();
        let Some(current) = self.map.load_full() else {
            return false;
        };
        let mut hinted = ShardMap::clone(&current);
        let learned = leaders
            .iter()
            .filter(|hint| hinted.learn_leader(ShardId(hint.shard), NodeId(hint.node), hint.term));
        let (now, mut recent) = (Instant::now(), self.recent.lock());
        let before = recent.len();
        learned.for_each(|hint| recent.push_front((now, *hint)));
        let is_changed = recent.len() > before;
        recent.truncate(GOSSIP_MAX);
        drop(recent);
        if is_changed {
            self.publish(hinted);
        }
        is_changed
    }

    /// Returns the recent leader changes. Heartbeats carry them, so nodes without a replica of the
    /// shard, and their clients, learn of them quickly.
    pub fn leader_changes(&self) -> Vec<Elected> {
        let mut recent = self.recent.lock();
        while recent.back().is_some_and(|(at, _)| at.elapsed() >= GOSSIP_TTL) {
            recent.pop_back();
        }
        recent.iter().map(|(_, elected)| *elected).collect()
    }

    /// The map's epoch; 0 before init.
    pub fn epoch(&self) -> u64 {
        self.map.load().as_ref().map_or(0, |map| map.epoch().0)
    }

    /// Waits up to `timeout` for a map with an epoch above `epoch`.
    pub async fn wait_for_newer(&self, epoch: u64, timeout: Duration) {
        let mut changes = self.watch();
        // The sender lives in `self`.
        let newer = async { while self.epoch() <= epoch && changes.changed().await.is_ok() {} };
        // On timeout the caller uses the cached map.
        let _ = tokio::time::timeout(timeout, newer).await;
    }

    /// Subscribes to a counter of changes, including leader hints. Rapid changes are coalesced.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    fn publish(&self, map: ShardMap) {
        let map = Arc::new(map);
        let marked = match self.marked() {
            Some(earlier) => earlier.next(map.clone()),
            None => MarkedMap::new(map.clone()),
        };
        // In this order, no watcher gets an older map than the one that a request has seen.
        self.marked.store(Some(Arc::new(marked)));
        self.map.store(Some(map));
        self.changes.send_modify(|changes| *changes += 1);
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use super::*;

    fn map(epoch: u64, leader: u64, term: u64) -> ShardMap {
        let shard = |id, start, end| v1::Shard {
            id,
            start,
            end,
            epoch: 1,
            replicas: [1, 2]
                .map(|n| v1::Replica { id: id * 10 + n, node: n, role: 1, ..Default::default() })
                .to_vec(),
            leader_node: leader,
            leader_term: term,
            ..Default::default()
        };
        ShardMap::from_proto(&v1::ShardMap {
            cluster_id: "c".into(),
            epoch,
            shards: vec![shard(0, 0, 0), shard(1, 0, 9), shard(2, 9, 0)],
            ..Default::default()
        })
        .expect("a valid map")
    }

    #[test]
    fn higher_epoch_replaces_and_lower_is_dropped() {
        let cache = MapCache::new();
        assert!(cache.current().is_none());
        assert_eq!(cache.update(map(2, 0, 0)), Ok(true));
        assert_eq!(cache.update(map(1, 0, 0)), Ok(false));
        assert_eq!(cache.update(map(2, 0, 0)), Ok(false));
        assert_eq!(cache.update(map(3, 0, 0)), Ok(true));
        assert_eq!(cache.current().map(|map| map.epoch().0), Some(3));
    }

    #[test]
    fn leader_with_the_higher_term_survives_map_updates() {
        let cache = MapCache::new();
        assert!(!cache.observe_leader(ShardId(1), 5, NodeId(2)), "no map yet");
        cache.update(map(2, 1, 3)).unwrap();
        let watch = cache.watch();
        assert!(!cache.observe_leader(ShardId(1), 3, NodeId(2)), "one leader per term");
        assert!(!watch.has_changed().unwrap());
        assert!(cache.observe_leader(ShardId(1), 5, NodeId(2)));
        assert!(watch.has_changed().unwrap());
        assert!(!cache.observe_leader(ShardId(1), 6, NodeId(9)), "it holds no replica");
        assert_eq!(cache.update(map(9, 1, 4)), Ok(true));
        let shard = cache.current().unwrap().shard(ShardId(1)).unwrap().clone();
        assert_eq!((shard.leader, shard.leader_term), (Some(NodeId(2)), 5));
    }

    #[tokio::test(start_paused = true)]
    async fn leader_change_is_gossiped_until_it_expires() {
        let [first, second] = [MapCache::new(), MapCache::new()];
        for cache in [&first, &second] {
            cache.update(map(2, 1, 3)).unwrap();
        }
        assert_eq!(first.leader_changes(), [], "leaders in the map are not gossiped");
        first.observe_leader(ShardId(1), 5, NodeId(2));
        assert!(second.observe_leaders(&first.leader_changes()));
        assert_eq!(second.leader_changes(), [Elected { shard: 1, term: 5, node: 2 }]);
        tokio::time::advance(GOSSIP_TTL / 2).await;
        assert!(!second.observe_leaders(&first.leader_changes()), "already known");
        tokio::time::advance(GOSSIP_TTL / 2).await;
        assert_eq!((first.leader_changes(), second.leader_changes()), (vec![], vec![]));
    }

    #[test]
    fn delta_brings_another_cache_up_to_date() {
        let [ahead, behind, older] = [MapCache::new(), MapCache::new(), MapCache::new()];
        ahead.update(map(2, 1, 3)).unwrap();
        ahead.update(map(4, 1, 3)).unwrap();
        ahead.observe_leader(ShardId(1), 5, NodeId(2));
        let delta = ahead.marked().unwrap().since_epoch(2).unwrap();
        assert_eq!(behind.apply(&delta), Err(DeltaError::Cluster), "it has no map");
        behind.update(map(2, 1, 3)).unwrap();
        assert_eq!(behind.apply(&delta), Ok(()));
        assert_eq!(behind.current(), ahead.current());
        older.update(map(1, 1, 3)).unwrap();
        assert_eq!(older.apply(&delta), Err(DeltaError::Gap { have: 1, since: 2 }));
        assert_eq!(older.epoch(), 1);
    }

    #[test]
    fn map_of_another_cluster_is_refused() {
        let cache = MapCache::new();
        cache.update(map(2, 0, 0)).unwrap();
        let mut foreign = map(9, 0, 0).to_proto();
        foreign.cluster_id = "d".into();
        assert!(cache.update(ShardMap::from_proto(&foreign).unwrap()).is_err());
        assert_eq!(cache.current().unwrap().epoch().0, 2);
    }
}
