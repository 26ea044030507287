//! Lists what a node passes to its control plane. Each component keeps only what it needs.

use std::sync::Arc;
use std::time::Duration;

use coracle_raft::host::Host;
use coracle_server_base::metrics::Metrics;
use coracle_server_base::net::Net;
use coracle_server_base::shard_map::MapCache;
use coracle_server_security::access::Access;
use coracle_storage_env::exec::Exec;
use coracle_storage_env::fs::Space;

use super::interfaces::{IdentityStore, PeerCommands};
use super::node_backup::Uploader;
use super::records::Records;

/// Dependencies and settings of a node's control plane.
pub struct ControlParts {
    /// Creates and hosts replicas.
    pub host: Arc<Host>,
    /// The meta group's records.
    pub records: Arc<Records>,
    /// The cached map.
    pub map: Arc<MapCache>,
    /// Transport to other nodes.
    pub commands: Arc<dyn PeerCommands>,
    /// This node's cluster identity.
    pub identity_store: Arc<dyn IdentityStore>,
    /// Runs blocking work, and is notified of failpoints.
    pub exec: Arc<dyn Exec>,
    /// Pause at each failpoint; zero for none.
    pub hold_steps: Duration,
    /// Returns free and total space of the data directory's file system.
    pub disk_space: Arc<dyn Fn() -> Option<Space> + Send + Sync>,
    /// Bytes of that file system that must stay free.
    pub disk_reserve: u64,
    /// This node's access control.
    pub access: Arc<Access>,
    /// Network for fetching the keys of JWT issuers.
    pub net: Arc<dyn Net>,
    /// This node's uploader.
    pub uploader: Arc<Uploader>,
    /// Receives the gauges of backups and restores.
    pub metrics: Arc<Metrics>,
}
