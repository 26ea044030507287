//! Tests when clients ping, close silent connections and reconnect, and calls that begin with an old map.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use coracle_client::net::{Connecting, Net, Stream};
use coracle_client::testing::{Act, FakeCluster};
use coracle_client::{Client, EntityRule};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, duplex, split};
use tokio::time::{sleep, timeout};

use crate::harness::{N1, start};

const CLIENTS: usize = 20;
/// Longer than a client needs to become idle, and than its longest wait.
const LONG: Duration = Duration::from_secs(21);
/// Enough to reconnect without a wait.
const MOMENT: Duration = Duration::from_millis(50);
/// Silence after which a connection with a call is closed.
const SILENCE: Duration = Duration::from_secs(2);

/// A cluster of one node, which counts what a client does with its connections.
struct CountingNet {
    cluster: FakeCluster,
    writes: Arc<AtomicUsize>,
    closes: Arc<AtomicUsize>,
}

impl Net for CountingNet {
    fn connect(&self, address: &str) -> Connecting {
        let connecting = self.cluster.connect(address);
        let (writes, closes) = (self.writes.clone(), self.closes.clone());
        Box::pin(async move {
            let (mut from_node, mut to_node) = split(connecting.await?);
            let (client, relay) = duplex(4_096);
            let (mut from_client, mut to_client) = split(relay);
            tokio::spawn(async move { copy(&mut from_node, &mut to_client).await });
            tokio::spawn(async move {
                let mut bytes = Vec::with_capacity(4_096);
                while from_client.read_buf(&mut bytes).await.is_ok_and(|len| len > 0) {
                    writes.fetch_add(1, Ordering::Relaxed);
                    to_node.write_all(&bytes).await.expect("the node keeps the connection");
                    bytes.clear();
                }
                closes.fetch_add(1, Ordering::Relaxed);
            });
            Ok(Box::new(client) as Box<dyn Stream>)
        })
    }
}

/// Returns an idle client with an open pipeline, whose attempts outlast [`SILENCE`].
async fn counted_client() -> (Arc<CountingNet>, Client) {
    let (writes, closes) = Default::default();
    let net = Arc::new(CountingNet { cluster: start(1, 1), writes, closes });
    let builder = net.cluster.client_builder().net(net.clone()).attempt_timeout(LONG);
    let client = builder.connect().await.expect("a client");
    client.put("k", "v").await.expect("a put");
    sleep(LONG).await;
    (net, client)
}

async fn idle_clients(cluster: &FakeCluster) -> Vec<Client> {
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        clients.push(cluster.client().await);
    }
    sleep(LONG).await;
    clients
}

/// Breaks all connections and changes the map.
async fn cut_and_change(cluster: &FakeCluster) {
    cluster.nodes().into_iter().for_each(|node| cluster.cut(node));
    sleep(MOMENT).await;
    cluster.create_keyspace("new", EntityRule::Delimiter(b'/'));
    sleep(MOMENT).await;
}

fn has_new_map(client: &Client) -> bool {
    client.admin().cached_map().keyspaces.iter().any(|it| it.name == "new")
}

#[tokio::test(start_paused = true)]
async fn an_idle_client_pings_every_ten_seconds() {
    let (net, _client) = counted_client().await;
    net.writes.store(0, Ordering::Relaxed);
    sleep(Duration::from_secs(60)).await;
    assert_eq!((net.writes.load(Ordering::Relaxed), net.cluster.connections()), (6, 1));
    net.cluster.freeze(N1);
    sleep(Duration::from_secs(11)).await;
    assert_eq!(net.closes.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn a_call_closes_a_silent_connection_even_if_its_caller_gives_up() {
    for is_admin in [false, true] {
        let (net, client) = counted_client().await;
        net.cluster.freeze(N1);
        let gave_up = match is_admin {
            true => timeout(MOMENT, client.admin().upgrade()).await.is_err(),
            false => timeout(MOMENT, client.put("k", "v")).await.is_err(),
        };
        assert!(gave_up);
        sleep(SILENCE).await;
        assert_eq!(net.closes.load(Ordering::Relaxed), 1, "admin: {is_admin}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_call_keeps_its_connection_until_the_node_is_silent() {
    let (net, client) = counted_client().await;
    net.cluster.script(N1, [Act::Delay(LONG)]);
    let put = tokio::spawn(client.put("k", "v").timeout(LONG).into_future());
    sleep(2 * SILENCE).await;
    assert_eq!(net.closes.load(Ordering::Relaxed), 0);
    net.cluster.freeze(N1);
    sleep(SILENCE + MOMENT).await;
    assert_eq!(net.closes.load(Ordering::Relaxed), 1);
    put.abort();
}

#[tokio::test(start_paused = true)]
async fn idle_clients_reconnect_over_several_seconds() {
    let cluster = start(3, 4);
    let clients = idle_clients(&cluster).await;
    cut_and_change(&cluster).await;
    let early = clients.iter().filter(|it| has_new_map(it)).count();
    assert!(early < CLIENTS / 4, "{early} clients have reconnected at once");
    sleep(LONG).await;
    assert!(clients.iter().all(has_new_map));
}

#[tokio::test(start_paused = true)]
async fn a_call_makes_an_idle_client_reconnect() {
    let cluster = start(3, 4);
    let clients = idle_clients(&cluster).await;
    cut_and_change(&cluster).await;
    for client in &clients {
        client.put("k", "v").await.unwrap();
    }
    sleep(MOMENT).await;
    assert!(clients.iter().all(has_new_map));
}
