//! Holds what restores need from the node. Their own state is all in the records.

use std::sync::Arc;

use coracle_server_planner::observed::ObservedState;
use parking_lot::Mutex;

use crate::interfaces::DataPlane;
use crate::nodes::Nodes;
use crate::parts::ControlParts;
use crate::publisher::Publisher;
use crate::records::Records;

/// The part of a controller that records restores, and closes and opens keyspaces.
pub(crate) struct RestoreControl {
    pub(super) records: Arc<Records>,
    pub(super) nodes: Arc<Nodes>,
    pub(super) publisher: Arc<Publisher>,
    pub(super) observed: Arc<Mutex<ObservedState>>,
}

impl RestoreControl {
    pub(crate) fn new(
        parts: &ControlParts,
        nodes: Arc<Nodes>,
        observed: Arc<Mutex<ObservedState>>,
    ) -> RestoreControl {
        RestoreControl {
            records: parts.records.clone(),
            publisher: nodes.local.publisher.clone(),
            nodes,
            observed,
        }
    }

    pub(crate) fn started_data_plane(&self) -> Result<Arc<dyn DataPlane>, String> {
        self.nodes.local.data_plane().cloned().map_err(|fault| fault.message)
    }
}
