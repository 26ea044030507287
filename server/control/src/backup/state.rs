//! Holds the controller's in-memory state for backups.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use coracle_raft::host::Host;
use coracle_server_base::metrics::Metrics;
use coracle_server_base::shard_map::MapCache;
use coracle_storage_env::exec::Exec;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::feed::ChangeFeed;
use super::record::Backups;
use crate::interfaces::{DataPlane, IdentityStore, PeerCommands};
use crate::node_backup::Uploader;
use crate::parts::ControllerParts;
use crate::records::Records;
use crate::reporter::Reporter;

/// The part of a controller that runs backups.
pub struct BackupControl {
    pub(super) host: Arc<Host>,
    pub(super) records: Arc<Records>,
    pub(super) map: Arc<MapCache>,
    pub(super) commands: Arc<dyn PeerCommands>,
    pub(super) identity_store: Arc<dyn IdentityStore>,
    pub(super) exec: Arc<dyn Exec>,
    pub(super) uploader: Arc<Uploader>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) reporter: Arc<Reporter>,
    /// Empty while the node is still starting.
    pub(super) data_plane: OnceLock<Arc<dyn DataPlane>>,
    /// Empty while the node is still starting.
    pub(super) feed: OnceLock<Arc<dyn ChangeFeed>>,
    /// Why the latest delta or the due marker failed, by the backup's name.
    pub(super) delta_errors: Mutex<BTreeMap<String, String>>,
    /// The cluster that has taken over, once a backup's work has met its marker.
    pub(super) met_successor: Mutex<Option<String>>,
    /// The newest record that this controller has read.
    pub(super) record: watch::Sender<Arc<Backups>>,
    /// Held while the record changes, so that this node's changes do not conflict with each other.
    pub(super) writing: tokio::sync::Mutex<()>,
    /// Progress of running bases that is not recorded, by job id.
    pub(super) progress: Mutex<BTreeMap<u64, Progress>>,
    /// Why the results of `coracle backup verify` cannot be read, by the backup's name.
    pub(super) unreadable: Mutex<BTreeMap<String, String>>,
    /// The restores as this controller last read them.
    pub(super) restores: Mutex<Vec<v1::Job>>,
    /// Changes when an operator lists the backups.
    pub(super) listed: watch::Sender<()>,
    /// Running checks of buckets, by URL and request id.
    pub(super) checks: Mutex<BTreeMap<(String, u64), BucketCheck>>,
    /// Rounds of upload updates since this node started.
    pub(super) rounds: AtomicU64,
}

impl BackupControl {
    /// Creates it for a node that has read no record yet.
    pub(crate) fn new(parts: &ControllerParts, reporter: Arc<Reporter>) -> BackupControl {
        BackupControl {
            host: parts.host.clone(),
            records: parts.records.clone(),
            map: parts.map.clone(),
            commands: parts.commands.clone(),
            identity_store: parts.identity_store.clone(),
            exec: parts.exec.clone(),
            uploader: parts.uploader.clone(),
            metrics: parts.metrics.clone(),
            reporter,
            data_plane: OnceLock::new(),
            feed: OnceLock::new(),
            delta_errors: Mutex::default(),
            met_successor: Mutex::default(),
            record: watch::Sender::new(Arc::default()),
            writing: tokio::sync::Mutex::new(()),
            progress: Mutex::default(),
            unreadable: Mutex::default(),
            restores: Mutex::default(),
            listed: watch::Sender::new(()),
            checks: Mutex::default(),
            rounds: AtomicU64::new(0),
        }
    }

    pub(crate) fn set_data_plane(&self, data_plane: Arc<dyn DataPlane>) {
        self.data_plane.get_or_init(|| data_plane);
    }

    /// Connects the change feed, which is built after the controller. Later calls have no effect.
    pub fn set_change_feed(&self, feed: Arc<dyn ChangeFeed>) {
        self.feed.get_or_init(|| feed);
    }

    pub(super) fn started_data_plane(&self) -> Result<&Arc<dyn DataPlane>, Fault> {
        self.data_plane.get().ok_or_else(still_starting)
    }

    pub(super) fn started_feed(&self) -> Result<&Arc<dyn ChangeFeed>, Fault> {
        self.feed.get().ok_or_else(still_starting)
    }

    /// Returns whether the newest record that this controller has read has a continuous backup.
    pub(crate) fn writes_deltas(&self) -> bool {
        self.cached().entries.values().any(|entry| entry.settings.continuous)
    }

    /// Returns the newest record that this controller has read.
    pub(super) fn cached(&self) -> Arc<Backups> {
        self.record.borrow().clone()
    }
}

fn still_starting() -> Fault {
    Fault::new(Reason::NotInitialized, "the node is still starting")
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
