//! Tests `cluster.bootstrap_expect` on whole nodes. The rules are tested beside their code, in
//! `node/auto_init/survey.rs`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::peer::KnownNode;
use coracle_proto::v1;
use coracle_proto::v1::admin_service_client::AdminServiceClient;
use coracle_server::node::Node;
use coracle_server::node::data_dir::DataDir;
use coracle_server_base::identity::Locking;
use coracle_server_control::store_new_plan;
use coracle_storage_env::Fs;
use coracle_storage_env::fs::faulty::FaultyFs;

use crate::backup_harness::until;
use crate::node_pods::Pods;

const THREE: (&str, &str) = ("cluster.bootstrap_expect", "3");
const ONE: (&str, &str) = ("cluster.bootstrap_expect", "1");
/// Longer than a first seed needs to decide on an init, which is 2.5 s.
const DECISION_TIME: Duration = Duration::from_millis(3_500);

/// Waits until the node knows a fully formed cluster, and returns its id.
async fn formed(node: &Node) -> String {
    let is_formed = || node.map().filter(|map| map.all_shards().all(|shard| !shard.forming));
    until("the cluster forms", is_formed).await.to_proto().cluster_id
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_seed_creates_one_cluster_and_never_a_second() {
    let mut pods = Pods::new(3);
    let mut nodes = Vec::new();
    // The first seed starts before the other names resolve.
    for pod in 0..3 {
        nodes.push(pods.start(pod, THREE).await.unwrap());
    }
    let cluster = formed(&nodes[0]).await;
    for (pod, node) in nodes.iter().enumerate() {
        assert_eq!(formed(node).await, cluster, "pod {pod}");
    }
    for (pod, node) in nodes.iter().enumerate() {
        pods.stop(pod, node).await;
    }

    // Three empty pods, among them the first seed, run while those with data are down.
    pods.volumes[0] = FaultyFs::new(9);
    let mut running = Vec::new();
    for pod in [0, 3, 4] {
        running.push((pod, pods.start(pod, THREE).await.unwrap()));
    }
    let first = &running[0].1;
    until("the empty pods meet", || (first.status().peers.len() == 2).then_some(())).await;
    tokio::time::sleep(DECISION_TIME).await;
    assert_eq!(first.status().cluster_id, "");
    assert!(!pods.volumes[0].exists(Path::new("/data/INIT")));

    // The others return at new addresses under their old names.
    for pod in [1, 2] {
        running.push((pod, pods.start(pod, THREE).await.unwrap()));
    }
    for (pod, node) in &running {
        assert_eq!(formed(node).await, cluster, "pod {pod}");
    }
    pods.write(0).await;
    for (pod, node) in &running {
        pods.stop(*pod, node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plan_from_before_a_crash_is_resumed() {
    const CLUSTER: &str = "01234567-89ab-4def-8123-456789abcdef";
    let pods = Pods::new(0);
    let volume = Arc::new(pods.volumes[0].clone());
    let data_dir = DataDir::open(volume, Path::new("/data"), Locking::None).unwrap();
    let planned = KnownNode {
        peer_address: "pod-0.test:7500".to_owned(),
        address: "pod-0.test:7400".to_owned(),
        zone: "default".to_owned(),
        ..Default::default()
    };
    store_new_plan(&*data_dir, vec![planned], (CLUSTER.to_owned(), 7)).unwrap();
    drop(data_dir);
    let node = pods.start(0, ONE).await.unwrap();
    assert_eq!(formed(&node).await, CLUSTER);
    pods.write(0).await;
    pods.stop(0, &node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manual_init_that_is_waiting_keeps_its_options() {
    let pods = Pods::new(1);
    let first = pods.start(0, ONE).await.unwrap();
    let mut admin = AdminServiceClient::connect(pods.url(0)).await.unwrap();
    let init = v1::InitRequest { shards: 2, replicas: 1, nodes: 2, ..Default::default() };
    let manual = async {
        // The node refuses the call until it has installed its admin service.
        while admin.node_status(v1::NodeStatusRequest::default()).await.is_err() {
            tokio::task::yield_now().await;
        }
        admin.init(init).await.unwrap();
    };
    let late = async {
        tokio::time::sleep(DECISION_TIME).await;
        pods.start(1, ONE).await.unwrap()
    };
    let ((), second) = tokio::join!(manual, late);
    assert_eq!(formed(&first).await, formed(&second).await);
    assert_eq!(first.map().unwrap().all_shards().count(), 3, "two shards and the meta group");
    pods.stop(0, &first).await;
    pods.stop(1, &second).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_node_forms_a_cluster_only_until_the_given_time() {
    let (late, early) = (Pods::new(1), Pods::new(1));
    let waiting = late.start_with(0, &[ONE, ("cluster.bootstrap_until", "1")]).await.unwrap();
    let forming =
        early.start_with(0, &[ONE, ("cluster.bootstrap_until", "4000000000")]).await.unwrap();
    formed(&forming).await;
    assert!(!late.volumes[0].exists(Path::new("/data/INIT")) && waiting.map().is_none());
    late.stop(0, &waiting).await;
    early.stop(0, &forming).await;
}
