//! Provides a single-node cluster with an uploader of the test's own, which the test controls as a
//! controller would.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::base::Base;
use coracle_backup::data::Record;
use coracle_backup::manifest::{ArcEntry, Manifest};
use coracle_backup::{BucketUrl, Key, Keys, MemoryBuckets, layout};
use coracle_proto::peer::{self, UploadStatus};
use coracle_proto::v1;
use coracle_proto::v1::admin_service_client::AdminServiceClient;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_server::node::{Node, NodeParts};
use coracle_server_base::clock::RealClock;
use coracle_server_base::config::{Config, Sources};
use coracle_server_base::identity::Locking;
use coracle_server_base::metrics::{Build, Metrics};
use coracle_server_base::net::RealNet;
use coracle_server_control::node_backup::{Uploader, UploaderParts};
use coracle_storage::state::MapEngines;
use coracle_storage_env::fs::faulty::FaultyFs;
use coracle_storage_env::testing::eventually;
use coracle_storage_env::{Fs, RealExec, Space};
use parking_lot::Mutex;
use prost::Message;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};

use crate::service_harness::put;

pub(crate) const URL: &str = "s3://bucket/prod/main";
/// Not the node's own directory, which its controller manages.
pub(crate) const DIR: &str = "/uploads";
const LONG: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(5);

pub(crate) fn node_parts(files: &FaultyFs, extra: &[(&str, &str)]) -> NodeParts {
    let set = [
        ("node.data_dir", "/data"),
        ("listen.client", "127.0.0.1:0"),
        ("listen.peer", "127.0.0.1:0"),
        ("listen.http", "127.0.0.1:0"),
        ("storage.log_segment_bytes", "4MiB"),
    ];
    let set = set.iter().chain(extra).map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    NodeParts {
        config: Config::load(&Sources { set: set.collect(), ..Sources::default() }).unwrap(),
        net: Arc::new(RealNet),
        fs: Arc::new(files.clone()),
        engines: Arc::new(MapEngines::new(Arc::new(files.clone()))),
        at_rest: Default::default(),
        buckets: Arc::new(MemoryBuckets::default()),
        exec: Arc::new(RealExec::new(Handle::current(), 8)),
        clock: Arc::new(RealClock),
        locking: Locking::None,
        seed: 7,
        on_fatal: Arc::new(|why| panic!("{why}")),
    }
}

pub(crate) fn key(byte: u8) -> Keys {
    Keys::new(vec![Key::parse(&[byte; 32]).unwrap()])
}

/// Polls until `find` returns a value.
pub(crate) async fn until<T>(what: &str, mut find: impl FnMut() -> Option<T>) -> T {
    eventually(LONG, POLL, async || find().ok_or(what)).await
}

/// A single node, with the buckets that receive its backups.
pub(crate) struct BackupCluster {
    pub(crate) node: Node,
    pub(crate) files: FaultyFs,
    pub(crate) buckets: Arc<MemoryBuckets>,
    /// The disk space that uploaders see.
    pub(crate) space: Arc<Mutex<Option<Space>>>,
    kv: KvServiceClient<Channel>,
}

/// One process's uploader.
pub(crate) struct Process {
    pub(crate) uploader: Arc<Uploader>,
    exec: Arc<RealExec>,
    stop: CancellationToken,
    term: u64,
}

impl BackupCluster {
    pub(crate) async fn new() -> BackupCluster {
        let files = FaultyFs::new(7);
        let node = Node::start(node_parts(&files, &[])).await.unwrap();
        let endpoint = Endpoint::from_shared(format!("http://{}", node.addresses().client));
        let channel = endpoint.unwrap().connect().await.unwrap();
        let init = v1::InitRequest { shards: 1, replicas: 1, nodes: 1, ..Default::default() };
        let mut admin = AdminServiceClient::new(channel.clone());
        // The node installs its admin service shortly after it listens.
        eventually(LONG, POLL, async || admin.init(init.clone()).await).await;
        let kv = KvServiceClient::new(channel);
        BackupCluster { node, files, buckets: Arc::default(), space: Arc::default(), kv }
    }

    pub(crate) async fn put(&self, key: &str, value: impl Into<Bytes>) {
        let request = v1::PutRequest { value: value.into(), ..put(key, "") };
        self.kv.clone().put(request).await.unwrap();
    }

