//! Holds the components that a node has only once it is in a cluster.

use std::sync::Arc;

use coracle_raft::host::Host;
use coracle_server_control::ControlPlane;
use coracle_server_control::node_backup::Uploader;
use coracle_server_request::commit::Commits;
use coracle_server_request::entry::Door;
use coracle_server_request::feed::queues::TaskCounts;
use coracle_server_request::feed::retention::Retention;
use coracle_server_request::feed::snapshot::Snapshots;
use coracle_server_request::feed::watch::Watches;
use coracle_server_request::index::Backfills;
use coracle_server_request::route::Router;
use coracle_storage::log::{Damage, Log, Recovery};

use super::catch_up::CatchUp;
use super::data_dir::NodeIdentity;

/// A node in a cluster.
pub(crate) struct Member {
    /// Its identity.
    pub(crate) identity: NodeIdentity,
    /// Its groups.
    pub(crate) host: Arc<Host>,
    /// Its log.
    pub(crate) log: Log,
    /// Its control plane, which has the controller while the node leads the meta group.
    pub(crate) control: Arc<ControlPlane>,
    /// Uploads its part of base backups.
    pub(crate) uploader: Arc<Uploader>,
    /// The request path.
    pub(crate) door: Door,
    pub(crate) router: Arc<Router>,
    pub(crate) commits: Arc<Commits>,
    /// Fills the indexes of the shards that it leads.
    pub(crate) backfills: Arc<Backfills>,
    /// Source of versions that are fixed on all shards.
    pub(crate) snapshots: Arc<Snapshots>,
    /// The open watches.
    pub(crate) watches: Arc<Watches>,
    /// Holds history for subscriptions.
    pub(crate) retention: Arc<Retention>,
    /// Figures of the queues in the shards that it leads.
    pub(crate) queues: Arc<TaskCounts>,
    /// Replicas found corrupt at startup; they do not run.
    pub(crate) damaged: Vec<Damage>,
    /// Catch-up progress of the replicas after a restart.
    pub(crate) catch_up: Arc<CatchUp>,
}

/// An opened log and its recovery result.
pub(crate) type OpenLog = (Log, Recovery);
