//! Tests the managed size on real nodes, and that requests do not depend on the controller.

use std::time::Duration;

use coracle_client::topology::{NodeId, Shard};
use coracle_server_base::net::http_get;

use super::{Fixture, MANY_SHARDS, until};

const TIMEOUT: Duration = Duration::from_secs(30);

impl Fixture {
    /// Waits until a node answers `GET /scale` with `status`, and returns the body.
    async fn scale_signal(&mut self, at: usize, status: u16) -> String {
        let (address, mut body) = (self.cluster.process(at).spec().ports.http, String::new());
        until(&format!("/scale answers {status}"), TIMEOUT, async || {
            let response = http_get(address, "/scale").await.expect("the node runs");
            body.clone_from(response.body());
            response.status() == status
        })
        .await;
        body
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_meta_quorum_the_size_is_withheld_and_requests_go_on() {
    let mut bench = Fixture::prepare_with_shards(5, MANY_SHARDS, &[]).await;
    (0..5).for_each(|at| bench.cluster.set(at, &format!("node.slot={at}")));
    bench.cluster.start(|_, _| {}).await.unwrap_or_else(|failure| panic!("{failure:?}"));
    bench.expect(&["rebalance", "set", "--automatic", "off"], 0).await;
    bench.expect(&["scale", "auto", "--min", "5", "--max", "8"], 0).await;
    let (status, _) = bench.expect(&["scale", "status"], 0).await;
    assert!(status.contains("5 to 8"), "{status}");
    for at in 0..5 {
        assert_eq!(bench.scale_signal(at, 200).await.trim(), r#"{"wanted":5,"target":5}"#);
    }

    let client = bench.cluster.client().clone();
    let map = client.admin().map().await.expect("the shard map");
    let meta: Vec<NodeId> = map.shards[0].replicas.iter().map(|it| it.node).collect();
    let [first, second, last] = meta[..] else { panic!("the meta group is on {meta:?}") };
    let is_on = |shard: &Shard, node| shard.replicas.iter().any(|it| it.node == node);
    let mut keys = Vec::new();
    for key in (0..32).map(|number| format!("k{number}")) {
        let id = client.get(key.clone()).read().await.expect("a healthy cluster").served.shard;
        let shard = map.shards.iter().find(|it| it.id == id).expect("a shard of the map");
        if !(is_on(shard, first) && is_on(shard, second)) {
            keys.push(key);
        }
    }
    assert!(!keys.is_empty(), "no shard keeps its majority");
    for node in [first, second] {
        let at = bench.cluster.find(node).unwrap();
        bench.kill(at).await;
    }
    bench.scale_signal(bench.cluster.find(last).unwrap(), 503).await;
    let created = bench.run_with(&["keyspace", "create", "new", "--timeout", "1s"], b"").await;
    assert!(matches!(created.status.code(), Some(5 | 6)), "{created:?}");
    for key in &keys {
        client.put(key.clone(), "v").await.expect("the shard has a majority");
        let entry = client.get(key.clone()).await.expect("the shard has a majority");
        assert_eq!(entry.expect("it was just written").value, "v");
    }
    // A new client has no map yet.
    bench.expect(&["put", &keys[0], "new"], 0).await;
    assert_eq!(bench.expect(&["get", &keys[0]], 0).await.0, "new");
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_removal_loses_no_write_once_the_nodes_return() {
    let mut bench = Fixture::prepare_with_shards(5, MANY_SHARDS, &[]).await;
    (0..5).for_each(|at| bench.cluster.set(at, &format!("node.slot={at}")));
    bench.cluster.start(|_, _| {}).await.unwrap_or_else(|failure| panic!("{failure:?}"));
    assert!(bench.scale_signal(0, 503).await.starts_with("no size is set"));
    let address = bench.cluster.process(0).spec().ports.http;
    until("the slots in use stand in for a size", TIMEOUT, async || {
        let response = http_get(address, "/scale?default=3").await.expect("the node runs");
        response.body().trim() == r#"{"wanted":5,"target":5}"#
    })
    .await;
    bench.expect(&["scale", "to", "5"], 0).await;
    let client = bench.cluster.client().clone();
    let keys: Vec<String> = (0..128).map(|number| format!("k{number}")).collect();
    for key in &keys {
        client.put(key.clone(), key.clone()).await.expect("a healthy cluster");
    }

    // A manifest without `replicas` leaves one pod, and the volumes of the others.
    let removed = [1, 2, 3, 4];
    for at in removed {
        bench.kill(at).await;
    }
    bench.scale_signal(0, 503).await;
    bench.cluster.restart(&removed).await.unwrap_or_else(|failure| panic!("{failure:?}"));

    assert_eq!(bench.scale_signal(0, 200).await.trim(), r#"{"wanted":5,"target":5}"#);
    for key in &keys {
        until(&format!("{key} is readable"), TIMEOUT, async || {
            let Ok(entry) = client.get(key.clone()).await else { return false };
            assert_eq!(entry.expect("its write was acknowledged").value, key.as_bytes());
            true
        })
        .await;
    }
    bench.stop().await;
}