    /// Fixes a version, and returns the upload of the only shard.
    pub(crate) async fn fix(&self) -> peer::Upload {
        let map = self.node.map().unwrap();
        let (shard, encoded) = (map.default_ring().shards()[0].id, self.keyspace().encode_to_vec());
        let group = self.node.host().unwrap().group(shard).unwrap();
        let fixed = group.fix_version(None).await.unwrap();
        let applied = group.wait_for_version(fixed, Instant::now() + LONG).await.unwrap();
        peer::Upload {
            url: URL.to_owned(),
            folder: layout::base(&layout::series(0, map.cluster_id()), fixed.version),
            version: fixed.version,
            shard: shard.0,
            index: applied.index,
            keyspaces: vec![encoded.into()],
            hash_seed: map.hash_seed(),
            may_upload: true,
            ..Default::default()
        }
    }

    fn keyspace(&self) -> v1::Keyspace {
        let keyspaces = self.node.map().unwrap().to_proto().keyspaces;
        keyspaces.into_iter().find(|keyspace| keyspace.name == "default").unwrap()
    }

    /// Starts an uploader. The seed repeats at each start.
    pub(crate) fn start(&self, start_count: u64, keys: Keys) -> Process {
        let (exec, stop) =
            (Arc::new(RealExec::new(Handle::current(), 4)), CancellationToken::new());
        let space = self.space.clone();
        let uploader = Uploader::start(UploaderParts {
            host: self.node.host().unwrap(),
            engines: Arc::new(MapEngines::new(Arc::new(self.files.clone()))),
            exec: exec.clone(),
            clock: Arc::new(RealClock),
            buckets: self.buckets.clone(),
            metrics: Metrics::new(&Build::default()),
            dir: DIR.into(),
            allow: vec![BucketUrl::parse("s3://bucket/prod").unwrap()],
            keys,
            lacks_key: false,
            rate: 1 << 40,
            small_deltas: false,
            compare_rate: 1 << 40,
            forget_after: Duration::from_secs(86_400),
            disk_space: Arc::new(move || *space.lock()),
            reserve_bytes: 1 << 30,
            seed: 7,
            node: 1,
            start_count,
            stop: stop.clone(),
        });
        Process { uploader: uploader.unwrap(), exec, stop, term: start_count }
    }

    /// Lists the entries of all uploads' directories.
    pub(crate) fn entries(&self) -> Vec<String> {
        let list = |dir: &Path| self.files.read_dir(dir).unwrap_or_default();
        list(Path::new(DIR)).iter().flat_map(|name| list(&Path::new(DIR).join(name))).collect()
    }

    /// Completes the base with a manifest, and reads it as a restore does.
    pub(crate) async fn read(
        &self,
        process: &Process,
        upload: &peer::Upload,
        done: &UploadStatus,
    ) -> Vec<Record> {
        let (arc, uploader) = (ArcEntry::from_json(&done.arc).unwrap(), &process.uploader);
        let manifest = Manifest {
            cluster_id: self.node.map().unwrap().cluster_id().to_owned(),
            version: upload.version,
            hash_seed: upload.hash_seed,
            replicas: 1,
            nodes: 1,
            keyspaces: vec![self.keyspace()],
            arcs: vec![arc.clone()],
            ..Manifest::default()
        };
        let (bucket, name) = (uploader.open(URL).unwrap(), layout::manifest(&upload.folder));
        bucket.put(&name, manifest.seal(&name, &uploader.keys(), uploader.salt())).await.unwrap();
        let base = Base::open(bucket, &upload.folder, uploader.keys()).await.unwrap();
        let mut records = Vec::new();
        for file in base.files(&arc).await.unwrap() {
            records.extend(base.read(&file).await.unwrap().map(Result::unwrap));
        }
        records
    }
}

impl Process {
    pub(crate) fn update(&self, uploads: &[peer::Upload]) -> Vec<UploadStatus> {
        let update = peer::UploadUpdate { term: self.term, sequence: 1, uploads: uploads.to_vec() };
        self.uploader.update(update).uploads
    }

    /// Repeats an update with one upload until its status passes the test.
    pub(crate) async fn until(
        &self,
        upload: &peer::Upload,
        passes: impl Fn(&UploadStatus) -> bool,
    ) -> UploadStatus {
        eventually(LONG, POLL, async || {
            let status = self.update(std::slice::from_ref(upload)).remove(0);
            if passes(&status) { Ok(status) } else { Err(format!("{status:?}")) }
        })
        .await
    }

    pub(crate) async fn stop(self) {
        self.stop.cancel();
        self.exec.shutdown().await;
    }
}
