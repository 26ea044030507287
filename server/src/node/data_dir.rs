//! Manages the small metadata files of a data directory, next to the log, the shards and the
//! checkpoints of backups.
//!
//! - `IDENTITY`, `PEERS`, `VERSION`: see `identity`.
//! - `MAP`: cached shard map, so that a restarted cluster can route before the meta group has a
//!   leader.
//! - `ACCESS`: the access policy; see `access`.
//! - `ENCRYPTION`: the sealed data key; see `coracle_storage::encryption`.
//! - `FORGOTTEN`: progress of removing deleted values from the disk.
//! - `INIT`: plan of a bootstrap that began on this node.
//! - `JOIN`: nonce of this node's join request.
//! - `LEASE`: see `stored_lease`.
//! - `RECOVERY`: see `stored_recovery`.
//! - `SALT`: prevents client data from being mistaken for log records.
//! - `SEEN`: start histories of the other nodes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use coracle_proto::{formats, peer, v1};
use coracle_raft::types::NodeId;
use coracle_server_base::identity::{
    ClusterId, Error, FreshDir, Identity, Locking, OpenedDir, Peer, PeerStarts, Peers, RolledBack,
    Start, StartHistory,
};
use coracle_server_base::release::Release;
use coracle_server_control::IdentityStore;
use coracle_storage::ReplicaId;
use coracle_storage_env::fs::{Fs, read_file, write_file_atomic};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;

/// Identity of this node within its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeIdentity {
    /// The cluster.
    pub cluster_id: String,
    /// The node.
    pub node: NodeId,
    /// Seed of the position hash.
    pub hash_seed: u64,
    /// Number of this start of the node.
    pub start_count: u64,
}

/// The data directory.
pub struct DataDir {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    fresh: Mutex<Option<FreshDir>>,
    /// Keeps the directory's lock.
    identity: Mutex<Option<Identity>>,
    peers: Mutex<Peers>,
    node_identity: watch::Sender<Option<NodeIdentity>>,
    /// Replicas found at startup.
    initial_replicas: Mutex<Vec<ReplicaId>>,
    peer_starts: Mutex<PeerStarts>,
    /// Copy of the identity's start history, so that readers never wait for disk I/O.
    starts: Mutex<StartHistory>,
    /// Lost replicas, including those not yet persisted as lost.
    lost_replicas: Mutex<BTreeSet<ReplicaId>>,
    /// Epoch of the shard map found at startup; 0 if there was none.
    initial_epoch: u64,
    /// Epoch of the last shard map that this process saved. Locked while it saves one.
    saved_epoch: Mutex<u64>,
    /// Copy of the identity's marked version, so that handshakes never wait for disk I/O.
    marked_version: AtomicU32,
    /// The newest version of formats that this program knows.
    newest_version: u32,
}

impl DataDir {
    /// Opens the directory. For an existing node, increments and syncs the start count.
    pub fn open(fs: Arc<dyn Fs>, dir: &Path, locking: Locking) -> Result<Arc<Self>, Error> {
        Self::open_as(fs, dir, locking, Release::CURRENT)
    }

    /// Opens the directory as a program of version `release` would.
    pub fn open_as(
        fs: Arc<dyn Fs>,
        dir: &Path,
        locking: Locking,
        release: Release,
    ) -> Result<Arc<Self>, Error> {
        let (fresh, identity) = match Identity::open_as(fs.clone(), dir, locking, release)? {
            OpenedDir::Fresh(fresh) => (Some(fresh), None),
            OpenedDir::Existing(identity) => (None, Some(identity)),
        };
        let peers = Peers::load(&*fs, dir)?;
        let peer_starts = PeerStarts::load(&*fs, dir);
        let node_identity = watch::Sender::new(identity.as_ref().map(to_node_identity));
        let starts = identity
            .as_ref()
            .map(|node_identity| node_identity.starts().clone())
            .unwrap_or_default();
        let marked_version = identity.as_ref().map_or(0, Identity::marked_version);
        let mut data_dir = Self {
            fs,
            dir: dir.to_owned(),
            fresh: Mutex::new(fresh),
            identity: Mutex::new(identity),
            peers: Mutex::new(peers),
            node_identity,
            initial_replicas: Mutex::default(),
            peer_starts: Mutex::new(peer_starts),
            starts: Mutex::new(starts),
            lost_replicas: Mutex::default(),
            initial_epoch: 0,
            saved_epoch: Mutex::default(),
            marked_version: AtomicU32::new(marked_version),
            newest_version: release.newest_version(),
        };
        data_dir.initial_epoch = data_dir.map().map_or(0, |map| map.epoch);
        Ok(Arc::new(data_dir))
    }

