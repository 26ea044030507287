//! Starts replicas on single hosts, for tests on a paused clock. Their wall clock is the
//! system's, so a wait in virtual time passes no deadline of a lock.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use coracle_raft::clock::Clock;
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{Change, Operation, RequestId, Write};
use coracle_raft::group::Group;
use coracle_raft::host::{Host, HostOptions, LogBudget};
use coracle_raft::lease::Timing;
use coracle_raft::network::transport::Transport;
use coracle_raft::types::NodeId;
use coracle_storage::log::{Log, Recovery};
use coracle_storage::state::MapEngines;
use coracle_storage::{LogOptions, ReplicaId};
use coracle_storage_env::exec::Exec;
use coracle_storage_env::fs::Fs;
use coracle_storage_env::fs::faulty::FaultyFs;
use tokio_util::sync::CancellationToken;

use crate::cluster::{NoopObserver, SHARD, WallClock};

/// Starts a host with an uninitialized replica of [`SHARD`], which has the same id as its node.
pub(crate) async fn start_replica(
    node: NodeId,
    exec: impl Exec,
    transport: Arc<dyn Transport>,
) -> (Arc<Host>, Arc<Group>) {
    let (host, recovery) = new_host(FaultyFs::new(node.0), exec, transport);
    host.open_all(&recovery).await.expect("the host opens");
    let initial = Descriptor { shard: SHARD.0, arc: Some((0, 0)), epoch: 1 };
    let group = host.create(ReplicaId(node.0), initial).await.expect("a new replica");
    (host, group)
}

/// Opens the log on a disk, and returns a host that has not opened its replicas.
pub(crate) fn new_host(
    disk: FaultyFs,
    exec: impl Exec,
    transport: Arc<dyn Transport>,
) -> (Arc<Host>, Recovery) {
    let exec: Arc<dyn Exec> = Arc::new(exec);
    let fs: Arc<dyn Fs> = Arc::new(disk);
    let options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
    let (log, recovery) =
        Log::open(fs.clone(), exec.clone(), Path::new("/log"), options).expect("the log opens");
    let host = Host::new(HostOptions {
        shards: PathBuf::from("/shards"),
        timing: Timing::default(),
        log,
        log_budget: LogBudget { disk_bytes: 8 << 20, index_bytes: 8 << 20 },
        engines: Arc::new(MapEngines::new(fs)),
        exec,
        clock: Arc::new(WallClock),
        transport,
        observer: Arc::new(NoopObserver),
        incarnation: 1,
        stop: CancellationToken::new(),
        on_hang: Arc::new(|| panic!("the disk hangs")),
    });
    (host, recovery)
}

/// Returns a put of an empty value. Puts with different sequence numbers may overlap.
pub(crate) fn put_request(sequence: u64) -> Write {
    let created_ms = WallClock.now_ms();
    let id = RequestId { client: 7, sequence, created_ms, lowest_unanswered: 1 };
    let change = Change::Put { value: Bytes::new(), ttl_ms: 0 };
    let operations = vec![Operation { key: Bytes::from("k"), condition: None, change }];
    Write { id, keyspace: 1, position: 5, epoch: 0, operations }
}
