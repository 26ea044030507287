//! Runs a real controller and meta group on n1, with scripted nodes n2 and n3 that hold s1 and s2.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::manifest::{ArcEntry, FileList};
use coracle_backup::{BucketUrl, Buckets, Keys, MemoryBuckets, layout};
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::peer::{self, UploadState};
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::RingId;
use coracle_proto::v1;
use coracle_raft::clock::{Clock, HybridTime};
use coracle_raft::host::Host;
use coracle_raft::testing::WallClock;
use coracle_server_base::clock::RealClock;
use coracle_server_base::metrics::{Build, Metrics};
use coracle_server_base::net::RealNet;
use coracle_server_base::shard_map::MapCache;
use coracle_server_planner::testing;
use coracle_server_security::access::{Access, AccessParts};
use coracle_storage::state::MapEngines;
use coracle_storage_env::exec::{Exec, RealExec};
use coracle_storage_env::fs::faulty::FaultyFs;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use parking_lot::Mutex;
use prost::Message;
use tokio_util::sync::CancellationToken;

use super::continuous::Feed;
use crate::backup::find_changes;
use crate::controller::Controller;
use crate::fake_cluster::{Answered, FirstNode, Leader, ScriptedPeers, start_host};
use crate::node_backup::{BucketCalls, Uploader, UploaderParts};
use crate::plane::ControlPlane;
use crate::records::Records;
use crate::{ChangeFeed, ControlParts, DataPlane, FixedArc, FixedRing};

/// The URL that the nodes allow.
pub(super) const ALLOWED: &str = "s3://bucket/prod";
/// A folder that they allow too. Like the bucket, it is in memory.
pub(super) const FOLDER: &str = "/mnt/backups";
/// Timeout of every wait, sized for a slow machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
/// Start of the arc of s2.
const HALF: u64 = 1 << 63;

/// The scripted nodes and data plane.
#[derive(Default)]
pub(super) struct Nodes {
    pub(super) buckets: MemoryBuckets,
    /// The uploads in each node's latest update.
    pub(super) uploads: Mutex<BTreeMap<u64, Vec<peer::Upload>>>,
    /// A shard whose upload does not end; 0 for none.
    pub(super) stuck_shard: AtomicU64,
    /// Whether the uploads of n2 fail.
    pub(super) n2_fails: AtomicBool,
    /// Whether the writes of n2 succeed without reaching the bucket.
    pub(super) n2_lacks_mount: AtomicBool,
    /// The key id with which n2 and n3 answer a check.
    pub(super) key_id: Mutex<String>,
    /// Number of versions fixed.
    pub(super) fixes: AtomicU64,
    /// The setting `test.small_deltas` of the next controller.
    pub(super) small_deltas: AtomicBool,
    /// Without it, n2 and n3 refuse all parts.
    pub(super) write_part: Mutex<Option<WritePart>>,
    /// The rings on which a version was fixed.
    pub(super) fixed_rings: Mutex<BTreeSet<RingId>>,
    /// The change feed of n2 and n3.
    pub(super) feed: Arc<Feed>,
    /// Whether n1 has no contact with them.
    pub(super) are_cut_off: AtomicBool,
    /// A node that refuses to call a bucket for the controller; 0 for none.
    pub(super) refuses_relay: AtomicU64,
    /// Number of its refusals.
    pub(super) refused_relays: AtomicU64,
    calls: BucketCalls,
}

/// Writes a part of a delta on a node, or refuses it.
type WritePart = Box<dyn Fn(&Nodes, u64, &peer::WritePart) -> Option<peer::PartWritten> + Send>;

impl Nodes {
    fn write(&self, node: u64, url: &str, name: &str, bytes: Bytes) {
        if node != 2 || !self.n2_lacks_mount.load(Ordering::SeqCst) {
            self.buckets.insert(&format!("{url}/{name}"), bytes);
        }
    }

