//! Tests a full cluster restart in which one node starts slowly: the others serve without it.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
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
use coracle_storage::Error;
use coracle_storage::state::{Engine, Engines, MapEngines, OpenState, RowCache, View};
use coracle_storage_env::fs::faulty::FaultyFs;
use coracle_storage_env::{Fs, RealExec};
use tokio::runtime::Handle;
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::service_harness::put;

const LONG: Duration = Duration::from_secs(20);
const NODES: usize = 3;
const SHARDS: u32 = 8;
/// Enough keys to cover every shard.
const KEYS: usize = 64;

/// The state that outlives a node's process.
struct Machine {
    number: u64,
    files: FaultyFs,
    /// The client, peer and HTTP addresses.
    listens: [SocketAddr; 3],
}

/// Stores of which one blocks on open until released.
struct BlockedStores {
    stores: MapEngines,
    dir: PathBuf,
    holds: Arc<AtomicBool>,
}

impl Engines for BlockedStores {
    fn open(&self, dir: &Path, options: OpenState) -> Result<Arc<dyn Engine>, Error> {
        while dir == self.dir && self.holds.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.stores.open(dir, options)
    }

    fn open_checkpoint(&self, dir: &Path) -> Result<Box<dyn View>, Error> {
        self.stores.open_checkpoint(dir)
    }

    fn destroy(&self, dir: &Path) -> Result<(), Error> {
        self.stores.destroy(dir)
    }

    fn rows(&self) -> &Arc<RowCache> {
        self.stores.rows()
    }

    fn fs(&self) -> Arc<dyn Fs> {
        self.stores.fs()
    }
}

impl Machine {
    fn all() -> Vec<Machine> {
        let localhost = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let free = free_addresses(localhost, QUIET_PORTS, 3 * NODES, &mut rand::rng()).unwrap();
        let machine = |(free, number): (&[SocketAddr], u64)| Machine {
            number,
            files: FaultyFs::new(number),
            listens: [free[0], free[1], free[2]],
        };
        free.chunks(3).zip(1..).map(machine).collect()
    }

    fn parts(&self, all: &[Machine], engines: Arc<dyn Engines>) -> NodeParts {
        let join: Vec<String> = all.iter().map(|it| it.listens[1].to_string()).collect();
        let set = [
            ("node.data_dir", "/data".to_owned()),
            ("listen.client", self.listens[0].to_string()),
            ("listen.peer", self.listens[1].to_string()),
            ("listen.http", self.listens[2].to_string()),
            ("cluster.join", join.join(",")),
            ("storage.log_segment_bytes", "1MiB".to_owned()),
            ("storage.log_bytes_target", "4MiB".to_owned()),
            ("storage.disk_reserve_bytes", "64MiB".to_owned()),
        ];
        let set = set.map(|(key, value)| (key.to_owned(), value)).to_vec();
        NodeParts {
            config: Config::load(&Sources { set, ..Sources::default() }).unwrap(),
            net: Arc::new(RealNet),
            fs: Arc::new(self.files.clone()),
            engines,
            at_rest: Default::default(),
            buckets: Arc::new(MemoryBuckets::default()),
            exec: Arc::new(RealExec::new(Handle::current(), 8)),
            clock: Arc::new(RealClock),
            locking: Locking::None,
            seed: self.number,
            on_fatal: Arc::new(|why| panic!("{why}")),
        }
    }

    fn stores(&self) -> MapEngines {
        MapEngines::new(Arc::new(self.files.clone()))
    }

    async fn start(&self, all: &[Machine]) -> Node {
        Node::start(self.parts(all, Arc::new(self.stores()))).await.unwrap()
    }

    fn url(&self) -> String {
        format!("http://{}", self.listens[0])
    }
}

/// Writes to every shard, retrying until it succeeds.
async fn write(kv: &mut KvServiceClient<Channel>, value: &str) {
    let deadline = Instant::now() + LONG;
    for key in (0..KEYS).map(|number| format!("k{number}")) {
        while let Err(refused) = kv.put(put(&key, value)).await {
            assert!(Instant::now() < deadline, "{key}: {refused}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_leads_nothing_before_it_can_serve() {
    let machines = Machine::all();
    let mut nodes = Vec::new();
    for machine in &machines {
        nodes.push(machine.start(&machines).await);
    }
    let init = v1::InitRequest { shards: SHARDS, replicas: 3, nodes: 3, ..Default::default() };
    AdminServiceClient::connect(machines[0].url()).await.unwrap().init(init).await.unwrap();
    write(&mut KvServiceClient::connect(machines[1].url()).await.unwrap(), "before").await;
    for node in nodes {
        node.stop().await;
    }

    let slow = &machines[0];
    let shards = Path::new("/data/shards");
    let last = slow.files.read_dir(shards).unwrap().into_iter().max().unwrap();
    let holds = Arc::new(AtomicBool::new(true));
    let held =
        BlockedStores { stores: slow.stores(), dir: shards.join(last), holds: holds.clone() };
    let (runtime, parts) = (Handle::current(), slow.parts(&machines, Arc::new(held)));
    let starting = std::thread::spawn(move || runtime.block_on(Node::start(parts)));
    // By then the node has opened its other stores and could have campaigned.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let others = [machines[1].start(&machines).await, machines[2].start(&machines).await];
    write(&mut KvServiceClient::connect(machines[1].url()).await.unwrap(), "behind").await;
    assert!(!starting.is_finished());
    holds.store(false, Ordering::SeqCst);
    starting.join().unwrap().unwrap().stop().await;
    for node in others {
        node.stop().await;
    }
}
