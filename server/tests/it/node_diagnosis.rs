//! Tests the diagnosis service of in-process nodes: before `init`, in a cluster, and without a
//! quorum.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use coracle_backup::MemoryBuckets;
use coracle_proto::v1;
use coracle_proto::v1::admin_service_client::AdminServiceClient;
use coracle_proto::v1::diagnosis_service_client::DiagnosisServiceClient;
use coracle_server::node::{Node, NodeParts};
use coracle_server_base::clock::RealClock;
use coracle_server_base::config::{Config, Sources};
use coracle_server_base::identity::Locking;
use coracle_server_base::net::{QUIET_PORTS, RealNet, free_addresses};
use coracle_storage::state::MapEngines;
use coracle_storage_env::RealExec;
use coracle_storage_env::fs::faulty::FaultyFs;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};

const LONG: Duration = Duration::from_secs(20);

/// Starts a node on its client, peer and HTTP address.
async fn start(addresses: &[SocketAddr], seed: SocketAddr) -> Node {
    let set = [
        ("node.data_dir", "/data".to_owned()),
        ("listen.client", addresses[0].to_string()),
        ("listen.peer", addresses[1].to_string()),
        ("listen.http", addresses[2].to_string()),
        ("cluster.join", seed.to_string()),
        ("storage.log_segment_bytes", "1MiB".to_owned()),
        ("storage.log_bytes_target", "4MiB".to_owned()),
        ("storage.disk_reserve_bytes", "64MiB".to_owned()),
    ];
    let set = set.map(|(key, value)| (key.to_owned(), value)).to_vec();
    let fs = Arc::new(FaultyFs::new(7));
    let parts = NodeParts {
        config: Config::load(&Sources { set, ..Sources::default() }).unwrap(),
        net: Arc::new(RealNet),
        fs: fs.clone(),
        engines: Arc::new(MapEngines::new(fs)),
        at_rest: Default::default(),
        buckets: Arc::new(MemoryBuckets::default()),
        exec: Arc::new(RealExec::new(Handle::current(), 8)),
        clock: Arc::new(RealClock),
        locking: Locking::None,
        seed: addresses[0].port().into(),
        on_fatal: Arc::new(|why| panic!("{why}")),
    };
    Node::start(parts).await.unwrap()
}

/// Polls until the diagnosis has heard the given number of nodes.
async fn until_heard(
    client: &mut DiagnosisServiceClient<Channel>,
    nodes: u32,
) -> v1::DiagnoseResponse {
    let deadline = Instant::now() + LONG;
    loop {
        let response = client.diagnose(v1::DiagnoseRequest {}).await.unwrap().into_inner();
        if response.nodes_heard == nodes {
            return response;
        }
        assert!(Instant::now() < deadline, "not {nodes} nodes: {response:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn a_node_exports_its_problem_unasked() {
    let localhost = IpAddr::V4(Ipv4Addr::LOCALHOST);
    let free = free_addresses(localhost, QUIET_PORTS, 3, &mut rand::rng()).unwrap();
    let node = start(&free, free[1]).await;
    // Skips two rounds of the periodic diagnosis.
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(11)).await;
    tokio::time::resume();
    let endpoint = Endpoint::from_shared(format!("http://{}", free[0])).unwrap();
    let mut client = DiagnosisServiceClient::new(endpoint.connect().await.unwrap());
    let support = client.node_support(v1::NodeSupportRequest {}).await.unwrap().into_inner();
    assert!(support.metrics.contains("problem=\"not_initialized\""), "{}", support.metrics);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_diagnoses_before_init_and_without_a_quorum() {
    let localhost = IpAddr::V4(Ipv4Addr::LOCALHOST);
    let free = free_addresses(localhost, QUIET_PORTS, 9, &mut rand::rng()).unwrap();
    let mut nodes = Vec::new();
    for addresses in free.chunks(3) {
        nodes.push(start(addresses, free[1]).await);
    }
    let endpoint = Endpoint::from_shared(format!("http://{}", free[0])).unwrap();
    let channel = endpoint.connect().await.unwrap();
    let mut client = DiagnosisServiceClient::new(channel.clone());

    let before = client.diagnose(v1::DiagnoseRequest {}).await.unwrap().into_inner();
    assert_eq!(before.findings[0].problem, "not_initialized", "{before:?}");
    client.node_activity(v1::NodeActivityRequest {}).await.unwrap();
    let support = client.node_support(v1::NodeSupportRequest {}).await.unwrap().into_inner();
    assert!(support.settings.contains("data_dir = \"/data\""), "{}", support.settings);
    assert!(support.metrics.contains("\nprocess_start_time_seconds 1"), "{}", support.metrics);

    let init = v1::InitRequest { shards: 1, replicas: 3, nodes: 3, ..Default::default() };
    let mut admin = AdminServiceClient::new(channel);
    let created = admin.init(init).await.unwrap().into_inner();
    let all = until_heard(&mut client, 3).await;
    assert_eq!((all.cluster_id, all.nodes), (created.cluster_id, 3));
    assert_eq!(nodes[0].status().vitals.unwrap().disk_reserve_bytes, 64 << 20);
    for node in 1..=3 {
        let status = admin.node_status(v1::NodeStatusRequest { node }).await.unwrap().into_inner();
        assert_eq!(status.node.unwrap().id, node, "one node asks the others");
    }

    nodes[1].drain_and_stop(Instant::now() + LONG).await;
    nodes[2].stop().await;
    let peers = nodes[0].status().peers;
    let announced = peers.into_iter().filter(|peer| peer.stopping).map(|peer| peer.address);
    assert_eq!(announced.collect::<Vec<_>>(), [free[4].to_string()]);
    assert_eq!(until_heard(&mut client, 1).await.nodes, 3);
    nodes[0].stop().await;
}
