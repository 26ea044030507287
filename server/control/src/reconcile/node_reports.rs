//! Polls every node for a status report about once a second.
//!
//! The reports update the controller's observed state.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::{peer, v1};
use coracle_server_planner::observed::BalancerSettings;
use peer::cluster_command::Kind;
use prost::Message;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::controller::Controller;
use crate::interfaces::CommandTarget;
use crate::nodes;
use crate::publisher::PUBLISH_TIMEOUT;

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Controller {
    /// Polls all nodes while this node is the controller.
    pub(crate) async fn poll_nodes(&self, stop: &CancellationToken) {
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
            if self.leads_meta() {
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = self.collect_reports() => {}
                }
            }
        }
    }

    /// Makes the node report its processor use beside its busy replicas. Later calls have no effect.
    pub fn report_vitals(&self, read: Box<dyn Fn() -> v1::NodeVitals + Send + Sync>) {
        self.reporter.vitals.get_or_init(|| read);
    }

    /// Returns whether this node leads the meta group.
    pub fn leads_meta(&self) -> bool {
        nodes::leads_meta(&self.host)
    }

    /// Returns the balancer settings if this node is the controller.
    pub fn balancer_settings(&self) -> BalancerSettings {
        self.observed.lock().settings
    }

    async fn collect_reports(&self) {
        let Some(map) = self.map.current() else { return };
        let local_id = self.identity_store.identity().map(|(_, node)| node);
        let probes = map.nodes().map(|node| node.id).map(|node| async move {
            let probe = peer::Probe { node: true, ..Default::default() };
            let reply = match local_id == Some(node) {
                true => self.handle_probe(probe),
                false => {
                    let kind = Kind::Probe(probe);
                    self.commands
                        .command(CommandTarget::Node(node), kind, PUBLISH_TIMEOUT)
                        .await
                        .ok()?
                }
            };
            let report = match reply.body.is_empty() {
                // The node is starting. An overloaded node would return an error.
                true if reply.error.is_empty() => None,
                true => return None,
                false => Some(peer::NodeReport::decode(reply.body).ok()?),
            };
            Some((node, report))
        });
        let reports = futures_util::future::join_all(probes).await;
        if !self.leads_meta() {
            return;
        }
        let now = Instant::now();
        let mut observed = self.observed.lock();
        let mut leaders: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
        for (node, report) in reports.into_iter().flatten() {
            let Some(report) = report else {
                observed.starting.entry(node.0).or_insert(now);
                continue;
            };
            for (shard, term) in observed.apply_report(node.0, &report, now) {
                let leader = leaders.entry(shard).or_default();
                *leader = (term, node.0).max(*leader);
            }
        }
        drop(observed);
        // All at once, because each update copies the map.
        let hints =
            leaders.into_iter().map(|(shard, (term, node))| peer::Elected { shard, term, node });
        self.map.observe_leaders(&hints.collect::<Vec<_>>());
    }

    /// Returns the statuses of running replicas and of those that should run here but do not. With
    /// `members`, leaders include their members' progress.
    pub fn replica_statuses(&self, members: bool) -> Vec<v1::GroupStatus> {
        self.reporter.replica_statuses(members)
    }
}
