//! Tests addresses that lead elsewhere than the shard map says. A client neither reads nor changes
//! another cluster that takes over a node's address, and reaches its own through a tunnel.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_client::net::{Connecting, Net};
use coracle_client::testing::{FakeCluster, Shape};
use coracle_client::{Builder, Client, Consistency, ErrorKind, Outcome};
use futures_util::TryStreamExt;

use crate::harness::{N1, N2, N3, shape};

/// Two clusters, of which the second takes over the address of the first one's node 3.
struct Moved {
    first: FakeCluster,
    second: FakeCluster,
    has_moved: AtomicBool,
}

impl Net for Moved {
    fn connect(&self, address: &str) -> Connecting {
        let is_there = address == "n3:7400" && self.has_moved.load(Ordering::SeqCst);
        if is_there { self.second.connect(address) } else { self.first.connect(address) }
    }
}

async fn moved() -> (Arc<Moved>, Client) {
    let (first, second) = (shape(3, 1).start(), shape(3, 1).cluster_id("another").start());
    let keeps = second.client().await;
    keeps.put("a", "of another cluster").await.expect("a put");
    let has_moved = AtomicBool::new(false);
    let moved = Arc::new(Moved { first, second, has_moved });
    let kv = moved.first.client_builder().net(moved.clone()).connect().await.expect("a client");
    kv.put("a", "ours").await.expect("a put");
    moved.second.take_requests();
    moved.has_moved.store(true, Ordering::SeqCst);
    moved.first.cut(N3);
    (moved, kv)
}

#[tokio::test(start_paused = true)]
async fn reads_scans_and_deletes_go_to_nodes_of_the_clients_own_cluster() {
    let (moved, kv) = moved().await;
    let any = kv.with_consistency(Consistency::Any);
    for _ in 0..50 {
        let entry = any.get("a").await.expect("another replica serves").expect("present");
        assert_eq!(&entry.value[..], b"ours");
        let found: Vec<_> = kv.scan(..).stream().try_collect().await.expect("a scan");
        assert_eq!(&found[0].value[..], b"ours");
    }
    for _ in 0..10 {
        kv.delete_range(..).all().await.expect("a delete-range");
    }
    assert_eq!(moved.second.take_requests(), [], "no request reached the other cluster");
    let there = moved.second.client().await.get("a").await.expect("a get");
    assert_eq!(&there.expect("not deleted").value[..], b"of another cluster");
}

#[tokio::test(start_paused = true)]
async fn a_write_that_only_the_other_cluster_could_take_is_not_applied() {
    let (moved, kv) = moved().await;
    for node in [N1, N2] {
        moved.first.stop(node);
    }
    let error = kv.put("a", "1").await.expect_err("the client's cluster is down");
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Unavailable, Outcome::NotApplied));
    assert_eq!(moved.second.take_requests(), []);
    let rejected = kv.admin().node_status("n3:7400").await.expect_err("wrong cluster");
    assert!(rejected.to_string().contains("another"), "{rejected}");
    assert_eq!(rejected.reason(), Some("WRONG_CLUSTER"));
}

/// Returns a builder whose third seed leads to `second`, and the clusters.
fn mixed(second: Shape) -> (Builder, Arc<Moved>) {
    let (first, second) = (shape(3, 1).start(), second.cluster_id("another").start());
    let net = Arc::new(Moved { first, second, has_moved: AtomicBool::new(true) });
    (net.first.client_builder().net(net.clone()), net)
}

#[tokio::test(start_paused = true)]
async fn seeds_of_unrelated_clusters_are_refused_until_one_is_gone() {
    for seed in 0..6 {
        let (builder, net) = mixed(shape(3, 1));
        let kv = builder.seed(seed).connect_lazy().expect("a client");
        let (put, deleted, scanned, admin) = tokio::join!(
            async { kv.put("a", "1").await.map(drop) },
            async { kv.delete_range(..).all().await.map(drop) },
            async { kv.scan(..).stream().try_next().await.map(drop) },
            async { kv.admin().map().await.map(drop) },
        );
        tokio::time::sleep(Duration::from_secs(5)).await;
        let watched = kv.watch(..).stream().try_next().await.map(drop);
        for result in [put, deleted, scanned, admin, watched, kv.get("a").await.map(drop)] {
            let error = result.expect_err("two clusters");
            assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
            assert!(error.to_string().contains("n3:7400 to another"), "{error}");
        }
        assert_eq!((net.first.requests_seen(), net.second.requests_seen()), (0, 0));
        net.second.stop(N3);
        tokio::time::sleep(Duration::from_secs(5)).await;
        kv.put("a", "1").await.expect("one cluster is left");
    }
}

