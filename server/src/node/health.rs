//! Evaluates the node's health for both HTTP and gRPC.
//!
//! *Liveness* fails if a restart would help. *Readiness* says whether to send requests to this
//! node.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::shard_map::NodeState;

use super::starting::STARTING_MAX;
use super::{Parts, Shared, gauges};
use crate::http::{Check, Probe};
use crate::memory;
use crate::service::health::{Condition, Health};

/// Update interval of the gRPC health service. HTTP evaluates on each request.
const LOOK: Duration = Duration::from_millis(200);

/// How long a node searches for a cluster before it assumes a new one. Seeds in an existing cluster
/// answer within a second.
const SEEK: Duration = Duration::from_secs(5);

/// Message for a node that was declared gone and then restarted with its old data.
const GIVEN_UP: &str = "this node was given up (coracle node gone), and gets no replicas: stop it, and start it with an empty data directory";

/// Health probe of a node.
pub(super) struct NodeHealth(pub(super) Arc<Shared>);

impl NodeHealth {
    /// Keeps gRPC's health service up to date, until the node ends.
    pub(super) async fn tell(&self, health: Health) {
        let leaving = &self.0.leaving;
        let (mut told, mut warned) = (None, false);
        loop {
            if !warned && self.is_given_up() {
                tracing::warn!("{GIVEN_UP}");
                warned = true;
            }
            let condition = Condition {
                alive: self.live().is_ok(),
                ready: self.ready().iter().all(|check| check.ok),
                stopping: leaving.is_cancelled(),
            };
            if told.replace(condition) != Some(condition) {
                health.set(condition).await;
            }
            tokio::select! {
                () = self.0.stop.cancelled() => return,
                () = leaving.cancelled(), if !condition.stopping => {}
                () = tokio::time::sleep(LOOK) => {}
            }
        }
    }

    /// Returns whether the shard map lists this running node as gone.
    fn is_given_up(&self) -> bool {
        let (own, map) = (self.0.home.own(), self.0.map.current());
        let node = own.and_then(|own| Some(map.as_ref()?.node(own.node)?.state));
        node == Some(NodeState::Gone)
    }

    /// Checks that the node is in a cluster or exempt from that; see [`Way::is_ready`].
    fn joined(&self) -> Check {
        let shared = &self.0;
        let cluster = shared.home.own().map(|own| own.cluster_id);
        let way = match (&cluster, shared.member()) {
            (_, Some(_)) => Way::In,
            (Some(_), None) if shared.doubtful.lock().is_some() => Way::Copied,
            (Some(_), None) => Way::Opens,
            (None, None) if !shared.transport.hosts().is_empty() => Way::Found,
            (None, None) => Way::Alone { has_seeds: !shared.parts.config.cluster.join.is_empty() },
        };
        let ok = way.is_ready(shared.began.elapsed());
        let detail = match way {
            Way::In | Way::Opens => cluster.unwrap_or_default(),
            Way::Copied => {
                "its data directory is a copy: waiting for other nodes to verify it".to_owned()
            }
            Way::Found => "found a cluster, waiting to join".to_owned(),
            Way::Alone { .. } if ok => "there is no cluster yet: coracle init".to_owned(),
            Way::Alone { .. } => "searching for a cluster".to_owned(),
        };
        Check { name: "joined", ok, detail }
    }
}

/// Progress of a node towards cluster membership.
#[derive(Clone, Copy, Debug)]
enum Way {
    /// An active member.
    In,
    /// Opening its log and replicas, which needs no other node.
    Opens,
    /// Waiting for peers to verify its copied data directory.
    Copied,
    /// Has found a cluster and is asking to join.
    Found,
    /// Has found no cluster.
    Alone { has_seeds: bool },
}

impl Way {
    /// Returns whether a node with uptime `up` is ready: it may get requests, and the next node may
    /// start.
    ///
    /// A StatefulSet starts the next pod only when the previous one is ready, and `init` needs all
    /// pods. So a node is ready while no cluster exists; no other node could serve either. If a
    /// cluster exists, a new node is ready once it has joined, or after [`STARTING_MAX`], since it
    /// may be waiting for pods that start after it.
    fn is_ready(self, up: Duration) -> bool {
        match self {
            Way::In => true,
            Way::Opens => false,
            Way::Copied | Way::Found => up > STARTING_MAX,
            Way::Alone { has_seeds } => !has_seeds || up > SEEK,
        }
    }
}

impl Probe for NodeHealth {
    fn live(&self) -> Result<(), String> {
        match self.0.member() {
            // A restart does not help a log that is waiting for free space.
            Some(member) if !member.host.healthy() && !member.log.stats().waits_for_room => {
                Err("the log's disk has not finished a sync for a second".to_owned())
            }
            _ => Ok(()),
        }
    }

    fn ready(&self) -> Vec<Check> {
        let member = self.0.member();
        let left = member.as_ref().map_or(0, |member| member.starting.left());
        let stopping = self.0.leaving.is_cancelled();
        let given_up = Check { name: "given up", ok: false, detail: GIVEN_UP.to_owned() };
        let given_up = self.is_given_up().then_some(given_up);
        let checks = [
            self.joined(),
            Check {
                name: "caught up",
                ok: left == 0,
                detail: match left {
                    0 => "yes".to_owned(),
                    left => format!("{left} replicas are catching up or cannot be elected yet"),
                },
            },
            // A full disk never fails readiness: reads and the deletes that free space must
            // continue, and in a balanced cluster all disks fill up together.
            Check {
                name: "disk",
                ok: true,
                detail: match self.0.neighbours.disk_full() {
                    true => "under its reserve: serving only reads and deletes",
                    false => "enough free space",
                }
                .to_owned(),
            },
            Check {
                name: "serving",
                ok: !stopping,
                detail: if stopping { "stopping" } else { "yes" }.to_owned(),
            },
        ];
        checks.into_iter().chain(given_up).collect()
    }

    fn metrics(&self) -> String {
        let Parts { fs, engines, .. } = &self.0.parts;
        gauges::process(&self.0.metrics, &**fs);
        if let Some(member) = self.0.member() {
            let (clocks, space) = (&self.0.neighbours.clocks, self.0.neighbours.space());
            gauges::collect(&self.0.metrics, &member, clocks, space);
            let (_, requests) = member.router.admission().in_flight();
            memory::observe(&self.0.metrics, &**fs, &member.log, &**engines, requests);
        }
        self.0.metrics.render()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_waits_for_nodes_that_are_started_behind_it_lets_them_start() {
        let ready = |way: Way| [1, 10, 31].map(|up| way.is_ready(Duration::from_secs(up)));
        // All nodes were copied, or this node lost its disk and too few others are running to admit
        // it.
        assert_eq!(ready(Way::Copied), [false, false, true]);
        assert_eq!(ready(Way::Found), [false, false, true]);
        assert_eq!(ready(Way::Opens), [false; 3], "needs no other node");
        assert_eq!(ready(Way::Alone { has_seeds: true }), [false, true, true]);
        assert_eq!(ready(Way::Alone { has_seeds: false }), [true; 3]);
        assert_eq!(ready(Way::In), [true; 3]);
    }
}
