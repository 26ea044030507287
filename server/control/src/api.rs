//! Checks operators' requests, and changes the records. The controller's loops do the resulting
//! work.

mod keyspaces;
mod delete_keyspace;
mod indexes;
mod read_replicas;
mod join;
mod scale;
mod backup;
pub(crate) mod upgrade;
pub(crate) mod admin;
mod reshape;
mod requests;

use coracle_server_planner::observed::ObservedState;
use parking_lot::Mutex;

use crate::controller::Controller;
use crate::nodes::Nodes;
use crate::publisher::Publisher;
use crate::records::Records;

pub(crate) use requests::is_request;

/// The handlers of requests, for the time of one. They borrow what the controller has observed, so
/// only the meta group's leader can answer.
pub(crate) struct Api<'a> {
    pub(crate) controller: &'a Controller,
    pub(crate) records: &'a Records,
    pub(crate) nodes: &'a Nodes,
    pub(crate) publisher: &'a Publisher,
    pub(crate) observed: &'a Mutex<ObservedState>,
}

impl<'a> Api<'a> {
    pub(crate) fn new(controller: &'a Controller) -> Self {
        let Controller { records, nodes, publisher, observed, .. } = controller;
        Api { controller, records, nodes, publisher, observed }
    }
}
