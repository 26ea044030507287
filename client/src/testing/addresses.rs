//! Maps fake nodes to their addresses and back.

use crate::topology::NodeId;

/// Returns the address of a fake node: `n1:7400` for node 1.
pub fn address(node: NodeId) -> String {
    format!("n{node}:7400")
}

pub(super) fn node_at(address: &str) -> Option<NodeId> {
    let node = address.strip_prefix('n')?.strip_suffix(":7400")?;
    node.parse().ok().map(NodeId)
}
