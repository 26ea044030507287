//! Fetches a node's status together with the problems that it has detected.

use std::sync::Arc;

use coracle_proto::v1;

use super::Admin;
use super::status::NodeStatus;
use crate::error::Error;
use crate::pipeline::Pipeline;
use crate::topology::ShardId;

/// A node's own status and problems.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct NodeReport {
    /// The node's status.
    pub status: NodeStatus,
    /// Detected problems. Empty for healthy nodes and for nodes of version 0.1.
    pub problems: Vec<NodeProblem>,
    /// What needs attention but harms no request yet, such as a credential that expires soon.
    pub warnings: Vec<NodeProblem>,
}

/// A problem that keeps a node from working properly.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct NodeProblem {
    /// An identifier such as `disk_full` or `clock_skew`. Later versions may add more.
    pub name: String,
    /// Description with figures.
    pub detail: String,
    /// Suggested remedy.
    pub next: String,
    /// Affected shards; empty if the whole node is affected.
    pub shards: Vec<ShardId>,
}

impl NodeProblem {
    /// Creates a problem that affects the whole node.
    pub fn new(name: &str, detail: impl Into<String>, next: impl Into<String>) -> NodeProblem {
        let (name, detail, next) = (name.to_owned(), detail.into(), next.into());
        NodeProblem { name, detail, next, shards: Vec::new() }
    }
}

impl Admin {
    /// Returns a node's own status and problems. Needs no quorum.
    pub async fn node_report(&self, address: &str) -> Result<NodeReport, Error> {
        let status =
            self.call_node(address, self.timeout(), false, |node: Arc<Pipeline>| async move {
                node.connection().admin().node_status(v1::NodeStatusRequest::default()).await
            });
        Ok(NodeReport::from_wire(status.await?))
    }
}

impl NodeReport {
    /// Converts a response, for the CLI, which needs both forms. Not a stable API.
    #[doc(hidden)]
    pub fn from_wire(mut status: v1::NodeStatusResponse) -> NodeReport {
        let problems = std::mem::take(&mut status.problems);
        let warnings = std::mem::take(&mut status.warnings);
        let problem = |problem: v1::NodeProblem| NodeProblem {
            name: problem.name,
            detail: problem.detail,
            next: problem.next,
            shards: problem.shards.into_iter().map(ShardId).collect(),
        };
        NodeReport {
            status: NodeStatus::from_wire(status),
            problems: problems.into_iter().map(problem).collect(),
            warnings: warnings.into_iter().map(problem).collect(),
        }
    }
}
