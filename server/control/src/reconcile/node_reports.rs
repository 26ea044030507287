//! Polls every node for a status report about once a second.
//!
//! The reports update the controller's observed state.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::peer;
use peer::cluster_command::Kind;
use prost::Message;
use tokio::time::Instant;

use crate::controller::Controller;
use crate::publisher::PUBLISH_TIMEOUT;

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Controller {
    /// Polls all nodes.
    pub(crate) async fn poll_nodes(&self) {
        loop {
            self.collect_reports(|_| true).await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls the nodes that have not reported in this term, without waiting for their turn.
    pub(crate) async fn poll_unheard_nodes(&self) {
        self.collect_reports(|node| !self.observed.lock().reported_at.contains_key(&node)).await;
    }

    async fn collect_reports(&self, is_asked: impl Fn(u64) -> bool) {
        let Some(map) = self.map.current() else { return };
        let asked = map.nodes().map(|node| node.id).filter(|node| is_asked(node.0));
        let probes = asked.map(|node| async move {
            let probe = peer::Probe { node: true, ..Default::default() };
            let reply = self.nodes.send(node, Kind::Probe(probe), PUBLISH_TIMEOUT).await.ok()?;
            let report = match reply.body.is_empty() {
                // The node is starting. An overloaded node would return an error.
                true if reply.error.is_empty() => None,
                true => return None,
                false => Some(peer::NodeReport::decode(reply.body).ok()?),
            };
            Some((node, report))
        });
        let reports = futures_util::future::join_all(probes).await;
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
}
