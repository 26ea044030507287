//! Keeps the part of the shard map that callers get who do not know rings. It is made once for each
//! map, however many watch it.

use std::sync::Arc;

use coracle_proto::shard_map::MarkedMap;
use coracle_proto::{rings, v1};
use parking_lot::Mutex;
use prost::Message;

/// The ring `default` of one map.
pub(super) struct Part {
    pub(super) map: v1::ShardMap,
    /// Its length on the wire.
    pub(super) bytes: usize,
    /// The [`MarkedMap::change`] from which on it has been the same, at the latest.
    pub(super) since: u64,
}

/// The latest [`Part`], and the change that it is known to fit.
#[derive(Default)]
pub(super) struct DefaultPart(Mutex<Option<(u64, Arc<Part>)>>);

impl DefaultPart {
    /// Returns the part of this map or of a later one; `None` if the map has only one ring.
    pub(super) fn of(&self, marked: &MarkedMap) -> Option<Arc<Part>> {
        if !marked.map().has_rings() {
            return None;
        }
        let (mut latest, change) = (self.0.lock(), marked.change());
        if let Some((_, part)) = latest.as_ref().filter(|(fits, _)| *fits >= change) {
            return Some(part.clone());
        }
        let mut map = v1::ShardMap { server_time_ms: 0, ..marked.map().to_proto() };
        rings::keep_default(&mut map);
        let same = latest.take().map(|(_, part)| part).filter(|part| part.map == map);
        let part =
            same.unwrap_or_else(|| Arc::new(Part { bytes: map.encoded_len(), map, since: change }));
        *latest = Some((change, part.clone()));
        Some(part)
    }
}

#[cfg(test)]
mod tests {
    use coracle_proto::shard_map::{NodeId, ShardId, ShardMap};
    use coracle_server_base::shard_map::MapCache;

    use super::*;
    use crate::node::own_rings::tests::{one_ring, two_rings};

    #[test]
    fn only_a_change_of_default_makes_a_new_part() {
        let (parts, cache) = (DefaultPart::default(), MapCache::new());
        assert!(parts.of(&MarkedMap::new(Arc::new(one_ring()))).is_none());
        cache.update(two_rings()).unwrap();
        let part = || parts.of(&cache.marked().unwrap()).unwrap();
        let first = part();
        assert_eq!(ShardMap::for_client(&first.map).unwrap(), one_ring());
        assert!(cache.observe_leader(ShardId(2), 3, NodeId(5)));
        assert!(Arc::ptr_eq(&first, &part()));
        assert!(cache.observe_leader(ShardId(1), 3, NodeId(2)));
        assert_eq!((part().since, part().map.shards[1].leader_node), (3, 2));
    }
}
