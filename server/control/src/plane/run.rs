//! Runs the two tasks of a node's control plane.

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join4};
use tokio_util::sync::CancellationToken;

use crate::plane::ControlPlane;

impl ControlPlane {
    /// Runs what every node does, until `stop`.
    pub fn run_agent(&self, stop: CancellationToken) -> BoxFuture<'_, ()> {
        let agent = &self.nodes.local;
        let (map, keyspaces) = (agent.follow_map(), agent.propagate_keyspaces());
        let loops = join4(map, keyspaces, agent.share_limits(), self.run_gate());
        stop.run_until_cancelled_owned(loops).map(drop).boxed()
    }

    /// Runs a controller whenever this node leads the meta group, until `stop`.
    pub fn run_supervisor(&self, stop: CancellationToken) -> BoxFuture<'_, ()> {
        stop.run_until_cancelled_owned(self.supervisor.run()).map(drop).boxed()
    }
}