    fn status(&self, node: u64, upload: &peer::Upload) -> peer::UploadStatus {
        let peer::Upload { url, folder, version, shard, start, end, .. } = upload.clone();
        let mut status = peer::UploadStatus { url, version, shard, ..Default::default() };
        if node == 2 && self.n2_fails.load(Ordering::SeqCst) {
            status.set_state(UploadState::Failed);
        } else if !upload.may_upload || self.stuck_shard.load(Ordering::SeqCst) == shard {
            status.set_state(UploadState::Uploading);
        } else {
            let (name, files) = (layout::file_list(&folder, shard, node), FileList::default());
            let (sealed, list) = files.seal(&name, &Keys::default(), [0; 32]);
            self.write(node, &upload.url, &name, sealed);
            status.set_state(UploadState::Done);
            status.arc = ArcEntry::new(shard, start, end, list, &files).to_json();
        }
        status
    }

    /// Calls the bucket, which answers immediately.
    fn relay(&self, node: u64, call: peer::BucketCall) -> Result<peer::BucketAnswer, String> {
        if self.refuses_relay.load(Ordering::SeqCst) == node {
            self.refused_relays.fetch_add(1, Ordering::SeqCst);
            return Err("refused".to_owned());
        }
        let bucket = self.buckets.open(&BucketUrl::parse(&call.url).unwrap()).unwrap();
        self.calls.answer(&*bucket, call).now_or_never().unwrap()
    }

    fn reply_body(&self, node: u64, command: Kind) -> Vec<u8> {
        match command {
            Kind::UploadUpdate(update) => {
                let uploads = update.uploads.iter().map(|it| self.status(node, it)).collect();
                self.uploads.lock().insert(node, update.uploads);
                peer::UploadReport { uploads }.encode_to_vec()
            }
            Kind::Probe(_) => {
                let follower = |shard| {
                    let role = "follower".to_owned();
                    let status = v1::GroupStatus { shard, role, ..Default::default() };
                    Bytes::from(status.encode_to_vec())
                };
                let replicas = vec![follower(1), follower(2)];
                peer::NodeReport { replicas, ..Default::default() }.encode_to_vec()
            }
            Kind::CheckBucket(check) => {
                if check.url.starts_with(FOLDER) && !check.write.is_empty() {
                    self.write(node, &check.url, &check.write, Bytes::new());
                }
                peer::BucketChecked { key_id: self.key_id.lock().clone(), ..Default::default() }
                    .encode_to_vec()
            }
            Kind::FindChanges(find) => {
                let feed: Arc<dyn ChangeFeed> = self.feed.clone();
                find_changes(Ok(&feed), find).now_or_never().unwrap().unwrap().encode_to_vec()
            }
            _ => Vec::new(),
        }
    }
}

impl ScriptedPeers for Nodes {
    const NODES: u64 = 3;

    fn answer(&self, node: u64, command: Kind) -> Answered {
        if let Kind::WritePart(part) = &command {
            let written = self.write_part.lock().as_ref().and_then(|write| write(self, node, part));
            let error = if written.is_some() { "" } else { "refused" }.to_owned();
            let body = written.unwrap_or_default().encode_to_vec().into();
            return Ok(peer::CommandDone { body, error, ..Default::default() });
        }
        let (body, error) = match command {
            Kind::BucketCall(call) => match self.relay(node, call) {
                Ok(answer) => (answer.encode_to_vec(), String::new()),
                Err(error) => (Vec::new(), error),
            },
            command => (self.reply_body(node, command), String::new()),
        };
        Ok(peer::CommandDone { body: body.into(), error, ..Default::default() })
    }

    fn silence(&self, node: u64) -> Option<Duration> {
        (node == 1 || !self.are_cut_off.load(Ordering::SeqCst)).then_some(Duration::ZERO)
    }
}

