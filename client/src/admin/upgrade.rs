//! Provides the admin calls that show and raise the cluster's active version.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::v1;

use super::{Admin, Effect};
use crate::error::Error;
use crate::pipeline::Pipeline;
use crate::topology::NodeId;

/// How long the contacted node waits for a silent one. An attempt gets this much longer.
const SILENT_NODE_WAIT: Duration = Duration::from_secs(1);

/// The state of an upgrade. Its versions are those of formats, not releases.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Upgrade {
    /// The newest version that nodes may write.
    pub active_version: u32,
    /// The newest version that any node knows, and at least the active one.
    pub newest_version: u32,
    /// The members, and the nodes that have left but still run.
    pub nodes: Vec<NodeUpgrade>,
}

/// One node's part in an upgrade.
#[derive(Clone, Debug, Eq, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "camelCase"))]
pub struct NodeUpgrade {
    /// The node.
    #[cfg_attr(feature = "serde", serde(rename = "id"))]
    pub node: NodeId,
    /// The newest version that its program knows; `None` if it did not answer.
    pub newest_version: Option<u32>,
    /// The version that a program must know to start on its data directory; `None` if it did not
    /// answer.
    pub marked_version: Option<u32>,
    /// Why it prevents finalizing, and the remedy.
    pub obstacle: Option<String>,
}

impl Upgrade {
    /// Returns whether there is a version to activate, and every node is ready for it.
    pub fn can_finalize(&self) -> bool {
        self.active_version < self.newest_version
            && self.nodes.iter().all(|node| node.obstacle.is_none())
    }
}

impl Admin {
    /// Returns the active version, and which versions each node knows. Needs no quorum.
    pub async fn upgrade(&self) -> Result<Upgrade, Error> {
        let node_timeout = self.driver.watcher.attempt_timeout().saturating_add(SILENT_NODE_WAIT);
        let call = |node: Arc<Pipeline>| async move {
            node.connection().admin().get_upgrade(v1::GetUpgradeRequest {}).await
        };
        let response = self.call_any_within(self.timeout(), node_timeout, Effect::Read, call);
        let v1::GetUpgradeResponse { active_version, newest_version, nodes } = response.await?;
        let from_wire = |node: v1::NodeUpgrade| NodeUpgrade {
            node: NodeId(node.node),
            newest_version: Some(node.newest_version).filter(|version| *version != 0),
            marked_version: Some(node.marked_version).filter(|version| *version != 0),
            obstacle: Some(node.obstacle).filter(|obstacle| !obstacle.is_empty()),
        };
        let nodes = nodes.into_iter().map(from_wire).collect();
        Ok(Upgrade { active_version, newest_version, nodes })
    }

    /// Raises the active version to `version`, usually [`Upgrade::newest_version`], and returns the
    /// active version. Afterwards older releases cannot come back. Fails while a node is silent or
    /// does not know the version. After any failure it is safe to call again.
    pub async fn finalize_upgrade(&self, version: u32) -> Result<u32, Error> {
        let request = v1::FinalizeUpgradeRequest { version };
        let response = self.call_any(Effect::Change, |node: Arc<Pipeline>| async move {
            node.connection().admin().finalize_upgrade(request).await
        });
        Ok(response.await?.active_version)
    }
}
