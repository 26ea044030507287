//! Tests that one overloaded or cut-off node fails no call that the other nodes can serve.

use std::sync::Arc;
use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::net::{Connecting, Net};
use coracle_client::testing::{Act, FakeCluster, Refusal, address};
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
async fn a_deposed_leader_that_lacks_the_keyspace_does_not_hold_a_call() {
    let net = Arc::new(CutOff { majority: start(3, 1), stale: start(3, 1) });
    let shard = net.majority.shards()[0];
    net.majority.move_leader(shard, N3);
    net.stale.move_leader(shard, N3);
    net.majority.create_keyspace("orders", EntityRule::Whole);
    let builder = net.majority.client_builder().net(net.clone()).seeds([address(N3)]);
    let orders = builder.connect().await.expect("a client").keyspace("orders");
    // The client finds the keyspace before the election, and keeps watching node 3.
    orders.get("a").consistency(Consistency::Any).await.expect("a get");
    net.majority.move_leader(shard, N1);
    assert_eq!(orders.put("a", "1").await.expect("a put").served.node, N1);
}

#[tokio::test(start_paused = true)]
async fn a_stale_route_from_an_older_map_is_retried_on_another_node() {
    let cluster = start(3, 1);
    let shard = cluster.shards()[0];
    cluster.raise_epoch(shard);
    let kv = cluster.client().await;
    let stale = Refusal::new("STALE_ROUTE").fact("map_epoch", 1);
    cluster.script(N1, vec![Act::Refuse(stale); 1_000]);
    cluster.take_requests();
    // Node 1 still leads, so the others redirect to it.
    kv.put("a", "1").await.expect_err("the leader refuses");
    assert_ne!(cluster.take_requests()[1].node, N1);
}

/// Node 3 was cut off while it led a frozen shard, and the client has the same map.
#[tokio::test(start_paused = true)]
async fn repeated_stale_routes_fetch_the_map_of_another_node() {
    let cluster = || shape(3, 1).zones(["a", "b", "c"]).start();
    let net = Arc::new(CutOff { majority: cluster(), stale: cluster() });
    let shard = net.majority.shards()[0];
    net.majority.move_leader(shard, N3);
    net.stale.move_leader(shard, N3);
    let builder = net.majority.client_builder().net(net.clone()).seeds([address(N3)]);
    let kv = builder.zone("c").connect().await.expect("a client");
    let frozen = Refusal::new("STALE_ROUTE").fact("map_epoch", kv.admin().cached_map().epoch);
    net.stale.script(N3, vec![Act::Refuse(frozen); 1_000]);
    net.majority.move_leader(shard, N1);
    net.majority.raise_epoch(shard);
    let read = kv.get("a").consistency(Consistency::Any).read().await.expect("a get");
    assert_eq!(read.served.node, N1);
}

#[tokio::test(start_paused = true)]
async fn create_keyspace_succeeds_while_the_map_watch_is_stale() {
    let cluster = start(3, 1);
    let kv = cluster.client().await;
    cluster.hold_map();
    kv.admin().create_keyspace(NewKeyspace::new("orders")).await.expect("a keyspace");
}

#[tokio::test(start_paused = true)]
async fn an_admin_change_passes_over_a_node_that_does_not_answer() {
    let cluster = start(3, 1);
    cluster.freeze(N3);
    // Each client asks the nodes in its own random order.
    for _ in 0..20 {
        let builder = cluster.client_builder().seeds([address(N1)]);
        let admin = builder.connect().await.expect("a client").admin();
        admin.set_history("default", Duration::from_secs(90), false).await.expect("a change");
    }
}

#[tokio::test(start_paused = true)]
async fn the_leader_serves_a_read_that_an_overloaded_follower_rejects() {
    let cluster = shape(3, 1).zones(["a", "b", "c"]).start();
    let kv = cluster.client_builder().zone("b").connect().await.expect("a client");
    cluster.script(N2, vec![refuse("OVERLOADED"); 1_000]);
    let read = kv.get("a").consistency(Consistency::Session).read().await.expect("a get");
    assert_eq!((read.served.node, cluster.counts().refused), (N1, 1));
}
