//! Tracks each fake node's connections, so that a test can break, freeze or refuse them.

use std::collections::BTreeMap;

use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::topology::NodeId;

/// The links to all nodes.
pub(super) struct Links(BTreeMap<NodeId, Link>);

/// One node's reachability and open connections.
pub(super) struct Link {
    pub(super) is_up: bool,
    pub(super) is_frozen: watch::Sender<bool>,
    pub(super) connections: Vec<AbortHandle>,
}

impl Links {
    pub(super) fn new(nodes: impl IntoIterator<Item = NodeId>) -> Links {
        let link =
            || Link { is_up: true, is_frozen: watch::Sender::new(false), connections: Vec::new() };
        Links(nodes.into_iter().map(|node| (node, link())).collect())
    }

    pub(super) fn of(&mut self, node: NodeId) -> &mut Link {
        self.0.get_mut(&node).unwrap_or_else(|| panic!("there is no node {node}"))
    }

    /// Breaks all connections of a node.
    pub(super) fn cut(&mut self, node: NodeId) {
        self.of(node).connections.drain(..).for_each(|connection| connection.abort());
    }

    /// Sets whether a node accepts connections.
    pub(super) fn set_up(&mut self, node: NodeId, is_up: bool) {
        self.of(node).is_up = is_up;
    }

    /// Sets whether a node's traffic is blocked.
    pub(super) fn set_frozen(&mut self, node: NodeId, is_frozen: bool) {
        self.of(node).is_frozen.send_replace(is_frozen);
    }

    /// Counts the open connections.
    pub(super) fn count(&self) -> usize {
        let connections = self.0.values().flat_map(|link| &link.connections);
        connections.filter(|connection| !connection.is_finished()).count()
    }
}
