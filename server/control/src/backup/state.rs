//! Holds the controller's in-memory state for backups, and what all their work needs.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_backup::Bucket;
use coracle_proto::reason::Fault;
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
use super::jobs::shortened;
use super::record::{Backups, Entry};
use crate::interfaces::{DataPlane, IdentityStore};
use crate::leadership::Term;
use crate::node_backup::Uploader;
use crate::nodes::Nodes;
use crate::parts::ControlParts;
use crate::records::Records;

/// The part of a controller that runs backups.
pub struct BackupControl {
    pub(super) term: Term,
    pub(super) host: Arc<Host>,
    pub(super) records: Arc<Records>,
    pub(super) map: Arc<MapCache>,
    pub(super) nodes: Arc<Nodes>,
    pub(super) identity_store: Arc<dyn IdentityStore>,
    pub(super) exec: Arc<dyn Exec>,
    pub(super) uploader: Arc<Uploader>,
    pub(super) metrics: Arc<Metrics>,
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
}

impl BackupControl {
    /// Creates it for a controller that has read no record yet.
    pub(crate) fn new(parts: &ControlParts, nodes: Arc<Nodes>, term: Term) -> BackupControl {
        BackupControl {
            term,
            host: parts.host.clone(),
            records: parts.records.clone(),
            map: parts.map.clone(),
            nodes,
            identity_store: parts.identity_store.clone(),
            exec: parts.exec.clone(),
            uploader: parts.uploader.clone(),
            metrics: parts.metrics.clone(),
            delta_errors: Mutex::default(),
            met_successor: Mutex::default(),
            record: watch::Sender::new(Arc::default()),
            writing: tokio::sync::Mutex::new(()),
            progress: Mutex::default(),
            unreadable: Mutex::default(),
            restores: Mutex::default(),
            listed: watch::Sender::new(()),
            checks: Mutex::default(),
        }
    }

    pub(super) fn started_data_plane(&self) -> Result<&Arc<dyn DataPlane>, Fault> {
        self.nodes.local.data_plane()
    }

    pub(super) fn started_feed(&self) -> Result<&Arc<dyn ChangeFeed>, Fault> {
        self.nodes.local.feed()
    }

    /// Returns whether the newest record that this controller has read has a continuous backup.
    pub(crate) fn writes_deltas(&self) -> bool {
        self.cached().entries.values().any(|entry| entry.settings.continuous)
    }

    /// Returns the newest record that this controller has read.
    pub(super) fn cached(&self) -> Arc<Backups> {
        self.record.borrow().clone()
    }

    pub(super) fn open_bucket(&self, entry: &Entry) -> Result<Arc<dyn Bucket>, String> {
        let opened = self.uploader.open(&entry.job.url);
        opened.map_err(|why| format!("the controller cannot use {}: {why}", entry.job.url))
    }

    /// Refuses to write in plain text to a backup that is encrypted.
    pub(super) fn check_key(&self, entry: &Entry) -> Result<(), String> {
        if entry.encrypted && self.uploader.keys().is_empty() {
            return Err(
                "the backup is encrypted, but the controller has no key: give backup.keys \
                        the same first key on every node"
                    .to_owned(),
            );
        }
        Ok(())
    }

    /// Shows why the deltas stand still, and logs it once.
    pub(super) fn note_delta_error(&self, entry: &Entry, why: &str) {
        let name = &entry.settings.name;
        if self.delta_errors.lock().insert(name.clone(), shortened(why.to_owned())).is_none() {
            tracing::warn!(backup = name, why, "failed to write a delta; trying again");
        }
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
