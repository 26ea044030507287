//! Tests a killed cluster whose directories are copied and started at other addresses. Catches
//! nodes that wait forever for each other's confirmation.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_backup::MemoryBuckets;
use coracle_proto::v1;
use coracle_proto::v1::admin_service_client::AdminServiceClient;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_server::node::{Node, NodeParts};
use coracle_server_base::clock::RealClock;
use coracle_server_base::config::{Config, Sources};
use coracle_server_base::identity::Locking;
use coracle_server_base::net::{QUIET_PORTS, RealNet, free_addresses};
use coracle_storage::state::MapEngines;
use coracle_storage_env::{RealExec, RealFs};
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::service_harness::{get, put};

const NODES: usize = 3;

/// A node's directory and addresses.
struct Location {
    dir: PathBuf,
    /// The client, peer and HTTP addresses.
    listens: [SocketAddr; 3],
}

impl Location {
    fn find(scratch: &Path, name: &str) -> Vec<Location> {
        let localhost = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let free = free_addresses(localhost, QUIET_PORTS, 3 * NODES, &mut rand::rng()).unwrap();
        let locations = free.chunks(3).zip(1..);
        locations
            .map(|(free, number)| Location {
                dir: scratch.join(format!("{name}-{number}")),
                listens: [free[0], free[1], free[2]],
            })
            .collect()
    }

    async fn start(&self, all: &[Location]) -> Node {
        let join: Vec<String> =
            all.iter().map(|location| location.listens[1].to_string()).collect();
        let set = [
            ("node.data_dir", self.dir.display().to_string()),
            ("listen.client", self.listens[0].to_string()),
            ("listen.peer", self.listens[1].to_string()),
            ("listen.http", self.listens[2].to_string()),
            ("cluster.join", join.join(",")),
            ("storage.log_segment_bytes", "1MiB".to_owned()),
            ("storage.log_bytes_target", "4MiB".to_owned()),
            ("storage.disk_reserve_bytes", "64MiB".to_owned()),
        ];
        let set = set.map(|(key, value)| (key.to_owned(), value)).to_vec();
        let parts = NodeParts {
            config: Config::load(&Sources { set, ..Sources::default() }).unwrap(),
            net: Arc::new(RealNet),
            fs: Arc::new(RealFs),
            engines: Arc::new(MapEngines::new(Arc::new(RealFs))),
            at_rest: Default::default(),
            buckets: Arc::new(MemoryBuckets::default()),
            exec: Arc::new(RealExec::new(Handle::current(), 8)),
            clock: Arc::new(RealClock),
            locking: Locking::Process,
            seed: rand::random(),
            on_fatal: Arc::new(|why| panic!("{why}")),
        };
        Node::start(parts).await.unwrap()
    }

    fn url(&self) -> String {
        format!("http://{}", self.listens[0])
    }

    /// Copies the directory to `to` as if its node had been killed rather than stopped.
    async fn kill_and_copy(&self, node: Node, to: &Location) {
        let starts = fs::read(self.dir.join("STARTS")).unwrap();
        node.stop().await;
        copy(&self.dir, &to.dir);
        fs::write(to.dir.join("STARTS"), starts).unwrap();
    }
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for file in fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        let to = to.join(file.file_name());
        match file.file_type().unwrap().is_dir() {
            true => copy(&file.path(), &to),
            false => drop(fs::copy(file.path(), to).unwrap()),
        }
    }
}

/// Waits until the node refuses a read with a message that contains `words`.
async fn wait_for_error(location: &Location, words: &str) {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let mut kv = KvServiceClient::connect(location.url()).await.unwrap();
        let refused = kv.get(get("k")).await.unwrap_err();
        if refused.message().contains(words) {
            return;
        }
        assert!(Instant::now() < deadline, "{refused}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_and_copied_cluster_serves_at_new_addresses() {
    let scratch = tempfile::tempdir().unwrap();
    let (here, elsewhere) =
        (Location::find(scratch.path(), "a"), Location::find(scratch.path(), "b"));
    let mut nodes = Vec::new();
    for location in &here {
        nodes.push(location.start(&here).await);
    }
    let init = v1::InitRequest { shards: 1, replicas: 3, nodes: 3, ..Default::default() };
    AdminServiceClient::connect(here[0].url()).await.unwrap().init(init).await.unwrap();
    KvServiceClient::connect(here[0].url()).await.unwrap().put(put("k", "v")).await.unwrap();
    for ((node, from), to) in nodes.into_iter().zip(&here).zip(&elsewhere) {
        from.kill_and_copy(node, to).await;
    }

    let mut nodes = Vec::new();
    for location in &elsewhere {
        let node = location.start(&elsewhere).await;
        let reasons = node.status().recovering;
        assert!(reasons.iter().any(|why| why.contains("is a copy")), "{reasons:?}");
        if nodes.is_empty() {
            wait_for_error(location, "is a copy").await;
            let mut admin = AdminServiceClient::connect(location.url()).await.unwrap();
            let list = v1::ListOperationsRequest::default();
            let refused = admin.list_operations(list).await.unwrap_err();
            assert!(refused.message().contains("is a copy"), "{refused}");
        }
        nodes.push(node);
    }
    let deadline = Instant::now() + Duration::from_secs(30);
    let mut kv = KvServiceClient::connect(elsewhere[0].url()).await.unwrap();
    while kv.get(get("k")).await.is_err() {
        let reasons = nodes.iter().map(|node| node.status().recovering).collect::<Vec<_>>();
        assert!(Instant::now() < deadline, "the cluster does not serve: {reasons:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let found = kv.get(get("k")).await.unwrap().into_inner();
    assert_eq!(found.entry.unwrap().value, "v");
    for node in nodes {
        assert_eq!(node.status().recovering, Vec::<String>::new(), "nothing was lost");
        node.stop().await;
    }
}
