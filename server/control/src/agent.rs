//! Does what every node does: runs the controller's commands on the local replicas, and keeps up
//! with the shard map. It knows neither the controller nor the operators' requests.

mod regions;
mod access;
mod map;
mod keyspaces;
mod membership;
mod reshape;
mod compare;
mod commands;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use coracle_raft::host::Host;
use coracle_server_base::load::Loads;
use coracle_server_base::rounds::Rounds;
use coracle_server_base::shard_map::MapCache;
use coracle_server_planner::observed::ObservedState;
use coracle_server_planner::record_set::RecordSet;
use coracle_server_security::access::Access;
use coracle_storage_env::exec::Exec;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::backup::{ChangeFeed, PartServer};
use crate::interfaces::{DataPlane, IdentityStore, PeerCommands};
use crate::node_backup::{Hasher, Uploader};
use crate::parts::ControlParts;
use crate::publisher::Publisher;
use crate::records::Records;
use crate::reporter::Reporter;

pub(crate) use compare::compared_keyspaces;
pub(crate) use map::AWAIT_TIMEOUT;

/// Interval between checks for replicas to create and maps to send.
pub(crate) const RECONCILE_INTERVAL: Duration = Duration::from_millis(100);

/// The part of the control plane that acts on its own node.
pub(crate) struct Agent {
    pub(crate) host: Arc<Host>,
    records: Arc<Records>,
    map: Arc<MapCache>,
    commands: Arc<dyn PeerCommands>,
    identity_store: Arc<dyn IdentityStore>,
    exec: Arc<dyn Exec>,
    rounds: Arc<Rounds>,
    access: Arc<Access>,
    uploader: Arc<Uploader>,
    hasher: Hasher,
    part_server: PartServer,
    pub(crate) reporter: Reporter,
    pub(crate) publisher: Arc<Publisher>,
    /// The records of the local meta replica, sent in each round once their map is cached.
    pub(crate) local_records: watch::Sender<Option<Arc<RecordSet>>>,
    /// The observed state of this node's controller, or else of its next one.
    observed: Mutex<Arc<Mutex<ObservedState>>>,
    /// Empty while the node is still starting.
    pub(crate) data_plane: OnceLock<Arc<dyn DataPlane>>,
    /// Empty while the node is still starting.
    pub(crate) feed: OnceLock<Arc<dyn ChangeFeed>>,
}

impl Agent {
    pub(crate) fn new(parts: &ControlParts, loads: Arc<Loads>) -> Agent {
        Agent {
            host: parts.host.clone(),
            records: parts.records.clone(),
            map: parts.map.clone(),
            commands: parts.commands.clone(),
            identity_store: parts.identity_store.clone(),
            exec: parts.exec.clone(),
            rounds: parts.metrics.rounds.clone(),
            access: parts.access.clone(),
            uploader: parts.uploader.clone(),
            hasher: parts.uploader.hasher(),
            part_server: PartServer::new(parts.uploader.clone(), parts.exec.clone()),
            reporter: Reporter::new(parts, loads),
            publisher: Arc::new(Publisher::new(parts)),
            local_records: watch::Sender::new(None),
            observed: Mutex::default(),
            data_plane: OnceLock::new(),
            feed: OnceLock::new(),
        }
    }

    pub(crate) fn data_plane(&self) -> Result<&Arc<dyn DataPlane>, Fault> {
        self.data_plane.get().ok_or_else(still_starting)
    }

    pub(crate) fn feed(&self) -> Result<&Arc<dyn ChangeFeed>, Fault> {
        self.feed.get().ok_or_else(still_starting)
    }
}

fn still_starting() -> Fault {
    Fault::new(Reason::NotInitialized, "the node is still starting")
}
