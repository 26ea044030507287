//! Tests which nodes get deltas of the shard map, and which the whole map.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_proto::peer;
use coracle_proto::peer::cluster_command::Kind;
use coracle_server_base::shard_map::MapCache;
use parking_lot::Mutex;

use super::{first_map, start_with};
use crate::fake_cluster::{Answered, ScriptedPeers};
use crate::publisher::{receive_delta, receive_map};

/// Nodes that only receive maps.
#[derive(Default)]
struct Receivers {
    caches: Mutex<BTreeMap<u64, Arc<MapCache>>>,
    received: Mutex<Vec<(u64, &'static str)>>,
}

impl ScriptedPeers for Receivers {
    fn answer(&self, node: u64, command: Kind) -> Answered {
        let cache = self.caches.lock().entry(node).or_default().clone();
        let (what, result) = match command {
            Kind::Map(bytes) => ("whole", receive_map(&cache, bytes)),
            Kind::MapDelta(bytes) => ("delta", receive_delta(&cache, bytes)),
            _ => panic!("expected a map"),
        };
        self.received.lock().push((node, what));
        Ok(match result {
            Ok(body) => peer::CommandDone { body, ..Default::default() },
            Err(error) => peer::CommandDone { error, ..Default::default() },
        })
    }
}

#[tokio::test]
async fn nodes_get_deltas_unless_they_refuse_one() {
    let (mut map, nodes) = (first_map(), Arc::new(Receivers::default()));
    let (controller, _) = start_with(map.clone(), nodes.clone()).await;
    let received = || std::mem::take(&mut *nodes.received.lock());
    controller.publisher.publish(&map).await;
    assert_eq!(received(), [(2, "whole"), (3, "whole"), (4, "whole")]);

    nodes.caches.lock().remove(&4);
    map.epoch += 1;
    map.shards[1].epoch += 1;
    controller.publisher.publish(&map).await;
    assert_eq!(received(), [(2, "delta"), (3, "delta"), (4, "delta"), (4, "whole")]);
    assert!(controller.publisher.stale_nodes(&map).is_empty());
    for cache in nodes.caches.lock().values() {
        assert_eq!(cache.current(), controller.map.current());
    }
}
