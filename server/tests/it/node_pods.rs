//! Runs in-process nodes as a StatefulSet would. Each is set to listen on all interfaces, and gets
//! a new address under its old name at every start. The name resolves only while the node runs.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_server::node::{AtRest, Node, NodeParts};
use coracle_server_base::net::{Listener, Net, RealNet, Stream};
use coracle_storage::encryption::{Encryption, Entropy, StorageKey};
use coracle_storage::state::MapEngines;
use coracle_storage_env::fs::faulty::FaultyFs;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backup_harness::node_parts;
use crate::service_harness::put;

const LONG: Duration = Duration::from_secs(30);

/// The loopback address behind each `name:port`.
type Names = Arc<Mutex<BTreeMap<String, String>>>;

/// One pod's network. Every listener gets a free loopback port.
struct PodNet {
    pod: usize,
    names: Names,
}

impl Net for PodNet {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        RealNet.connect(address)
    }

    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        let name = format!("pod-{}.test:{}", self.pod, address.rsplit_once(':').unwrap().1);
        let names = self.names.clone();
        Box::pin(async move {
            let listener = RealNet.listen("127.0.0.1:0").await?;
            names.lock().insert(name, listener.local_address());
            Ok(listener)
        })
    }

    fn resolve(&self, address: &str) -> BoxFuture<'static, io::Result<Vec<String>>> {
        let found = self.names.lock().get(address).map(|address| vec![address.clone()]);
        Box::pin(std::future::ready(found.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))))
    }
}

/// The volumes and names of five pods.
pub(crate) struct Pods {
    pub(crate) volumes: Vec<FaultyFs>,
    /// The pods that start with a storage key.
    pub(crate) with_key: Vec<usize>,
    seeds: usize,
    names: Names,
    starts: AtomicU64,
}

impl Pods {
    /// Creates empty volumes. The first `seeds` pods are the seeds.
    pub(crate) fn new(seeds: usize) -> Pods {
        let volumes = (0..5).map(FaultyFs::new).collect();
        let (with_key, names, starts) = Default::default();
        Pods { volumes, with_key, seeds, names, starts }
    }

    /// Starts a pod as `coracle server` does, with one further setting.
    pub(crate) async fn start(&self, pod: usize, setting: (&str, &str)) -> Result<Node, String> {
        self.start_with(pod, &[setting]).await
    }

    /// Starts a pod with several further settings.
    pub(crate) async fn start_with(
        &self,
        pod: usize,
        further: &[(&str, &str)],
    ) -> Result<Node, String> {
        let seeds: Vec<String> = (0..self.seeds).map(|it| format!("pod-{it}.test:7500")).collect();
        let (client, peer) = (format!("pod-{pod}.test:7400"), format!("pod-{pod}.test:7500"));
        let join = seeds.join(",");
        let settings = [
            ("listen.client", "0.0.0.0:7400"),
            ("listen.peer", "0.0.0.0:7500"),
            ("listen.advertise_client", client.as_str()),
            ("listen.advertise_peer", peer.as_str()),
            ("listen.insecure", "true"),
            ("cluster.join", join.as_str()),
            ("storage.log_segment_bytes", "1MiB"),
            ("storage.disk_reserve_bytes", "64MiB"),
        ];
        let settings = [&settings[..], further].concat();
        let (volume, dir) = (&self.volumes[pod], "/data".as_ref());
        let key = self.with_key.contains(&pod).then(|| StorageKey::new([1; 32]));
        let encryption = Encryption::read(volume, dir, key.as_slice(), false, Entropy::system())?;
        let fs = encryption.wrap(Arc::new(volume.clone()));
        let parts = NodeParts {
            engines: Arc::new(MapEngines::new(fs.clone())),
            fs,
            at_rest: AtRest { encryption, warnings: Vec::new() },
            net: Arc::new(PodNet { pod, names: self.names.clone() }),
            seed: self.starts.fetch_add(1, Ordering::Relaxed),
            ..node_parts(volume, &settings)
        };
        Node::check_peer_releases(&parts).await?;
        Node::start(parts).await
    }

    pub(crate) async fn stop(&self, pod: usize, node: &Node) {
        self.names.lock().retain(|name, _| !name.starts_with(&format!("pod-{pod}.")));
        node.stop().await;
    }

    /// Returns the URL of a running pod's client listener.
    pub(crate) fn url(&self, pod: usize) -> String {
        format!("http://{}", self.names.lock()[&format!("pod-{pod}.test:7400")])
    }

    /// Writes through a pod, retrying until it succeeds.
    pub(crate) async fn write(&self, pod: usize) {
        let mut kv = KvServiceClient::connect(self.url(pod)).await.unwrap();
        let deadline = Instant::now() + LONG;
        while let Err(refused) = kv.put(put("k", "v")).await {
            assert!(Instant::now() < deadline, "pod {pod}: {refused}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}
