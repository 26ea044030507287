//! Passes a command that has reached this node to its agent, or a request to the controller's
//! handlers.

use coracle_proto::peer;
use coracle_proto::peer::cluster_command::Kind;
use coracle_server_planner::record_set::RecordsError;
use futures_util::future::BoxFuture;

use crate::api::{Api, is_request};
use crate::plane::ControlPlane;
use crate::reply::respond;

impl ControlPlane {
    /// Handles a command from another node.
    pub fn handle_command(&self, command: Kind) -> BoxFuture<'_, peer::CommandDone> {
        if !is_request(&command) {
            return self.nodes.local.execute(command);
        }
        // The future contains every handler. Without the box, each caller's crate would check and
        // compile all of them again.
        Box::pin(async move {
            let result = match self.controller() {
                Some(controller) => Api::new(&controller).answer(command).await,
                None => Err(RecordsError::NotLeader.into()),
            };
            respond(result, || self.meta_leader())
        })
    }
}
