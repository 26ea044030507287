//! Joins the parts of one node's control plane, and is all that the node sees of them.

mod dispatch;
mod forward;
mod requests;
mod run;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use coracle_proto::shard_map::NodeId;
use coracle_proto::v1;
use coracle_raft::host::Host;
use coracle_server_base::config::CpuTotals;
use coracle_server_base::load::Loads;
use coracle_server_base::shard_map::MapCache;

use crate::agent::Agent;
use crate::backup::ChangeFeed;
use crate::controller::Controller;
use crate::interfaces::{DataPlane, IdentityStore};
use crate::leadership::meta_leader;
use crate::nodes::Nodes;
use crate::parts::ControlParts;
use crate::records::Records;
use crate::reporter::SlotReport;
use crate::supervisor::Supervisor;

/// The control plane of one node.
pub struct ControlPlane {
    /// Creates and hosts replicas.
    pub host: Arc<Host>,
    /// The meta group's records.
    pub records: Arc<Records>,
    /// The cached map.
    pub map: Arc<MapCache>,
    /// Request rates of the local replicas.
    pub loads: Arc<Loads>,
    pub(crate) identity_store: Arc<dyn IdentityStore>,
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) supervisor: Supervisor,
    /// Whether the gate has missed a majority of the meta group, and not yet acted on its return.
    pub(crate) lacked_majority: AtomicBool,
}

impl ControlPlane {
    /// Creates the control plane of a node that has just started. It runs no loop yet.
    pub fn new(parts: ControlParts) -> ControlPlane {
        let loads = Loads::new();
        let nodes = Arc::new(Nodes::new(&parts, Agent::new(&parts, loads.clone())));
        ControlPlane {
            host: parts.host.clone(),
            records: parts.records.clone(),
            map: parts.map.clone(),
            loads,
            identity_store: parts.identity_store.clone(),
            nodes: nodes.clone(),
            supervisor: Supervisor::new(parts, nodes),
            lacked_majority: AtomicBool::new(false),
        }
    }

    /// Connects the data plane, which is built later. Further calls have no effect.
    pub fn set_data_plane(&self, data_plane: Arc<dyn DataPlane>) {
        self.nodes.local.data_plane.get_or_init(|| data_plane);
    }

    /// Connects the change feed, which is built later. Further calls have no effect.
    pub fn set_change_feed(&self, feed: Arc<dyn ChangeFeed>) {
        self.nodes.local.feed.get_or_init(|| feed);
    }

    /// Makes the node report its processor use beside its busy replicas. Later calls have no effect.
    pub fn report_vitals(&self, read: Box<dyn Fn() -> v1::NodeVitals + Send + Sync>) {
        self.nodes.local.reporter.vitals.get_or_init(|| read);
    }

    /// Makes the node report how much room its processors have. Later calls have no effect.
    pub fn report_usage(&self, read: Box<dyn Fn() -> Option<CpuTotals> + Send + Sync>) {
        self.nodes.local.reporter.cpu.get_or_init(|| read);
    }

    /// Makes the node report its slot. Later calls have no effect.
    pub fn report_slot(&self, report: SlotReport) {
        self.nodes.local.reporter.slot.get_or_init(|| report);
    }

    /// Returns the controller if this node leads the meta group.
    pub fn controller(&self) -> Option<Arc<Controller>> {
        self.supervisor.controller()
    }

    /// Returns the statuses of running replicas and of those that should run here but do not. With
    /// `members`, leaders include their members' progress.
    pub fn replica_statuses(&self, members: bool) -> Vec<v1::GroupStatus> {
        self.nodes.local.reporter.replica_statuses(members)
    }

    /// Returns the warning `replicas_differ` if it concerns a replica of this node.
    pub fn difference_warning(&self) -> Option<v1::NodeProblem> {
        self.nodes.local.difference_warning()
    }

    fn meta_leader(&self) -> Option<NodeId> {
        meta_leader(&self.host, &self.map)
    }
}
