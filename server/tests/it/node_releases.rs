//! Tests which versions start beside each other, and that nodes report the versions that run.

use std::path::Path;

use coracle_proto::v1;
use coracle_proto::v1::admin_service_client::AdminServiceClient;
use coracle_server::node::Node;
use coracle_storage_env::Fs;

use crate::backup_harness::until;
use crate::node_pods::Pods;

async fn start(pods: &Pods, pod: usize, version: &str) -> Result<Node, String> {
    pods.start(pod, ("test.version", version)).await
}

/// Waits until `node` reports these versions in the shard map, and for its connected peers.
async fn expect_versions(node: &Node, in_map: &[&str], of_peers: &[&str]) {
    until("the versions are reported", || {
        let nodes = node.map()?.to_proto().nodes.into_iter();
        let recorded: Vec<String> = nodes.map(|node| node.version).collect();
        let peers = node.status().peers.into_iter().filter(|peer| peer.connected);
        let running: Vec<String> = peers.map(|peer| peer.version).collect();
        (recorded == in_map && running == of_peers).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_nodes_are_at_most_one_minor_version_apart() {
    let pods = Pods::new(1);
    let first = start(&pods, 0, "0.4.0").await.unwrap();
    let second = start(&pods, 1, "0.5.0").await.unwrap();
    until("the nodes meet", || first.status().peers.pop()).await;
    let init = v1::InitRequest { shards: 1, replicas: 1, nodes: 2, ..Default::default() };
    AdminServiceClient::connect(pods.url(0)).await.unwrap().init(init).await.unwrap();
    expect_versions(&first, &["0.4.0", "0.5.0"], &["0.5.0"]).await;

    // The directory allows 0.6, but the other node does not.
    pods.stop(1, &second).await;
    let before = pods.volumes[1].fork();
    let refused = start(&pods, 1, "0.6.0").await.err().unwrap();
    assert!(refused.starts_with("n1 at pod-0.test:7500 runs version 0.4.0"), "{refused}");
    assert!(refused.contains("Install 0.5 first"), "{refused}");
    for name in ["/data/IDENTITY", "/data/VERSION"] {
        let read = |fs: &dyn Fs| coracle_storage_env::fs::read_file(fs, Path::new(name)).unwrap();
        assert_eq!(read(&pods.volumes[1]), read(&before), "{name}");
    }
    let second = start(&pods, 1, "0.5.1").await.unwrap();
    expect_versions(&first, &["0.4.0", "0.5.1"], &["0.5.1"]).await;

    // A new node that suits its seed learns of the other node from it.
    let refused = start(&pods, 2, "0.3.0").await.err().unwrap();
    assert!(refused.contains("runs version 0.5.1") && refused.contains("Install 0.4"), "{refused}");
    assert!(!pods.volumes[2].exists(Path::new("/data")));
    pods.write(1).await;

    pods.stop(0, &first).await;
    pods.stop(1, &second).await;
    let refused = start(&pods, 1, "0.3.0").await.err().unwrap();
    assert!(refused.contains("was last used by version 0.5.1"), "{refused}");

    // The first node misses an upgrade and returns. The other can still restart, but not upgrade.
    let second = start(&pods, 1, "0.6.0").await.unwrap();
    pods.stop(1, &second).await;
    let first = start(&pods, 0, "0.4.0").await.unwrap();
    let second = start(&pods, 1, "0.6.0").await.unwrap();
    pods.stop(1, &second).await;
    let refused = start(&pods, 1, "0.7.0").await.err().unwrap();
    assert!(refused.contains("runs version 0.4.0"), "{refused}");

    // A cluster that is down skips releases, whatever its map says about them.
    pods.stop(0, &first).await;
    let first = start(&pods, 0, "0.9.0").await.unwrap();
    let second = start(&pods, 1, "0.9.0").await.unwrap();
    expect_versions(&first, &["0.9.0", "0.9.0"], &["0.9.0"]).await;
    pods.write(1).await;
    pods.stop(0, &first).await;
    pods.stop(1, &second).await;
}
