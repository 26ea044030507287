//! Serves the in-memory cluster on loopback ports, so that other processes can use it.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use coracle_client::net::Net;
use coracle_client::testing::{FakeCluster, address};
use tokio::io::copy_bidirectional;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// An in-memory cluster with a port for each node. Dropping it closes them.
pub(super) struct MemoryCluster {
    pub(super) fake: FakeCluster,
    /// The port of each node, by its advertised address.
    pub(super) address_map: BTreeMap<String, String>,
    _tasks: JoinSet<()>,
}

impl MemoryCluster {
    pub(super) async fn start() -> Result<MemoryCluster, String> {
        let fake = FakeCluster::start();
        let (mut address_map, mut tasks) = (BTreeMap::new(), JoinSet::new());
        for node in fake.nodes().into_iter().map(address) {
            let failed = |error: std::io::Error| format!("a port for {node}: {error}");
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(failed)?;
            address_map.insert(node.clone(), listener.local_addr().map_err(failed)?.to_string());
            tasks.spawn(accept(listener, fake.clone(), node));
        }
        Ok(MemoryCluster { fake, address_map, _tasks: tasks })
    }

    /// Makes every follower lag.
    pub(super) fn set_lag(&self, lag: Duration) {
        for node in self.fake.nodes() {
            self.fake.hold_back(node, lag);
        }
    }
}

async fn accept(listener: TcpListener, fake: FakeCluster, node: String) {
    let mut connections = JoinSet::new();
    while let Ok((mut near, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        let connecting = fake.connect(&node);
        connections.spawn(async move {
            // After an error, the client sees its connection close.
            let Ok(mut far) = connecting.await else { return };
            let _ = near.set_nodelay(true);
            let _ = copy_bidirectional(&mut near, &mut far).await;
        });
    }
}

#[cfg(test)]
mod tests {
    use coracle_client::Client;

    use super::*;

    #[tokio::test]
    async fn a_client_reaches_the_cluster_through_its_ports() {
        let memory = MemoryCluster::start().await.unwrap();
        let builder = Client::builder().seeds(memory.address_map.keys().cloned());
        let outside = builder.address_map(memory.address_map.clone()).connect().await.unwrap();
        outside.put("k", "v").await.unwrap();
        let entry = memory.fake.client().await.get("k").await.unwrap();
        assert_eq!(entry.unwrap().value, "v");
    }
}
