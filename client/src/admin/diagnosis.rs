//! Provides the calls that diagnose a cluster and collect a bug report. The diagnosis needs no
//! quorum.

use std::any::Any;
use std::fmt;
use std::sync::Arc;

use coracle_proto::v1;

use super::{Admin, Effect, RpcFuture, parse_map};
use crate::error::Error;
use crate::pipeline::Pipeline;
use crate::topology::{ClusterMap, NodeId, ShardId};

/// Handle for diagnosis calls, from [`Admin::diagnosis`]. Cheap to clone.
#[derive(Clone)]
pub struct DiagnosisAdmin {
    pub(super) admin: Admin,
}

/// How urgent a problem is, in ascending order.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
#[non_exhaustive]
pub enum Severity {
    /// Needs no action.
    Info,
    /// Needs action, but can wait. Also stands for severities of later versions.
    Warning,
    /// Requests fail or data is at risk.
    Critical,
}

/// One problem of one node or of the cluster.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct Finding {
    /// The problem's name, such as `disk_full`. Later versions may add more.
    pub problem: String,
    /// Its severity.
    #[cfg_attr(feature = "serde", serde(serialize_with = "crate::json::text"))]
    pub severity: Severity,
    /// The node, such as `n3`; empty for the cluster.
    pub subject: String,
    /// The affected shards; empty if it does not concern particular shards.
    pub shards: Vec<ShardId>,
    /// What was observed, with figures.
    pub evidence: String,
    /// A command line that ends the problem; empty if there is none.
    pub command: String,
    /// What only a person can do, before the command if there is one.
    pub advice: String,
    /// Findings that this one causes. They have no consequences of their own.
    pub consequences: Vec<Finding>,
}

/// A cluster's problems, as one node sees them.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "camelCase"))]
pub struct Diagnosis {
    /// The causes, most severe first; at most 100 findings with their consequences.
    pub findings: Vec<Finding>,
    /// Number of findings beyond that limit.
    pub omitted: u32,
    /// The answering node; `None` before init.
    pub node: Option<NodeId>,
    /// Empty before init.
    pub cluster_id: String,
    /// Number of the cluster's nodes.
    pub nodes: u32,
    /// Number of nodes that reported, including the answering one.
    pub nodes_heard: u32,
    /// Number of shards, without the meta group.
    pub shards: u32,
}

/// A node's part of a bug report. It contains no key, value or secret.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct NodeSupport {
    /// The settings in effect, as TOML.
    pub settings: String,
    /// The text of `/metrics`.
    pub metrics: String,
    /// The latest log lines, oldest first.
    pub log: Vec<String>,
}

impl Admin {
    /// Returns the handle for diagnosis and live figures.
    pub fn diagnosis(&self) -> DiagnosisAdmin {
        DiagnosisAdmin { admin: self.clone() }
    }
}

impl DiagnosisAdmin {
    /// Returns the cluster's problems as one node sees them, after it has asked all others. In a
    /// partition the answers differ: prefer the one with the highest `nodes_heard`.
    pub async fn diagnose(&self, address: &str) -> Result<Diagnosis, Error> {
        let response = self.read(address, |node: Arc<Pipeline>| async move {
            node.connection().diagnosis().diagnose(v1::DiagnoseRequest {}).await
        });
        Ok(Diagnosis::from_wire(response.await?))
    }

    /// Returns a node's settings, metrics and latest log lines.
    pub async fn node_support(&self, address: &str) -> Result<NodeSupport, Error> {
        let response = self.read(address, |node: Arc<Pipeline>| async move {
            node.connection().diagnosis().node_support(v1::NodeSupportRequest {}).await
        });
        let v1::NodeSupportResponse { settings, metrics, log, .. } = response.await?;
        Ok(NodeSupport { settings, metrics, log })
    }

    /// Returns a node's status as it was sent, for the CLI's own diagnosis. Not a stable API.
    #[doc(hidden)]
    pub async fn wire_status(&self, address: &str) -> Result<v1::NodeStatusResponse, Error> {
        let response = self.read(address, |node: Arc<Pipeline>| async move {
            node.connection().admin().node_status(v1::NodeStatusRequest::default()).await
        });
        response.await
    }

    /// Like [`DiagnosisAdmin::wire_status`], but asks through an address that has responded, such as
    /// a tunnel. A node before 0.6.0 answers with its own status. Not a stable API.
    #[doc(hidden)]
    pub async fn relayed_status(&self, node: NodeId) -> Result<v1::NodeStatusResponse, Error> {
        let (admin, request) = (&self.admin, v1::NodeStatusRequest { node: node.0 });
        let (mut relays, timeout) = (admin.driver.watcher.proven(), admin.timeout());
        relays.truncate(1);
        let call = |relay: Arc<Pipeline>| async move {
            relay.connection().admin().node_status(request).await
        };
        admin.call_in_turn(&relays, timeout, timeout, Effect::Read, call).await
    }

