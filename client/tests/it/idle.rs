//! Tests when clients reconnect after a break, and calls that begin with an old map.

use std::time::Duration;

use coracle_client::testing::FakeCluster;
use coracle_client::{Client, EntityRule, Operation};
use tokio::time::sleep;

use crate::harness::start;

const CLIENTS: usize = 20;
/// Longer than a client needs to become idle, and than its longest wait.
const LONG: Duration = Duration::from_secs(21);
/// Enough to reconnect without a wait.
const MOMENT: Duration = Duration::from_millis(50);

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

#[tokio::test(start_paused = true)]
async fn a_transaction_fetches_the_map_before_it_asks_for_the_upgrade() {
    let cluster = start(3, 4);
    let newest = cluster.client().await.admin().upgrade().await.unwrap().active_version;
    cluster.set_active_version(3);
    let client = cluster.client().await;
    cluster.hold_map();
    cluster.set_active_version(newest);
    let batch = client.batch([Operation::put("a", "x"), Operation::put("b", "x")]);
    assert!(batch.await.unwrap().applied.is_some());
}
