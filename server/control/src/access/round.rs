//! Sends every node the policy and its share of the limits, and collects the nodes' reports.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::shard_map::NodeId;
use coracle_proto::{peer, v1};
use futures_util::future::join_all;
use prost::Message;

use super::state::AccessControl;
use crate::members::serving_nodes;

/// Timeout of one node's report. A change of the policy waits for two rounds, which must fit the
/// timeout of a command.
const REPORT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// What a round asks the nodes for.
pub(crate) enum Ask {
    /// Their demands, and the sizes of these keyspaces.
    Demands(Vec<u32>),
    /// Their callers.
    Callers,
}

/// A node's settings and the rest of its report. Without a report, `usage.error` says why.
pub(crate) struct NodeAccess {
    pub(crate) usage: v1::NodeUsage,
    pub(super) report: peer::AccessReport,
}

impl AccessControl {
    /// Updates all nodes concurrently, and returns one entry for each.
    pub(crate) async fn access_round(&self, policy: &v1::Policy, ask: &Ask) -> Vec<NodeAccess> {
        let nodes = self.map.current().map(|map| serving_nodes(&map, &*self.nodes.commands));
        let nodes = nodes.unwrap_or_default();
        let updates = self.access_updates(&nodes, policy, ask);
        let exchange = |(node, update): (NodeId, peer::AccessUpdate)| async move {
            let report = self.nodes.ask(node, Kind::AccessUpdate(update), REPORT_TIMEOUT).await;
            let decoded = report.and_then(|report: peer::AccessReport| {
                let usage = v1::NodeUsage::decode(report.usage.clone());
                Ok((usage.map_err(|error| error.to_string())?, report))
            });
            let (usage, report) = decoded.unwrap_or_else(|error| {
                (v1::NodeUsage { error, ..Default::default() }, peer::AccessReport::default())
            });
            NodeAccess { usage: v1::NodeUsage { node: node.0, ..usage }, report }
        };
        let reports = join_all(nodes.iter().copied().zip(updates).map(exchange)).await;
        let revision = |it: &NodeAccess| Some((it.usage.node, it.usage.revision?));
        self.observed.lock().revisions = reports.iter().filter_map(revision).collect();
        reports
    }

    /// Records whether a round updated every node that it could. Nodes that are down have their
    /// own findings.
    pub(super) fn note_access_round(&self, nodes: &[NodeAccess]) {
        let failed = nodes.iter().map(|node| &node.usage).find(|usage| {
            !usage.error.is_empty() && self.nodes.commands.has_contact_with(NodeId(usage.node))
        });
        let result = failed.map_or(Ok(()), |it| Err(format!("n{}: {}", it.node, it.error)));
        self.rounds.record("send the access policy and the limits to every node", &result);
    }

    fn access_updates(
        &self,
        nodes: &[NodeId],
        policy: &v1::Policy,
        ask: &Ask,
    ) -> Vec<peer::AccessUpdate> {
        let observed = self.observed.lock();
        let over_quota = observed.over_quota(&policy.limits);
        let mut encoded: Option<Bytes> = None;
        let update = |node: &NodeId| peer::AccessUpdate {
            policy: (observed.revisions.get(&node.0) != Some(&policy.revision))
                .then(|| encoded.get_or_insert_with(|| policy.encode_to_vec().into()).clone()),
            shares: observed.shares.get(&node.0).cloned().unwrap_or_default(),
            has_quotas: over_quota.is_some(),
            over_quota: over_quota.clone().unwrap_or_default(),
            measure: match ask {
                Ask::Demands(keyspaces) => keyspaces.clone(),
                Ask::Callers => Vec::new(),
            },
            with_callers: matches!(ask, Ask::Callers),
        };
        nodes.iter().map(update).collect()
    }
}
