//! Tests which cluster a node without one joins.

use std::time::Duration;

use coracle_proto::v1;
use coracle_proto::v1::admin_service_client::AdminServiceClient;
use coracle_server::node::Node;
use coracle_storage_env::fs::faulty::FaultyFs;

use crate::backup_harness::until;
use crate::node_pods::Pods;

const THREE: (&str, &str) = ("cluster.bootstrap_expect", "3");
const USUAL: (&str, &str) = ("cluster.bootstrap_expect", "0");
const ONLY_ITSELF: (&str, &str) = ("cluster.join", "pod-2.test:7500");
/// Several times what a node needs to meet a member and join.
const JOIN_TIME: Duration = Duration::from_secs(3);

async fn joined(node: &Node) -> String {
    until("the node joins", || node.map()).await.to_proto().cluster_id
}

async fn stays_out(node: &Node) {
    tokio::time::sleep(JOIN_TIME).await;
    assert_eq!(node.status().cluster_id, "");
}

/// Forms a cluster of three, and returns its nodes.
async fn form(pods: &Pods) -> Vec<Node> {
    let mut nodes = Vec::new();
    for pod in 0..3 {
        nodes.push(pods.start(pod, THREE).await.unwrap());
    }
    for node in &nodes {
        let is_formed = || node.map().filter(|map| map.all_shards().all(|shard| !shard.forming));
        until("the cluster forms", is_formed).await;
    }
    nodes
}

async fn stop(pods: &Pods, nodes: &[Node]) {
    for (pod, node) in nodes.iter().enumerate() {
        pods.stop(pod, node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_at_a_dead_members_address_joins_only_if_added() {
    let mut pods = Pods::new(3);
    let mut nodes = form(&pods).await;
    let old = joined(&nodes[0]).await;
    for is_added in [false, true] {
        pods.stop(2, &nodes[2]).await;
        pods.volumes[2] = FaultyFs::new(9);
        nodes[2] = pods.start(2, ONLY_ITSELF).await.unwrap();
        // A member that starts also dials the address as one of its seeds.
        pods.stop(1, &nodes[1]).await;
        nodes[1] = pods.start(1, USUAL).await.unwrap();
        stays_out(&nodes[2]).await;
        if is_added {
            pods.write(0).await;
            let mut admin = AdminServiceClient::connect(pods.url(0)).await.unwrap();
            let add = v1::AddNodeRequest { peer_address: ONLY_ITSELF.1.to_owned() };
            // On a busy machine, the node joins only after the answer.
            if let Ok(added) = admin.add_node(add).await {
                assert_eq!(added.into_inner().node.unwrap().id, 4, "n3 is the dead member");
            }
        } else {
            let claim = nodes[2].status().claim.expect("the members dial it");
            assert_eq!((&claim.cluster_id, claim.is_joining), (&old, false));
            // No member dials this node, but its cluster would include the claimed one.
            let first_seed = ("cluster.join", "pod-3.test:7500,pod-2.test:7500");
            let automatic = [first_seed, ("cluster.bootstrap_expect", "2")];
            nodes.push(pods.start_with(3, &automatic).await.unwrap());
            until("they meet", || (nodes[3].status().peers.len() == 1).then_some(())).await;
            stays_out(&nodes[3]).await;
            let init = v1::InitRequest { nodes: 1, ..Default::default() };
            for pod in [2, 3] {
                let mut admin = AdminServiceClient::connect(pods.url(pod)).await.unwrap();
                let refused = admin.init(init.clone()).await.unwrap_err();
                assert!(refused.message().contains("node add pod-2.test:7500"), "{refused}");
            }
            pods.stop(3, &nodes.remove(3)).await;
            let mut admin = AdminServiceClient::connect(pods.url(2)).await.unwrap();
            admin.init(v1::InitRequest { force: true, ..init }).await.unwrap();
        }
        assert_eq!(joined(&nodes[2]).await == old, is_added);
    }
    stop(&pods, &nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_node_joins_an_encrypted_cluster_only_if_allowed() {
    let mut pods = Pods::new(3);
    pods.with_key = vec![0, 1, 2];
    let mut nodes = form(&pods).await;
    let refused = pods.start(3, USUAL).await.unwrap();
    stays_out(&refused).await;
    pods.stop(3, &refused).await;

    // The refusal has left its directory new.
    pods.with_key.push(3);
    nodes.push(pods.start(3, USUAL).await.unwrap());
    joined(&nodes[3]).await;
    assert_ne!(nodes[3].status().storage_key_id, "");

    nodes.push(pods.start(4, ("storage.allow_unencrypted", "true")).await.unwrap());
    joined(&nodes[4]).await;
    stop(&pods, &nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_node_joins_a_mixed_cluster() {
    let mut pods = Pods::new(3);
    pods.with_key = vec![0, 1];
    let mut nodes = form(&pods).await;
    nodes.push(pods.start(3, USUAL).await.unwrap());
    joined(&nodes[3]).await;
    // Only addresses that fail this get the plain text of the check for mistaken seeds.
    assert!(nodes[3].is_peer_address("pod-0.test:7500", JOIN_TIME).await);
    assert!(!nodes[3].is_peer_address("pod-0.test:7400", JOIN_TIME / 10).await);
    stop(&pods, &nodes).await;
}
