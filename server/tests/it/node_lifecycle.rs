//! Tests an in-process node from start to shutdown: its health reports, and how it drains clients.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_backup::MemoryBuckets;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use coracle_proto::v1::admin_service_client::AdminServiceClient;
use coracle_proto::v1::cluster_service_client::ClusterServiceClient;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_server::node::{Node, NodeParts};
use coracle_server_base::clock::RealClock;
use coracle_server_base::config::{Config, Sources};
use coracle_server_base::identity::Locking;
use coracle_server_base::net::{QUIET_PORTS, RealNet, free_addresses};
use coracle_storage::state::MapEngines;
use coracle_storage_env::fs::faulty::FaultyFs;
use coracle_storage_env::testing::{self, eventually};
use coracle_storage_env::{Fs, RealExec};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::backup_harness::until;
use crate::hooked_fs::{FsCall, hooked};
use crate::node_pods::Pods;
use crate::service_harness::{get, put};

const LONG: Duration = Duration::from_secs(20);
/// HTTP/2's initial window. A value of this size waits until the previous one is read.
const WINDOW: u32 = 65_535;

/// The state that outlives a node's process.
struct Machine {
    files: FaultyFs,
    client: SocketAddr,
    peer: SocketAddr,
    http: SocketAddr,
}

impl Machine {
    fn new() -> Machine {
        let localhost = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let free = free_addresses(localhost, QUIET_PORTS, 3, &mut rand::rng()).unwrap();
        Machine { files: FaultyFs::new(7), client: free[0], peer: free[1], http: free[2] }
    }

    fn parts(&self) -> NodeParts {
        let set = [
            ("node.data_dir", "/data".to_owned()),
            ("listen.client", self.client.to_string()),
            ("listen.peer", self.peer.to_string()),
            ("listen.http", self.http.to_string()),
            ("storage.log_segment_bytes", "1MiB".to_owned()),
            ("storage.log_bytes_target", "4MiB".to_owned()),
            ("storage.disk_reserve_bytes", "64MiB".to_owned()),
        ];
        let set = set.map(|(key, value)| (key.to_owned(), value)).to_vec();
        let fs = Arc::new(self.files.clone());
        NodeParts {
            config: Config::load(&Sources { set, ..Sources::default() }).unwrap(),
            net: Arc::new(RealNet),
            fs: fs.clone(),
            engines: Arc::new(MapEngines::new(fs)),
            at_rest: Default::default(),
            buckets: Arc::new(MemoryBuckets::default()),
            exec: Arc::new(RealExec::new(Handle::current(), 8)),
            clock: Arc::new(RealClock),
            locking: Locking::None,
            seed: 7,
            on_fatal: Arc::new(|why| panic!("{why}")),
        }
    }

    /// Starts a single-node cluster.
    async fn start(&self) -> Node {
        let node = Node::start(self.parts()).await.unwrap();
        let init = v1::InitRequest { shards: 1, replicas: 1, nodes: 1, ..Default::default() };
        AdminServiceClient::new(self.channel().await).init(init).await.unwrap();
        node
    }

    async fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.client)).unwrap();
        endpoint.initial_stream_window_size(WINDOW).connect().await.unwrap()
    }

    /// Returns the status line and body of an HTTP response.
    async fn ask(&self, path: &str) -> Option<(String, String)> {
        let mut stream = TcpStream::connect(self.http).await.ok()?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await.ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.ok()?;
        let (head, body) = answer.split_once("\r\n\r\n")?;
        Some((head.lines().next()?.to_owned(), body.to_owned()))
    }

    /// Polls a path until the body contains `holds`; returns the status.
    async fn until(&self, path: &str, holds: &str) -> String {
        eventually(LONG, Duration::from_millis(5), async || match self.ask(path).await {
            Some((status, body)) if body.contains(holds) => Ok(status),
            answer => Err(format!("{path}: not {holds:?} but {answer:?}")),
        })
        .await
    }
}