    /// The directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns this node's identity; `None` before bootstrap or join.
    pub fn node_identity(&self) -> Option<NodeIdentity> {
        self.node_identity.borrow().clone()
    }

    /// Subscribes to identity changes: joining a cluster, or a jump of the start count.
    pub fn watch_identity(&self) -> watch::Receiver<Option<NodeIdentity>> {
        self.node_identity.subscribe()
    }

    /// Waits until the node is in a cluster.
    pub async fn joined(&self) -> NodeIdentity {
        let mut identity = self.node_identity.subscribe();
        let joined = identity.wait_for(Option::is_some).await;
        joined.expect("the sender lives in self").clone().expect("checked by wait_for")
    }

    /// Records that this start opened a log ending at `log_end`, with the replicas `replicas`. Blocks
    /// on disk I/O.
    pub fn record_start(
        &self,
        incarnation: u64,
        log_end: u64,
        replicas: &[ReplicaId],
    ) -> Result<(), Error> {
        *self.initial_replicas.lock() = replicas.to_vec();
        self.update_identity(|identity| identity.record_start(incarnation, log_end))
    }

    /// Returns the replicas found at startup.
    pub fn initial_replicas(&self) -> Vec<ReplicaId> {
        self.initial_replicas.lock().clone()
    }

    fn update_identity(
        &self,
        change: impl FnOnce(&mut Identity) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut identity = self.identity.lock();
        let Some(identity) = identity.as_mut() else { return Ok(()) };
        let changed = change(identity);
        *self.starts.lock() = identity.starts().clone();
        self.marked_version.store(identity.marked_version(), Ordering::Release);
        changed
    }

    /// Returns this node's start history.
    pub fn starts(&self) -> StartHistory {
        let mut starts = self.starts.lock().clone();
        let lost = self.lost_replicas.lock();
        if !lost.is_empty() {
            starts.lost_epoch = self.initial_epoch;
        }
        starts.lost_replicas.extend(lost.iter());
        starts.lost_replicas.sort_unstable();
        starts.lost_replicas.dedup();
        starts
    }

    /// Marks replicas as lost in memory, so that they are not opened while
    /// [`record_rollback`](Self::record_rollback) waits for the disk to persist that.
    pub fn mark_lost(&self, replicas: &[ReplicaId]) {
        self.lost_replicas.lock().extend(replicas);
    }

    /// Checks for a rollback against a peer's record of this node's starts.
    pub fn detect_rollback(&self, peer_record: &[Start]) -> Option<RolledBack> {
        self.starts.lock().detect_rollback(peer_record)
    }

    /// Returns whether the directory is a copy that is not yet verified as complete.
    pub fn is_unverified(&self) -> bool {
        self.starts.lock().is_unverified
    }

    /// Records that the copy is complete. Blocks on disk I/O.
    pub fn mark_verified(&self) -> Result<(), Error> {
        let was_unverified = self.is_unverified();
        self.update_identity(Identity::mark_verified)?;
        if was_unverified {
            self.write_peers(&self.peers.lock());
        }
        Ok(())
    }

    /// Records that the directory was rolled back and `replicas` are lost. Blocks on disk I/O.
    pub fn record_rollback(&self, highest_start: u64, replicas: &[ReplicaId]) -> Result<(), Error> {
        self.update_identity(|identity| {
            identity.record_rollback(highest_start, replicas, self.initial_epoch)?;
            self.node_identity.send_replace(Some(to_node_identity(identity)));
            Ok(())
        })?;
        self.write_peers(&self.peers.lock());
        Ok(())
    }

    /// Prevents further starts from this directory, because another process has its identity.
    /// Blocks on disk I/O.
    pub fn mark_duplicate(&self, why: &str) -> Result<(), Error> {
        self.identity.lock().as_ref().map_or(Ok(()), |identity| identity.mark_duplicate(why))
    }

    /// Records a clean shutdown, after which a copy of the directory is equivalent to it. Blocks on
    /// disk I/O.
    pub fn record_stop(&self) {
        if let Err(error) = self.update_identity(Identity::record_stop) {
            // The only consequence is that a copy made now needs verification by the peers.
            tracing::warn!(%error, "failed to record the clean shutdown");
        }
    }

    /// Returns the other current members of the cluster, as last known.
    pub fn other_members(&self) -> BTreeSet<NodeId> {
        let Some(identity) = self.node_identity() else { return BTreeSet::new() };
        let others: BTreeSet<NodeId> = match self.map() {
            Some(map) => {
                let has_left = |node: &v1::Node| {
                    matches!(node.state(), v1::NodeState::Gone | v1::NodeState::Decommissioned)
                };
                let members = map.nodes.iter().filter(|node| !has_left(node));
                members.map(|node| NodeId(node.id)).collect()
            }
            None => self.peers.lock().iter().map(|(node, _)| node).collect(),
        };
        others.into_iter().filter(|node| *node != identity.node).collect()
    }

