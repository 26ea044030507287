//! Holds the controller's in-memory state for backups, and declares what backups and restores need
//! from the data plane.

pub(super) mod record;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use coracle_proto::reason::Fault;
use coracle_proto::v1;
use coracle_server_base::metrics::Metrics;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::node_backup::Uploader;
use record::Backups;

/// The part of this node's data plane that backups and restores need.
pub trait DataPlane: Send + Sync + 'static {
    /// Fixes one version on all shards. It is at least `from`, lies above every acknowledged write,
    /// and stays readable in `keyspaces` for a minute, unless that takes too many pins.
    fn fix_version(
        &self,
        keyspaces: Vec<v1::Keyspace>,
        from: u64,
    ) -> BoxFuture<'static, Result<FixedRing, Fault>>;

    /// Waits until this node has answered every request that it admitted before the call.
    fn await_older_requests(&self) -> BoxFuture<'static, ()>;

    /// Makes the cached map durable on this node.
    fn store_map(&self) -> BoxFuture<'static, Result<(), String>>;
}

/// A version that is fixed on all shards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FixedRing {
    /// The version.
    pub version: u64,
    /// The shards that fixed it. Their arcs cover the ring once.
    pub arcs: Vec<FixedArc>,
}

/// A shard that has fixed a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FixedArc {
    /// The shard.
    pub shard: u64,
    /// First position of its arc.
    pub start: u64,
    /// One past the last position; 0 means 2^64.
    pub end: u64,
    /// A replica that has applied this log index has every write up to the version.
    pub index: u64,
}

/// The part of a controller that runs backups.
pub struct BackupControl {
    uploader: Arc<Uploader>,
    data_plane: OnceLock<Arc<dyn DataPlane>>,
    pub(super) metrics: Arc<Metrics>,
    /// The newest record that this controller has read.
    pub(super) record: watch::Sender<Arc<Backups>>,
    /// Held while the record changes, so that this node's changes do not conflict with each other.
    pub(super) writing: tokio::sync::Mutex<()>,
    /// Progress of running bases that is not recorded, by job id.
    pub(super) progress: Mutex<BTreeMap<u64, Progress>>,
    /// Why the results of `coracle backup verify` cannot be read, by the backup's name.
    pub(super) unreadable: Mutex<BTreeMap<String, String>>,
    /// Changes when an operator lists the backups.
    pub(super) listed: watch::Sender<()>,
    /// Running checks of buckets, by URL and request id.
    pub(super) checks: Mutex<BTreeMap<(String, u64), BucketCheck>>,
    /// Rounds of upload updates since this node started.
    pub(super) rounds: AtomicU64,
}

impl BackupControl {
    /// Creates it for a node that has read no record yet.
    pub fn new(uploader: Arc<Uploader>, metrics: Arc<Metrics>) -> BackupControl {
        BackupControl {
            uploader,
            data_plane: OnceLock::new(),
            metrics,
            record: watch::Sender::new(Arc::default()),
            writing: tokio::sync::Mutex::new(()),
            progress: Mutex::default(),
            unreadable: Mutex::default(),
            listed: watch::Sender::new(()),
            checks: Mutex::default(),
            rounds: AtomicU64::new(0),
        }
    }

    /// Connects the data plane, which is built after the controller. Later calls have no effect.
    pub fn set_data_plane(&self, data_plane: Arc<dyn DataPlane>) {
        self.data_plane.get_or_init(|| data_plane);
    }

    /// Returns the data plane, unless the node is still starting.
    pub fn data_plane(&self) -> Option<Arc<dyn DataPlane>> {
        self.data_plane.get().cloned()
    }

    /// Returns this node's uploader.
    pub fn uploader(&self) -> &Arc<Uploader> {
        &self.uploader
    }

    /// Returns the newest record that this controller has read.
    pub(super) fn cached(&self) -> Arc<Backups> {
        self.record.borrow().clone()
    }
}

/// What the nodes report about the arcs of a base that are not recorded as complete.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Progress {
    /// The job's attempt and its recorded arcs at the time. With other values, this is outdated.
    pub(super) as_of: (u32, u64),
    pub(super) records: u64,
    pub(super) bytes: u64,
    pub(super) stored_bytes: u64,
    /// Estimated total of those arcs; at least `bytes`.
    pub(super) bytes_all: u64,
    /// Why the base is blocked; empty if it is not.
    pub(super) message: String,
}

/// A check of a bucket on all nodes. It may outlast a command, so retries of the request share it.
#[derive(Clone)]
pub(super) struct BucketCheck {
    pub(super) began: Instant,
    /// The creation time in the name of the folder that is checked.
    pub(super) created_ms: u64,
    pub(super) result: Shared<BoxFuture<'static, Result<(), Fault>>>,
}