const OK: &str = "HTTP/1.0 200 OK";
const UNAVAILABLE: &str = "HTTP/1.0 503 Service Unavailable";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_stays_ready_and_log_replay_stays_live() {
    let machine = Machine::new();
    let node = machine.start().await;
    assert_eq!(machine.until("/readyz?verbose", "[+] disk: enough free space").await, OK);
    machine.files.set_capacity(machine.files.used_bytes() + (32 << 20));
    assert_eq!(machine.until("/readyz?verbose", "[+] disk: under its reserve").await, OK);
    assert_eq!(machine.until("/livez", "").await, OK);
    node.stop().await;

    let reads_slowly = Arc::new(AtomicBool::new(true));
    let slow = reads_slowly.clone();
    machine.files.set_hook(Some(Arc::new(move |_, path| {
        while path.starts_with("/data/log") && slow.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(1));
        }
    })));
    let (runtime, parts) = (Handle::current(), machine.parts());
    let starting = std::thread::spawn(move || runtime.block_on(Node::start(parts)));
    assert_eq!(machine.until("/livez", "live").await, OK);
    assert_eq!(machine.until("/readyz", "[-] joined").await, UNAVAILABLE);
    assert_eq!(machine.until("/readyz?strict", "[-] strict").await, UNAVAILABLE);
    let channel = machine.channel().await;
    let mut health = HealthClient::new(channel.clone());
    let (yes, no) = (1, 2);
    for (service, answer) in [("", yes), ("liveness", yes), ("readiness", no)] {
        let request = HealthCheckRequest { service: service.to_owned() };
        assert_eq!(health.check(request).await.unwrap().into_inner().status, answer, "{service:?}");
    }
    let refused = KvServiceClient::new(channel.clone()).get(get("k")).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::Unavailable, "another node may serve: {refused}");
    let map = ClusterServiceClient::new(channel.clone()).get_map(v1::GetMapRequest {}).await;
    let refused = Fault::from_status(&map.unwrap_err()).reason;
    assert_eq!(refused, Reason::NotLeader, "clients ask another node");
    assert!(!starting.is_finished());

    reads_slowly.store(false, Ordering::SeqCst);
    let node = starting.join().unwrap().unwrap();
    assert_eq!(machine.until("/readyz?verbose", "[+] caught up").await, OK);
    assert_eq!(machine.until("/readyz?strict&verbose", "[+] strict").await, OK);
    KvServiceClient::new(channel).get(get("k")).await.expect("on the same connection");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_with_an_empty_volume_is_not_strictly_ready_until_it_has_the_voters() {
    let (mut pods, setting) = (Pods::new(1), ("node.zone", "a"));
    let probed =
        |node: &Node| Machine { http: node.addresses().http.parse().unwrap(), ..Machine::new() };
    let mut nodes = Vec::new();
    for pod in 0..3 {
        nodes.push(pods.start(pod, setting).await.unwrap());
    }
    until("the nodes meet", || (nodes[0].status().peers.len() == 2).then_some(())).await;
    assert_eq!(probed(&nodes[0]).until("/readyz?strict", "[-] strict").await, UNAVAILABLE);
    let init = v1::InitRequest { shards: 1, replicas: 3, nodes: 3, ..Default::default() };
    AdminServiceClient::connect(pods.url(0)).await.unwrap().init(init).await.unwrap();
    for node in &nodes {
        probed(node).until("/readyz?strict&verbose", "[+] strict").await;
    }

    pods.stop(2, &nodes[2]).await;
    pods.volumes[2] = FaultyFs::new(9);
    nodes[2] = pods.start(2, setting).await.unwrap();
    let empty = probed(&nodes[2]);
    assert_eq!(empty.until("/readyz?strict", "have not been replaced yet").await, UNAVAILABLE);
    assert_eq!(empty.until("/readyz?strict&verbose", "[+] strict").await, OK);
    let map = nodes[2].map().unwrap();
    assert!(map.all_shards().all(|shard| shard.voters().any(|voter| voter.node.0 == 4)));
    for (pod, node) in nodes.iter().enumerate() {
        pods.stop(pod, node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_off_node_is_not_ready_but_the_last_one_running_is() {
    let (pods, mut nodes) = (Pods::new(1), Vec::new());
    for pod in 0..3 {
        nodes.push(pods.start(pod, ("test.fault_injection", "true")).await.unwrap());
    }
    until("the nodes meet", || (nodes[0].status().peers.len() == 2).then_some(())).await;
    let mut admin = AdminServiceClient::connect(pods.url(0)).await.unwrap();
    let init = v1::InitRequest { shards: 1, replicas: 3, nodes: 3, ..Default::default() };
    admin.init(init).await.unwrap();
    pods.write(0).await;
    let machine = Machine { http: nodes[0].addresses().http.parse().unwrap(), ..Machine::new() };
    machine.until("/readyz?strict&verbose", "[+] strict").await;

    let others = nodes[0].status().peers.iter().map(|peer| peer.node).collect();
    admin.inject_fault(v1::InjectFaultRequest { cut_from: others }).await.unwrap();
    assert_eq!(machine.until("/readyz", "[-] connected").await, UNAVAILABLE);
    assert_eq!(nodes[0].live(), Ok(()));
    let channel = Endpoint::from_shared(pods.url(0)).unwrap().connect().await.unwrap();
    let request = HealthCheckRequest { service: "coracle.v1.KvService".to_owned() };
    let mut changes = HealthClient::new(channel).watch(request).await.unwrap().into_inner();
    let mut becomes = async |status: i32| {
        let changed = async { while changes.message().await.unwrap().unwrap().status != status {} };
        tokio::time::timeout(LONG, changed).await.unwrap();
    };
    let (yes, no) = (1, 2);
    becomes(no).await;
    admin.inject_fault(v1::InjectFaultRequest::default()).await.unwrap();
    becomes(yes).await;

    for pod in [1, 2] {
        pods.stop(pod, &nodes[pod]).await;
    }
    // Longer than a cut takes to fail the probe.
    let deadline = Instant::now() + Duration::from_secs(3);
    while Instant::now() < deadline {
        assert_eq!(machine.until("/readyz", "").await, OK);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    pods.stop(0, &nodes[0]).await;
}

/// A failing liveness probe would cause a restart loop, because a restart frees no space.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_waiting_for_disk_space_stays_live() {
    let machine = Machine::new();
    let node = machine.start().await;
    let host = node.host().unwrap();
    machine.files.fail_writes_as_full(u64::MAX);
    testing::until("the host is unhealthy", || !host.healthy()).await;
    assert_eq!(machine.until("/livez", "").await, OK);
    machine.files.fail_writes_as_full(0);
    testing::until("the host is healthy", || host.healthy()).await;
    node.stop().await;
}

/// A restart would not bring the other nodes back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_a_quorum_stays_live() {
    let pods = Pods::new(2);
    let mut nodes = Vec::new();
    for pod in 0..2 {
        nodes.push(pods.start(pod, ("node.zone", "a")).await.unwrap());
    }
    until("the nodes meet", || nodes[0].status().peers.pop()).await;
    let init = v1::InitRequest { shards: 1, replicas: 2, nodes: 2, ..Default::default() };
    AdminServiceClient::connect(pods.url(0)).await.unwrap().init(init).await.unwrap();
    pods.write(0).await;
    pods.stop(1, &nodes[1]).await;
    let mut kv = KvServiceClient::connect(pods.url(0)).await.unwrap();
    // Longer than an election, and than the time after which a disk counts as stalled.
    let deadline = Instant::now() + Duration::from_millis(1_500);
    while Instant::now() < deadline {
        let write = tokio::time::timeout(Duration::from_millis(50), kv.put(put("k", "w"))).await;
        assert!(!matches!(write, Ok(Ok(_))), "there is no quorum");
        assert_eq!(nodes[0].live(), Ok(()));
    }
    pods.stop(0, &nodes[0]).await;
}

/// A client that is refused on its only connection has no other node to try.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_node_serves_open_connections() {
    const KEYS: usize = 6;
    let machine = Machine::new();
    let node = Arc::new(machine.start().await);
    let mut kv = KvServiceClient::new(machine.channel().await);
    for number in 0..KEYS {
        kv.put(put(&format!("k{number}"), &"v".repeat(WINDOW as usize))).await.unwrap();
    }
    // Each key is a page.
    let request = v1::ScanRequest { page_bytes: 16 << 10, ..Default::default() };
    let mut open = kv.scan(request.clone()).await.unwrap().into_inner();
    let mut found = open.message().await.unwrap().unwrap().entries.len();
    let stops = node.clone();
    let stopping = tokio::spawn(async move { stops.drain_and_stop(Instant::now() + LONG).await });
    let deadline = Instant::now() + LONG;
    while TcpStream::connect(machine.client).await.is_ok() {
        assert!(Instant::now() < deadline, "the node still listens");
    }
    let mut late = kv.scan(request).await.expect("a late scan is served").into_inner();
    for pages in [&mut open, &mut late] {
        while let Some(page) = pages.message().await.expect("the scan continues") {
            found += page.entries.len();
        }
    }
    assert_eq!(found, 2 * KEYS);
    drop((open, late));
    stopping.await.unwrap();
}

/// Returns a file system whose free space has no answer while `hangs` is set. After [`LONG`] it
/// clears the flag, so that a frozen node fails its test.
fn hanging_space(disk: FaultyFs, hangs: Arc<AtomicBool>) -> Arc<dyn Fs> {
    hooked(disk, move |call, _| {
        let began = Instant::now();
        while matches!(call, FsCall::Space) && hangs.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(5));
            hangs.fetch_and(began.elapsed() < LONG, Ordering::SeqCst);
        }
        Ok(())
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn node_stays_live_while_the_free_space_has_no_answer() {
    let machine = Machine::new();
    machine.start().await.stop().await;
    let hangs = Arc::new(AtomicBool::new(false));
    let fs = hanging_space(machine.files.clone(), hangs.clone());
    let engines = Arc::new(MapEngines::new(fs.clone()));
    let node = Node::start(NodeParts { fs, engines, ..machine.parts() }).await.unwrap();
    assert_eq!(machine.until("/readyz?verbose", "[+] caught up").await, OK);
    hangs.store(true, Ordering::SeqCst);
    // The log's purge asks once a second.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    assert_eq!(machine.until("/livez", "").await, OK);
    machine.until("/readyz?verbose", "[+] disk: enough free space").await;
    assert!(hangs.swap(false, Ordering::SeqCst), "the node was frozen");
    node.stop().await;
}