    /// Returns the recorded start histories of the other nodes.
    pub fn peer_starts(&self) -> PeerStarts {
        self.peer_starts.lock().clone()
    }

    /// Persists the other nodes' start histories. Blocks on disk I/O.
    pub fn save_peer_starts(&self, peer_starts: PeerStarts) {
        let mut stored = self.peer_starts.lock();
        if *stored == peer_starts {
            return;
        }
        match peer_starts.save(&*self.fs, &self.dir) {
            Ok(()) => *stored = peer_starts,
            Err(error) => {
                tracing::warn!(%error, "failed to persist the peers' start histories");
            }
        }
    }

    /// Returns the known peers.
    pub fn known_peers(&self) -> Vec<peer::KnownNode> {
        let to_proto = |(node, peer): (NodeId, &Peer)| peer::KnownNode {
            node: node.0,
            peer_address: peer.peer_address.clone(),
            address: peer.client_address.clone(),
            zone: peer.zone.clone(),
            start_count: peer.start_count,
            http_address: peer.http_address.clone(),
            ..Default::default()
        };
        self.peers.lock().iter().map(to_proto).collect()
    }

    /// Persists a peer. Blocks on disk I/O.
    pub fn save_peer(&self, node: &peer::KnownNode) {
        let peer = Peer {
            peer_address: node.peer_address.clone(),
            client_address: node.address.clone(),
            http_address: node.http_address.clone(),
            zone: node.zone.clone(),
            start_count: node.start_count,
        };
        let mut peers = self.peers.lock();
        if peers.update(NodeId(node.node), peer) {
            self.write_peers(&peers);
        }
    }

    /// Removes a node that left the cluster, so that the next start does not dial it. Blocks on
    /// disk I/O.
    pub fn remove_peer(&self, node: NodeId) {
        let mut peers = self.peers.lock();
        if peers.forget(node) {
            self.write_peers(&peers);
        }
    }

    fn write_peers(&self, peers: &Peers) {
        if self.is_unverified() {
            // Keep the start counts from the time of the copy, across restarts too: they show which
            // peers have restarted since.
            return;
        }
        if let Err(error) = peers.save(&*self.fs, &self.dir) {
            // Gossip supplies them again, unless the whole cluster moves to new addresses.
            tracing::warn!(%error, "failed to persist the known peers");
        }
    }

    /// Reads the persisted shard map.
    pub fn map(&self) -> Option<v1::ShardMap> {
        v1::ShardMap::decode(&*self.read("MAP")?).ok()
    }

    /// Persists a shard map for the next start. Returns whether it or a newer one is durable.
    /// Blocks on disk I/O.
    pub fn save_map(&self, map: &v1::ShardMap) -> bool {
        let mut saved_epoch = self.saved_epoch.lock();
        if map.epoch < *saved_epoch {
            return true;
        }
        // A directory that was restored from before an upgrade was finalized has no mark yet.
        let marked = self.mark_version(map.active_version);
        if let Err(error) = marked.and_then(|()| self.write("MAP", &map.encode_to_vec())) {
            tracing::warn!(error, "failed to persist the shard map");
            return false;
        }
        *saved_epoch = map.epoch;
        if is_bootstrapped(map) {
            self.drop_plan();
        }
        true
    }

    /// Returns the log's salt, initializing it with `fresh` on the first start. Durable when it
    /// returns.
    pub fn salt(&self, new_salt: u64) -> Result<u64, String> {
        let path = self.dir.join("SALT");
        let exists = |path: &Path| {
            self.fs.try_exists(path).map_err(|error| format!("{}: {error}", path.display()))
        };
        if exists(&path)? {
            let bytes = read_file(&*self.fs, &path)
                .map_err(|error| format!("{}: {error}", self.path("SALT")))?;
            let salt = bytes.try_into().map(u64::from_be_bytes);
            return salt.map_err(|_| {
                format!("{}: damaged; without it the log cannot be read", self.path("SALT"))
            });
        }
        let log = self.dir.join("log");
        let has_log =
            exists(&log)? && !self.fs.read_dir(&log).map_err(|error| error.to_string())?.is_empty();
        if has_log {
            // With a different salt every log record would look torn.
            return Err(format!(
                "{}: missing, but the log that needs it exists. Restore the file, or remove \
                 the whole data directory and start it as a new node",
                self.path("SALT")
            ));
        }
        self.write("SALT", &new_salt.to_be_bytes())?;
        Ok(new_salt)
    }