impl DataPlane for Nodes {
    fn fix_version(
        &self,
        ring: RingId,
        _: Vec<v1::Keyspace>,
        from: u64,
    ) -> BoxFuture<'static, Result<FixedRing, Fault>> {
        self.fixed_rings.lock().insert(ring);
        self.fixes.fetch_add(1, Ordering::SeqCst);
        let version = HybridTime::at_ms(WallClock.now_ms()).0.max(from);
        let arc = |shard, start, end| FixedArc { shard, start, end, index: 0 };
        ready(Ok(FixedRing { version, arcs: vec![arc(1, 0, HALF), arc(2, HALF, 0)] })).boxed()
    }

    fn await_older_requests(&self) -> BoxFuture<'static, ()> {
        ready(()).boxed()
    }

    fn store_map(&self) -> BoxFuture<'static, Result<(), String>> {
        ready(Ok(())).boxed()
    }

    fn delete_keys<'a>(&self, _: String, _: &'a mut Bytes) -> BoxFuture<'a, Result<(), Fault>> {
        ready(Ok(())).boxed()
    }
}

fn first_map() -> v1::ShardMap {
    let shard = |id: u64, start, end, nodes: &[u64]| {
        let replicas = nodes.iter().map(|node| testing::voter(id * 10 + node, *node)).collect();
        v1::Shard { id, start, end, epoch: 1, replicas, ..Default::default() }
    };
    let shards = [shard(0, 0, 0, &[1]), shard(1, 0, HALF, &[2, 3]), shard(2, HALF, 0, &[2, 3])];
    testing::records(shards.into_iter(), 3).map
}

/// Builds the successor of a controller, which knows only the records and the map.
pub(super) fn next_controller(previous: &Leader, nodes: &Arc<Nodes>) -> Leader {
    let Controller { host, records, map, exec, .. } = &**previous;
    Leader::new(new_plane(nodes, host.clone(), records.clone(), map.clone(), exec.clone()))
}

fn new_plane(
    nodes: &Arc<Nodes>,
    host: Arc<Host>,
    records: Arc<Records>,
    map: Arc<MapCache>,
    exec: Arc<dyn Exec>,
) -> ControlPlane {
    let metrics = Metrics::new(&Build::default());
    let uploader = Uploader::start(UploaderParts {
        host: host.clone(),
        engines: Arc::new(MapEngines::new(Arc::new(FaultyFs::new(2)))),
        exec: exec.clone(),
        clock: Arc::new(RealClock),
        buckets: Arc::new(nodes.buckets.clone()),
        metrics: metrics.clone(),
        dir: PathBuf::from("/backups"),
        allow: [ALLOWED, FOLDER].map(|url| BucketUrl::parse(url).expect("a URL")).to_vec(),
        keys: Keys::default(),
        lacks_key: false,
        rate: 1 << 20,
        small_deltas: nodes.small_deltas.load(Ordering::SeqCst),
        compare_rate: 1 << 20,
        forget_after: Duration::from_secs(3_600),
        disk_space: Arc::new(|| None),
        reserve_bytes: 0,
        seed: 1,
        node: 1,
        start_count: 1,
        stop: CancellationToken::new(),
    });
    let access = AccessParts::plain(Arc::new(FaultyFs::new(3)), exec.clone(), "/".into());
    let plane = ControlPlane::new(ControlParts {
        host,
        records,
        map,
        commands: nodes.clone(),
        identity_store: Arc::new(FirstNode),
        exec,
        hold_steps: Duration::ZERO,
        disk_space: Arc::new(|| None),
        disk_reserve: 0,
        access: Access::open(access),
        net: Arc::new(RealNet),
        uploader: uploader.expect("no earlier uploads"),
        metrics,
    });
    plane.set_data_plane(nodes.clone());
    plane
}

/// Starts the controller, without its loops.
pub(super) async fn start() -> (Leader, Arc<Nodes>) {
    let exec: Arc<dyn Exec> = Arc::new(RealExec::new(tokio::runtime::Handle::current(), 8));
    let (host, nodes) = (start_host(exec.clone()).await, Arc::<Nodes>::default());
    let records = Arc::new(Records::new(host.clone(), Arc::new(WallClock), 7));
    let (plane, map) = (new_plane(&nodes, host, records, MapCache::new(), exec), first_map());
    let controller = Leader::elect(plane, &map).await;
    controller.map.update_from_proto(&map).expect("a valid map");
    (controller, nodes)
}
