//! Applies deltas of the shard map to the route table.

use coracle_proto::v1;
use tonic::Status;

use super::{RouteTable, Routes};
use crate::topology::{NodeId, ShardId};

impl Routes {
    /// Applies a node's delta. After an error the table is unchanged, and needs the whole map.
    pub(crate) fn apply(&self, delta: &v1::MapDelta) -> Result<(), Status> {
        self.update(|table| {
            let cached = table.map.as_ref().ok_or_else(|| Status::internal("no shard map yet"))?;
            let applied = cached.apply(delta).map_err(|why| Status::internal(why.to_string()))?;
            table.maps_received += 1;
            match applied {
                Some(map) => table.adopt(map),
                None => {
                    for hint in delta.all_leaders() {
                        let (shard, node) = (ShardId(hint.shard), NodeId(hint.node));
                        table.learn_leader(shard, node, hint.term, false);
                    }
                }
            }
            Ok(())
        })
    }
}

impl RouteTable {
    /// Returns the map's epoch.
    pub(crate) fn epoch(&self) -> Option<u64> {
        self.map.as_ref().map(|map| map.epoch().0)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coracle_proto::shard_map::{MarkedMap, ShardMap};

    use super::super::Leader;
    use super::super::tests::map;
    use super::*;

    fn checked(epoch: u64, leader: u64, term: u64) -> Arc<ShardMap> {
        let wire = map("c", epoch, NodeId(leader), term);
        Arc::new(ShardMap::from_proto(&wire).expect("a valid map"))
    }

    #[test]
    fn deltas_bring_shards_and_leaders() {
        let routes = Routes::new();
        let first = MarkedMap::new(checked(2, 1, 5));
        let second = first.next(checked(3, 1, 5));
        let delta = second.since_change(first.change()).expect("a delta");
        assert!(routes.apply(&delta).is_err(), "there is no map");
        routes.install(&map("c", 1, NodeId(1), 5)).expect("an older map");
        assert!(routes.apply(&delta).is_err(), "epoch 2 is missing");
        assert_eq!((routes.table().epoch(), routes.table().maps_received()), (Some(1), 1));
        routes.install(&first.map().to_proto()).expect("the delta's start");
        routes.apply(&delta).expect("it fits");
        assert_eq!(routes.table().route_of(ShardId(1)).expect("a route").epoch, 3);

        let third = second.next(checked(3, 2, 6));
        routes.apply(&third.since_change(second.change()).expect("a delta")).expect("it fits");
        routes.apply(&delta).expect("a late delta is harmless");
        assert_eq!(routes.table().leader(ShardId(1)), Leader { node: Some(NodeId(2)), term: 6 });
        assert_eq!((routes.table().epoch(), routes.table().maps_received()), (Some(3), 5));
    }
}