    /// Returns a node's shard map as it was sent, or `None` if it has none. Not a stable API.
    #[doc(hidden)]
    pub async fn wire_map(&self, address: &str) -> Result<Option<v1::ShardMap>, Error> {
        let response = self.read(address, |node: Arc<Pipeline>| async move {
            node.connection().cluster().get_map(v1::GetMapRequest {}).await
        });
        Ok(response.await?.map.filter(|map| !map.cluster_id.is_empty()))
    }

    /// Like [`Admin::map`], and also returns the map as it was sent. Not a stable API.
    #[doc(hidden)]
    pub async fn map_with_wire(&self) -> Result<(ClusterMap, v1::ShardMap), Error> {
        let admin = &self.admin;
        let response = admin.call_any(Effect::Read, |node: Arc<Pipeline>| async move {
            node.connection().cluster().get_map(v1::GetMapRequest {}).await
        });
        let wire = response.await?.map.unwrap_or_default();
        Ok((parse_map(Some(wire.clone()))?, wire))
    }

    /// Returns the operations as they were sent. Needs the meta group. Not a stable API.
    #[doc(hidden)]
    pub async fn wire_operations(
        &self,
        address: &str,
    ) -> Result<v1::ListOperationsResponse, Error> {
        let response = self.read(address, |node: Arc<Pipeline>| async move {
            node.connection().admin().list_operations(v1::ListOperationsRequest { id: 0 }).await
        });
        response.await
    }

    /// Sends a request that changes nothing to one node.
    pub(super) async fn read<T: Any + Send, F: RpcFuture<T>>(
        &self,
        address: &str,
        call: impl Fn(Arc<Pipeline>) -> F + Send + Sync,
    ) -> Result<T, Error> {
        self.admin.call_node(address, self.admin.timeout(), false, call).await
    }
}

impl Severity {
    fn from_wire(severity: v1::Severity) -> Severity {
        match severity {
            v1::Severity::Info => Severity::Info,
            v1::Severity::Warning | v1::Severity::Unspecified => Severity::Warning,
            v1::Severity::Critical => Severity::Critical,
        }
    }
}

impl fmt::Display for Severity {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            Severity::Info => "info",
            Severity::Warning => "warning",
            Severity::Critical => "critical",
        })
    }
}

impl Finding {
    fn from_wire(finding: v1::Finding) -> Finding {
        Finding {
            severity: Severity::from_wire(finding.severity()),
            problem: finding.problem,
            subject: finding.subject,
            shards: finding.shards.into_iter().map(ShardId).collect(),
            evidence: finding.evidence,
            command: finding.command,
            advice: finding.advice,
            consequences: finding.consequences.into_iter().map(Finding::from_wire).collect(),
        }
    }
}

impl Diagnosis {
    /// Returns the highest severity among the causes and their consequences.
    pub fn severity(&self) -> Option<Severity> {
        let consequences = self.findings.iter().flat_map(|cause| &cause.consequences);
        self.findings.iter().chain(consequences).map(|finding| finding.severity).max()
    }

    /// Returns whether no finding needs action.
    pub fn is_healthy(&self) -> bool {
        self.severity() < Some(Severity::Warning)
    }

    /// Converts a response, such as one that the CLI computed. Not a stable API.
    #[doc(hidden)]
    pub fn from_wire(response: v1::DiagnoseResponse) -> Diagnosis {
        Diagnosis {
            findings: response.findings.into_iter().map(Finding::from_wire).collect(),
            omitted: response.omitted,
            node: (response.node != 0).then_some(NodeId(response.node)),
            cluster_id: response.cluster_id,
            nodes: response.nodes,
            nodes_heard: response.nodes_heard,
            shards: response.shards,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(severity: i32, consequences: Vec<v1::Finding>) -> v1::Finding {
        v1::Finding { severity, consequences, ..Default::default() }
    }

    fn diagnosis(findings: Vec<v1::Finding>) -> Diagnosis {
        Diagnosis::from_wire(v1::DiagnoseResponse { findings, ..Default::default() })
    }

    #[test]
    fn consequences_count_for_health() {
        let [info, critical] = [v1::Severity::Info, v1::Severity::Critical].map(i32::from);
        assert!(diagnosis(Vec::new()).is_healthy());
        assert!(diagnosis(vec![finding(info, Vec::new())]).is_healthy());
        let sick = diagnosis(vec![finding(info, vec![finding(critical, Vec::new())])]);
        assert_eq!((sick.severity(), sick.is_healthy()), (Some(Severity::Critical), false));
    }

    #[test]
    fn an_unknown_severity_is_a_warning() {
        for unknown in [0, 99] {
            let severity = diagnosis(vec![finding(unknown, Vec::new())]).severity();
            assert_eq!(severity, Some(Severity::Warning));
        }
    }
}
