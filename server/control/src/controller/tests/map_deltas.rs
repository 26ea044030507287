//! Tests which nodes get deltas of the shard map, and which the whole map.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::shard_map::NodeId;
use coracle_server_base::shard_map::MapCache;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use super::{CommandError, first_map, known_node, start_with};
use crate::interfaces::{CommandTarget, PeerCommands};
use crate::publisher::{receive_delta, receive_map};

/// The node that runs release 0.2.0.
const RELEASED: u64 = 2;

/// Nodes that only receive maps.
#[derive(Default)]
struct Receivers {
    caches: Mutex<BTreeMap<u64, Arc<MapCache>>>,
    received: Mutex<Vec<(u64, &'static str)>>,
}

impl PeerCommands for Receivers {
    fn command(
        &self,
        to: CommandTarget,
        command: Kind,
        _: Duration,
    ) -> BoxFuture<'static, Result<peer::CommandDone, CommandError>> {
        let CommandTarget::Node(NodeId(node)) = to else { panic!("expected a node's id") };
        let cache = self.caches.lock().entry(node).or_default().clone();
        let (what, result) = match command {
            Kind::Map(bytes) => ("whole", receive_map(&cache, bytes)),
            Kind::MapDelta(bytes) => ("delta", receive_delta(&cache, bytes)),
            _ => panic!("expected a map"),
        };
        self.received.lock().push((node, what));
        let done = match result {
            Ok(body) => {
                let body = if node == RELEASED { Bytes::new() } else { body };
                peer::CommandDone { body, ..Default::default() }
            }
            Err(error) => peer::CommandDone { error, ..Default::default() },
        };
        std::future::ready(Ok(done)).boxed()
    }

    fn local_node(&self) -> peer::KnownNode {
        known_node(1)
    }

    fn known_nodes(&self) -> Vec<peer::KnownNode> {
        (1..=4).map(known_node).collect()
    }

    fn since_contact(&self, _: NodeId) -> Option<Duration> {
        Some(Duration::ZERO)
    }

    fn forget(&self, _: NodeId) {}

    fn unjoined_nodes(&self) -> Vec<peer::KnownNode> {
        Vec::new()
    }

    fn seed_members(&self) -> Vec<peer::KnownNode> {
        Vec::new()
    }
}

#[tokio::test]
async fn nodes_get_deltas_unless_they_are_released_or_refuse_one() {
    let (mut map, nodes) = (first_map(), Arc::new(Receivers::default()));
    let (controller, _) = start_with(map.clone(), nodes.clone()).await;
    let received = || std::mem::take(&mut *nodes.received.lock());
    controller.publisher.publish(&map).await;
    assert_eq!(received(), [(2, "whole"), (3, "whole"), (4, "whole")]);

    nodes.caches.lock().remove(&4);
    map.epoch += 1;
    map.shards[1].epoch += 1;
    controller.publisher.publish(&map).await;
    assert_eq!(received(), [(2, "whole"), (3, "delta"), (4, "delta"), (4, "whole")]);
    assert!(controller.publisher.stale_nodes(&map).is_empty());
    for cache in nodes.caches.lock().values() {
        assert_eq!(cache.current(), controller.map.current());
    }
}
