//! Tests that one overloaded or cut-off node fails no call that the other nodes can serve.

use std::sync::Arc;

use coracle_client::admin::NewKeyspace;
use coracle_client::net::{Connecting, Net};
use coracle_client::testing::{FakeCluster, address};
use coracle_client::{Consistency, EntityRule, ErrorKind};
use futures_util::TryStreamExt;

use crate::harness::{N1, N2, N3, refuse, shape, start};

/// A cluster whose node 3 reaches clients but no peers, so its shard map never changes.
struct CutOff {
    majority: FakeCluster,
    stale: FakeCluster,
}

impl Net for CutOff {
    fn connect(&self, to: &str) -> Connecting {
        if to == address(N3) { self.stale.connect(to) } else { self.majority.connect(to) }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_with_an_old_map_does_not_hide_a_keyspace() {
    let net = Arc::new(CutOff { majority: start(3, 1), stale: start(3, 1) });
    net.majority.create_keyspace("orders", EntityRule::Whole);
    let open = async |name: &'static str| {
        let builder = net.majority.client_builder().net(net.clone()).seeds([address(N3)]);
        builder.connect().await.expect("a client").keyspace(name)
    };
    // Each client asks the nodes in its own random order.
    for _ in 0..20 {
        open("orders").await.put("a", "1").await.expect("a put");
        let first = open("orders").await.scan(..).stream().try_next().await;
        assert!(first.expect("a scan").is_some());
    }
    let missing = open("none").await.get("a").await.expect_err("no such keyspace");
    assert_eq!(missing.kind(), ErrorKind::NotFound);
}

#[tokio::test(start_paused = true)]
async fn create_keyspace_succeeds_while_the_map_watch_is_stale() {
    let cluster = start(3, 1);
    let kv = cluster.client().await;
    cluster.hold_map();
    kv.admin().create_keyspace(NewKeyspace::new("orders")).await.expect("a keyspace");
}

#[tokio::test(start_paused = true)]
async fn the_leader_serves_a_read_that_an_overloaded_follower_rejects() {
    let cluster = shape(3, 1).zones(["a", "b", "c"]).start();
    let kv = cluster.client_builder().zone("b").connect().await.expect("a client");
    cluster.script(N2, vec![refuse("OVERLOADED"); 1_000]);
    let read = kv.get("a").consistency(Consistency::Session).read().await.expect("a get");
    assert_eq!((read.served.node, cluster.counts().refused), (N1, 1));
}
