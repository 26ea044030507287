//! Holds the controller's in-memory state for backups, and what all their work needs.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_backup::Bucket;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{NodeId, RingId};
use coracle_proto::{peer, v1};
use coracle_raft::host::Host;
use coracle_server_base::metrics::Metrics;
use coracle_server_base::shard_map::MapCache;
use coracle_server_planner::record_set::RecordsError;
use coracle_storage_env::exec::Exec;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::feed::{ChangeFeed, KeyspaceArc};
use super::jobs::shortened;
use super::record::{Backups, Entry};
use super::relay::Relay;
use super::ring;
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
    relay: Arc<Relay>,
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
        let relay = Relay::new(nodes.clone(), parts.map.clone(), parts.uploader.clone());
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
            relay: Arc::new(relay),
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

    /// Returns the id of a backup's ring.
    pub(super) fn ring_id(&self, entry: &Entry) -> Result<RingId, RecordsError> {
        let map = self.map.current().ok_or(RecordsError::NoMap)?;
        Ok(ring::named(&map, &entry.settings.ring)?.id())
    }

    /// Lists the nodes that use the buckets of a ring, and are in contact with this one.
    pub(super) fn reachable_in(&self, ring: &str) -> Result<Vec<NodeId>, RecordsError> {
        let map = self.map.current().ok_or(RecordsError::NoMap)?;
        Ok(ring::reachable(&map, ring::named(&map, ring)?, &*self.nodes.commands))
    }

    /// Returns whether this node is one of those that use the buckets of a ring.
    pub(super) fn is_inside(&self, ring: &str) -> bool {
        let Some(map) = self.map.current() else { return ring.is_empty() };
        let Some(ring) = map.ring_named(ring) else { return false };
        let is_local = |node: NodeId| self.identity_store.is_local(node);
        !map.has_rings() || ring::bucket_nodes(&map, ring).into_iter().any(is_local)
    }

    pub(super) fn open_bucket(&self, entry: &Entry) -> Result<Arc<dyn Bucket>, String> {
        self.open_url(&entry.settings.ring, &entry.job.url)
    }

    /// Opens a bucket of a ring: on this node if that is inside, and otherwise through the relay.
    pub(super) fn open_url(&self, ring: &str, url: &str) -> Result<Arc<dyn Bucket>, String> {
        let opened = match self.is_inside(ring) {
            true => self.uploader.open(url),
            false => self.relay.open(ring, url),
        };
        opened.map_err(|why| format!("the controller cannot use {url}: {why}"))
    }

    /// Asks the feed where a backup's ring has changes. The keys in the shards' answers reach this
    /// node only if it is inside.
    pub(super) async fn changed_arcs(
        &self,
        entry: &Entry,
        keyspaces: Vec<u32>,
        after: u64,
    ) -> Result<Vec<KeyspaceArc>, Fault> {
        let (name, ring) = (&entry.settings.ring, self.ring_id(entry)?);
        if self.is_inside(name) {
            return self.started_feed()?.changed(ring, keyspaces, after).await;
        }
        let found = self.relay.changed(name, peer::FindChanges { ring: ring.0, keyspaces, after });
        let failed = |why| Fault::new(Reason::NoQuorum, format!("cannot look for changes: {why}"));
        found.await.map_err(failed)
    }

    /// Refuses to write in plain text to a backup that is encrypted.
    pub(super) fn check_key(&self, entry: &Entry) -> Result<(), String> {
        if entry.encrypted && self.uploader.keys().is_empty() {
            return Err(format!(
                "the backup is encrypted, but the controller has no key: give backup.keys the same \
                 first key on every node, or to go on in plain text: coracle backup create {} \
                 --accept-plain",
                entry.settings.name
            ));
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