#[tokio::test(start_paused = true)]
async fn an_empty_or_silent_seed_and_a_predecessor_do_not_count() {
    for seed in 0..6 {
        for (second, is_silent, expected) in [
            (shape(3, 1).before_init(), false, "fake"),
            (shape(3, 1), true, "fake"),
            (shape(3, 1).continues("fake"), false, "another"),
        ] {
            let (builder, net) = mixed(second);
            if is_silent {
                net.second.freeze(N3);
            }
            let began = tokio::time::Instant::now();
            let kv = builder.seed(seed).connect().await.expect(expected);
            assert_eq!(kv.known_cluster().expect("a map").id(), expected);
            assert!(began.elapsed() < Duration::from_millis(100), "{:?}", began.elapsed());
        }
    }
}

/// A network in which only the address `tunnel:1` leads to a node.
struct Tunnel(FakeCluster);

impl Net for Tunnel {
    fn connect(&self, address: &str) -> Connecting {
        match address {
            "tunnel:1" => self.0.connect("n2:7400"),
            _ => Box::pin(async { Err(std::io::ErrorKind::ConnectionRefused.into()) }),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn calls_go_through_a_seed_while_the_advertised_addresses_are_unreachable() {
    let cluster = FakeCluster::shape().led_by(N1).start();
    let builder = cluster.client_builder().net(Arc::new(Tunnel(cluster.clone())));
    let kv = builder.seeds(["tunnel:1"]).connect().await.expect("a client");
    for expected in 1..=3 {
        assert_eq!(kv.increment("n", 1).await.expect("an increment").value, expected);
    }
    for consistency in [Consistency::Linearizable, Consistency::Session] {
        let entry = kv.with_consistency(consistency).get("n").await.expect("a get");
        assert_eq!(&entry.expect("present").value[..], b"3");
    }
}

/// A network that drops the packets for all addresses but one, which leads to node 60.
struct Firewall(FakeCluster, &'static str);

impl Net for Firewall {
    fn connect(&self, address: &str) -> Connecting {
        if address == self.1 {
            self.0.connect("n60:7400")
        } else {
            Box::pin(std::future::pending())
        }
    }
}

#[tokio::test(start_paused = true)]
async fn one_reachable_node_serves_every_key() {
    for seed in ["n60:7400", "balancer:1"] {
        let cluster = FakeCluster::shape().nodes(60).spares(57).start();
        let builder = cluster.client_builder().net(Arc::new(Firewall(cluster.clone(), seed)));
        let kv = builder.seeds([seed]).connect().await.expect("a client");
        for key in 0..10 {
            kv.put(format!("k{key}"), "v").await.expect(seed);
            let began = tokio::time::Instant::now();
            let entries: Vec<_> = kv.scan(..).stream().try_collect().await.expect(seed);
            assert_eq!(entries.len(), key + 1);
            assert!(began.elapsed() < Duration::from_secs(2), "{seed}: {:?}", began.elapsed());
        }
    }
}

/// A network whose name server never answers.
struct Unnamed;

impl Net for Unnamed {
    fn connect(&self, _: &str) -> Connecting {
        Box::pin(std::future::pending())
    }

    fn awaits_lookup(&self, _: &str) -> bool {
        true
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_waits_for_the_name_server_says_so() {
    let builder = Client::builder().seeds(["n1:7400"]).net(Arc::new(Unnamed));
    let error = builder.connect().await.err().expect("no connection");
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("n1:7400: the name server has not"), "{error}");
    assert!(error.retry_after().is_some(), "commands then wait for their whole timeout");
}

#[tokio::test(start_paused = true)]
async fn a_seed_may_be_a_url_unless_it_asks_for_tls() {
    let cluster = FakeCluster::start();
    for seed in ["http://n1:7400", "grpc://n1:7400/", "coracle://n1:7400"] {
        cluster.client_builder().seeds([seed]).connect().await.expect(seed);
    }
    let refused = cluster.client_builder().seeds(["https://n1:7400"]).connect_lazy();
    assert_eq!(refused.err().map(|error| error.kind()), Some(ErrorKind::InvalidArgument));
}
