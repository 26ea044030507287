//! Starts replicas on single hosts, for tests on a paused clock. Their wall clock is the
//! system's, so a wait in virtual time passes no deadline of a lock.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use coracle_raft::clock::Clock;
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{Change, Lifetime, Operation, RequestId, Write};
use coracle_raft::group::Group;
use coracle_raft::host::{Host, HostOptions};
use coracle_raft::network::transport::Transport;
use coracle_raft::testing::{WallClock, host_options};
use coracle_raft::types::NodeId;
use coracle_storage::ReplicaId;
use coracle_storage::log::Recovery;
use coracle_storage_env::exec::Exec;
use coracle_storage_env::fs::faulty::FaultyFs;

use crate::cluster::SHARD;

/// Starts a host with an uninitialized replica of [`SHARD`], which has the same id as its node.
pub(crate) async fn start_replica(
    node: NodeId,
    exec: impl Exec,
    transport: Arc<dyn Transport>,
) -> (Arc<Host>, Arc<Group>) {
    let (host, recovery) = new_host(FaultyFs::new(node.0), exec, transport);
    host.open_all(&recovery).await.expect("the host opens");
    let initial = Descriptor { shard: SHARD.0, ring: 0, arc: Some((0, 0)), epoch: 1 };
    let group = host.create(ReplicaId(node.0), initial).await.expect("a new replica");
    (host, group)
}

/// Opens the log on a disk, and returns a host that has not opened its replicas.
pub(crate) fn new_host(
    disk: FaultyFs,
    exec: impl Exec,
    transport: Arc<dyn Transport>,
) -> (Arc<Host>, Recovery) {
    let (options, recovery) = host_options(Arc::new(disk), Arc::new(exec), Path::new("/"));
    (Host::new(HostOptions { transport, ..options }), recovery)
}

/// Returns a put of an empty value. Puts with different sequence numbers may overlap.
pub(crate) fn put_request(sequence: u64) -> Write {
    let created_ms = WallClock.now_ms();
    let id = RequestId { client: 7, sequence, created_ms, lowest_unanswered: 1 };
    let change = Change::Put { value: Bytes::new(), lifetime: Lifetime::FOREVER };
    let operations = vec![Operation { key: Bytes::from("k"), condition: None, change }];
    Write { id, keyspace: 1, position: 5, epoch: 0, operations }
}
