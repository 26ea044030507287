//! Holds what restores need from the node. Their own state is all in the records.

use std::sync::{Arc, OnceLock};

use coracle_raft::host::Host;
use coracle_server_base::shard_map::MapCache;
use coracle_server_planner::observed::ObservedState;
use parking_lot::Mutex;

use crate::interfaces::{DataPlane, IdentityStore, PeerCommands};
use crate::parts::ControllerParts;
use crate::publisher::Publisher;
use crate::records::Records;

/// The part of a controller that records restores, and closes and opens keyspaces.
pub(crate) struct RestoreControl {
    pub(super) host: Arc<Host>,
    pub(super) records: Arc<Records>,
    pub(super) map: Arc<MapCache>,
    pub(super) commands: Arc<dyn PeerCommands>,
    pub(super) identity_store: Arc<dyn IdentityStore>,
    pub(super) publisher: Arc<Publisher>,
    pub(super) observed: Arc<Mutex<ObservedState>>,
    data_plane: OnceLock<Arc<dyn DataPlane>>,
}

impl RestoreControl {
    pub(crate) fn new(
        parts: &ControllerParts,
        publisher: Arc<Publisher>,
        observed: Arc<Mutex<ObservedState>>,
    ) -> RestoreControl {
        RestoreControl {
            host: parts.host.clone(),
            records: parts.records.clone(),
            map: parts.map.clone(),
            commands: parts.commands.clone(),
            identity_store: parts.identity_store.clone(),
            publisher,
            observed,
            data_plane: OnceLock::new(),
        }
    }

    pub(crate) fn set_data_plane(&self, data_plane: Arc<dyn DataPlane>) {
        self.data_plane.get_or_init(|| data_plane);
    }

    pub(crate) fn started_data_plane(&self) -> Result<Arc<dyn DataPlane>, String> {
        self.data_plane.get().cloned().ok_or_else(|| "the node is still starting".to_owned())
    }
}