    /// Returns the join nonce, initializing it with `fresh`. It survives restarts, so a cluster
    /// that already admitted this node recognizes it.
    pub fn join_nonce(&self, new_nonce: u64) -> Result<u64, String> {
        let stored = self.read("JOIN").and_then(|bytes| bytes.try_into().ok());
        if let Some(stored) = stored {
            return Ok(u64::from_be_bytes(stored));
        }
        self.write("JOIN", &new_nonce.to_be_bytes())?;
        Ok(new_nonce)
    }

    fn check_known(&self, version: u32) -> Result<(), String> {
        let newest = self.newest_version;
        match version <= newest {
            true => Ok(()),
            false => Err(format!(
                "this node's program knows versions up to {newest}, not {version}: upgrade it"
            )),
        }
    }

    fn path(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    fn read(&self, name: &str) -> Option<Vec<u8>> {
        let path = self.dir.join(name);
        let bytes = self.fs.exists(&path).then(|| read_file(&*self.fs, &path))?;
        bytes
            .inspect_err(|error| tracing::warn!(%error, path = %path.display(), "read failed"))
            .ok()
    }

    fn write(&self, name: &str, bytes: &[u8]) -> Result<(), String> {
        write_file_atomic(&*self.fs, &self.dir.join(name), bytes)
            .map_err(|error| format!("{}: {error}", self.path(name)))
    }
}

/// Reads the persisted shard map of a directory that is not open.
pub(super) fn peek_map(fs: &dyn Fs, dir: &Path) -> Option<v1::ShardMap> {
    v1::ShardMap::decode(&*read_file(fs, &dir.join("MAP")).ok()?).ok()
}

/// Returns whether bootstrap is complete. The plan must then be dropped: a new process at one of
/// its addresses would get the original node's identity without its Raft state.
fn is_bootstrapped(map: &v1::ShardMap) -> bool {
    map.epoch > 1 && map.shards.iter().all(|shard| !shard.forming)
}

fn to_node_identity(identity: &Identity) -> NodeIdentity {
    NodeIdentity {
        cluster_id: identity.cluster_id().as_str().to_owned(),
        node: identity.node_id(),
        hash_seed: identity.hash_seed(),
        start_count: identity.start_count(),
    }
}

impl IdentityStore for DataDir {
    fn identity(&self) -> Option<(String, NodeId)> {
        self.node_identity
            .borrow()
            .as_ref()
            .map(|identity| (identity.cluster_id.clone(), identity.node))
    }

    fn adopt(&self, adopt: &peer::Adopt) -> Result<(), String> {
        let mut fresh = self.fresh.lock();
        if let Some((cluster, node)) = self.identity() {
            if cluster == adopt.cluster_id && node.0 == adopt.node {
                return Ok(());
            }
            return Err(format!("this node is {node} of cluster {cluster} already"));
        }
        let cluster = ClusterId::parse(&adopt.cluster_id)
            .ok_or_else(|| format!("{:?} is not a valid cluster id", adopt.cluster_id))?;
        if adopt.node == 0 {
            return Err("0 is not a valid node id".to_owned());
        }
        let version = adopt.active_version;
        // This node would propose entries that the others' marks do not cover.
        if version < formats::FLOOR {
            return Err(format!(
                "the cluster is at active version {version}: this node joins it once you have \
                 run `coracle upgrade finalize` there"
            ));
        }
        self.check_known(version)?;
        let dir = fresh.take().ok_or("an earlier attempt failed: restart this node")?;
        let identity = dir.adopt_marked(cluster, NodeId(adopt.node), adopt.hash_seed, version);
        let identity = identity.map_err(|error| error.to_string())?;
        self.marked_version.store(version, Ordering::Release);
        self.node_identity.send_replace(Some(to_node_identity(&identity)));
        *self.identity.lock() = Some(identity);
        Ok(())
    }

    fn marked_version(&self) -> u32 {
        self.marked_version.load(Ordering::Acquire)
    }

    fn mark_version(&self, version: u32) -> Result<(), String> {
        if version <= self.marked_version() {
            return Ok(());
        }
        self.check_known(version)?;
        let marked = self.update_identity(|identity| identity.mark_version(version));
        marked.map_err(|error| error.to_string())
    }

    fn plan(&self) -> Option<Bytes> {
        let plan = self.read("INIT")?;
        // The file outlasts a crash just after `save_map` has written, and 0.1.0 never removed it.
        let is_complete = self.map().is_some_and(|map| is_bootstrapped(&map));
        (!is_complete).then(|| plan.into())
    }

    fn store_plan(&self, plan: &[u8]) -> Result<(), String> {
        self.write("INIT", plan)
    }

    fn drop_plan(&self) {
        if !self.fs.exists(&self.dir.join("INIT")) {
            return;
        }
        if let Err(error) = self.fs.remove_file(&self.dir.join("INIT")) {
            tracing::warn!(%error, "failed to remove the completed bootstrap plan");
        }
    }
}
